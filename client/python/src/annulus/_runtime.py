"""The two ways to wait: by blocking a thread, or on an asyncio event loop.

All other code is written once, as coroutines that wait only through a `Runtime`. With `Threads`, they never suspend,
so `run` completes them on the caller's thread without an event loop.
"""

import _thread
import asyncio
import concurrent.futures
import importlib
import sys
import threading
import time
import warnings
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager, suppress
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar, cast

import grpc

from . import _fork
from ._errors import Error, OutcomeUnknown

T = TypeVar("T")
Resource = TypeVar("Resource", bound=AbstractAsyncContextManager[Any, None])
Work = Callable[[], Coroutine[Any, Any, None]]

_MAX_CANCEL_DELAY_S = 1.0
# A reply takes several turns of the event loop to reach its caller, whose next call can then join the same pipeline.
_REPLY_TURNS = 4
_GEVENT_THREADS = 1000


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


class Slot(Protocol):
    """A result for one waiter. It is also done once the waiter has left."""

    def done(self) -> bool: ...

    def set_result(self, result: Any, /) -> None: ...

    def __await__(self) -> Generator[Any, None, Any]: ...


class Runtime(Protocol):
    unary_calls: int
    """A pipeline costs more than a unary call, so it pays only with more calls in flight per node than this."""

    def open(self, create: Callable[[Any], T]) -> T:
        """Opens a channel. `create` gets the gRPC module to use."""

    async def close(self, channel: Any) -> None: ...

    def signal(self) -> Signal: ...

    def spawn(self, work: Coroutine[Any, Any, None]) -> None: ...

    def slot(self, limit: float) -> Slot:
        """A slot that a background task must fill within `limit` seconds."""

    def start(self, work: Work, ended: Callable[[], None]) -> None:
        """Like `spawn`, but lets other callers run first, and calls `ended` even if it is cancelled before it runs."""

    def call_later(self, delay: float, callback: Callable[[], None]) -> Callable[[], None]:
        """Starts a timer, and returns the function that cancels it."""

    def spawn_soon(self, work: Work) -> None:
        """Like `spawn`, but safe in a finalizer, which can interrupt any code in any thread."""

    async def finish(self, cleanup: Coroutine[Any, Any, None]) -> None:
        """Runs to the end even if the caller is cancelled."""

    async def in_thread(self, work: "Callable[[Runtime], Awaitable[T]]") -> T:
        """Runs `work` with a blocking runtime, whose calls a fork can wait for."""

    def caller(self) -> object:
        """The current thread or task."""

    def check_caller(self) -> None:
        """Raises `RuntimeError` if the current thread or task cannot use this runtime."""

    async def call(self, stub: Any, request: Any, **options: Any) -> Any:
        """Makes a unary call."""

    def stream(self, stub: Any, request: Any, interrupt: Callable[[], None], **options: Any) -> Any:
        """Starts a streaming call. A fork calls `interrupt`, which must cancel it."""

    async def read(self, stream: Any) -> Any:
        """The next message of a stream, or `None` at its end."""


class _ThreadSignal:
    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, timeout: float) -> bool:
        return self._event.wait(min(timeout, threading.TIMEOUT_MAX / 2))


class _ThreadSlot:
    def __init__(self, limit: float) -> None:
        self._limit = min(limit, threading.TIMEOUT_MAX / 2)
        self._is_done = False
        self._empty = threading.Lock()
        self._empty.acquire()

    def done(self) -> bool:
        return self._is_done

    def set_result(self, result: Any) -> None:
        self._result, self._is_done = result, True
        self._empty.release()

    def __await__(self) -> Generator[Any, None, Any]:
        yield from ()
        try:
            # In a signal handler, this thread may hold a lock that the background thread needs.
            return self._result if self._empty.acquire(timeout=self._limit) else OutcomeUnknown("no answer in time")
        finally:
            self._is_done = True


def _is_patched(module: str, test: str, name: str) -> bool:
    return module in sys.modules and bool(getattr(sys.modules[module], test)(name))


def _has_gevent() -> bool:
    return _is_patched("gevent.monkey", "is_module_patched", "threading")


class Threads:
    """Native threads, or the greenlets of gevent."""

    unary_calls = 8

    def __init__(self) -> None:
        self._is_green = _has_gevent()
        if self._is_green:
            # gRPC then waits in gevent's thread pool, where each busy channel occupies one thread.
            importlib.import_module("grpc.experimental.gevent").init_gevent()
            pool = sys.modules["gevent"].get_hub().threadpool
            pool.maxsize = max(pool.maxsize, _GEVENT_THREADS)

    def signal(self) -> Signal:
        return _ThreadSignal()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        if self._is_green:
            # A greenlet survives a fork, and would fail there when it ends as a `Thread`.
            _thread.start_new_thread(run, (work,))
        else:
            threading.Thread(target=run, args=[work], name="annulus", daemon=True).start()

    def slot(self, limit: float) -> Slot:
        return _ThreadSlot(limit)

    def start(self, work: Work, ended: Callable[[], None]) -> None:
        def main() -> None:
            try:
                run(work())
            finally:
                ended()

        if self._is_green:
            _thread.start_new_thread(main, ())
        else:
            threading.Thread(target=main, name="annulus", daemon=True).start()

    def call_later(self, delay: float, callback: Callable[[], None]) -> Callable[[], None]:
        cancelled = self.signal()

        async def wait() -> None:
            if not await cancelled.wait(delay):
                callback()

        self.start(wait, lambda: None)
        return cancelled.set

    def spawn_soon(self, work: Work) -> None:
        # `Thread.start` takes locks that the interrupted code may hold.
        def start() -> None:
            # No thread can start once the interpreter exits.
            with suppress(RuntimeError):
                threading.Thread(target=lambda: run(work()), name="annulus", daemon=True).start()

        with suppress(RuntimeError):
            _thread.start_new_thread(start, ())

    async def finish(self, cleanup: Coroutine[Any, Any, None]) -> None:
        await cleanup

    async def in_thread(self, work: Callable[[Runtime], Awaitable[T]]) -> T:
        return await work(self)

    def caller(self) -> object:
        return threading.current_thread()

    def check_caller(self) -> None:
        pass

    def open(self, create: Callable[[Any], T]) -> T:
        channel = _fork.open(lambda: create(grpc), is_asyncio=False)
        _fork.count_channel("decrement")
        return channel

    async def close(self, channel: Any) -> None:
        try:
            # This waits for a fork, whose child must not inherit the raised count.
            _fork.begin(channel)
            _fork.count_channel("increment")
            channel.close()
        finally:
            _fork.end(channel)

    async def call(self, stub: Any, request: Any, **options: Any) -> Any:
        call = object()
        try:
            _fork.begin(call)
            if not self._is_green:
                return stub(request, **options)
            # A greenlet can be killed at any time, so it must not be the one that polls gRPC.
            future = stub(request, future=True, **options)
            try:
                return future.result()
            finally:
                future.cancel()
        except grpc.FutureCancelledError:
            raise asyncio.CancelledError from None
        finally:
            _fork.end(call)

    def stream(self, stub: Any, request: Any, interrupt: Callable[[], None], **options: Any) -> Any:
        if _is_patched("eventlet.patcher", "is_monkey_patched", "thread"):
            raise Error("gRPC cannot watch or wait for a lock under eventlet; use gevent, threads or asyncio")
        if _has_gevent() and not self._is_green:
            raise Error("this client cannot watch or wait for a lock; connect after gevent's monkey.patch_all()")
        call = object()
        try:
            _fork.begin(call, interrupt)
            stream = stub(request, **options)
            if not stream.add_callback(lambda: _fork.end(call)):
                _fork.end(call)
        except BaseException:
            _fork.end(call)
            raise
        # gRPC wakes a reader ten times a second to handle signals, which only the main thread needs. It has no
        # option for this, and a thousand waiting watches would keep a core busy.
        with suppress(AttributeError):
            condition = stream._state.condition
            condition.wait = lambda timeout=None, wait=condition.wait: wait()
        return stream

    async def read(self, stream: Any) -> Any:
        return next(stream, None)


class _AsyncSignal:
    def __init__(self) -> None:
        self._future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def set(self) -> None:
        if not self._future.done():
            self._future.set_result(None)

    async def wait(self, timeout: float) -> bool:
        await asyncio.wait([self._future], timeout=min(timeout, 1e9))
        return self._future.done()


def _current_task() -> object:
    # The garbage collector can end an abandoned block in a thread without an event loop.
    with suppress(RuntimeError):
        return asyncio.current_task()
    return None


class Asyncio:
    unary_calls = 4

    def __init__(self) -> None:
        try:
            self._loop = asyncio.get_running_loop()
        except RuntimeError:
            raise Error("annulus.aio needs asyncio; with trio, call the blocking client in a thread") from None
        # The event loop holds only weak references to tasks.
        self._tasks: set[asyncio.Task[None]] = set()

    def signal(self) -> Signal:
        return _AsyncSignal()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._keep(asyncio.create_task(work))

    def slot(self, limit: float) -> Slot:
        return self._loop.create_future()

    def start(self, work: Work, ended: Callable[[], None]) -> None:
        async def main() -> None:
            for _ in range(_REPLY_TURNS):
                await asyncio.sleep(0)
            await work()

        self._keep(asyncio.create_task(main())).add_done_callback(lambda _: ended())

    def call_later(self, delay: float, callback: Callable[[], None]) -> Callable[[], None]:
        return self._loop.call_later(delay, callback).cancel

    def _keep(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def spawn_soon(self, work: Work) -> None:
        # The loop may be closed.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(lambda: self.spawn(work()))

    async def finish(self, cleanup: Coroutine[Any, Any, None]) -> None:
        # anyio cancels every await in a cancelled scope. The caller still waits a little, as its loop may end next.
        task = self._keep(asyncio.create_task(cleanup))
        cancelled: asyncio.CancelledError | None = None
        deadline = None
        while not task.done() and (deadline is None or now() < deadline):
            try:
                await asyncio.wait([task], timeout=deadline and deadline - now())
            except asyncio.CancelledError as error:
                cancelled, deadline = error, deadline or now() + _MAX_CANCEL_DELAY_S
        if cancelled:
            task.add_done_callback(lambda it: it.cancelled() or it.exception())
            raise cancelled
        task.result()

    async def in_thread(self, work: Callable[[Runtime], Awaitable[T]]) -> T:
        # The loop's executor is the program's, and would delay its exit.
        threads = Threads()
        result: concurrent.futures.Future[T] = concurrent.futures.Future()
        result.set_running_or_notify_cancel()

        async def main() -> None:
            try:
                result.set_result(await work(threads))
            except BaseException as error:
                result.set_exception(error)

        threads.start(main, lambda: None)
        return await asyncio.wrap_future(result)

    def caller(self) -> object:
        return _current_task() or self

    def check_caller(self) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            # The garbage collector can end an abandoned block in a thread without an event loop.
            return
        if loop is not self._loop:
            state = ", which has been closed" if self._loop.is_closed() else ""
            raise RuntimeError(
                f"this client was connected in another event loop{state}; connect once in each loop, such as in each "
                "asyncio.run() or async test, or use the blocking client"
            )

    async def call(self, stub: Any, request: Any, **options: Any) -> Any:
        try:
            return await stub(request, **options)
        except BaseException as error:
            # gRPC's frames refer to the call. In an error that the program keeps, they would prevent a fork.
            error.__traceback__ = None
            raise error

    def stream(self, stub: Any, request: Any, interrupt: Callable[[], None], **options: Any) -> Any:
        return stub(request, **options)

    def open(self, create: Callable[[Any], T]) -> T:
        return _fork.open(lambda: create(grpc.aio), is_asyncio=True)

    async def close(self, channel: Any) -> None:
        await channel.close()

    async def read(self, stream: Any) -> Any:
        return await stream.read() or None


class Opening(Generic[Resource]):
    """A resource that opens when it is awaited, or for the duration of an `async with`."""

    def __init__(self, name: str, open: Callable[[], Awaitable[Resource]]) -> None:
        self._name = name
        self._open = open
        self._is_used = False
        self._entered: list[tuple[object, Resource]] = []

    def __await__(self) -> Generator[Any, None, Resource]:
        self._is_used = True
        return self._open().__await__()

    async def __aenter__(self) -> Resource:
        resource = await self
        self._entered.append((_current_task(), resource))
        return resource

    async def __aexit__(self, *failure: Any) -> None:
        # Several tasks may be inside, and a block may end in another task than it began.
        own = [n for n, (task, _) in enumerate(self._entered) if task is _current_task()]
        await self._entered.pop(own[-1] if own else 0)[1].__aexit__(*failure)

    def __del__(self) -> None:
        if not self._is_used:
            warnings.warn(f"{self._name}() of annulus.aio was never awaited", RuntimeWarning, stacklevel=2)

    # A type checker would otherwise accept every attribute.
    if not TYPE_CHECKING:

        def __getattr__(self, name):
            if name.startswith("_"):
                raise AttributeError(name)
            remedy = "use the result of `await` or `async with ... as`"
            raise AttributeError(f"{self._name}() of annulus.aio has no attribute {name!r} by itself; {remedy}")
