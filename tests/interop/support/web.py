"""A cluster whose first node is used over HTTP, and the flags that keep a browser on loopback."""

import http.client
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from . import processes
from .network import reserve_ports
from .nodes import HTTP, dev_command
from .waiting import TIMEOUT_S

CHROMIUM_FLAGS = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-domain-reliability",
    "--disable-sync",
    "--no-pings",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]
CERTS = Path("cluster/certs")
run = partial(processes.run, timeout_s=2 * TIMEOUT_S)


class WebCluster:
    """Reserves the ports of four nodes, but starts none."""

    def __init__(self, annulus: str, cleanup: ExitStack, tls: bool = False) -> None:
        self.annulus = annulus
        self.kvctl_path = str(Path(annulus).with_name("kvctl"))
        self.cleanup = cleanup
        self.tls = tls
        self.port = reserve_ports(cleanup, 4)

    def start_dev(self, flags: str) -> None:
        args = dev_command(self.annulus, self.port, f"{flags} {'--tls' * self.tls}")
        processes.serve("dev", args, lambda: processes.logged("dev", self.url), self.cleanup, TIMEOUT_S)

    def dev(self, *args: str) -> None:
        run(self.annulus, "dev", *args, "--dir=cluster")

    def kvctl(self, *args: str) -> str:
        files = {"ca": "ca.pem", "cert": "admin.pem", "key": "admin.key"} if self.tls else {}
        options = [f"--{option}={CERTS / name}" for option, name in files.items()]
        endpoint = f"--endpoints=127.0.0.1:{self.port}"
        return run(self.kvctl_path, endpoint, f"--timeout={TIMEOUT_S}s", *options, *args).strip()

    @property
    def url(self) -> str:
        return f"{'https' if self.tls else 'http'}://127.0.0.1:{self.port + HTTP}/"

    def get(self, path: str, host: str = "127.0.0.1") -> tuple[int, str]:
        connection = http.client.HTTPConnection("127.0.0.1", self.port + HTTP, timeout=TIMEOUT_S)
        try:
            connection.request("GET", path, headers={"Host": host})
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()
