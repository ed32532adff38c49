"""Breaks the link between the manager's leader and another of three nodes, and never repairs it.

Every kind of call must succeed again within 15 s, at every node and from every client. Afterwards, each must succeed
at its first try. Usage: broken_link.py PATH_OF_ANNULUS
"""

import itertools
import json
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from partitions.cluster import NODES, Cluster, wait_until
from support.clients import generate_stubs, install_client
from support.processes import run
from support.script import program_argument, workspace

LIMIT_S = 15
# Each call has this long, so that a miss shows by how much.
PATIENCE_S = 30


def time_to_resume(name: str, call: Callable[[], object], broken_at: float) -> float:
    while True:
        try:
            call()
            return time.monotonic() - broken_at
        except AssertionError:
            # A wrong result is not an outage.
            raise
        except Exception as error:
            if time.monotonic() > broken_at + PATIENCE_S:
                print(f"{name} still fails: {str(error)[-300:]}", file=sys.stderr)
                return float("inf")
            time.sleep(0.2)


def check(annulus: str, cleanup: ExitStack) -> None:
    # This needs the packages that `main` has built.
    from partitions import callers

    cluster = Cluster(annulus, cleanup)
    kvctl = [annulus, "kvctl", f"--endpoints={cluster.address(1)}"]

    def leaders() -> set[int]:
        return {group.get("leader") for group in json.loads(run(*kvctl, "groups"))}

    wait_until("every node to lead a group", lambda: leaders() == set(NODES))
    calls = {}
    for caller, node in itertools.product(callers.ALL, NODES):
        client = f"{caller.__name__} at node {node}"
        for kind, call in caller(annulus, cluster.address(node), cleanup).calls().items():
            call()
            calls[client, kind] = call

    manager = json.loads(run(*kvctl, "status"))["manager"]["leader"]
    other = manager % len(NODES) + 1
    print(f"breaking the link between node {manager}, which leads the manager, and node {other}")
    cluster.cut(manager, other)
    broken_at = time.monotonic()
    with ThreadPoolExecutor(len(calls)) as threads:
        pending = {name: threads.submit(time_to_resume, ": ".join(name), calls[name], broken_at) for name in calls}
    took_s = {name: future.result() for name, future in pending.items()}
    for client, names in itertools.groupby(calls, key=lambda name: name[0]):
        print(f"{client}: " + ", ".join(f"{name[1]} {took_s[name]:.1f}" for name in names))
    slowest_s = max(took_s.values())
    print(f"the last call resumed after {slowest_s:.1f} s")
    assert slowest_s <= LIMIT_S, f"the limit is {LIMIT_S} s"

    time.sleep(max(0, broken_at + LIMIT_S - time.monotonic()))
    for call in calls.values():
        call()


def main() -> None:
    annulus = program_argument(__doc__)
    install_client("--no-build-isolation")
    generate_stubs()
    with workspace() as cleanup:
        check(annulus, cleanup)
    print("all checks passed")


if __name__ == "__main__":
    main()
