"""Checks that replicas follow size and leaders follow load, and prints the figures.

`kvctl bench` generates the skew. Sizes come from the shards and loads from the nodes' request counters, so no figure
depends on what the manager has stored. tight_disks.py checks repairs and rebalancing in clusters of mixed releases.
"""

import argparse
import itertools
import json
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from statistics import mean

from support.network import fetch
from support.nodes import HTTP
from support.placement import LIMIT_S, GrowingCluster, Node
from support.processes import ENVIRONMENT, run, spawn
from support.script import Part, parse_options, run_parts

MIB = 1 << 20
NODE_FLAGS = "--memory=128MiB"
BALANCE_AFTER_S = 5
# A second change can follow the first after three periods.
QUIET_S = 6 * BALANCE_AFTER_S
# Merges resume 150 periods after a change of the loads. This allows for them with a period of 1 s.
MERGES_RESUME_S = 170
SAMPLE_S = 4
# The manager ignores the load of a node that serves no more requests per second than this.
MIN_RATE = 1000


class Cluster(GrowingCluster[Node]):
    def __init__(self, annulus: str, nodes: int, cleanup: ExitStack, program: str | None = None) -> None:
        super().__init__(annulus, nodes, cleanup)
        for _ in range(nodes):
            self.add(Node, NODE_FLAGS, program)
        run(program or annulus, "init", self.endpoints())
        self.kvctl("moves --wait")

    def change(self, **settings: str) -> None:
        for name, value in settings.items():
            self.kvctl(f"settings set {name} {value} --yes")

    def store_tenants(self) -> None:
        """Writes 18 MiB for twelve tenants and 3 MiB without tags. Groups of 4 MiB stand for the default of 4 GiB."""
        self.change(max_group_bytes="4MiB")
        for flags in ["--tags=12 --zipf-tags --keys=928 --value-bytes=20000", "--keys=3000 --value-bytes=1000"]:
            self.kvctl(f"bench --workload=get --seconds=2 --rate=10 --keep {flags}")
        self.kvctl("moves --wait")

    def grow(self, count: int, program: str | None = None) -> None:
        self.kvctl("rebalance pause --yes")
        while len(self.nodes) < count:
            self.add(Node, NODE_FLAGS, program)
        self.wait("the new nodes", lambda: [row["state"] for row in self.kvctl("nodes")] == count * ["up"])
        self.kvctl("rebalance resume --yes")
        self.kvctl("moves --wait")

    def upgrade(self, number: int) -> None:
        self.kvctl(f"node can-stop {number} --wait")
        node = self.nodes[number]
        node.process.terminate()
        node.process.wait(LIMIT_S)
        node.process = spawn(f"node{number}", [self.annulus, *node.flags], self.cleanup)
        self.wait(f"node {number} to be ready", lambda: fetch(self.port(number, HTTP), "readyz") is not None)

    def replicas(self) -> dict[tuple[int, int], int]:
        """The live bytes of each replica, by shard and node."""
        shards = self.kvctl("shards")
        return {(shard["id"], replica["node"]): shard["bytes"] for shard in shards for replica in shard["replicas"]}

    def sizes(self) -> list[float]:
        """Each node's live MiB."""
        sizes = dict.fromkeys(self.nodes, 0.0)
        for (_, node), size in self.replicas().items():
            sizes[node] += size / MIB
        return list(sizes.values())

    def requests(self, node: int) -> float:
        lines = (fetch(self.port(node, HTTP), "metrics") or "").splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith("annulus_requests_total{"))

    def rates(self) -> list[float]:
        """Each node's requests per second."""
        first = {node: (self.requests(node), time.monotonic()) for node in self.nodes}
        time.sleep(SAMPLE_S)
        return [(self.requests(node) - count) / (time.monotonic() - since) for node, (count, since) in first.items()]

    def moves(self, after: int = 0) -> dict[int, str]:
        """The kinds of the data groups' moves, splits and merges, by id."""
        moves = self.kvctl("moves --all")
        return {move["id"]: move["kind"] for move in moves if move["id"] > after and move.get("group") != 0}

    def last_move(self) -> int:
        return max(self.moves(), default=0)

    def wait_for_rest(self) -> None:
        seen_at: dict[int, float] = {}

        def is_quiet() -> bool:
            time.sleep(1)
            return time.monotonic() > seen_at.setdefault(self.last_move(), time.monotonic()) + QUIET_S

        self.wait(f"{QUIET_S} s without a move", is_quiet, LIMIT_S + QUIET_S)

    def tags_in_one_group(self) -> dict[int, str]:
        """Three tags, by their different shards."""
        groups: dict[int, dict[int, str]] = {}
        names = (f"hot{number}" for number in itertools.count())
        tags: dict[int, str] = {}
        while len(tags) < 3:
            name = next(names)
            place = self.kvctl(f"explain key {{{name}}}")
            tags = groups.setdefault(place["group"], {})
            tags[place["shard"]] = name
        return tags

    def has_leader_for_each(self, tags: dict[int, str]) -> bool:
        leaders = {shard["leader"] for shard in self.kvctl("shards") if shard["id"] in tags}
        return len(leaders - {None}) == len(tags)

    @contextmanager
    def hot(self, tags: list[str], workload: str = "b") -> Iterator[None]:
        """Loads the tags equally, and prints the nodes' first rates. No request may fail or take over 5 s."""
        line = "bench --distribution=uniform --keys=960 --in-flight=128 --seconds=900 --timeout=5s"
        args = [self.annulus, "kvctl", self.endpoints(), *line.split()]
        args += [f"--workload={workload}", "--tags=" + ",".join(tags)]
        wanted = sum(map(self.requests, self.nodes)) + 10_000
        bench = self.cleanup.enter_context(subprocess.Popen(args, stdout=subprocess.PIPE, env=ENVIRONMENT))
        self.cleanup.callback(bench.kill)
        self.wait("the end of the warm-up", lambda: sum(map(self.requests, self.nodes)) > wanted)
        rates = self.rates()
        describe("requests/s before", rates)
        assert max(rates) > MIN_RATE, "this machine or build is too slow to make a node hot"
        yield
        bench.send_signal(signal.SIGINT)
        report = json.loads(bench.communicate(timeout=LIMIT_S)[0])
        print(f"  {report['latency']['count']} requests; the slowest took {report['latency']['max_us'] // 1000} ms")
        for field in ["failed", "unanswered", "violations"]:
            assert not report[field], f"{field}: {report[field]}, such as {report['examples']}"


def describe(what: str, amounts: list[float]) -> float:
    """Prints each node's amount, and returns the largest divided by the mean."""
    ratio = max(amounts) / mean(amounts)
    print(f"  {what}: {[round(amount, 1) for amount in amounts]}, largest/mean {ratio:.2f}")
    return ratio


def sizes(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """Twelve Zipf tenants grow from three to six nodes, and end as `what-if` has predicted."""
    cluster = Cluster(options.annulus, 3, cleanup)
    cluster.change(merge_after="3s")
    cluster.store_tenants()
    before = cluster.replicas()
    prediction = cluster.kvctl("what-if --add-nodes 3")
    cluster.grow(6)
    result = cluster.sizes()
    predicted_ratio = describe("predicted MiB", [node["bytes_after"] / MIB for node in prediction["nodes"]])
    ratio = describe("MiB", result)
    print(f"  largest/smallest {max(result) / min(result):.2f}")
    stored = sum(before.values())
    moved = sum(size for replica, size in cluster.replicas().items() if replica not in before)
    # Unlike the difference of the tables, the snapshots include replicas that were copied twice.
    sent = sum(move["bytes_done"] for move in cluster.kvctl("moves --all") if move["kind"] == "reseat")
    print(f"  copied {moved / stored:.0%} of the stored data, in snapshots of {sent / stored:.0%}")
    print(f"  predicted to copy {prediction['bytes_to_move'] / stored:.0%}")
    assert max(result) < 2 * min(result) and ratio <= 1.25, "the sizes are uneven"
    assert moved <= 0.6 * stored, "the join has copied too much"
    assert abs(ratio - predicted_ratio) <= 0.1, "the prediction is wrong"


def three_tags(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """Three hot tags in one group get three leaders without a copy, and keep them once merges resume."""
    cluster = Cluster(options.annulus, 3, cleanup)
    tags = cluster.tags_in_one_group()
    with cluster.hot(list(tags.values())):
        cluster.change(merge_after="1s", balance_after=f"{BALANCE_AFTER_S}s")
        took_s = cluster.wait("three leaders", lambda: cluster.has_leader_for_each(tags), 60)
        cluster.kvctl("moves --wait")
        print(f"  three leaders after {took_s:.0f} s, by {list(cluster.moves().values())}")
        describe("requests/s after", cluster.rates())
        last = cluster.last_move()
        time.sleep(2 * QUIET_S)
        assert not cluster.moves(last), f"the manager has not come to rest: {cluster.moves(last)}"
        cluster.change(balance_after="1s")
        time.sleep(MERGES_RESUME_S - 2 * QUIET_S)
        later = list(cluster.moves(last).values())
        print(f"  changes after merges have resumed: {later}")
        assert cluster.has_leader_for_each(tags) and "split" not in later, "a merge has undone the balance"
    assert not cluster.copies(), "load has caused a copy"


def eight_tags(name: str, options: argparse.Namespace, cleanup: ExitStack) -> None:
    """Eight equally hot tags spread over four nodes."""
    cluster = Cluster(options.annulus, 4, cleanup)
    with cluster.hot([f"{name}{number}" for number in range(8)], workload="get"):
        cluster.change(balance_after=f"{BALANCE_AFTER_S}s")
        cluster.wait_for_rest()
        ratio = describe("requests/s after", cluster.rates())
        print(f"  changes: {list(cluster.moves().values())}")
    assert "reseat" not in cluster.moves().values(), "load has caused a copy"
    assert ratio <= 1.3, "the load is uneven"


def upgrade(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """An upgrade leaves a skewed, hot cluster as it is, until the operator sets `balance`."""
    cluster = Cluster(options.annulus, 3, cleanup, options.old)
    # Since 0.1.6, a new cluster balances by size and load.
    if "balance" in cluster.kvctl("settings get"):
        cluster.change(balance="shards")
    cluster.store_tenants()
    cluster.grow(6, options.old)
    describe("MiB before", cluster.sizes())
    tags = cluster.tags_in_one_group()
    last = cluster.last_move()
    with cluster.hot(list(tags.values())):
        for node in cluster.nodes:
            cluster.upgrade(node)
        cluster.kvctl("upgrade finish --yes")
        assert cluster.kvctl("settings get")["balance"] == "shards"
        cluster.change(balance_after=f"{BALANCE_AFTER_S}s")
        cluster.wait_for_rest()
        # Leaders leave a node for its restart, and then return.
        changes = set(cluster.moves(last).values()) & {"reseat", "rehome", "split", "merge"}
        assert not changes, f"the upgrade has caused {changes}"
        print("  the upgrade has moved nothing")
        cluster.change(balance="load")
        cluster.wait_for_rest()
        describe("requests/s after", cluster.rates())
        assert describe("MiB after", cluster.sizes()) <= 1.3, "the sizes are uneven"
        assert cluster.has_leader_for_each(tags), "two hot tags share a leader"


PARTS: dict[str, Part] = {
    "sizes": sizes,
    "three-tags": three_tags,
    **{f"eight-{name}s": partial(eight_tags, name) for name in ["tenant", "user", "shop", "room"]},
}

if __name__ == "__main__":
    run_parts(parse_options(argparse.ArgumentParser(description=__doc__), PARTS, {"upgrade": upgrade}))
