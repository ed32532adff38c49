"""Leases that are renewed in the background.

Invariants:
- The holder relies on a lease for three quarters of its TTL from sending the last confirmed keep-alive.
- The loss follows from the local clock alone, so it is reported even while a call hangs. It is final.
"""

import logging
import math
import threading
from typing import Any

from . import _pb as pb
from ._cluster import Cluster
from ._errors import Error, LeaseEnded
from ._runtime import now
from ._types import ttl_ms

_log = logging.getLogger("annulus")
# Timers stop during a suspend, so a long wait looks at the clock this often.
_MAX_SLEEP_S = 1.0


async def lease_call(cluster: Cluster, method: str, request: Any, timeout: float | None = None) -> pb.LeaseReply:
    return await cluster.call(f"Kv/{method}", request, pb.LeaseReply, cluster.retry(timeout))


class Lease:
    """A lease that is renewed three times per TTL, until it is revoked or lost, or its client is closed."""

    def __init__(self, cluster: Cluster, id: str, ttl: float, sent: float) -> None:
        self.id = id
        self._cluster = cluster
        self._ttl = ttl
        self._mutex = threading.Lock()
        self._valid_until = sent + ttl * 0.75
        self._ended = cluster.runtime.signal()
        self._is_revoked = False
        cluster.resources.add(self._close)
        cluster.runtime.spawn(self._renew(sent + ttl / 3))

    @classmethod
    async def _grant(cls, cluster: Cluster, ttl: float, token: int = 0) -> "Lease":
        sent = now()
        reply = await lease_call(cluster, "GrantLease", pb.GrantLeaseRequest(ttl_ms=ttl_ms(ttl), token=token))
        # A call that had to wait for an election proves too little.
        if now() - sent > ttl / 3:
            sent = now()
            reply = await lease_call(cluster, "KeepAlive", pb.KeepAliveRequest(lease=reply.lease))
        if not reply.alive:
            raise LeaseEnded("the lease expired before it could be renewed; use a longer ttl")
        return cls(cluster, reply.lease, ttl, sent)

    @property
    def lost(self) -> bool:
        """Whether the lease can no longer be relied on. A revocation by someone else shows at the next renewal."""
        with self._mutex:
            return now() >= self._valid_until

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lease is lost, for at most `timeout` seconds, and returns `lost`."""
        deadline = math.inf if timeout is None else now() + timeout
        while not self.lost and now() < deadline:
            await self._ended.wait(min(min(self._valid_until, deadline) - now(), _MAX_SLEEP_S))
        return self.lost

    async def revoke(self) -> None:
        """Ends the lease, which deletes its keys. If this fails, the lease expires."""
        self._end()
        self._cluster.resources.discard(self._close)
        if not self._is_revoked:
            await lease_call(self._cluster, "RevokeLease", pb.RevokeLeaseRequest(lease=self.id))
            self._is_revoked = True

    async def _close(self) -> None:
        try:
            await self.revoke()
        except Error as error:
            _log.warning("failed to revoke lease %s, which will expire: %s", self.id, error)

    def _end(self) -> None:
        with self._mutex:
            self._valid_until = -math.inf
        self._ended.set()

    async def _renew(self, due: float) -> None:
        while not await self.wait_lost(due - now()):
            sent = now()
            timeout = min(self._valid_until - sent, self._cluster.timeout)
            try:
                reply = await lease_call(self._cluster, "KeepAlive", pb.KeepAliveRequest(lease=self.id), timeout)
            except Exception as error:
                _log.debug("failed to renew lease %s: %s", self.id, error)
                due = now() + min(self._ttl / 32, _MAX_SLEEP_S)
                continue
            with self._mutex:
                if not reply.alive or now() >= self._valid_until:
                    break
                self._valid_until = sent + self._ttl * 0.75
            due = sent + self._ttl / 3
        self._end()

    async def __aenter__(self) -> "Lease":
        return self

    async def __aexit__(self, *failure: Any) -> None:
        await self._close()
