"""Lets the `transact` calls of one client take turns at the keys that they contend for.

A call joins the queues of all its keys at once, so all queues agree on the order, and cannot deadlock. They affect only
fairness, so a call that takes too long loses its turn.
"""

import threading
from dataclasses import dataclass

from ._runtime import Signal, now

# Limits how long a slow function, or one that keeps losing to other clients, holds up the next call.
_MAX_TURN_S = 1.0


@dataclass(eq=False)
class Turn:
    keys: set[bytes]
    begun: Signal
    """Also set if the call leaves before its turn."""
    left: Signal
    ends_at: float = 0.0


class RerunQueues:
    def __init__(self) -> None:
        self._queues: dict[bytes, list[Turn]] = {}
        # Reentrant, because the garbage collector can end an abandoned call at any time.
        self._lock = threading.RLock()

    def has_any(self, keys: set[bytes]) -> bool:
        return any(key in self._queues for key in keys)

    async def join(self, turn: Turn, deadline: float) -> bool:
        """Waits for the earlier calls that share a key. Returns false at the deadline. `leave` must follow."""
        with self._lock:
            for key in turn.keys:
                self._queues.setdefault(key, []).append(turn)
        for key in turn.keys:
            while ahead := self._ahead_of(key, turn):
                if not await ahead.begun.wait(max(deadline - now(), 0)):
                    return False
                await ahead.left.wait(max(min(deadline, ahead.ends_at) - now(), 0))
                if now() >= deadline:
                    return False
                self._remove(key, ahead)
        turn.ends_at = now() + _MAX_TURN_S
        turn.begun.set()
        return True

    def leave(self, turn: Turn) -> None:
        for key in turn.keys:
            self._remove(key, turn)
        turn.begun.set()
        turn.left.set()

    def _ahead_of(self, key: bytes, turn: Turn) -> Turn | None:
        with self._lock:
            queue = self._queues[key]
            return queue[place - 1] if (place := queue.index(turn)) else None

    def _remove(self, key: bytes, turn: Turn) -> None:
        with self._lock:
            if turn in (queue := self._queues.get(key, [])):
                queue.remove(turn)
                if not queue:
                    del self._queues[key]
