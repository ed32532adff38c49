"""Checks deploy/haproxy.cfg with stock gRPC stubs.

`plain` and `tls` check that it avoids a node that is cut off, and keeps serving `any` reads without a majority.
`restarts` and `moves` call it through quick rolling restarts, after which the nodes have the same or new addresses.

Needs Linux, haproxy, ip, unshare, and the Python packages grpcio and grpcio-tools.
"""

import argparse
import os
import re
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any

import grpc
from partitions.relays import Relays
from support import ROOT
from support.balancer import TIMEOUT_S, BalancedCluster, Watcher, create, run, start_haproxy, wait_for
from support.clients import generate_stubs, stubs
from support.network import reserve_ports
from support.nodes import CLIENT, PEER, RELAY, node_port, start_command, tls_flags
from support.private_network import private_part
from support.processes import serve, spawn
from support.rolling import RollingCluster, assert_served, call_while_rolling, node_name
from support.script import parse_options, require, run_parts

NODES = (1, 2, 3)
CERTS = "cluster/certs"
KEYS = [b"key/%d" % number for number in range(12)]
# The encoded replies of grpc.health.v1.
SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"


class Nodes(Relays):
    """Three nodes whose links can be cut, on the ports of a dev cluster."""

    def __init__(self, cluster: BalancedCluster, stack: ExitStack) -> None:
        super().__init__()
        self.cluster, self.stack = cluster, stack
        for node in NODES:
            self.listen(node, self.port(node, RELAY), self.port(node, PEER), stack)
            self.start(node)

    def port(self, node: int, kind: int = CLIENT) -> int:
        return node_port(self.cluster.port, node, kind)

    def start(self, node: int) -> None:
        join = [self.port(peer, RELAY) for peer in NODES]
        flags = f"--peer-advertise 127.0.0.1:{self.port(node, RELAY)} {tls_flags(CERTS) if self.cluster.tls else ''}"
        args = start_command(self.cluster.annulus, node, f"node{node}", self.port(node), join, flags)
        self.pids[node] = spawn(f"node{node}", args, self.stack, stop=signal.SIGTERM).pid

    def watch_health(self, node: int, name: bytes) -> Iterator[bytes]:
        """The status of a gRPC health name and each change of it, read without credentials."""
        address, options = f"127.0.0.1:{self.port(node)}", [("grpc.enable_http_proxy", 0)]
        if self.cluster.tls:
            channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(Path("ca.pem").read_bytes()), options)
        else:
            channel = grpc.insecure_channel(address, options)
        watch = self.stack.enter_context(channel).unary_stream("/grpc.health.v1.Health/Watch")
        statuses = watch(b"\x0a" + bytes([len(name)]) + name, timeout=TIMEOUT_S)
        return (status for status, _ in groupby(statuses))


def changes() -> list[tuple[str, str]]:
    """Each server that HAProxy has marked UP or DOWN, in order."""
    return re.findall(r"Server annulus/(\w+) is (?:going )?(UP|DOWN)", Path("haproxy.log").read_text())


def rotation() -> list[int]:
    states = dict(changes())
    return [node for node in NODES if states.get(f"node{node}") != "DOWN"]


def within(limit_s: int, started: float, what: str, condition: Callable[[], bool]) -> None:
    wait_for(what, condition)
    elapsed_s = time.monotonic() - started
    assert elapsed_s <= limit_s, f"{what} after {elapsed_s:.1f} s, but the limit is {limit_s} s"
    print(f"ok: {what} after {elapsed_s:.1f} s")


def connect(nodes: Nodes) -> list[Any]:
    """Three established connections. Round robin ties one to each server."""
    channels = [nodes.stack.enter_context(nodes.cluster.channel()) for _ in NODES]
    for channel in channels:
        grpc.channel_ready_future(channel).result(TIMEOUT_S)
    return [stubs("kv_pb2_grpc").KvStub(channel) for channel in channels]


def can_write(clients: list[Any]) -> bool:
    return all(create(client, key) for client in clients for key in KEYS)


def can_read_any(clients: list[Any]) -> bool:
    requests = [stubs("kv_pb2").GetRequest(header={"consistency": "CONSISTENCY_ANY"}, key=key) for key in KEYS]
    try:
        return all(client.Get(request, timeout=1).value == b"v" for client in clients for request in requests)
    except grpc.RpcError:
        return False


def check_init(nodes: Nodes) -> None:
    cluster = nodes.cluster
    wait_for("running nodes", lambda: [cluster.probe(node, "/readyz?serving") for node in NODES], [503] * 3)
    health = nodes.watch_health(1, b"serving")
    assert next(health) == NOT_SERVING
    endpoints = ",".join(f"127.0.0.1:{nodes.port(node)}" for node in NODES)
    auth = f"--auth --ca ca.pem --cert {CERTS}/admin.pem --key {CERTS}/admin.key" if cluster.tls else ""
    run(cluster.annulus, *f"init --endpoints {endpoints} --shards 8 {auth}".split())
    assert next(health) == SERVING
    print("ok: a node passes the serving check only after `init`")


def check_cut_off_node(nodes: Nodes) -> None:
    cluster = nodes.cluster
    clients = connect(nodes)
    wait_for("the first writes", lambda: can_write(clients))
    watchers = [Watcher(nodes.stack.enter_context(cluster.channel())) for _ in NODES]
    health = nodes.watch_health(3, b"serving")
    assert next(health) == SERVING

    nodes.cut(3, 1, 2)
    started = time.monotonic()
    within(5, started, "a cut-off node fails the serving check", lambda: next(health) == NOT_SERVING)
    within(8, started, "HAProxy drops it", lambda: 3 not in rotation())
    within(15, started, "established connections write again", lambda: can_write(clients))
    assert create(clients[0], b"watched/key")
    for watcher in watchers:
        assert watcher.take(1) == [b"watched/key"]
    assert cluster.probe(3, "/readyz") == 200
    for name in (b"", b"annulus.v1.Kv"):
        assert next(nodes.watch_health(3, name)) == SERVING, name
    assert changes() == [("node3", "DOWN")], changes()
    print("ok: watches resume, the node stays ready, and the failover drops no other node")


def check_fallback_ends(nodes: Nodes) -> None:
    nodes.cut(1, 2)
    wait_for("the fallback", rotation, [])
    clients = connect(nodes)
    assert can_read_any(clients)
    nodes.heal()
    nodes.cut(3, 1, 2)
    wait_for("the majority", rotation, [1, 2])
    wait_for("writes on the fallback's connections", lambda: can_write(clients))
    print("ok: the fallback serves reads while all nodes are cut off, and clients leave it once a majority is back")
    nodes.heal()
    wait_for("the return of the last node", rotation, list(NODES))


def check_broken_link(nodes: Nodes) -> None:
    clients = connect(nodes)
    nodes.cut(1, 2)

    def is_repaired() -> bool:
        return can_write(clients) and rotation() == list(NODES)

    within(15, time.monotonic(), "all nodes serve despite a broken link", is_repaired)
    nodes.heal()


def check_lone_survivor(nodes: Nodes) -> None:
    clients = connect(nodes)
    for node in (2, 3):
        os.kill(nodes.pids.pop(node), signal.SIGKILL)
    within(8, time.monotonic(), "a lone survivor serves `any` reads", lambda: not rotation() and can_read_any(clients))
    assert can_read_any(connect(nodes))
    nodes.start(2)
    wait_for("the majority", rotation, [1, 2])


def check_stop(nodes: Nodes) -> None:
    health = nodes.watch_health(1, b"serving")
    assert next(health) == SERVING
    os.kill(nodes.pids[1], signal.SIGTERM)
    assert next(health) == NOT_SERVING
    print("ok: a stopping node fails the serving check")


def check_failures(options: argparse.Namespace, stack: ExitStack, tls: bool) -> None:
    cluster = BalancedCluster(options.annulus, reserve_ports(stack, 3), tls)
    if cluster.tls:
        run(cluster.annulus, "certs", "dev", "--dir", CERTS)
        shutil.copy(f"{CERTS}/ca.pem", ".")
    nodes = Nodes(cluster, stack)
    check_init(nodes)
    start_haproxy(cluster, stack)
    check_cut_off_node(nodes)
    check_fallback_ends(nodes)
    check_broken_link(nodes)
    check_lone_survivor(nodes)
    check_stop(nodes)


def serve_haproxy(config: str, stack: ExitStack) -> Any:
    """Starts HAProxy in a private network, and returns a client."""
    Path("haproxy.cfg").write_text(config)

    def can_connect() -> bool:
        with new_channel() as channel:
            return create(stubs("kv_pb2_grpc").KvStub(channel), b"key")

    serve("haproxy", ["haproxy", "-db", "-f", "haproxy.cfg"], can_connect, stack)
    return stubs("kv_pb2_grpc").KvStub(stack.enter_context(new_channel()))


def new_channel() -> grpc.Channel:
    options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
    return grpc.insecure_channel("127.0.0.1:7300", options)


def outcome(method: Any, request: Any) -> str:
    try:
        method(request, timeout=10)
    except grpc.RpcError as error:
        return f"{error.code().name}: {error.details()}"
    return "ok"


def check_rolling_restart(cluster: RollingCluster, kv: Any) -> None:
    messages = stubs("kv_pb2")
    get, increment = messages.GetRequest(key=b"count"), messages.IncrRequest(key=b"count", delta=1)
    calls = {"get": partial(outcome, kv.Get, get), "increment": partial(outcome, kv.Incr, increment)}
    results = call_while_rolling(cluster, calls)
    assert_served(results, int(kv.Get(get, timeout=10).value))
    print("ok: reads and increments pass through quick rolling restarts")


def check_unanswered_write(cluster: RollingCluster, kv: Any) -> None:
    """The gRPC libraries of Go, Java and Node.js repeat a call if its stream is reset with REFUSED_STREAM."""
    assert create(kv, b"key")
    for process in cluster.processes.values():
        process.send_signal(signal.SIGSTOP)
    failure = outcome(kv.Incr, stubs("kv_pb2").IncrRequest(key=b"unanswered", delta=1))
    assert failure.startswith("UNAVAILABLE") and "RST_STREAM" not in failure, failure
    print("ok: a write that a node has received but not answered is not reported as refused")


def check_restarts(options: argparse.Namespace, stack: ExitStack) -> None:
    cluster = RollingCluster(options.annulus, False, stack)
    kv = serve_haproxy((ROOT / "deploy/haproxy.cfg").read_text(), stack)
    check_rolling_restart(cluster, kv)
    check_unanswered_write(cluster, kv)


def check_moves(options: argparse.Namespace, stack: ExitStack) -> None:
    cluster = RollingCluster(options.annulus, True, stack)
    config = (ROOT / "deploy/haproxy.cfg").read_text()
    for node in NODES:
        config = config.replace(f"127.0.0.1:74{node - 1}", f"{node_name(node)}:740")
        config = config.replace(f"port 74{node - 1}", "port 740")
    kv = serve_haproxy(config, stack)
    check_rolling_restart(cluster, kv)

    wait_for("all nodes at their new addresses", rotation, list(NODES))
    before = changes()
    cluster.names.is_silent = True
    # By default, HAProxy drops an address after 30 s without an answer.
    until = time.monotonic() + 35
    while time.monotonic() < until:
        assert create(kv, b"key")
        time.sleep(0.5)
    assert changes() == before, changes()
    print("ok: the nodes stay in use while the name server is silent")


def main() -> None:
    parts = {"plain": partial(check_failures, tls=False), "tls": partial(check_failures, tls=True)}
    private = {"restarts": check_restarts, "moves": check_moves}
    parts |= {name: private_part(name, part) for name, part in private.items()}
    options = parse_options(argparse.ArgumentParser(description=__doc__), parts)
    require("haproxy", "ip", "unshare")
    generate_stubs(2 * TIMEOUT_S)
    run_parts(options)


if __name__ == "__main__":
    main()
