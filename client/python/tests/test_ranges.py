"""Range guards, and scans in `transact`."""

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from cluster import PATIENCE, Cluster, Proxy, first, lose_reply

import annulus
from annulus import Client, Exists, Incr, NoOtherKeys, Put, Transaction


def test_a_range_guard_allows_only_guarded_keys(client: Client) -> None:
    client.put("{guard}b", "")
    for changes in [[], [Incr("guard/count")]]:
        with pytest.raises(annulus.PreconditionFailed, match="unexpected key") as failed:
            client.txn([*changes, NoOtherKeys("{guard}")])
        assert failed.value.key == b"{guard}"
        client.txn([*changes, NoOtherKeys("{guard}", end="{guard}b")])
        client.txn([*changes, NoOtherKeys("{guard}"), Exists("{guard}b")])
    assert client.incr("guard/count", 0) == 2


def test_invalid_ranges_are_refused(client: Client) -> None:
    loose: Any = client
    calls: list[tuple[str, Any]] = [
        ("complete {tag}", lambda: client.txn([NoOtherKeys("{open")])),
        ("complete {tag}", lambda: client.transact(lambda tx: tx.scan("plain/"))),
        ("at least 0", lambda: client.transact(lambda tx: tx.scan("{bad}", limit=-1))),
        ("use `txn`", lambda: loose.batch([Put("{bad}", ""), NoOtherKeys("{bad}")])),
        ("16 separate", lambda: client.transact(lambda tx: [tx.scan(f"{{bad}}{n}/") for n in range(17)])),
    ]
    for message, call in calls:
        with pytest.raises(annulus.BadRequest, match=message):
            call()


def test_scans_behave_like_the_same_plain_calls(client: Client) -> None:
    def play(seed: int, prefix: str, target: Client | Transaction) -> list[object]:
        rng, seen = random.Random(seed), list[object]()
        for _ in range(8):
            key, start, end = (f"{prefix}{rng.randrange(*it)}" for it in [(8,), (4,), (3, 9)])
            limit, reverse = rng.choice([None, 0, 1, 2]), rng.random() < 0.5
            writes: list[Any] = [partial(target.put, key, "5"), partial(target.delete, key), partial(target.incr, key)]
            rng.choice([*writes, partial(target.get, key)])()
            entries = target.scan(prefix, start=start, end=end, limit=limit, reverse=reverse)
            seen.append([(it.key[-1], it.value) for it in entries])
        return seen

    def compare(seed: int) -> None:
        plain, buffered = f"{{like{seed}}}plain/", f"{{like{seed}}}buffered/"
        client.txn(Put(f"{prefix}{n}", "1") for prefix in [plain, buffered] for n in range(seed % 2, 8, 2))
        assert client.transact(partial(play, seed, buffered)) == play(seed, plain, client), seed

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(compare, range(24)))


@pytest.mark.parametrize(("changed", "count"), [("a", 2), ("b", 2), ("c", 2), ("e", 1)])
def test_only_a_change_in_the_scanned_part_causes_a_rerun(client: Client, changed: str, count: int) -> None:
    prefix, runs = f"{{part-{changed}}}", []
    client.txn(Put(prefix + it, "") for it in "bdf")

    def hide_first(tx: Transaction) -> None:
        tx.delete(prefix + "b")
        runs.append(tx.scan(prefix, limit=1))
        if len(runs) == 1:
            client.put(prefix + changed, "")
        assert tx.scan(prefix, limit=1) == runs[-1]

    client.transact(hide_first)
    assert len(runs) == count


def test_a_scan_that_contradicts_a_get_causes_a_rerun(proxy: Proxy, proxied: Client, client: Client) -> None:
    def audit(tx: Transaction) -> int:
        if not tx.get("{torn}a"):
            client.put("{torn}a", "")
            with suppress(annulus.PreconditionFailed):
                tx.scan("{torn}")
            return 0
        return 1

    assert proxied.transact(audit) == 1
    assert len(proxied.transact(lambda tx: tx.scan("{torn}"))) == 1
    assert "Txn" not in proxy.calls, "neither a contradiction nor a lone scan needs a check"


def test_a_run_without_writes_is_checked_without_a_writer(proxy: Proxy, proxied: Client, client: Client) -> None:
    def count(tx: Transaction) -> tuple[int, int]:
        if not (left := tx.scan("{left}")):
            client.txn([Put("{left}a", ""), Put("{right}a", "")])
        return len(left), len(tx.scan("{right}"))

    proxy.rules["Txn"] = first(lose_reply)
    assert proxied.transact(count) == (1, 1)
    assert "OpenWriter" not in proxy.calls


def test_concurrent_bookers_never_exceed_the_capacity(cluster: Cluster) -> None:
    async def book(tx: annulus.aio.Transaction, guest: int) -> bool:
        if is_free := len(await tx.scan("{seats}")) < 5:
            tx.put(f"{{seats}}{guest}", "")
        return is_free

    async def main() -> None:
        async with annulus.aio.connect(cluster.endpoints, timeout=PATIENCE) as client:
            booked = await asyncio.gather(*(client.transact(partial(book, guest=n)) for n in range(20)))
            assert sum(booked) == await client.count("{seats}") == 5

    asyncio.run(main())
