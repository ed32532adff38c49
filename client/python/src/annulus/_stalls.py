"""Finds the addresses that keep reads waiting.

An average latency misses them, because a throttled node is fast between its pauses, and a slow disk serves cached keys
at once. This module adds up the time during which an address has *stalled* reads, and lets the sum decay. The longer an
address stalls, the later it is tried again. The Rust client has a similar rule in `routes/stalls.rs`.

There is no lock, because a race between threads only loses a measurement.
"""

import math
from dataclasses import dataclass, field

# A write also waits for other nodes, and a count takes as long as its range needs.
_MEASURED = {"Kv/Get", "Kv/MultiGet", "Kv/Scan", "Kv/TxnGet"}
_MIN_STALL_S = 0.025
# A stalled read and the sum of a slow address both exceed those of another address by this factor.
_FACTOR = 3
# The sum that any address may have. With the half-life, it lets one stall reads for 2 to 5 % of the time.
_ALLOWANCE_S = 0.2
_HALF_LIFE_S = 10.0
# The allowance grows by the time that this many reads would lose on the way to a more distant address.
_DIVERTED_READS = 100
# An address that looks bad gets no reads to correct that, so its figures count only if they are settled and recent.
_SETTLED_READS = 8
_RECENT_S = 30.0


@dataclass
class _History:
    served: dict[str, tuple[float, float]] = field(default_factory=dict)
    """For each method, when a read was last served, and the moving average of such reads."""
    served_reads: int = 0
    fastest_s: float = math.inf
    """The fastest served read, which stands for the distance."""
    stalled_s: float = 0.0
    """The sum when the last stall ended."""
    stall_ended_at: float = -math.inf

    def stalled_at(self, time: float) -> float:
        return self.stalled_s * math.pow(0.5, (time - self.stall_ended_at) / _HALF_LIFE_S)


class Stalls:
    """The recent stalls of each address."""

    def __init__(self) -> None:
        self._histories: dict[str, _History] = {}

    def record(self, address: str, method: str, start: float, end: float, *, is_served: bool) -> None:
        """Records an attempt that has ended in any way."""
        if method not in _MEASURED:
            return
        history, took = self._history(address), end - start
        if took >= _MIN_STALL_S and took > _FACTOR * self._mean_elsewhere(history, method, end):
            # A pause counts once, however many reads have waited for it.
            history.stalled_s = history.stalled_at(end) + end - max(start, history.stall_ended_at)
            history.stall_ended_at = end
        if is_served:
            _, mean = history.served.get(method, (end, took))
            # The first reads also wait for the connection.
            if history.served_reads < _SETTLED_READS:
                mean = took
            history.served_reads += 1
            history.served[method] = end, (7 * mean + took) / 8
            history.fastest_s = min(history.fastest_s, took)

    def is_suspect(self, address: str, time: float) -> bool:
        """A quick check whether `address` can be slower than any other."""
        return self._history(address).stalled_at(time) > _ALLOWANCE_S

    def may_try(self, address: str, method: str) -> bool:
        """Only measured calls may explore an address, because others would not reveal that it is slow or distant."""
        return method in _MEASURED or self._history(address).served_reads >= _SETTLED_READS

    def is_slower(self, address: str, than: str, time: float) -> bool:
        own, other = self._history(address), self._history(than)
        farther = other.fastest_s - own.fastest_s if other.served_reads >= _SETTLED_READS else 0
        return own.stalled_at(time) - _ALLOWANCE_S > max(_FACTOR * other.stalled_at(time), _DIVERTED_READS * farther)

    def _history(self, address: str) -> _History:
        return self._histories.get(address) or self._histories.setdefault(address, _History())

    def _mean_elsewhere(self, own: _History, method: str, time: float) -> float:
        """The newest average of another address. It is 0 if there is none, so that one gets tried."""
        newest = time - _RECENT_S, 0.0
        for history in self._histories.copy().values():
            if history is not own and history.served_reads >= _SETTLED_READS:
                newest = max(newest, history.served.get(method, newest))
        _, mean = newest
        return mean
