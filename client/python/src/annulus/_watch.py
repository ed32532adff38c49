"""Watches. After a broken or silent stream, a watch resumes from its last position at the next endpoint."""

import math
from collections import deque
from dataclasses import replace
from typing import Any, Literal

import grpc

from . import _pb as pb
from ._cluster import Cluster, is_transient
from ._errors import Closed, Error, Unavailable, from_rpc
from ._runtime import Signal, now
from ._types import Event, verified

# Nodes send a message every 5 s.
_MAX_SILENCE_S = 8.0
_KINDS: dict[int, Literal["put", "delete", "expire"]] = {
    pb.WATCH_EVENT_KIND_PUT: "put",
    pb.WATCH_EVENT_KIND_DELETE: "delete",
    pb.WATCH_EVENT_KIND_EXPIRE: "expire",
}


class _Stream:
    """One call. It reads in the background, so that a wait can end without losing a message."""

    def __init__(self, cluster: Cluster, request: pb.WatchRequest, first_reply_limit: float) -> None:
        self.node = cluster.current
        self._cluster = cluster
        # A single request followed by the end of the stream is the same on the wire as a unary request.
        self._call = cluster.start(self.node, "unary_stream", "Watch/Watch", request, pb.WatchReply, None)
        self._patience = first_reply_limit
        self._arrived: Signal | None = None
        self._result: pb.WatchReply | Error

    async def read(self, timeout: float) -> pb.WatchReply | None:
        if self._arrived is None:
            self._arrived = self._cluster.runtime.signal()
            self._cluster.runtime.spawn(self._fetch(self._arrived))
        started = now()
        try:
            has_arrived = await self._arrived.wait(min(timeout, self._patience))
        finally:
            self._patience -= now() - started
        if not has_arrived:
            if self._patience <= 0:
                raise Unavailable(f"the watch got no reply from {self._cluster.endpoints[self.node]}")
            return None
        self._arrived, self._patience = None, _MAX_SILENCE_S
        if isinstance(self._result, Error):
            raise self._result
        return self._result

    async def _fetch(self, arrived: Signal) -> None:
        self._result = Unavailable("the watch's stream has ended")
        try:
            self._result = await self._cluster.runtime.read(self._call) or self._result
        except grpc.RpcError as error:
            self._result = from_rpc(error, self._cluster.endpoints[self.node])
        finally:
            arrived.set()

    def cancel(self) -> None:
        self._call.cancel()


class Watch:
    """The changes of a key or prefix. It has one reader at a time, and iteration ends when it is closed."""

    def __init__(self, cluster: Cluster, request: pb.WatchRequest) -> None:
        self._cluster = cluster
        self._request = request
        self._position = request.position
        self._events: deque[Event] = deque()
        self._stream: _Stream | None = None
        self._retry = cluster.retry(None)
        self._reopen_at = 0.0
        self._failure: Error = Unavailable("the watch did not start in time")
        self._is_closed = False

    @classmethod
    async def _open(cls, cluster: Cluster, request: pb.WatchRequest) -> "Watch":
        watch = cls(cluster, request)
        cluster.resources.add(watch.close)
        try:
            if not await watch._receive(now() + cluster.timeout):
                raise Unavailable(str(watch._failure))
        except BaseException:
            await watch.close()
            raise
        return watch

    @property
    def position(self) -> str:
        """A position from which a new watch loses no event. It may repeat those since the last `Event.position`."""
        return self._position

    async def next(self, timeout: float | None = None) -> Event | None:
        """Returns the next event, or `None` after `timeout` seconds. It waits through outages, and is cancel-safe."""
        deadline = math.inf if timeout is None else now() + timeout
        while self._is_closed or not self._events:
            if not await self._receive(deadline):
                return None
        event = self._events.popleft()
        self._position = event.position or self._position
        return event

    async def close(self) -> None:
        """Ends the watch."""
        self._is_closed = True
        self._cluster.resources.discard(self.close)
        if stream := self._stream:
            stream.cancel()

    async def _receive(self, deadline: float) -> bool:
        """Waits for one message, and returns false at the deadline."""
        while True:
            if self._is_closed:
                # Another thread may have closed the watch while this one opened a stream.
                await self.close()
                raise Closed("the watch is closed")
            self._cluster.check_open()
            if self._stream is None and now() < self._reopen_at:
                await self._cluster.closed.wait(min(self._reopen_at, deadline) - now())
            elif self._stream is None:
                self._stream = _Stream(self._cluster, self._request, self._cluster.timeout / 3)
                continue
            elif reply := await self._read(self._stream, deadline):
                self._accept(reply)
                return True
            if now() >= deadline:
                return False

    async def _read(self, stream: _Stream, deadline: float) -> pb.WatchReply | None:
        try:
            return await stream.read(deadline - now())
        except Error as error:
            stream.cancel()
            self._stream = None
            if not is_transient(error):
                raise
            if not self._is_closed:
                self._retry.node = stream.node
                self._failure, self._reopen_at = error, now() + self._retry.backoff(error)
            return None

    def _accept(self, reply: pb.WatchReply) -> None:
        try:
            events = [_event(it) for it in reply.events] + [Event("synced")] * reply.synced
        except Error:
            # Reading on would skip this message.
            self._is_closed = True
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
