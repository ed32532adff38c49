"""`put_many`: ordinary puts in a sliding window, which the router joins into pipelines.

The window moves only when its oldest put has ended. A put that an overloaded node has refused therefore stops the load
until its retry has succeeded, and does not compete with an endless supply of newer ones. The window also shrinks while
puts are slow, so that none spends its timeout behind the others.

Invariants:
- Every entry that was taken from the input is written or listed as a failure, and none is taken once one has failed.
- At most one put per key is in flight. If it fails, it may still be applied later, so the next is not sent.
- Only the caller reads the input, and it holds no lock meanwhile, so the input may itself use the client.
- No put is running or repeated once the call has ended, unless a second interruption cuts the wait for that short.
"""

import math
from collections import deque
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ._errors import Error, OutcomeUnknown, PutFailure, PutManyError
from ._pool import new_pool
from ._runtime import Runtime, Signal, Threads, now
from ._types import Data, to_bytes

Entries = Mapping[Any, Data] | Iterable[tuple[Data, Data]]

_MAX_WINDOW_BYTES = 8 << 20
_MIN_WINDOW_BYTES = 512 << 10
# A put is slow if it takes this share of its timeout. Its direct attempt has an eighth.
_SLOW_SHARE = 1 / 16
# An input that blocks must not keep the event loop from serving the puts.
_MAX_READ_S = 0.005
_NEEDS_ENTRIES = "entries must be a mapping or an iterable of (key, value) pairs"


@dataclass(eq=False)
class _Put:
    index: int
    key: bytes
    weight_bytes: int
    ended: Signal
    is_ended: bool = False
    is_written: bool = False
    is_slow: bool = False


class Load:
    """One call of `put_many`."""

    def __init__(self, runtime: Runtime, put: Callable[[bytes, bytes], Awaitable[object]], timeout: float) -> None:
        self._runtime = runtime
        self._put = put
        self._slow_s = timeout * _SLOW_SHARE
        self._pool = new_pool(runtime)
        self._window: deque[_Put] = deque()
        self._latest: dict[bytes, _Put] = {}
        """The last put of each key in the window."""
        self._held_bytes = 0
        self._limit_bytes = _MIN_WINDOW_BYTES
        self._taken = 0
        self._failures: list[PutFailure] = []
        self._yielded_at = now()

    async def run(self, entries: Entries | AsyncIterable[tuple[Data, Data]]) -> int:
        try:
            try:
                await self._take_all(entries)
            except Exception as error:
                await self._drain(error)
                raise
            await self._drain(None)
            return self._taken
        finally:
            await self._runtime.finish(self._pool.close())

    async def _take_all(self, entries: Entries | AsyncIterable[tuple[Data, Data]]) -> None:
        if isinstance(entries, Data):
            raise TypeError(f"{_NEEDS_ENTRIES}, not a single key")
        # Some objects, like Django's querysets, can be iterated in both ways, but only in the way of their caller.
        if isinstance(entries, AsyncIterable) and not isinstance(self._runtime, Threads):
            async for entry in entries:
                if not await self._take(entry):
                    return
        elif isinstance(entries, Iterable):
            for entry in entries.items() if isinstance(entries, Mapping) else entries:
                if not await self._take(entry):
                    return
        else:
            remedy = "; an async iterable needs annulus.aio" if isinstance(entries, AsyncIterable) else ""
            raise TypeError(f"{_NEEDS_ENTRIES}, not {type(entries).__name__}{remedy}")

    async def _take(self, entry: object) -> bool:
        """Starts the put of an entry, and waits for room in the window. Returns whether to take another."""
        index, key = self._taken, None
        self._taken += 1
        try:
            # A string of two characters would unpack too.
            if not isinstance(entry, Sequence) or isinstance(entry, Data) or len(entry) != 2:
                raise TypeError(f"an entry must be a (key, value) pair, and this {type(entry).__name__} is not one")
            key = to_bytes("key", entry[0])
            await self._start(index, key, to_bytes("value", entry[1]))
        except Exception as error:
            self._failures.append(PutFailure(index, key, error))
            return False
        while self._window and (self._window[0].is_ended or self._held_bytes >= self._limit_bytes):
            await self._retire_oldest()
        if now() - self._yielded_at > _MAX_READ_S:
            await self._runtime.signal().wait(0)
            self._yielded_at = now()
        return not self._failures

    async def _start(self, index: int, key: bytes, value: bytes) -> None:
        if earlier := self._latest.get(key):
            await _wait_for(earlier)
            if not earlier.is_written:
                raise Error(f"the entry was not sent, because entry {earlier.index} has the same key and failed")
        # With a minimum weight, the limit on bytes also limits the number of puts.
        weight_bytes = max(len(key) + len(value), _MAX_WINDOW_BYTES // self._pool.size)
        put, start = _Put(index, key, weight_bytes, self._runtime.signal()), now()

        async def send() -> None:
            await self._put(key, value)

        def ended(error: BaseException | None) -> None:
            if error is not None:
                known = error if isinstance(error, Exception) else OutcomeUnknown(f"the put was ended by {error!r}")
                self._failures.append(PutFailure(index, key, known))
            put.is_written = error is None
            put.is_slow = now() - start > self._slow_s
            put.is_ended = True
            put.ended.set()

        self._pool.submit(send, ended)
        self._window.append(put)
        self._latest[key] = put
        self._held_bytes += weight_bytes

    async def _retire_oldest(self) -> None:
        put = self._window.popleft()
        await _wait_for(put)
        self._held_bytes -= put.weight_bytes
        if self._latest[put.key] is put:
            del self._latest[put.key]
        if put.is_slow:
            self._limit_bytes = max(self._limit_bytes - put.weight_bytes // 2, _MIN_WINDOW_BYTES)
        else:
            self._limit_bytes = min(self._limit_bytes + put.weight_bytes, _MAX_WINDOW_BYTES)

    async def _drain(self, input_error: Exception | None) -> None:
        """Waits for the puts in flight, and raises if any entry has failed."""
        while self._window:
            await self._retire_oldest()
        if not self._failures:
            return
        failures = tuple(sorted(self._failures, key=lambda failure: failure.index))
        first = failures[0]
        name = f"entry {first.index}" if first.key is None else f"entry {first.index} with the key {first.key[:100]!r}"
        message = f"put_many stopped after {self._taken} entries, of which {len(failures)} failed"
        message += f"; {name}: {first.error}"
        if input_error:
            message += f"; the input also raised {input_error!r}"
        raise PutManyError(message, self._taken, failures) from input_error or first.error


async def _wait_for(put: _Put) -> None:
    if not put.is_ended:
        await put.ended.wait(math.inf)
