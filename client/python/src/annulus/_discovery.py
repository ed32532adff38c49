"""Follows the cluster's nodes, so that a client outlives the endpoints that it was given.

A refresh fetches the routing table, each time from another endpoint, because a removed or cut-off node has an old one.
After a change or a failure, a survey probes some of its nodes and the given endpoints. Both use short-lived channels.

Invariants:
- An address becomes a spare endpoint only after a probe has found the expected cluster and node there.
- A given endpoint is skipped only while a spare responds.
- Only a running refresh keeps this object alive, so a dropped client is freed.
"""

import functools
import logging
import math
import os
import random
import threading
import weakref
from collections.abc import Callable
from dataclasses import dataclass

import grpc

from . import _pb as pb
from ._endpoints import Endpoints
from ._errors import WrongCluster, from_rpc
from ._router import PROBE, Metadata, Router
from ._runtime import Runtime, now

_log = logging.getLogger("annulus")
# A client that makes a few calls and closes needs no spares.
_FIRST_REFRESH_S = 1.0
# The pause between refreshes, unless the client has failed over. It is also the first backoff of a survey.
_REFRESH_INTERVAL_S = 30.0
_MIN_INTERVAL_S = 3.0
# The longest backoff before a survey in which a probe failed is repeated.
_MAX_BACKOFF_S = 600.0
_MAX_SPARES = 3
_MAX_GIVEN_PROBES = 8


@dataclass
class _Probe:
    """The result of probing one address."""

    node: int = 0
    """The node of this cluster that has identified itself, or 0."""
    live_peers: int = 0
    is_silent: bool = False
    is_foreign: bool = False


class Discovery:
    def __init__(
        self, runtime: Runtime, router: Router, endpoints: Endpoints, metadata: Callable[[], Metadata]
    ) -> None:
        self._runtime = runtime
        self._router = router
        self._endpoints = endpoints
        self._metadata = metadata
        self._process = os.getpid()
        self._turn = 0
        self._surveyed: list[pb.NodeInfo] = []
        """The nodes at the last survey."""
        self._repeat_at = math.inf
        """When to repeat a survey in which a probe failed. Behind NAT, some always do."""
        self._backoff_s = _REFRESH_INTERVAL_S
        self._skipped: set[str] = set()
        # A signal handler may make a call.
        self._mutex = threading.RLock()
        self._has_failed_over = self._is_running = self._is_closed = False
        self._ended_at = -math.inf
        self._cancel_timer: Callable[[], None] = lambda: None
        self._schedule(_FIRST_REFRESH_S)

    def failed_over(self) -> None:
        """Brings the next refresh forward."""
        with self._mutex:
            if not self._has_failed_over:
                self._has_failed_over = True
                self._schedule(self._ended_at + _MIN_INTERVAL_S - now())

    def close(self) -> None:
        """Starts no more refreshes. Closing the router ends a running one."""
        with self._mutex:
            self._is_closed = True
            self._cancel_timer()

    def _schedule(self, delay: float) -> None:
        reference = weakref.ref(self)

        def start() -> None:
            if discovery := reference():
                discovery._start()

        self._cancel_timer()
        if not self._is_closed and not self._is_running:
            try:
                self._cancel_timer = self._runtime.call_later(max(delay, 0), start)
            except RuntimeError:
                # No thread can start. The next failover tries again.
                self._has_failed_over = False

    def _start(self) -> None:
        # A greenlet survives a fork.
        if os.getpid() != self._process:
            return
        with self._mutex:
            if self._is_closed or self._is_running:
                return
            refresh = functools.partial(self._refresh, self._has_failed_over)
            self._is_running, self._has_failed_over = True, False
        self._router.background(refresh, self._ended)

    def _ended(self) -> None:
        with self._mutex:
            self._is_running, self._ended_at = False, now()
            self._schedule(_MIN_INTERVAL_S if self._has_failed_over else _REFRESH_INTERVAL_S)

    async def _refresh(self, has_failed_over: bool) -> None:
        try:
            if has_failed_over or not await self._fetch([it.address for it in self._endpoints.active]):
                nodes = self._router.table.nodes
                await self._fetch(await self._survey(may_return=not has_failed_over))
                if list(self._router.table.nodes) == list(nodes):
                    return
            has_changed = list(self._router.table.nodes) != self._surveyed
            if has_changed or self._endpoints.is_at_spare or now() >= self._repeat_at:
                await self._survey(may_return=not has_failed_over)
        except Exception as error:
            _log.debug("failed to refresh the routing table: %s", str(error))

    async def _fetch(self, addresses: list[str]) -> bool:
        """Asks one of `addresses` for the table, and returns whether it has a current one."""
        if not addresses:
            return False
        self._turn += 1
        try:
            table, _ = await self._router.routes_at(addresses[self._turn % len(addresses)], self._metadata())
        except grpc.RpcError:
            return False
        return await self._router.adopt(table)

    async def _survey(self, *, may_return: bool) -> list[str]:
        """Chooses the spares, and the given endpoints to skip. Returns the addresses that lead to a member."""
        nodes = list(self._router.table.nodes)
        members = {node.id for node in nodes}
        given = [it.address for it in self._endpoints.given]
        old_spares = [it.address for it in self._endpoints.spares]
        candidates = [node for node in nodes if node.storage and node.addr and node.addr not in given]
        # Ids are not reused, so the highest one is the likeliest to outlast a replacement of the nodes.
        newest = max((node.id for node in candidates), default=0)
        candidates.sort(key=lambda node: (node.id != newest, node.addr not in old_spares, random.random()))
        del candidates[2 * _MAX_SPARES :]
        sample = random.sample(given, min(len(given), _MAX_GIVEN_PROBES))
        probes = await self._probe_all([*sample, *(node.addr for node in candidates)])

        # A node under a second name is no alternative to itself.
        reached = {probes[address].node for address in sample}
        verified = [node for node in candidates if probes[node.addr].node == node.id]
        spares = [node.addr for node in verified if node.id not in reached][:_MAX_SPARES]
        responding = [address for address, probe in probes.items() if probe.node in members]
        for address in sample:
            probe = probes[address]
            # An address that refuses connections costs a call no time, and its node may be restarting.
            if probe.is_silent or probe.is_foreign or (probe.node and probe.node not in members):
                self._skipped.add(address)
            else:
                self._skipped.discard(address)
        if not spares:
            self._skipped.clear()
        # Keep the spares through an outage, unless another cluster has taken the place of this one.
        if not responding and not any(probe.is_foreign for probe in probes.values()):
            spares = old_spares
        if set(spares) != set(old_spares):
            _log.info("the spare endpoints are now: %s", ", ".join(spares) or "none")
        await self._endpoints.update(spares, self._skipped)
        if may_return:
            self._endpoints.leave_spare({it for it in sample if it in responding and self._hears_peers(probes[it])})
        is_unchanged = nodes == self._surveyed and set(spares) == set(old_spares)
        self._backoff_s = min(2 * self._backoff_s, _MAX_BACKOFF_S) if is_unchanged else _REFRESH_INTERVAL_S
        is_complete = len(responding) == len(probes) and not self._skipped
        self._repeat_at = math.inf if is_complete else now() + self._backoff_s
        self._surveyed = nodes
        # A node that is missing from the table may also be newer than the table.
        return responding or [address for address, probe in probes.items() if probe.node]

    def _hears_peers(self, probe: _Probe) -> bool:
        """Whether a node hears enough peers for a majority in its groups. A node that is cut off responds too."""
        groups = [group for group in self._router.table.groups if any(it.node == probe.node for it in group.members)]
        return all(probe.live_peers >= len(group.members) // 2 for group in groups)

    async def _probe_all(self, addresses: list[str]) -> dict[str, _Probe]:
        probes = {address: _Probe() for address in addresses}
        metadata = self._metadata()
        ended = [self._runtime.signal() for _ in probes]
        for (address, probe), signal in zip(probes.items(), ended, strict=True):
            self._router.background(functools.partial(self._probe, address, metadata, probe), signal.set)
        for signal in ended:
            await signal.wait(math.inf)
        return probes

    async def _probe(self, address: str, metadata: Metadata, result: _Probe) -> None:
        try:
            _, headers = await self._router.routes_at(address, (*metadata, PROBE))
            result.node = int(headers.get("annulus-node", 0))
            result.live_peers = len(headers.get("annulus-live-peers", "").replace(",", " ").split())
        except Exception as error:
            if isinstance(error, grpc.RpcError):
                result.is_silent = error.code() == grpc.StatusCode.DEADLINE_EXCEEDED
                result.is_foreign = isinstance(from_rpc(error, address), WrongCluster)
            _log.debug("failed to probe %s: %s", address, str(error))
