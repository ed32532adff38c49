"""Compares the Redis gateway with the Rust client and with a Valkey cluster, and prints Markdown tables.

    TMPDIR=$PWD/target python benches/redis_gateway.py target/dist/annulus

It needs Linux, and Valkey 9.1 or later on PATH. It starts its own clusters in TMPDIR, which should be on a disk.
For a quick check, add `--keys 2000 --rounds 1 --seconds 1 --kills 1 --node-timeout 2`.
For a replication lag that exceeds the kernel's socket buffers, add `--rounds 0 --value-bytes 4000`.
"""

import argparse
import itertools
import json
import os
import re
import resource
import shutil
import signal
import socket
import statistics
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/interop"))
from support import processes, waiting
from support.network import HOST, reserve_ports
from support.nodes import dev_command, has_dev_started
from support.script import workspace

SLOTS = 16_384
WRITERS = 64
TIMEOUT = 120
run = partial(processes.run, timeout_s=TIMEOUT, env=os.environ)
wait_until = partial(waiting.wait_until, limit_s=TIMEOUT, interval_s=0.02, ignoring=OSError)


@dataclass
class Cluster:
    ports: list[int]  # Those that speak the Redis protocol.
    victim: int  # The pid of a master or leader.
    replica: int  # The pid of one of its replicas.
    gateway: int = 0  # The gateway's pid.
    endpoint: str = ""


def connect(port: int) -> BinaryIO:
    with socket.create_connection((HOST, port), timeout=30) as connection:
        return connection.makefile("rwb")  # type: ignore[return-value]


def call(stream: BinaryIO, command: str = "") -> Any:
    """Sends an inline command, if given, and reads one reply. An error reply raises OSError."""
    if command:
        stream.write(f"{command}\r\n".encode())
        stream.flush()
    line = stream.readline().decode()
    kind, rest = line[:1], line[1:-2]
    if kind == "*":
        return [call(stream) for _ in range(int(rest))]
    if kind == "$":
        return None if rest == "-1" else stream.read(int(rest) + 2)[:-2].decode()
    if kind in ("+", ":"):
        return rest
    raise OSError(line or "connection closed")


def ask(ports: list[int], command: str) -> str:
    """Returns the replies of all ports, one after the other."""
    with ExitStack() as stack:
        return "\n".join(call(stack.enter_context(connect(port)), command) for port in ports)


@contextmanager
def annulus() -> Iterator[Cluster]:
    with workspace() as cleanup:
        base = reserve_ports(cleanup, 3)
        port = reserve_ports(cleanup)
        dev = dev_command(args.annulus, base, f"--redis {HOST}:{port}")
        processes.serve("dev", dev, has_dev_started, cleanup, TIMEOUT, os.environ)
        endpoint = f"{HOST}:{base}"
        groups = [args.annulus, "kvctl", "--endpoints", endpoint, "-o", "json", "groups"]
        wait_until("the leaders", lambda: all(it["leader"] == it["home"] for it in json.loads(run(*groups))))
        state = json.loads(Path("cluster/dev.json").read_text())
        yield Cluster([port], state["nodes"][0]["pid"], state["nodes"][1]["pid"], state["gateway"][0], endpoint)


@contextmanager
def valkey() -> Iterator[Cluster]:
    with workspace() as cleanup:
        ports = [reserve_ports(cleanup) for _ in range(6)]
        pids = {}
        for port in ports:
            directory = f"valkey-{port}"
            os.mkdir(directory)
            flags = (
                f"--bind {HOST} --port {port} --cluster-port {port + 1} --cluster-enabled yes --appendonly yes "
                f"--appendfsync always --cluster-node-timeout {args.node_timeout * 1000} --repl-diskless-sync-delay 0 "
                "--shutdown-on-sigterm now"
            )
            server = ["valkey-server", *flags.split(), "--save", "", "--dir", directory]
            pids[port] = processes.spawn(directory, server, cleanup, os.environ, signal.SIGTERM).pid
        wait_until("Valkey to start", lambda: ask(ports, "PING"))
        addresses = [f"{HOST}:{port}" for port in ports]
        run("valkey-cli", "--cluster", "create", *addresses, "--cluster-replicas", 1, "--cluster-yes")
        wait_until("the slots", lambda: ask(ports, "CLUSTER INFO").count("cluster_state:ok") == 6)
        wait_until("the roles", lambda: ask(ports, "CLUSTER NODES").count("slave") == 6 * 3)
        wait_until("the replicas", lambda: ask(ports[:3], "INFO replication").count("state=online") == 3)
        (replica,) = re.findall(r",port=(\d+)", ask(ports[:1], "INFO replication"))
        yield Cluster(ports, pids[ports[0]], pids[int(replica)])


def clocks(pid: int) -> tuple[float, float, float]:
    """Returns the wall time, the CPU time of the process, and that of all finished children, in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    cpu = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return time.monotonic(), cpu, sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def benchmark(target: str, flags: str) -> float:
    """Returns the rate. redis-benchmark fails on any error reply, except for redirects and CLUSTERDOWN."""
    output = run("redis-benchmark", "-h", HOST, "--csv", "-d", args.value_bytes, *target.split(), *flags.split())
    return float(output.splitlines()[-1].split(",")[1].strip('"'))


def table(header: str, rows: list[list[str]], notes: str) -> None:
    print(f"| {header} |\n| --- |{' ---: |' * header.count('|')}")
    print(*(f"| {' | '.join(row)} |" for row in rows), f"\n{notes}\n", sep="\n", flush=True)


def throughput() -> None:
    with annulus() as ours, valkey() as theirs:
        # With --cluster, redis-benchmark picks a random slot for each pipeline, and -r counts the keys of one slot.
        per_slot, masters = max(1, round(args.keys / SLOTS)), theirs.ports[:3]
        gateway, cluster = f"-p {ours.ports[0]} -r {args.keys}", f"-p {masters[0]} -r {per_slot} --cluster"

        def preload(target: str, ports: list[int], keys: int, flags: str) -> bool:
            benchmark(target, f"-t set --sequential {flags}")
            return sum(map(int, ask(ports, "DBSIZE").split())) == keys

        wait_until("the keys", lambda: preload(gateway, ours.ports, args.keys, f"-c 8 -P 128 -n {args.keys}"))
        flags = f"-c 512 -P {per_slot} -n {4 * SLOTS * per_slot} --seed"
        seeds = itertools.count()
        wait_until("the keys", lambda: preload(cluster, masters, SLOTS * per_slot, f"{flags} {next(seeds)}"))

        samples = defaultdict(list)
        cases = list(itertools.product(["set", "get"], [(64, 1), (8, 128)]))
        for _, case in itertools.product(range(args.rounds), cases):
            command, (connections, depth) = case
            flags = f"-t {command} -c {connections} -P {depth} --duration"
            benchmark(gateway, f"{flags} 1")
            before = clocks(ours.gateway)
            rate = benchmark(gateway, f"{flags} {args.seconds}")
            wall, gateway_cpu, tool_cpu = (end - start for start, end in zip(before, clocks(ours.gateway), strict=True))
            millions = rate * wall / 1e6

            bench = (
                f"kvctl --endpoints {ours.endpoint} -o json bench --workload {command.replace('set', 'put')} "
                f"--in-flight {connections * depth} --keys {args.keys} --value-bytes {args.value_bytes} --seconds"
            )
            report = json.loads(run(args.annulus, *bench.split(), args.seconds))
            if report["failed"]:
                sys.exit(f"kvctl bench had failures: {report['examples']}")

            valkey_rate = benchmark(cluster, f"{flags} {args.seconds} --warmup 1")
            if problems := re.findall(r"errorstat_\S+|keyspace_misses:[1-9]\d*", ask(masters, "INFO stats errorstats")):
                sys.exit(f"Valkey had errors or missing keys: {problems}")
            samples[case].append((rate, report["throughput"], gateway_cpu / millions, tool_cpu / millions, valkey_rate))

    rows = []
    for (command, (connections, depth)), rounds in samples.items():
        rate, native, gateway_cpu, tool_cpu, valkey_rate = map(statistics.median, zip(*rounds, strict=True))
        name, cpu = f"`{command.upper()}`, `-c {connections} -P {depth}`", f"{gateway_cpu:.1f} / {tool_cpu:.1f} µs"
        rows.append([name, f"{rate:,.0f}", f"{native:,.0f}", f"{rate / native:.2f}", cpu, f"{valkey_rate:,.0f}"])
    table(
        "per second | gateway | Rust client | ratio | CPU of gateway / redis-benchmark | Valkey cluster",
        rows,
        f"Medians of {args.rounds} rounds of {args.seconds} s on {args.keys:,} keys (Valkey: {SLOTS * per_slot:,}),\n"
        f"with values of {args.value_bytes:,} bytes.\n"
        "Keys are preloaded, except for the Rust client's puts: `kvctl bench` starts those on an empty prefix.\n"
        f"On Valkey, redis-benchmark sends each pipeline to one slot, which has {per_slot} of the keys.",
    )


def write_and_verify(cluster: Cluster, tag: int, acks: dict[str, float], killed: threading.Event) -> int:
    """Writes keys with one hash tag until writes work again after the kill. Returns how many of them are lost.

    The tag keeps a writer on one shard, so that a stalled or dead node does not hold up writes to the others.
    """
    ports, numbers, remaining = itertools.cycle(cluster.ports), itertools.count(), 10
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        with suppress(OSError), connect(next(ports)) as stream:
            while remaining and time.monotonic() < deadline:
                key, is_after_kill = f"{{{tag}}}:{next(numbers)}", killed.is_set()
                if call(stream, f"SET {key} {key:x<{args.value_bytes}}") == "OK":
                    acks[key] = time.monotonic()
                    remaining -= is_after_kill
            if not remaining:
                keys = list(acks)
                batches = (" ".join(keys[at : at + 50]) for at in range(0, len(keys), 50))
                values = [value for batch in batches for value in call(stream, f"MGET {batch}")]
                return sum(value != f"{key:x<{args.value_bytes}}" for key, value in zip(keys, values, strict=True))
        time.sleep(0.01)
    raise TimeoutError("the cluster did not recover")


def kill(cluster: Cluster, is_stalled: bool) -> tuple[int, int, int, float]:
    """Returns the acknowledged writes, those of the second before the kill, those lost, and the longest pause."""
    acks: list[dict[str, float]] = [{} for _ in range(WRITERS)]
    killed = threading.Event()
    with ThreadPoolExecutor(WRITERS) as threads:
        writers = [threads.submit(write_and_verify, cluster, tag, acks[tag], killed) for tag in range(WRITERS)]
        try:
            wait_until("the writers", lambda: all(len(keys) >= 100 for keys in acks))
            if is_stalled:
                os.kill(cluster.replica, signal.SIGSTOP)
            time.sleep(1)
            os.kill(cluster.victim, signal.SIGKILL)
            at = time.monotonic()
        finally:
            os.kill(cluster.replica, signal.SIGCONT)
            killed.set()
        lost = sum(writer.result() for writer in writers)
    pause = max(later - earlier for keys in acks for earlier, later in itertools.pairwise(keys.values()))
    times = [ack for keys in acks for ack in keys.values()]
    return len(times), sum(at - 1 <= ack <= at for ack in times), lost, pause


def losses() -> None:
    rows = []
    for is_stalled, system in itertools.product([False, True], [annulus, valkey]):
        results = []
        for _ in range(args.kills):
            with system() as cluster:
                results.append(kill(cluster, is_stalled))
        acknowledged, recent, lost, pauses = zip(*results, strict=True)
        name = f"{system.__name__.title()}, {'replica stalled for 1 s' if is_stalled else 'plain kill'}"
        each = " + ".join(f"{count:,}" for count in lost)
        rows.append([name, f"{sum(acknowledged):,}", f"{sum(recent):,}", each, f"{max(pauses):.1f} s"])
    table(
        f"{args.kills} kills | acknowledged | in the second before a kill | lost, by kill | longest pause",
        rows,
        f"Each kill is a SIGKILL in a new cluster. {WRITERS} connections write values of {args.value_bytes:,} bytes,\n"
        "about a third of them to the victim.\n"
        f"Valkey's pause follows `cluster-node-timeout`, which is {args.node_timeout} s here and 15 s by default.\n"
        "The stall (SIGSTOP until the kill) stands for replication lag. A Valkey master keeps acknowledging, but its\n"
        "kernel still delivers what is in the socket buffers (about 4 MiB by default) after the process has died.\n"
        "So few writes are lost, if any, until the lag exceeds that. A crash of the host would lose the send buffer.\n"
        "An Annulus leader acknowledges only what the third node has synced too.",
    )


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("annulus", help="the path of the annulus binary")
parser.add_argument("--keys", type=int, default=100_000)
parser.add_argument("--value-bytes", type=int, default=100, help="20 to 50,000")
parser.add_argument("--rounds", type=int, default=3, help="0 skips the throughput table")
parser.add_argument("--seconds", type=int, default=2, help="of each measurement, after a warm-up of one second")
parser.add_argument("--kills", type=int, default=3, help="for each system and case; 0 skips the table of lost writes")
parser.add_argument("--node-timeout", type=int, default=5, help="Valkey's cluster-node-timeout, in seconds")
args = parser.parse_args()
args.annulus = os.path.abspath(shutil.which(args.annulus) or args.annulus)
signal.signal(signal.SIGTERM, signal.default_int_handler)
if args.rounds:
    throughput()
if args.kills:
    losses()
