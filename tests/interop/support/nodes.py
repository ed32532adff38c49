"""The command lines that start nodes. Each node has one block of ports, as in a dev cluster."""

import json
from collections.abc import Iterable
from pathlib import Path

from .network import BLOCK, HOST

# The offsets in a node's block. A relay can listen in front of the peer port.
CLIENT, PEER, HTTP, RELAY = range(4)


def node_port(base: int, node: int, kind: int = CLIENT) -> int:
    """Nodes are numbered from 1."""
    return base + BLOCK * (node - 1) + kind


def start_command(
    program: str, node: int, directory: str, port: int, join: Iterable[int] = (), flags: str = ""
) -> list[str]:
    """`port` is the node's client port, and `join` has the peer ports that the first nodes advertise."""
    args = [program, "start", f"--node-id={node}", f"--data-dir={directory}", f"--listen={HOST}:{port}"]
    args += [f"--peer-listen={HOST}:{port + PEER}", f"--http-listen={HOST}:{port + HTTP}"]
    if peers := ",".join(f"{HOST}:{peer}" for peer in join):
        args.append(f"--join={peers}")
    return args + flags.split()


def tls_flags(certs: str) -> str:
    """A node's flags for a directory that `annulus certs dev` has written."""
    files = f"--tls-ca {certs}/ca.pem --tls-cert {certs}/node.pem --tls-key {certs}/node.key"
    return f"{files} --tls-node-names annulus-node"


def dev_command(program: str, base: int, flags: str) -> list[str]:
    """Its files are in the directory `cluster`."""
    return [program, "dev", "--dir=cluster", f"--port-base={base}", *flags.split()]


def has_dev_started() -> bool:
    state = Path("cluster/dev.json")
    return state.exists() and not json.loads(state.read_text()).get("starting")
