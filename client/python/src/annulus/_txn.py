"""The wire form of the changes and guards of transactions and batches, and of a transaction's failure."""

import zlib
from collections.abc import Iterable

from . import _pb as pb
from ._errors import BadRequest, Error, NotANumber, OutOfBounds, PreconditionFailed, invalid
from ._ranges import Range
from ._types import Data, Delete, Exists, Expect, Incr, NoOtherKeys, Put, to_bytes, to_version, ttl_ms

MIN_NUMBER, MAX_NUMBER = -(2**63), 2**63 - 1


def encode(items: Iterable[Put | Delete | Incr | Expect | Exists | NoOtherKeys]) -> pb.TxnRequest:
    if not isinstance(items, Iterable) and not hasattr(items, "__getitem__"):
        remedy = "; pass a function to `transact`" if callable(items) else ""
        raise TypeError(f"items must be a list, such as [Put(key, value)], not {type(items).__name__}{remedy}")
    request = pb.TxnRequest()
    for item in items:
        if isinstance(item, Put | Delete | Incr):
            request.items.append(change(item))
        elif isinstance(item, Expect | Exists):
            request.guards.append(guard(item))
        elif isinstance(item, NoOtherKeys):
            request.guards.append(Range.of(item.prefix, item.start, item.end).guard())
        else:
            kinds = "Put, Delete, Expect, Exists or, in a txn, Incr or NoOtherKeys"
            remedy = "; `put_many` takes a mapping or pairs" if isinstance(item, Data | tuple) else ""
            raise TypeError(f"items must be {kinds}, not {type(item).__name__}{remedy}")
    if not request.items and not request.guards:
        raise invalid("items", "must include at least one change or condition, such as a Put or Exists")
    return request


def change(item: Put | Delete | Incr) -> pb.TxnItem:
    key = to_bytes("key", item.key)
    if isinstance(item, Delete):
        return pb.TxnItem(key=key, kind=pb.TXN_KIND_DELETE)
    if isinstance(item, Incr):
        check_numbers(item)
        return pb.TxnItem(key=key, kind=pb.TXN_KIND_INCR, delta=item.delta, min=item.min, max=item.max)
    if item.keep_ttl and item.ttl is not None:
        raise invalid("keep_ttl", "cannot be combined with ttl")
    value, ttl = to_bytes("value", item.value), ttl_ms(item.ttl)
    return pb.TxnItem(
        key=key, kind=pb.TXN_KIND_PUT, value=value, value_crc32=zlib.crc32(value), ttl_ms=ttl, keep_ttl=item.keep_ttl
    )


def check_numbers(item: Incr) -> None:
    for name, number in [("delta", item.delta), ("min", item.min), ("max", item.max)]:
        if number is None and name != "delta":
            continue
        if number is None or not hasattr(number, "__index__"):
            raise TypeError(f"{name} must be an integer, not {type(number).__name__}")
        if not MIN_NUMBER <= number <= MAX_NUMBER:
            raise invalid(name, f"must be a signed 64-bit integer, got {number}")
    if item.min is not None and item.max is not None and item.min > item.max:
        raise invalid("max", f"must be at least min ({item.min}), got {item.max}")


def guard(item: Expect | Exists) -> pb.TxnGuard:
    key = to_bytes("key", item.key)
    if isinstance(item, Exists):
        return pb.TxnGuard(key=key, kind=pb.GUARD_KIND_PRESENT)
    kind = pb.GUARD_KIND_ABSENT if item.version is None else pb.GUARD_KIND_VERSION
    return pb.TxnGuard(key=key, kind=kind, version=to_version(item.version))


def is_range(guard: pb.TxnGuard) -> bool:
    return guard.kind == pb.GUARD_KIND_NO_OTHER_KEYS


def needs_upgrade(request: pb.TxnRequest, error: Error) -> bool:
    """Whether `error` refuses a range guard or a bare check. A node that knows neither calls it a `BadRequest`."""
    fields = [f"guards[{n}].kind" for n, it in enumerate(request.guards) if is_range(it)]
    fields += [] if request.items else ["items"]
    return error.field in fields if isinstance(error, BadRequest) else bool(fields)


def out_of_bounds(key: bytes, value: int) -> OutOfBounds:
    return OutOfBounds(f"the counter {key!r} would leave its bounds", value, key)


def not_a_number(key: bytes) -> NotANumber:
    return NotANumber(f"the value of {key!r} is not a 64-bit decimal integer", key)


def failed_guard(key: bytes, version: int | None) -> PreconditionFailed:
    state = f"at version {version}" if version else "absent"
    return PreconditionFailed(f"the guard on {key!r} failed: the key is {state}", version, key)


def failed_range(prefix: bytes) -> PreconditionFailed:
    return PreconditionFailed(f"the guard on the range {prefix!r} failed: it has an unexpected key", None, prefix)


def failure(failed: pb.TxnFailure, request: pb.TxnRequest) -> Error:
    if failed.kind == pb.TXN_FAILURE_KIND_OUT_OF_BOUNDS:
        return out_of_bounds(failed.key, failed.value)
    if failed.kind == pb.TXN_FAILURE_KIND_NOT_A_NUMBER:
        return not_a_number(failed.key)
    if any(map(is_range, request.guards[failed.index : failed.index + 1])):
        return failed_range(failed.key)
    return failed_guard(failed.key, failed.version or None)
