"""Direct routing: the first attempt of a call goes to the node that last served its shard.

Routes start from the routing table and then follow the receipts. The router never retries. If it has no route or its
attempt fails, an endpoint forwards the call, and that receipt repairs the route.

Invariants:
- An address gets calls only after a background probe has found the expected cluster and node there.
- Calls share a pipeline only if they have the same token, and time limits within a factor of two.
- A failed link gets no new calls, and its last user closes it. A call after the backoff starts a new link.
"""

import asyncio
import inspect
import ipaddress
import logging
import math
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import grpc

from . import _pb as pb
from ._errors import Closed, OutcomeUnknown, Unauthenticated, Unavailable, WrongCluster, from_rpc
from ._pipeline import FIELDS, MAX_CALL_BYTES, Pipeline
from ._runtime import Runtime, Signal, Slot, Work, now

Metadata = tuple[tuple[str, str], ...]

PROBE = "annulus-probe", "1"
_LINK_FAILURES = OutcomeUnknown, WrongCluster, Unauthenticated
_PROBE_TIMEOUT_S = 3.0
# A probe's new channel looks its name up anew, which takes 5 s or more if the first name server is dead.
_SLOW_NAME_TIMEOUT_S = 15.0
# A burst on a new client waits this long for the first probe, because forwarding it would take longer.
_PROBE_WAIT_S = 0.1
# A call that is cancelled after this long counts as a timeout, as `asyncio.timeout` would otherwise hide a silent node.
MIN_SILENCE_S = 0.02
# After a link fails, its node's calls are forwarded for this long. Further failures double that, up to the maximum.
_MIN_BACKOFF_S = 0.25
_MAX_BACKOFF_S = 10.0
# How long reads that need no leader keep going to the replicas that the endpoint chose.
_REPLICA_CHOICE_S = 30.0
_CLOSE_WAIT_S = 0.5


@dataclass(eq=False)
class _Link:
    """A connection to the advertised address of a node."""

    node: int
    backoff: float
    first_probe: Signal | None
    """Present while concurrent calls wait for the probe."""
    channel: Any = None
    is_up: bool = False
    retry_at: float = math.inf
    """Finite once the link has failed."""
    users: set[object] = field(default_factory=set)
    unsent: dict[object, Pipeline] = field(default_factory=dict)


def _has_name(address: str) -> bool:
    try:
        ipaddress.ip_address(address.rpartition(":")[0].strip("[]"))
    except ValueError:
        return True
    return False


class Router:
    def __init__(self, runtime: Runtime, open: Callable[[Runtime, str], Any], table: pb.RoutingTable) -> None:
        leaders = {it.id: it.leader or it.home for it in table.groups}
        self.leaders = [leaders.get(it.group, 0) for it in table.shards]
        """The node of each shard, or 0 if it is unknown."""
        self.table = table
        """The newest table that `adopt` has seen."""
        self.calls: set[object] = set()
        """The calls in flight, including those that are being forwarded."""
        self._replicas: list[int] = []
        self._replicas_until = -math.inf
        self._runtime = runtime
        self._open = open
        self._cluster = table.cluster_id
        self._addresses = {it.id: it.addr for it in table.nodes}
        self._process = os.getpid()
        # A signal handler may make a call.
        self._mutex = threading.RLock()
        self._links: dict[int, _Link] = {}
        self._connected: set[_Link] = set()
        self._short_lived: set[Any] = set()
        self._slow_names: set[str] = set()
        """The addresses with a host name whose last probe did not end within the usual timeout."""
        self._tasks: set[Signal] = set()
        self._is_closed = False

    def address(self, node: int) -> str | None:
        return self._addresses.get(node)

    async def adopt(self, table: pb.RoutingTable) -> bool:
        """Takes the nodes of a table, and drops the links to all others. Returns false if the table is outdated."""
        if table.version < self.table.version:
            return False
        with self._mutex:
            self.table = table
            self._addresses = {it.id: it.addr for it in table.nodes}
            removed = [self._links.pop(node) for node in list(self._links) if node not in self._addresses]
        for link in removed:
            self._fail(link, Unavailable("it is not in the routing table"))
            await self._release(link, None)
        return True

    async def routes_at(self, address: str, metadata: Metadata) -> tuple[pb.RoutingTable, dict[str, str]]:
        """Like `_routes`, on a channel of its own. An idle client may be forked, so this makes no asyncio call."""
        return await self._runtime.in_thread(lambda threads: self._routes_at(threads, address, metadata))

    async def _routes_at(
        self, runtime: Runtime, address: str, metadata: Metadata
    ) -> tuple[pb.RoutingTable, dict[str, str]]:
        self._check_open()
        channel = self._open(runtime, address)
        try:
            self._short_lived.add(channel)
            return await self._first_routes(channel, address, metadata)
        finally:
            self._short_lived.discard(channel)
            if os.getpid() == self._process:
                await channel.close()

    def leader_moved(self, shard: int, old: int, receipt: pb.Receipt) -> None:
        """Reroutes the whole group of `shard`, so that its other shards do not wait for a slow former leader."""
        routes = self.table.shards
        if self.leaders[shard] == receipt.node or len(routes) != len(self.leaders):
            return
        # If the shard itself has moved, its former group has kept its leader.
        if (receipt.shard, receipt.epoch) != (routes[shard].id, routes[shard].epoch):
            return
        group = routes[shard].group
        for other, route in enumerate(routes):
            if route.group == group and self.leaders[other] == old:
                self.leaders[other] = receipt.node

    def replicas(self) -> list[int]:
        """The routes of reads that need no leader. They expire, so that reads return to the endpoint's replicas."""
        if now() > self._replicas_until:
            self._replicas = [0] * len(self.leaders)
            self._replicas_until = now() + _REPLICA_CHOICE_S
        return self._replicas

    async def attempt(
        self, node: int, method: str, request: Any, reply: Any, limit: float, metadata: Metadata, endpoint: Any
    ) -> Any:
        """Returns a reply, an `Error`, or `None` if nothing was sent. The channel `endpoint` supplies new addresses."""
        link = self._links.get(node)
        if link is None or not link.is_up:
            link = self._connect(node, metadata, endpoint)
            if not link.is_up and not link.first_probe:
                return None
        is_busy = len(self.calls) > self._runtime.unary_calls * len(self._links)
        if is_busy and method in FIELDS and (size := request.ByteSize()) <= MAX_CALL_BYTES:
            slot = self._join(link, method, request, size, limit, metadata)
            result = await slot if slot else None
        else:
            result = await self._call(link, method, request, reply, limit, metadata)
        if isinstance(result, _LINK_FAILURES):
            self._fail(link, result)
            await self._release(link, None)
        return result

    async def _call(self, link: _Link, method: str, request: Any, reply: Any, limit: float, metadata: Metadata) -> Any:
        user, start = object(), now()
        try:
            link.users.add(user)
            channel = link.channel
            if not link.is_up or channel is None:
                return None
            request.header.cluster_id = self._cluster
            stub = channel.stub("unary_unary", method, request, reply)
            return await self._runtime.call(stub, request, timeout=limit, metadata=metadata)
        except grpc.RpcError as error:
            return from_rpc(error, f"node {link.node}")
        except BaseException as error:
            # gRPC raises these if the channel is closed during the call.
            if self._is_closed and isinstance(error, asyncio.CancelledError | ValueError):
                return OutcomeUnknown("the client was closed during the call")
            if now() - start > MIN_SILENCE_S:
                self._fail(link, Unavailable("a call was cancelled before the node answered"))
            raise
        finally:
            await self._release(link, user)

    def _join(self, link: _Link, method: str, request: Any, size: int, limit: float, metadata: Metadata) -> Slot | None:
        key, slot = (metadata, math.frexp(limit)[1]), self._runtime.slot(limit)
        with self._mutex:
            if not (pipeline := link.unsent.get(key) or self._start_pipeline(link, key, metadata)):
                return None
            if not pipeline.add(method, request, size, now() + limit, slot):
                link.unsent.pop(key, None)
        return slot

    def _start_pipeline(self, link: _Link, key: object, metadata: Metadata) -> Pipeline | None:
        pipeline = Pipeline()

        def seal() -> None:
            with self._mutex:
                if link.unsent.get(key) is pipeline:
                    del link.unsent[key]

        async def send() -> None:
            seal()
            if probe := link.first_probe:
                await probe.wait(min(_PROBE_WAIT_S, pipeline.deadline - now()))
                link.first_probe = None
            if link.is_up and 0 < (limit := pipeline.deadline - now()) < math.inf:
                message, deliver = pipeline.encode(self._cluster), pipeline.deliver
                await self._stream(link.channel, "Kv/Pipeline", message, pb.PipelineReply, limit, metadata, deliver)

        def end() -> None:
            seal()
            pipeline.end()

        # The sender starts first, so that a `KeyboardInterrupt` cannot leave a pipeline without one.
        return link.unsent.setdefault(key, pipeline) if self._start(link, send, end) else None

    def _connect(self, node: int, metadata: Metadata, endpoint: Any) -> _Link:
        with self._mutex:
            old = self._links.get(node)
            if old and now() < old.retry_at:
                return old
            probed = self._runtime.signal()
            link = (
                _Link(node, min(2 * old.backoff, _MAX_BACKOFF_S), None) if old else _Link(node, _MIN_BACKOFF_S, probed)
            )

            def end() -> None:
                if not link.is_up:
                    self._fail(link, Unavailable("the probe was interrupted"))
                link.first_probe = None
                probed.set()

            source = endpoint if old or node not in self._addresses else None
            self._start(link, lambda: self._probe(link, metadata, source), end)
            self._links[node] = link
            return link

    async def _probe(self, link: _Link, metadata: Metadata, endpoint: Any) -> None:
        if endpoint:
            with suppress(grpc.RpcError):
                table, _ = await self._routes(endpoint, metadata, _PROBE_TIMEOUT_S)
                self._addresses = {it.id: it.addr for it in table.nodes}
        if not (address := self._addresses.get(link.node)):
            raise Unavailable("it is not in the routing table")
        self._check_open()
        link.channel = self._open(self._runtime, address)
        self._connected.add(link)
        _, headers = await self._first_routes(link.channel, address, (*metadata, PROBE))
        if headers.get("annulus-node") != str(link.node):
            raise Unavailable("the address leads to another node, or to one that is too old to identify itself")
        with self._mutex:
            link.is_up, link.backoff = link.retry_at == math.inf, _MIN_BACKOFF_S

    async def _first_routes(
        self, channel: Any, address: str, metadata: Metadata
    ) -> tuple[pb.RoutingTable, dict[str, str]]:
        """Like `_routes`, on a new channel. If a name has timed out, its next probe has time for a slow lookup."""
        start, limit = now(), _SLOW_NAME_TIMEOUT_S if address in self._slow_names else _PROBE_TIMEOUT_S
        try:
            return await self._routes(channel, metadata, limit)
        finally:
            # gRPC's clock may end the call slightly early.
            if now() - start > 0.9 * _PROBE_TIMEOUT_S and _has_name(address):
                self._slow_names.add(address)
            else:
                self._slow_names.discard(address)

    async def _routes(self, channel: Any, metadata: Metadata, limit: float) -> tuple[pb.RoutingTable, dict[str, str]]:
        """Returns the table of a node of this cluster, which is empty for a `PROBE`, and the headers of its reply."""
        tables: list[pb.RoutingTable] = []
        request = pb.GetRoutesRequest(header=pb.RequestHeader(cluster_id=self._cluster))
        call = "Routes/Get", request, pb.RoutingTable, limit
        stream = await self._stream(channel, *call, metadata, tables.append)
        headers = stream.initial_metadata()
        headers = await headers if inspect.isawaitable(headers) else headers
        if tables[0].cluster_id != self._cluster:
            raise Unavailable("the address leads to another cluster")
        return tables[0], dict(list(headers))

    async def _stream(
        self,
        channel: Any,
        method: str,
        request: Any,
        reply: Any,
        limit: float,
        metadata: Metadata,
        deliver: Callable[[Any], None],
    ) -> Any:
        """Sends one message and delivers the replies. Unlike a unary call, this does not hold up a fork."""
        stream = None

        def cancel() -> None:
            if stream is not None and os.getpid() == self._process:
                stream.cancel()

        self._check_open()
        stub = channel.stub("unary_stream", method, request, reply)
        try:
            stream = channel.runtime.stream(stub, request, cancel, timeout=limit, metadata=metadata)
            while (message := await channel.runtime.read(stream)) is not None:
                deliver(message)
            return stream
        finally:
            cancel()

    def _start(self, link: _Link, work: Work, end: Callable[[], None]) -> bool:
        """Like `background`, for work that uses `link`."""
        user = object()

        async def use() -> None:
            try:
                link.users.add(user)
                await work()
            except Exception as error:
                self._fail(link, error)
            finally:
                await self._release(link, user)

        return self.background(use, end)

    def background(self, work: Work, end: Callable[[], None]) -> bool:
        """Runs `work` in the background, and then `end` in any case. Returns false if no thread can start."""
        done = self._runtime.signal()

        def ended() -> None:
            end()
            self._tasks.discard(done)
            done.set()

        self._tasks.add(done)
        try:
            self._runtime.start(work, ended)
        except RuntimeError:
            ended()
            return False
        return True

    def _check_open(self) -> None:
        # A greenlet survives a fork.
        if self._is_closed or os.getpid() != self._process:
            raise Closed("the client is closed")

    def _fail(self, link: _Link, error: Exception) -> None:
        with self._mutex:
            if link.retry_at < math.inf:
                return
            link.is_up, link.retry_at = False, now() + link.backoff
        if link.backoff == _MIN_BACKOFF_S and not self._is_closed:
            reason = error.details() if isinstance(error, grpc.RpcError) else str(error)
            address = self._addresses.get(link.node, "no address")
            logging.getLogger("annulus").info("forwarding the calls for node %d (%s): %s", link.node, address, reason)

    async def _release(self, link: _Link, user: object) -> None:
        link.users.discard(user)
        if link.retry_at < math.inf and not link.users:
            await self._disconnect(link)

    async def _disconnect(self, link: _Link) -> None:
        with self._mutex:
            channel, link.channel = link.channel, None
            self._connected.discard(link)
        if channel is not None and os.getpid() == self._process:
            await channel.close()

    async def close(self) -> None:
        self._is_closed = True
        for link in self._connected.copy():
            await self._disconnect(link)
        for channel in self._short_lived.copy():
            await channel.close()
        # The event loop or the interpreter may end next.
        deadline = now() + _CLOSE_WAIT_S
        for done in self._tasks.copy():
            await done.wait(deadline - now())
