"""Concurrent calls that share one `Kv.Pipeline` stream.

A stream carries a single request message, and ends with its last answer. It therefore has a deadline and a token like a
unary call, and an idle client has no stream or sender. Calls join until the sender gets its turn to run, so messages
grow with the load, without a timer.

Invariant (W4): a call ends with `None` only if it was never sent. Without an answer, its outcome is otherwise unknown.
"""

import math
from typing import Any

from . import _pb as pb
from ._errors import OutcomeUnknown, from_detail
from ._runtime import Slot, now

FIELDS = {
    "Kv/Get": "get",
    "Kv/Put": "put",
    "Kv/Cas": "cas",
    "Kv/Delete": "delete",
    "Kv/Incr": "incr",
    "Kv/IncrWithTtl": "incr_with_ttl",
    "Kv/Append": "append",
    "Kv/Batch": "batch",
    "Kv/Txn": "txn",
    "Kv/Expire": "expire",
}
# A larger request is sent as a unary call, even by a busy client.
MAX_CALL_BYTES = 64 << 10
_MAX_BYTES = 256 << 10
_MAX_CALLS = 1024


class Pipeline:
    """The calls of one stream. The slot of each receives a reply, an `Error` or `None`."""

    def __init__(self) -> None:
        self.deadline = math.inf
        self._calls: list[tuple[str, Any, Slot]] = []
        self._bytes = 0
        self._is_sent = False

    def add(self, method: str, request: Any, size: int, deadline: float, slot: Slot) -> bool:
        """Returns whether there is room for another call."""
        self._calls.append((FIELDS[method], request, slot))
        self._bytes += size
        if deadline < self.deadline:
            self.deadline = deadline
        return self._bytes < _MAX_BYTES and len(self._calls) < _MAX_CALLS

    def encode(self, cluster: bytes) -> pb.PipelineRequest:
        """The message with the calls that have not been cancelled."""
        self._is_sent = True
        limit_ms = min(max(int((self.deadline - now()) * 1000), 1), 60_000)
        message = pb.PipelineRequest()
        sections: dict[object, Any] = {}
        for n, (field, request, slot) in enumerate(self._calls):
            if slot.done():
                continue
            # Apart from the operation id, the header of a write has only these fields.
            header, is_read = request.header, field == "get"
            shared = (
                header.SerializeToString()
                if is_read
                else (header.fence.SerializeToString(), header.explain, header.traceparent)
            )
            if (calls := sections.get(shared)) is None:
                section = message.sections.add(header=header)
                section.header.cluster_id = cluster
                section.header.ClearField("op")
                calls = sections[shared] = section.calls
            call = calls.add()
            call.id, call.limit_ms = n, limit_ms
            body = getattr(call, field)
            body.CopyFrom(request)
            body.ClearField("header")
            if not is_read:
                call.op.CopyFrom(header.op)
        return message

    def deliver(self, reply: pb.PipelineReply) -> None:
        for answer in reply.answers:
            kind, slot = answer.WhichOneof("answer"), self._calls[answer.id][2]
            if kind and not slot.done():
                slot.set_result(from_detail(answer.error) if kind == "error" else getattr(answer, kind))

    def end(self) -> None:
        for _, _, slot in self._calls:
            if not slot.done():
                slot.set_result(OutcomeUnknown("the pipeline ended without an answer") if self._is_sent else None)
