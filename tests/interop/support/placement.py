"""A cluster that grows one node at a time, for checks of where replicas go. A node's exit fails any wait."""

import itertools
import json
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any, Generic, TypeVar

from .network import fetch, reserve_ports
from .nodes import CLIENT, HTTP, PEER, node_port, start_command
from .processes import ENVIRONMENT, Result, Variables, attempt, spawn
from .waiting import wait_until

LIMIT_S = 90
MAX_NODES = 7


class Node:
    def __init__(self, name: str, args: list[str], cleanup: ExitStack, env: Variables = ENVIRONMENT) -> None:
        self.flags = args[1:]
        self.process = spawn(name, args, cleanup, env)


NodeType = TypeVar("NodeType", bound=Node)


class GrowingCluster(Generic[NodeType]):
    def __init__(self, annulus: str, first_nodes: int, cleanup: ExitStack) -> None:
        self.annulus = annulus
        self.cleanup = cleanup
        self.base = reserve_ports(cleanup, MAX_NODES)
        self.peers = [self.port(node + 1, PEER) for node in range(first_nodes)]
        self.ids = itertools.count(1)
        # The nodes that must be running.
        self.nodes: dict[int, NodeType] = {}

    def port(self, node: int, kind: int = CLIENT) -> int:
        return node_port(self.base, node, kind)

    def add(self, launch: Callable[[str, list[str], ExitStack], NodeType], flags: str, program: str | None) -> int:
        """`launch` gets the node's name and command line. The node keeps its data under the directory of that name."""
        node = next(self.ids)
        assert node <= MAX_NODES, f"node {node} has no reserved ports"
        args = start_command(program or self.annulus, node, f"node{node}/data", self.port(node), self.peers, flags)
        self.nodes[node] = launch(f"node{node}", args, self.cleanup)
        self.wait(f"node {node} to listen", lambda: fetch(self.port(node, HTTP), "metrics") is not None)
        return node

    def endpoints(self) -> str:
        return "--endpoints=" + ",".join(f"127.0.0.1:{self.port(node)}" for node in list(self.nodes))

    def attempt(self, line: str) -> Result:
        return attempt(self.annulus, "kvctl", self.endpoints(), "--timeout=20s", *line.split(), timeout_s=LIMIT_S)

    def kvctl(self, line: str, codes: Iterable[int] = (0,)) -> Any:
        result = self.attempt(line)
        assert result.returncode in codes, f"`{line}` exited with {result.returncode}: {result.stdout}{result.stderr}"
        return json.loads(result.stdout or "null")

    def assert_running(self) -> None:
        stopped = [number for number, node in self.nodes.items() if node.process.poll() is not None]
        assert not stopped, f"nodes {stopped} have stopped"

    def wait(self, what: str, condition: Callable[[], object], limit_s: float = LIMIT_S) -> float:
        def holds() -> object:
            self.assert_running()
            return condition()

        return wait_until(what, holds, limit_s, interval_s=0.1)

    def copies(self) -> dict[int, int]:
        """The target of each move that adds a replica, including the finished and the cancelled ones."""
        moves = self.kvctl("moves --all")
        return {move["id"]: move["to"] for move in moves if move["kind"] == "reseat" and move.get("to")}
