"""Lock objects, which threads or tasks can share and reuse.

Invariants:
- Every block and every successful `acquire` has its own `_Hold`. The first takes over the one of `client.lock()`.
- A caller acts on its own hold, so a holder that has lost the lock neither releases nor fences with its successor's.
"""

import threading
import warnings
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from ._acquisition import Acquisition
from ._errors import LeaseEnded, LockBusy, invalid
from ._keys import Keys
from ._lease import Lease, is_held
from ._types import Duration, Fence, deadline_in

_contender: ContextVar[object] = ContextVar("annulus_contender", default=None)
"""The thread or task that last asked for a lock. The tasks that it starts, such as by `shield`, act for it."""


@dataclass(eq=False)
class _Hold:
    """One acquisition."""

    lease: Lease
    fence: Fence
    owner: object = None
    is_successor: bool = False
    is_in_block: bool = False
    is_revoked: bool = False
    """Whether a release has revoked the lease without reading the key, which another release may be doing."""
    was_lost: bool | None = None
    """Set by the release."""

    def settle(self) -> bool:
        if self.was_lost is None:
            is_given_up = self.owner and self.owner is self.lease._renewer.closer
            self.was_lost = self.lease.lost and not is_given_up
        return self.was_lost


class Lock:
    """A lock. Each `with` block holds it, and raises `LeaseEnded` at its end if the lock was lost meanwhile."""

    def __init__(self, keys: Keys, key: bytes, value: bytes, ttl: Duration, wait: Duration | None) -> None:
        self._keys, self._key, self._value, self._ttl, self._wait = keys, key, value, ttl, wait
        self._cluster = keys._cluster
        self._mutex = threading.Lock()
        self._holds: list[_Hold] = []
        """Oldest first. There are several only while one that was lost or released is still in use."""
        self._latest: _Hold | None = None
        self._contenders: weakref.WeakSet[object] = weakref.WeakSet()

    @property
    def fence(self) -> Fence:
        """The condition for writes that must fail once this acquisition has ended."""
        return self._current().fence

    @property
    def lease_id(self) -> str:
        """The lease of this acquisition, for keys that should end with it."""
        return self._current().lease.id

    @property
    def lost(self) -> bool:
        """Whether the lock can no longer be relied on. A deletion of its key shows at the next renewal."""
        return self._latest is None or self._current().lease.lost

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lock is lost, for at most `timeout` seconds, and returns `lost`."""
        return await self._current().lease.wait_lost(timeout)

    async def locked(self) -> bool:
        """Whether anyone in any process holds the lock."""
        return await self._keys.get(self._key) is not None

    def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> Coroutine[Any, Any, bool]:
        """Acquires the lock, or returns false after `timeout` seconds. The default is its `wait`; -1 waits forever."""
        if not blocking and timeout not in (None, -1):
            raise invalid("timeout", "cannot be combined with blocking=False")
        wait = 0 if not blocking else self._wait if timeout is None else None if timeout == -1 else timeout
        deadline_in("timeout", wait, at_least=0)
        # `wait_for` may run the coroutine in another task, so the caller is noted at once.
        return self._acquire(self._contender(), wait)

    async def release(self) -> None:
        """Releases the lock. If this fails, the lock expires. After `acquire`, raises `LeaseEnded` if it was lost."""
        self._cluster.check_owner()
        hold = self._current()
        is_first = hold.was_lost is None
        if is_first and not self._may_release(hold):
            raise RuntimeError(f"the lock {self._key!r} was acquired by another thread or task")
        hold.settle()
        if not hold.is_in_block:
            self._forget(hold)
        if not is_first or hold.is_in_block or not hold.owner:
            hold.is_revoked = True
            return await hold.lease.revoke()
        await self._cluster.runtime.finish(self._check_and_end(hold, hold.lease.revoke))
        if hold.was_lost:
            raise LeaseEnded(f"the lock {self._key!r} was lost before it was released")

    resign = release

    def _may_release(self, hold: _Hold) -> bool:
        """A contender means its own acquisition, even if that failed or has ended. A later block ends by itself."""
        has_asked = self._cluster.runtime.caller() in self._contenders or _contender.get() in self._contenders
        return self._is_own(hold) or not (has_asked or (hold.is_in_block and hold.is_successor))

    async def _check_and_end(self, hold: _Hold, end: Callable[[], Awaitable[None]]) -> None:
        """Notices a deletion of the key since the last renewal. If the read fails, the local clock decides."""
        try:
            with suppress(Exception):
                if not hold.lease.lost:
                    retry = self._cluster.retry(self._cluster.timeout / 3, attempts=1)
                    is_ours = await is_held(self._cluster, hold.fence, hold.lease.id, retry)
                    hold.was_lost = not is_ours and not hold.is_revoked
        finally:
            await (hold.lease._close() if hold.was_lost else end())

    def _contender(self) -> object:
        caller = self._cluster.runtime.caller()
        _contender.set(caller)
        self._contenders.add(caller)
        return caller

    async def _acquire(self, caller: object, wait: Duration | None) -> bool:
        try:
            hold = await self._hold(caller, wait)
        except LockBusy:
            return False
        # A block that released the lock and acquires it again ends with the new hold.
        if old := next((it for it in self._holds[:] if it.owner is caller and it.is_in_block), None):
            self._forget(old)
            hold.is_in_block = True
        return True

    async def _hold(self, caller: object, wait: Duration | None) -> _Hold:
        self._cluster.check_not_closing()
        with self._mutex:
            if unowned := next((it for it in self._holds[:] if it.owner is None), None):
                unowned.owner = caller
        if unowned and unowned.lease.lost:
            self._forget(unowned)
            await unowned.lease._close()
            raise LeaseEnded(f"the lock {self._key!r} was lost before it was used")
        if unowned:
            return unowned
        if any(it.owner is caller and it.was_lost is None for it in self._holds[:]):
            problem = f"this thread or task already holds the lock {self._key!r}, which is not reentrant"
            raise LockBusy(problem) if wait == 0 else RuntimeError(problem)
        lease, fence = await Acquisition(self._keys, self._key, self._value, wait).run(self._ttl)
        hold = _Hold(lease, fence, caller, is_successor=self._latest is not None)
        self._holds.append(hold)
        self._latest = hold
        return hold

    def _forget(self, hold: _Hold) -> None:
        # This takes no mutex, because a signal handler or a collected generator can run it at any point.
        with suppress(ValueError):
            self._holds.remove(hold)

    def _own(self, holds: list[_Hold]) -> _Hold | None:
        """The caller's hold. Other callers get the oldest, because a fence that is too old fails safely."""
        return next(filter(self._is_own, reversed(holds)), holds[0] if holds else None)

    def _is_own(self, hold: _Hold) -> bool:
        return hold.owner in (self._cluster.runtime.caller(), _contender.get())

    def _current(self) -> _Hold:
        if hold := self._own(self._holds[:]) or self._latest:
            return hold
        raise RuntimeError(f"the lock {self._key!r} has not been acquired; is an `await` or `acquire()` missing?")

    async def __aenter__(self) -> "Lock":
        (await self._hold(self._contender(), self._wait)).is_in_block = True
        return self

    async def __aexit__(self, *failure: Any) -> None:
        hold = self._own([it for it in self._holds[:] if it.is_in_block]) or self._current()
        hold.settle()
        if not self._cluster.is_inherited:
            self._forget(hold)
        if failure[0] is None and not hold.lease.lost:
            await self._cluster.runtime.finish(self._check_and_end(hold, hold.lease._close))
        else:
            await hold.lease._close()
        if hold.was_lost and failure[0] is None:
            raise LeaseEnded(f"the lock {self._key!r} was lost before its block ended")


class PendingLock(Lock):
    """The result of the asyncio `client.lock()`. It is not held yet; awaiting it returns a `Lock` that is."""

    def __init__(
        self, keys: Keys, key: bytes, value: bytes, ttl: Duration, wait: Duration | None, acquire: bool
    ) -> None:
        self._is_used = not acquire
        self._acquires = acquire
        super().__init__(keys, key, value, ttl, wait)

    def __await__(self) -> Generator[Any, None, Lock]:
        return self._open().__await__()

    async def _open(self) -> Lock:
        self._is_used = True
        lock = Lock(self._keys, self._key, self._value, self._ttl, self._wait)
        if self._acquires:
            await lock._hold(None, self._wait)
        return lock

    async def _hold(self, caller: object, wait: Duration | None) -> _Hold:
        self._is_used = True
        return await super()._hold(caller, wait)

    async def locked(self) -> bool:
        self._is_used = True
        return await super().locked()

    def __del__(self) -> None:
        if not self._is_used:
            warnings.warn(f"the lock {self._key!r} was never awaited or acquired", RuntimeWarning, stacklevel=2)
