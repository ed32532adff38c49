"""Lock objects that are reused, shared or abandoned, the queue of waiters, and elections."""

import asyncio
import os
import signal
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import anyio
import pytest
from cluster import PATIENCE, Cluster, Forward, Proxy, first, lose_request, wait_until

import annulus
from annulus import Client, Leader


@pytest.mark.parametrize("acquire", [True, False])
def test_a_reused_lock_never_runs_a_block_unlocked(client: Client, acquire: bool) -> None:
    lock = client.lock("{reused}", acquire=acquire)
    assert lock.locked() == acquire

    def block(_: int) -> int:
        with lock:
            assert client.incr("{reused}/inside", fence=lock.fence) == 1
            client.incr("{reused}/inside", -1, fence=lock.fence)
            return lock.fence.token

    with ThreadPoolExecutor(4) as threads:
        assert len(set(threads.map(block, range(8)))) == 8
    assert not lock.locked()


def test_a_reused_asyncio_lock_never_runs_a_block_unlocked(cluster: Cluster) -> None:
    async def main() -> None:
        async with annulus.aio.connect(cluster.endpoints) as client:

            async def block(lock: annulus.aio.Lock) -> None:
                async with lock:
                    assert await client.incr("{tasks}/inside", fence=lock.fence) == 1
                    await client.incr("{tasks}/inside", -1, fence=lock.fence)

            for lock in await client.lock("{tasks}"), client.lock("{tasks}"):
                await asyncio.gather(*(block(lock) for _ in range(4)))
                assert await asyncio.wait_for(lock.acquire(), PATIENCE)
                await asyncio.shield(lock.release())
                assert not await lock.locked()
            with pytest.warns(RuntimeWarning, match="never awaited"):
                client.lock("{tasks}")

    asyncio.run(main())


def test_acquire_neither_deadlocks_nor_lies(client: Client) -> None:
    lock = client.lock("acquire")
    with ThreadPoolExecutor(1) as other:
        assert lock.acquire() and not lock.acquire(blocking=False)
        for again in lock.acquire, lock.__enter__:
            with pytest.raises(RuntimeError, match="not reentrant"):
                again()
        assert not other.submit(lock.acquire, timeout=timedelta(milliseconds=50)).result()
        with pytest.raises(RuntimeError, match="another thread"):
            other.submit(lock.release).result()
        lock.release()
        lock.release()
        assert other.submit(lock.acquire, True, -1).result()
        with pytest.raises(RuntimeError, match="another thread"):
            lock.release()
        other.submit(lock.release).result()
        other.submit(client.lock("acquire", wait=0).release).result()
    with lock:
        lock.release()
        assert lock.acquire(blocking=False)
    assert not lock.locked()
    with pytest.raises(RuntimeError, match="not been acquired"):
        client.lock("acquire", acquire=False).release()


def test_a_former_holder_does_not_act_for_its_successor(client: Client) -> None:
    lock = client.lock("former", ttl=6)
    with ThreadPoolExecutor(1) as successor:
        with pytest.raises(annulus.LeaseEnded), lock:
            fence = lock.fence
            client.revoke_lease(lock.lease_id)
            assert successor.submit(lock.acquire).result()
            assert lock.fence == fence and lock.wait_lost(PATIENCE)
        assert lock.locked()
        successor.submit(lock.release).result()


def test_a_deleted_lock_is_lost_and_frees_the_queue(client: Client) -> None:
    with ThreadPoolExecutor(1) as threads:
        with client.lock("{deleted}"):
            waiter = threads.submit(client.lock, "{deleted}", ttl=6)
            wait_until(lambda: client.count("{deleted}/waiters/"))
        with pytest.raises(annulus.LeaseEnded, match="block ended"), waiter.result() as lock:
            client.delete("{deleted}")
            client.lock("{deleted}", wait=PATIENCE).release()
            assert lock.lost


def test_a_loss_since_the_last_renewal_is_reported(client: Client) -> None:
    lock = client.lock("unnoticed", ttl=3600)
    with pytest.raises(annulus.LeaseEnded, match="block ended"), lock:
        client.delete("unnoticed")
    assert lock.acquire()
    client.put("unnoticed", "x")
    with pytest.raises(annulus.LeaseEnded, match="was released"):
        lock.release()
    assert client.inspect_lease(lock.lease_id) is None


@pytest.mark.usefixtures("few_retries")
def test_a_failed_or_cancelled_last_read_still_releases(client: Client, proxy: Proxy) -> None:
    async def main() -> None:
        async def block() -> None:
            async with inner.lock("last-read", ttl=3600):
                pass

        def cancel(forward: Forward) -> bytes:
            task.get_loop().call_soon_threadsafe(task.cancel)
            raise ConnectionError

        async with annulus.aio.connect(proxy.endpoint, forwarding=True) as inner:
            for rule in lose_request, cancel:
                proxy.rules["Get"] = rule
                await asyncio.wait([task := asyncio.create_task(block())])
                assert task.cancelled() if rule is cancel else task.result() is None
                await asyncio.to_thread(wait_until, lambda: client.get("last-read") is None)

    asyncio.run(main())


def test_only_the_holder_can_close_the_client_without_a_loss(cluster: Cluster) -> None:
    with annulus.connect(cluster.endpoints) as client, client.lock("closed"):
        client.close()
    client = annulus.connect(cluster.endpoints)
    with ThreadPoolExecutor(1) as other, pytest.raises(annulus.LeaseEnded), client.lock("closed"):
        other.submit(client.close).result()


def test_another_thread_can_release_every_acquire(client: Client) -> None:
    lock = client.lock("handoff")
    with ThreadPoolExecutor(1) as other:
        with lock:
            other.submit(lock.release).result()
        for _ in range(3):
            assert lock.acquire(blocking=False)
            other.submit(lock.release).result()
        with lock, pytest.raises(RuntimeError, match="another thread"):
            other.submit(lock.release).result()


def test_bad_arguments_are_named(client: Client) -> None:
    wrong: Any
    for wrong in None, "5":
        with pytest.raises(TypeError, match="^ttl must be"):
            client.lock("arguments", ttl=wrong)
    with pytest.raises(TypeError, match="^timeout must be"):
        client.lock("arguments", acquire=False).acquire(timeout=wrong)
    with pytest.raises(annulus.BadRequest, match="^key has a brace"):
        client.election("{")


def test_a_lock_that_is_already_lost_is_not_entered(client: Client) -> None:
    lock = client.lock("overwritten", ttl=6)
    client.put("overwritten", "x")
    assert lock.wait_lost(PATIENCE)
    with pytest.raises(annulus.LeaseEnded, match="before it was used"):
        lock.__enter__()


def test_a_holder_may_update_its_value_under_its_own_lease(proxied: Client, proxy: Proxy) -> None:
    with proxied.lock("updated", ttl=3) as lock:
        proxied.put("updated", "ready", lease=lock.lease_id, fence=lock.fence)
        wait_until(lambda: proxy.calls.count("GetKeyLease") >= 2 or lock.lost)
        assert not lock.lost
    with pytest.raises(annulus.LeaseEnded), proxied.lease(30) as other, proxied.lock("updated"):
        proxied.put("updated", "taken", lease=other.id)


def test_an_abandoned_block_releases_its_lock(cluster: Cluster, client: Client) -> None:
    def blocking() -> Iterator[None]:
        with lock:
            yield

    lock = client.lock("abandoned", ttl=3600)
    blocks = [blocking()]
    next(blocks[0])

    def collect() -> None:
        # The garbage collector can interrupt any code, also that of the same lock.
        with lock._inner._mutex, lock._inner._current().lease._renewer._mutex:
            blocks.clear()

    threading.Thread(target=collect, daemon=True).start()
    wait_until(lambda: not lock.locked())

    async def main() -> None:
        async def asynchronous() -> AsyncIterator[None]:
            async with inner.lock("abandoned", ttl=3600):
                yield

        async with annulus.aio.connect(cluster.endpoints) as inner:
            await anext(asynchronous())
            await inner.lock("abandoned", wait=PATIENCE)

    asyncio.run(main())


def test_an_interrupted_acquisition_leaves_no_lock(client: Client, proxy: Proxy, proxied: Client) -> None:
    def interrupt(forward: Forward) -> bytes:
        reply = forward()
        os.kill(os.getpid(), signal.SIGINT)
        return reply

    proxy.rules["Cas"] = first(interrupt)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        proxied.lock("interrupted")
    signal.signal(signal.SIGINT, before)
    assert client.get("interrupted") is None


@pytest.mark.parametrize("method", ["GrantLease", "Scan", "OpenWriter", "Cas", "Put", "Get", "RevokeLease"])
def test_a_cancel_scope_leaves_no_lock(client: Client, proxy: Proxy, method: str) -> None:
    """The scope is cancelled during one call, and then cancels every await until the event loop ends."""
    key = f"scope/{method}"

    async def main() -> None:
        loop = asyncio.get_running_loop()

        def cancel(forward: Forward) -> bytes:
            reply = forward()
            loop.call_soon_threadsafe(scope.cancel)
            return reply

        proxy.rules[method] = first(cancel)
        with anyio.CancelScope() as scope:
            async with annulus.aio.connect(proxy.endpoint, forwarding=True) as inner:
                async with inner.lock(key, ttl=3600):
                    await inner.put(f"data/{key}", "")
                await anyio.sleep_forever()

    anyio.run(main)  # type: ignore[arg-type]  # anyio's annotations need Python 3.11, and mypy checks for 3.10.
    wait_until(lambda: client.get(key) is None)


def test_a_handover_wakes_only_the_next_waiter(client: Client, proxy: Proxy, proxied: Client) -> None:
    with ThreadPoolExecutor(5) as threads:
        with client.lock("{herd}"):
            waiters = []
            for n in range(1, 6):
                waiters.append(threads.submit(proxied.lock, "{herd}"))
                wait_until(lambda: len(proxy.watches) == 2 * n)  # noqa: B023
            tickets = [it.key for it in sorted(client.scan("{herd}/waiters/"), key=lambda it: it.version)]
            assert [it.key for it in proxy.watches if not it.prefix] == [b"{herd}", *tickets[:-1]]
            client.delete(tickets[2])
        # The waiter whose ticket was deleted starts over.
        pending = waiters[:]
        for n in range(5):
            wait_until(lambda: any(it.done() for it in pending))
            (done,) = (it for it in pending if it.done())
            assert n > 1 or done is waiters[n]
            pending.remove(done)
            done.result().release()


def test_an_election_is_shared_with_kvctl(cluster: Cluster, client: Client) -> None:
    election = client.election("leader")
    with election.observe() as observer:
        assert next(observer) is None and election.leader() is None
        leadership = election.campaign("one", ttl=timedelta(minutes=1))
        assert next(observer) == election.leader() == Leader(b"one", leadership.fence.token)
        assert "one" in cluster.run("kvctl", "elect", "leader")
        with pytest.raises(annulus.LockBusy):
            election.campaign("two", wait=timedelta(0))
        leadership.resign()
        assert next(observer) is None
    assert list(observer) == []
