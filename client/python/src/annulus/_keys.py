"""The calls that read and write keys, shared by clients and sessions."""

import math
import zlib
from collections.abc import AsyncIterator, Iterable
from typing import Any

from . import _pb as pb
from ._cluster import Cluster, Reply
from ._errors import NotANumber, OutcomeUnknown, OutOfBounds, Unavailable, from_detail, invalid
from ._session import Revisions
from ._types import (
    Bounded,
    Consistency,
    Data,
    Delete,
    Duration,
    Entry,
    Exists,
    Expect,
    Fence,
    Put,
    routing_key,
    seconds,
    to_bytes,
    token_of,
    ttl_ms,
    verified,
)
from ._writers import Writers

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
        if not reply.found:
            return None
        return _entry(key, reply.value, reply.value_crc32, reply.version, reply.deadline_ms, reply.receipt)

    async def multi_get(
        self, keys: Iterable[Data], *, consistency: Consistency | None = None, timeout: Duration | None = None
    ) -> list[Entry | None]:
        """Reads any number of keys, and returns the results in the same order. This is not a snapshot."""
        if isinstance(keys, Data):
            raise TypeError("keys must be a list of keys, not a single key")
        wanted = [to_bytes("key", key) for key in keys]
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
        """Yields the keys with `prefix`, from `start` up to but excluding `end`. `timeout` applies to each page."""
        if limit is not None and limit < 0:
            raise invalid("limit", f"must be at least 0, got {limit}")
        request = pb.ScanRequest(range=_range(prefix, start, end), delimiter=to_bytes("delimiter", delimiter))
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
        fence: Fence | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Sets a key, and returns its version. Without a `ttl` or the id of a `lease`, it never expires."""
        request = pb.PutRequest(key=to_bytes("key", key), **_stored(value, ttl, lease))
        return (await self._write("Kv/Put", request, pb.WriteReply, request.key, fence, timeout)).version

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
        request = pb.CasRequest(key=to_bytes("key", key), expected_version=version, **_stored(value, ttl, lease))
        return (await self._write("Kv/Cas", request, pb.WriteReply, request.key, fence, timeout)).version

    async def delete(
        self, key: Data, *, version: int | None = None, fence: Fence | None = None, timeout: Duration | None = None
    ) -> None:
        """Deletes a key if it exists. With a `version`, raises `PreconditionFailed` unless the key has it."""
        request = pb.DeleteRequest(key=to_bytes("key", key), expected_version=version)
        await self._write("Kv/Delete", request, pb.WriteReply, request.key, fence, timeout)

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
        request = pb.BatchRequest()
        for item in items:
            if isinstance(item, Put | Delete):
                value, ttl = (to_bytes("value", item.value), item.ttl) if isinstance(item, Put) else (b"", None)
                request.keys.append(to_bytes("key", item.key))
                request.kinds.append(pb.BATCH_KIND_PUT if isinstance(item, Put) else pb.BATCH_KIND_DELETE)
                request.values.append(value)
                request.value_crc32s.append(zlib.crc32(value))
                request.ttls_ms.append(ttl_ms(ttl) or 0)
            elif isinstance(item, Expect | Exists):
                kind, version = pb.GUARD_KIND_PRESENT, None
                if isinstance(item, Expect):
                    kind, version = (
                        pb.GUARD_KIND_ABSENT if item.version is None else pb.GUARD_KIND_VERSION,
                        item.version,
                    )
                request.guard_keys.append(to_bytes("key", item.key))
                request.guard_kinds.append(kind)
                request.guard_versions.append(version or 0)
            else:
                raise TypeError(f"a batch consists of Put, Delete, Expect and Exists, not {type(item).__name__}")
        if not request.keys:
            raise invalid("items", "must include at least one Put or Delete")
        return (await self._write("Kv/Batch", request, pb.BatchReply, request.keys[0], fence, timeout)).receipt.revision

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

    async def _write(
        self, method: str, request: Any, reply: type[Reply], key: bytes, fence: Fence | None, timeout: Duration | None
    ) -> Reply:
        if fence is not None:
            request.header.fence.CopyFrom(pb.Fence(key=to_bytes("fence", fence.key), token=fence.token))
        answer = await self._writers.write(method, request, reply, token_of(key), timeout)
        self._observe([answer.receipt])  # type: ignore[attr-defined]
        return answer

    def _observe(self, receipts: Iterable[pb.Receipt]) -> None:
        if self._session:
            self._session.observe(receipts)

    def _header(self, consistency: Consistency | None) -> pb.RequestHeader:
        match consistency:
            case None | "session" if self._session:
                return pb.RequestHeader(consistency=pb.CONSISTENCY_SESSION, session_token=self._session.encode())
            case None | "linearizable" | "strict":
                return pb.RequestHeader(strict=consistency == "strict")
            case "any":
                return pb.RequestHeader(consistency=pb.CONSISTENCY_ANY)
            case Bounded(bound):
                bound_us = math.ceil(seconds("consistency", bound) * 1e6)
                return pb.RequestHeader(consistency=pb.CONSISTENCY_BOUNDED, bound_us=bound_us)
        modes = '"linearizable", "strict", "any", Bounded(seconds), or "session" in a client.session()'
        raise invalid("consistency", f"must be {modes}, got {consistency!r}")


def _whole_tags(keys: list[bytes]) -> list[bytes]:
    """The keys of the next request. It divides a `{tag}` only if that is too large, so it shows no partial batch."""
    if len(keys) <= _MAX_KEYS:
        return keys[:]
    divided = routing_key(keys[_MAX_KEYS])
    return [it for it in keys[:_MAX_KEYS] if routing_key(it) != divided] or keys[:_MAX_KEYS]


def _range(prefix: Data, start: Data, end: Data) -> pb.KeyRange:
    bounds = {"prefix": to_bytes("prefix", prefix), "from": to_bytes("start", start), "to": to_bytes("end", end)}
    return pb.KeyRange(**bounds)


def _stored(value: Data, ttl: Duration | None, lease: str | None) -> dict[str, Any]:
    """The fields that describe a new value."""
    value = to_bytes("value", value)
    fields = {"value": value, "value_crc32": zlib.crc32(value), "ttl_ms": ttl_ms(ttl)}
    if lease is None:
        return fields
    if not isinstance(lease, str) or not lease or ttl is not None:
        raise invalid("lease", "must be the `id` of a lease, and cannot be combined with ttl")
    return {**fields, "lease": lease}


def _entry(key: bytes, value: bytes, crc32: int, version: int, deadline_ms: int, receipt: pb.Receipt) -> Entry:
    expires_in = max(deadline_ms - receipt.shard_time_ms, 0) / 1000 if deadline_ms else None
    staleness = receipt.staleness_bound_us / 1e6 if receipt.HasField("staleness_bound_us") else None
    return Entry(key, verified(key, value, crc32), version, expires_in, staleness)


def _number(key: bytes, reply: pb.IncrReply) -> int:
    if reply.result == pb.INCR_RESULT_OUT_OF_BOUNDS:
        raise OutOfBounds(f"the counter {key!r} would leave its bounds", reply.value)
    if reply.result == pb.INCR_RESULT_NOT_A_NUMBER:
        raise NotANumber(f"the value of {key!r} is not a 64-bit decimal integer")
    return reply.value
