"""Calls avoid a slow node, and return to it. A proxy is slow by advancing the client's clock."""

import time
from collections.abc import Callable, Iterator

import pytest
from annulus._stalls import Stalls
from cluster import PATIENCE, Cluster, Forward, Proxy, first, lose_reply, lose_request, proxy_to, wait_until

import annulus

READS: dict[str, Callable[[annulus.Client], object]] = {
    "Get": lambda client: client.get("slow", consistency="any"),
    "MultiGet": lambda client: client.multi_get(["slow"]),
    "Scan": lambda client: list(client.scan("{slow}", consistency="any")),
}


class Clock:
    def __init__(self) -> None:
        self.time = time.monotonic()

    def stall(self, forward: Forward) -> bytes:
        self.time += 0.5
        return forward()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr("annulus._discovery.Discovery._start", lambda discovery: None)
    for module in "_cluster", "_endpoints":
        monkeypatch.setattr(f"annulus.{module}.now", lambda: clock.time)
    return clock


@pytest.fixture
def slow(cluster: Cluster) -> Iterator[Proxy]:
    with proxy_to(cluster.endpoints[0]) as proxy:
        proxy.addresses = [proxy.endpoint]
        yield proxy


def is_direct(client: annulus.Client) -> bool:
    READS["Get"](client)
    assert (router := client._inner._cluster._router)
    return 1 in router._links and router._links[1].is_up


@pytest.mark.parametrize("method", READS)
def test_reads_avoid_a_slow_node_until_it_recovers(
    cluster: Cluster, slow: Proxy, clock: Clock, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    read = READS[method]
    with annulus.connect([slow.endpoint, cluster.endpoints[1]], timeout=PATIENCE) as client:
        wait_until(lambda: is_direct(client))
        slow.calls.clear()
        slow.rules[method] = clock.stall
        for _ in range(10):
            read(client)
        assert slow.calls == [method]

        slow.rules.clear()
        clock.time += 30
        monkeypatch.setattr("annulus._router.now", lambda: time.monotonic() + 30)
        read(client)
        assert slow.calls == [method] * 2


def test_a_long_scan_does_not_divert_lookups(cluster: Cluster, slow: Proxy, clock: Clock) -> None:
    with annulus.connect([slow.endpoint, cluster.endpoints[1]], timeout=PATIENCE, forwarding=True) as client:
        slow.rules["Scan"] = clock.stall
        READS["Scan"](client)
        READS["MultiGet"](client)
        assert slow.calls[-2:] == ["Scan", "MultiGet"]


def test_a_slow_endpoint_is_preferred_to_a_failed_one(cluster: Cluster, slow: Proxy, clock: Clock) -> None:
    with proxy_to(cluster.endpoints[1]) as broken, annulus.connect([slow.endpoint, broken.endpoint]) as client:
        broken.calls.clear()
        slow.rules["MultiGet"] = clock.stall
        broken.rules["MultiGet"] = lose_request
        for _ in range(5):
            assert client.multi_get(["slow"]) == [None]
        assert broken.calls == ["MultiGet"]


def test_a_paused_endpoint_is_left_for_good(cluster: Cluster, slow: Proxy, clock: Clock) -> None:
    def time_out(forward: Forward) -> bytes:
        clock.time += 2
        raise ConnectionError

    with annulus.connect([slow.endpoint, cluster.endpoints[1]], timeout=PATIENCE) as client:
        wait_until(lambda: is_direct(client))
        slow.rules["Get"] = time_out
        READS["Get"](client)
        clock.time += 100
        client.multi_get(["slow"])
        assert "MultiGet" not in slow.calls


def test_writes_follow_to_a_measured_endpoint_and_apply_once(cluster: Cluster, slow: Proxy, clock: Clock) -> None:
    with (
        proxy_to(cluster.endpoints[1]) as other,
        annulus.connect([slow.endpoint, other.endpoint], timeout=PATIENCE, forwarding=True) as client,
    ):
        other.calls.clear()
        slow.rules["MultiGet"] = clock.stall
        client.multi_get(["slow"])
        assert client.incr("slow/count") == 1
        assert not other.calls

        for _ in range(8):
            client.multi_get(["slow"])
        other.rules["Incr"] = first(lose_reply)
        assert client.incr("slow/count") == 2
        assert other.calls.count("Incr") == 1
        assert slow.calls.count("Incr") == 2


def test_scans_that_are_long_everywhere_are_not_stalled() -> None:
    stalls = Stalls()
    for _ in range(8):
        stalls.record("b", "Kv/Scan", 0, 1, is_served=True)
    stalls.record("b", "Kv/Get", 1, 1.001, is_served=True)
    for second in range(2, 30):
        stalls.record("a", "Kv/Scan", second, second + 1, is_served=True)
    assert not stalls.is_slower("a", "b", 30)
    stalls.record("a", "Kv/Scan", 40, 41, is_served=True)
    assert stalls.is_slower("a", "b", 41), "an old average must be measured again"


def test_a_slow_connect_does_not_rule_out_an_address() -> None:
    stalls = Stalls()
    stalls.record("a", "Kv/Get", 0, 0.001, is_served=True)
    stalls.record("b", "Kv/Get", 0, 0.15, is_served=True)
    for second in range(1, 5):
        stalls.record("a", "Kv/Get", second, second + 0.25, is_served=True)
    assert stalls.is_slower("a", "b", 5)


def test_a_pause_counts_once_and_sends_no_calls_to_another_region() -> None:
    stalls = Stalls()
    for address, took in [("own", 0.001), ("near", 0.002), ("far", 0.08)] * 8:
        stalls.record(address, "Kv/Get", 0, took, is_served=True)
    for _ in range(100):
        stalls.record("own", "Kv/Get", 1, 2, is_served=True)
    assert stalls.is_slower("own", "near", 2)
    assert not stalls.is_slower("own", "far", 2)
    assert not stalls.is_slower("own", "near", 32)
