"""Starts Valkey and the gateway, with their files in the current directory."""

import shutil
import ssl
from contextlib import ExitStack, suppress

from support.network import reserve_ports
from support.nodes import dev_command, has_dev_started
from support.processes import serve

from .resp import Connection


def tool(name: str) -> str:
    """Finds a program on PATH. Valkey's tools can have either of their names."""
    if path := shutil.which(name) or shutil.which(name.replace("redis-", "valkey-")):
        return path
    remedy = "Debian's valkey-server and valkey-tools, or conda-forge's valkey-server"
    raise SystemExit(f"{name} is not on PATH; install {'Node.js 26 and npm' if name in ['node', 'npm'] else remedy}")


def answers(port: int, tls: ssl.SSLContext | None = None) -> bool:
    with suppress(OSError), Connection(port, tls) as connection:
        return connection.call("GET", "ready") == b"$-1\r\n" or tls is not None
    return False


def valkey(cleanup: ExitStack) -> int:
    port = reserve_ports(cleanup)
    args = [tool("valkey-server"), "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    serve(f"valkey-{port}", args, lambda: answers(port), cleanup)
    return port


def dev_gateway(annulus: str, cleanup: ExitStack) -> int:
    base = reserve_ports(cleanup, 3)
    port = reserve_ports(cleanup)
    args = dev_command(annulus, base, f"--shards 16 --redis 127.0.0.1:{port}")
    serve("dev", args, lambda: has_dev_started() and answers(port), cleanup)
    return port
