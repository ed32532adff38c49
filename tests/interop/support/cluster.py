"""An initialised cluster with a Python client, whose nodes can be killed and restarted. Needs `install_client`."""

import json
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from .clients import sdk
from .network import fetch, reserve_ports
from .nodes import HTTP, PEER, start_command, tls_flags
from .processes import ENVIRONMENT, Process, Result, Variables, attempt, kill, run, spawn
from .waiting import wait_until

MARKERS = "annulus/{mirror}/"


class Cluster:
    """With `relay`, each node advertises the address that it returns. `client` is an admin, and connects directly."""

    def __init__(
        self,
        program: str,
        name: str,
        shards: int,
        cleanup: ExitStack,
        relay: Callable[[int, ExitStack], str] | None = None,
        tls: bool = False,
        nodes: int = 3,
        env: Variables = ENVIRONMENT,
    ) -> None:
        self.program, self.name, self.cleanup = program, name, cleanup
        self.env = env
        self.nodes = range(1 if tls else nodes)
        self.ports = [reserve_ports(cleanup) for _ in self.nodes]
        direct = ",".join(f"127.0.0.1:{port}" for port in self.ports)
        self.endpoints = ",".join(relay(port, cleanup) for port in self.ports) if relay else direct
        self.flags = tls_flags(name) if tls else ""
        files = {"ca": f"{name}/ca.pem", "cert": f"{name}/admin.pem", "key": f"{name}/admin.key"} if tls else {}
        if tls:
            run(program, "certs", "dev", "--dir", name)
        self.options = [f"--endpoints={direct}", *(f"--{option}={path}" for option, path in files.items())]
        self.processes = {node: self.start(node) for node in self.nodes}
        run(program, "init", "--shards", str(shards), *self.options)
        self.client = cleanup.enter_context(sdk().connect(direct, timeout=30, forwarding=True, **files))
        self.client.count("")

    def start(self, node: int) -> Process:
        name = f"{self.name}{node + 1}"
        join = [self.ports[first] + PEER for first in self.nodes]
        flags = f"{self.flags} --advertise {self.endpoints.split(',')[node]}"
        args = start_command(self.program, node + 1, name, self.ports[node], join, flags)
        return spawn(name, args, self.cleanup, self.env)

    def kill(self, *nodes: int) -> None:
        for node in nodes:
            kill(self.processes[node])

    def restart(self, *nodes: int) -> None:
        self.processes |= {node: self.start(node) for node in nodes}
        for node in nodes:
            wait_until(f"{self.name} node {node + 1} is ready", partial(fetch, self.ports[node] + HTTP, "readyz"))

    def add(self) -> None:
        self.ports.append(reserve_ports(self.cleanup))
        self.endpoints += f",127.0.0.1:{self.ports[-1]}"
        self.restart(len(self.ports) - 1)

    def command(self, line: str) -> list[str]:
        return [self.program, "kvctl", "--timeout", "30s", *self.options, *line.split()]

    def attempt(self, line: str) -> Result:
        return attempt(*self.command(line), timeout_s=600)

    def kvctl(self, line: str) -> Any:
        return json.loads(run(*self.command(line), timeout_s=600).splitlines()[-1])

    def auth(self, line: str) -> str:
        return run(self.program, "kvctl", *self.options, "auth", *line.split(), "--yes")

    def contents(self, prefix: str = "") -> dict[bytes, tuple[bytes, bool]]:
        """The value of each key apart from the markers, and whether it has a TTL."""
        entries = (it for it in self.client.scan(prefix) if not it.key.startswith(MARKERS.encode()))
        return {it.key: (it.value, it.expires_in is not None) for it in entries}
