"""Optimistic transactions: runs a function, commits its writes with a guard on every read, and reruns it on conflict.

Invariants:
- The caller only gets the result or exception of a run whose reads were all current at one instant. The guards prove
  that for a commit. A run that raises or writes nothing uses an atomic read, or the guards alone if it has scanned.
- The function is rerun only after a definite conflict, never after an unknown outcome.

Backoff alone favours new calls over those that have lost before. A call that loses therefore queues for the keys that
it updates, and a new call of the same client does not commit ahead of that queue.
"""

import gc
import inspect
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeVar

from . import _pb as pb
from ._buffer import Buffer
from ._errors import Closed, Error, Fenced, OutcomeUnknown, PreconditionFailed, Unavailable
from ._queues import Turn
from ._ranges import Range
from ._runtime import now
from ._txn import change, failed_guard
from ._types import Data, Delete, Duration, Entry, Fence, Incr, Put, to_bytes, to_keys, to_limit

if TYPE_CHECKING:
    from ._keys import Keys

# Bounds the values that arrive after a run has reached its size limit.
_KEYS_PER_READ = 128
# More than a run can read.
_NO_LIMIT = 10_000

T = TypeVar("T")
Snapshot = dict[bytes, Entry | None]

# A backoff takes at most this fraction of the remaining time, so that older calls retry more often.
_MAX_BACKOFF_SHARE = 1 / 16
_NO_TURN = "the transaction timed out behind others of this client on the same keys; run fewer, or raise its timeout"
_NEEDS_COROUTINE = "transact in annulus.aio needs an `async def` function, which awaits the reads of `tx`"
_IS_LAZY = (
    "the function of transact is or returns a generator or `map`, whose reads and writes would never run; "
    "use a loop instead of `yield`, and return a list"
)


class Transaction:
    """One run of the function of `transact`. Reads are repeatable, and see the run's own buffered writes.

    A failed read, a rejected increment or an exceeded limit fails the transaction even if the function catches it.
    """

    def __init__(self, keys: "Keys", deadline: float, snapshot: Snapshot) -> None:
        self._keys = keys
        self._deadline = deadline
        self._snapshot = snapshot
        self._buffer = Buffer()
        self._has_used_snapshot = self._has_ended = False
        self._fetches = 0
        """The number of reads from the cluster. Each shows one instant."""
        self._failure: Error | None = None

    async def get(self, key: Data) -> Entry | None:
        """Reads a key, which must then be unchanged at the commit. Its `version` is 0 if this run has written it."""
        return (await self.get_many([key]))[0]

    async def get_many(self, keys: Iterable[Data]) -> list[Entry | None]:
        """Like `get`, for several keys at once."""
        wanted = to_keys(keys)
        starts = range(0, len(wanted), _KEYS_PER_READ)
        return [entry for start in starts for entry in await self._read(wanted[start : start + _KEYS_PER_READ])]

    async def _read(self, wanted: list[bytes]) -> list[Entry | None]:
        with self._using() as buffer:
            unknown = buffer.unknown(wanted)
            outside = [it for it in unknown if not buffer.is_in_known_range(it)]
            fetched = await self._fetch([it for it in outside if it not in self._snapshot])
        # Another task may have failed or ended the run meanwhile.
        with self._using() as buffer:
            self._fetches += len(fetched)
            self._has_used_snapshot |= len(fetched) < len(outside)
            for key in unknown:
                buffer.add_read(key, fetched[key] if key in fetched else self._snapshot.get(key))
            return [buffer.entry(it) for it in wanted]

    async def scan(
        self, prefix: Data, *, start: Data = b"", end: Data = b"", limit: int | None = None, reverse: bool = False
    ) -> list[Entry]:
        """Lists the keys with `prefix`, from `start` up to but excluding `end`, including the run's own writes.

        No key of the range may be created, changed or deleted before the commit, except beyond the last key fetched
        for a `limit`. `prefix` must contain a complete `{tag}`. A run can scan 16 separate ranges. Each of them, and
        each stored key in it, counts as one of its 1,000 reads.
        """
        with self._using():
            limit = to_limit(limit)
            keys = Range.of(prefix, start, end, reverse)
        limit = _NO_LIMIT if limit is None else min(limit, _NO_LIMIT)
        while True:
            with self._using() as buffer:
                entries, rest = buffer.scan(keys, limit, reverse)
                if len(entries) == limit or not rest:
                    return entries
                stored, covered = await self._keys._scan_once(rest, limit - len(entries), reverse, self._time_left())
            with self._using() as buffer:
                self._fetches += 1
                buffer.add_range(covered, stored)

    def put(self, key: Data, value: Data, *, ttl: Duration | None = None, keep_ttl: bool = False) -> None:
        """Sets a key at the commit, which is also when its `ttl` starts."""
        self._write(Put(key, value, ttl, keep_ttl))

    def delete(self, key: Data) -> None:
        """Deletes a key at the commit, if it exists."""
        self._write(Delete(key))

    def incr(self, key: Data, delta: int = 1, *, min: int | None = None, max: int | None = None) -> None:
        """Adds to a counter. If the run does nothing else with the key, it is not read, and cannot cause a rerun."""
        self._write(Incr(key, delta, min, max))

    def _write(self, item: Put | Delete | Incr) -> None:
        with self._using() as buffer:
            buffer.add_write(change(item))

    @contextmanager
    def _using(self) -> Iterator[Buffer]:
        """Gives access to the buffer of a live run, and makes its first error final."""
        if self._has_ended:
            raise Closed("this run has ended; use the transaction only inside its function")
        if self._failure:
            raise self._failure
        try:
            yield self._buffer
        except Error as error:
            self._failure = self._failure or error
            raise

    async def _fetch(self, keys: list[bytes]) -> Snapshot:
        if len(keys) <= 1:
            # Unlike a multi-get, this goes directly to the leader.
            return {it: await self._keys.get(it, consistency="linearizable", timeout=self._time_left()) for it in keys}
        entries = await self._keys.multi_get(keys, consistency="linearizable", timeout=self._time_left())
        return dict(zip(keys, entries, strict=True))

    def _time_left(self) -> float:
        if (left := self._deadline - now()) <= 0:
            raise Unavailable("the transaction timed out before its commit; raise its timeout")
        return left

    async def _run(self, function: Callable[["Transaction"], Awaitable[T]]) -> T:
        try:
            result = await _start(function, self)
            check_finished(result, self)
            with self._using() as buffer:
                while keys := buffer.uncombined():
                    await self.get_many(keys)
            return result
        finally:
            self._has_ended = True


def _start(function: Callable[[Transaction], Awaitable[T]], tx: Transaction) -> Awaitable[T]:
    """Only the call tells a lambda that returns a coroutine from a function that expects blocking reads."""
    try:
        running = function(tx)
    except (AttributeError, TypeError) as error:
        raise TypeError(f"{error}; {_NEEDS_COROUTINE}") from error
    if not inspect.isawaitable(running):
        check_finished(running, tx)
        raise TypeError(_NEEDS_COROUTINE)
    return running


def check_function(function: object) -> None:
    if not callable(function):
        raise TypeError(f"transact needs a function, not {type(function).__name__}; pass a list of changes to `txn`")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(_IS_LAZY)


def check_finished(result: object, tx: object) -> None:
    """Refuses a result that would use `tx` only after the commit. A generator over finished reads is fine."""
    if inspect.iscoroutine(result) and any(it is tx for it in inspect.getcoroutinelocals(result).values()):
        result.close()
        raise TypeError("the function of transact returned a coroutine that has not run; is an `await` missing?")
    if inspect.isgenerator(result):
        held = list(inspect.getgeneratorlocals(result).values())
    elif inspect.isasyncgen(result) and result.ag_frame:
        held = list(result.ag_frame.f_locals.values())
    elif isinstance(result, map | filter):
        held = [getattr(it, "__self__", None) for it in gc.get_referents(result)]
    else:
        return
    if any(it is tx for it in held):
        raise TypeError(_IS_LAZY)


class Runs:
    """The state of one call of `transact` across the runs of its function."""

    def __init__(self, keys: "Keys", fence: Fence | None, timeout: Duration | None) -> None:
        self._keys = keys
        self._cluster = keys._cluster
        self._fence = fence
        self._deadline = self._cluster.retry(timeout).deadline
        # A commit just before the deadline would probably end with an unknown outcome.
        self._last_start = self._deadline - min(1.0, (self._deadline - now()) / 4)
        self._conflicts = 0
        self._start = now()
        self._snapshot: Snapshot = {}
        """The atomic read that invalidated the last run. The next run reads from it."""
        self._turn: Turn | None = None

    async def run(self, function: Callable[[Transaction], Awaitable[T]]) -> T:
        try:
            while True:
                self._cluster.check_open()
                tx, self._start = Transaction(self._keys, self._deadline, self._snapshot), now()
                self._snapshot = {}
                try:
                    result = await tx._run(function)
                except Exception as error:
                    is_final = isinstance(error, OutcomeUnknown | Unavailable)
                    if is_final or not (conflict := await self._validate(tx)):
                        raise
                else:
                    if not (conflict := await self._commit(tx)):
                        return result
                await self._back_off(conflict, tx._buffer.updated())
        finally:
            if self._turn:
                self._cluster.reruns.leave(self._turn)

    async def _commit(self, tx: Transaction) -> PreconditionFailed | None:
        request = tx._buffer.request()
        if not request.items:
            return await self._validate(tx)
        updated = tx._buffer.updated()
        if not self._turn and self._cluster.reruns.has_any(updated):
            await self._take_turn(updated)
            # The reads are probably stale by now. Without ranges, a failed commit would take longer to tell.
            if not tx._buffer.ranges and (stale := await self._compare(tx)):
                return stale
        return await self._send(tx, request, self._fence)

    async def _send(self, tx: Transaction, request: pb.TxnRequest, fence: Fence | None) -> PreconditionFailed | None:
        try:
            await self._keys._commit(request, fence, tx._time_left())
        except PreconditionFailed as conflict:
            return conflict
        return None

    async def _validate(self, tx: Transaction) -> PreconditionFailed | None:
        """Checks that the reads of a run without a commit were all current at one instant, under the fence."""
        if isinstance(tx._failure, PreconditionFailed):
            return tx._failure
        if tx._fetches + tx._has_used_snapshot > 1 and (conflict := await self._compare(tx)):
            return conflict
        if self._fence:
            # A token never becomes current again, so one that is current after the reads was current during them.
            (lock,) = (await tx._fetch([to_bytes("fence", self._fence.key)])).values()
            if not lock or lock.version != self._fence.token:
                raise Fenced(f"the lock {self._fence.key!r} is no longer held with token {self._fence.token}")
        return None

    async def _compare(self, tx: Transaction) -> PreconditionFailed | None:
        """Checks that all reads of a run are still current."""
        if tx._buffer.ranges:
            return await self._send(tx, pb.TxnRequest(guards=tx._buffer.guards()), None)
        seen = tx._buffer.versions()
        current = dict(zip(seen, await self._keys.txn_get(seen, timeout=tx._time_left()), strict=True))
        for key, entry in current.items():
            if (version := entry.version if entry else None) != seen[key]:
                self._snapshot = current
                return failed_guard(key, version)
        return None

    async def _back_off(self, conflict: PreconditionFailed, updated: set[bytes]) -> None:
        """Waits until the next run may start. The duration of a run reflects both the network and the contention."""
        self._conflicts += 1
        if self._snapshot and self._conflicts == 1:
            return
        took, left = now() - self._start, max(self._last_start - now(), 0)
        await self._cluster.closed.wait(random.uniform(0, min(took * self._conflicts, left * _MAX_BACKOFF_SHARE)))
        if now() >= self._last_start:
            message = f"the transaction timed out after conflict number {self._conflicts}; {conflict}"
            raise PreconditionFailed(message, conflict.version, conflict.key)
        # A turn on no keys would keep later runs from queueing for theirs.
        if updated and not self._turn and not self._snapshot:
            await self._take_turn(updated)

    async def _take_turn(self, keys: set[bytes]) -> None:
        self._turn = Turn(keys, self._cluster.runtime.signal(), self._cluster.runtime.signal())
        if not await self._cluster.reruns.join(self._turn, self._last_start):
            raise Unavailable(_NO_TURN)
        self._start = now()
