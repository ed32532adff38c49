"""The types of arguments and results, and the checks that the nodes cannot make."""

import math
import zlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Literal, SupportsFloat

import mmh3

from ._errors import ChecksumMismatch, invalid
from ._runtime import now

Data = str | bytes | bytearray | memoryview
"""A key or a value. Text is encoded as UTF-8."""
Duration = float | timedelta
"""A number is in seconds."""


@dataclass(frozen=True)
class Bounded:
    """A read that includes every write that was acknowledged more than `seconds` ago."""

    seconds: Duration


Consistency = Literal["linearizable", "strict", "session", "any", "cp", "ap", "CP", "AP"] | Bounded
"""A read mode. "cp" and "CP" are other names for "linearizable", and "ap" and "AP" for "any"."""


@dataclass(frozen=True)
class Entry:
    """A key and its value."""

    key: bytes
    value: bytes = field(repr=False)
    version: int
    expires_in: float | None = None
    """The remaining TTL in seconds."""
    staleness: float | None = None
    """An upper bound on the age of a get's result in seconds, if it is known."""
    is_prefix: bool = False
    """Whether a scan with a delimiter folded several keys into this entry."""


@dataclass(frozen=True)
class Event:
    """A change of a key, or the end of the initial listing (`synced`)."""

    kind: Literal["put", "delete", "expire", "synced"]
    key: bytes = b""
    value: bytes = field(default=b"", repr=False)
    version: int = 0
    expires_in: float | None = None
    initial: bool = False
    more: bool = False
    """Whether more events of the same batch follow."""
    position: str | None = field(default=None, repr=False)
    """The position just after this event. Only the last event of each message from the node has one."""


@dataclass(frozen=True)
class OpStatus:
    """The final outcome of a write. `settled` and `ended` mean that the shard no longer knows it."""

    state: Literal["applied", "failed", "not_applied", "settled", "ended"]
    version: int
    value: int | None
    """The result of an increment or append."""


@dataclass(frozen=True)
class Identity:
    """A client as the cluster sees it."""

    user: str | None
    method: str
    """`certificate`, `token`, `jwt` or `none`."""
    roles: tuple[str, ...]
    enabled: bool
    """Whether access control is enabled."""


@dataclass(frozen=True)
class Fence:
    """Makes a write fail with `Fenced` unless the lock `key` is still held with this fencing token."""

    key: Data
    token: int


@dataclass(frozen=True)
class Leader:
    """The leader of an election: the value that it campaigned with, and its fencing token."""

    value: bytes
    token: int


@dataclass(frozen=True)
class Put:
    """Sets a key in a batch or transaction."""

    key: Data
    value: Data = field(repr=False)
    ttl: Duration | None = None
    keep_ttl: bool = False
    """Keeps the key's expiry time or lease. Only for transactions."""


@dataclass(frozen=True)
class Incr:
    """Adds to a counter in a transaction, which fails if the sum is below `min` or above `max`."""

    key: Data
    delta: int = 1
    min: int | None = None
    max: int | None = None


@dataclass(frozen=True)
class Delete:
    """Deletes a key in a batch or transaction."""

    key: Data


@dataclass(frozen=True)
class Expect:
    """Requires in a batch or transaction that a key has this version, or does not exist if `version` is `None`."""

    key: Data
    version: int | None


@dataclass(frozen=True)
class Exists:
    """Requires in a batch or transaction that a key exists."""

    key: Data


@dataclass(frozen=True)
class NoOtherKeys:
    """Requires in a transaction that a range holds no key without an `Expect` or `Exists` of its own.

    The range is that of `scan`, and `prefix` must contain a complete `{tag}`.
    """

    prefix: Data
    start: Data = b""
    end: Data = b""


@dataclass(frozen=True)
class TxnResult:
    """The result of one change in a transaction."""

    existed: bool
    """Whether the key existed before."""
    value: int | None
    """The sum of an increment."""


@dataclass(frozen=True)
class Committed:
    """The result of a transaction."""

    version: int
    """The new version of the first changed key, or 0 for a delete or no change. Other tags have other versions."""
    results: tuple[TxnResult, ...]
    """One result per change if they were asked for, and otherwise empty."""


def to_bytes(name: str, data: Data) -> bytes:
    if not isinstance(data, Data):
        raise TypeError(f"{name} must be str or bytes, not {type(data).__name__}")
    return data.encode() if isinstance(data, str) else bytes(data)


def check_integer(name: str, number: int | None, low: int, high: float = math.inf) -> None:
    """Accepts `None`. Protobuf's own errors do not name the argument."""
    if number is None:
        return
    if not hasattr(number, "__index__"):
        raise TypeError(f"{name} must be an integer, not {type(number).__name__}")
    if not low <= number <= high:
        bound = f"at least {low}" if number < low else f"at most {high}"
        raise invalid(name, f"must be {bound}, got {number}")


def to_limit(limit: int | None) -> int | None:
    """Also accepts floats such as `1e6` and `math.inf`."""
    number: object = limit
    if number == math.inf:
        return None
    if isinstance(number, float) and number.is_integer():
        limit = int(number)
    check_integer("limit", limit, 0)
    return limit


def to_version(version: int | None) -> int | None:
    check_integer("version", version, 0, 2**64 - 1)
    return version


def to_lease_id(lease: str) -> str:
    # Protobuf also takes bytes, such as an id that was stored in a value.
    if not isinstance(lease, str | bytes):
        raise TypeError(f"lease must be the `id` of a lease, not {type(lease).__name__}")
    return lease


def check_fence(fence: Fence | None) -> None:
    if fence is not None and not (hasattr(fence, "key") and hasattr(fence, "token")):
        raise TypeError(f"fence must be a Fence, such as `lock.fence`, not {type(fence).__name__}")


def to_keys(keys: Iterable[Data]) -> list[bytes]:
    if isinstance(keys, Data):
        raise TypeError("keys must be a list of keys, not a single key")
    return [to_bytes("key", key) for key in keys]


def _number(name: str, value: Duration) -> float:
    # Checking a protocol takes microseconds.
    if isinstance(value, float | int):
        return value
    if isinstance(value, timedelta):
        return value.total_seconds()
    if not isinstance(value, SupportsFloat):
        raise TypeError(f"{name} must be a number of seconds or a timedelta, not {type(value).__name__}")
    return value


def deadline_in(name: str, wait: Duration | None, *, at_least: float = -math.inf) -> float:
    """The end of a wait. `None` waits forever."""
    wait = math.inf if wait is None else _number(name, wait)
    if not wait >= at_least:
        raise invalid(name, f"must be at least 0 seconds, got {wait}")
    return now() + wait


def seconds(name: str, value: Duration) -> float:
    value = _number(name, value)
    if not 0 < value < 1e10:
        raise invalid(name, f"must be a number of seconds above 0 and below 1e10, got {value}")
    return value


def ttl_ms(ttl: Duration | None) -> int | None:
    """Rounds up, so that nothing expires early."""
    if ttl is None:
        return None
    if (length := _number("ttl", ttl)) > 100 * 365.25 * 86_400:
        raise invalid("ttl", f"must be at most 100 years, got {length} seconds")
    return math.ceil(seconds("ttl", length) * 1000)


def verified(key: bytes, value: bytes, crc32: int) -> bytes:
    if zlib.crc32(value) != crc32:
        raise ChecksumMismatch(f"the value of {key!r} does not match its checksum")
    return value


def routing_key(key: bytes) -> bytes:
    tag, brace, _ = key.partition(b"{")[2].partition(b"}")
    return tag if tag and brace else key


def token_of(key: bytes) -> int:
    return mmh3.hash(routing_key(key), 0, False)
