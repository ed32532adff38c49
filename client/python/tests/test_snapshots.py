"""Snapshots: what they read, and when they end."""

import asyncio
import gc
from collections.abc import Callable
from functools import partial
from typing import Any

import grpc
import pytest
from annulus._runtime import run
from cluster import PATIENCE, Forward, Proxy, first, lose_reply, wait_until

import annulus
from annulus import Client, Delete, Put, SnapshotEnded
from annulus import _pb as pb


class Refusal(grpc.RpcError):
    """A `BadRequest` for `field`, or without one, the answer of a node that lacks the method."""

    def __init__(self, field: str = "") -> None:
        self._field = field

    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.INVALID_ARGUMENT if self._field else grpc.StatusCode.UNIMPLEMENTED

    def details(self) -> str:
        return "refused by the proxy"

    def trailing_metadata(self) -> Any:
        detail = pb.ErrorDetail(may_have_applied=pb.MAY_HAVE_APPLIED_NO)
        detail.bad_request.field = self._field
        return [("grpc-status-details-bin", detail.SerializeToString())] if self._field else []

    def rule(self, forward: Forward) -> bytes:
        raise Refusal(self._field)


def reads(snapshot: annulus.Snapshot) -> list[Callable[[], object]]:
    return [lambda: snapshot.get("read"), lambda: list(snapshot.scan("read")), lambda: snapshot.count("read")]


def test_a_snapshot_does_not_see_later_writes(client: Client) -> None:
    before = [(f"still/{n:02}".encode(), str(n).encode()) for n in range(40)]
    client.put_many(before)
    with client.snapshot(ttl=PATIENCE, timeout=PATIENCE) as snapshot:
        client.txn([Put("still/00", "changed"), Delete("still/01"), Put("still/98", ""), Put("still/99", "")])
        entries = [snapshot.get(f"still/{n}") for n in ["00", "01", "99"]]
        assert [it and it.value for it in entries] == [b"0", b"1", None]
        assert [(it.key, it.value) for it in snapshot.scan("still/")] == before
        assert [(it.key, it.value) for it in snapshot.scan("still/", reverse=True)] == before[::-1]
        assert [it.value for it in snapshot.scan(start="still/01", end="still/09", limit=2)] == [b"1", b"2"]
        assert snapshot.count("still/") == 40
        assert client.count("still/") == 41


def test_a_closed_snapshot_has_ended(proxy: Proxy, proxied: Client) -> None:
    with proxied.snapshot(timeout=PATIENCE) as snapshot:
        header = snapshot._inner._reader.token.header()
        late = snapshot.scan("read")
    snapshot.close()
    assert proxy.calls.count("CloseSnapshot") == 1
    for read in [*reads(snapshot), lambda: next(late), snapshot.__enter__]:
        with pytest.raises(SnapshotEnded, match="closed"):
            read()

    def has_ended_at_the_nodes() -> bool:
        cluster = proxied._inner._cluster
        return has_ended(lambda: run(cluster.call("Kv/Get", request, pb.GetReply, cluster.retry(None))))

    request = pb.GetRequest(header=header, key=b"read")
    wait_until(has_ended_at_the_nodes)


def has_ended(read: Callable[[], object]) -> bool:
    try:
        read()
    except SnapshotEnded:
        return True
    return False


def test_a_snapshot_ends_after_its_ttl(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    with client.snapshot(ttl=1, timeout=PATIENCE) as snapshot:
        for read in reads(snapshot):
            wait_until(partial(has_ended, read))
    assert "failed to release" not in caplog.text
    for ttl in 0, 301:
        with pytest.raises(annulus.BadRequest, match="ttl"):
            client.snapshot(ttl=ttl)


def test_a_scan_keeps_its_dropped_snapshot_until_it_is_dropped_too(proxy: Proxy, proxied: Client) -> None:
    proxied.put_many((f"outlives/{n}", bytes(1 << 20)) for n in range(4))
    scan = proxied.snapshot(ttl=PATIENCE, timeout=PATIENCE).scan("outlives/")
    gc.collect()
    proxied.delete("outlives/3")
    assert [next(scan).key for _ in range(4)] == [f"outlives/{n}".encode() for n in range(4)]
    assert proxy.calls.count("Scan") > 1 and "CloseSnapshot" not in proxy.calls
    del scan
    wait_until(lambda: "CloseSnapshot" in proxy.calls)


def test_opening_is_retried_and_closing_the_client_releases(proxy: Proxy, proxied: Client) -> None:
    proxy.rules["OpenSnapshot"] = first(lose_reply)
    snapshot = proxied.snapshot(timeout=PATIENCE)
    assert snapshot.get("read") is None
    proxied.close()
    assert proxy.calls.count("CloseSnapshot") == 1
    with pytest.raises(annulus.Closed):
        snapshot.get("read")


def test_snapshots_with_asyncio(proxy: Proxy) -> None:
    async def main() -> None:
        async with annulus.aio.connect(proxy.endpoint, forwarding=True, timeout=PATIENCE) as client:
            await client.put("awaited/a", "old")
            async with client.snapshot() as snapshot:
                await client.put_many({"awaited/a": "new", "awaited/b": "new"})
                assert (entry := await snapshot.get("awaited/a")) and entry.value == b"old"
                assert [it.value async for it in snapshot.scan("awaited/")] == [b"old"]
                assert await snapshot.count("awaited/") == 1
            with pytest.raises(SnapshotEnded):
                await snapshot.count("awaited/")
            scan = (await client.snapshot()).scan("awaited/")
            assert [it.value async for it in scan] == [b"new", b"new"]
            await asyncio.to_thread(wait_until, lambda: proxy.calls.count("CloseSnapshot") == 2)

    asyncio.run(main())


def test_refusals_of_older_nodes_and_of_the_token(proxy: Proxy, proxied: Client) -> None:
    proxy.rules["OpenSnapshot"] = Refusal().rule
    with pytest.raises(annulus.Unimplemented, match="upgrade every node"):
        proxied.snapshot()
    proxy.rules["OpenSnapshot"] = lambda _: pb.OpenSnapshotReply(snapshot="token").SerializeToString()
    proxy.rules["CloseSnapshot"] = Refusal("snapshot").rule
    with proxied.snapshot() as snapshot:
        for field, error, message in [
            ("consistency", annulus.Unimplemented, "upgrade every node"),
            ("header.snapshot", annulus.BadRequest, "refused by the proxy"),
            ("snapshot", SnapshotEnded, "refused by the proxy"),
        ]:
            proxy.rules |= dict.fromkeys(["Get", "Scan", "Count"], Refusal(field).rule)
            for read in reads(snapshot):
                with pytest.raises(error, match=message):
                    read()


def test_refusals_of_large_atomic_reads_point_to_snapshots(client: Client) -> None:
    keys = [f"large/{n}" for n in range(1001)]
    calls: list[Callable[[], object]] = [
        lambda: client.txn_get(keys),
        lambda: client.transact(lambda tx: tx.get_many(keys)),
        lambda: client.transact(lambda tx: tx.scan("large/")),
    ]
    for call in calls:
        with pytest.raises(annulus.BadRequest, match=r"client\.snapshot\(\)"):
            call()
