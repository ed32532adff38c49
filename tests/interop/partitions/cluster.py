"""Three nodes whose peer links can be cut, with their files in the current directory. Needs Linux, but not root."""

import socket
from contextlib import ExitStack, suppress
from functools import partial

from support import waiting
from support.network import HOST, reserve_ports
from support.nodes import CLIENT, PEER, RELAY, node_port, start_command
from support.processes import run, spawn

from .relays import Relays

NODES = (1, 2, 3)
SHARDS = 8
wait_until = partial(waiting.wait_until, limit_s=60, interval_s=0.1)


class Cluster(Relays):
    """Starts and initialises the nodes. Node N logs to nodeN.log, and `cleanup` kills it."""

    def __init__(self, annulus: str, cleanup: ExitStack) -> None:
        super().__init__()
        self._base = reserve_ports(cleanup, len(NODES))
        join = [self.port(node, RELAY) for node in NODES]
        for node in NODES:
            flags = f"--peer-advertise={self.address(node, RELAY)}"
            args = start_command(annulus, node, f"node{node}", self.port(node), join, flags)
            self.pids[node] = spawn(f"node{node}", args, cleanup).pid
        for node in NODES:
            self.listen(node, self.port(node, RELAY), self.port(node, PEER), cleanup)
        wait_until("the nodes to listen", lambda: all(map(self._is_listening, NODES)))
        run(annulus, "init", f"--endpoints={self.address(1)}", f"--shards={SHARDS}")

    def port(self, node: int, kind: int = CLIENT) -> int:
        return node_port(self._base, node, kind)

    def address(self, node: int, kind: int = CLIENT) -> str:
        return f"{HOST}:{self.port(node, kind)}"

    def _is_listening(self, node: int) -> bool:
        with suppress(OSError), socket.create_connection((HOST, self.port(node))):
            return True
        return False
