"""Lock objects that are reused, shared or abandoned, and elections."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from cluster import Cluster

import annulus
from annulus import Client


def test_a_reused_lock_never_runs_a_block_unlocked(client: Client) -> None:
    lock = client.lock("{reused}")

    def block(_: int) -> None:
        with suppress(RuntimeError), lock:
            assert client.incr("{reused}/inside", fence=lock.fence) == 1
            client.incr("{reused}/inside", -1, fence=lock.fence)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(block, range(8)))


def test_a_reused_asyncio_lock_never_runs_a_block_unlocked(cluster: Cluster) -> None:
    async def main() -> None:
        async with annulus.aio.connect(cluster.endpoints) as client, await client.lock("nested") as lock:
            with pytest.raises(RuntimeError):
                await lock.__aenter__()

    asyncio.run(main())
