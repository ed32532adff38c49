"""Calls that a node refuses because it has more writes than it can finish."""

import asyncio
import time
from collections.abc import Callable
from typing import Any

import grpc
import pytest
from cluster import PATIENCE, Forward, Proxy, first, lose_request, wait_until

import annulus
from annulus import Client
from annulus import _pb as pb


def overloaded(retry_after_ms: int) -> pb.ErrorDetail:
    detail = pb.ErrorDetail(may_have_applied=pb.MAY_HAVE_APPLIED_NO, limit="write_queue", retry_after_ms=retry_after_ms)
    detail.overloaded.SetInParent()
    return detail


class Refusal(grpc.RpcError):
    def __init__(self, retry_after_ms: int) -> None:
        self._detail = overloaded(retry_after_ms)

    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.RESOURCE_EXHAUSTED

    def details(self) -> str:
        return "the write queue is full"

    def trailing_metadata(self) -> Any:
        return [("grpc-status-details-bin", self._detail.SerializeToString())]


def refuse(retry_after_ms: int) -> Callable[[Forward], bytes]:
    def rule(forward: Forward) -> bytes:
        raise Refusal(retry_after_ms)

    return rule


def test_a_write_waits_as_long_as_the_node_asks(proxy: Proxy, proxied: Client) -> None:
    proxy.rules["Incr"] = first(refuse(1_000))
    start = time.monotonic()
    assert proxied.incr("overload/waits", timeout=PATIENCE) == 1
    assert time.monotonic() - start >= 1 and proxy.calls.count("Incr") == 2


def test_a_write_without_time_to_wait_is_overloaded(proxy: Proxy, proxied: Client) -> None:
    proxy.rules["Put"] = refuse(1_000 * PATIENCE)
    with pytest.raises(annulus.Overloaded) as refused:
        proxied.put("overload/late", "", timeout=PATIENCE)
    assert (refused.value.limit, refused.value.retry_after) == ("write_queue", PATIENCE)
    assert proxy.calls.count("Put") == 1 and "OpStatus" not in proxy.calls


@pytest.mark.usefixtures("few_retries")
@pytest.mark.parametrize("method", ["Put", "OpenWriter"])
def test_a_refusal_explains_the_loss_of_the_last_attempt(proxy: Proxy, proxied: Client, method: str) -> None:
    rules = iter([refuse(20), refuse(20), lose_request])
    proxy.rules[method] = lambda forward: next(rules)(forward)
    with pytest.raises(annulus.Overloaded):
        proxied.put("overload/lost", "", timeout=PATIENCE)


def test_writes_that_wait_for_a_refused_writer_are_overloaded(proxy: Proxy) -> None:
    async def main() -> None:
        async with annulus.aio.connect(proxy.endpoint, forwarding=True, timeout=PATIENCE) as client:
            proxy.rules["OpenWriter"] = refuse(20)
            opening = asyncio.create_task(client.put("overload/opens", ""))
            await asyncio.to_thread(wait_until, lambda: proxy.calls.count("OpenWriter") > 1)
            with pytest.raises(annulus.Overloaded):
                await client.put("overload/opens", "", timeout=0.05)
            proxy.rules = {}
            await opening

    asyncio.run(main())


def test_a_refused_lock_is_overloaded(proxy: Proxy, proxied: Client) -> None:
    proxy.rules["Cas"] = refuse(1_000 * PATIENCE)
    with pytest.raises(annulus.Overloaded):
        proxied.lock("overload/lock", wait=PATIENCE / 2)


def test_keep_alives_have_their_own_connection_and_a_short_backoff(proxy: Proxy, proxied: Client) -> None:
    rules = [refuse(2_000)] * 3
    refused_at: list[float] = []

    def refuse_thrice(forward: Forward) -> bytes:
        refused_at.append(time.monotonic())
        return rules.pop()(forward) if rules else forward()

    proxy.rules["KeepAlive"] = refuse_thrice
    with proxied.lease(ttl=9) as lease:
        proxied.put("overload/leased", "", lease=lease.id)
        wait_until(lambda: len(refused_at) > 3)
        assert refused_at[3] - refused_at[0] < 2 and not lease.lost
    assert proxy.peers["KeepAlive"] != proxy.peers["Put"]


def test_the_keep_alive_after_a_slow_grant_avoids_the_connection_for_calls(proxy: Proxy, proxied: Client) -> None:
    peers: list[str] = []

    def note_peer(forward: Forward) -> bytes:
        peers.append(proxy.peers["KeepAlive"])
        return forward()

    proxy.rules = {"GrantLease": first(refuse(1_100)), "KeepAlive": note_peer}
    with proxied.lease(ttl=3):
        assert peers[0] != proxy.peers["GrantLease"]


def test_a_refused_waiter_does_not_blame_the_network(proxy: Proxy, caplog: pytest.LogCaptureFixture) -> None:
    proxy.rules["Cas"] = refuse(1_000 * PATIENCE)

    async def main() -> None:
        async with annulus.aio.connect(proxy.endpoint, forwarding=True, timeout=PATIENCE) as client:

            async def acquire() -> None:
                await client.lock("overload/waiter")

            waiter = asyncio.create_task(acquire())
            await asyncio.to_thread(wait_until, lambda: "keeps trying" in caplog.text)
            waiter.cancel()
            await asyncio.wait([waiter])

    asyncio.run(main())
    assert "is refused by the cluster" in caplog.text
