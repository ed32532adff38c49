"""Exactly-once writes: each is retried under one operation id until its outcome is known (W3).

An id consists of a writer, which the client opens in the key's shard, and a sequence number.

Invariants:
- A write gets a new id only if every attempt with the old one was refused.
- `lowest_unacked` never passes a number that is in flight, or whose id was handed out in `OutcomeUnknown`.
- A cancelled write is acknowledged, because nobody has its id. The shard rejects it if it arrives after that.
"""

import copy
import functools
import re
import threading
import zlib
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from . import _pb as pb
from ._cluster import Cluster, Reply, Retry
from ._errors import OutcomeUnknown, Unavailable, WriterExpired, WrongCluster, invalid
from ._runtime import Signal, now
from ._types import Duration

_WINDOW = 1024
_MAX_REQUEST_BYTES = 15 << 20
# A crowded shard evicts a writer after an idle minute, and then cannot resolve an attempt that was lost.
_MAX_IDLE_S = 45


@dataclass
class _Writer:
    id: int
    shard: int
    token: int
    used_at: float
    next_seq: int = 1
    unacked: dict[int, None] = field(default_factory=dict)
    """An ordered set."""
    is_retired: bool = False

    def issue(self, op: pb.OpId) -> bool:
        """Sets `op` to the next id, or returns false if the writer must be replaced."""
        seq, time = self.next_seq, now()
        lowest_unacked = next(iter(self.unacked), seq)
        if self.is_retired or seq >= lowest_unacked + _WINDOW or time - self.used_at >= _MAX_IDLE_S:
            return False
        op.writer, op.seq, op.lowest_unacked = self.id, seq, lowest_unacked
        self.unacked[seq] = None
        self.next_seq, self.used_at = seq + 1, time
        return True


def format_op_id(cluster: bytes, query: pb.OpStatusRequest) -> str:
    text = f"op1-{cluster.hex()}-{query.shard}-{query.writer}-{query.seq}-{query.token:08x}"
    return f"{text}-{zlib.crc32(text.encode()):08x}"


def parse_op_id(cluster: bytes, text: str) -> pb.OpStatusRequest:
    if not isinstance(text, str):
        raise TypeError(f"op_id must be the `op_id` of an OutcomeUnknown, which is a str, not {type(text).__name__}")
    text = text.strip()
    if match := re.fullmatch(r"op1-([0-9a-f]{32})" + r"-([0-9]{1,19})" * 3 + r"-([0-9a-f]{8})-[0-9a-f]{8}", text):
        query = pb.OpStatusRequest(
            shard=int(match[2]), writer=int(match[3]), seq=int(match[4]), token=int(match[5], 16)
        )
        if format_op_id(bytes.fromhex(match[1]), query) == text:
            if match[1] != cluster.hex():
                raise WrongCluster(f"the operation id belongs to cluster {match[1]}, not {cluster.hex()}")
            return query
    raise invalid("op_id", "must be an id of the form op1-...; this one is incomplete or mistyped")


class Writers:
    """A client's writers, one per shard."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._mutex = threading.Lock()
        self._writers: dict[int, _Writer] = {}
        self._opening: dict[int, tuple[Signal, Retry]] = {}
        self._finalizer = cluster.when_dropped(self, functools.partial(_close, cluster, self._writers))

    async def write(
        self,
        method: str,
        request: Any,
        reply: type[Reply],
        token: int,
        timeout: Duration | None,
        needs_reply: bool = False,
    ) -> Reply:
        """With `needs_reply`, the little that a status request reports cannot replace a lost reply."""
        # A larger message fails in gRPC, which does not say that it was not applied.
        if request.ByteSize() > _MAX_REQUEST_BYTES:
            raise invalid("value", "must be at most 1 MiB, a transaction at most 4 MiB, and a batch at most 8 MiB")
        self._cluster.check_open()
        retry = self._cluster.retry(timeout)
        await self._cluster.check_role(retry)
        # The end of the time is kept for a status request.
        reserve = min(2.0, (retry.deadline - now()) / 4)
        retry.deadline -= reserve
        while True:
            op = request.header.op
            writer = await self._begin(token, retry, op)
            is_in_doubt = False
            try:
                return await self._cluster.route(token, method, request, reply, retry, writes=True)
            except WriterExpired:
                writer.is_retired = True
                if now() >= retry.deadline:
                    raise
            except OutcomeUnknown as error:
                query = pb.OpStatusRequest(token=token, shard=writer.shard, writer=writer.id, seq=op.seq)
                status = await self._status(query, max(retry.deadline - now(), 0) + reserve)
                if status.state == pb.OP_STATE_APPLIED and not needs_reply:
                    return _recover(reply, status)
                if status.state in (pb.OP_STATE_FAILED, pb.OP_STATE_NOT_APPLIED):
                    last = error.__cause__
                    if retry.overload and type(last) in (OutcomeUnknown, Unavailable):
                        last = retry.overload
                    if last is None or isinstance(last, OutcomeUnknown):
                        last = Unavailable(f"the write was not applied: {error}")
                    raise last from None
                is_in_doubt = writer.is_retired = True
                op_id = format_op_id(self._cluster.id, query)
                raise OutcomeUnknown(f"the outcome of {op_id} is unknown: {error}", op_id) from None
            finally:
                if not is_in_doubt:
                    with self._mutex:
                        del writer.unacked[op.seq]

    async def _status(self, query: pb.OpStatusRequest, timeout: Duration) -> pb.OpStatusReply:
        try:
            retry = self._cluster.retry(timeout, attempts=1)
            return await self._cluster.call("Kv/OpStatus", query, pb.OpStatusReply, retry)
        except Exception:
            # Even an error from the caller's token function must not hide the unknown outcome.
            return pb.OpStatusReply()

    async def _begin(self, token: int, retry: Retry, op: pb.OpId) -> _Writer:
        """Sets `op` to the next id in the token's shard. One call opens a writer while the others wait."""
        index = token * self._cluster.shards >> 32
        while True:
            with self._mutex:
                writer = self._writers.get(index)
                if writer and writer.issue(op):
                    return writer
                own = self._cluster.runtime.signal()
                opening, opener = self._opening.setdefault(index, (own, retry))
            if opening is own:
                try:
                    request = pb.OpenWriterRequest(token=token)
                    opened = await self._cluster.route(token, "Kv/OpenWriter", request, pb.OpenWriterReply, retry)
                    # The write's own direct attempt gets its full time.
                    retry.spent = 0.0
                    with self._mutex:
                        self._writers[index] = _Writer(opened.writer, opened.receipt.shard, token, now())
                    if writer and not writer.unacked:
                        self._cluster.runtime.spawn(_close(self._cluster, {index: writer}))
                finally:
                    with self._mutex:
                        del self._opening[index]
                    own.set()
            else:
                has_ended = await opening.wait(retry.deadline - now())
                if opener.overload:
                    retry.overload = copy.copy(opener.overload)
                if not has_ended:
                    raise retry.overload or Unavailable("timed out while opening a writer in the key's shard")

    async def close(self) -> None:
        self._finalizer.detach()
        with self._mutex:
            writers = self._writers.copy()
            self._writers.clear()
        await _close(self._cluster, writers)


async def _close(cluster: Cluster, writers: dict[int, _Writer]) -> None:
    """Closes the idle writers, to free their places in the shards. Any others expire."""
    retry = cluster.retry(None)
    with suppress(Exception):
        for writer in writers.values():
            if not writer.unacked:
                request = pb.CloseWriterRequest(token=writer.token, writer=writer.id)
                await cluster.call("Kv/CloseWriter", request, pb.CloseWriterReply, retry)


def _recover(reply: type[Reply], status: pb.OpStatusReply) -> Reply:
    """Rebuilds the lost reply of a write that was applied."""
    answer: Any = reply()
    answer.receipt.shard, answer.receipt.revision = status.receipt.shard, status.revision
    if isinstance(answer, pb.WriteReply | pb.IncrReply):
        answer.version = status.version
    if isinstance(answer, pb.IncrReply):
        answer.result, answer.value = pb.INCR_RESULT_DONE, status.value
    if isinstance(answer, pb.TxnReply):
        answer.committed = True
    recovered: Reply = answer
    return recovered
