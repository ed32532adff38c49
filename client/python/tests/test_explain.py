"""Stage times and trace context."""

import asyncio
import contextvars

import pytest
from annulus._explain import BLOCK
from annulus._pipeline import Pipeline
from annulus._runtime import Threads, now
from cluster import Cluster, Forward, Proxy

import annulus
from annulus import _pb as pb

TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
WRITE = ["queue", "replicate", "apply", "other"]


def names(call: annulus.Explanation) -> list[str]:
    return [it.name for it in call.stages]


def test_forwarding_nodes_add_their_stage(cluster: Cluster) -> None:
    forwarded = 0
    for node, endpoint in enumerate(cluster.endpoints, 1):
        with annulus.connect(endpoint, forwarding=True) as client:
            with annulus.explain() as explained, annulus.trace(TRACEPARENT):
                client.put("explain/forwarded", "v")
            client.get("explain/forwarded")
        assert [it.operation for it in explained.calls] == ["open_writer", "put"]
        put = explained.calls[1]
        is_forwarded = put.stages[-1].node != node
        assert (names(put), put.missing) == (["network", *["forward"] * is_forwarded, *WRITE], None)
        assert put.stages[1].node == node
        assert sum(it.seconds for it in put.stages) == pytest.approx(put.seconds)
        forwarded += is_forwarded
    assert forwarded


def test_every_kind_of_reply_is_explained(client: annulus.Client) -> None:
    keys = ["explain/a", "explain/b"]
    with annulus.explain() as explained:
        client.txn([annulus.Put(it, "1") for it in keys])
        client.get(keys[0], consistency="strict")
        client.multi_get(keys)
        client.txn_get(keys)
        assert len(list(client.scan("explain/"))) == client.count("explain/")
    calls = {it.operation: it for it in explained.calls}
    assert list(calls) == ["open_writer", "txn", "get", "multi_get", "txn_get", "scan", "count"]
    assert not any(it.missing for it in explained.calls)
    assert names(calls["txn"])[-4:] == WRITE
    assert names(calls["get"])[-3:] == ["confirm", "fetch", "other"]


def test_a_block_covers_only_its_own_task(cluster: Cluster) -> None:
    async def put(client: annulus.aio.Client, n: int) -> None:
        if n % 2:
            await client.put("explain/tasks", "v")
            return
        with annulus.explain() as explained:
            await client.put("explain/tasks", "v")
        assert [names(it)[-4:] for it in explained.calls] == [WRITE]

    async def main() -> None:
        async with annulus.aio.connect(cluster.endpoints) as client:
            await put(client, 1)
            for _ in range(5):
                await asyncio.gather(*(put(client, n) for n in range(100)))

    asyncio.run(main())


def test_pipelined_writes_keep_their_own_header() -> None:
    pipeline = Pipeline()
    headers = [pb.RequestHeader(), pb.RequestHeader(explain=True), pb.RequestHeader(traceparent=TRACEPARENT)]
    for header in headers:
        pipeline.add("Kv/Put", pb.PutRequest(header=header), 1, now() + 1, Threads().slot(1))
    assert [it.header for it in pipeline.encode(b"").sections] == headers


def test_missing_stages_have_a_reason(proxy: Proxy, proxied: annulus.Client) -> None:
    def like_an_older_node(forward: Forward) -> bytes:
        reply = pb.GetReply.FromString(forward())
        reply.receipt.ClearField("explanation")
        return bytes(reply.SerializeToString())

    proxy.rules["Get"] = like_an_older_node
    with annulus.explain() as explained:
        proxied.get("explain/absent")
        with pytest.raises(annulus.PreconditionFailed):
            proxied.delete("explain/absent", version=1)
    assert "older" in str(explained.calls[0].missing)
    assert "failed" in str(explained.calls[-1].missing)


def test_invalid_traceparent_is_rejected() -> None:
    for text in ["", f"{TRACEPARENT}\n", TRACEPARENT.upper(), TRACEPARENT.replace("b7ad6b7169203331", "0" * 16)]:
        with pytest.raises(annulus.BadRequest, match="traceparent"), annulus.trace(text):
            pass


def test_block_does_not_keep_the_ended_blocks_of_other_tasks() -> None:
    with annulus.trace(None):
        inherited = contextvars.copy_context()

    def outer_block() -> object:
        with annulus.trace(TRACEPARENT):
            block = BLOCK.get()
            assert block is not None
            return block.outer

    assert inherited.run(outer_block) is None
