"""The parts that differ with asyncio: tasks, cancellation and closing."""

import asyncio
import threading

import pytest
from cluster import PATIENCE, Cluster, Forward, Proxy, first, lose_reply

import annulus


def test_both_clients_have_the_same_methods() -> None:
    for name in ["Client", "Session", "Snapshot", "Watch", "Lease", "Lock", "Election", "Observer", "Transaction"]:
        blocking, asynchronous = (dir(getattr(module, name)) for module in [annulus, annulus.aio])
        assert [it for it in blocking if it[0] != "_"] == [it for it in asynchronous if it[0] != "_"]


def test_calls_and_watches(proxy: Proxy) -> None:
    async def main() -> None:
        async with annulus.aio.connect(proxy.endpoint, forwarding=True) as client, client.watch("{aio}/n") as watch:
            with pytest.raises(asyncio.exceptions.TimeoutError):
                await asyncio.wait_for(watch.next(), 0.05)
            proxy.rules["Incr"] = first(lose_reply)
            sums = await asyncio.gather(*(client.incr("{aio}/n") for _ in range(50)))
            assert sorted(sums) == [int((await anext(watch)).value) for _ in sums] == list(range(1, 51))
            assert proxy.calls.count("OpenWriter") == 1
            assert [it.value async for it in client.session().scan("{aio}/", consistency="strict")] == [b"50"]
            with pytest.raises(annulus.PreconditionFailed):
                await client.cas("{aio}/n", "x", version=None)

    asyncio.run(main())


def test_a_cancelled_waiter_leaves_the_line(cluster: Cluster) -> None:
    async def main() -> None:
        async with annulus.aio.connect(cluster.endpoints) as client, client.lock("{c}", ttl=5) as lock:
            async with client.watch("{c}/waiters/", prefix=True) as tickets:
                waiter = asyncio.ensure_future(client.lock("{c}"))
                assert (await anext(tickets)).kind == "put"
                waiter.cancel()
                await asyncio.wait([waiter])
            assert waiter.cancelled() and await client.count("{c}/waiters/") == 0
            assert not await lock.wait_lost(4)

    asyncio.run(main())


def test_tasks_that_share_an_opening_close_their_own_resource(cluster: Cluster) -> None:
    async def main() -> None:
        async with annulus.aio.connect(cluster.endpoints) as client:
            opening = client.lease(60)
            async with opening as own:
                other = await asyncio.create_task(opening.__aenter__())
            assert own.lost and not other.lost

    asyncio.run(main())


def test_closing_fails_pending_calls_without_cancelling_their_tasks(proxy: Proxy) -> None:
    arrived, done = threading.Event(), threading.Event()

    def hang(forward: Forward) -> bytes:
        arrived.set()
        done.wait(PATIENCE)
        raise ConnectionError

    async def main() -> None:
        client = await annulus.aio.connect(proxy.endpoint, forwarding=True)
        event = asyncio.create_task((await client.watch("pending")).next())
        write = asyncio.create_task(client.put("pending", "x"))
        await asyncio.to_thread(arrived.wait, PATIENCE)
        await client.close()
        done.set()
        with pytest.raises(annulus.OutcomeUnknown, match="op1-"):
            await write
        with pytest.raises(annulus.Closed):
            await event

    proxy.rules["Put"] = hang
    asyncio.run(main())
