"""The asyncio client. It has the same calls as the blocking one, and belongs to one event loop.

async with annulus.aio.connect("localhost:7400") as client:
    await client.put("a", b"1")
"""

from collections.abc import Iterable
from copy import copy
from typing import Any

from . import _pb as pb
from ._channel import File
from ._cluster import Cluster, Token, credentials, parse_endpoints
from ._election import Election, Observer
from ._errors import Error, Forbidden
from ._keys import Keys
from ._lease import Lease, lease_call
from ._lock import Lock, PendingLock
from ._runtime import Asyncio, Opening, now
from ._session import Revisions
from ._snapshot import Snapshot
from ._transact import Transaction
from ._types import Data, Duration, Identity, OpStatus, seconds, to_bytes, to_lease_id, ttl_ms
from ._watch import Watch
from ._writers import Writers, parse_op_id

__all__ = [
    "Client",
    "Election",
    "Keys",
    "Lease",
    "Lock",
    "Observer",
    "Session",
    "Snapshot",
    "Transaction",
    "Watch",
    "connect",
]

_CLOSE_TIMEOUT_S = 3
_OP_STATES: dict[int, Any] = {
    pb.OP_STATE_APPLIED: "applied",
    pb.OP_STATE_FAILED: "failed",
    pb.OP_STATE_NOT_APPLIED: "not_applied",
    pb.OP_STATE_SETTLED: "settled",
    pb.OP_STATE_ENDED: "ended",
}


def connect(
    endpoints: str | Iterable[str],
    *,
    timeout: Duration = 10.0,
    ca: File | None = None,
    cert: File | None = None,
    key: File | None = None,
    token: Token | None = None,
    forwarding: bool = False,
) -> "Opening[Client]":
    """Like `annulus.connect`. Await the result, or use it in `async with`."""
    names, tls = parse_endpoints(endpoints), credentials(ca, cert, key, token)

    return Opening("connect", lambda: Client._connect(Cluster(Asyncio(), names, timeout, tls, token, forwarding)))


class Session(Keys):
    """Reads from any replica, yet sees its own writes and never goes back in time."""

    @property
    def token(self) -> bytes:
        """Continues the session elsewhere, through `Client.session`."""
        assert self._session
        return self._session.encode()


class Client(Keys):
    """A connection to a cluster, created by `connect`."""

    @classmethod
    async def _connect(cls, cluster: Cluster) -> "Client":
        try:
            await cluster.connect()
        except BaseException:
            await cluster.runtime.finish(cluster.close())
            raise
        return cls(cluster, Writers(cluster))

    def session(self, token: bytes | None = None) -> Session:
        """Starts a session, or continues the one with this token."""
        if self._cluster.refusal is not None:
            raise Forbidden(self._cluster.refusal)
        return Session(self._cluster, self._writers, Revisions(self._cluster.id, token))

    def snapshot(self, ttl: Duration = 30.0, *, timeout: Duration | None = None) -> Opening[Snapshot]:
        """Opens a snapshot of all keys, which lives for `ttl` seconds, at most 300, and cannot be renewed.

        It is released at the end of its block, by `close`, or once the program has dropped it and its scans.
        """
        return Opening("snapshot", lambda: Snapshot._open(self, ttl, timeout))

    async def who_am_i(self, *, timeout: Duration | None = None) -> Identity:
        """Returns the user and roles that a node sees for this client. Needs no role."""
        retry = self._cluster.retry(timeout)
        reply = await self._cluster.call("Admin/WhoAmI", pb.WhoAmIRequest(), pb.WhoAmIReply, retry)
        return Identity(reply.user or None, reply.method, tuple(reply.roles), reply.enabled)

    async def op_status(self, op_id: str, *, timeout: Duration | None = None) -> OpStatus:
        """Resolves an `OutcomeUnknown`. A write that has not been applied then never will be.

        An id resolves for ten minutes, or for at least one minute in a shard with more than 8,192 writers.
        An error describes only the lookup. The write may still have been applied, so repeat the lookup, not the write.
        """
        try:
            retry = self._cluster.retry(timeout)
            await self._cluster.check_role(retry)
            query = parse_op_id(self._cluster.id, op_id)
            reply = await self._cluster.call("Kv/OpStatus", query, pb.OpStatusReply, retry)
        except Error as error:
            # The class stays, because callers decide by it whether to repeat the lookup.
            failure = copy(error)
            failure.args = (f"the lookup failed, so the write's outcome is still unknown: {error}",)
            raise failure from error.__cause__
        return OpStatus(_OP_STATES[reply.state], reply.version, reply.value if reply.HasField("value") else None)

    def watch(
        self, key: Data, *, prefix: bool = False, initial: bool = False, position: str | None = None
    ) -> Opening[Watch]:
        """Watches a key or a prefix: from now, with an `initial` listing, or after a saved `position`."""
        if position and not isinstance(position, str):
            raise TypeError(f"position must be a str, not {type(position).__name__}; decode one that was stored")
        if prefix and isinstance(prefix, Data):
            raise TypeError("prefix must be True or False; pass the prefix itself as the key")
        position = position and position.removeprefix("\ufeff").strip()
        request = pb.WatchRequest(key=to_bytes("key", key), prefix=prefix, initial=initial, position=position)
        return Opening("watch", lambda: Watch._open(self._cluster, request))

    def lease(self, ttl: Duration) -> Opening[Lease]:
        """Creates a lease with a TTL of 1 s to one day, and renews it in the background."""
        return Opening("lease", lambda: Lease._grant(self._cluster, ttl))

    def lock(
        self, key: Data, *, ttl: Duration = 30.0, wait: Duration | None = None, value: Data = b"", acquire: bool = True
    ) -> PendingLock:
        """Acquires a lock in the order of arrival. Raises `LockBusy` after `wait` seconds, which may be 0.

        With `acquire=False`, the lock is returned without being held, like a new `threading.Lock`.
        """
        return PendingLock(self, to_bytes("key", key), to_bytes("value", value), ttl, wait, acquire)

    def election(self, key: Data) -> Election:
        """Returns the election that uses the lock `key`."""
        return Election(self, to_bytes("key", key))

    async def grant_lease(self, ttl: Duration, *, timeout: Duration | None = None) -> str:
        """Creates a lease without renewing it, and returns its id."""
        request = pb.GrantLeaseRequest(ttl_ms=ttl_ms(seconds("ttl", ttl)))
        return (await lease_call(self._cluster, "GrantLease", request, timeout)).lease

    async def keep_alive(self, lease: str, *, timeout: Duration | None = None) -> bool:
        """Restarts the TTL of a lease, and returns false if it has ended."""
        request = pb.KeepAliveRequest(lease=to_lease_id(lease))
        return (await lease_call(self._cluster, "KeepAlive", request, timeout)).alive

    async def inspect_lease(self, lease: str, *, timeout: Duration | None = None) -> float | None:
        """Returns the remaining seconds of a lease, or `None` if it has ended."""
        request = pb.InspectLeaseRequest(lease=to_lease_id(lease))
        reply = await lease_call(self._cluster, "InspectLease", request, timeout)
        return reply.remaining_ms / 1000 if reply.alive else None

    async def revoke_lease(self, lease: str, *, timeout: Duration | None = None) -> None:
        """Ends a lease, which deletes its keys."""
        await lease_call(self._cluster, "RevokeLease", pb.RevokeLeaseRequest(lease=to_lease_id(lease)), timeout)

    async def close(self) -> None:
        """Ends the client's watches, releases its locks and leases, and disconnects. Takes at most 3 s."""
        if not self._cluster.is_inherited:
            self._cluster.closer = self._cluster.closer or self._cluster.runtime.caller()
            await self._cluster.runtime.finish(self._close())

    async def _close(self) -> None:
        self._cluster.closes_at = now() + min(self._cluster.timeout, _CLOSE_TIMEOUT_S)
        try:
            for close in [*self._cluster.resources, *self._cluster.snapshots]:
                await close()
            await self._writers.close()
        finally:
            await self._cluster.close()

    async def __aenter__(self) -> "Client":
        return self

    async def __aexit__(self, *failure: Any) -> None:
        await self.close()
