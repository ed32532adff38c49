"""Checks that repairs and moves respect free space, on nodes with small file systems.

Each node has a tmpfs in a private mount namespace, so this needs Linux and `unshare -rm`, but not root. A filler file
stands for other programs' data. A failed part prints the nodes' logs, and the other parts still run.
"""

import argparse
import base64
import itertools
import json
import os
import re
import shutil
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from support.placement import GrowingCluster, Node
from support.processes import ENVIRONMENT, run, spawn
from support.script import Part, parse_options, run_parts

MIB = 1 << 20
DISK_MIB = 256
VALUE_BYTES = 64 << 10
# This much above the reserve holds two log segments and the light load, but no copy of a group.
TIGHT = 6 * MIB
REPAIR_START_S = 15
# The manager plans every 5 s.
ROUND_S = 6


class TightNode(Node):
    def __init__(self, size_mib: int, name: str, args: list[str], cleanup: ExitStack, defaults: bool = False) -> None:
        self.disk = Path(name)
        self.disk.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={size_mib}m", "none", name)
        cleanup.callback(run, "umount", "--lazy", name)
        self.reserve = size_mib * MIB // 4
        self.filler = self.disk / "filler"
        self.filler.touch()
        variables = {}
        if not defaults:
            variables = {"ANNULUS_WAL_BUDGET": "16MiB", "ANNULUS_WAL_SEGMENT_BYTES": "2MiB"}
            args = [*args, "--memory=64MiB"]
        super().__init__(name, args, cleanup, ENVIRONMENT | variables)
        self.respawn = partial(spawn, name, args, cleanup, ENVIRONMENT | variables)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def fill(self) -> None:
        """Leaves no free byte, nor the preallocated log segment, which a start would free."""
        (self.disk / "data/log/next").unlink(missing_ok=True)
        self.add_space(-shutil.disk_usage(self.disk).free)
        assert shutil.disk_usage(self.disk).free == 0

    def available(self) -> int:
        """The free bytes above the reserve, which are negative on a full disk."""
        return shutil.disk_usage(self.disk).free - self.reserve

    def add_space(self, count: int = sys.maxsize) -> None:
        """Shrinks the filler by `count` bytes, or by all of them. A negative count grows it."""
        size = max(1, self.filler.stat().st_size - count)
        with self.filler.open("r+b") as file:
            file.truncate(size)
            os.posix_fallocate(file.fileno(), 0, size)


class Cluster(GrowingCluster[TightNode]):
    def __init__(self, annulus: str, first_nodes: int, cleanup: ExitStack) -> None:
        super().__init__(annulus, first_nodes, cleanup)
        # A key prefix for each shard.
        self.prefixes: dict[int, str] = {}
        self.expected: dict[str, str] = {}

    def start(self, flags: str = "", size_mib: int = DISK_MIB, program: str | None = None) -> int:
        node = self.add(partial(TightNode, size_mib), flags, program)
        if self.prefixes:
            self.wait(f"node {node} to join", lambda: any(row["id"] == node for row in self.kvctl("nodes")))
        return node

    def init(self, flags: str = "", shards: int = 8, data_mib: int = 24) -> None:
        run(self.annulus, "init", self.endpoints(), f"--shards={shards}", *flags.split())
        tags = (f"{{{number}}}" for number in itertools.count())
        while len(self.prefixes) < shards:
            tag = next(tags)
            self.prefixes[self.kvctl(f"explain key {tag}")["shard"]] = tag
        self.load(data_mib)
        self.kvctl("moves --wait")

    def load(self, size_mib: int) -> None:
        """Spreads incompressible values evenly over the shards."""
        with open("load.jsonl", "w") as file:
            for prefix in itertools.islice(itertools.cycle(self.prefixes.values()), size_mib * MIB // VALUE_BYTES):
                key = f"{prefix}{len(self.expected)}"
                self.expected[key] = base64.b64encode(os.urandom(VALUE_BYTES * 3 // 4)).decode()
                print(json.dumps({"key": key, "value": self.expected[key]}), file=file)
        self.kvctl("import load.jsonl")

    def tighten(self, available: dict[int, int]) -> None:
        """Sets the nodes' available bytes, until they have stopped reacting with checkpoints and purges."""
        changed_at = time.monotonic()

        def is_steady() -> bool:
            nonlocal changed_at
            for node, wanted in available.items():
                if abs(excess := self.nodes[node].available() - wanted) > MIB // 2:
                    # Small steps let a node react before its disk is full.
                    self.nodes[node].add_space(-min(excess, 3 * MIB))
                    changed_at = time.monotonic()
            return time.monotonic() > changed_at + ROUND_S

        self.wait("steady free space", is_steady)

    @contextmanager
    def capped(self, max_available: dict[int, int]) -> Iterator[None]:
        """Meanwhile, the filler takes the space that these nodes free beyond their cap."""
        done = threading.Event()

        def fill() -> None:
            while not done.wait(0.02):
                for node, cap in max_available.items():
                    if (excess := self.nodes[node].available() - cap) > 0:
                        self.nodes[node].add_space(-excess)

        with ThreadPoolExecutor() as threads:
            task = threads.submit(fill)
            try:
                yield
            finally:
                done.set()
                task.result()

    def kill(self, *nodes: int) -> None:
        self.kvctl("settings set down_after_ms 5000 --yes")
        for node in nodes:
            self.nodes.pop(node).process.kill()

    def voters(self) -> list[set[int]]:
        groups = self.kvctl("groups")
        return [{member["node"] for member in group["members"] if member["role"] != "learner"} for group in groups]

    def targets_since(self, earlier: dict[int, int]) -> set[int]:
        return {node for move, node in self.copies().items() if move not in earlier}

    def doctor(self) -> dict[str, Any]:
        """The findings and the advice, by name."""
        report = self.kvctl("doctor", codes=[0, 1])
        return {row.get("check") or row["kind"]: row for row in report["findings"] + report["advice"]}

    def wait_for_shortage(self) -> None:
        self.wait("a repair that needs space", lambda: "repair-needs-space" in self.doctor())
        result = self.attempt("moves --wait")
        assert result.returncode == 1 and "disk space" in result.stdout + result.stderr, result

    def wait_for_replicas(self, count: int = 3) -> None:
        def is_complete() -> bool:
            return all(len(voters) == count and voters <= set(self.nodes) for voters in self.voters())

        self.wait(f"{count} live replicas of each group", is_complete)

    def write_to_each_shard(self) -> None:
        for prefix in self.prefixes.values():
            key = f"{prefix}{len(self.expected)}"
            self.kvctl(f"put {key} {key}")
            self.expected[key] = key

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """No write may fail, and no further disk may reach its reserve. Verifies the data afterwards."""
        done = threading.Event()
        lowest = {number: node.available() for number, node in self.nodes.items() if node.available() > 0}
        nodes = dict(self.nodes)

        def write() -> None:
            while not done.wait(0.5):
                self.write_to_each_shard()

        def watch() -> None:
            while not done.wait(0.02):
                for number in lowest:
                    lowest[number] = min(lowest[number], nodes[number].available())

        with ThreadPoolExecutor() as threads:
            tasks = [threads.submit(write), threads.submit(watch)]
            try:
                yield
                # Flushes and compactions follow the last copy.
                time.sleep(ROUND_S)
            finally:
                done.set()
                print("  least MiB above the reserve:", {node: round(low / MIB, 1) for node, low in lowest.items()})
                for task in tasks:
                    task.result()
        assert min(lowest.values()) >= 0, "a disk has reached its reserve"
        self.verify()

    def verify(self) -> None:
        self.wait("the last move", lambda: not self.kvctl("moves"))
        self.write_to_each_shard()
        self.verify_keys()
        self.kvctl("verify")

    def verify_keys(self) -> None:
        rows = map(json.loads, self.attempt("export -").stdout.splitlines())
        stored = {row["key"]: row["value"] for row in rows}
        wrong = [key for key in stored | self.expected if stored.get(key) != self.expected.get(key)]
        assert not wrong, f"{len(wrong)} keys are missing or wrong, such as {wrong[0]}"


def waiting_repair(engine: str, options: argparse.Namespace, cleanup: ExitStack) -> None:
    """A repair that does not fit waits, and the space that it reports as missing is enough."""
    cluster = Cluster(options.annulus, 4, cleanup)
    for _ in range(4):
        cluster.start(f"--engine={engine}", size_mib=512)
    if engine == "sled":
        cluster.init("--lanes=1", data_mib=40)
    else:
        cluster.init()
    assert "no-headroom" not in cluster.doctor()
    # sled rewrites the large values next to a new key, so the light load alone can take about 20 MiB.
    available = dict.fromkeys([1, 2, 3], 36 * MIB if engine == "sled" else TIGHT)
    cluster.tighten(available)
    cluster.wait("the advice no-headroom", lambda: "no-headroom" in cluster.doctor(), REPAIR_START_S)
    earlier = cluster.copies()
    with cluster.under_load():
        # sled also shrinks its file under that load, by enough for the repair.
        with cluster.capped(available if engine == "sled" else {}):
            cluster.kill(4)
            cluster.wait_for_shortage()
            assert not cluster.targets_since(earlier), "a copy has started without space"
        for shortage in cluster.kvctl("rebalance plan")["shortages"]:
            if shortage["purpose"] == "repair":
                print(f"  node {shortage['node']} lacks {shortage['missing_bytes'] / MIB:.1f} MiB")
                # The load may start another log segment meanwhile, and makes sled grow.
                slack = 32 * MIB if engine == "sled" else 3 * MIB
                cluster.nodes[shortage["node"]].add_space(shortage["missing_bytes"] + slack)
        took_s = cluster.wait("the repair to start", lambda: cluster.targets_since(earlier), REPAIR_START_S)
        print(f"  the repair started after {took_s:.1f} s")
        cluster.wait_for_replicas()
    assert "repair-needs-space" not in cluster.doctor()


def full_target(engine: str, options: argparse.Namespace, cleanup: ExitStack) -> None:
    """A repair avoids the full node, although that node has no replicas and would otherwise get them."""
    cluster = Cluster(options.annulus, 4, cleanup)
    for _ in range(4):
        cluster.start(f"--engine={engine}")
    cluster.init(data_mib=8)
    cluster.kvctl("rebalance pause --yes")
    full = cluster.start(f"--engine={engine}")
    cluster.tighten({full: -TIGHT})
    with cluster.under_load():
        cluster.kill(4)
        cluster.kvctl("rebalance resume --yes")
        cluster.wait_for_replicas()
    assert full not in cluster.copies().values(), "a move has chosen the full disk"


def other_zone(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """A repair uses another zone while the proper one lacks space, and the replica returns later."""
    cluster = Cluster(options.annulus, 5, cleanup)
    for zone in "abcac":
        cluster.start(f"--zone={zone}")
    cluster.init()
    cluster.tighten({3: TIGHT})
    with cluster.under_load():
        cluster.kill(5)
        cluster.wait_for_replicas()
        assert {1, 2, 4} in cluster.voters(), "no group has two replicas in zone a"
        cluster.nodes[3].add_space()
        cluster.wait("a replica in each zone", lambda: all(ids in [{1, 2, 3}, {2, 3, 4}] for ids in cluster.voters()))


def lowering(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """A group of two that kept the full disk would refuse writes."""
    cluster = Cluster(options.annulus, 3, cleanup)
    for _ in range(3):
        cluster.start()
    cluster.init(data_mib=4)
    cluster.tighten({3: -30 * MIB})
    with cluster.under_load():
        for factor in [2, 1]:
            cluster.kvctl(f"settings set replication {factor} --yes")
            cluster.wait_for_replicas(factor)
            assert all(3 not in voters for voters in cluster.voters()), "a group has kept the full disk"


def loss(lost: list[int], options: argparse.Namespace, cleanup: ExitStack) -> None:
    """Only some repairs fit on the unequal disks. A new node makes up for a node, and more space for a zone."""
    cluster = Cluster(options.annulus, 6, cleanup)
    for zone, size_mib in zip("abcabc", [256, 320, 192, 224, 288, 256], strict=True):
        cluster.start(f"--zone={zone}", size_mib)
    cluster.init(data_mib=32)
    cluster.tighten({1: TIGHT, 2: 8 * MIB, 3: TIGHT, 4: 26 * MIB, 5: 10 * MIB})
    with cluster.under_load():
        cluster.kill(*lost)
        cluster.wait_for_shortage()
        if len(lost) == 1:
            cluster.start("--zone=c")
        else:
            for node in cluster.nodes.values():
                node.add_space()
        cluster.wait_for_replicas()


def compaction(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """The last copy to a small disk makes it compact the earlier ones. Another disk is full, so writes depend on it."""
    cluster = Cluster(options.annulus, 3, cleanup)
    for _ in range(3):
        cluster.start()
    cluster.init(shards=16, data_mib=38)
    cluster.tighten({1: -TIGHT})
    cluster.kvctl("node drain 3 --yes")
    cluster.start(size_mib=160)

    def is_drained() -> bool:
        cluster.write_to_each_shard()
        return all(3 not in voters for voters in cluster.voters())

    cluster.wait("the drain", is_drained)
    end = time.monotonic() + ROUND_S
    while time.monotonic() < end:
        cluster.write_to_each_shard()
    cluster.verify()


def last_replica(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """After a recovery from one replica, the second replica may use a reserve, but the third may not."""
    cluster = Cluster(options.annulus, 3, cleanup)
    for roles in ["storage,manager", "storage", "storage"]:
        cluster.start(f"--roles={roles}")
    cluster.init(shards=1, data_mib=10)
    cluster.kvctl("rebalance pause --yes")
    spares = [cluster.start("--roles=storage") for _ in range(2)]
    # The sender has no space for a snapshot either.
    cluster.tighten(dict.fromkeys([1, *spares], TIGHT))
    cluster.kill(2, 3)
    cluster.kvctl("rebalance resume --yes")
    cluster.wait("two lost nodes", lambda: cluster.attempt("recover --lost 2,3 --dry-run").returncode == 0)
    cluster.kvctl("recover --lost 2,3 --yes")
    cluster.wait_for_replicas(2)
    cluster.wait_for_shortage()
    full = [node for node in cluster.nodes.values() if node.available() < 0]
    assert len(full) == 1, f"{len(full)} nodes use their reserves"
    for node in cluster.nodes.values():
        node.add_space()
    cluster.wait_for_replicas()
    cluster.verify()


def mixed(manager: int, options: argparse.Namespace, cleanup: ExitStack) -> None:
    """Nodes with odd ids run the old release, and node `manager` leads the manager."""
    cluster = Cluster(options.annulus, 4, cleanup)
    programs = [options.old, options.annulus]
    for node, program in enumerate(2 * programs, 1):
        cluster.start("" if node == manager else "--roles=storage", program=program)
    cluster.init(data_mib=8)
    with cluster.under_load():
        cluster.kill(4)
        cluster.wait_for_replicas()
        added = {cluster.start("--roles=storage", program=program) for program in programs}
        cluster.wait("replicas on the new nodes", lambda: added <= set().union(*cluster.voters()))
        cluster.kvctl("moves --wait")
    assert cluster.kvctl("status")["manager"]["leader"] == manager


def advice(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """Runs the commands that `doctor` suggests for a disk that the node's own data has filled."""
    cluster = Cluster(options.annulus, 3, cleanup)
    for size_mib in [1024, 1024, DISK_MIB]:
        cluster.start(size_mib=size_mib)
    cluster.init()
    while True:
        if cluster.nodes[3].available() <= 0:
            finding = cluster.doctor().get("disk-full")
            # A compaction fills the disk only for a moment, which may have passed while `doctor` ran.
            if finding and cluster.nodes[3].available() <= 0:
                break
        cluster.assert_running()
        cluster.load(4)
    action = finding["action"]
    print(f"  with {len(cluster.expected) * VALUE_BYTES // MIB} MiB of data: {action}")
    assert "start another node with `--join`" in action
    cluster.start(size_mib=1024)
    plan = None
    for command in re.findall("`kvctl (.*?)`", action):
        if command == "rebalance plan":
            plan = cluster.kvctl(command)["plan"]
        elif command == "moves --wait":
            cluster.kvctl(command)
        else:
            cluster.kvctl(command.replace("ID", str(plan)) + " --yes")
    cluster.kvctl("moves --wait")
    cluster.wait("the end of disk-full", lambda: "disk-full" not in cluster.doctor())
    cluster.verify()
    assert "disk-full" not in cluster.doctor()


def with_small_node_3(options: argparse.Namespace, cleanup: ExitStack) -> Cluster:
    """The third node has the smallest supported disk, and the other two can continue without it."""
    cluster = Cluster(options.annulus, 3, cleanup)
    for size_mib in [2048, 2048, 512]:
        cluster.start(size_mib=size_mib)
    cluster.init()
    return cluster


def overfill_node_3(options: argparse.Namespace, cleanup: ExitStack) -> Cluster:
    cluster = with_small_node_3(options, cleanup)
    cluster.nodes[3].add_space(-200 * MIB)
    while len(cluster.expected) * VALUE_BYTES < 340 * MIB:
        cluster.assert_running()
        cluster.load(16)
    return cluster


def wait_for_advice(cluster: Cluster, check: str, words: str) -> str:
    action = ""

    def is_given() -> bool:
        nonlocal action
        action = cluster.doctor().get(check, {}).get("action", "")
        return words in action

    cluster.wait(f"the advice {words}", is_given)
    print(f"  {action}")
    return action


def assert_recovers(cluster: Cluster) -> None:
    symptoms = {"disk-full", "replica-lag", "replica-missing", "repair-needs-space", "node-down"}
    try:
        cluster.wait("the end of the findings", lambda: not symptoms & set(cluster.doctor()))
    except TimeoutError as error:
        available = {number: node.available() // MIB for number, node in cluster.nodes.items()}
        error.add_note(f"MiB above the reserve: {available}; findings: {cluster.doctor()}")
        raise
    cluster.verify()


def size_after(words: str, action: str) -> int:
    [(number, unit)] = re.findall(rf"{words} ([\d.]+) (MiB|GiB)", action)
    return int(float(number) * {"MiB": MIB, "GiB": 1024 * MIB}[unit])


def enlarge_as_advised(cluster: Cluster, check: str) -> None:
    action = wait_for_advice(cluster, check, "Enlarge its disk by")
    disk = cluster.nodes[3].disk
    size = shutil.disk_usage(disk).total + size_after("Enlarge its disk by", action)
    run("mount", "-o", f"remount,size={size}", str(disk))
    assert_recovers(cluster)


def stranded_enlarge(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """A node that receives no writes catches up once its disk has grown as much as `doctor` says."""
    enlarge_as_advised(overfill_node_3(options, cleanup), "disk-full")


def stranded_drain(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """If its replicas are too large for its disk, `doctor` advises a drain."""
    cluster = overfill_node_3(options, cleanup)
    action = wait_for_advice(cluster, "disk-full", "`kvctl node drain 3`")
    assert "start another node with `--join`" in action
    cluster.start(size_mib=size_after("Its replicas need", action) // MIB)
    for command in re.findall("`kvctl (.*?)`", action):
        cluster.kvctl(command if command == "moves --wait" else f"{command} --yes")
    assert_recovers(cluster)


def stranded_rebuild(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """Once deletions that never reached it have made its replicas small enough, `doctor` advises a rebuild."""
    cluster = overfill_node_3(options, cleanup)
    for prefix in cluster.prefixes.values():
        cluster.kvctl(f"delete --prefix {prefix} --yes")
    cluster.expected.clear()
    cluster.load(8)
    action = wait_for_advice(cluster, "disk-full", "delete its data directory")
    [command] = re.findall("`kvctl (.*?)`", action)
    cluster.kvctl(command)
    node = cluster.nodes[3]
    node.kill()
    shutil.rmtree(node.disk / "data")
    [flags] = re.findall("`(--node-id .*?)`", action)
    kept = [flag for flag in node.flags if not flag.startswith(("--node-id=", "--join="))]
    name, _, _, environment = node.respawn.args
    node.process = spawn(name, [options.annulus, *kept, *flags.split()], cleanup, environment)
    assert_recovers(cluster)


def stranded_needed(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """When another node is lost, the writes that the full node has missed do not overrun its disk."""
    cluster = with_small_node_3(options, cleanup)
    cluster.nodes[3].add_space(-200 * MIB)
    while "rejects log entries" not in cluster.doctor().get("disk-full", {}).get("action", ""):
        cluster.assert_running()
        cluster.load(32)
    # The leaders' logs retain this much, so the node needs no snapshot.
    cluster.load(64)
    other = cluster.nodes.pop(2)
    other.kill()
    cluster.wait("the loss of node 2", lambda: "node-down" in cluster.doctor())
    # An unpaced backlog would fill the disk within this time.
    time.sleep(2 * ROUND_S)
    other.process = other.respawn()
    cluster.nodes[2] = other
    enlarge_as_advised(cluster, "disk-full")


def snapshot_room(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """A node that is above its reserve, but has no room for the snapshot that it needs, catches up as advised."""
    cluster = with_small_node_3(options, cleanup)
    node = cluster.nodes.pop(3)
    node.kill()
    node.add_space(16 * MIB - node.available())
    cluster.load(240)
    node.process = node.respawn()
    cluster.nodes[3] = node
    enlarge_as_advised(cluster, "replica-lag")


def zero_free(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """A node with default settings starts without a free byte, serves reads and deletes, and restores its ballast."""
    cluster = Cluster(options.annulus, 1, cleanup)
    node = cluster.nodes[cluster.add(partial(TightNode, DISK_MIB, defaults=True), "", None)]
    cluster.init("--replication=1", data_mib=22)
    ballast = node.disk / "data/ballast"

    def has_ballast() -> bool:
        return ballast.exists() and ballast.stat().st_size > DISK_MIB * MIB // 32

    cluster.wait("the ballast", has_ballast)
    for start in range(3):
        node.kill()
        if start == 0:
            node.fill()
        node.process = node.respawn()
        cluster.wait("a read", lambda: cluster.attempt(f"get {min(cluster.expected)}").returncode == 0)
        cluster.verify_keys()
        print(f"  {shutil.disk_usage(node.disk).free / MIB:.1f} MiB are free after start {start + 1}")
    refused = cluster.attempt("put new value")
    assert refused.returncode != 0 and "disk" in refused.stdout + refused.stderr, refused
    for prefix in list(cluster.prefixes.values())[::2]:
        cluster.kvctl(f"delete --prefix {prefix} --yes")
        cluster.expected = {key: value for key, value in cluster.expected.items() if not key.startswith(prefix)}
    node.add_space()
    cluster.wait("a write", lambda: cluster.attempt("put new value").returncode == 0)
    cluster.expected["new"] = "value"
    cluster.wait("a new ballast", has_ballast)
    cluster.verify()


PARTS: dict[str, Part] = {
    "waiting-fjall": partial(waiting_repair, "fjall"),
    "waiting-sled": partial(waiting_repair, "sled"),
    "full-fjall": partial(full_target, "fjall"),
    "full-sled": partial(full_target, "sled"),
    "other-zone": other_zone,
    "lowering": lowering,
    "lost-node": partial(loss, [6]),
    "lost-zone": partial(loss, [3, 6]),
    "compaction": compaction,
    "last-replica": last_replica,
    "advice": advice,
    "stranded-enlarge": stranded_enlarge,
    "stranded-drain": stranded_drain,
    "stranded-rebuild": stranded_rebuild,
    "stranded-needed": stranded_needed,
    "snapshot-room": snapshot_room,
    "zero-free": zero_free,
}
MIXED_PARTS: dict[str, Part] = {"old-manager": partial(mixed, 1), "new-manager": partial(mixed, 2)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--unshared", action="store_true", help=argparse.SUPPRESS)
    options = parse_options(parser, PARTS, MIXED_PARTS)
    if not options.unshared:
        os.execvp("unshare", ["unshare", "-rm", sys.executable, "-Bu", *sys.argv, "--unshared"])
    run_parts(options)


if __name__ == "__main__":
    main()
