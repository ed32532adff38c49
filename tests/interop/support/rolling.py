"""Restarts three nodes as quickly as the manual allows, while callers use them through a proxy.

Needs a `private_network`, because the nodes have fixed ports.
"""

import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection

from .network import HOST
from .nodes import CLIENT, HTTP, PEER, node_port
from .private_network import SUBNET, NameServer, add_address, remove_address
from .processes import ENVIRONMENT, Process, kill, run, spawn
from .waiting import wait_until

NODES = (1, 2, 3)
ROUNDS = 3
# This name has the addresses of all nodes.
ALL_NODES = "annulus.example.net"
# A call returns "ok", or a description of its failure.
Call = Callable[[], str]


def node_name(node: int) -> str:
    return f"db{node}.example.net"


class RollingCluster:
    """The nodes have the addresses of a dev cluster. If they `move`, each has a name and a new address per start."""

    def __init__(self, annulus: str, move: bool, cleanup: ExitStack) -> None:
        self.annulus, self.move, self.cleanup = annulus, move, cleanup
        self.names = NameServer(cleanup)
        self.unused = (f"{SUBNET}.{host}" for host in range(2, 255))
        self.addresses: dict[int, str] = {}
        self.processes: dict[int, Process] = {}
        self.endpoints = "--endpoints=" + ",".join(self.advertised(node, CLIENT) for node in NODES)
        for node in NODES:
            self.start(node)
        run(annulus, "init", "--shards=8", self.endpoints)
        for node in NODES:
            self.wait_until_ready(node)

    def port(self, node: int, kind: int) -> int:
        return node_port(7400, 1 if self.move else node, kind)

    def advertised(self, node: int, kind: int) -> str:
        return f"{node_name(node) if self.move else '127.0.0.1'}:{self.port(node, kind)}"

    def start(self, node: int) -> None:
        address = "127.0.0.1"
        if self.move:
            address = self.addresses[node] = next(self.unused)
            add_address(address)
            self.names.records |= {node_name(node): [address], ALL_NODES: list(self.addresses.values())}
        args = [self.annulus, "start", f"--node-id={node}", f"--data-dir=node{node}", "--insecure"]
        for flag, kind in [("--listen", CLIENT), ("--peer-listen", PEER), ("--http-listen", HTTP)]:
            args.append(f"{flag}={address}:{self.port(node, kind)}")
        args += [f"--advertise={self.advertised(node, CLIENT)}", f"--peer-advertise={self.advertised(node, PEER)}"]
        args.append("--join=" + ",".join(self.advertised(peer, PEER) for peer in NODES))
        self.processes[node] = spawn(f"node{node}", args, self.cleanup, ENVIRONMENT | {"ANNULUS_HTTP_KV": "true"})

    def stop(self, node: int) -> None:
        kill(self.processes[node], signal.SIGTERM)
        if self.move:
            remove_address(self.addresses[node])

    def wait_until_ready(self, node: int) -> None:
        def is_ready() -> bool:
            address = self.addresses.get(node, HOST)
            with closing(HTTPConnection(address, self.port(node, HTTP), timeout=10)) as connection:
                connection.request("GET", "/readyz?serving")
                return connection.getresponse().status == 200

        wait_until(f"node {node} is ready", is_ready, ignoring=OSError)

    def roll(self, pause_s: float) -> None:
        for node in NODES:
            self.stop(node)
            self.start(node)
            self.wait_until_ready(node)
            time.sleep(pause_s)


def call_while_rolling(
    cluster: RollingCluster, calls: Mapping[str, Call], pause_s: float = 0
) -> dict[str, Counter[str]]:
    """Repeats each call in its own thread through several rolling restarts, and counts its results."""
    results: dict[str, Counter[str]] = {name: Counter() for name in calls}
    is_done = threading.Event()

    def repeat(name: str) -> None:
        while not is_done.wait(0.02):
            started = time.monotonic()
            result = calls[name]()
            if result != "ok":
                result += f" (after {time.monotonic() - started:.1f} s)"
            results[name][result] += 1

    def wait_for_successes() -> None:
        before = {name: results[name]["ok"] for name in calls}
        wait_until("every call succeeds", lambda: all(results[name]["ok"] >= before[name] + 10 for name in calls), 30)

    with ThreadPoolExecutor(len(calls)) as pool:
        tasks = [pool.submit(repeat, name) for name in calls]
        try:
            wait_for_successes()
            started = time.monotonic()
            for _ in range(ROUNDS):
                cluster.roll(pause_s)
            print(f"{ROUNDS * len(NODES)} restarts took {time.monotonic() - started:.0f} s")
            wait_for_successes()
        finally:
            is_done.set()
            for task in tasks:
                task.result()
            for name, counts in results.items():
                print(f"  {name}: {dict(counts)}")
    return results


def assert_served(results: Mapping[str, Counter[str]], counted: int) -> None:
    """`counted` is the value of the key that the call "increment" has increased."""
    failed = {name: counts.total() - counts["ok"] for name, counts in results.items()}
    assert not any(failed.values()), f"some calls have failed: {failed}"
    assert counted == results["increment"]["ok"], f"the key has counted {counted} increments"
