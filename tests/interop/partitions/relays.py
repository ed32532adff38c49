"""Relays in front of the nodes' peer ports, which can cut links. Needs Linux, but not root.

Each node advertises a relay as its peer address. The relay looks up in /proc which node has dialled it, and discards
the bytes of a cut link, as a firewall would. Client and HTTP ports are not affected.
"""

import os
import socket
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

from support.network import HOST


class Relays:
    def __init__(self) -> None:
        # The process of each running node.
        self.pids: dict[int, int] = {}
        self._peer_ports: dict[int, int] = {}
        self._cuts: list[set[int]] = []

    def listen(self, node: int, relay_port: int, peer_port: int, cleanup: ExitStack) -> None:
        self._peer_ports[node] = peer_port
        listener = cleanup.enter_context(socket.create_server((HOST, relay_port)))
        cleanup.callback(listener.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=self._accept, args=(listener, node), daemon=True).start()

    def cut(self, node: int, *peers: int) -> None:
        """Breaks the links between `node` and each of `peers`, in both directions."""
        self._cuts += [{node, peer} for peer in peers]

    def heal(self) -> None:
        self._cuts = []

    def _accept(self, listener: socket.socket, node: int) -> None:
        with suppress(OSError):
            while True:
                incoming, _ = listener.accept()
                threading.Thread(target=self._relay, args=(incoming, node), daemon=True).start()

    def _relay(self, incoming: socket.socket, node: int) -> None:
        with suppress(OSError), incoming, socket.create_connection((HOST, self._peer_ports[node])) as outgoing:
            link = {self._dialler(incoming), node}
            replies = threading.Thread(target=self._copy, args=(outgoing, incoming, link), daemon=True)
            replies.start()
            self._copy(incoming, outgoing, link)
            replies.join()

    def _dialler(self, incoming: socket.socket) -> int:
        ports = f"{incoming.getpeername()[1]:04X}", f"{incoming.getsockname()[1]:04X}"
        rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
        sockets = {f"socket:[{row[9]}]" for row in rows if (row[1][-4:], row[2][-4:]) == ports}
        for node, pid in list(self.pids.items()):
            for descriptor in Path(f"/proc/{pid}/fd").glob("*"):
                with suppress(OSError):
                    if os.readlink(descriptor) in sockets:
                        return node
        # Such a connection would escape a cut.
        raise ConnectionError("no node owns the connection")

    def _copy(self, source: socket.socket, target: socket.socket, link: set[int]) -> None:
        has_gap = False
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                if link in self._cuts:
                    has_gap = True
                elif has_gap:
                    break
                else:
                    target.sendall(data)
        if link not in self._cuts:
            with suppress(OSError):
                target.shutdown(socket.SHUT_RDWR)
