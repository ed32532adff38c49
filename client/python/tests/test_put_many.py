"""Bulk loads: their order, their bounds, and what they report when they stop."""

import asyncio
import itertools
import pickle
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest
from annulus._load import Load
from annulus._runtime import Asyncio, Threads, run
from cluster import PATIENCE, Cluster, Proxy, first, lose_reply, wait_until
from test_overload import refuse

import annulus
from annulus import Client, Put, PutManyError

PutMany = Callable[..., int]


@pytest.fixture(params=["blocking", "asyncio"])
def put_many(request: pytest.FixtureRequest, cluster: Cluster, client: Client) -> PutMany:
    async def load(entries: Any, **options: Any) -> int:
        async with annulus.aio.connect(cluster.endpoints) as client:
            return await client.put_many(entries, **options)

    if request.param == "blocking":
        return client.put_many
    return lambda entries, **options: asyncio.run(load(entries, **options))


@pytest.fixture
def prefix(request: pytest.FixtureRequest) -> str:
    return f"{request.node.name}/"


def stored(client: Client, prefix: str) -> dict[int, bytes]:
    return {int(it.key[len(prefix) :]): it.value for it in client.scan(prefix)}


def test_all_entries_are_written_and_the_last_of_a_key_wins(put_many: PutMany, client: Client, prefix: str) -> None:
    numbers = [*range(600), *(n % 3 for n in range(60))]
    assert put_many(((f"{prefix}{n}", str(index)) for index, n in enumerate(numbers)), timeout=PATIENCE) == 660
    assert stored(client, prefix) == {n: str(index).encode() for index, n in enumerate(numbers)}
    assert put_many({f"{prefix}0": b"new"}, ttl=100) == 1
    assert (entry := client.get(f"{prefix}0")) and entry.value == b"new" and entry.expires_in
    assert put_many([]) == 0


@pytest.mark.parametrize("kind", ["large", "empty", "number", "text"])
def test_a_failure_says_exactly_what_was_written(put_many: PutMany, client: Client, prefix: str, kind: str) -> None:
    bad, key, error = {
        "large": ((f"{prefix}40", bytes(2 << 20)), f"{prefix}40".encode(), annulus.BadRequest),
        "empty": (("", "x"), b"", annulus.BadRequest),
        "number": ((f"{prefix}40", 5), f"{prefix}40".encode(), TypeError),
        "text": ("ab", None, TypeError),
    }[kind]
    numbers = itertools.count()
    with pytest.raises(PutManyError, match="entry 40") as stopped:
        put_many(bad if n == 40 else (f"{prefix}{n}", "") for n in numbers)
    report = pickle.loads(pickle.dumps(stopped.value))
    assert [(it.index, it.key, type(it.error)) for it in report.failures] == [(40, key, error)]
    assert report.taken == next(numbers)
    assert stored(client, prefix).keys() == set(range(report.taken)) - {40}


def test_an_input_that_raises_has_its_entries_written(put_many: PutMany, client: Client, prefix: str) -> None:
    def entries() -> Iterator[tuple[str, str]]:
        yield from ((f"{prefix}{n}", "") for n in range(30))
        raise OSError("the file is gone")

    with pytest.raises(OSError, match="the file is gone"):
        put_many(entries())
    assert len(stored(client, prefix)) == 30


def test_the_input_can_use_the_client(client: Client, cluster: Cluster) -> None:
    client.put_many({f"mirror/from/{n}": str(n) for n in range(100)})
    session = client.session()
    copies = ((f"mirror/to/{client.incr('mirror/count')}", it.value) for it in client.scan("mirror/from/"))
    with annulus.explain() as explained:
        assert session.put_many(copies) == session.count("mirror/to/") == 100
    assert sum(it.operation == "put" for it in explained.calls) == 100

    async def main() -> None:
        async with annulus.aio.connect(cluster.endpoints) as client:
            copies = ((it.key + b"/again", it.value) async for it in client.scan("mirror/from/"))
            assert await client.put_many(copies) == 100

    asyncio.run(main())
    assert client.count("mirror/from/") == 200


def test_each_put_is_retried(proxy: Proxy, proxied: Client) -> None:
    for n, rule in enumerate([lose_reply, refuse(50)]):
        proxy.rules["Put"] = first(rule)
        assert proxied.put_many((f"retried/{n}/{m}", "") for m in range(20)) == 20
    assert proxied.count("retried/") == 40 and proxy.calls.count("Put") == 42


def test_bad_arguments_are_refused_before_the_input_is_read(client: Any) -> None:
    async def asynchronous() -> AsyncIterator[tuple[str, str]]:
        yield "k", ""

    entries = iter([("unread", "")])
    for field, options in [("ttl", {"ttl": 0}), ("timeout", {"timeout": -1})]:
        with pytest.raises(annulus.BadRequest, match=field):
            client.put_many(entries, **options)
    assert list(entries) == [("unread", "")]
    for message, wrong in [("single key", "ab"), ("not int", 5), ("needs annulus.aio", asynchronous())]:
        with pytest.raises(TypeError, match=message):
            client.put_many(wrong)
    with pytest.raises(annulus.BadRequest, match="put_many") as refused:
        client.batch([Put("a", ""), Put("b", "")])
    assert refused.value.field == "keys"


@pytest.mark.parametrize(("value_bytes", "window"), [(1, 256), (1 << 20, 8)])
def test_a_stuck_put_bounds_the_input_and_a_cancellation_ends_it(value_bytes: int, window: int) -> None:
    numbers, value, stuck_at = itertools.count(), bytes(value_bytes), 1000
    cancelled: list[bytes] = []

    async def main() -> None:
        is_full = asyncio.Event()

        async def put(key: bytes, value: bytes) -> None:
            if int(key) == stuck_at + window - 1:
                is_full.set()
            if int(key) == stuck_at:
                try:
                    await asyncio.Event().wait()
                finally:
                    cancelled.append(key)

        load = asyncio.create_task(Load(Asyncio(), put, 1e6).run((str(n), value) for n in numbers))
        await asyncio.wait_for(is_full.wait(), PATIENCE)
        # The other puts take no time, so a load without a bound would go on in these turns.
        for _ in range(20):
            await asyncio.sleep(0)
        load.cancel()
        await asyncio.wait([load])
        assert load.cancelled() and cancelled == [b"1000"]

    asyncio.run(main())
    assert next(numbers) == stuck_at + window


def test_an_entry_is_not_sent_after_a_failed_one_with_its_key() -> None:
    sent: list[bytes] = []
    is_taken = threading.Event()

    async def put(key: bytes, value: bytes) -> None:
        sent.append(value)
        is_taken.wait(PATIENCE)
        raise annulus.OutcomeUnknown("no answer")

    def entries() -> Iterator[tuple[str, str]]:
        yield "key", "old"
        is_taken.set()
        yield "key", "new"

    with pytest.raises(PutManyError) as stopped:
        run(Load(Threads(), put, PATIENCE).run(entries()))
    assert sent == [b"old"] and stopped.value.taken == 2
    assert [type(it.error) for it in stopped.value.failures] == [annulus.OutcomeUnknown, annulus.Error]


@pytest.mark.parametrize("interruption", [KeyboardInterrupt, OSError])
def test_an_exception_of_the_input_waits_for_the_puts(interruption: type[BaseException]) -> None:
    ended: list[bytes] = []
    is_raised = threading.Event()
    before = set(threading.enumerate())

    async def put(key: bytes, value: bytes) -> None:
        is_raised.wait(PATIENCE)
        ended.append(key)
        raise annulus.Unavailable("no answer")

    def entries() -> Iterator[tuple[str, str]]:
        yield from [("a", ""), ("b", "")]
        is_raised.set()
        raise interruption

    with pytest.raises(KeyboardInterrupt if interruption is KeyboardInterrupt else PutManyError) as stopped:
        run(Load(Threads(), put, PATIENCE).run(entries()))
    assert sorted(ended) == [b"a", b"b"]
    if isinstance(stopped.value, PutManyError):
        assert [it.key for it in stopped.value.failures] == [b"a", b"b"]
        assert isinstance(stopped.value.__cause__, OSError)
    wait_until(lambda: set(threading.enumerate()) <= before)
