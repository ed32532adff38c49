"""Starts servers and runs tools, with their files in the current directory."""

import json
import os
import random
import shutil
import socket
import ssl
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

from .resp import TIMEOUT_S, Connection

# The caller's ANNULUS_* and REDISCLI_* variables must not redirect anything.
ENVIRONMENT = {"PATH": os.environ["PATH"]}
# The offsets from `--port-base` that three nodes use.
NODE_PORTS = [10 * node + port for node in range(3) for port in range(3)]


def tool(name: str) -> str:
    """Finds a program on PATH. Valkey's tools can have either of their names."""
    if path := shutil.which(name) or shutil.which(name.replace("redis-", "valkey-")):
        return path
    remedy = "Debian's valkey-server and valkey-tools, or conda-forge's valkey-server"
    raise SystemExit(f"{name} is not on PATH; install {'Node.js 20 and npm' if name in ['node', 'npm'] else remedy}")


def run(*args: str, stdin: bytes = b"") -> str:
    result = subprocess.run(args, input=stdin, capture_output=True, timeout=3 * TIMEOUT_S, env=ENVIRONMENT)
    if result.returncode != 0:
        raise RuntimeError(f"{args} exited with {result.returncode}: {(result.stdout + result.stderr).decode()}")
    return result.stdout.decode()


def free_ports(offsets: list[int]) -> int:
    """Returns a base at which all offsets are free. It is below the range of outgoing connections."""
    while True:
        base = random.randrange(20_000, 30_000)
        with suppress(OSError), ExitStack() as sockets:
            for offset in offsets:
                sockets.enter_context(socket.create_server(("127.0.0.1", base + offset)))
            return base


def answers(port: int, tls: ssl.SSLContext | None = None) -> bool:
    with suppress(OSError), Connection(port, tls) as connection:
        return connection.call("GET", "ready") == b"$-1\r\n" or tls is not None
    return False


def start(name: str, args: list[str], is_ready: Callable[[], bool], cleanup: ExitStack) -> None:
    with open(f"{name}.log", "wb") as log:
        process = cleanup.enter_context(subprocess.Popen(args, stdout=log, stderr=log, env=ENVIRONMENT))
    # Unlike SIGKILL, this lets `annulus dev` stop its nodes.
    cleanup.callback(process.terminate)
    deadline = time.monotonic() + TIMEOUT_S
    while not is_ready():
        if process.poll() is not None:
            raise RuntimeError(f"{name} exited with {process.returncode}")
        if time.monotonic() > deadline:
            raise TimeoutError(f"{name} did not become ready")
        time.sleep(0.05)


def valkey(cleanup: ExitStack) -> int:
    port = free_ports([0])
    args = [tool("valkey-server"), "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    start(f"valkey-{port}", args, lambda: answers(port), cleanup)
    return port


def dev(annulus: str, base: int, options: list[str], is_ready: Callable[[], bool], cleanup: ExitStack) -> None:
    state = Path("cluster/dev.json")
    args = [annulus, "dev", "--dir", "cluster", "--shards", "16", "--port-base", str(base), *options]
    start(
        "dev",
        args,
        lambda: state.exists() and not json.loads(state.read_text()).get("starting") and is_ready(),
        cleanup,
    )


def dev_gateway(annulus: str, cleanup: ExitStack) -> int:
    base = free_ports([*NODE_PORTS, 30])
    port = base + 30
    dev(annulus, base, ["--redis", f"127.0.0.1:{port}"], lambda: answers(port), cleanup)
    return port
