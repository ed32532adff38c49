"""Checks the backup log, `restore --at` and the standby under faults, and measures what they cost.

Installs the Python client of this checkout into a temporary directory. The servers run on loopback ports. A failed part
prints their logs, and the other part still runs.
"""

import argparse
import math
import re
import signal
import statistics
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from support.backup_log import Service, Transfers, checksums
from support.clients import install_client
from support.cluster import Cluster
from support.processes import spawn
from support.script import parse_options, positive, run_parts
from support.waiting import TIMEOUT_S, wait_until

MAX_RESTORES = 16
MB = 1_000_000
USUAL_LOG_MB = 60


def timed(cluster: Cluster, line: str) -> tuple[Any, float]:
    started = time.monotonic()
    return cluster.kvctl(line), time.monotonic() - started


def fill(cluster: Cluster, keys: int, value_bytes: int = 100) -> None:
    """Writes new keys."""
    cluster.kvctl(f"bench --workload get --keep --seconds 1 --rate 20 --keys {keys} --value-bytes {value_bytes}")


def peak_mb(process: subprocess.Popen[bytes]) -> float:
    """The peak resident memory, or 0 after the exit. Unlike `getrusage`, it leaves out the time before `exec`."""
    found = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text())
    return int(found[1]) * 1024 / MB if found else 0


def kill_processes(standby: Cluster, logger: Service, follower: Service, proceed: Callable[[str], None]) -> None:
    source = logger.cluster
    for node in source.nodes:
        source.kill(node)
        # The first kill also shows that a logger gets over it by itself.
        if node > 0:
            logger.restart()
            follower.restart()
        proceed(f"source node {node + 1} is down{', and the logger and the follower were killed' * (node > 0)}")
        source.restart(node)
    for cluster in [source, standby]:
        cluster.kill(*cluster.nodes)
    for cluster in [source, standby]:
        cluster.restart(*cluster.nodes)
    proceed("all nodes of both clusters were killed")
    assert follower.metric("copies_total") == 0, "the kills have caused a gap"


def reshape(source: Cluster, proceed: Callable[[str], None]) -> None:
    def wait_for_new(kind: str, change: Callable[[], object]) -> None:
        def done() -> set[int]:
            return {it["id"] for it in source.kvctl("moves --all") if it["kind"] == kind and it["state"] == "done"}

        earlier = done()
        change()
        wait_until(f"a {kind} is done", lambda: done() - earlier)

    fill(source, 500, 10_000)
    wait_for_new("split", lambda: source.kvctl("settings set max_group_bytes 1MiB --yes"))
    source.kvctl("settings set max_group_bytes 4GiB --yes")
    source.add()
    wait_until("node 4 has shards", lambda: source.kvctl("shards --node 4"))
    proceed("groups have split, and a node has joined")
    source.kvctl("node drain 4 --yes")
    wait_until("node 4 is removed", lambda: source.attempt("node remove 4 --yes").returncode == 0)
    wait_for_new("merge", lambda: source.kvctl("settings set merge_after 1s --yes"))
    proceed("the node was drained, and groups have merged")


def kill_promotion(standby: Cluster, logger: Service, follower: Service, transfers: Transfers) -> None:
    follower.process.send_signal(signal.SIGSTOP)
    fill(logger.cluster, 20_000)
    acknowledged = len(transfers.acknowledged)
    logger.catch_up()
    keys = standby.client.count("kvctl-bench:")
    promotion = spawn("promotion", standby.command("restore dest --promote --yes"), standby.cleanup)
    wait_until(
        "the promotion writes", lambda: promotion.poll() is not None or standby.client.count("kvctl-bench:") > keys
    )
    promotion.kill()
    assert promotion.wait() in [0, -signal.SIGKILL], promotion.returncode
    # If the promotion has finished, the log has later transfers, so only the promoted moment can be repeated.
    refused = standby.attempt("restore dest --promote --dry-run --at 2020-01-01T00:00:00Z")
    finished = re.search(r"was promoted at the state of (\d\S+?Z)", refused.stderr)
    promoted = standby.kvctl(f"restore dest --promote --yes --at {finished[1] if finished else 'latest'}")
    assert transfers.audit(standby, promoted) >= acknowledged and standby.client.count("kvctl-bench:") == keys + 20_000
    what = "ended before it could be killed" if promoted["already_promoted"] else "was killed and repeated"
    print(f"{'skipped' if promoted['already_promoted'] else 'ok'}: the promotion {what}")

    versions = {it.key: it.version for it in standby.client.scan("")}
    follower.process.send_signal(signal.SIGCONT)
    assert follower.process.wait(TIMEOUT_S) == 2 and standby.attempt("restore dest --follow").returncode == 2
    assert versions == {it.key: it.version for it in standby.client.scan("")}
    print("ok: a paused and a restarted follower changed nothing")


def restore_source(standby: Cluster, logger: Service, transfers: Transfers, moment: str) -> None:
    follower = Service(standby, "restore dest")
    follower.reach(0)
    transfers.stop()
    stopped_at = time.time()
    logger.catch_up()
    follower.reach(stopped_at)
    wanted = checksums(logger.cluster)
    transfers.audit(logger.cluster, logger.cluster.kvctl(f"restore dest --at {moment} --force --yes"))
    transfers.start()
    assert follower.process.wait(TIMEOUT_S) == 2, "the follower went on after a restore of its source"
    refused = standby.attempt("restore dest --promote --yes")
    nearest = re.search(r"--at (\d\S+?Z)", refused.stderr)
    assert refused.returncode == 2 and nearest, refused
    transfers.audit(standby, standby.kvctl(f"restore dest --promote --yes --at {nearest[1]}"))
    assert checksums(standby) == wanted
    print("ok: a restore of the source stopped the standby, which kept the newer state")


def restorable_times(cluster: Cluster) -> list[str]:
    """The times of all steps that `backup list` promises."""
    ranges = [row for row in cluster.kvctl("backup list dest --log") if row["state"] == "restorable"]
    times_ms = {int(path.name.split("-")[3]) for path in Path("dest/log").glob("*/*.step")}
    times = [f"{datetime.fromtimestamp(ms // 1000, UTC):%Y-%m-%dT%H:%M:%S}.{ms % 1000:03}Z" for ms in sorted(times_ms)]
    return [it for it in times if any(row["from"] <= it <= row["to"] for row in ranges)]


def check_faults(options: argparse.Namespace, cleanup: ExitStack) -> None:
    source = Cluster(options.annulus, "source", 16, cleanup)
    standby, spare = (Cluster(options.annulus, name, 8, cleanup, nodes=1) for name in ["standby", "spare"])
    transfers = Transfers(source, options.rate or 200)
    Path("dest").mkdir()
    logger, follower = Service(source, "backup dest --interval 500ms"), Service(standby, "restore dest")

    def proceed(what: str) -> None:
        started = time.time()
        transfers.proceed()
        follower.reach(started)
        print(f"ok: {what}; the standby had caught up after {time.time() - started:.1f} s")

    proceed("the first copy is complete")
    second = Service(source, "backup dest --interval 300ms --compress")
    second.catch_up()
    source.kvctl("backup dest --keep 1")
    proceed("a second logger and a backup with a prune have run")
    second.kill()
    kill_processes(standby, logger, follower, proceed)
    early = restorable_times(source)[-1]
    reshape(source, proceed)
    kill_promotion(standby, logger, follower, transfers)
    restore_source(spare, logger, transfers, early)
    transfers.proceed()
    logger.catch_up()
    logger.kill()
    transfers.stop()
    source.kill(*source.nodes)

    spare.kvctl("backup verify dest --all")
    times = restorable_times(spare)
    # Both sides of the source's restore are among them.
    chosen = sorted({*times[:: math.ceil(len(times) / MAX_RESTORES)], times[-1]})
    counts = [transfers.audit(spare, spare.kvctl(f"restore dest --at {it} --force --yes")) for it in chosen]
    print(f"ok: {len(chosen)} of {len(times)} moments were restored with the right total; transfers: {counts}")


def compare_sources(options: argparse.Namespace, cleanup: ExitStack) -> Service:
    """Returns the logger of the cluster that still runs."""
    # A cluster records history for an hour after its logger stops, so the comparison needs one that never had any.
    plain, logged = (Cluster(options.annulus, name, 128, cleanup) for name in ["plain", "logged"])
    logger, rate = Service(logged, "backup dest"), options.rate or 10_000
    logger.reach(0)
    reports: dict[str, list[tuple[Any, Any]]] = {"plain": [], "logged": []}
    for cluster in [plain, logged, logged, plain]:
        full = cluster.kvctl(f"bench --workload put --keep --in-flight 256 --seconds {options.seconds}")
        with ThreadPoolExecutor(1) as thread:
            paced = thread.submit(
                cluster.kvctl, f"bench --workload put --keep --rate {rate} --seconds {options.seconds}"
            )
            samples = []
            while not paced.done():
                samples.append(logger.metric("age_seconds"))
                time.sleep(0.1)
        if cluster is logged:
            # Only the second run counts, because the first begins with an idle log, which is up to a minute old.
            ages = samples
        reports[cluster.name].append((full, paced.result()))
    plain.kill(*plain.nodes)
    for what, figure in [
        ("writes/s at full load", lambda full, _: full["throughput"]),
        ("us of the nodes' CPU per write at full load", lambda full, _: full["per_operation"]["cpu_us"]),
        (f"writes/s of {rate}", lambda _, paced: paced["throughput"]),
        (f"p99 in ms at {rate} writes/s", lambda _, paced: paced["latency"]["p99_us"] / 1000),
    ]:
        without, with_log = ([round(figure(*it), 1) for it in reports[name]] for name in ["plain", "logged"])
        change = statistics.mean(with_log) / statistics.mean(without) - 1
        print(f"{what}: {without} without a logger, {with_log} with one: {change:+.0%}")
    pause_ms = 1000 * logger.metric("write_pause_seconds_total") / logger.metric("steps_total")
    print(
        f"the log at {rate} writes/s: {min(ages):.1f} to {max(ages):.1f} s old, {logger.metric('gaps_total'):.0f} gaps"
    )
    print(f"its marks paused writes for {pause_ms:.1f} ms per step")
    return logger


def measure_failover(logger: Service, cleanup: ExitStack) -> None:
    source, standby = logger.cluster, Cluster(logger.cluster.program, "standby", 128, cleanup, nodes=1)
    transfers = Transfers(source, 200)
    # The standby then need not replay the benchmarks.
    source.kvctl("backup dest")
    follower = Service(standby, "restore dest")
    follower.reach(time.time())
    # A failover loses the most just before a mark.
    wait_until("the next mark is near", lambda: logger.metric("age_seconds") > 9)
    logger.kill()
    transfers.stop()
    source.kill(*source.nodes)
    promoted, took_s = timed(standby, "restore dest --promote --yes")
    lost = len(transfers.acknowledged) - transfers.audit(standby, promoted)
    lost_s = max(transfers.acknowledged) - promoted["moment_ms"] / 1000
    print(f"a failover shortly before a mark lost {lost} transfers of {lost_s:.1f} s; --promote took {took_s:.1f} s")
    standby.kill(0)


def compare_replay(source: Cluster, cleanup: ExitStack) -> None:
    keys, logger = 100_000, Service(source, "backup replay --interval 1s")
    logger.reach(0)
    fill(source, keys)
    logger.catch_up()
    logger.kill()
    source.kvctl("backup restore")
    wanted, took_us = checksums(source), {}
    for dest, flags in [("restore", ""), ("replay", "--at latest")]:
        target = Cluster(source.program, f"after-{dest}", 16, cleanup, nodes=1)
        took_us[dest] = timed(target, f"restore {dest} {flags}")[1] / keys * 1e6
        assert checksums(target) == wanted, f"the {dest} has other keys"
        target.kill(0)
    print(
        f"{keys} keys of 100 bytes: {took_us['replay']:.1f} us each in a replay, {took_us['restore']:.1f} in a restore"
    )


def measure_memory(source: Cluster, cleanup: ExitStack) -> None:
    logger, peaks, logged_mb = Service(source, "backup large --interval 1s"), [], 0
    logger.reach(0)
    for size_mb in [USUAL_LOG_MB, 10 * USUAL_LOG_MB]:
        # All keys differ, so that a replay cannot shrink the log by keeping only the last change of each.
        fill(source, (size_mb - logged_mb) * 10, MB // 10)
        logged_mb, filled_at = size_mb, time.time()
        logger.catch_up()
        if logger.metric("gaps_total") > 0:
            print("note: the log has a gap, so a backup has a part of these keys")
        peak, keys = {"logger": peak_mb(logger.process), "restore": 0.0}, source.client.count("kvctl-bench:")
        target = Cluster(source.program, f"target-{size_mb}-", 16, cleanup, nodes=1)
        follower = Service(target, "restore large")
        follower.reach(filled_at)
        peak["follower"] = peak_mb(follower.process)
        follower.kill()
        assert target.client.count("kvctl-bench:") == keys
        restore = spawn("restore", target.command("restore large --at latest --force --yes"), cleanup)
        deadline = time.monotonic() + 600
        while restore.poll() is None and time.monotonic() < deadline:
            peak["restore"] = max(peak["restore"], peak_mb(restore))
            time.sleep(0.02)
        assert restore.returncode == 0 and target.client.count("kvctl-bench:") == keys
        target.kill(0)
        peaks.append(peak)
        print(f"peak memory with {size_mb} MB of log: {', '.join(f'{name} {mb:.0f} MB' for name, mb in peak.items())}")
    # Buffers of a fixed size may fill only with the larger log.
    grown = [name for name in peaks[0] if peaks[1][name] - peaks[0][name] > 9 * USUAL_LOG_MB / 2]
    assert not grown, f"the memory grows with the log: {grown}"


def measure_cost(options: argparse.Namespace, cleanup: ExitStack) -> None:
    measure_failover(compare_sources(options, cleanup), cleanup)
    for name, measure in [("small", compare_replay), ("big", measure_memory)]:
        source = Cluster(options.annulus, name, 16, cleanup, nodes=1)
        measure(source, cleanup)
        source.kill(0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rate", type=positive, help="writes per second; default: 200 for faults, and 10000 for cost")
    parser.add_argument("--seconds", type=positive, default=10, help="the length of each run; default: %(default)s")
    options = parse_options(parser, {"faults": check_faults, "cost": measure_cost})
    install_client()
    run_parts(options)


if __name__ == "__main__":
    main()
