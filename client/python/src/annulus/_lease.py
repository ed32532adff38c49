"""Leases that are renewed in the background.

Invariants:
- The holder relies on a lease for three quarters of its TTL from sending the last confirmed keep-alive.
- The loss follows from the local clock alone, so it is reported even while a call hangs. It is final.
- The renewal refers only to the `Renewer`, so it notices when the program drops the `Lease`. It warns and continues.
"""

import logging
import threading
from collections.abc import Callable
from typing import Any

from . import _pb as pb
from ._cluster import Cluster, Retry
from ._endpoints import Use
from ._errors import Error, LeaseEnded, Unimplemented
from ._runtime import now
from ._types import Duration, Fence, deadline_in, seconds, to_bytes, ttl_ms

_log = logging.getLogger("annulus")
# Timers stop during a suspend, so a long wait looks at the clock this often.
_MAX_SLEEP_S = 1.0


async def lease_call(cluster: Cluster, method: str, request: Any, timeout: Duration | None = None) -> pb.LeaseReply:
    return await cluster.call(f"Kv/{method}", request, pb.LeaseReply, cluster.retry(timeout))


async def is_held(cluster: Cluster, fence: Fence, lease: str, retry: Retry) -> bool:
    """Whether the lock's key is unchanged, or its holder has updated it under the lock's `lease`."""
    key = to_bytes("key", fence.key)
    entry = await cluster.call("Kv/Get", pb.GetRequest(key=key), pb.GetReply, retry)
    if not entry.found or entry.version == fence.token:
        return entry.found
    try:
        owner = await cluster.call("Kv/GetKeyLease", pb.GetKeyLeaseRequest(key=key), pb.GetKeyLeaseReply, retry)
    except Unimplemented:
        # A node of 0.1.3 cannot say whose write it was.
        return False
    return owner.lease == lease


class Renewer:
    """The state of a lease, and the thread or task that renews it."""

    def __init__(self, cluster: Cluster, id: str, ttl: float, sent: float) -> None:
        self.id = id
        self.fence: Fence | None = None
        """The lock that is held with this lease. Each renewal checks it."""
        self.on_end: Callable[[], None] | None = None
        self.closer: object = None
        """The thread or task that ended the lease by closing the client."""
        self._cluster = cluster
        self._ttl = ttl
        # A signal handler or a collected generator can release a lock while its thread is inside.
        self._mutex = threading.RLock()
        self._valid_until = sent + ttl * 0.75
        self._ended = cluster.runtime.signal()
        self._has_ended = self._is_revoked = False
        cluster.resources.add(self.close)
        cluster.runtime.spawn(self._renew(sent + ttl / 3))

    @property
    def lost(self) -> bool:
        if self._has_ended or self._cluster.is_inherited:
            return True
        with self._mutex:
            return now() >= self._valid_until

    async def wait_lost(self, deadline: float, max_sleep: float) -> bool:
        while not self.lost and now() < deadline:
            await self._ended.wait(min(min(self._valid_until, deadline) - now(), max_sleep))
        return self.lost

    async def revoke(self) -> None:
        self._cluster.check_owner()
        if not self.lost:
            self.closer = self._cluster.closer
        self._end()
        await self._cluster.runtime.finish(self._revoke())

    async def _revoke(self) -> None:
        try:
            if not self._is_revoked:
                await lease_call(self._cluster, "RevokeLease", pb.RevokeLeaseRequest(lease=self.id))
                self._is_revoked = True
        finally:
            self._cluster.resources.discard(self.close)

    async def close(self) -> None:
        try:
            if not self._cluster.is_inherited:
                await self.revoke()
        except Error as error:
            _log.warning("failed to revoke lease %s, which will expire: %s", self.id, error)

    async def warn_dropped(self) -> None:
        if not self.lost:
            name = f"lock {self.fence.key!r}" if self.fence else f"lease {self.id}"
            _log.warning("the program dropped the %s; it stays until the client is closed or the process exits", name)

    def _end(self) -> None:
        self._has_ended = True
        self._ended.set()
        if on_end := self.on_end:
            on_end()

    async def _renew(self, due: float) -> None:
        while not await self.wait_lost(due, self._ttl / 6):
            sent = now()
            try:
                is_alive = await self._keep_alive()
            except Exception as error:
                _log.debug("failed to renew lease %s: %s", self.id, error)
                due = now() + min(self._ttl / 32, _MAX_SLEEP_S)
                continue
            if not is_alive:
                # After a lock's key was deleted, its ticket would block the queue.
                return await self.close()
            with self._mutex:
                if now() >= self._valid_until:
                    break
                self._valid_until = sent + self._ttl * 0.75
            due = sent + self._ttl / 3
        # A lease that timed out is left to expire, which gives its holder the last quarter of the TTL to stop.
        if not self._cluster.is_inherited:
            self._end()

    async def _keep_alive(self) -> bool:
        cluster = self._cluster
        retry = cluster.retry(min(self._valid_until - now(), cluster.timeout))
        retry.use = Use.RENEWALS
        reply = await cluster.call("Kv/KeepAlive", pb.KeepAliveRequest(lease=self.id), pb.LeaseReply, retry)
        return reply.alive and (not self.fence or await is_held(cluster, self.fence, self.id, retry))


class Lease:
    """A lease that is renewed three times per TTL, until it is revoked or lost, or its client is closed."""

    def __init__(self, cluster: Cluster, id: str, ttl: float, sent: float) -> None:
        self.id = id
        self._renewer = Renewer(cluster, id, ttl, sent)
        self._finalizer = cluster.when_dropped(self, self._renewer.warn_dropped)

    @classmethod
    async def _grant(cls, cluster: Cluster, ttl: Duration, token: int = 0) -> "Lease":
        ttl, sent = seconds("ttl", ttl), now()
        cluster.check_not_closing()
        reply = await lease_call(cluster, "GrantLease", pb.GrantLeaseRequest(ttl_ms=ttl_ms(ttl), token=token))
        # A call that had to wait for an election proves too little.
        if now() - sent > ttl / 3:
            sent = now()
            retry = cluster.retry(None)
            retry.use = Use.RENEWALS
            reply = await cluster.call("Kv/KeepAlive", pb.KeepAliveRequest(lease=reply.lease), pb.LeaseReply, retry)
        if not reply.alive:
            raise LeaseEnded("the lease expired before it could be renewed; use a longer ttl")
        cluster.check_not_closing()
        return cls(cluster, reply.lease, ttl, sent)

    @property
    def lost(self) -> bool:
        """Whether the lease can no longer be relied on. A revocation by someone else shows at the next renewal."""
        return self._renewer.lost

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lease is lost, for at most `timeout` seconds, and returns `lost`."""
        return await self._renewer.wait_lost(deadline_in("timeout", timeout), _MAX_SLEEP_S)

    async def revoke(self) -> None:
        """Ends the lease, which deletes its keys. If this fails, the lease expires."""
        self._finalizer.detach()
        await self._renewer.revoke()

    async def _close(self) -> None:
        self._finalizer.detach()
        await self._renewer.close()

    async def __aenter__(self) -> "Lease":
        if self.lost:
            raise LeaseEnded(f"the lease {self.id} has ended; call client.lease() for each block")
        return self

    async def __aexit__(self, *failure: Any) -> None:
        await self._close()
