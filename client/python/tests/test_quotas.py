"""Writes under a prefix that has reached its quota."""

from collections.abc import Callable
from contextlib import suppress

import pytest
from cluster import Cluster, Forward, Proxy, first, wait_until

import annulus
from annulus import Client, Delete, Put

MESSAGE = 'prefix "full/" is full: it holds 3 keys, and its limit is 2'


def limit_prefix(cluster: Cluster, client: Client, prefix: str, message: str) -> None:
    """Sets a limit of two keys, and waits until the leader of the tag `{t}` refuses writes with `message`."""
    cluster.run("kvctl", "quota", "set", prefix, "--keys", "2", "--yes")

    def is_refused() -> bool:
        try:
            # This version never matches, so the probe adds no key.
            with suppress(annulus.PreconditionFailed):
                client.cas(prefix + "{t}probe", "", version=1)
        except annulus.BadRequest as error:
            return message in str(error)
        return False

    wait_until(is_refused)


def test_a_full_prefix_refuses_only_its_own_writes(cluster: Cluster, client: Client) -> None:
    for name in "abc":
        client.put("full/{t}" + name, "1")
    limit_prefix(cluster, client, "full/", MESSAGE)
    writes: list[Callable[[], object]] = [
        lambda: client.put("full/{t}a", "2"),
        lambda: client.incr("full/{t}a"),
        lambda: client.append("full/{t}/", "2"),
        lambda: client.batch([Put("full/{t}d", "2")]),
        lambda: client.txn([Delete("full/{t}a"), Put("full/{t}d", "2")]),
    ]
    for write in writes:
        with pytest.raises(annulus.BadRequest, match=MESSAGE) as refused:
            write()
        assert refused.value.field == "quota"
        client.put("full2/{t}", "neighbour")

    client.expire("full/{t}a", 3600)
    client.persist("full/{t}a")
    assert (entry := client.get("full/{t}a")) and entry.value == b"1"
    client.delete("full/{t}a")
    client.txn([Delete("full/{t}b")])
    assert client.count("full/") == 1
    cluster.run("kvctl", "quota", "remove", "full/", "--yes")


def test_a_retry_gets_its_result_although_the_prefix_has_filled(
    cluster: Cluster, client: Client, proxy: Proxy, proxied: Client
) -> None:
    client.put("filled/{t}other", "1")

    def fill_and_lose_reply(forward: Forward) -> bytes:
        forward()
        limit_prefix(cluster, client, "filled/", "is full")
        raise ConnectionError

    proxy.rules["Incr"] = first(fill_and_lose_reply)
    assert proxied.incr("filled/{t}counter", timeout=60) == 1
    cluster.run("kvctl", "quota", "remove", "filled/", "--yes")
