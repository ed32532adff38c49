"""The data calls and their errors."""

import math
import random
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
from annulus._keys import Keys
from cluster import Cluster, Forward, Proxy, first, wait_until

import annulus
from annulus import Client, Delete, Exists, Expect, Put
from annulus import _pb as pb


def test_single_keys(client: Client) -> None:
    assert client.get("één") is None
    version = client.put("één", "secret", ttl=100)
    entry = client.get("één".encode())
    assert entry and (entry.key, entry.value, entry.version) == ("één".encode(), b"secret", version)
    assert entry.expires_in and 50 < entry.expires_in < 101 and "secret" not in repr(entry)

    for expected in [None, version + 1]:
        with pytest.raises(annulus.PreconditionFailed) as failed:
            client.cas("één", b"", version=expected)
        assert failed.value.version == version
    newer = client.cas("één", bytearray(b"\xff\0"), version=version)
    modes: list[annulus.Consistency] = ["linearizable", "strict", "any", annulus.Bounded(5)]
    for mode in modes:
        wait_until(lambda: (it := client.get("één", consistency=mode)) and it.value == b"\xff\0")  # noqa: B023
    with pytest.raises(annulus.PreconditionFailed):
        client.delete("één", version=version)
    client.delete("één", version=newer)
    with pytest.raises(annulus.PreconditionFailed) as failed:
        client.cas("één", b"", version=newer)
    assert failed.value.version is None


def test_cp_and_ap_name_the_linearizable_and_any_replica_modes(client: Client) -> None:
    client.put("cap", b"v")
    entry = client.get("cap", consistency="cp")
    assert entry and entry.value == b"v"
    wait_until(lambda: client.get("cap", consistency="ap"))
    keys = Keys(Mock(), Mock())
    assert keys._header("cp") == keys._header("linearizable") != keys._header("ap") == keys._header("any")
    assert keys._header("CP") == keys._header("cp") != keys._header("AP") == keys._header("ap")


def test_counters_sequences_and_batches(client: Client) -> None:
    assert [client.incr("n"), client.incr("n", -3, ttl=100)] == [1, -2]
    assert (entry := client.get("n")) and entry.expires_in
    with pytest.raises(annulus.OutOfBounds) as refused:
        client.incr("n", 3, max=0)
    assert refused.value.value == -2
    assert [client.append("{q}/", "a"), client.append("{q}/", "b")] == [1, 2]
    with pytest.raises(annulus.NotANumber):
        client.incr(f"{{q}}/{2:020}")

    version = client.batch([Expect("{b}1", None), Put("{b}1", "x"), Put("{b}2", "y", ttl=100)])
    for guard in Expect("{b}1", None), Expect("{b}1", version + 1), Exists("{b}3"), Expect("{b}3", 0):
        with pytest.raises(annulus.PreconditionFailed):
            client.batch([guard, Delete("{b}2")])
    client.batch([Expect("{b}1", version), Exists("{b}2"), Delete("{b}1")])
    assert [(it.key, it.version, bool(it.expires_in)) for it in client.scan("{b}")] == [(b"{b}2", version, True)]


def test_reads_of_many_keys_span_several_replies(client: Client) -> None:
    values = {f"many/{{{n % 6}}}/{n:04}".encode(): bytes([n % 256]) * (1 << 20 if n < 6 else 3) for n in range(1200)}
    for tag in range(6):
        client.batch(Put(key, value) for key, value in list(values.items())[tag::6])
    asked = [*values, b"absent", *list(values)[-2:]]
    assert [it and it.value for it in client.multi_get(asked)] == [values.get(key) for key in asked]
    assert client.multi_get([]) == []

    keys = sorted(values)
    assert [(it.key, it.value) for it in client.scan("many/")] == sorted(values.items())
    assert [it.key for it in client.scan("many/", limit=900)] == keys[:900]
    assert [it.key for it in client.scan(start=keys[3], end=keys[6], reverse=True, keys_only=True)] == keys[5:2:-1]
    assert sorted(it.key for it in client.scan("many/", unordered=True, keys_only=True)) == keys
    assert [it.is_prefix for it in client.scan("many/", delimiter="/")] == [True] * 6
    assert list(client.scan("many/", limit=0)) == []
    assert client.delete_range("many/", start=keys[100]) == 1100
    assert client.count("many/") == 100


def test_multi_get_asks_again_for_keys_that_failed(proxy: Proxy, proxied: Client) -> None:
    def fail_second_key(forward: Forward) -> bytes:
        reply = pb.MultiGetReply.FromString(forward())
        reply.results[1], reply.places[1] = pb.KEY_RESULT_FAILED, 0
        reply.errors.add(may_have_applied=pb.MAY_HAVE_APPLIED_NO, no_quorum=pb.Plain())
        return reply.SerializeToString()

    proxied.put("failed", "x")
    proxy.rules["MultiGet"] = first(fail_second_key)
    assert [it and it.value for it in proxied.multi_get(["absent", "failed"])] == [None, b"x"]
    assert proxy.calls.count("MultiGet") == 2


def test_a_session_reads_its_own_writes_at_every_node(cluster: Cluster, client: Client) -> None:
    session = client.session()
    for endpoint in cluster.endpoints:
        with annulus.connect(endpoint) as other:
            for _ in range(4):
                version = session.put("session", "x")
                assert (entry := other.session(session.token).get("session")) and entry.version == version
            before = session.token
            assert session.delete_range("session") == 1 and session.token != before
            assert other.session(session.token).count("session") == 0


def test_damaged_session_tokens_are_rejected(client: Client) -> None:
    session = client.session()
    session.put("damaged", "x")
    rng = random.Random(1)
    for _ in range(500):
        token = bytearray(session.token)
        token[rng.randrange(len(token))] ^= rng.randrange(1, 256)
        for damaged in bytes(token), session.token[: rng.randrange(len(token))]:
            with pytest.raises(annulus.BadRequest):
                client.session(damaged)


def test_values_are_checked_on_arrival(proxy: Proxy, proxied: Client) -> None:
    proxied.put("{crc}", "intact")
    for method in ["Get", "MultiGet", "Scan"]:
        proxy.rules[method] = lambda forward: forward().replace(b"intact", b"broken")
    for read in (
        lambda: proxied.get("{crc}"),
        lambda: proxied.multi_get(["{crc}"]),
        lambda: list(proxied.scan("{crc}")),
    ):
        with pytest.raises(annulus.ChecksumMismatch):
            read()


def test_bad_arguments_name_their_field(client: Client) -> None:
    calls: list[tuple[str, Callable[[], object]]] = [
        ("key", lambda: client.put("", "x")),
        ("value", lambda: client.put("k", bytes(2 << 20))),
        ("value", lambda: client.put("k", bytes(20 << 20))),
        ("ttl", lambda: client.put("k", "x", ttl=0)),
        ("ttl", lambda: client.put("k", "x", ttl=math.nan)),
        ("lease", lambda: client.put("k", "x", lease="")),
        ("timeout", lambda: client.get("k", timeout=-1)),
        ("consistency", lambda: client.get("k", consistency="session")),
        ("all", lambda: client.delete_range("")),
        ("items", lambda: client.batch([])),
        ("key", lambda: client.lock("a{b")),
        ("position", lambda: client.watch("k", position="nonsense")),
        ("endpoints", lambda: annulus.connect("")),
        ("endpoints", lambda: annulus.connect("http://localhost")),
    ]
    for field, call in calls:
        with pytest.raises(annulus.BadRequest) as refused:
            call()
        assert refused.value.field == field
    with pytest.raises(TypeError, match="value must be str or bytes"):
        client.put("k", 5)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="not a single key"):
        client.multi_get("key")


def test_connecting_skips_dead_endpoints(cluster: Cluster) -> None:
    # No node uses this port of its ten.
    dead = f"127.0.0.1:{cluster.base + 5}"
    with pytest.raises(annulus.Unavailable, match=dead):
        annulus.connect(dead, timeout=0.3)
    with annulus.connect(f"{dead}, {cluster.endpoints[1]}") as client:
        assert client.get("absent") is None
    with pytest.raises(annulus.Closed):
        client.put("k", "x")


def test_a_program_can_use_its_own_stubs_beside_the_package(tmp_path: Path) -> None:
    (tmp_path / "annulus/v1").mkdir(parents=True)
    (tmp_path / "annulus/v1/kv_pb2.py").touch()
    subprocess.run(
        [sys.executable, "-c", "from annulus import connect; import annulus.v1.kv_pb2"], cwd=tmp_path, check=True
    )
