"""Runs the harness's calls on the `annulus` package. See `python.rs` for the other end.

Each line of input names an object, one of its methods or attributes, and keyword arguments. Calls run concurrently, and
each gets one line of output. A result that JSON cannot express stays here, and the harness gets its number.
"""

import asyncio
import dataclasses
import inspect
import itertools
import json
import os
import sys
import traceback
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from annulus._runtime import Asyncio, Threads

import annulus

IS_ASYNC = sys.argv[1:] == ["asyncio"]
# More than the calls that the workloads of one client have in flight.
THREADS = 64
TYPES: dict[str, Callable[..., Any]] = {
    "Bounded": annulus.Bounded,
    "Expect": annulus.Expect,
    "Fence": annulus.Fence,
    "Incr": lambda key, by, least: annulus.Incr(key, by, min=least),
    "Put": annulus.Put,
    "TokenFile": lambda path: Path(path).read_text,
}

objects: dict[int, Any] = {0: annulus.aio if IS_ASYNC else annulus}
numbers = itertools.count(1)
# The workloads have too few calls in flight to start a pipeline, so even a single call uses one here.
Asyncio.unary_calls = Threads.unary_calls = 0


async def invoke(method: Callable[..., Any], **arguments: Any) -> Any:
    result = method(**arguments) if IS_ASYNC else await asyncio.to_thread(method, **arguments)
    return await result if inspect.isawaitable(result) else result


def token_of(lock: Any) -> int | Exception:
    """Returns an error instead of raising it, which would look like a refusal to enter the block."""
    try:
        return int(lock.fence.token)
    except (annulus.Error, RuntimeError) as error:
        return error


@asynccontextmanager
async def entered(lock: Any) -> AsyncIterator[int | Exception]:
    """Runs a `with` block of the lock in this task or in a new thread, and yields the token that it sees inside."""
    if IS_ASYNC:
        async with lock:
            yield token_of(lock)
        return
    run = asyncio.get_running_loop().run_in_executor
    with ThreadPoolExecutor(1) as thread:
        await run(thread, lock.__enter__)
        try:
            yield await run(thread, token_of, lock)
        finally:
            await run(thread, lock.__exit__, None, None, None)


class Block:
    """A `with` block of a lock that stays open until `leave`."""

    def __init__(self, lock: Any) -> None:
        self._token: asyncio.Future[int | Exception] = asyncio.Future()
        self._is_left = asyncio.Event()
        self._task = asyncio.create_task(self._run(lock))

    async def _run(self, lock: Any) -> None:
        # A lock may refuse to be entered, and reports at the end of the block that it was lost.
        with suppress(annulus.Error, RuntimeError):
            async with entered(lock) as token:
                self._token.set_result(token)
                await self._is_left.wait()

    async def token(self) -> int | None:
        """Waits until the block runs, and returns its fencing token, or `None` if the lock refused."""
        either: list[asyncio.Future[Any]] = [self._token, self._task]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        token = self._token.result() if self._token.done() else self._task.result()
        if isinstance(token, Exception):
            raise AssertionError("the block runs without the lock") from token
        return token

    async def leave(self) -> None:
        self._is_left.set()
        await self._task


async def receive(watch: Any, timeout: float) -> list[annulus.Event]:
    """Returns the events of one message, after which the watch's position repeats none of them."""
    events = []
    while event := await invoke(watch.next, timeout=timeout):
        events.append(event)
        if event.position:
            break
    return events


def transfer(tx: Any, keys: list[str], found: list[Any], counter: str, amount: int) -> bool:
    source, target = (int(entry.value) for entry in found)
    if source >= amount:
        tx.put(keys[0], str(source - amount))
        tx.put(keys[1], str(target + amount))
        tx.incr(counter, 1)
    return source >= amount


def append(tx: Any, keys: list[str], found: list[Any], written: int, element: int) -> list[Any]:
    for key, entry in zip(keys[:written], found, strict=False):
        tx.put(key, b"%b %d" % (entry.value if entry else b"", element))
    return found


BODIES: dict[str, Callable[..., Any]] = {"append": append, "transfer": transfer}


async def transact(client: Any, body: str, keys: list[str], **arguments: Any) -> Any:
    """Runs a transaction that reads `keys`, and passes their entries to one of `BODIES`."""

    def blocking(tx: Any) -> Any:
        return BODIES[body](tx, keys, tx.get_many(keys), **arguments)

    async def asynchronous(tx: Any) -> Any:
        return BODIES[body](tx, keys, await tx.get_many(keys), **arguments)

    return await invoke(lambda: client.transact(asynchronous if IS_ASYNC else blocking))


async def scan(reader: Any, **arguments: Any) -> list[annulus.Entry]:
    if IS_ASYNC:
        return [entry async for entry in reader.scan(**arguments)]
    return await asyncio.to_thread(lambda: list(reader.scan(**arguments)))


async def perform(target: Any, name: str, arguments: dict[str, Any]) -> Any:
    if name == "enter":
        return Block(target)
    if name == "receive":
        return await receive(target, **arguments)
    if name == "transact":
        return await transact(target, **arguments)
    if name == "scan":
        return await scan(target, **arguments)
    if name == "snapshot" and not hasattr(target, name):
        raise annulus.Error("this release of the package has no snapshots")
    member = getattr(target, name)
    if name == "connect" and "forwarding" not in inspect.signature(member).parameters:
        # Packages up to 0.1.3 always forward.
        del arguments["forwarding"]
    if isinstance(target, Block):
        return await member()
    return await invoke(member, **arguments) if callable(member) else member


def decode(fields: dict[str, Any]) -> Any:
    return TYPES[fields["type"]](*fields["of"]) if "type" in fields else fields


def encode(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    if dataclasses.is_dataclass(value):
        return {it.name: getattr(value, it.name) for it in dataclasses.fields(value)}
    objects[number := next(numbers)] = value
    return number


async def answer(line: str) -> None:
    call, number, name, arguments = json.loads(line, object_hook=decode)
    if name == "forget":
        del objects[number]
        return
    reply: dict[str, Any]
    try:
        reply = {"returned": await perform(objects[number], name, arguments)}
    except annulus.Error as error:
        reply = {"raised": [type(error).__name__, str(error)]}
    except BaseException:
        reply = {"crashed": traceback.format_exc()}
    print(json.dumps([call, reply], default=encode), flush=True)


async def main() -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS))
    running: set[asyncio.Task[None]] = set()
    while line := await asyncio.to_thread(sys.stdin.readline):
        running.add(task := asyncio.create_task(answer(line)))
        task.add_done_callback(running.discard)
    # The harness has gone. A normal exit would wait for the calls that still block.
    os._exit(0)


asyncio.run(main())
