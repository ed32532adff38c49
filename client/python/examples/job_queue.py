"""A job queue: a producer appends jobs, and eight workers share them. Each job's result is stored exactly once.

    python job_queue.py [HOST:PORT]...

A worker locks a job while it runs it. If the worker dies or stalls, it loses the lock, and another one runs the job.
`docs/queues.md` explains the recipe and the order in which jobs start.
"""

import asyncio
import random
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import annulus
from annulus import Delete, Put, aio

# The common `{jobs}` tag lets one batch change a job and its result, fenced by the job's lock.
QUEUE = "example:{jobs}:queue/"
RESULTS = "example:{jobs}:results/"
LOCKS = "example:{jobs}:locks/"
LOCK_TTL_SECONDS = 10
POLL_SECONDS = 0.1
# Competing workers choose among this many of the oldest free jobs. Allow about four per worker.
MAX_SPREAD = 128

Handler = Callable[[bytes], Awaitable[bytes]]


@dataclass
class Tally:
    finished: int = 0
    lost: int = 0
    """The attempts that did not finish their job, mostly because another worker had locked it first."""


async def work(client: aio.Client, handle: Handler, timeout: float) -> Tally:
    """Runs jobs until the queue is empty, each for at most `timeout` seconds. A service would keep polling."""
    tally = Tally()
    spread = 1
    while True:
        locked = set(await numbers(client, LOCKS))
        oldest = await numbers(client, QUEUE, limit=len(locked) + spread)
        if not oldest:
            return tally
        free = [number for number in oldest if number not in locked][:spread]
        if not free:
            await asyncio.sleep(POLL_SECONDS)
        elif await attempt(client, random.choice(free), handle, timeout):
            tally.finished += 1
            spread = max(spread - 1, 1)
        else:
            # If all workers kept asking for the oldest job, all but one would lose each time.
            tally.lost += 1
            spread = MAX_SPREAD


async def numbers(client: aio.Client, prefix: str, limit: int | None = None) -> list[str]:
    entries = client.scan(prefix, limit=limit, keys_only=True)
    return [entry.key.decode().removeprefix(prefix) async for entry in entries]


async def attempt(client: aio.Client, number: str, handle: Handler, timeout: float) -> bool:
    """Locks and runs a job. Returns whether this worker finished it."""
    try:
        lock = await client.lock(LOCKS + number, ttl=LOCK_TTL_SECONDS, wait=0)
    except annulus.LockBusy:
        return False
    try:
        job = await client.get(QUEUE + number)
        if job is None:  # Another worker has finished it since the scan.
            return False
        # The lock is renewed in the background, so a job that hangs would keep it forever.
        result = await asyncio.wait_for(handle(job.value), timeout)
        await finish(client, number, result, lock.fence)
        return True
    except (asyncio.exceptions.TimeoutError, annulus.Fenced):
        return False
    finally:
        await lock.release()


async def finish(client: aio.Client, number: str, result: bytes, fence: annulus.Fence) -> None:
    try:
        await client.batch([Delete(QUEUE + number), Put(RESULTS + number, result)], fence=fence)
    except annulus.DiskFull:
        # A full disk accepts locks and deletions, so the queue can drain if its results go elsewhere.
        print(f"the disk is full; the result of job {number} is {result!r}", file=sys.stderr)
        await client.delete(QUEUE + number, fence=fence)


async def resize(photo: bytes) -> bytes:
    await asyncio.sleep(0.05)
    return b"resized " + photo


async def main(endpoints: list[str]) -> None:
    async with aio.connect(endpoints) as client:
        await client.delete_range("example:{jobs}:")
        for photo in range(40):
            await client.append(QUEUE, f"photo {photo}")
        tallies = await asyncio.gather(*(work(client, resize, timeout=60) for _ in range(8)))
        for worker, tally in enumerate(tallies):
            print(f"worker {worker} finished {tally.finished} jobs and lost {tally.lost}")
        print(f"{await client.count(RESULTS)} results are stored")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:] or ["127.0.0.1:7400"]))
