"""Transactions across tags, and the calls that change only a TTL."""

import asyncio
import pickle
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import grpc
import pytest
from cluster import PATIENCE, Cluster, Forward, Proxy, first, lose_reply, lose_request, wait_until

import annulus
from annulus import Client, Delete, Entry, Exists, Expect, Incr, Put, Transaction, TxnResult


def numbers(entries: list[Entry | None]) -> list[int | None]:
    return [int(it.value) if it else None for it in entries]


def number(entry: Entry | None) -> int:
    return int(entry.value) if entry else 0


def test_a_txn_changes_all_keys_or_none(client: Client) -> None:
    a, b, c = keys = [b"all/a", b"all/b", b"all/c"]
    version = client.txn([Expect(a, None), Put(a, "10"), Put(c, "text")]).version
    failures: list[tuple[Any, type[annulus.Error], dict[str, object]]] = [
        (Expect(a, None), annulus.PreconditionFailed, {"key": a, "version": version}),
        (Exists(b), annulus.PreconditionFailed, {"key": b, "version": None}),
        (Incr(a, -11, min=0), annulus.OutOfBounds, {"key": a, "value": 10}),
        (Incr(c), annulus.NotANumber, {"key": c}),
    ]
    for item, kind, fields in failures:
        with pytest.raises(kind, match="all/") as failed:
            client.txn([Incr(b), item])
        assert vars(pickle.loads(pickle.dumps(failed.value))) == fields
    done = client.txn([Expect(a, version), Expect(b, 0), Delete(c), Incr(a, -10, min=0), Incr(b, 10)], results=True)
    assert done == annulus.Committed(0, (TxnResult(True, None), TxnResult(True, 0), TxnResult(False, 10)))
    assert numbers(client.txn_get([*keys, b])) == [0, 10, None, 10] and client.txn_get([]) == []


def test_invalid_arguments_change_nothing(client: Client) -> None:
    loose: Any = client
    many = [f"bad/{n}" for n in range(1001)]
    calls: list[tuple[str, Any]] = [
        ("at least one", lambda: client.txn([])),
        ("at least one", lambda: client.batch([Exists("bad/a")])),
        ("items", lambda: client.txn([Incr("bad/a"), Incr("bad/a")])),
        ("64-bit", lambda: client.txn([Incr("bad/a", 2**63)])),
        ("integer", lambda: loose.transact(lambda tx: tx.incr("bad/a", None))),
        ("at least min", lambda: client.txn([Incr("bad/a", min=1, max=0)])),
        ("use `txn`", lambda: client.batch([Put("bad/a", "", keep_ttl=True)])),
        ("use `txn`", lambda: loose.batch([Incr("bad/a")])),
        ("with ttl", lambda: client.put("bad/a", "", ttl=1, keep_ttl=True)),
        ("with lease", lambda: client.put("bad/a", "", lease="1", keep_ttl=True)),
        ("fence", lambda: client.put("bad/a", "", fence=annulus.Fence("lock", 0))),
        ("ttl must", lambda: loose.expire("bad/a", None)),
        ("single key", lambda: client.txn_get("bad/a")),
        ("1000", lambda: client.txn_get(many)),
        ("reads are limited", lambda: client.transact(lambda tx: tx.get_many(many))),
        ("writes are limited", lambda: loose.transact(lambda tx: [tx.incr(it) for it in many])),
        ("writes are limited", lambda: loose.transact(lambda tx: [tx.put(it, bytes(2**20)) for it in many])),
        ("plain function", lambda: client.transact(lambda tx: asyncio.sleep(0))),
    ]
    for message, call in calls:
        with pytest.raises((annulus.BadRequest, TypeError), match=message):
            call()
    with pytest.raises(annulus.Closed, match="has ended"):
        client.transact(lambda tx: tx).put("bad/a", "")
    assert client.count("bad/") == 0


def test_a_ttl_changes_independently_of_the_value(client: Client) -> None:
    with pytest.raises(annulus.PreconditionFailed):
        client.expire("timed", 1)
    old = client.put("timed", "1")
    assert client.persist("timed") == old < client.expire("timed", 600, version=old)
    with pytest.raises(annulus.PreconditionFailed):
        client.persist("timed", version=old)
    version = client.put("timed", "2", keep_ttl=True)
    assert (entry := client.get("timed")) and entry.version == version and 0 < (entry.expires_in or 0) <= 601
    client.persist("timed")
    assert (entry := client.get("timed")) and (entry.value, entry.expires_in) == (b"2", None)
    client.expire("timed", 0.001)
    wait_until(lambda: client.get("timed") is None)
    with client.lease(PATIENCE) as lease, pytest.raises(annulus.BadRequest, match="lease"):
        client.put("timed", "3", lease=lease.id)
        client.expire("timed", 1)


def test_a_lock_fences_keys_of_any_tag(client: Client) -> None:
    calls: list[Any] = [
        partial(client.put, "far/a", "1"),
        partial(client.incr, "far/a"),
        partial(client.expire, "far/a", 600),
        partial(client.append, "{far}/", ""),
        partial(client.batch, [Put("far/b", "1")]),
        partial(client.txn, [Incr("far/a"), Incr("far/b")]),
        partial(client.transact, lambda tx: tx.incr("far/a")),
        partial(client.transact, lambda tx: tx.get("far/a")),
    ]
    with client.lock("far/lock") as lock:
        for call in calls:
            call(fence=lock.fence)
    for call in calls:
        with pytest.raises(annulus.Fenced):
            call(fence=lock.fence)
    assert numbers(client.txn_get(["far/a", "far/b"])) == [4, 2]


def test_a_run_behaves_like_the_same_plain_calls(client: Client) -> None:
    def state(entry: Entry | None) -> object:
        return entry and (entry.value, entry.expires_in is not None)

    def play(seed: int, key: str, target: Client | Transaction) -> list[object]:
        rng, seen = random.Random(seed), []
        for _ in range(rng.randint(1, 6)):
            value = rng.choice(["0", "1", "+2", "-01", "1_0", "1\n", str(2**63), "0" * 21])
            steps: list[Any] = [
                lambda: seen.append(state(target.get(key))),
                partial(target.put, key, value, ttl=rng.choice([None, 600])),
                partial(target.put, key, value, keep_ttl=True),
                partial(target.delete, key),
                partial(target.incr, key),
                partial(target.incr, key, rng.randint(-2, 2), min=0, max=2),
            ]
            rng.choice(steps)()
        return seen

    def compare(seed: int) -> None:
        plain, buffered = f"same/{seed}/plain", f"same/{seed}/buffered"
        if seed % 3:
            client.txn(Put(it, "1", ttl=600 if seed % 2 else None) for it in [plain, buffered])
        expected = state(client.get(buffered))
        try:
            seen = play(seed, plain, client)
        except (annulus.OutOfBounds, annulus.NotANumber) as error:
            with pytest.raises(type(error)):
                client.transact(partial(play, seed, buffered))
        else:
            assert client.transact(partial(play, seed, buffered)) == seen, seed
            expected = state(client.get(plain))
        assert state(client.get(buffered)) == expected, seed

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(compare, range(80)))


def test_a_changed_read_causes_a_rerun_but_a_blind_increment_does_not(client: Client) -> None:
    runs = []

    def copy(tx: Transaction) -> None:
        runs.append(source := tx.get("copy/from"))
        tx.incr("copy/count")
        tx.incr("copy/count")
        client.incr("copy/count", 10)
        if source is None:
            client.put("copy/from", "7")
        assert tx.get("copy/from") == source
        tx.put("copy/to", str(number(source)))

    client.transact(copy)
    assert numbers(runs) == [None, 7] and numbers(client.txn_get(["copy/to", "copy/count"])) == [7, 22]


@pytest.mark.parametrize("raises", [False, True])
@pytest.mark.parametrize("widens", [False, True])
def test_an_inconsistent_run_is_repeated_on_a_snapshot(client: Client, raises: bool, widens: bool) -> None:
    a, b, c = keys = [f"torn/{raises}/{widens}/{it}" for it in "abc"]
    runs: list[set[int]] = []

    def audit(tx: Transaction) -> set[int]:
        before = tx.get(a)
        client.txn(Incr(it) for it in keys)
        runs.append({number(it) for it in [before, *tx.get_many([b, c] if widens and runs else [b])]})
        if raises and len(runs[-1]) > 1:
            raise ValueError("torn")
        return runs[-1]

    assert client.transact(audit) == runs[-1]
    assert runs == ([{0, 1}, {1, 2}, {2}] if widens else [{0, 1}, {1}])


def test_a_failed_run_writes_nothing(client: Client) -> None:
    def give_up(tx: Transaction) -> None:
        tx.get_many(["failed/a", "failed/b"])
        tx.put("failed/a", "1")
        raise annulus.PreconditionFailed("my own")

    def overdraw(tx: Transaction) -> None:
        tx.put("failed/a", "1")
        with suppress(annulus.OutOfBounds):
            tx.incr("failed/a", -2, min=0)

    def always_lose(tx: Transaction) -> None:
        tx.put("failed/a", str(tx.get("failed/b")))
        client.incr("failed/b")

    with pytest.raises(annulus.PreconditionFailed, match="^my own"):
        client.transact(give_up)
    with pytest.raises(annulus.OutOfBounds):
        client.transact(overdraw)
    # On a slow machine, the time can also run out during a call.
    with pytest.raises((annulus.PreconditionFailed, annulus.Unavailable, annulus.OutcomeUnknown)):
        client.transact(always_lose, timeout=1)
    assert client.get("failed/a") is None and not client._inner._cluster.reruns._queues


@pytest.mark.usefixtures("few_retries")
def test_lost_replies_never_repeat_a_transaction(proxy: Proxy, proxied: Client) -> None:
    keys, runs = ["lost/a", "lost/b"], []
    items = [Incr(it) for it in keys]

    def add(tx: Transaction) -> None:
        runs.append(tx.get(keys[0]))
        for key in keys:
            tx.incr(key)

    proxy.rules["Txn"] = first(lose_reply)
    proxied.transact(add)
    proxy.rules["Txn"] = lose_reply
    version = proxied.txn(items).version
    assert (entry := proxied.get(keys[0])) and entry.version == version
    calls: list[tuple[Any, dict[str, Any]]] = [
        (partial(proxied.txn, items, results=True), {}),
        (partial(proxied.session().txn, items), {}),
        (partial(proxied.transact, add), {"OpStatus": lose_request}),
    ]
    for call, rules in calls:
        proxy.rules = {"Txn": lose_reply, **rules}
        with pytest.raises(annulus.OutcomeUnknown) as unknown:
            call()
        proxy.rules = {}
        assert proxied.op_status(unknown.value.op_id or "").state == "applied"
    assert numbers(runs) == [None, 4] and numbers(proxied.txn_get(keys)) == [5, 5]


def test_a_session_covers_every_shard_of_a_transaction(client: Client) -> None:
    keys = [f"covered/{n}" for n in range(20)]
    writer, reader, plain = client.session(), client.session(), client.session()
    writer.txn(Incr(it) for it in keys)
    assert numbers(writer.multi_get(keys[:1]) + reader.txn_get(keys)) == [1] * 21
    plain.multi_get(keys, consistency="linearizable")
    assert len(writer.token) == len(reader.token) == len(plain.token)


def test_a_node_without_the_call_gets_the_advice_to_upgrade(cluster: Cluster, proxy: Proxy, proxied: Client) -> None:
    def unknown_method(forward: Forward) -> Any:
        with grpc.insecure_channel(cluster.endpoints[0]) as channel:
            stub: Any = channel.unary_unary("/annulus.v1.Kv/Missing")
            return stub(b"")

    proxy.rules["Txn"] = unknown_method
    with pytest.raises(annulus.Unimplemented, match="kvctl upgrade finish"):
        proxied.put("old", "", keep_ttl=True)


def test_a_new_call_does_not_overtake_a_rerun(cluster: Cluster) -> None:
    async def main() -> None:
        rerun_has_read, new_call_has_read = asyncio.Event(), asyncio.Event()

        async def double(tx: annulus.aio.Transaction) -> None:
            if not (old := number(await tx.get("turns"))):
                await client.put("turns", "5")
            else:
                rerun_has_read.set()
                await new_call_has_read.wait()
                # Without the queue, the new call's commit would precede these writes in the same shard.
                for _ in range(3):
                    await client.put("{turns}-later", "")
            tx.put("turns", str(old * 2))

        async def add_one(tx: annulus.aio.Transaction) -> None:
            await rerun_has_read.wait()
            tx.put("turns", str(number(await tx.get("turns")) + 1))
            new_call_has_read.set()

        async with annulus.aio.connect(cluster.endpoints, timeout=PATIENCE) as client:
            await asyncio.gather(client.transact(double), client.transact(add_one))
            assert number(await client.get("turns")) == 11

    asyncio.run(main())


def test_a_stuck_rerun_holds_up_only_writers_and_only_for_one_turn(cluster: Cluster) -> None:
    keys = [f"{{stuck}}/{n}" for n in range(2 * PATIENCE)]

    async def main() -> None:
        is_stuck = asyncio.Event()

        async def update(tx: annulus.aio.Transaction) -> None:
            await tx.get_many(keys)
            for key in keys:
                tx.put(key, "")

        async def get_stuck(tx: annulus.aio.Transaction) -> None:
            if await tx.get("stuck/setting"):
                is_stuck.set()
                await asyncio.Future()
            await client.put("stuck/setting", "")
            await update(tx)

        async with annulus.aio.connect(cluster.endpoints, timeout=PATIENCE) as client:
            stuck = asyncio.create_task(client.transact(get_stuck))
            await is_stuck.wait()
            assert set(client._cluster.reruns._queues) == {key.encode() for key in keys}
            await client.transact(update)
            stuck.cancel()

    asyncio.run(main())


def test_concurrent_tasks_keep_the_total(cluster: Cluster) -> None:
    accounts = [f"tasks/{n}" for n in range(4)]

    async def transfer(tx: annulus.aio.Transaction, n: int) -> None:
        keys = accounts[n % 4], accounts[(n + 1) % 4]
        for key, entry, delta in zip(keys, await asyncio.gather(*map(tx.get, keys)), [-n, n], strict=True):
            tx.put(key, str(number(entry) + delta))

    async def main() -> None:
        async with annulus.aio.connect(cluster.endpoints, timeout=PATIENCE) as client:
            transfers = asyncio.gather(*(client.transact(partial(transfer, n=n)) for n in range(24)))
            while not transfers.done():
                assert sum(map(number, await client.transact(lambda tx: tx.get_many(accounts)))) == 0
            await transfers
            plain: Any = lambda tx: tx.delete(accounts[0])  # noqa: E731
            with pytest.raises(TypeError, match="async def"):
                await client.transact(plain)
            assert numbers(await client.txn_get(accounts)) == [18, -6, -6, -6]

    asyncio.run(main())
