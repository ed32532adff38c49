"""Direct routing, shared pipelines, and the fallback to forwarding."""

import asyncio
import logging
import socket
import threading
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from annulus._router import Router
from annulus._types import token_of
from annulus.aio import Client
from cluster import PATIENCE, Cluster, Forward, Proxy, first, lose_reply, lose_request, proxy_to, start, wait_until
from test_overload import overloaded

import annulus
from annulus import _pb as pb

KEYS = [f"routed/{n}" for n in range(64)]


@pytest.fixture
def nodes(cluster: Cluster, proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Proxy]]:
    """A proxy for each node, whose addresses `proxy` advertises. Even a single call is pipelined."""
    # The tests count calls and tasks, which a background refresh would add to.
    monkeypatch.setattr("annulus._discovery.Discovery._start", lambda discovery: None)
    for runtime in "Asyncio", "Threads":
        monkeypatch.setattr(f"annulus._runtime.{runtime}.unary_calls", 0)
    with ExitStack() as stack:
        nodes = [stack.enter_context(proxy_to(it)) for it in cluster.endpoints]
        proxy.addresses = [it.endpoint for it in nodes]
        for node in nodes:
            node.rules, node.calls = nodes[0].rules, nodes[0].calls
        yield nodes


async def until_direct(client: Client, proxy: Proxy) -> None:
    async def repeat() -> None:
        proxy.calls.append("Put")
        while "Put" in proxy.calls:
            proxy.calls.clear()
            await asyncio.gather(*(client.put(key, key) for key in KEYS))

    await asyncio.wait_for(repeat(), PATIENCE)


@asynccontextmanager
async def routed(proxy: Proxy) -> AsyncIterator[Client]:
    async with annulus.aio.connect(proxy.endpoint, timeout=PATIENCE) as client:
        await until_direct(client, proxy)
        yield client


def test_an_overloaded_leader_gets_the_retry_directly_and_in_its_own_time(proxy: Proxy, nodes: list[Proxy]) -> None:
    def refuse(retry_after_ms: int) -> None:
        reply = pb.PipelineReply(answers=[pb.PipelineAnswer(id=0, error=overloaded(retry_after_ms))])
        nodes[0].rules["Pipeline"] = first(lambda _: reply.SerializeToString())

    async def main() -> None:
        async with routed(proxy) as client:
            refuse(300)
            began = time.monotonic()
            await client.put(KEYS[0], KEYS[0])
            assert time.monotonic() - began >= 0.3
            refuse(1_000 * PATIENCE)
            with pytest.raises(annulus.Overloaded, match="write_queue"):
                await client.put(KEYS[0], KEYS[0])
            assert "Put" not in proxy.calls

    asyncio.run(main())


def test_concurrent_calls_share_a_pipeline_per_leader(proxy: Proxy, nodes: list[Proxy]) -> None:
    async def main() -> None:
        async with routed(proxy) as client:
            nodes[0].calls.clear()
            assert [it and it.value.decode() for it in await asyncio.gather(*map(client.get, KEYS))] == KEYS
            assert nodes[0].calls in (["Pipeline"] * n for n in (1, 2, 3))

    asyncio.run(main())


def test_a_new_writer_is_opened_at_the_leader(proxy: Proxy, nodes: list[Proxy]) -> None:
    async def main() -> None:
        async with routed(proxy) as client:
            client._writers._writers.clear()
            proxy.calls.clear()
            nodes[0].calls.clear()
            await client.put(KEYS[0], "again")
            assert "OpenWriter" in nodes[0].calls
            assert "OpenWriter" not in proxy.calls

    asyncio.run(main())


def test_a_slow_writer_leaves_the_write_its_full_direct_attempt(
    proxy: Proxy, nodes: list[Proxy], monkeypatch: pytest.MonkeyPatch
) -> None:
    limits: dict[str, float] = {}
    attempt = Router.attempt

    def record_limit(router: Router, node: int, method: str, *arguments: Any) -> Any:
        limits[method] = arguments[2]
        return attempt(router, node, method, *arguments)

    async def main() -> None:
        async with routed(proxy) as client:
            client._writers._writers.clear()
            nodes[0].rules["OpenWriter"] = lose_request
            proxy.rules["OpenWriter"] = first(lose_request)
            monkeypatch.setattr(Router, "attempt", record_limit)
            await client.put(KEYS[0], "again")
            assert limits["Kv/Put"] == limits["Kv/OpenWriter"]

    asyncio.run(main())


def test_a_bad_call_fails_alone(proxy: Proxy, nodes: list[Proxy]) -> None:
    async def main() -> None:
        async with routed(proxy) as client, client.lock("{alone}/lock") as lock:
            session = client.session()
            await session.put("{alone}/key", "1")
            await session.get("{alone}/key")
            calls = {
                client.put("{alone}/held", "", fence=lock.fence): int,
                client.put("{alone}/fenced", "", fence=annulus.Fence("{alone}/lock", 2**40)): annulus.Fenced,
                client.put("{alone}/free", ""): int,
                client.cas("{alone}/key", "", version=None): annulus.PreconditionFailed,
                client.put("{alone}/large", bytes(1 << 20)): int,
                client.put("{alone}/huge", bytes(2 << 20)): annulus.BadRequest,
                client.put("{alone}" + "k" * 5000, ""): annulus.BadRequest,
                client.incr("{alone}/n", ttl=60): int,
                client.append("{alone}/queue/", ""): int,
                client.batch([annulus.Put("{alone}/batch", "")]): int,
                client.delete("{alone}/absent"): type(None),
                client.get("{alone}/key", consistency="strict"): annulus.Entry,
                session.get("{alone}/key"): annulus.Entry,
                client.get(""): annulus.BadRequest,
            }
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert [type(it) for it in results] == list(calls.values())
            assert "the key is at version" in str(results[3]) and "4096 bytes" in str(results[-1])

    asyncio.run(main())


@pytest.mark.parametrize("fault", ["request", "reply", "answers", "hang"])
def test_a_broken_pipeline_applies_each_write_once(proxy: Proxy, nodes: list[Proxy], fault: str) -> None:
    done = threading.Event()

    def lose_answers(forward: Forward) -> bytes:
        return pb.PipelineReply(answers=pb.PipelineReply.FromString(forward()).answers[::2]).SerializeToString()

    def hang(forward: Forward) -> bytes:
        forward()
        done.wait(PATIENCE)
        raise ConnectionError

    async def main() -> None:
        async with routed(proxy) as client:
            rules = {"request": lose_request, "reply": lose_reply, "answers": lose_answers, "hang": hang}
            nodes[0].rules["Pipeline"] = rules[fault]
            sums = await asyncio.gather(*(client.incr(f"broken/{fault}", timeout=18) for _ in range(20)))
            done.set()
            assert sorted(sums) == list(range(1, 21)) and "Incr" in proxy.calls
            nodes[0].rules.clear()
            await until_direct(client, proxy)

    asyncio.run(main())


def test_a_later_refusal_does_not_hide_a_lost_answer(proxy: Proxy, nodes: list[Proxy]) -> None:
    """Closing the client refuses the forwarded attempt."""
    applied, done = threading.Event(), threading.Event()

    def hang(forward: Forward) -> bytes:
        forward()
        applied.set()
        done.wait(PATIENCE)
        raise ConnectionError

    async def main() -> None:
        async with routed(proxy) as client:
            nodes[0].rules["Pipeline"] = hang
            write = asyncio.create_task(client.put("lost-answer", ""))
            await asyncio.to_thread(applied.wait, PATIENCE)
        done.set()
        with pytest.raises(annulus.OutcomeUnknown, match="op1-"):
            await write

    asyncio.run(main())


def test_cancelling_a_call_or_the_sender_spares_the_other_calls(proxy: Proxy, nodes: list[Proxy]) -> None:
    async def main() -> None:
        async with routed(proxy) as client:
            cancelled, other = (asyncio.create_task(client.incr("spared")) for _ in range(2))
            await asyncio.sleep(0)
            cancelled.cancel()
            assert await other == 1

            other = asyncio.create_task(client.incr("spared"))
            known = asyncio.all_tasks()
            await asyncio.sleep(0)
            (sender,) = asyncio.all_tasks() - known
            sender.cancel()
            assert [await other, await client.incr("spared")] == [2, 3]

    asyncio.run(main())


def test_calls_avoid_a_silent_node_if_the_caller_times_out_first(
    proxy: Proxy, nodes: list[Proxy], monkeypatch: pytest.MonkeyPatch
) -> None:
    done = threading.Event()

    def hang(forward: Forward) -> bytes:
        done.wait(PATIENCE)
        raise ConnectionError

    async def main() -> None:
        async with routed(proxy) as client:
            monkeypatch.setattr("annulus._runtime.Asyncio.unary_calls", 4)
            nodes[0].rules.update(Get=hang, Put=hang)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(client.get(KEYS[0]), 1)
            nodes[0].calls.clear()
            await client.put(KEYS[0], KEYS[0])
            done.set()
            assert "Put" not in nodes[0].calls

    asyncio.run(main())


def test_a_cut_off_node_loses_all_its_routes_at_once(proxy: Proxy, nodes: list[Proxy]) -> None:
    def refuse_late(forward: Forward) -> bytes:
        reply = pb.PipelineReply.FromString(forward())
        reply.answers[0].error.may_have_applied = pb.MAY_HAVE_APPLIED_NO
        reply.answers[0].error.no_quorum.SetInParent()
        time.sleep(1)
        return reply.SerializeToString()

    async def main() -> None:
        async with routed(proxy) as client:
            assert (router := client._cluster._router)
            router.leaders[:] = [router.leaders[token_of(KEYS[0].encode()) * 8 >> 32]] * 8
            nodes[0].rules["Pipeline"] = refuse_late
            assert await client.get(KEYS[0], timeout=10)
            assert router.leaders.count(0) == 7

    asyncio.run(main())


def test_a_silent_leader_leaves_time_for_three_endpoints(proxy: Proxy, nodes: list[Proxy]) -> None:
    done = threading.Event()

    def hang(forward: Forward) -> bytes:
        done.wait(PATIENCE)
        raise ConnectionError

    async def main() -> None:
        async with annulus.aio.connect([proxy.endpoint] * 3, timeout=PATIENCE) as client:
            await until_direct(client, proxy)
            nodes[0].rules["Pipeline"] = proxy.rules["Put"] = hang
            # The third endpoint's turn is from 8 to 10 s. A longer timeout has room for it without a shortened attempt.
            with pytest.raises(annulus.Error):
                await client.put(KEYS[0], KEYS[0], timeout=12)
            done.set()
            assert proxy.calls.count("Put") == 3

    asyncio.run(main())


@pytest.mark.parametrize("is_leader", [True, False])
def test_an_unanswered_call_skips_the_endpoint_only_if_it_is_the_same_node(
    proxy: Proxy, nodes: list[Proxy], is_leader: bool
) -> None:
    async def main() -> None:
        async with annulus.aio.connect([proxy.endpoint, *proxy.addresses], timeout=PATIENCE) as client:
            await until_direct(client, proxy)
            assert (router := client._cluster._router)
            leader = router.leaders[token_of(KEYS[0].encode()) * len(router.leaders) >> 32]
            endpoint = leader if is_leader else leader % 3 + 1
            client._cluster.endpoints.current = client._cluster.endpoints.given[endpoint]
            nodes[0].rules["Pipeline"] = lose_request
            nodes[endpoint - 1].calls = []
            await client.put(KEYS[0], KEYS[0])
            assert ("Put" not in nodes[endpoint - 1].calls) == is_leader

    asyncio.run(main())


def test_routes_follow_new_leaders_and_addresses(proxy: Proxy, nodes: list[Proxy]) -> None:
    async def main() -> None:
        addresses, proxy.addresses = proxy.addresses, [""] * 3
        async with annulus.aio.connect(proxy.endpoint) as client:
            proxy.addresses = addresses
            await until_direct(client, proxy)
            assert (router := client._cluster._router)
            router.leaders[:] = [it % 3 + 1 for it in router.leaders]
            assert all(await asyncio.gather(*map(client.get, KEYS))) and "Get" in proxy.calls
            await until_direct(client, proxy)

    asyncio.run(main())


@pytest.mark.parametrize("has_shard_moved", [False, True])
def test_a_former_leader_loses_its_whole_group_at_once(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch, has_shard_moved: bool
) -> None:
    monkeypatch.setattr("annulus._discovery.Discovery._start", lambda discovery: None)

    async def main() -> None:
        async with routed(proxy) as client:
            assert (router := client._cluster._router)
            shard = token_of(KEYS[0].encode()) * 8 >> 32
            routes = router.table.shards
            group = [n for n, route in enumerate(routes) if route.group == routes[shard].group]
            former = router.leaders[shard] % 3 + 1
            router.leaders[:] = [former] * 8
            routes[shard].epoch -= has_shard_moved
            await client.get(KEYS[0])
            rerouted = [n for n, node in enumerate(router.leaders) if node != former]
            assert rerouted == ([shard] if has_shard_moved else group)

    asyncio.run(main())


@pytest.mark.parametrize("fault", ["refused", "silent", "other node", "other cluster"])
def test_calls_avoid_a_wrong_address(
    proxy: Proxy, nodes: list[Proxy], tmp_path: Path, caplog: pytest.LogCaptureFixture, fault: str
) -> None:
    caplog.set_level(logging.INFO, "annulus")
    with ExitStack() as stack:
        if fault == "other node":
            proxy.addresses.append(proxy.addresses.pop(0))
        elif fault == "other cluster":
            proxy.addresses = stack.enter_context(start(tmp_path, nodes=1)).endpoints * 3
        else:
            server = stack.enter_context(socket.socket())
            server.bind(("127.0.0.1", 0))
            if fault == "silent":
                server.listen()
            proxy.addresses = [f"127.0.0.1:{server.getsockname()[1]}"] * 3
        with annulus.connect(proxy.endpoint) as client, ThreadPoolExecutor(8) as threads:
            assert sorted(threads.map(client.incr, [f"avoid/{fault}"] * 20)) == list(range(1, 21))
            wait_until(lambda: "forwarding the calls for node" in caplog.text)
            assert client.incr(f"avoid/{fault}") == 21
    assert proxy.calls.count("Incr") >= 21 and "Pipeline" not in nodes[0].calls


def test_threads_are_routed_unless_the_client_is_forwarding(proxy: Proxy, nodes: list[Proxy]) -> None:
    with ThreadPoolExecutor(16) as threads:
        with annulus.connect(proxy.endpoint, forwarding=True) as client:
            assert all(threads.map(client.put, KEYS, KEYS)) and not nodes[0].calls
        with annulus.connect(proxy.endpoint) as client:
            wait_until(lambda: client.get(KEYS[0]) and "Pipeline" in nodes[0].calls)
            assert [it and it.value.decode() for it in threads.map(client.get, KEYS)] == KEYS
