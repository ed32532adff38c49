"""Measures a cache's hit rate and peak size, and the CPU time that a quota adds to a put.

Use a release build. The part `hits` needs Valkey. The servers run on loopback ports. A failed part prints their logs,
and the other parts still run.
"""

import argparse
import itertools
import os
import random
import shutil
import statistics
import time
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

from redis_gateway_checks import servers
from redis_gateway_checks.resp import Connection, command, text, wire
from support.clients import install_client
from support.cluster import Cluster
from support.network import reserve_ports
from support.processes import serve
from support.script import parse_options, positive, run_parts
from support.waiting import wait_until

DATABASE = "redis/0/"
VALUE = b"v" * 100
# The gateway runs up to 128 commands of a pipeline at a time.
BATCH = 100
CPU_ROUNDS = 6


def set_quota(cluster: Cluster, prefix: str, limits: str = "") -> None:
    cluster.kvctl(f"quota set {prefix} {limits} --yes")
    wait_until("the prefix is counted", lambda: usage(cluster)["is_complete"])


def usage(cluster: Cluster) -> Any:
    return cluster.kvctl("quota list")[0]


def size(cluster: Cluster) -> int:
    """The keys of all shards. Unlike the reported usage, this figure does not wait for heartbeats."""
    return sum(shard["keys"] for shard in cluster.kvctl("shards"))


def start_cache(options: argparse.Namespace, cleanup: ExitStack) -> tuple[Cluster, Connection]:
    cluster, port = Cluster(options.annulus, "cache", 128, cleanup), reserve_ports(cleanup)
    set_quota(cluster, DATABASE, f"--keys {options.limit} --evict")
    args = [options.annulus, "redis", "--listen", f"127.0.0.1:{port}", *cluster.options]
    serve("gateway", args, lambda: servers.answers(port), cleanup)
    return cluster, cleanup.enter_context(Connection(port))


def name(number: int) -> str:
    return f"key:{number:09}"


def store(server: Connection, numbers: list[int] | range) -> None:
    for reply in server.pipeline([command("SET", name(number), VALUE) for number in numbers]):
        assert reply == b"+OK\r\n", reply


def look_up(server: Connection, numbers: list[int]) -> int:
    """Reads the keys, sets those that are missing, and returns the number of hits."""
    replies = [wire(it) for it in server.pipeline([command("GET", name(number)) for number in numbers])]
    missed = [number for number, reply in zip(numbers, replies, strict=True) if reply == b"$-1\r\n"]
    hits = sum(text(reply) == VALUE for reply in replies)
    assert hits + len(missed) == len(numbers), set(replies)
    store(server, list(dict.fromkeys(missed)))
    return hits


class Valkey:
    """Valkey limits only memory, so `steer` adjusts `maxmemory` until the number of keys is right."""

    def __init__(self, cleanup: ExitStack) -> None:
        self.connection, self.memory = cleanup.enter_context(Connection(servers.valkey(cleanup))), 0
        assert self.connection.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru") == b"+OK\r\n"

    def steer(self, wanted: int) -> int:
        """Returns the current number of keys."""
        keys = int(wire(self.connection.call("DBSIZE"))[1:])
        if not self.memory:
            self.memory = int(wire(self.connection.call("INFO", "memory")).split(b"used_memory:")[1].split()[0])
        # A key takes more memory than its value, so this step does not overshoot.
        self.memory += (wanted - keys) * len(VALUE)
        assert self.connection.call("CONFIG", "SET", "maxmemory", self.memory) == b"+OK\r\n"
        return keys


def simulate(requests: list[int], limit: int, reads_count: bool) -> list[bool]:
    """Whether each request hits an exact cache, which evicts the least recently used or the oldest key."""
    cache: OrderedDict[int, None] = OrderedDict()
    hits = []
    for number in requests:
        hits.append(number in cache)
        cache[number] = None
        if reads_count:
            cache.move_to_end(number)
        if len(cache) > limit:
            cache.popitem(last=False)
    return hits


def measure_hits(options: argparse.Namespace, cleanup: ExitStack) -> None:
    valkey, (cluster, gateway) = Valkey(cleanup), start_cache(options, cleanup)
    caches = {"Annulus": gateway, "Valkey": valkey.connection}
    keys, draw = range(5 * options.limit), random.Random(1)
    weights = list(itertools.accumulate((rank + 1) ** -0.99 for rank in keys))
    requests = draw.sample(keys, options.limit)
    for server in caches.values():
        for start in range(0, options.limit, BATCH):
            store(server, requests[start : start + BATCH])

    # Valkey's clock counts seconds, so its hit rate depends on the pace. Both caches get each batch in turn.
    def run(seconds: float) -> tuple[int, dict[str, float], dict[str, float]]:
        hits, count, deadline = dict.fromkeys(caches, 0), 0, time.monotonic() + seconds
        sizes: dict[str, list[int]] = {it: [] for it in caches}
        while time.monotonic() < deadline:
            sizes["Annulus"].append(size(cluster))
            sizes["Valkey"].append(valkey.steer(sizes["Annulus"][-1]))
            for _ in range(50):
                batch = draw.choices(keys, cum_weights=weights, k=BATCH)
                requests.extend(batch)
                count += BATCH
                for it, server in caches.items():
                    hits[it] += look_up(server, batch)
        return count, {it: 100 * hits[it] / count for it in caches}, {it: statistics.mean(sizes[it]) for it in caches}

    run(options.seconds / 2)
    count, rates, sizes = run(options.seconds / 2)
    print(f"{count} reads of {len(keys)} keys (Zipf 0.99) in {options.seconds / 2:.0f} s, after an equal warm-up")
    for it in caches:
        print(f"{it}: {rates[it]:.1f}% hits with a mean of {sizes[it]:.0f} keys")
    for it, reads_count in [("exact LRU", True), ("oldest write first", False)]:
        rate = 100 * sum(simulate(requests, options.limit, reads_count)[-count:]) / count
        print(f"{it}, computed: {rate:.1f}% hits with {options.limit} keys")
    assert abs(sizes["Valkey"] / sizes["Annulus"] - 1) < 0.03, "the sizes differ, so the rates prove nothing"
    assert rates["Annulus"] >= rates["Valkey"] - 5, "the hit rate is more than 5 points below Valkey's"


def measure_peak(options: argparse.Namespace, cleanup: ExitStack) -> None:
    (cluster, gateway), rate, limit = start_cache(options, cleanup), options.rate or 5_000, options.limit
    assert rate * options.seconds >= 3 * limit, "too few writes for this --limit; raise --rate or --seconds"
    written, started = 0, time.monotonic()

    def write() -> None:
        nonlocal written
        while (elapsed_s := time.monotonic() - started) < options.seconds:
            due = min(int(elapsed_s * rate), written + 10 * BATCH)
            store(gateway, range(written, due))
            written = due
            time.sleep(0.005)

    first, later = [], []
    with ThreadPoolExecutor(1) as thread:
        writing = thread.submit(write)
        while not writing.done():
            (first if written < 2 * limit else later).append(size(cluster))
            time.sleep(0.05)
        writing.result()
    print(f"{written / options.seconds:.0f} of {rate} new keys/s for {options.seconds} s, with a limit of {limit} keys")
    assert later, "the cluster is too slow to fill the cache twice"
    print(f"peak while it first fills: {max(first) / limit:.1%} of the limit")
    print(f"afterwards: {min(later) / limit:.1%} to {max(later) / limit:.1%} in {len(later)} samples")
    is_met = max(first + later) <= 1.1 * limit and written >= 0.98 * rate * options.seconds
    print(f"the target of 110% at this rate is {'met' if is_met else 'missed'}")
    wait_until(
        "the cache is within its limit, and its usage equals a count",
        lambda: usage(cluster)["keys"] == cluster.client.count(DATABASE) <= limit,
    )
    print(f"ok: no write was refused, and {usage(cluster)['keys']} keys remain")


def cpu_per_put(options: argparse.Namespace, variant: str) -> float:
    with ExitStack() as cleanup:
        cluster = Cluster(options.baseline if variant == "baseline" else options.annulus, variant, 128, cleanup)
        # All variants get their load from the same client.
        cluster.program = options.annulus
        if variant == "counted":
            set_quota(cluster, "kvctl-bench:")
        pace = f"--rate {options.rate}" if options.rate else ""
        report = cluster.kvctl(f"bench --workload put --keep --seconds {max(1, options.seconds // 20)} {pace}")
        assert not report["failed"], report
        if variant == "counted":
            wait_until("the puts were counted", lambda: usage(cluster)["keys"] == report["keys"]["written"])
    for node in cluster.nodes:
        shutil.rmtree(f"{variant}{node + 1}")
    return float(report["per_operation"]["cpu_us"])


def measure_cpu(options: argparse.Namespace, _: ExitStack) -> None:
    runs: dict[str, list[float]] = {it: [] for it in ["baseline"] * bool(options.baseline) + ["plain", "counted"]}
    # Each run has a new cluster, and the order alternates, so that neither a placement nor a drift favours one variant.
    for number in range(CPU_ROUNDS):
        for variant in list(runs)[:: -1 if number % 2 else 1]:
            runs[variant].append(round(cpu_per_put(options, variant), 1))
    for variant, figures in runs.items():
        print(f"{variant}: a median of {statistics.median(figures):.1f} us of the nodes' CPU per put in {figures}")
    for variant, base, target in [("plain", "baseline", 0.1), ("counted", "plain", 0.05)]:
        if base in runs:
            change = statistics.median(runs[variant]) / statistics.median(runs[base]) - 1
            outcome = "met" if change <= target else "missed"
            print(f"{variant} against {base}: {change:+.1%}; the target of {target:+.0%} is {outcome}")


def key_limit(word: str) -> int:
    if not 1_000 <= int(word) <= 200_000:
        raise argparse.ArgumentTypeError("must be 1000 to 200000")
    return int(word)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--rate", type=positive, help="writes per second; default: 5000 for peak, and a closed loop for cpu"
    )
    parser.add_argument(
        "--seconds", type=positive, default=60, help="the load of hits and peak; cpu runs for a 20th each"
    )
    parser.add_argument("--limit", type=key_limit, default=20_000, help="the cache's keys; default: %(default)s")
    parser.add_argument("--baseline", type=os.path.realpath, help="another binary for cpu")
    options = parse_options(parser, {"hits": measure_hits, "peak": measure_peak, "cpu": measure_cpu})
    install_client()
    run_parts(options)


if __name__ == "__main__":
    main()
