"""The two ways to wait: by blocking a thread, or on an asyncio event loop.

All other code is written once, as coroutines that wait only through a `Runtime`. With `Threads`, they never suspend,
so `run` completes them on the caller's thread without an event loop.
"""

import asyncio
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from typing import Any, Generic, Protocol, TypeVar, cast

import grpc

T = TypeVar("T")
Resource = TypeVar("Resource", bound=AbstractAsyncContextManager[Any, None])


def now() -> float:
    """Monotonic seconds. They include a suspend of the machine, during which leases run out."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    elif sys.platform == "darwin":
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    else:
        return time.monotonic()


def run(steps: Awaitable[T]) -> T:
    try:
        next(steps.__await__())
    except StopIteration as done:
        return cast(T, done.value)
    raise RuntimeError("a blocking call tried to suspend")


class Signal(Protocol):
    """A flag that is set once."""

    def set(self) -> None: ...

    async def wait(self, timeout: float) -> bool: ...


class Runtime(Protocol):
    channels: Any
    """The gRPC module that creates channels."""

    def signal(self) -> Signal: ...

    def spawn(self, work: Coroutine[Any, Any, None]) -> None: ...

    async def result(self, returned: Any) -> Any:
        """The result of a method of a channel."""

    async def read(self, stream: Any) -> Any:
        """The next message of a stream, or `None` at its end."""


class _ThreadSignal:
    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, timeout: float) -> bool:
        return self._event.wait(timeout)


class Threads:
    channels: Any = grpc

    def signal(self) -> Signal:
        return _ThreadSignal()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        threading.Thread(target=run, args=[work], name="annulus", daemon=True).start()

    async def result(self, returned: Any) -> Any:
        return returned

    async def read(self, stream: Any) -> Any:
        return next(stream, None)


class _AsyncSignal:
    def __init__(self) -> None:
        self._future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def set(self) -> None:
        if not self._future.done():
            self._future.set_result(None)

    async def wait(self, timeout: float) -> bool:
        await asyncio.wait([self._future], timeout=timeout)
        return self._future.done()


class Asyncio:
    channels: Any = grpc.aio

    def __init__(self) -> None:
        # The event loop holds only weak references to tasks.
        self._tasks: set[asyncio.Task[None]] = set()

    def signal(self) -> Signal:
        return _AsyncSignal()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def result(self, returned: Any) -> Any:
        return await returned

    async def read(self, stream: Any) -> Any:
        return await stream.read() or None


class Opening(Generic[Resource]):
    """A resource that opens when it is awaited, or for the duration of an `async with`."""

    def __init__(self, open: Callable[[], Awaitable[Resource]]) -> None:
        self._open = open

    def __await__(self) -> Generator[Any, None, Resource]:
        return self._open().__await__()

    async def __aenter__(self) -> Resource:
        self._resource = await self._open()
        return self._resource

    async def __aexit__(self, *failure: Any) -> None:
        await self._resource.__aexit__(*failure)
