"""Writes whose requests or replies are lost (W3, W4)."""

import os
import pickle
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from annulus._errors import from_detail
from annulus._runtime import now, run
from annulus._types import token_of
from cluster import PATIENCE, Cluster, Forward, Proxy, first, lose_reply, lose_request, wait_until

import annulus
from annulus import Client
from annulus import _pb as pb


def close_writer(client: Client) -> None:
    """Ends the client's only writer behind its back, as an expiry would."""
    inner = client._inner
    (writer,) = inner._writers._writers.values()
    request = pb.CloseWriterRequest(token=writer.token, writer=writer.id)
    run(inner._cluster.call("Kv/CloseWriter", request, pb.CloseWriterReply, inner._cluster.retry(None)))


def test_tokens_match_the_documented_ones() -> None:
    assert [token_of(it) for it in [b"user:1", b"order:{user:1}:7", b"{}x"]] == [0xCBA8243F, 0xCBA8243F, 0x2F182ECA]


def test_a_retry_returns_the_original_result(proxy: Proxy, proxied: Client) -> None:
    proxy.rules["Incr"] = first(lose_reply)
    assert [proxied.incr("retried"), proxied.incr("retried")] == [1, 2]
    proxy.rules["Cas"] = first(lose_reply)
    with pytest.raises(annulus.PreconditionFailed):
        proxied.cas("retried", "x", version=None)
    assert proxy.calls.count("Incr") == 3 and "OpStatus" not in proxy.calls


def test_a_status_request_resolves_a_write_without_replies(proxy: Proxy, proxied: Client) -> None:
    proxied.incr("resolved")
    proxy.rules["Incr"] = lose_reply
    # The attempts use up the time, apart from the 2 s that the client keeps for the status request.
    assert proxied.incr("resolved", timeout=8) == 2


@pytest.mark.usefixtures("few_retries")
def test_a_status_request_cancels_a_delayed_write(proxy: Proxy, proxied: Client) -> None:
    proxied.incr("delayed")
    delayed: list[Forward] = []

    def delay(forward: Forward) -> bytes:
        delayed.append(forward)
        raise ConnectionError

    proxy.rules["Incr"] = delay
    with pytest.raises(annulus.Unavailable, match="not applied"):
        proxied.incr("delayed")
    with pytest.raises(Exception, match="FAILED_PRECONDITION"):
        delayed[0]()
    assert (entry := proxied.get("delayed")) and entry.value == b"1"


@pytest.mark.usefixtures("few_retries")
def test_an_unknown_outcome_can_be_looked_up_later(cluster: Cluster, proxy: Proxy, proxied: Client) -> None:
    proxied.incr("unknown")
    proxy.rules = {"Incr": lose_reply, "OpStatus": lose_request}
    with pytest.raises(annulus.OutcomeUnknown) as unknown:
        proxied.incr("unknown")
    op_id = pickle.loads(pickle.dumps(unknown.value)).op_id
    with pytest.raises(annulus.Unavailable, match="the write's outcome is still unknown"):
        proxied.op_status(op_id)
    proxy.rules = {}
    assert proxied.incr("unknown") == 3
    status = proxied.op_status(op_id)
    assert (status.state, status.value) == ("applied", 2)
    assert "applied" in cluster.run("kvctl", "op", "status", op_id)

    rng = random.Random(1)
    for at in range(len(op_id)):
        typo = op_id[:at] + rng.choice([it for it in ["", *"019af-+"] if it != op_id[at]]) + op_id[at + 1 :]
        with pytest.raises(annulus.BadRequest, match="still unknown") as refused:
            proxied.op_status(typo)
        assert refused.value.field == "op_id"


def test_an_expired_writer_is_replaced_only_if_no_attempt_is_in_doubt(proxy: Proxy, proxied: Client) -> None:
    proxied.incr("expired")
    close_writer(proxied)
    assert proxied.incr("expired") == 2

    def apply_and_expire(forward: Forward) -> bytes:
        forward()
        close_writer(proxied)
        raise ConnectionError

    proxy.rules["Incr"] = first(apply_and_expire)
    with pytest.raises(annulus.OutcomeUnknown):
        proxied.incr("expired")
    assert proxied.incr("expired") == 4


def test_an_idle_writer_is_replaced_before_it_can_be_evicted(
    proxy: Proxy, proxied: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxied.incr("evicted")
    close_writer(proxied)
    proxy.calls.clear()
    monkeypatch.setattr("annulus._writers.now", lambda: now() + 60)
    proxy.rules["Incr"] = first(lose_request)
    assert proxied.incr("evicted", timeout=2 * PATIENCE) == 2
    wait_until(lambda: "CloseWriter" in proxy.calls)


def test_an_error_names_the_limit() -> None:
    detail = pb.ErrorDetail(may_have_applied=pb.MAY_HAVE_APPLIED_NO, limit="leases", limit_message="8192 leases")
    detail.overloaded.SetInParent()
    error = from_detail(detail)
    assert isinstance(error, annulus.Overloaded) and (error.limit, str(error)) == ("leases", "8192 leases")


def test_a_multi_get_keeps_a_tag_in_one_request(proxy: Proxy, proxied: Client) -> None:
    sizes = []

    def measure(forward: Forward) -> bytes:
        sizes.append(len(pb.MultiGetReply.FromString(reply := forward()).results))
        return reply

    proxy.rules["MultiGet"] = measure
    assert proxied.multi_get([f"{{{tag}}}{n}" for n in range(600) for tag in "xy"]) == [None] * 1200
    assert sizes == [600, 600]


def test_later_writes_do_not_acknowledge_one_in_flight(proxy: Proxy, proxied: Client) -> None:
    applied, overtaken = threading.Event(), threading.Event()

    def hold_reply(forward: Forward) -> bytes:
        forward()
        applied.set()
        overtaken.wait(PATIENCE)
        raise ConnectionError

    proxy.rules["Incr"] = first(hold_reply)
    with ThreadPoolExecutor() as threads:
        slow = threads.submit(proxied.incr, "overtaken", timeout=PATIENCE)
        wait_until(applied.is_set)
        assert sorted(threads.map(proxied.incr, ["overtaken"] * 20)) == list(range(2, 22))
        overtaken.set()
        assert slow.result() == 1
    proxied.close()
    assert proxy.calls.count("OpenWriter") == proxy.calls.count("CloseWriter") == 1


def test_a_call_leaves_an_endpoint_that_hangs(cluster: Cluster, proxy: Proxy) -> None:
    done = threading.Event()

    def hang(forward: Forward) -> bytes:
        done.wait(PATIENCE)
        raise ConnectionError

    proxy.rules["Incr"] = hang
    with annulus.connect([proxy.endpoint, cluster.endpoints[1]], forwarding=True) as client:
        try:
            assert [client.incr("hung"), client.incr("hung")] == [1, 2]
        finally:
            done.set()
    assert proxy.calls.count("Incr") == 1


def test_a_forked_child_cannot_reuse_the_ids_of_its_parent(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch, pytest.raises(annulus.Closed, match="after the fork"):
        patch.setattr(os, "getpid", lambda: 0)
        client.incr("forked")
