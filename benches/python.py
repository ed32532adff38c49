"""Measures the installed Python client against a running cluster, such as `annulus dev`.

    python benches/python.py localhost:7400 --in-flight 1 256

It overwrites 10,000 keys under `bench/` with 100-byte values. To compare releases, install each with
`pip install --target DIRECTORY` and alternate `PYTHONPATH=DIRECTORY`. To profile, run it with `python -m cProfile`.
"""

import argparse
import asyncio
import itertools
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack

import annulus

KEYS = [f"bench/{n}" for n in range(10_000)]
VALUE = bytes(100)


async def load(call, arguments, in_flight, seconds, is_blocking):
    """Runs a closed loop, and returns the latencies."""
    keys, latencies, end = itertools.cycle(KEYS), [], time.perf_counter() + seconds

    def thread(_):
        while (start := time.perf_counter()) < end:
            assert call(next(keys), *arguments)
            latencies.append(time.perf_counter() - start)

    async def task():
        while (start := time.perf_counter()) < end:
            assert await call(next(keys), *arguments)
            latencies.append(time.perf_counter() - start)

    if is_blocking:
        with ThreadPoolExecutor(in_flight) as threads:
            list(threads.map(thread, range(in_flight)))
    else:
        await asyncio.gather(*(task() for _ in range(in_flight)))
    return latencies


async def main(args):
    async with annulus.aio.connect(args.endpoints) as setup:
        missing = [key for key, found in zip(KEYS, await setup.multi_get(KEYS), strict=True) if not found]
        for at in range(0, len(missing), 250):
            await asyncio.gather(*(setup.put(key, VALUE) for key in missing[at : at + 250]))
    options = {"forwarding": True} if args.forwarding else {}
    async with AsyncExitStack() as stack:
        if args.blocking:
            client = stack.enter_context(annulus.connect(args.endpoints, **options))
        else:
            client = await stack.enter_async_context(annulus.aio.connect(args.endpoints, **options))
        # Opens the connections and writers.
        await load(client.put, [VALUE], 64, 0.5, args.blocking)
        for in_flight, (name, arguments) in itertools.product(args.in_flight, [("put", [VALUE]), ("get", [])]):
            start, cpu = time.perf_counter(), time.process_time()
            latencies = await load(getattr(client, name), arguments, in_flight, args.seconds, args.blocking)
            rate, cpu = len(latencies) / (time.perf_counter() - start), (time.process_time() - cpu) / len(latencies)
            median = statistics.median(latencies)
            print(f"{name} {in_flight:4} in flight: {rate:6.0f}/s, p50 {median * 1e3:6.2f} ms, CPU {cpu * 1e6:4.0f} µs")


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("endpoints")
parser.add_argument("--in-flight", type=int, nargs="+", default=[1, 256])
parser.add_argument("--seconds", type=float, default=5)
parser.add_argument("--blocking", action="store_true", help="use threads instead of asyncio")
parser.add_argument("--forwarding", action="store_true", help="send every call through an endpoint")
asyncio.run(main(parser.parse_args()))
