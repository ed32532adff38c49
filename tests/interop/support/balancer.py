"""Runs deploy/haproxy.cfg in front of three nodes, and calls them through it. Needs `generate_stubs`."""

import re
import ssl
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

import grpc

from . import ROOT, processes
from .clients import stubs
from .nodes import HTTP, node_port
from .waiting import wait_until

TIMEOUT_S = 40
# The offsets of two spare ports in the first node's block.
HAPROXY, PROMETHEUS = 4, 5
run = partial(processes.run, timeout_s=2 * TIMEOUT_S)


@dataclass(frozen=True)
class BalancedCluster:
    """The nodes' ports start at `port`. TLS needs the certificates in cluster/certs, and a copy of the CA in ca.pem."""

    annulus: str
    port: int
    tls: bool

    def configure(self, source: Path, changes: dict[str, str]) -> None:
        """Copies a file, and selects its variant for TLS in the way that its comments describe."""
        text = source.read_text()
        if self.tls:
            text = re.sub(r"(?m)^( *)#TLS ", r"\1", text)
        for old, new in changes.items():
            assert old in text, f"{source} no longer has {old!r}"
            text = text.replace(old, new)
        Path(source.name).write_text(text)

    def probe(self, node: int, path: str) -> int:
        """The status of an HTTP request without credentials."""
        try:
            get(f"{'https' if self.tls else 'http'}://127.0.0.1:{node_port(self.port, node, HTTP)}{path}")
        except HTTPError as error:
            return error.code
        return 200

    def channel(self) -> grpc.Channel:
        """A new connection to HAProxy."""
        address = f"127.0.0.1:{self.port + HAPROXY}"
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        if not self.tls:
            return grpc.insecure_channel(address, options)
        files = (Path("cluster/certs", name).read_bytes() for name in ["ca.pem", "admin.key", "admin.pem"])
        return grpc.secure_channel(address, grpc.ssl_channel_credentials(*files), options)


def wait_for(what: str, actual: Callable[[], object], expected: object = True) -> None:
    """Waits for a value, and reports the last one after a timeout."""
    last: object = None

    def is_expected() -> bool:
        nonlocal last
        last = actual()
        return last == expected

    try:
        wait_until(what, is_expected, TIMEOUT_S, interval_s=0.1, ignoring=OSError)
    except TimeoutError as error:
        error.add_note(f"expected {expected!r}, got {last!r}")
        raise


def get(url: str, token: str = "") -> str:
    context = ssl.create_default_context(cafile="ca.pem") if url.startswith("https:") else None
    request = Request(url, headers={"Authorization": f"Bearer {token}"} if token else {})
    with build_opener(ProxyHandler({}), HTTPSHandler(context=context)).open(request, timeout=TIMEOUT_S) as reply:
        return str(reply.read().decode())


def create(kv: Any, key: bytes) -> bool:
    """Creates a key unless it exists, so that a retry causes no second event. Returns whether the key exists."""
    try:
        kv.Cas(stubs("kv_pb2").CasRequest(key=key, value=b"v"), timeout=5)
    except grpc.RpcError as error:
        return error.code() == grpc.StatusCode.FAILED_PRECONDITION
    return True


class Watcher:
    """A watch with stock stubs, which resumes at its position if its stream breaks."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.stub = stubs("watch_pb2_grpc").WatchStub(channel)
        self.position = ""
        self.breaks = 0
        self.open()
        self.position = next(self.stream).position

    def open(self) -> None:
        request = stubs("watch_pb2").WatchRequest(key=b"watched/", prefix=True, position=self.position)
        self.stream = self.stub.Watch(iter([request]), timeout=2 * TIMEOUT_S, wait_for_ready=True)

    def take(self, count: int) -> list[bytes]:
        keys: list[bytes] = []
        while len(keys) < count:
            try:
                reply = next(self.stream)
            except grpc.RpcError:
                self.breaks += 1
                if self.breaks > 3:
                    raise
                self.open()
                continue
            keys += [event.key for event in reply.events]
            self.position = reply.position
        return sorted(keys)


def start_haproxy(cluster: BalancedCluster, cleanup: ExitStack) -> None:
    # HAProxy marks a node down if its first check fails.
    wait_for("serving nodes", lambda: [cluster.probe(node, "/readyz?serving") for node in (1, 2, 3)], [200] * 3)
    ports = {f":{7400 + offset}": f":{cluster.port + offset}" for offset in (0, 2, 10, 12, 20, 22)}
    ports |= {f"port {7400 + offset}": f"port {cluster.port + offset}" for offset in (2, 12, 22)}
    cluster.configure(ROOT / "deploy/haproxy.cfg", ports | {":7300": f":{cluster.port + HAPROXY}"})
    processes.spawn("haproxy", ["haproxy", "-db", "-f", "haproxy.cfg"], cleanup)
    with cluster.channel() as channel:
        grpc.channel_ready_future(channel).result(TIMEOUT_S)
