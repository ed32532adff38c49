"""Watches. After a broken or silent stream, a watch resumes from its last position at the next endpoint.

An outage that outlasts the client's timeout is logged. It is raised if all given endpoints, or all spares, refuse the
client certificate.

Only the program refers to a `Watch`, so dropping it ends its stream.
"""

import copy
import math
import weakref
from collections import deque
from dataclasses import replace
from typing import Any, Literal

import grpc

from . import _pb as pb
from ._cluster import Cluster, is_transient
from ._endpoints import Endpoint, Use
from ._errors import CertificateRefused, Closed, Error, Unauthenticated, Unavailable
from ._runtime import now
from ._types import Duration, Event, deadline_in, verified

# Nodes send a message every 5 s.
_MAX_SILENCE_S = 8.0
# A stream is read ahead by this much, and one further message.
_MAX_BUFFER_BYTES = 1 << 20
_MESSAGE_OVERHEAD_BYTES = 512
_KINDS: dict[int, Literal["put", "delete", "expire"]] = {
    pb.WATCH_EVENT_KIND_PUT: "put",
    pb.WATCH_EVENT_KIND_DELETE: "delete",
    pb.WATCH_EVENT_KIND_EXPIRE: "expire",
}


class _Interrupted(Unavailable):
    """This process cancelled the stream."""


class _Stream:
    """One call. It reads ahead in the background, so that a wait can end without losing a message.

    Each side replaces its signal before it looks at the buffer, so it misses no wake-up.
    """

    def __init__(self, cluster: Cluster, request: pb.WatchRequest) -> None:
        self.endpoint = cluster.endpoints.current
        self._cluster = cluster
        self._replies: deque[tuple[pb.WatchReply, int]] = deque()
        self._bytes_in = self._bytes_out = 0
        self._arrived, self._taken = cluster.runtime.signal(), cluster.runtime.signal()
        self._silent_at = now() + cluster.timeout / 3
        self._error: Error | None = None
        self._call: Any = None
        self._channel, metadata = cluster.prepare(self.endpoint, request, id(self), Use.WATCHES)
        # A single request followed by the end of the stream is the same on the wire as a unary request.
        stub = self._channel.stub("unary_stream", "Watch/Watch", request, pb.WatchReply)
        self._call = call = cluster.runtime.stream(stub, request, self.cancel, metadata=metadata)
        cluster.resources.add(self.close)
        cluster.runtime.spawn(self._fetch(call, request.key or b"\0"))

    async def read(self, deadline: float) -> pb.WatchReply | None:
        while not self._replies:
            arrived = self._arrived = self._cluster.runtime.signal()
            if not self._replies and not self._error:
                await arrived.wait(min(min(deadline, self._silent_at) - now(), _MAX_SILENCE_S))
            error = self._error
            if self._replies:
                break
            if error:
                # The traceback of a stored error would keep the watch alive.
                raise copy.copy(error)
            if now() >= self._silent_at:
                raise Unavailable(f"the watch got no reply from {self.endpoint.address}")
            if now() >= deadline:
                return None
        reply, size = self._replies.popleft()
        self._bytes_out += size
        self._taken.set()
        return reply

    async def _fetch(self, call: Any, key: bytes) -> None:
        cluster = self._cluster
        error: Error = Unavailable("the watch's stream has ended")
        try:
            while not self._error and (reply := await cluster.runtime.read(call)):
                is_idle = self._bytes_in and not reply.events and not reply.synced
                size = reply.ByteSize() + _MESSAGE_OVERHEAD_BYTES
                self._silent_at = math.inf
                self._bytes_in += size
                self._replies.append((reply, size))
                self._arrived.set()
                # Nodes of 0.1.3 keep sending idle replies while they are cut off from their peers.
                if is_idle and await cluster.is_cut_off(self.endpoint, key):
                    error = Unavailable(f"{self.endpoint.address} cannot reach the leader of the watched keys")
                    break
                while self._is_full():
                    taken = self._taken = cluster.runtime.signal()
                    if self._is_full():
                        await taken.wait(math.inf)
                self._silent_at = now() + _MAX_SILENCE_S
        except grpc.RpcError as failure:
            error = cluster.failure(failure, self.endpoint, self._channel)
        finally:
            self._error = self._error or error
            cluster.resources.discard(self.close)
            self.cancel()
            await cluster.endpoints.release(self._channel, id(self))

    @property
    def has_begun(self) -> bool:
        return self._bytes_in > 0

    def _is_full(self) -> bool:
        return self._bytes_in - self._bytes_out >= _MAX_BUFFER_BYTES and not self._error

    def cancel(self) -> None:
        if (call := self._call) is not None and not self._cluster.is_inherited:
            self._error = self._error or _Interrupted("the watch was interrupted")
            call.cancel()
            self._arrived.set()
            self._taken.set()
            # An ended call of asyncio would still keep a thread of gRPC running, and so prevent a fork.
            self._call = None

    async def close(self) -> None:
        self.cancel()


class Watch:
    """The changes of a key or prefix. It has one reader at a time, and iteration ends when it is closed."""

    def __init__(self, cluster: Cluster, request: pb.WatchRequest) -> None:
        self._cluster = cluster
        self._request = request
        self._position = request.position
        self._events: deque[Event] = deque()
        self._stream: _Stream | None = None
        self._finalizer: weakref.finalize[Any, Any] | None = None
        self._retry = cluster.retry(None)
        self._reopen_at = 0.0
        self._failure = "the watch did not start in time"
        self._outage: dict[str, tuple[bool, str]] = {}
        """Whether each endpoint's last failure since the last message was a refused certificate, and its text."""
        self._report_at = math.inf
        self._is_closed = False

    @classmethod
    async def _open(cls, cluster: Cluster, request: pb.WatchRequest) -> "Watch":
        watch = cls(cluster, request)
        try:
            if not await watch._receive(now() + cluster.timeout):
                raise Unavailable(watch._failure)
        except BaseException:
            await watch.close()
            raise
        return watch

    @property
    def position(self) -> str:
        """A position from which a new watch loses no event. It may repeat those since the last `Event.position`."""
        return self._position

    async def next(self, timeout: Duration | None = None) -> Event | None:
        """Returns the next event, or `None` after `timeout` seconds. It waits through outages, and is cancel-safe."""
        deadline = deadline_in("timeout", timeout)
        self._cluster.check_not_closing()
        while self._is_closed or not self._events:
            if not await self._receive(deadline):
                return None
        event = self._events.popleft()
        self._position = event.position or self._position
        return event

    async def close(self) -> None:
        """Ends the watch."""
        self._stop()

    def _stop(self) -> None:
        self._is_closed = True
        self._end_stream()

    def _end_stream(self) -> None:
        if stream := self._stream:
            stream.cancel()
        if self._finalizer:
            self._finalizer.detach()

    async def _receive(self, deadline: float) -> bool:
        """Waits for one message, and returns false at the deadline."""
        while True:
            if self._is_closed:
                # Another thread may have closed the watch while this one opened a stream.
                await self.close()
                raise Closed("the watch is closed")
            self._cluster.check_not_closing()
            if self._stream is None and now() < self._reopen_at:
                await self._cluster.closed.wait(min(self._reopen_at, deadline) - now())
            elif self._stream is None:
                self._stream = _Stream(self._cluster, self._request)
                self._finalizer = self._cluster.when_dropped(self, self._stream.close)
                continue
            elif reply := await self._read(self._stream, deadline):
                self._accept(reply)
                return True
            if now() >= deadline:
                return False

    async def _read(self, stream: _Stream, deadline: float) -> pb.WatchReply | None:
        try:
            return await stream.read(deadline)
        except Error as error:
            self._end_stream()
            self._stream = None
            if await self._cluster.leave_foreign(stream.endpoint, error, self._cluster.retry(None)):
                return None
            # The token with which the stream began may have expired since. A new stream presents the current one.
            if not is_transient(error) and not (isinstance(error, Unauthenticated) and stream.has_begun):
                raise
            if not self._is_closed and not isinstance(error, _Interrupted):
                self._retry.endpoint = stream.endpoint
                self._failure, self._reopen_at = str(error), now() + self._retry.backoff(error)
                self._report(stream.endpoint, error)
            return None

    def _report(self, endpoint: Endpoint, error: Error) -> None:
        if not self._outage:
            self._report_at = now() + self._cluster.timeout
        self._outage[endpoint.address] = isinstance(error, CertificateRefused), str(error)
        if now() < self._report_at:
            return
        refusals = {address for address, (is_refused, _) in self._outage.items() if is_refused}
        for endpoints in self._cluster.endpoints.given, self._cluster.endpoints.spares:
            if endpoint in endpoints and all(it.address in refusals for it in endpoints):
                raise Unauthenticated(str(error)) from None
        self._cluster.warn_retrying("a watch", "; ".join(text for _, text in self._outage.values()))

    def _accept(self, reply: pb.WatchReply) -> None:
        self._outage.clear()
        try:
            events = [_event(it) for it in reply.events] + [Event("synced")] * reply.synced
        except Error:
            # Reading on would skip this message.
            self._stop()
            raise
        if events:
            events[-1] = replace(events[-1], position=reply.position)
        else:
            self._position = reply.position
        self._events.extend(events)
        self._request.position, self._request.initial = reply.position, False

    def __aiter__(self) -> "Watch":
        return self

    async def __anext__(self) -> Event:
        try:
            event = await self.next()
        except Closed:
            self._cluster.check_owner()
            raise StopAsyncIteration from None
        assert event
        return event

    async def __aenter__(self) -> "Watch":
        return self

    async def __aexit__(self, *failure: Any) -> None:
        await self.close()


def _event(it: pb.WatchEvent) -> Event:
    value = verified(it.key, it.value, it.value_crc32) if it.kind == pb.WATCH_EVENT_KIND_PUT else b""
    return Event(_KINDS[it.kind], it.key, value, it.version, it.expires_in_ms / 1000 or None, it.initial, it.more)
