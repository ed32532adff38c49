"""Checks one node whose data exceeds its memory: it survives its memory limit, and its disk reads overlap.

Installs the Python client of this checkout into a temporary directory. `survive` needs root for a cgroup, and TMPDIR on
a disk. `overlap` needs `cc` and a dynamically linked binary.
"""

import argparse
import asyncio
import base64
import hashlib
import importlib
import mmap
import os
import re
import shlex
import signal
import subprocess
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from support import ROOT
from support.clients import install_client, sdk
from support.cluster import Cluster
from support.processes import run
from support.script import parse_options, run_parts
from support.waiting import TIMEOUT_S, wait_until

MIB = 1 << 20
VALUE_BYTES = 1024
IMPORT_KEYS = 100_000
MULTI_GET_KEYS = 1000

SLOW_READS = ROOT / "benches/preload/slow_reads.c"
# The fields of that library's `struct control`.
DELAY_US, PROCESSES, DELAYED_READS, READS_IN_A_ROW = range(4)
DELAY_S = 0.025
COLD_KEYS = 200
# A value of this size fills a block, so each key needs a read of its own.
BLOCK_BYTES = 4096
# Indexes and filters must be read before the blocks that they point to.
SERIAL_READS = 5
CACHED_GET_LIMIT_S = 5 * DELAY_S
Request = Callable[[Any, list[str]], Awaitable[None]]


def value_of(key: str, generation: int, size: int = VALUE_BYTES) -> bytes:
    """An incompressible value that a reader can compute again."""
    return hashlib.shake_128(f"{key}/{generation}".encode()).digest(size)


def write(cluster: Cluster, keys: list[str], generation: int, size: int = VALUE_BYTES) -> None:
    with open("keys.jsonl", "w") as file:
        for key in keys:
            value = base64.b64encode(value_of(key, generation, size)).decode()
            file.write(f'{{"key": "{key}", "value_base64": "{value}"}}\n')
    cluster.kvctl("import keys.jsonl")


def verify(keys: list[str], entries: list[Any], generation: int, size: int = VALUE_BYTES) -> None:
    for key, entry in zip(keys, entries, strict=True):
        assert entry and entry.value == value_of(key, generation, size), f"{key} is missing or has a wrong value"


def start_node(program: str, launch: str, cleanup: ExitStack) -> Cluster:
    """Starts one node, whose command line follows the shell text `launch`. Other commands run the program as it is."""
    script = Path("launch").resolve()
    command = f'{shlex.quote(program)} "$@"'
    script.write_text(f'#!/bin/sh -e\n[ "$1" = start ] || exec {command}\n{launch} {command}\n')
    script.chmod(0o700)
    return Cluster(str(script), "node", 128, cleanup, nodes=1)


def limited_launch(limit_bytes: int, cleanup: ExitStack) -> str:
    """Returns shell text that executes the following command in a cgroup without swap."""
    assert os.geteuid() == 0, "run this part as root, because it creates a cgroup"
    own = re.search(r":memory:/(.*)", Path("/proc/self/cgroup").read_text())
    if not own:
        # A cgroup of version 2 that has processes cannot limit its children.
        launch = f"systemd-run --quiet --collect --scope -p MemoryMax={limit_bytes} -p MemorySwapMax=0"
        run(*launch.split(), "true")
        return f"exec {launch}"
    cgroup = Path("/sys/fs/cgroup/memory", own[1], f"annulus-interop-{os.getpid()}")
    cgroup.mkdir()
    cleanup.callback(cgroup.rmdir)
    (cgroup / "memory.limit_in_bytes").write_text(str(limit_bytes))
    (cgroup / "memory.swappiness").write_text("0")
    return f"echo $$ > {shlex.quote(str(cgroup / 'cgroup.procs'))}; exec"


def sample_anonymous_mib(process: subprocess.Popen[bytes], samples: list[float]) -> None:
    with suppress(OSError):
        while found := re.search(r"RssAnon:\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text()):
            samples.append(int(found[1]) / 1024)
            time.sleep(0.05)


def check_survival(options: argparse.Namespace, cleanup: ExitStack) -> None:
    assert options.memory_mib >= 64, "--memory-mib must be at least 64"
    # The formula of the Helm chart.
    limit_mib = 2 * options.memory_mib + 128
    count = int(options.times * limit_mib * MIB / VALUE_BYTES)
    assert count > 0, "--times must be greater than zero"
    launch = f"{limited_launch(limit_mib * MIB, cleanup)} env ANNULUS_MEMORY={options.memory_mib}MiB"
    cluster = start_node(options.annulus, launch, cleanup)
    node = cluster.processes[0]
    samples = [0.0]
    threading.Thread(target=sample_anonymous_mib, args=(node, samples), daemon=True).start()
    print(f"{count} values of 1 KiB, with `memory` at {options.memory_mib} MiB and a limit of {limit_mib} MiB")

    def phase(name: str, numbers: range, chunk: int, threads: int, work: Callable[[list[str]], None]) -> None:
        def work_from(first: int) -> None:
            work([f"key/{number}" for number in numbers[first : first + chunk]])

        started = time.monotonic()
        first_sample = len(samples) - 1
        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(work_from, range(0, len(numbers), chunk)))
        took_s = time.monotonic() - started
        peak_mib = max(samples[first_sample:])
        print(f"{name}: {len(numbers) / took_s:.0f} keys/s for {took_s:.0f} s, at most {peak_mib:.0f} MiB anonymous")

    read = cluster.client.multi_get
    try:
        phase("load", range(count), IMPORT_KEYS, 1, lambda keys: write(cluster, keys, 0))
        phase("read", range(count), MULTI_GET_KEYS, 4, lambda keys: verify(keys, read(keys), 0))
        phase("overwrite", range(count), IMPORT_KEYS, 1, lambda keys: write(cluster, keys, 1))
        phase("read every tenth", range(0, count, 10), MULTI_GET_KEYS, 4, lambda keys: verify(keys, read(keys), 1))
    finally:
        print(f"peak anonymous memory: {max(samples):.0f} MiB, {max(samples) / options.memory_mib:.2f} times `memory`")
        # Until the cleanup, only the kernel sends this signal.
        print(f"OOM kills: {int(node.poll() == -signal.SIGKILL)}")
    assert node.poll() is None, f"the node exited with {node.returncode}"


async def multi_get(client: Any, keys: list[str]) -> None:
    verify(keys, await client.multi_get(keys), 0, BLOCK_BYTES)


async def pipelined_gets(client: Any, keys: list[str]) -> None:
    verify(keys, await asyncio.gather(*map(client.get, keys)), 0, BLOCK_BYTES)


async def overwrites(client: Any, keys: list[str]) -> None:
    await asyncio.gather(*(client.put(key, "new") for key in keys))


async def batch(client: Any, keys: list[str]) -> None:
    await client.batch([sdk().Put(key, "new") for key in keys])


async def transaction(client: Any, keys: list[str]) -> None:
    await client.txn([sdk().Put(key, "new") for key in keys])


async def snapshot_read(client: Any, keys: list[str]) -> None:
    verify(keys, await client.txn_get(keys), 0, BLOCK_BYTES)


async def ttl_changes(client: Any, keys: list[str]) -> None:
    await asyncio.gather(*(client.expire(key, 3600) for key in keys))


async def listing(client: Any, keys: list[str]) -> None:
    verify(sorted(keys), [entry async for entry in client.scan("listing/")], 0, BLOCK_BYTES)


# The listing is last, because its seeks load the blocks of other keys.
REQUESTS = [multi_get, pipelined_gets, overwrites, batch, transaction, snapshot_read, ttl_changes, listing]


def keys_of(request: Request) -> list[str]:
    tag = "/{tag}" if request is batch else ""
    return [f"{request.__name__}/{number}{tag}" for number in range(COLD_KEYS)]


def slowest_cached_get_s(cluster: Cluster, is_done: threading.Event) -> float:
    slowest_s = 0.0
    while not is_done.wait(DELAY_S / 5):
        started = time.monotonic()
        assert cluster.client.get("cached").value == b"value"
        slowest_s = max(slowest_s, time.monotonic() - started)
    return slowest_s


async def measure(cluster: Cluster, control: memoryview, request: Request) -> list[str]:
    """Prints the figures of one request with slow reads, and returns the bounds that it has missed."""
    async with importlib.import_module("annulus.aio").connect(cluster.endpoints, timeout=60) as client:
        # These calls load the indexes, and open the client's writers.
        await asyncio.gather(*(client.put(f"warm/{number}", "") for number in range(5 * COLD_KEYS)))
        await client.get("cached")
        is_done = threading.Event()
        prober = asyncio.get_running_loop().run_in_executor(None, slowest_cached_get_s, cluster, is_done)
        control[DELAYED_READS] = control[READS_IN_A_ROW] = 0
        control[DELAY_US] = round(DELAY_S * 1e6)
        try:
            await request(client, keys_of(request))
        finally:
            control[DELAY_US] = 0
            is_done.set()
        cached_s = await prober
    name = request.__name__.replace("_", " ")
    reads = control[DELAYED_READS]
    in_a_row = control[READS_IN_A_ROW]
    allowed = reads // 8 + SERIAL_READS
    print(f"{name}: {in_a_row} of {reads} reads in a row, {allowed} allowed; slowest cached get: {cached_s:.3f} s")
    problems = {
        "too few reads were delayed to prove anything": reads < COLD_KEYS / 2,
        "too many reads in a row": in_a_row > allowed,
        f"a cached get took over {CACHED_GET_LIMIT_S} s": cached_s > CACHED_GET_LIMIT_S,
    }
    return [f"{name}: {problem}" for problem, is_present in problems.items() if is_present]


def check_overlap(options: argparse.Namespace, cleanup: ExitStack) -> None:
    run("cc", "-shared", "-fPIC", "-O2", "-o", "slow_reads.so", str(SLOW_READS), "-ldl")
    with open("control", "w+b") as file:
        file.truncate(32)
        control = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")
    cluster = start_node(options.annulus, "exec env LD_PRELOAD=./slow_reads.so SLOW_READS=control", cleanup)
    assert control[PROCESSES] > 0, "the node ignores LD_PRELOAD; name a dynamically linked binary"
    write(cluster, [key for request in REQUESTS for key in keys_of(request)], 0, BLOCK_BYTES)
    probes = [f"probe/{number}" for number in range(5 * COLD_KEYS)]
    write(cluster, probes, 0, BLOCK_BYTES)
    # A restart moves the rows into tables, and empties the caches.
    cluster.processes[0].terminate()
    assert cluster.processes[0].wait(TIMEOUT_S) == 0
    cluster.restart(0)
    cluster.client.put("cached", "value")

    def get_reads_a_table() -> bool:
        assert probes, "no get has read a table with pread64"
        before = control[DELAYED_READS]
        cluster.client.get(probes.pop())
        return control[DELAYED_READS] > before

    control[DELAY_US] = 1
    wait_until("the recovered rows are flushed", lambda: all(get_reads_a_table() for _ in range(5)))
    problems = []
    for request in REQUESTS:
        try:
            problems += asyncio.run(measure(cluster, control, request))
        except sdk().Error as error:
            problems.append(f"{request.__name__} failed after {control[READS_IN_A_ROW]} reads in a row: {error}")
    assert not problems, "\n".join(problems)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--memory-mib", type=int, default=512, help="`memory` in survive; default: %(default)s")
    parser.add_argument("--times", type=float, default=5, help="the data as a multiple of the limit; default: 5")
    options = parse_options(parser, {"overlap": check_overlap, "survive": check_survival})
    install_client()
    run_parts(options)


if __name__ == "__main__":
    main()
