"""Common mistakes in a program or its tests. Each either works, or gets an error that names its cause."""

import asyncio
import math
import pickle
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from annulus._ranges import _warn_once
from cluster import PATIENCE, Cluster, Forward, Proxy

import annulus
from annulus import Client, Expect, NoOtherKeys, Put, Transaction


def test_a_reverse_scan_refuses_swapped_bounds(client: Client) -> None:
    client.put("{swap}b", "")
    scans: list[Callable[..., Any]] = [
        lambda **bounds: list(client.scan("{swap}", reverse=True, **bounds)),
        lambda **bounds: client.transact(lambda tx: tx.scan("{swap}", reverse=True, **bounds)),
    ]
    for scan in scans:
        with pytest.raises(annulus.BadRequest, match="swap them") as refused:
            scan(start="{swap}c", end="{swap}a")
        assert refused.value.field == "start"
        assert scan(start="{swap}b", end="{swap}b") == []
        assert [it.key for it in scan(start="{swap}b")] == [b"{swap}b"]


def test_other_odd_bounds_keep_their_result_and_warn_once(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    client.put("{odd}/b", "")
    calls: list[tuple[Callable[[], object], object, str]] = [
        (lambda: list(client.scan(start="{odd}/c", end="{odd}/a")), [], "start is above its end"),
        (lambda: client.delete_range(start="{odd}/c", end="{odd}/a"), 0, "start is above its end"),
        (lambda: client.txn([NoOtherKeys("{odd}/", "{odd}/c", "{odd}/a")]).version, 0, "start is above its end"),
        (lambda: client.count("{odd}/", start="c"), 1, "outside its prefix"),
    ]
    for call, result, warning in calls:
        _warn_once.cache_clear()
        caplog.clear()
        assert call() == call() == result
        assert caplog.text.count(warning) == 1
    _warn_once.cache_clear()
    caplog.clear()
    assert client.count("{odd}/", start="{odd}/", end="{odd}0") == 1
    assert "a range" not in caplog.text


def test_transact_refuses_a_function_whose_work_would_never_run(client: Client) -> None:
    def generator(tx: Transaction) -> Iterator[None]:
        tx.delete("{lazy}a")
        yield

    async def async_generator(tx: Transaction) -> AsyncIterator[None]:
        tx.delete("{lazy}a")
        yield

    def half_done(tx: Transaction) -> object:
        tx.delete("{lazy}a")
        return generator(tx)

    client.put("{lazy}a", "1")
    functions: list[Callable[[Transaction], object]] = [
        generator,
        partial(generator),
        async_generator,
        half_done,
        lambda tx: async_generator(tx),
        lambda tx: (tx.delete(it.key) for it in tx.scan("{lazy}")),
        lambda tx: map(tx.delete, ["{lazy}a"]),
    ]
    for function in functions:
        with pytest.raises(TypeError, match="would never run"):
            client.transact(function)
    assert list(client.transact(lambda tx: (it.value for it in tx.scan("{lazy}")))) == [b"1"]


def test_asyncio_names_a_generator_and_a_missing_await(cluster: Cluster) -> None:
    async def generator(tx: annulus.aio.Transaction) -> AsyncIterator[None]:
        yield

    async def forgets_await(tx: annulus.aio.Transaction) -> object:
        return tx.get("unawaited")

    async def main() -> None:
        client: Any
        async with annulus.aio.connect(cluster.endpoints) as client:
            with pytest.raises(TypeError, match="would never run"):
                await client.transact(generator)
            with pytest.raises(TypeError, match="`await` missing"):
                await client.transact(forgets_await)
            with pytest.warns(RuntimeWarning, match=r"watch\(\) of annulus.aio was never awaited"):
                client.watch("unawaited")
            opening = client.lease(60)
            with pytest.raises(AttributeError, match="the result of `await`"):
                await opening.revoke()
            await (await opening).revoke()

    asyncio.run(main())


@pytest.mark.parametrize("shift", [-1e9, 1e9])
def test_calls_work_and_time_out_under_a_frozen_clock(
    cluster: Cluster, proxy: Proxy, proxied: Client, monkeypatch: pytest.MonkeyPatch, shift: float
) -> None:
    frozen, done = time.time() + shift, threading.Event()
    monkeypatch.setattr(time, "time", lambda: frozen)

    def hang(forward: Forward) -> bytes:
        done.wait(PATIENCE)
        return b""

    async def main() -> int:
        async with annulus.aio.connect(cluster.endpoints) as client:
            return await client.incr(f"frozen/{shift}")

    assert asyncio.run(main()) == 1
    with annulus.connect(cluster.endpoints) as client:
        assert client.incr(f"frozen/{shift}") == 2
    proxy.rules["Count"] = hang
    with pytest.raises(annulus.Unavailable):
        proxied.count("frozen/", timeout=0.2)
    done.set()


def test_calls_work_if_grpc_is_exempt_from_a_frozen_clock(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    real, frozen = time.time, time.time() + 1e9
    monkeypatch.setattr("grpc._channel.time", SimpleNamespace(time=real, perf_counter=time.perf_counter))
    monkeypatch.setattr(time, "time", lambda: frozen)
    assert client.count("exempt/") == 0


def test_a_whole_float_is_a_limit(client: Client) -> None:
    client.put_many({"{float}a": "", "{float}b": ""})
    for limit, expected in [(1.0, 1), (1e12, 2), (math.inf, 2)]:
        options: dict[str, Any] = {"limit": limit}
        assert len(list(client.scan("{float}", **options))) == expected
        assert client.transact(partial(lambda given, tx: len(list(tx.scan("{float}", **given))), options)) == expected


def test_a_client_of_another_event_loop_says_so(cluster: Cluster) -> None:
    async def connect() -> tuple[annulus.aio.Client, annulus.aio.Watch]:
        client = await annulus.aio.connect(cluster.endpoints)
        return client, await client.watch("loop")

    async def reuse() -> None:
        calls: list[Callable[[], Any]] = [
            lambda: client.get("loop"),
            lambda: client.put("loop", ""),
            lambda: client.count("loop"),
            lambda: client.lock("loop"),
            lambda: anext(watch),
        ]
        for call in calls:
            with pytest.raises(RuntimeError, match="another event loop, which has been closed; connect once in each"):
                await call()
        await client.close()
        with pytest.raises(annulus.Closed):
            await client.get("loop")

    client, watch = asyncio.run(connect())
    asyncio.run(reuse())


def test_errors_name_the_argument_and_the_remedy(client: Any) -> None:
    connect: Any = annulus.connect
    with client.lock("{named}") as lock, client.lease(60) as lease:
        calls: list[tuple[str, Callable[[], object]]] = [
            ("delta must be an integer, not NoneType", lambda: client.incr("named", None)),
            ("delta must be a signed 64-bit integer", lambda: client.incr("named", 2**63)),
            ("version must be an integer, not str", lambda: client.cas("named", "", version="1")),
            ("version must be at least 0", lambda: client.delete("named", version=-1)),
            ("version must be an integer, not float", lambda: client.txn([Expect("named", 1.0)])),  # type: ignore[arg-type]
            ("limit must be an integer, not str", lambda: list(client.scan("named", limit="10"))),
            ("such as `lock.fence`, not Lock", lambda: client.put("named", "", fence=lock)),
            ("the `id` of a lease, not Lease", lambda: client.keep_alive(lease)),
            ("ttl must be a number of seconds", lambda: client.grant_lease(None)),
            ("use `txn` to check conditions only", lambda: client.batch([Expect("named", None)])),
            ("items must be a list", lambda: client.batch(Put("named", ""))),
            ("pass a function to `transact`", lambda: client.txn(lambda tx: None)),
            ("pass a list of changes to `txn`", lambda: client.transact([Put("named", "")])),
            ("position must be a str, not bytes", lambda: client.watch("named", position=b"w")),
            ("pass the prefix itself as the key", lambda: client.watch("", prefix="named/")),
            ("op_id must be", lambda: client.op_status(None)),
            ("endpoints must be a str or a list of str", lambda: connect([("localhost", 7400)])),
            ("connect in each process", lambda: pickle.dumps(client)),
        ]
        for message, call in calls:
            with pytest.raises((TypeError, annulus.BadRequest), match=message):
                call()
    assert client.get("named") is None
