"""Runs the calls of one caller concurrently, on threads or as tasks. They see the caller's context variables."""

import asyncio
import contextvars
import math
import queue
from collections.abc import Callable
from typing import Protocol

from ._runtime import Runtime, Signal, Threads, Work, run

Ended = Callable[[BaseException | None], None]


class Pool(Protocol):
    size: int
    """The caller must not have more unfinished calls than this."""

    def submit(self, work: Work, ended: Ended) -> None:
        """Starts `work`, and calls `ended` with its exception or `None`. If this raises, nothing was started."""

    async def close(self) -> None:
        """Returns once no call is running. Tasks are cancelled, but threads cannot be."""


def new_pool(runtime: Runtime) -> Pool:
    return _ThreadPool(runtime) if isinstance(runtime, Threads) else _TaskPool()


class _ThreadPool:
    size = 128

    def __init__(self, runtime: Threads) -> None:
        self._runtime = runtime
        self._jobs: queue.Queue[tuple[contextvars.Context, Work, Ended] | None] = queue.Queue()
        self._exits: list[Signal] = []

    def submit(self, work: Work, ended: Ended) -> None:
        if len(self._exits) < self.size:
            exited = self._runtime.signal()
            self._runtime.start(self._serve, exited.set)
            self._exits.append(exited)
        self._jobs.put((contextvars.copy_context(), work, ended))

    async def _serve(self) -> None:
        while self._run_next():
            pass
        # One marker ends all threads.
        self._jobs.put(None)

    def _run_next(self) -> bool:
        if (job := self._jobs.get()) is None:
            return False
        context, work, ended = job
        try:
            context.run(run, work())
        except BaseException as error:
            ended(error)
        else:
            ended(None)
        return True

    async def close(self) -> None:
        self._jobs.put(None)
        for exited in self._exits:
            await exited.wait(math.inf)


class _TaskPool:
    size = 256

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def submit(self, work: Work, ended: Ended) -> None:
        def report(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            ended(asyncio.CancelledError() if task.cancelled() else task.exception())

        task = asyncio.create_task(work())
        self._tasks.add(task)
        task.add_done_callback(report)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
