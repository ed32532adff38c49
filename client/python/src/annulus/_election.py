"""Elections. The leader is the holder of a lock, and the lock's value names it."""

from typing import Any

from . import _pb as pb
from ._acquisition import ticket_prefix
from ._errors import Closed, Compacted, HistoryLost
from ._keys import Keys
from ._lock import PendingLock
from ._types import Data, Duration, Leader, to_bytes
from ._watch import Watch


class Observer:
    """Yields the current leader and then each change. `None` means no leader. Iteration ends when it is closed."""

    def __init__(self, keys: Keys, key: bytes) -> None:
        self._cluster = keys._cluster
        self._key = key
        self._watch: Watch | None = None
        self._is_listed = self._has_reported = self._is_closed = False
        self._current: Leader | None = None
        self._reported: Leader | None = None

    async def close(self) -> None:
        """Stops observing."""
        self._is_closed = True
        if self._watch:
            await self._watch.close()

    def __aiter__(self) -> "Observer":
        return self

    async def __anext__(self) -> Leader | None:
        while not self._is_closed:
            try:
                if self._watch is None:
                    self._watch = await Watch._open(self._cluster, pb.WatchRequest(key=self._key, initial=True))
                    self._is_listed, self._current = False, None
                    continue
                event = await anext(self._watch)
            except (Compacted, HistoryLost):
                self._watch = None
                continue
            except Closed:
                self._cluster.check_owner()
                break
            if event.kind == "synced":
                self._is_listed = True
            else:
                self._current = Leader(event.value, event.version) if event.kind == "put" else None
            if self._is_listed and not (self._has_reported and self._reported == self._current):
                self._has_reported, self._reported = True, self._current
                return self._current
        await self.close()
        raise StopAsyncIteration

    async def __aenter__(self) -> "Observer":
        return self

    async def __aexit__(self, *failure: Any) -> None:
        await self.close()


class Election:
    """An election, which is shared with the Rust client and `kvctl elect`."""

    def __init__(self, keys: Keys, key: bytes) -> None:
        ticket_prefix(key)  # Rejects a key that cannot be a lock.
        self._keys = keys
        self._key = key

    def campaign(self, value: Data, *, ttl: Duration = 30.0, wait: Duration | None = None) -> PendingLock:
        """Waits to become the leader, like `Client.lock`. The lock is the leadership, and `resign` gives it up."""
        return PendingLock(self._keys, self._key, to_bytes("value", value), ttl, wait, True)

    async def leader(self, *, timeout: Duration | None = None) -> Leader | None:
        """Returns the current leader, if there is one."""
        entry = await self._keys.get(self._key, timeout=timeout)
        return Leader(entry.value, entry.version) if entry else None

    def observe(self) -> Observer:
        """Follows the leader. An observer that falls behind the retained history skips to the current one."""
        return Observer(self._keys, self._key)
