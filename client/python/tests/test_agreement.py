"""Endpoints that lead to different clusters, and names that are slow to look up."""

import asyncio
import socket
import threading
import time
from collections.abc import Callable, Iterator

import grpc
import pytest
from annulus._agreement import Poll
from annulus._runtime import Threads, Work, now
from cluster import PATIENCE, Cluster, Forward, Proxy, proxy_to, start, wait_until

import annulus
from annulus import _pb as pb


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


class SlowName:
    """A name of the cluster. It resolves once `resolved` is set, and its node replies `latency_s` later."""

    def __init__(self, proxy: Proxy) -> None:
        self.address = proxy.endpoint.replace("127.0.0.1", "localhost")
        self.resolved = threading.Event()
        self.latency_s = 0.0

    def look_up(self, *_: object) -> list[object]:
        self.resolved.wait(PATIENCE)
        return []

    def reply(self, forward: Forward) -> bytes:
        self.resolved.wait(PATIENCE)
        time.sleep(self.latency_s)
        return forward()


@pytest.fixture
def slow(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowName]:
    name = SlowName(proxy)
    monkeypatch.setattr(socket, "getaddrinfo", name.look_up)
    proxy.rules["Get"] = name.reply
    yield name
    name.resolved.set()


@pytest.fixture
def stale(foreign: str) -> Iterator[str]:
    """An address that leads to the foreign cluster, which does not advertise it."""
    with proxy_to(foreign) as proxy:
        yield proxy.endpoint


def refuse_threads(monkeypatch: pytest.MonkeyPatch, *functions: str) -> None:
    """Refuses a thread to the work that these functions define."""
    start_thread = Threads.start

    def start_or_refuse(runtime: Threads, work: Work, ended: Callable[[], None]) -> None:
        if any(name in repr(work) for name in functions):
            raise RuntimeError("can't start new thread")
        start_thread(runtime, work, ended)

    monkeypatch.setattr(Threads, "start", start_or_refuse)


def assert_both_clients_refuse(endpoints: list[str], problem: str) -> None:
    async def connect_async() -> None:
        await annulus.aio.connect(endpoints, timeout=2)

    with pytest.raises(annulus.Unavailable, match=problem):
        annulus.connect(endpoints, timeout=2)
    with pytest.raises(annulus.Unavailable, match=problem):
        asyncio.run(connect_async())


def test_a_single_answer_under_another_name_waits_for_slow_lookups(stale: str, slow: SlowName) -> None:
    threading.Timer(2, slow.resolved.set).start()
    with pytest.raises(annulus.Unavailable, match="different clusters"):
        annulus.connect([stale, slow.address], timeout=4)


def test_a_probe_that_times_out_does_not_show_that_a_slow_name_is_dead(
    stale: str, slow: SlowName, monkeypatch: pytest.MonkeyPatch
) -> None:
    # After a late first answer, the probe has as little time as this, and ends before the poll would look it up.
    ask = Poll._ask
    monkeypatch.setattr(Poll, "_ask", lambda poll, address, probe, _: ask(poll, address, probe, 0.1))
    with pytest.raises(annulus.Unavailable, match="other names are slow"):
        annulus.connect([stale, slow.address], timeout=2)


def resolve_before_the_deadline(monkeypatch: pytest.MonkeyPatch, slow: SlowName) -> None:
    contradiction = Poll.contradiction

    async def start_timer(poll: Poll, source: str, table: pb.RoutingTable) -> str | None:
        threading.Timer(poll._deadline - now() - 0.2, slow.resolved.set).start()
        return await contradiction(poll, source, table)

    monkeypatch.setattr(Poll, "contradiction", start_timer)
    slow.latency_s = 1


def test_a_name_that_resolves_just_before_the_deadline_is_not_dead(
    stale: str, slow: SlowName, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve_before_the_deadline(monkeypatch, slow)
    with pytest.raises(annulus.Unavailable, match="other names are slow"):
        annulus.connect([stale, slow.address], timeout=2)


def test_records_that_arrive_just_before_the_deadline_are_not_dead(
    stale: str, slow: SlowName, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = stale.replace("127.0.0.1", "localhost")

    async def resolve(*_: object) -> list[str]:
        slow.look_up()
        return [f"{name}#127.0.0.1", f"{slow.address}#127.0.0.1"]

    monkeypatch.setattr("annulus._agreement._resolve", resolve)
    resolve_before_the_deadline(monkeypatch, slow)
    with pytest.raises(annulus.Unavailable, match="other names are slow"):
        annulus.connect(name, timeout=2)


def test_a_single_answer_is_not_accepted_if_a_lookup_gets_no_thread(
    stale: str, slow: SlowName, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuse_threads(monkeypatch, "_look_up", "in_thread")
    assert_both_clients_refuse([stale, slow.address], "no thread can start")


@pytest.fixture
def longer_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Triples the poll's waits, which leaves a busy host enough time."""
    monkeypatch.setattr("annulus._agreement.SECOND_ANSWER_WAIT_S", 3.0)
    monkeypatch.setattr("annulus._agreement._OTHER_ANSWERS_WAIT_S", 0.75)


@pytest.mark.usefixtures("longer_waits")
def test_frozen_names_that_resolve_at_once_do_not_keep_a_client_out(stale: str, foreign: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        frozen = [f"localhost:{server.getsockname()[1]}" for server in (first, second)]
        # The first answer comes after two thirds of the timeout.
        with annulus.connect([*frozen, stale], timeout=6) as client:
            assert client._inner._cluster.id == cluster_id(foreign)


@pytest.mark.usefixtures("longer_waits")
def test_a_blocked_event_loop_does_not_make_an_endpoint_dead(proxy: Proxy, foreign: str) -> None:
    is_asked, is_unblocked = threading.Event(), threading.Event()

    def delay(forward: Forward) -> bytes:
        is_asked.set()
        is_unblocked.wait(PATIENCE)
        time.sleep(0.02)
        return forward()

    async def block_loop() -> None:
        await asyncio.to_thread(is_asked.wait, PATIENCE)
        await asyncio.sleep(0.3)
        time.sleep(3)
        is_unblocked.set()

    async def main() -> None:
        blocking = asyncio.create_task(block_loop())
        with pytest.raises(annulus.Unavailable, match="different clusters"):
            await annulus.aio.connect([foreign, proxy.endpoint], timeout=6)
        await blocking

    proxy.rules["Get"] = delay
    asyncio.run(main())


@pytest.mark.usefixtures("longer_waits")
def test_records_are_asked_even_if_the_first_answer_has_used_up_the_timeout(
    cluster: Cluster, stale: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, contradiction = stale.replace("127.0.0.1", "localhost"), Poll.contradiction

    async def resolve(*_: object) -> list[str]:
        return [f"{name}#127.0.0.1", f"{cluster.endpoints[0]}#127.0.0.1"]

    async def start_late(poll: Poll, source: str, table: pb.RoutingTable) -> str | None:
        await poll._has_records.wait(PATIENCE)
        # The long grace period leaves a busy host enough time.
        poll._deadline, poll._grace_s = now(), 12
        return await contradiction(poll, source, table)

    monkeypatch.setattr("annulus._agreement._resolve", resolve)
    monkeypatch.setattr(Poll, "contradiction", start_late)
    with pytest.raises(annulus.Unavailable, match="different clusters"):
        annulus.connect(name, timeout=2)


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
    with monkeypatch.context() as patch:
        refuse_threads(patch, "_find_records", "in_thread")
        assert_both_clients_refuse([own], "different clusters")
    records[1] = f"{cluster.endpoints[1]}#127.0.0.1"
    with annulus.connect(own, forwarding=True) as client:
        assert client._inner._cluster.endpoints.spares == []
