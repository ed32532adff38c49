"""Locks, following the recipe in `docs/leases.md`.

Invariant: every attempt has its own lease, and ends by revoking it unless it succeeds. No cancellation or unknown
outcome can therefore leave a lock that is renewed but has no holder.
"""

import math
import threading
from typing import Any

from . import _pb as pb
from ._errors import (
    Compacted,
    HistoryLost,
    LeaseEnded,
    LockBusy,
    OutcomeUnknown,
    PreconditionFailed,
    Unavailable,
    invalid,
)
from ._keys import Keys
from ._lease import Lease
from ._runtime import now
from ._types import Fence, routing_key, token_of
from ._watch import Watch

_MAX_KEY_BYTES = 2000
_RETRY_DELAY_S = 0.1
_LEASE_CHECK_INTERVAL_S = 1.0


class Lock:
    """A lock that is held. Leaving its `with` block releases it, and raises `LeaseEnded` if it was lost meanwhile."""

    def __init__(self, lease: Lease, fence: Fence) -> None:
        self.fence = fence
        self.lease_id = lease.id
        self._lease = lease
        self._is_released = False
        self._entered = threading.Lock()

    @property
    def lost(self) -> bool:
        """Whether the lock can no longer be relied on."""
        return self._lease.lost

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lock is lost, for at most `timeout` seconds, and returns `lost`."""
        return await self._lease.wait_lost(timeout)

    async def release(self) -> None:
        """Releases the lock. If this fails, the lock expires."""
        self._is_released = True
        await self._lease.revoke()

    async def __aenter__(self) -> "Lock":
        if not self._entered.acquire(blocking=False) or self._is_released:
            raise RuntimeError("this lock has already been used; call client.lock() for each block")
        _check(self._lease)
        return self

    async def __aexit__(self, *failure: Any) -> None:
        was_lost = self.lost and not self._is_released
        await self._lease._close()
        if was_lost and failure[0] is None:
            raise LeaseEnded(f"the lock {self.fence.key!r} was lost before its block ended")


class Acquisition:
    """One caller's wait for a lock."""

    def __init__(self, keys: Keys, key: bytes, value: bytes, wait: float | None) -> None:
        if wait is not None and not wait >= 0:
            raise invalid("wait", f"must be at least 0 seconds, got {wait}")
        self._keys = keys
        self._cluster = keys._cluster
        self._key = key
        self._value = value
        self._tickets = _ticket_prefix(key)
        self._deadline = math.inf if wait is None else now() + wait

    async def run(self, ttl: float) -> Lock:
        has_started = False
        while True:
            try:
                lease = await Lease._grant(self._cluster, ttl, token_of(self._key))
                has_started = True
                try:
                    token = await self._attempt(lease)
                    _check(lease)
                    return Lock(lease, Fence(self._key, token))
                except BaseException:
                    await lease._close()
                    raise
            except (Unavailable, OutcomeUnknown, LeaseEnded, Compacted, HistoryLost) as error:
                if not has_started or now() >= self._deadline:
                    raise Unavailable(f"failed to acquire the lock {self._key!r}: {error}") from None
            await self._cluster.closed.wait(_RETRY_DELAY_S)

    async def _attempt(self, lease: Lease) -> int:
        waiters = [it async for it in self._keys.scan(self._tickets, limit=1)]
        if not waiters and (token := await self._take(lease)):
            return token
        self._check_deadline()
        place = await self._keys.put(self._tickets + lease.id.encode(), b"", lease=lease.id)
        await self._wait_until_gone(pb.WatchRequest(key=self._tickets, prefix=True, initial=True), place, lease)
        while not (token := await self._take(lease)):
            await self._wait_until_gone(pb.WatchRequest(key=self._key, initial=True), math.inf, lease)
        return token

    async def _take(self, lease: Lease) -> int | None:
        try:
            return await self._keys.cas(self._key, self._value, version=None, lease=lease.id)
        except PreconditionFailed:
            return None

    async def _wait_until_gone(self, request: pb.WatchRequest, before: float, lease: Lease) -> None:
        """Waits until none of the watched keys has a version below `before`."""
        ahead: set[bytes] = set()
        is_listed = False
        async with await Watch._open(self._cluster, request) as watch:
            while ahead or not is_listed:
                _check(lease)
                self._check_deadline()
                event = await watch.next(min(self._deadline - now(), _LEASE_CHECK_INTERVAL_S))
                if event is None:
                    continue
                is_listed |= event.kind == "synced"
                if event.kind == "put" and event.version < before:
                    ahead.add(event.key)
                else:
                    ahead.discard(event.key)

    def _check_deadline(self) -> None:
        if now() >= self._deadline:
            raise LockBusy(f"the lock {self._key!r} is taken")


def _check(lease: Lease) -> None:
    if lease.lost:
        raise LeaseEnded("the lease was lost while waiting")


def _ticket_prefix(key: bytes) -> bytes:
    if not 0 < len(key) <= _MAX_KEY_BYTES:
        raise invalid("key", f"must be 1 to {_MAX_KEY_BYTES} bytes for a lock, got {len(key)}")
    if routing_key(key) != key:
        return key + b"/waiters/"
    if b"{" in key or b"}" in key:
        raise invalid("key", "has a brace but no complete {tag}; complete the tag or remove the brace")
    return key + b"/waiters{" + key + b"}/"
