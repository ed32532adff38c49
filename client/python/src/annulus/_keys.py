"""The calls that read and write keys, shared by clients and sessions."""

import functools
import math
import zlib
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from typing import Any, TypeVar

from . import _pb as pb
from . import _txn
from ._cluster import Cluster, Reply
from ._errors import BadRequest, OutcomeUnknown, Unavailable, Unimplemented, from_detail, invalid, needs_upgrade
from ._load import Entries, Load
from ._ranges import Range, to_bounds
from ._session import Revisions
from ._transact import Runs, Transaction, check_function
from ._types import (
    Bounded,
    Committed,
    Consistency,
    Data,
    Delete,
    Duration,
    Entry,
    Exists,
    Expect,
    Fence,
    Incr,
    NoOtherKeys,
    Put,
    TxnResult,
    check_fence,
    routing_key,
    seconds,
    to_bytes,
    to_keys,
    to_limit,
    to_version,
    token_of,
    ttl_ms,
    verified,
)
from ._writers import Writers

T = TypeVar("T")

_MAX_KEY_BYTES = 4096
_MAX_KEYS = 1000
_MAX_REPLY_BYTES = 4 << 20


class Keys:
    """Reads and writes keys. Durations are in seconds, and `timeout` replaces the client's for one call."""

    def __init__(self, cluster: Cluster, writers: Writers, session: Revisions | None = None) -> None:
        self._cluster = cluster
        self._writers = writers
        self._session = session

    async def get(
        self, key: Data, *, consistency: Consistency | None = None, timeout: Duration | None = None
    ) -> Entry | None:
        """Reads a key, and returns `None` if it does not exist."""
        key = to_bytes("key", key)
        request = pb.GetRequest(key=key)
        if consistency is not None or self._session:
            request.header.CopyFrom(self._header(consistency))
        reply = await self._cluster.route(token_of(key), "Kv/Get", request, pb.GetReply, self._cluster.retry(timeout))
        self._observe([reply.receipt])
        return _found(key, reply)

    async def multi_get(
        self, keys: Iterable[Data], *, consistency: Consistency | None = None, timeout: Duration | None = None
    ) -> list[Entry | None]:
        """Reads any number of keys, and returns the results in the same order. For one instant, use `txn_get`."""
        wanted = to_keys(keys)
        pending = sorted(dict.fromkeys(wanted), key=routing_key)
        found: dict[bytes, Entry] = {}
        retry = self._cluster.retry(timeout)
        while pending:
            asked, again, failure = _whole_tags(pending), [], None
            request = pb.MultiGetRequest(header=self._header(consistency), keys=asked, max_reply_bytes=_MAX_REPLY_BYTES)
            reply = await self._cluster.call("Kv/MultiGet", request, pb.MultiGetReply, retry)
            self._observe(reply.receipts)
            for n, (key, result, place) in enumerate(zip(asked, reply.results, reply.places, strict=True)):
                if result == pb.KEY_RESULT_FOUND:
                    stored = reply.values[n], reply.value_crc32s[n], reply.versions[n], reply.deadlines_ms[n]
                    found[key] = _entry(key, *stored, reply.receipts[place])
                elif result != pb.KEY_RESULT_ABSENT:
                    again.append(key)
                    if result == pb.KEY_RESULT_FAILED:
                        failure = from_detail(reply.errors[place])
            if failure and not await retry.again(failure):
                raise Unavailable(str(failure)) if isinstance(failure, OutcomeUnknown) else failure
            pending[: len(asked)] = again
        return [found.get(key) for key in wanted]

    async def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        limit: int | None = None,
        reverse: bool = False,
        unordered: bool = False,
        keys_only: bool = False,
        delimiter: Data = b"",
        consistency: Consistency | None = None,
        timeout: Duration | None = None,
    ) -> AsyncIterator[Entry]:
        """Yields the keys with `prefix`, from `start` up to but excluding `end`. `timeout` applies to each page.

        The bounds are whole keys, and `start` is the lower one even with `reverse`.
        """
        limit = to_limit(limit)
        request = pb.ScanRequest(range=_range(prefix, start, end, reverse), delimiter=to_bytes("delimiter", delimiter))
        request.reverse, request.unordered, request.keys_only = reverse, unordered, keys_only
        while limit != 0:
            request.header.CopyFrom(self._header(consistency))
            request.limit = min(limit or 0, 2**32 - 1)
            page = await self._cluster.call("Kv/Scan", request, pb.ScanReply, self._cluster.retry(timeout))
            self._observe(page.receipts)
            for it in page.entries:
                value = b"" if keys_only or it.is_prefix else verified(it.key, it.value, it.value_crc32)
                yield Entry(it.key, value, it.version, it.expires_in_ms / 1000 or None, is_prefix=it.is_prefix)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token
            limit = limit and limit - len(page.entries)

    async def count(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        consistency: Consistency | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Counts the keys that `scan` would yield."""
        return (await self._count(_range(prefix, start, end), consistency, timeout)).count

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        lease: str | None = None,
        keep_ttl: bool = False,
        fence: Fence | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Sets a key, and returns its version. Without a `ttl` or the id of a `lease`, it never expires.

        With `keep_ttl`, an existing key keeps its expiry time or lease instead.
        """
        if keep_ttl:
            if lease is not None:
                raise invalid("keep_ttl", "cannot be combined with lease")
            # Older nodes would ignore a new field of a put, and silently remove the TTL.
            return (await self.txn([Put(key, value, ttl, keep_ttl)], fence=fence, timeout=timeout)).version
        request = pb.PutRequest(key=to_bytes("key", key), **_stored(value, ttl, lease))
        return (await self._write("Kv/Put", request, pb.WriteReply, request.key, fence, timeout)).version

    async def put_many(
        self,
        entries: Entries | AsyncIterable[tuple[Data, Data]],
        *,
        ttl: Duration | None = None,
        fence: Fence | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Puts the items of a mapping, or any number of (key, value) pairs, and returns how many. It is not atomic.

        The entries are taken lazily and written concurrently, but those with the same key in order. `ttl` and `timeout`
        apply to each put. After the first failure, it takes no more entries, waits for those in flight, and raises
        `PutManyError`. An exception of the input is raised as it is if all earlier entries have been written.
        """
        ttl_ms(ttl)  # A bad argument is not the failure of an entry.
        check_fence(fence)
        limit = self._cluster.timeout if timeout is None else seconds("timeout", timeout)
        self._cluster.check_open()
        put = functools.partial(self.put, ttl=ttl, fence=fence, timeout=timeout)
        return await Load(self._cluster.runtime, put, limit).run(entries)

    async def cas(
        self,
        key: Data,
        value: Data,
        *,
        version: int | None,
        ttl: Duration | None = None,
        lease: str | None = None,
        fence: Fence | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Like `put`, but raises `PreconditionFailed` unless the key has `version`, or is absent if that is `None`."""
        version = to_version(version)
        request = pb.CasRequest(key=to_bytes("key", key), expected_version=version, **_stored(value, ttl, lease))
        return (await self._write("Kv/Cas", request, pb.WriteReply, request.key, fence, timeout)).version

    async def delete(
        self, key: Data, *, version: int | None = None, fence: Fence | None = None, timeout: Duration | None = None
    ) -> None:
        """Deletes a key if it exists. With a `version`, raises `PreconditionFailed` unless the key has it."""
        request = pb.DeleteRequest(key=to_bytes("key", key), expected_version=to_version(version))
        await self._write("Kv/Delete", request, pb.WriteReply, request.key, fence, timeout)

    async def expire(
        self,
        key: Data,
        ttl: Duration,
        *,
        version: int | None = None,
        fence: Fence | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Sets the TTL of a key that has no lease, and returns its new version.

        Raises `PreconditionFailed` if the key does not exist, or does not have `version`.
        """
        return await self._set_ttl(key, seconds("ttl", ttl), version, fence, timeout)

    async def persist(
        self, key: Data, *, version: int | None = None, fence: Fence | None = None, timeout: Duration | None = None
    ) -> int:
        """Like `expire`, but removes the TTL. A key without one keeps its version."""
        return await self._set_ttl(key, None, version, fence, timeout)

    async def incr(
        self,
        key: Data,
        delta: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        fence: Fence | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Adds to a counter, and returns the sum. `ttl` applies only if the key has neither a TTL nor a lease."""
        key = to_bytes("key", key)
        _txn.check_numbers(Incr(key, delta, min, max))
        method, request = (
            ("Kv/Incr", pb.IncrRequest(key=key, delta=delta, min=min, max=max))
            if ttl is None
            else ("Kv/IncrWithTtl", pb.IncrWithTtlRequest(key=key, delta=delta, min=min, max=max, ttl_ms=ttl_ms(ttl)))
        )
        return _number(key, await self._write(method, request, pb.IncrReply, key, fence, timeout))

    async def append(
        self,
        prefix: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        fence: Fence | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Stores a value under `prefix` plus the next number in 20 digits, and returns that number.

        If the counter is missing or the next number is taken, as after an import, numbering continues after the
        highest entry. That needs state machine version 4.
        """
        prefix = to_bytes("prefix", prefix)
        request = pb.AppendValueRequest(prefix=prefix, **_stored(value, ttl, None))
        return _number(prefix[:-1], await self._write("Kv/Append", request, pb.IncrReply, prefix, fence, timeout))

    async def batch(
        self,
        items: Iterable[Put | Delete | Expect | Exists],
        *,
        fence: Fence | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Atomically changes keys that share a `{tag}`, if all conditions hold. Returns the version of the puts."""
        encoded, request = _txn.encode(items), pb.BatchRequest()
        if not encoded.items:
            problem = "of a batch must include at least one Put or Delete"
            raise invalid("items", f"{problem}; use `txn` to check conditions only")
        for item in encoded.items:
            if item.kind == pb.TXN_KIND_INCR or item.keep_ttl:
                raise invalid("items", "of a batch cannot include Incr or keep_ttl; use `txn`")
            request.keys.append(item.key)
            request.kinds.append(pb.BATCH_KIND_PUT if item.kind == pb.TXN_KIND_PUT else pb.BATCH_KIND_DELETE)
            request.values.append(item.value)
            request.value_crc32s.append(item.value_crc32)
            request.ttls_ms.append(item.ttl_ms)
        for guard in encoded.guards:
            if _txn.is_range(guard):
                raise invalid("items", "of a batch cannot include NoOtherKeys; use `txn`")
            request.guard_keys.append(guard.key)
            request.guard_kinds.append(guard.kind)
            request.guard_versions.append(guard.version)
        _check_one_tag(request.keys)
        return (await self._write("Kv/Batch", request, pb.BatchReply, request.keys[0], fence, timeout)).receipt.revision

    async def txn(
        self,
        items: Iterable[Put | Delete | Incr | Expect | Exists | NoOtherKeys],
        *,
        results: bool = False,
        fence: Fence | None = None,
        timeout: Duration | None = None,
    ) -> Committed:
        """Atomically changes up to 1,000 distinct keys of any tags, if all conditions and bounds hold.

        Otherwise it raises `PreconditionFailed`, `OutOfBounds` or `NotANumber` with the `key`. Asking for `results`
        allows at most 100 increments, and needs read access to all keys. Without changes, it only checks that its
        conditions hold at one instant.
        """
        request = _txn.encode(items)
        request.results = results
        for guard in request.guards:
            if guard.kind == pb.GUARD_KIND_VERSION and not guard.version:
                guard.kind = pb.GUARD_KIND_ABSENT
        return await self._commit(request, fence, timeout)

    async def txn_get(self, keys: Iterable[Data], *, timeout: Duration | None = None) -> list[Entry | None]:
        """Reads up to 1,000 keys with 3 MiB of values at one instant. It is linearizable in a session too."""
        if not (wanted := to_keys(keys)):
            return []
        if len(wanted) > _MAX_KEYS:
            remedy = "`client.snapshot()` reads any number at one instant, and `multi_get` without that guarantee"
            raise invalid("keys", f"must be at most {_MAX_KEYS}, got {len(wanted)}; {remedy}")
        request = pb.TxnGetRequest(keys=wanted)
        reply = await self._cluster.call("Kv/TxnGet", request, pb.TxnGetReply, self._cluster.retry(timeout))
        self._observe(it.receipt for it in reply.results)
        return [_found(*it) for it in zip(wanted, reply.results, strict=True)]

    async def transact(
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        fence: Fence | None = None,
        timeout: Duration | None = None,
    ) -> T:
        """Runs `function` as a strictly serializable transaction, and returns its result. An exception aborts it.

        The function is rerun if a key or range that it read has changed, so it must have no side effects. A run can see
        an inconsistent state, but its result or exception is then discarded. `timeout` covers all runs, and conflicts
        that outlast it raise `PreconditionFailed`, or `Unavailable` if the call was still waiting for its turn among
        those of this client. `OutcomeUnknown` never causes a rerun.
        """
        check_function(function)
        check_fence(fence)
        return await Runs(self, fence, timeout).run(function)

    async def delete_range(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        all: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Deletes the keys that `scan` would yield, except those written meanwhile. Deleting every key needs `all`.

        This is not atomic: any error can leave it half done. It returns the number that its last attempt deleted.
        """
        keys = _range(prefix, start, end)
        if all == bool(keys.ByteSize()):
            raise invalid("all", "must be true if, and only if, there is no prefix, start or end")
        retry = self._cluster.retry(timeout, attempts=1)
        counted = await self._count(keys, "linearizable", timeout)
        if not counted.count:
            return 0
        request = pb.DeleteRangeRequest(range=keys, all=all, as_of=counted.receipts)
        reply = await self._cluster.call("Kv/DeleteRange", request, pb.DeleteRangeReply, retry, writes=True)
        if self._session:
            # The reply has no receipts, without which the session could still read the deleted keys.
            await self._count(keys, "linearizable", timeout)
        return reply.deleted

    async def _count(
        self, keys: pb.KeyRange, consistency: Consistency | None, timeout: Duration | None
    ) -> pb.CountReply:
        request = pb.CountRequest(header=self._header(consistency), range=keys)
        reply = await self._cluster.call("Kv/Count", request, pb.CountReply, self._cluster.retry(timeout, attempts=1))
        self._observe(reply.receipts)
        return reply

    async def _set_ttl(
        self, key: Data, ttl: Duration | None, version: int | None, fence: Fence | None, timeout: Duration | None
    ) -> int:
        request = pb.ExpireRequest(key=to_bytes("key", key), ttl_ms=ttl_ms(ttl), expected_version=to_version(version))
        return (await self._write("Kv/Expire", request, pb.WriteReply, request.key, fence, timeout)).version

    async def _scan_once(self, keys: Range, limit: int, reverse: bool, timeout: float) -> tuple[list[Entry], Range]:
        """Returns the first entries at one instant, and the part of the range that they cover.

        A page of `Kv/Scan` can combine several reads, so this asks the shard directly.
        """
        request = pb.ScanSlicesRequest(token=token_of(keys.prefix), slices=1, range=keys.encode(), reverse=reverse)
        request.limit, request.max_bytes = limit, _MAX_REPLY_BYTES
        reply = await self._cluster.call("Kv/ScanSlices", request, pb.ScanSlicesReply, self._cluster.retry(timeout))
        self._observe([reply.receipt])
        entries = [
            Entry(it.key, verified(it.key, it.value, it.value_crc32), it.version, it.expires_in_ms / 1000 or None)
            for it in reply.entries
        ]
        if len(entries) == limit:
            return entries, keys.before(entries[-1].key + (b"" if reverse else b"\0"), reverse)
        return entries, keys.before(reply.next_key + (b"\0" if reverse else b""), reverse) if reply.next_key else keys

    async def _commit(self, request: pb.TxnRequest, fence: Fence | None, timeout: Duration | None) -> Committed:
        key = (request.items or request.guards)[0].key
        # A status request has only the receipt of the first key, without the results.
        needs_receipts = self._session is not None and len({token_of(it.key) for it in request.items}) > 1
        needs_reply = request.results or needs_receipts
        try:
            reply = await self._write("Kv/Txn", request, pb.TxnReply, key, fence, timeout, needs_reply)
        except (BadRequest, Unimplemented) as error:
            if _txn.needs_upgrade(request, error):
                raise needs_upgrade("a transaction with a range or without changes") from error
            raise
        if not reply.committed:
            raise _txn.failure(reply.failure, request)
        self._observe(reply.receipts)
        results = tuple(TxnResult(it.existed, it.value if it.HasField("value") else None) for it in reply.results)
        has_version = request.items and request.items[0].kind != pb.TXN_KIND_DELETE
        return Committed(reply.receipt.revision if has_version else 0, results)

    async def _write(
        self,
        method: str,
        request: Any,
        reply: type[Reply],
        key: bytes,
        fence: Fence | None,
        timeout: Duration | None,
        needs_reply: bool = False,
    ) -> Reply:
        if fence is not None:
            check_fence(fence)
            request.header.fence.CopyFrom(pb.Fence(key=to_bytes("fence", fence.key), token=fence.token))
        try:
            if method == "Kv/Txn" and not request.items:
                # A check is safe to repeat. It opens no writer, which would need write access.
                answer = await self._cluster.route(token_of(key), method, request, reply, self._cluster.retry(timeout))
            else:
                answer = await self._writers.write(method, request, reply, token_of(key), timeout, needs_reply)
        except BadRequest as error:
            # Only a node of an older release rejects a valid fence, and only for its tag.
            lock = request.header.fence
            if error.field == "fence" and lock.token and 0 < len(lock.key) <= _MAX_KEY_BYTES:
                raise needs_upgrade("a fence with another tag than the key") from error
            raise
        self._observe([answer.receipt])  # type: ignore[attr-defined]
        return answer

    def _observe(self, receipts: Iterable[pb.Receipt]) -> None:
        if self._session:
            self._session.observe(receipts)

    def _header(self, consistency: Consistency | None) -> pb.RequestHeader:
        match consistency:
            case None | "session" if self._session:
                return pb.RequestHeader(consistency=pb.CONSISTENCY_SESSION, session_token=self._session.encode())
            case None | "linearizable" | "cp" | "CP" | "strict":
                return pb.RequestHeader(strict=consistency == "strict")
            case "any" | "ap" | "AP":
                return pb.RequestHeader(consistency=pb.CONSISTENCY_ANY)
            case Bounded(bound):
                bound_us = math.ceil(seconds("consistency", bound) * 1e6)
                return pb.RequestHeader(consistency=pb.CONSISTENCY_BOUNDED, bound_us=bound_us)
        modes = '"linearizable" ("cp"), "strict", "any" ("ap"), Bounded(seconds), or "session" in a client.session()'
        remedy = "; read a snapshot through `client.snapshot()`" if str(consistency) == "snapshot" else ""
        raise invalid("consistency", f"must be {modes}, got {consistency!r}{remedy}")


def _whole_tags(keys: list[bytes]) -> list[bytes]:
    """The keys of the next request. It divides a `{tag}` only if that is too large, so it shows no partial batch."""
    if len(keys) <= _MAX_KEYS:
        return keys[:]
    divided = routing_key(keys[_MAX_KEYS])
    return [it for it in keys[:_MAX_KEYS] if routing_key(it) != divided] or keys[:_MAX_KEYS]


def _check_one_tag(keys: Sequence[bytes]) -> None:
    tag = routing_key(keys[0])
    for key in keys:
        if routing_key(key) != tag:
            problem = f"of a batch must have the same {{tag}}, but {keys[0][:100]!r} and {key[:100]!r} do not"
            raise invalid("keys", f"{problem}; use `put_many` if the writes need not be atomic, or else `txn`")


def _range(prefix: Data, start: Data, end: Data, reverse: bool = False) -> pb.KeyRange:
    prefix, start, end = to_bounds(prefix, start, end, reverse)
    return pb.KeyRange(**{"prefix": prefix, "from": start, "to": end})


def _stored(value: Data, ttl: Duration | None, lease: str | None) -> dict[str, Any]:
    """The fields that describe a new value."""
    value = to_bytes("value", value)
    fields = {"value": value, "value_crc32": zlib.crc32(value), "ttl_ms": ttl_ms(ttl)}
    if lease is None:
        return fields
    if not isinstance(lease, str) or not lease or ttl is not None:
        raise invalid("lease", "must be the `id` of a lease, and cannot be combined with ttl")
    return {**fields, "lease": lease}


def _found(key: bytes, reply: pb.GetReply) -> Entry | None:
    if not reply.found:
        return None
    return _entry(key, reply.value, reply.value_crc32, reply.version, reply.deadline_ms, reply.receipt)


def _entry(key: bytes, value: bytes, crc32: int, version: int, deadline_ms: int, receipt: pb.Receipt) -> Entry:
    expires_in = max(deadline_ms - receipt.shard_time_ms, 0) / 1000 if deadline_ms else None
    staleness = receipt.staleness_bound_us / 1e6 if receipt.HasField("staleness_bound_us") else None
    return Entry(key, verified(key, value, crc32), version, expires_in, staleness)


def _number(key: bytes, reply: pb.IncrReply) -> int:
    if reply.result == pb.INCR_RESULT_OUT_OF_BOUNDS:
        raise _txn.out_of_bounds(key, reply.value)
    if reply.result == pb.INCR_RESULT_NOT_A_NUMBER:
        raise _txn.not_a_number(key)
    return reply.value
