"""Checks that watches and the backup log resume across a rolling upgrade and `kvctl upgrade finish`.

One watch and one logger of the old release run throughout. A second pair stops before the upgrade and resumes after it,
so the new nodes must serve history that both releases have written.
"""

import argparse
import os
import time
from contextlib import ExitStack
from typing import Any

from support.backup_log import WRITERS, Service, Transfers, checksums
from support.clients import install_client
from support.cluster import Cluster
from support.script import parse_options, run_parts
from support.waiting import TIMEOUT_S


def follow(watch: Any, counts: dict[bytes, int], source: Cluster) -> None:
    """Reads events until `counts` has caught up. Each transfer adds one to a counter, so a gap or a repeat shows."""
    wanted = {entry.key: int(entry.value) for entry in source.client.scan("count/")}
    while any(counts[key] < count for key, count in wanted.items()):
        event = watch.next(TIMEOUT_S)
        assert event, f"the watch stopped at {counts}, before {wanted}"
        if event.kind != "synced":
            counts[event.key] += 1
            assert int(event.value) == counts[event.key], f"{event} has {event.value!r}, but the counts are {counts}"


def check_resumption(options: argparse.Namespace, cleanup: ExitStack) -> None:
    source = Cluster(options.old, "source", 16, cleanup)
    running, stopped = (Service(source, f"backup {dest} --interval 500ms") for dest in ["running", "stopped"])
    running.reach(0)
    stopped.reach(0)
    watch = cleanup.enter_context(source.client.watch("count/", prefix=True))
    counts = {f"count/{writer}".encode(): 0 for writer in range(WRITERS)}
    transfers = Transfers(source, 100)

    def proceed(what: str) -> None:
        started = time.time()
        transfers.proceed()
        running.reach(started)
        follow(watch, counts, source)
        print(f"ok: {what}; the watch has seen {sum(counts.values())} transfers")

    proceed("all nodes run the old release")
    transfers.stop()
    follow(watch, counts, source)
    old_position = watch.position
    old_counts = dict(counts)
    stopped.catch_up()
    stopped.kill()
    transfers.start()
    proceed("the second watch and logger have stopped")

    source.program = options.annulus
    for node in source.nodes:
        source.processes[node].terminate()
        assert source.processes[node].wait(TIMEOUT_S) == 0
        source.restart(node)
        proceed(f"node {node + 1} runs the new release")
    assert source.kvctl("upgrade finish --yes")["finished"]
    proceed("the upgrade is finished")
    transfers.stop()
    follow(watch, counts, source)
    with source.client.watch("count/", prefix=True, position=old_position) as resumed:
        follow(resumed, old_counts, source)
    print("ok: a watch has resumed from a position of the old release")

    stopped.start()
    for dest, logger in [("running", running), ("stopped", stopped)]:
        logger.catch_up()
        assert logger.metric("gaps_total") == 0, f"the {dest} log has a gap"
        assert len(source.kvctl(f"backup list {dest}")) == 1, f"the {dest} log needed a second backup"
        logger.kill()
        target = Cluster(options.annulus, f"from-{dest}", 8, cleanup, nodes=1)
        count = transfers.audit(target, target.kvctl(f"restore {dest} --at latest"))
        assert checksums(target) == checksums(source), f"the {dest} log restores other keys"
        print(f"ok: the {dest} log has no gap, and restores all {count} transfers")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--old", required=True, type=os.path.realpath, help="an earlier binary")
    options = parse_options(parser, {"resume": check_resumption})
    install_client()
    run_parts(options)


if __name__ == "__main__":
    main()
