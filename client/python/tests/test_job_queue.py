"""The queue example finishes each job once, with many workers and with workers that die, stall or hang."""

import asyncio
import runpy
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from cluster import PATIENCE, Cluster

import annulus

EXAMPLE = str(Path(__file__).parents[1] / "examples" / "job_queue.py")
example = runpy.run_path(EXAMPLE)
QUEUE, RESULTS = example["QUEUE"], example["RESULTS"]
SIGNAL_DURING_JOB = f"""
import annulus, asyncio, signal, sys
sys.path.insert(0, {str(Path(EXAMPLE).parent)!r})
import job_queue
job_queue.LOCK_TTL_SECONDS = 2

async def handle(job):
    print("started", flush=True)
    signal.raise_signal(int(sys.argv[1]))
    return b"late"

async def main():
    async with annulus.aio.connect(sys.argv[2:]) as client:
        print((await job_queue.work(client, handle, {PATIENCE})).finished)

asyncio.run(main())
"""


@pytest.fixture(autouse=True)
def empty_queue(client: annulus.Client) -> None:
    client.delete_range("example:{jobs}:")


def fill(client: annulus.Client, count: int) -> list[bytes]:
    jobs = [b"job %d" % number for number in range(count)]
    for job in jobs:
        client.append(QUEUE, job)
    return jobs


def results(client: annulus.Client) -> list[bytes]:
    return [entry.value for entry in client.scan(RESULTS)]


async def echo(job: bytes) -> bytes:
    return job


def drain(
    cluster: Cluster, workers: int, handle: Callable[[bytes], Awaitable[bytes]], timeout: float = PATIENCE
) -> Any:
    async def main() -> Any:
        async with annulus.aio.connect(cluster.endpoints, timeout=PATIENCE) as client:
            running = asyncio.gather(*(example["work"](client, handle, timeout) for _ in range(workers)))
            tallies = await asyncio.wait_for(running, PATIENCE)
        return example["Tally"](sum(tally.finished for tally in tallies), sum(tally.lost for tally in tallies))

    return asyncio.run(main())


def test_example_runs(cluster: Cluster) -> None:
    ran = subprocess.run([sys.executable, EXAMPLE, *cluster.endpoints], capture_output=True, timeout=PATIENCE)
    assert ran.stdout.endswith(b"40 results are stored\n"), ran.stderr


def test_single_worker_keeps_the_order(cluster: Cluster, client: annulus.Client) -> None:
    jobs = fill(client, 10)
    assert drain(cluster, 1, echo).lost == 0
    assert [entry.value for entry in sorted(client.scan(RESULTS), key=lambda entry: entry.version)] == jobs


def test_many_workers_lose_few_claims(cluster: Cluster, client: annulus.Client) -> None:
    jobs = fill(client, 200)
    tally = drain(cluster, 8, echo)
    assert (tally.finished, results(client)) == (len(jobs), jobs)
    assert tally.lost < len(jobs) / 2, "workers that all ask for the oldest job lose several claims per job"


def test_job_that_hangs_is_run_again(cluster: Cluster, client: annulus.Client) -> None:
    jobs = fill(client, 1)
    runs = []

    async def hang_once(job: bytes) -> bytes:
        runs.append(job)
        if len(runs) == 1:
            await asyncio.Event().wait()
        return job

    assert drain(cluster, 2, hang_once, timeout=0.2).finished == 1
    assert (runs, results(client)) == (jobs * 2, jobs)


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["dies", "stalls"])
def test_another_worker_takes_over(cluster: Cluster, client: annulus.Client, fault: signal.Signals) -> None:
    jobs = fill(client, 3)
    command = [sys.executable, "-B", "-c", SIGNAL_DURING_JOB, str(fault.value), *cluster.endpoints]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as worker:
        try:
            assert worker.stdout and worker.stdout.readline() == "started\n"
            assert drain(cluster, 1, echo).finished == len(jobs)
            if fault == signal.SIGSTOP:
                worker.send_signal(signal.SIGCONT)
                assert worker.communicate(timeout=PATIENCE)[0] == "0\n", "the late completion must not count"
        finally:
            worker.kill()
    assert results(client) == jobs
