"""Checks that the endpoints of a new client lead to one cluster.

An outdated DNS record or a reused IP address can lead to a node of another cluster. The client therefore asks every
endpoint, and connects only if all that name a cluster name the same one. Endpoints that are down have no say.

Invariant: each probe has its own channel. Closing it ends the probe, and the next poll looks the name up again.
"""

import ipaddress
import logging
import socket
from contextlib import suppress
from functools import partial

import grpc

from . import _pb as pb
from ._channel import Channel, Tls
from ._endpoints import OPTIONS, Endpoints
from ._errors import Forbidden, Unauthenticated, from_rpc
from ._router import PROBE, Metadata
from ._runtime import Runtime, now

# Both count from the start of the poll. They are shorter if the timeout is less than 2 s.
SECOND_ANSWER_WAIT_S = 1.0
_OTHER_ANSWERS_WAIT_S = 0.25
_CLOSE_WAIT_S = 0.5
# A few records of a name are enough to contradict an outdated one.
_MAX_POLLED_RECORDS = 8


def _host(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


def is_name(address: str) -> bool:
    """Whether connecting to `address` asks a name server."""
    if "#" in address:
        return False
    try:
        ipaddress.ip_address(_host(address))
    except ValueError:
        return True
    return False


async def _resolve(address: str, _: Runtime) -> list[str]:
    """If the name stands for several hosts, returns `host:port#ip` for each."""
    try:
        ips = list(dict.fromkeys(str(it[4][0]) for it in socket.getaddrinfo(_host(address), None)))
    except (OSError, UnicodeError):
        return []
    # One host can have an address of each IP version.
    ipv6_count = sum(":" in ip for ip in ips)
    if ipv6_count <= 1 and len(ips) - ipv6_count <= 1:
        return []
    return [f"{address}#{ip}" for ip in ips[:_MAX_POLLED_RECORDS]]


class _Probe:
    def __init__(self, runtime: Runtime, channel: Channel) -> None:
        self.channel = channel
        self.cluster = b""
        self.is_refused = False
        self.is_resolving = False
        self.has_timed_out = False
        self.has_ended = False
        self.ended = runtime.signal()

    def is_silent(self) -> bool:
        """Whether a slow lookup could explain the missing answer, even after a timeout."""
        return self.is_resolving or self.has_timed_out or not self.has_ended


class Poll:
    """One attempt to find out whether the endpoints agree."""

    def __init__(
        self, runtime: Runtime, tls: Tls | None, endpoints: Endpoints, metadata: Metadata, deadline: float
    ) -> None:
        self._runtime, self._tls, self._endpoints = runtime, tls, endpoints
        addresses = [it.address for it in endpoints.given]
        self._addresses = sorted(set(addresses))
        self._metadata = (*metadata, PROBE)
        self._started, self._deadline = now(), deadline
        self._probes: dict[str, _Probe] = {}
        self._changed = runtime.signal()
        self._records: list[str] = []
        self._is_closed = False
        self._grace_s = min(SECOND_ANSWER_WAIT_S / 2, (deadline - self._started) / 4)
        """The time that an endpoint gets to answer once its name is resolved."""
        self._answers_due = 0.0
        """The end of that time, for the last lookup that was slow."""
        self._lacks_thread = False
        """Whether a lookup could not be started."""
        self._has_records = runtime.signal()
        if len(self._addresses) > 1 or not is_name(addresses[0]):
            self._has_records.set()
            return
        try:
            # The records of a single name are the list.
            runtime.start(self._find_records, self._has_records.set)
        except RuntimeError:
            self._lacks_thread = True

    async def _timed_resolve(self, address: str, runtime: Runtime) -> list[str]:
        started = now()
        records = await _resolve(address, runtime)
        if now() - started > self._grace_s / 2:
            self._answers_due = now() + self._grace_s
        return records

    async def _find_records(self) -> None:
        resolve = partial(self._timed_resolve, self._addresses[0])
        try:
            self._records = await self._runtime.in_thread(resolve)
        except RuntimeError:
            # No thread can start, so the event loop has to wait.
            self._records = await resolve(self._runtime)
        if self._records and not self._is_closed:
            # gRPC stays with the first record that accepts connections, even if its node has no cluster.
            await self._endpoints.update(self._records, set())
            if self._is_closed:
                # Another thread has closed the poll meanwhile.
                await self._endpoints.update([], set())

    async def ask_all_but(self, source: str) -> None:
        """Probes the endpoints that have neither an answer nor a probe in progress."""
        for address in self._addresses:
            old = self._probes.get(address)
            if address == source or (old and (old.cluster or not old.has_ended)):
                continue
            if old:
                await old.channel.close()
            await self._start(address)

    async def _start(self, address: str) -> None:
        probe = self._probes[address] = _Probe(self._runtime, Channel(self._runtime, self._tls, OPTIONS, address))

        def end() -> None:
            probe.has_ended = True
            probe.ended.set()
            self._changed.set()

        try:
            self._runtime.start(lambda: self._ask(address, probe, self._deadline - now()), end)
        except RuntimeError:
            # No thread can start, so a frozen endpoint must leave time for the others.
            share_s = (self._deadline - now()) / (len(self._addresses) + 1)
            await self._ask(address, probe, min(SECOND_ANSWER_WAIT_S, share_s))
            end()

    async def _ask(self, address: str, probe: _Probe, limit: float) -> None:
        request = pb.GetRoutesRequest()
        stub = probe.channel.stub("unary_unary", "Routes/Get", request, pb.RoutingTable)
        # gRPC raises ValueError if the channel is closed first.
        with suppress(ValueError):
            try:
                reply = await self._runtime.call(stub, request, timeout=max(limit, 0.001), metadata=self._metadata)
                probe.cluster = reply.cluster_id
            except grpc.RpcError as error:
                failure = from_rpc(error, address)
                probe.has_timed_out = error.code() == grpc.StatusCode.DEADLINE_EXCEEDED
                probe.is_refused = isinstance(failure, Unauthenticated | Forbidden)
                logging.getLogger("annulus").debug("%s names no cluster: %s", address, str(failure))

    def _look_up(self, address: str, probe: _Probe) -> None:
        """Finds out when the name is resolved, which gRPC does not reveal."""

        def end() -> None:
            probe.is_resolving = False
            self._changed.set()

        async def resolve() -> None:
            try:
                await self._runtime.in_thread(partial(self._timed_resolve, address))
            except RuntimeError:
                self._lacks_thread = True

        probe.is_resolving = True
        try:
            self._runtime.start(resolve, end)
        except RuntimeError:
            self._lacks_thread = True
            end()

    async def contradiction(self, source: str, table: pb.RoutingTable) -> str | None:
        """Describes the disagreement, if another endpoint contradicts `source`, which has sent `table`."""
        cluster, members = table.cluster_id, {node.addr for node in table.nodes}
        if self._lacks_thread:
            await self._find_records()
        # gRPC has its own resolver, which may be quicker.
        elif not await self._has_records.wait(self._deadline - now()):
            return f"looking up the records of {source} has taken too long; check the name servers"
        # The name leads to one of its records, which therefore answers twice.
        has_asked_name = source not in self._records or self._addresses[0] in self._probes
        single = 2 if self._records and has_asked_name else 1
        callers_deadline = self._deadline
        if self._records:
            self._addresses, self._started = self._records, now()
            # They are asked only now, so they need some time even if the first answer was late.
            self._deadline = max(self._deadline, now() + self._grace_s / 2)
        await self.ask_all_but(source)
        scale = min(1.0, (self._deadline - self._started) / 2 / SECOND_ANSWER_WAIT_S)
        short_wait_s = _OTHER_ANSWERS_WAIT_S * scale
        second_until = max(self._started + SECOND_ANSWER_WAIT_S * scale, now() + short_wait_s, self._answers_due)
        others = {address: probe for address, probe in self._probes.items() if address != source}
        too_slow = f"only {source} has answered in time, and other names are slow; check the name servers"
        awaits_lookups, has_overslept = source not in members, False
        while True:
            changed = self._changed = self._runtime.signal()
            is_complete = all(probe.has_ended for probe in others.values())
            answers = {source: cluster} | {address: it.cluster for address, it in others.items() if it.cluster}
            is_unanimous = len(set(answers.values())) == 1
            is_confirmed = is_unanimous and len(answers) > single
            until = self._started + short_wait_s if is_confirmed else second_until
            is_single = is_unanimous and not is_confirmed
            silent = {address: it for address, it in others.items() if is_single and it.is_silent()}
            if any(probe.is_resolving for probe in silent.values()):
                if not await changed.wait(self._deadline - now()):
                    return too_slow
                second_until = min(now() + self._grace_s, self._deadline)
            elif not is_complete and now() < until:
                await changed.wait(until - now())
                if now() > until + short_wait_s / 10 and not has_overslept:
                    # The program has blocked its event loop, so the probes have not run either.
                    second_until, has_overslept = now() + short_wait_s, True
            elif awaits_lookups and (names := [address for address in silent if is_name(address)]):
                # An outdated record is cached, so it beats names that are slow to resolve. Those are not dead.
                awaits_lookups, has_overslept = False, False
                second_until = min(now() + self._grace_s, self._deadline)
                for address in names:
                    self._look_up(address, silent[address])
            else:
                break

        if silent and self._answers_due > callers_deadline:
            return too_slow
        if silent and self._lacks_thread and not self._records:
            return f"only {source} has answered, and no thread can start to look up the other names"
        claims = [f"{address} is in cluster {it.hex()}" for address, it in answers.items()]
        refusing = [
            address
            for address, probe in others.items()
            if probe.is_refused and address.partition("#")[0] not in members
        ]
        # A cluster with access control does not name itself to a stranger. Two answers outweigh such a refusal, and
        # so does membership, because a node that is cut off may not know the newest users.
        if len(answers) <= single and refusing:
            claims += [f"{address} refuses the credentials" for address in refusing]
        elif is_unanimous:
            return None
        listed = ", ".join(sorted(claims))
        return f"the addresses lead to different clusters: {listed}; correct the list or its DNS records"

    async def close(self, agreed: str | None) -> None:
        """Of the records, only the `agreed` source stays an endpoint. The others may be outdated, or strangers."""
        self._is_closed = True
        if self._records:
            await self._endpoints.update([it for it in self._records if it == agreed], set())
        for probe in self._probes.values():
            await probe.channel.close()
        # The program may fork next, or end its event loop.
        deadline = now() + _CLOSE_WAIT_S
        for probe in self._probes.values():
            await probe.ended.wait(deadline - now())
