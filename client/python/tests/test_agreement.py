"""Endpoints that lead to different clusters, and names that are slow to look up."""

import asyncio
import socket
import threading
import time
from collections.abc import Callable, Iterator

import grpc
import pytest
from annulus._agreement import Poll
from annulus._runtime import Threads, Work
from cluster import PATIENCE, Cluster, Forward, Proxy, proxy_to, start, wait_until

import annulus


@pytest.fixture(scope="module")
def foreign(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with start(tmp_path_factory.mktemp("foreign"), nodes=1) as other:
        yield other.endpoints[0]


def cluster_id(endpoint: str) -> bytes:
    with annulus.connect(endpoint) as client:
        return client._inner._cluster.id


def test_endpoints_of_two_clusters_are_refused_in_any_order(cluster: Cluster, foreign: str) -> None:
    own = cluster.endpoints[0]

    async def connect_async(endpoints: list[str]) -> None:
        await annulus.aio.connect(endpoints, timeout=2)

    for endpoints in [foreign, own], [own, foreign]:
        with pytest.raises(annulus.Unavailable) as blocking:
            annulus.connect(endpoints, timeout=2)
        with pytest.raises(annulus.Unavailable) as asynchronous:
            asyncio.run(connect_async(endpoints))
        for endpoint in endpoints:
            claim = f"{endpoint} is in cluster {cluster_id(endpoint).hex()}"
            assert claim in str(blocking.value) and claim in str(asynchronous.value)


def test_a_fast_answer_of_another_cluster_waits_for_a_slow_endpoint(proxy: Proxy, foreign: str) -> None:
    def delay(forward: Forward) -> bytes:
        time.sleep(0.3)
        return forward()

    proxy.rules["Get"] = delay
    with pytest.raises(annulus.Unavailable, match="different clusters"):
        annulus.connect([foreign, proxy.endpoint], timeout=2)


def test_a_single_answer_under_another_name_waits_for_slow_lookups(
    proxy: Proxy, foreign: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolved, is_hanging = threading.Event(), True

    def look_up(*_: object) -> list[object]:
        if is_hanging:
            resolved.wait(PATIENCE)
        time.sleep(1)
        resolved.set()
        return []

    def delay(forward: Forward) -> bytes:
        resolved.wait(PATIENCE)
        return forward()

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    proxy.rules["Get"] = delay
    slow = proxy.endpoint.replace("127.0.0.1", "localhost")
    with proxy_to(foreign) as stale:
        with monkeypatch.context() as patch, pytest.raises(annulus.Unavailable, match="other names are slow"):
            # gRPC's timer may end the probe just before the client's own deadline.
            ask = Poll._ask
            patch.setattr(Poll, "_ask", lambda poll, address, probe, limit: ask(poll, address, probe, limit - 0.1))
            annulus.connect([stale.endpoint, slow], timeout=2)
        is_hanging = False
        with pytest.raises(annulus.Unavailable, match="different clusters"):
            annulus.connect([stale.endpoint, slow], timeout=4)


def test_a_late_single_answer_is_not_accepted_when_a_slow_name_times_out(
    proxy: Proxy, foreign: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    finished = threading.Event()

    def look_up(*_: object) -> list[object]:
        finished.wait(PATIENCE)
        return []

    def delay(forward: Forward) -> bytes:
        finished.wait(PATIENCE)
        return forward()

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    proxy.rules["Get"] = delay
    # After a late first answer, the probe has as little time as this, and ends before the poll would look it up.
    ask = Poll._ask
    monkeypatch.setattr(Poll, "_ask", lambda poll, address, probe, _: ask(poll, address, probe, 0.1))
    try:
        with proxy_to(foreign) as stale, pytest.raises(annulus.Unavailable, match="other names are slow"):
            annulus.connect([stale.endpoint, proxy.endpoint.replace("127.0.0.1", "localhost")], timeout=2)
    finally:
        finished.set()


def test_a_single_answer_is_not_accepted_if_a_lookup_gets_no_thread(
    proxy: Proxy, foreign: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    finished, start_thread = threading.Event(), Threads.start

    def delay(forward: Forward) -> bytes:
        finished.wait(PATIENCE)
        return forward()

    def refuse_lookups(runtime: Threads, work: Work, ended: Callable[[], None]) -> None:
        if any(name in repr(work) for name in ("_look_up", "in_thread")):
            raise RuntimeError("can't start new thread")
        start_thread(runtime, work, ended)

    async def connect_async(endpoints: list[str]) -> None:
        await annulus.aio.connect(endpoints, timeout=2)

    proxy.rules["Get"] = delay
    monkeypatch.setattr(Threads, "start", refuse_lookups)
    try:
        with proxy_to(foreign) as stale:
            endpoints = [stale.endpoint, proxy.endpoint.replace("127.0.0.1", "localhost")]
            with pytest.raises(annulus.Unavailable, match="other names are slow"):
                annulus.connect(endpoints, timeout=2)
            with pytest.raises(annulus.Unavailable, match="other names are slow"):
                asyncio.run(connect_async(endpoints))
    finally:
        finished.set()


def test_refused_credentials_contradict_one_answer_but_not_two(cluster: Cluster, proxy: Proxy) -> None:
    class Refusal(grpc.RpcError):
        def code(self) -> grpc.StatusCode:
            return grpc.StatusCode.UNAUTHENTICATED

        def details(self) -> str:
            return "unknown user"

        def trailing_metadata(self) -> tuple[()]:
            return ()

    def refuse(forward: Forward) -> bytes:
        raise Refusal

    proxy.rules["Get"] = refuse
    with pytest.raises(annulus.Unavailable, match=f"{proxy.endpoint} refuses the credentials"):
        annulus.connect([cluster.endpoints[0], proxy.endpoint], timeout=2)
    with annulus.connect([*cluster.endpoints[:2], proxy.endpoint]) as client:
        assert client.get("refused") is None


def test_a_client_connects_once_the_record_is_corrected(cluster: Cluster, foreign: str) -> None:
    with proxy_to(foreign) as stale, grpc.insecure_channel(cluster.endpoints[0]) as corrected:
        first_peers: list[str] = []

        def correct_after_the_reply(forward: Forward) -> bytes:
            reply = forward()
            first_peers.append(stale.peers["Get"])
            stale._channel = corrected
            return reply

        stale.rules["Get"] = correct_after_the_reply
        with annulus.connect([stale.endpoint, cluster.endpoints[1]], timeout=PATIENCE) as client:
            assert client._inner._cluster.id == cluster_id(cluster.endpoints[1])
        assert first_peers[0] != first_peers[1], "only a new connection follows a DNS record"


def test_a_silent_endpoint_delays_a_client_only_briefly(cluster: Cluster) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoints = [cluster.endpoints[0], f"127.0.0.1:{silent.getsockname()[1]}"]
        threads, started = set(threading.enumerate()), time.monotonic()
        with annulus.connect(endpoints, timeout=PATIENCE, forwarding=True):
            assert time.monotonic() - started < 10
            wait_until(lambda: not any(it.name == "annulus" for it in set(threading.enumerate()) - threads))
            assert time.monotonic() - started < 20, "the probe of the silent endpoint was left running"


def test_a_running_client_drops_its_connection_to_another_cluster(proxy: Proxy, foreign: str) -> None:
    with annulus.connect(proxy.endpoint, forwarding=True) as client, grpc.insecure_channel(foreign) as to_foreign:
        own, proxy._channel = proxy._channel, to_foreign
        with pytest.raises(annulus.WrongCluster):
            client.get("dropped")
        refused_peer = proxy.peers["Get"]
        proxy._channel = own
        assert client.get("dropped") is None
        assert proxy.peers["Get"] != refused_peer


def test_a_name_whose_probe_timed_out_gets_more_time(
    cluster: Cluster, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    def delay(forward: Forward) -> bytes:
        time.sleep(0.4)
        return forward()

    monkeypatch.setattr("annulus._router._PROBE_TIMEOUT_S", 0.2)
    proxy.rules["Get"] = delay
    name = proxy.endpoint.replace("127.0.0.1", "localhost")
    monkeypatch.setattr("annulus._channel.TEST_ENDPOINTS", {name, *cluster.endpoints})

    async def main() -> None:
        async with annulus.aio.connect(cluster.endpoints[0]) as client:
            router = client._cluster._router
            assert router
            with pytest.raises(grpc.RpcError):
                await router.routes_at(name, ())
            table, _ = await router.routes_at(name, ())
            assert table.cluster_id == client._cluster.id

    asyncio.run(main())


def test_the_records_of_a_name_are_compared_and_then_forgotten(
    cluster: Cluster, foreign: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = cluster.endpoints[0].replace("127.0.0.1", "localhost")
    # Records share their port in DNS, but need not here.
    records = [f"{own}#127.0.0.1", f"{foreign}#127.0.0.1"]

    async def resolve(*_: object) -> list[str]:
        return records.copy()

    monkeypatch.setattr("annulus._agreement._resolve", resolve)
    with pytest.raises(annulus.Unavailable, match="different clusters"):
        annulus.connect(own, timeout=2)
    records[1] = f"{cluster.endpoints[1]}#127.0.0.1"
    with annulus.connect(own, forwarding=True) as client:
        assert client._inner._cluster.endpoints.spares == []
