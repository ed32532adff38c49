"""Runs a part of a script in its own network namespace, with a name server whose records the part changes.

The namespace has no route to the outside. It needs Linux, `unshare` and `ip`, but not root.
"""

import argparse
import os
import socket
import socketserver
import struct
import subprocess
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

from .processes import run
from .script import Part

SUBNET = "192.0.2"
TTL_S = 1
_OUTER_NETWORK = "INTEROP_OUTER_NETWORK"
_TYPE_A = b"\x00\x01"
_AUTHORITATIVE_ANSWER, _NO_SUCH_NAME = 0x8580, 3


def _network() -> str:
    return os.readlink("/proc/self/ns/net")


def is_private() -> bool:
    """Whether `private_part` has started this process in a network of its own."""
    return os.environ.get(_OUTER_NETWORK, _network()) != _network()


def private_part(name: str, part: Part) -> Part:
    """Wraps the part `name`, so that it runs the script again with only this part, and its own network and mounts."""

    def run_part(options: argparse.Namespace, cleanup: ExitStack) -> None:
        if is_private():
            _set_up_links()
            part(options, cleanup)
        else:
            _run_again(name, options)

    return run_part


def _run_again(name: str, options: argparse.Namespace) -> None:
    script = [sys.executable, "-Bu", str(sys.modules["__main__"].__file__), options.annulus, name]
    for flag, value in vars(options).items():
        if value and flag not in ("annulus", "parts"):
            script.append(f"--{flag}={value}")
    unshare = ["unshare", "--net", "--mount"]
    if os.geteuid() != 0:
        unshare.append("--map-root-user")
    subprocess.run([*unshare, *script], env=os.environ | {_OUTER_NETWORK: _network()}, check=True)


def _set_up_links() -> None:
    run("ip", "link", "set", "lo", "up")
    # Packets for unused addresses of the subnet vanish here, like those for a machine that is gone.
    run("ip", "link", "add", "void", "arp", "off", "up", "type", "veth", "peer", "name", "void-end")
    run("ip", "link", "set", "void-end", "up")
    run("ip", "address", "add", f"{SUBNET}.1/24", "dev", "void")


def add_address(address: str) -> None:
    run("ip", "address", "add", f"{address}/32", "dev", "lo")


def remove_address(address: str) -> None:
    run("ip", "address", "delete", f"{address}/32", "dev", "lo")


class NameServer:
    """Becomes the namespace's only name server. `records` has each name's IPv4 addresses."""

    def __init__(self, cleanup: ExitStack) -> None:
        assert is_private(), "the name server would replace that of the host"
        self.records: dict[str, list[str]] = {}
        self.is_silent = False
        answer = self.answer

        class Handler(socketserver.BaseRequestHandler):
            def handle(self) -> None:
                query, connection = self.request
                if reply := answer(query):
                    connection.sendto(reply, self.client_address)

        server = cleanup.enter_context(socketserver.UDPServer(("127.0.0.1", 53), Handler))
        threading.Thread(target=server.serve_forever).start()
        cleanup.callback(server.shutdown)
        for name, text in [("resolv.conf", "nameserver 127.0.0.1\n"), ("nsswitch.conf", "hosts: files dns\n")]:
            Path(name).write_text(text)
            run("mount", "--bind", name, f"/etc/{name}")

    def answer(self, query: bytes) -> bytes | None:
        """RFC 1035, section 4.1, describes the format."""
        if self.is_silent:
            return None
        labels, offset = [], 12
        while length := query[offset]:
            labels.append(query[offset + 1 : offset + 1 + length].decode().lower())
            offset += 1 + length
        question, kind = query[12 : offset + 5], query[offset + 1 : offset + 3]
        name = ".".join(labels)
        flags = _AUTHORITATIVE_ANSWER if name in self.records else _AUTHORITATIVE_ANSWER | _NO_SUCH_NAME
        addresses = self.records.get(name, []) if kind == _TYPE_A else []
        reply = query[:2] + struct.pack("!5H", flags, 1, len(addresses), 0, 0) + question
        for address in addresses:
            # The first field points to the name in the question.
            reply += struct.pack("!3HIH", 0xC00C, 1, 1, TTL_S, 4) + socket.inet_aton(address)
        return reply
