"""The endpoints of a client and their channels: the given ones, and the spares that `Discovery` has found.

gRPC cannot change the certificate of a channel. A channel that fails is therefore replaced if the TLS files have
changed, and so is one that leads to another cluster. Its last user closes it, and likewise those of a former spare.
"""

import enum
import itertools
import math
import os
import threading

from ._channel import Channel, Tls
from ._errors import Closed
from ._runtime import Runtime, now
from ._stalls import Stalls

OPTIONS = [
    # Nodes of the first two releases ignore the limit that a multi-get asks for.
    ("grpc.max_receive_message_length", 16 << 20),
    # By default, gRPC waits up to two minutes between connection attempts, and shares that delay between channels.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
    # Pings replace a connection whose other end has vanished.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
]
# gRPC buffers a whole flow-control window for each unread watch, and by default grows it to tens of MiB. A fixed window
# would slow down other calls on a distant link, so watches have their own channels, which connect on first use.
_WATCH_OPTIONS = [*OPTIONS, ("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 1 << 20)]
# For this long after a failure, an endpoint does not stand in for a slow one.
_DISTRUST_S = 30.0


class Use(enum.IntEnum):
    """The index of a channel of an endpoint."""

    CALLS = 0
    WATCHES = 1
    RENEWALS = 2
    """On the channel for calls, a keep-alive would queue behind puts, and the node would refuse it along with them."""


class Endpoint:
    def __init__(self, runtime: Runtime, tls: Tls | None, address: str) -> None:
        self.address = address
        self.channels = [Channel(runtime, tls, options, address) for options in (OPTIONS, _WATCH_OPTIONS, OPTIONS)]
        """One for each `Use`."""
        self.cut_off = -math.inf, False
        """The time and result of the last `Cluster.is_cut_off`."""
        self.last_failure = 0
        """The number of its last failure among those of all endpoints, or 0."""
        self.failed_at = -math.inf


class Endpoints:
    def __init__(self, runtime: Runtime, tls: Tls | None, addresses: list[str]) -> None:
        self.given = [Endpoint(runtime, tls, address) for address in addresses]
        self.spares: list[Endpoint] = []
        self.active = self.given
        """The endpoints that take turns, which always include `current`."""
        self.current = self.given[0]
        self._stalls = Stalls()
        self._scan_stalls = Stalls()
        self._failures = itertools.count(1)
        self._runtime = runtime
        self._tls = tls
        self._process = os.getpid()
        self._replaced: set[Channel] = set()
        self._is_closed = False
        # A signal handler may make a call.
        self._mutex = threading.RLock()

    @property
    def is_at_spare(self) -> bool:
        return self.current in self.spares

    def in_turn(self) -> list[Endpoint]:
        """The active endpoints, starting with those that have gone longest without a failure."""
        return sorted(self.active, key=lambda it: it.last_failure)

    def stalls(self, method: str) -> Stalls:
        """Scans have their own sums, because one long scan would keep all other calls away from a healthy address."""
        return self._scan_stalls if method == "Kv/Scan" else self._stalls

    def choose(self, method: str) -> Endpoint:
        """The endpoint of the next attempt: the current one, or another while that is slow."""
        chosen, time = self.current, now()
        stalls = self.stalls(method)
        if stalls.is_suspect(chosen.address, time):
            for other in self.in_turn():
                is_trusted = time > other.failed_at + _DISTRUST_S and stalls.may_try(other.address, method)
                if is_trusted and stalls.is_slower(chosen.address, other.address, time):
                    chosen = other
        return chosen

    def should_bypass(self, replica: str, method: str) -> bool:
        """Whether the address `replica` is so slow that its reads should go to an endpoint."""
        time = now()
        stalls = self.stalls(method)
        return stalls.is_suspect(replica, time) and stalls.is_slower(replica, self.choose(method).address, time)

    def fail_over(self, failed: Endpoint) -> None:
        with self._mutex:
            failed.last_failure = next(self._failures)
            failed.failed_at = now()
            if self.current is failed:
                self.current = self.in_turn()[0]

    def leave_spare(self, healthy: set[str]) -> None:
        """Returns to the first of the `healthy` given addresses, which the program may have chosen for being near."""
        with self._mutex:
            if self.is_at_spare:
                self.current = next((it for it in self.active if it.address in healthy), self.current)

    async def update(self, spares: list[str], skipped: set[str]) -> None:
        """Replaces the spares, and takes the `skipped` given addresses out of turn."""
        assert spares or not skipped
        if os.getpid() != self._process:
            return
        with self._mutex:
            if self._is_closed:
                return
            former = {it.address: it for it in self.spares}
            self.spares = [former.pop(it) if it in former else Endpoint(self._runtime, self._tls, it) for it in spares]
            given = [it for it in self.given if it.address not in skipped]
            # A call has time for three silent endpoints, and all of either kind may vanish at once, so they alternate.
            self.active = [it for pair in itertools.zip_longest(given, self.spares) for it in pair if it]
            if self.current not in self.active:
                self.current = self.in_turn()[0]
            unused = [channel for endpoint in former.values() for channel in endpoint.channels]
            self._replaced.update(unused)
        for channel in unused:
            await self.release(channel, None)

    def acquire(self, endpoint: Endpoint, user: object, use: Use) -> Channel:
        with self._mutex:
            if self._is_closed:
                raise Closed("the client is closed")
            channel = endpoint.channels[use]
            if not self._has(endpoint):
                # Another thread has just dropped this spare.
                channel = channel.reopened()
                self._replaced.add(channel)
            channel.users.add(user)
        return channel

    async def release(self, channel: Channel, user: object) -> None:
        channel.users.discard(user)
        if channel in self._replaced and not channel.users and os.getpid() == self._process:
            self._replaced.discard(channel)
            await channel.close()

    def reopen(self, endpoint: Endpoint, channel: Channel) -> None:
        with self._mutex:
            if not self._is_closed and self._has(endpoint) and channel in endpoint.channels:
                endpoint.channels[endpoint.channels.index(channel)] = channel.reopened()
                self._replaced.add(channel)

    async def reconnect(self, endpoint: Endpoint) -> None:
        """Makes the next call to `endpoint` look its name up again."""
        channel = endpoint.channels[Use.CALLS]
        self.reopen(endpoint, channel)
        await self.release(channel, None)

    def _has(self, endpoint: Endpoint) -> bool:
        return endpoint in self.given or endpoint in self.spares

    async def close(self) -> None:
        with self._mutex:
            self._is_closed = True
            channels = [channel for endpoint in self.given + self.spares for channel in endpoint.channels]
            channels += self._replaced
        for channel in channels:
            await channel.close()
