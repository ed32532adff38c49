"""Reserves loopback ports, and reads HTTP pages from them."""

import random
import socket
import urllib.request
from contextlib import ExitStack, suppress

HOST = "127.0.0.1"
BLOCK = 10
# These are below the ephemeral range, where an outgoing connection could take a port while its server is down.
BASES = range(20_000, 30_000, BLOCK)


def reserve_ports(cleanup: ExitStack, blocks: int = 1) -> int:
    """Returns the first port of consecutive blocks of ten. The first nine ports of each block are free.

    The tenth stays bound until `cleanup`. The harness's `PortBlock` does the same, so no two reservations overlap.
    """
    for base in random.sample(BASES, len(BASES)):
        ports = range(base, base + blocks * BLOCK)
        claimed = ports[BLOCK - 1 :: BLOCK]
        with suppress(OSError), ExitStack() as claims:
            # The claims come first, so that no probe touches a port of another reservation.
            for port in claimed:
                claims.enter_context(socket.create_server((HOST, port)))
            for port in set(ports) - set(claimed):
                socket.create_server((HOST, port)).close()
            cleanup.enter_context(claims.pop_all())
            return base
    raise RuntimeError(f"found no {blocks * BLOCK} consecutive free ports from {BASES.start} to {BASES.stop}")


def fetch(port: int, page: str, timeout_s: float = 10) -> str | None:
    """The page, or None if the request fails."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with suppress(OSError), opener.open(f"http://{HOST}:{port}/{page}", timeout=timeout_s) as response:
        return str(response.read().decode())
    return None


def read_metric(port: int, name: str) -> float:
    """The value, or NaN if the process does not respond."""
    samples = dict(line.rsplit(" ", 1) for line in (fetch(port, "metrics") or "").splitlines())
    return float(samples.get(name, "nan"))
