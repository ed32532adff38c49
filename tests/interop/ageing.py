"""Checks that a busy cluster with a constant amount of data needs constant resources.

`steady` replaces all data many times, fits a line to each resource of each node, and compares the keys with a model.
`request-ids` follows the ids of writes until their space is free again.
`downgrade` passes one directory back and forth between an earlier release and this build.

Use a release build, on Linux. The load never pauses, because an idle node has other ways to free space.
"""

import argparse
import csv
import json
import math
import os
import random
import statistics
import threading
import time
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

from support.backup_log import OWN_KEYS, Service
from support.clients import install_client, sdk
from support.cluster import Cluster
from support.network import HOST, read_metric
from support.nodes import HTTP
from support.processes import ENVIRONMENT
from support.script import parse_options, run_parts
from support.waiting import wait_until

MIB = 1 << 20
SMALL_NODE = ENVIRONMENT | {
    "ANNULUS_HTTP_KV": "true",
    "ANNULUS_MEMORY": "64MiB",
    "ANNULUS_VERIFY_EVERY": "30s",
    "ANNULUS_WAL_BUDGET": "16MiB",
    "ANNULUS_WAL_SEGMENT_BYTES": "2MiB",
}
# Eight memtables of a small node.
LEVEL_0_MIB = 32
SWEEPS = "annulus_engine_sweeps_total"

# A shard keeps its share of 2 GiB of history, or 30 s if that is more. With all keys in a few of many shards, the
# history reaches its full size during the warm-up.
SHARDS = 256
TAGS = ["{a}", "{b}", "{c}", "{d}"]
HISTORY_SHARES_MIB = len(TAGS) * 2048 / SHARDS
HISTORY_S = 30

# A step writes to one tag, and a turnover replaces all data.
STEP_S = 0.28
TURNOVER_STEPS = 32
SAMPLE_STEPS = 4
WARM_UP_TURNOVERS = 8
MIN_TURNOVERS = 24
ENTRY_BYTES = 128 << 10
ENTRIES_PER_STEP = 4
CACHED_PER_STEP = 16
CACHE_KEYS = CACHED_PER_STEP * TURNOVER_STEPS

# How far each fitted line may rise after the warm-up. Dead rows may take a third of the tables before they are swept,
# and the journal among the other files rises and falls by 64 MiB. Caches and thread pools are still filling.
MAX_GROWTH = {"dead_mib": 48, "other_files_mib": 32, "memory_mib": 32, "threads": 8, "open_files": 16}
# The same for the CPU time per call, as a share of its mean.
MAX_CPU_GROWTH = 0.5

# A request id is honoured for ten minutes. It is stored for at most twice as long, and then trimmed.
ID_LIFETIME_S = 600
ID_COUNT = 2_000

Sample = dict[str, float]


def count_once(cluster: Cluster, number: int) -> int:
    """Increments a counter with `number` as the request id, at any node. Returns the sum."""
    url = f"http://{HOST}:{random.choice(cluster.ports) + HTTP}/v1/txn?results&timeout=30s"
    body = json.dumps({"op": "incr", "key": f"requests/{TAGS[1]}", "by": 1}).encode()
    with urlopen(Request(url, body, {"Idempotency-Key": str(number)}), timeout=60) as reply:
        return int(json.load(reply)["keys"][0]["value"])


class Queues:
    """One queue per tag, each with a constant backlog. `model` has the checksum of every key that must exist."""

    def __init__(self, cluster: Cluster, backlog_steps: int) -> None:
        self.cluster = cluster
        self.backlog = backlog_steps * ENTRIES_PER_STEP // len(TAGS)
        self.model: dict[bytes, int] = {}
        self.steps = 0
        self.calls = 0
        self.written_bytes = 0

    @property
    def tag(self) -> str:
        return TAGS[self.steps % len(TAGS)]

    def value(self, size: int) -> bytes:
        """Values are incompressible, so that their size on disk is known."""
        self.written_bytes += size
        return random.randbytes(size)

    def step(self) -> None:
        self.steps += 1
        client = self.cluster.client
        prefix = f"queue/{self.tag}/"
        for _ in range(ENTRIES_PER_STEP):
            value = self.value(ENTRY_BYTES)
            number = client.append(prefix, value)
            self.model[f"{prefix}{number:020}".encode()] = zlib.crc32(value)
        self.model[f"queue/{self.tag}".encode()] = zlib.crc32(b"%d" % number)
        self.calls += ENTRIES_PER_STEP
        if number > self.backlog:
            # A consumer looks for the head of its queue, behind all entries that it has ever deleted.
            head = [entry.key for entry in client.scan(prefix, limit=ENTRIES_PER_STEP, keys_only=True)]
            wanted = [f"{prefix}{number - self.backlog - back:020}".encode() for back in range(ENTRIES_PER_STEP)]
            assert head == sorted(wanted), f"the queue begins with {head} instead of {sorted(wanted)}"
            client.batch(sdk().Delete(key) for key in head)
            self.calls += 2
            for key in head:
                del self.model[key]


class Application(Queues):
    """Adds sessions, a cache, shrinking values, request ids and short-lived clients. `cached` may be evicted."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster, TURNOVER_STEPS)
        self.cached: dict[bytes, int] = {}
        cluster.kvctl(f"quota set cache/ --keys {CACHE_KEYS} --evict --yes")

    def put(self, model: dict[bytes, int], prefix: str, count: int, size: int, ttl_s: int | None = None) -> None:
        values = {f"{prefix}/{number}".encode(): self.value(size) for number in range(count)}
        self.cluster.client.batch(sdk().Put(key, value, ttl_s) for key, value in values.items())
        self.calls += 1
        model.update({key: zlib.crc32(value) for key, value in values.items()})

    def step(self) -> None:
        super().step()
        self.put(self.model, f"session/{self.tag}/{self.steps % TURNOVER_STEPS}", 16, 100, ttl_s=600)
        self.put({}, f"abandoned/{self.tag}/{self.steps}", 16, 100, ttl_s=3)
        self.put(self.cached, f"cache/{self.tag}/{self.steps}", CACHED_PER_STEP, 8 << 10)
        # A finished job keeps only its status, which leaves dead bytes without a tombstone.
        self.put(self.model, f"job/{self.tag}/{self.steps:09}", 2, 64 << 10)
        if self.steps > TURNOVER_STEPS:
            self.put(self.model, f"job/{self.tag}/{self.steps - TURNOVER_STEPS:09}", 2, 8)
        for number in [self.steps, max(1, self.steps - 2 * TURNOVER_STEPS)]:
            assert count_once(self.cluster, number) == number, f"request {number} was not applied exactly once"
        self.calls += 2
        self.model[f"requests/{TAGS[1]}".encode()] = zlib.crc32(b"%d" % self.steps)
        if self.steps % SAMPLE_STEPS == 0:
            self.visit(self.steps // SAMPLE_STEPS)

    def visit(self, number: int) -> None:
        """A new client opens a watch, a lease and a writer, and disconnects."""
        key = f"visits/{TAGS[0]}"
        port = self.cluster.ports[number % len(self.cluster.ports)]
        with sdk().connect(f"{HOST}:{port}", timeout=30) as client, client.watch(key):
            client.grant_lease(3)
            assert client.incr(key) == number, f"the counter has missed or repeated one of {number} visits"
        self.calls += 3
        self.model[key.encode()] = zlib.crc32(b"%d" % number)


class Watcher:
    """Keeps the checksum and the size of every key, from the events of one watch."""

    def __init__(self, cluster: Cluster, cleanup: ExitStack) -> None:
        self.keys: dict[bytes, tuple[int, int]] = {}
        self.is_stopped = threading.Event()
        watch = cleanup.enter_context(cluster.client.watch("", prefix=True))
        self.task = cleanup.enter_context(ThreadPoolExecutor(1)).submit(self.follow, watch)
        cleanup.callback(self.is_stopped.set)

    def follow(self, watch: Any) -> None:
        while not self.is_stopped.is_set():
            event = watch.next(1)
            if not event or event.kind == "synced" or event.key.startswith(OWN_KEYS):
                continue
            if event.kind == "put":
                self.keys[event.key] = (zlib.crc32(event.value), len(event.key) + len(event.value))
            else:
                del self.keys[event.key]

    def snapshot(self) -> dict[bytes, tuple[int, int]]:
        assert not self.task.done(), f"the watch has ended with {self.task.exception()!r}"
        return self.keys.copy()

    def checksums(self) -> dict[bytes, int]:
        return {key: checksum for key, (checksum, _) in self.snapshot().items()}

    def live_mib(self) -> float:
        return sum(size for _, size in self.snapshot().values()) / MIB


def checksums(cluster: Cluster) -> dict[bytes, int]:
    entries = cluster.client.scan("", unordered=True)
    return {entry.key: zlib.crc32(entry.value) for entry in entries if not entry.key.startswith(OWN_KEYS)}


def assert_same(found: dict[bytes, int], model: dict[bytes, int]) -> None:
    faults = {
        "are missing": model.keys() - found.keys(),
        "should not exist": found.keys() - model.keys(),
        "have wrong values": {key for key in found.keys() & model.keys() if found[key] != model[key]},
    }
    for fault, keys in faults.items():
        assert not keys, f"{len(keys)} keys {fault}, such as {sorted(keys)[:5]}"


def disk_use(cluster: Cluster, node: int) -> Sample:
    """The allocated space, which does not depend on what the node reports."""
    use = {"tables_mib": 0.0, "other_files_mib": 0.0}
    for directory, _, names in os.walk(f"{cluster.name}{node + 1}"):
        kind = "tables_mib" if directory.endswith("/tables") else "other_files_mib"
        for name in names:
            with suppress(FileNotFoundError):
                use[kind] += Path(directory, name).stat().st_blocks * 512 / MIB
    return use


def process_use(cluster: Cluster, node: int) -> Sample:
    process = cluster.processes[node]
    assert process.poll() is None, f"node {node + 1} exited with {process.returncode}"
    directory = Path(f"/proc/{process.pid}")
    status = dict(line.split(":", 1) for line in (directory / "status").read_text().splitlines())
    ticks = (directory / "stat").read_text().rpartition(")")[2].split()[11:13]
    # The number of tables follows their size, which has its own limit. A deleted table that is still open does count.
    open_files = 0
    for descriptor in (directory / "fd").iterdir():
        with suppress(FileNotFoundError):
            path = os.readlink(descriptor)
            open_files += "/tables/" not in path or path.endswith("(deleted)")
    return {
        "memory_mib": int(status["RssAnon"].split()[0]) / 1024,
        "threads": int(status["Threads"]),
        "open_files": open_files,
        "cpu_s": sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"),
    }


def run_paced(load: Queues, steps: int, step_s: float) -> None:
    """Lost time is not made up later, because a burst would enlarge the history."""
    ends_at = time.monotonic() + steps * step_s
    for _ in range(steps):
        load.step()
    time.sleep(max(0, ends_at - time.monotonic()))


def age(load: Application, watcher: Watcher, turnovers: int) -> Iterator[Sample]:
    """Runs the load, and yields a sample of each node about once a second."""
    cluster = load.cluster
    started_at = time.monotonic()
    written_mib_at: dict[float, float] = {}
    cpu_s = [process_use(cluster, node)["cpu_s"] for node in cluster.nodes]
    while load.steps < turnovers * TURNOVER_STEPS:
        written_mib_at[time.monotonic()] = load.written_bytes / MIB
        calls_before = load.calls
        run_paced(load, SAMPLE_STEPS, STEP_S)
        now = time.monotonic()
        written_mib = load.written_bytes / MIB
        trimmed_mib = max((mib for at, mib in written_mib_at.items() if at < now - HISTORY_S), default=0)
        common = {
            "seconds": now - started_at,
            "turnovers": load.steps / TURNOVER_STEPS,
            "written_mib": written_mib,
            "live_mib": watcher.live_mib(),
            "history_mib": max(written_mib - trimmed_mib, min(written_mib, HISTORY_SHARES_MIB)),
        }
        for node in cluster.nodes:
            sample = {"node": node + 1} | common | disk_use(cluster, node) | process_use(cluster, node)
            sample["dead_mib"] = sample["tables_mib"] - sample["live_mib"] - sample["history_mib"]
            sample["cpu_ms_per_call"] = 1000 * (sample["cpu_s"] - cpu_s[node]) / (load.calls - calls_before)
            cpu_s[node] = sample["cpu_s"]
            yield sample


def max_tables_mib(needed_mib: float) -> float:
    return 1.5 * needed_mib + LEVEL_0_MIB


def judge(samples: list[Sample]) -> Iterator[tuple[bool, str]]:
    """Yields whether each limit holds for the samples of one node, with a description."""
    columns = {name: [sample[name] for sample in samples] for name in samples[0]}
    turnovers = columns["turnovers"]
    limits = MAX_GROWTH | {"cpu_ms_per_call": MAX_CPU_GROWTH * statistics.mean(columns["cpu_ms_per_call"])}
    for name, limit in limits.items():
        slope, intercept = statistics.linear_regression(turnovers, columns[name])
        first = intercept + slope * turnovers[0]
        last = intercept + slope * turnovers[-1]
        yield last - first <= limit, f"{name} goes from {first:.1f} to {last:.1f}, and may rise by {limit:.1f}"
    # The median leaves out the temporary files of compactions.
    tables_mib = statistics.median(columns["tables_mib"])
    needed_mib = statistics.median(columns["live_mib"]) + statistics.median(columns["history_mib"])
    limit = max_tables_mib(needed_mib)
    text = f"{needed_mib:.0f} MiB of keys and history take {tables_mib:.0f} MiB of tables, and may take {limit:.0f}"
    yield 0 < tables_mib <= limit, text


def compare_keys(load: Application, watcher: Watcher) -> None:
    cluster = load.cluster
    wait_until("the abandoned sessions expire", lambda: cluster.client.count("abandoned/") == 0, interval_s=1)
    wait_until("the cache fits its quota", lambda: cluster.client.count("cache/") <= CACHE_KEYS, interval_s=1)
    found = checksums(cluster)
    cached = {key: checksum for key, checksum in load.cached.items() if key in found}
    assert len(cached) >= CACHE_KEYS / 2, f"the cache has kept only {len(cached)} of {CACHE_KEYS} keys"
    assert_same(found, load.model | cached)
    wait_until("the watch has seen every change", lambda: watcher.checksums() == checksums(cluster), interval_s=1)
    cluster.kvctl("verify")
    print(f"ok: the model, the watch and all replicas agree on {len(found)} keys")


def check_steady(options: argparse.Namespace, cleanup: ExitStack) -> None:
    cluster = Cluster(options.annulus, "node", SHARDS, cleanup, env=SMALL_NODE)
    load = Application(cluster)
    logger = Service(cluster, "backup archive --interval 2s")
    logger.reach(0)
    watcher = Watcher(cluster, cleanup)
    samples: list[Sample] = []
    with open(options.csv, "w", buffering=1) as file:
        rows = csv.writer(file, lineterminator="\n")
        for sample in age(load, watcher, options.turnovers):
            if not samples:
                rows.writerow(sample.keys())
            rows.writerow(round(value, 3) for value in sample.values())
            samples.append(sample)

    failures = 0
    warm = [sample for sample in samples if sample["turnovers"] > WARM_UP_TURNOVERS]
    for node in cluster.nodes:
        for holds, text in judge([sample for sample in warm if sample["node"] == node + 1]):
            print(f"{'ok' if holds else 'FAILED'}: node {node + 1}: {text}")
            failures += not holds
    compare_keys(load, watcher)
    logger.catch_up()
    assert logger.metric("gaps_total") == 0, "the backup log has a gap"
    assert not failures, f"{failures} limits are exceeded after {options.turnovers} turnovers"


def check_request_ids(options: argparse.Namespace, cleanup: ExitStack) -> None:
    cluster = Cluster(options.annulus, "node", SHARDS, cleanup, env=SMALL_NODE)
    numbers = list(range(1, ID_COUNT + 1))

    def stored_bytes() -> list[float]:
        return [read_metric(port + HTTP, "annulus_history_bytes") for port in cluster.ports]

    repeat_at = time.monotonic() + ID_LIFETIME_S - 30
    assert [count_once(cluster, number) for number in numbers] == numbers
    wait_until("every node counts the ids", lambda: min(stored_bytes()) > 50 * ID_COUNT)
    print(f"ok: {ID_COUNT} ids take {stored_bytes()[0]:.0f} bytes")
    cluster.kill(*cluster.nodes)
    cluster.restart(*cluster.nodes)
    time.sleep(max(0, repeat_at - time.monotonic()))
    assert [count_once(cluster, number) for number in numbers] == numbers
    print("ok: after a crash and nine and a half minutes, every repeat gets its first result")
    wait_until("the ids are trimmed", lambda: max(stored_bytes()) == 0, 2 * ID_LIFETIME_S, interval_s=5)
    assert count_once(cluster, 1) == ID_COUNT + 1
    cluster.kvctl("verify")
    print("ok: their space comes back without further writes")


def check_downgrade(options: argparse.Namespace, cleanup: ExitStack) -> None:
    cluster = Cluster(options.old, "node", SHARDS, cleanup, nodes=1, env=SMALL_NODE)
    steps_per_mib = MIB // (ENTRIES_PER_STEP * ENTRY_BYTES)
    # A smaller backlog would be deleted before it leaves the upper levels.
    backlog_mib = 96
    limit_mib = max_tables_mib(backlog_mib)
    load = Queues(cluster, backlog_mib * steps_per_mib)

    def metric(name: str) -> float:
        return read_metric(cluster.ports[0] + HTTP, name)

    def write(mib: int) -> float:
        """Writes up to 25 MiB per second, and returns the smallest size of the tables meanwhile."""
        sizes = []
        for _ in range(mib):
            run_paced(load, steps_per_mib, 0.02)
            sizes.append(disk_use(cluster, 0)["tables_mib"])
        return min(sizes)

    def switch(program: str) -> None:
        cluster.kill(0)
        cluster.program = program
        cluster.restart(0)
        assert_same(checksums(cluster), load.model)

    def has_compacted() -> bool:
        runs = metric("annulus_engine_compaction_backlog_runs")
        write(4)
        return metric("annulus_engine_compaction_backlog_runs") < runs

    write(4 * backlog_mib)
    old_mib = write(LEVEL_0_MIB)
    # A release that sweeps cannot bloat its directory.
    if math.isnan(metric(SWEEPS)):
        assert old_mib > 1.25 * limit_mib, f"the directory is not bloated: its tables take {old_mib:.0f} MiB"
    print(f"ok: the old release keeps {backlog_mib} MiB in {old_mib:.0f} MiB of tables")

    switch(options.annulus)
    wait_until(f"the tables shrink to {limit_mib:.0f} MiB", lambda: write(1) <= limit_mib, 60, interval_s=0.2)
    wait_until("the node has swept", lambda: write(1) and metric(SWEEPS) > 0, 60)
    print(f"ok: the tables take {write(LEVEL_0_MIB):.0f} MiB after {metric(SWEEPS):.0f} sweeps")

    switch(options.old)
    # Without compaction, writes would stall at three times the usual size of level 0.
    write(4 * LEVEL_0_MIB)
    wait_until("the old release compacts level 0", has_compacted, 30)
    assert_same(checksums(cluster), load.model)
    print("ok: the old release finds the same keys in the swept directory, and compacts it")
    switch(options.annulus)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--csv", type=os.path.realpath, default=os.devnull, help="a file for the samples of `steady`")
    parser.add_argument("--turnovers", type=int, default=MIN_TURNOVERS, help="each takes 9 s; default: %(default)s")
    parts = {"steady": check_steady, "request-ids": check_request_ids}
    options = parse_options(parser, parts, {"downgrade": check_downgrade})
    if options.turnovers < MIN_TURNOVERS:
        parser.error(f"a trend needs at least {MIN_TURNOVERS} turnovers")
    install_client()
    run_parts(options)


if __name__ == "__main__":
    main()
