"""Checks `kvctl mirror` under faults and with credentials, and measures its lag over a slow link.

Installs the Python client of this checkout into a temporary directory. The servers run on loopback ports. A failed part
prints their logs, and the other parts still run.
"""

import argparse
import json
import math
import queue
import random
import socket
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from support.clients import install_client, sdk
from support.cluster import MARKERS, Cluster
from support.network import read_metric, reserve_ports
from support.processes import ENVIRONMENT, attempt, kill, run, spawn
from support.script import parse_options, positive, run_parts
from support.waiting import wait_until

# Scans do not report leases, so leased keys have this value.
LEASED = b"leased"
PROBES = [f"probe/{number}" for number in range(16)]
WRITERS = 4


def background(function: Callable[..., None], *args: object) -> None:
    threading.Thread(target=function, args=args, daemon=True).start()


class Link:
    """TCP relays that delay each direction by half a round trip, and pass nothing while `is_up` is clear."""

    def __init__(self, round_trip_s: float) -> None:
        self.delay_s = round_trip_s / 2
        self.is_up = threading.Event()
        self.is_up.set()

    def relay(self, port: int, cleanup: ExitStack) -> str:
        listener = cleanup.enter_context(socket.create_server(("127.0.0.1", reserve_ports(cleanup))))
        background(self.accept, listener, port)
        return f"127.0.0.1:{listener.getsockname()[1]}"

    def accept(self, listener: socket.socket, port: int) -> None:
        with suppress(OSError):
            while True:
                near = listener.accept()[0]
                try:
                    far = socket.create_connection(("127.0.0.1", port))
                except OSError:
                    near.close()
                    continue
                for reader, writer in [(near, far), (far, near)]:
                    writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    chunks: queue.Queue[tuple[float, bytes]] = queue.Queue(256)
                    background(self.receive, reader, chunks)
                    background(self.send, writer, chunks)

    def receive(self, reader: socket.socket, chunks: queue.Queue[tuple[float, bytes]]) -> None:
        with suppress(OSError):
            while data := reader.recv(256 * 1024):
                chunks.put((time.monotonic() + self.delay_s, data))
                # Fewer and larger reads leave the CPU to the servers.
                time.sleep(0.002)
        chunks.put((time.monotonic() + self.delay_s, b""))

    def send(self, writer: socket.socket, chunks: queue.Queue[tuple[float, bytes]]) -> None:
        while True:
            due, data = chunks.get()
            time.sleep(max(0, due - time.monotonic()))
            self.is_up.wait()
            with suppress(OSError):
                writer.sendall(data) if data else writer.shutdown(socket.SHUT_RDWR)
            if not data:
                return


class Mirror:
    def __init__(self, source: Cluster, target: Cluster, options: str = "", **variables: str) -> None:
        self.source, self.target, self.variables = source, target, ENVIRONMENT | variables
        self.port = reserve_ports(target.cleanup)
        line = f"kvctl mirror --timeout 30s --endpoints {source.endpoints} --to {target.endpoints} {options}"
        self.args = [source.program, *line.split()]

    def attempt(self, *options: str) -> subprocess.CompletedProcess[str]:
        """Runs a mirror that must exit by itself."""
        return attempt(*self.args, *options, timeout_s=60, env=self.variables)

    def start(self) -> None:
        args = [*self.args, "--http-listen", f"127.0.0.1:{self.port}"]
        self.process = spawn("mirror", args, self.target.cleanup, self.variables)

    def kill(self) -> None:
        assert self.process.poll() is None, f"the mirror exited with {self.process.returncode}"
        kill(self.process)

    def metric(self, name: str) -> float:
        return read_metric(self.port, f"annulus_mirror_{name}")

    def catch_up(self) -> None:
        """Waits until the mirror claims to have all writes that have been acknowledged."""
        started = time.monotonic()

        def is_current() -> bool:
            assert self.process.poll() is None, f"the mirror exited with {self.process.returncode}"
            return time.monotonic() - started > self.metric("lag_seconds")

        wait_until("the mirror catches up", is_current)

    def compare(self, prefix: str = "") -> int:
        self.catch_up()
        copy = self.target.contents(prefix)
        wanted = {key: entry for key, entry in self.source.contents(prefix).items() if entry[0] != LEASED}
        different = sorted(key for key in copy.keys() | wanted.keys() if copy.get(key) != wanted.get(key))
        assert not different, f"{len(different)} keys differ, such as {different[:10]}"
        return len(copy)


class Load:
    """Writes to the source, and checks the reported lag against probes, until `finish`."""

    def __init__(self, mirror: Mirror, rate: int, cleanup: ExitStack) -> None:
        self.mirror, self.client = mirror, mirror.source.client
        self.lease = self.client.grant_lease(3600)
        self.writes: list[str] = []
        self.lags: list[float] = []
        # The time and value of each probe's acknowledged writes. The values rise.
        self.acknowledged: dict[str, list[tuple[float, int]]] = {key: [] for key in PROBES}
        self.stop = threading.Event()
        threads = cleanup.enter_context(ThreadPoolExecutor(WRITERS + 2))
        cleanup.callback(self.stop.set)
        steps = [(self.probe, 0.02), (self.sample, 0.05), *[(self.write, WRITERS / rate)] * WRITERS]
        self.tasks = [threads.submit(self.repeat, *step) for step in steps]

    def repeat(self, step: Callable[[], None], interval_s: float) -> None:
        due = time.monotonic()
        while not self.stop.wait(max(0, due - time.monotonic())):
            due = time.monotonic() + interval_s
            with suppress(sdk().Unavailable, sdk().OutcomeUnknown, sdk().LeaseEnded):
                step()

    def write(self) -> None:
        def any_key() -> str:
            return f"load/{{{random.randrange(200)}}}"

        client, tag, value = self.client, any_key(), random.randbytes(random.randrange(20, 200))
        key = f"{tag}{random.randrange(5)}"
        batch = [random.choice([sdk().Put(f"{tag}{n}", value), sdk().Delete(f"{tag}{n}")]) for n in range(5)]
        kinds: dict[str, Callable[[], object]] = {
            "put": lambda: client.put(key, value),
            "delete": lambda: client.delete(key),
            "batch": lambda: client.batch(batch),
            "transaction": lambda: client.txn([sdk().Put(key, value), sdk().Put(f"{any_key()}other", value)]),
            "short TTL": lambda: client.put(key, value, ttl=random.uniform(0.01, 3)),
            "long TTL": lambda: client.put(key, value, ttl=3600),
            "short lease": lambda: client.put(key, LEASED, lease=client.grant_lease(2)),
            "long lease": lambda: client.put(key, LEASED, lease=self.lease),
        }
        kind = random.choice(list(kinds))
        kinds[kind]()
        self.writes.append(kind)

    def probe(self) -> None:
        key, value = random.choice(PROBES), time.monotonic_ns()
        self.client.put(key, str(value))
        self.acknowledged[key].append((time.monotonic(), value))

    def sample(self) -> None:
        asked_at = time.monotonic()
        lag = self.mirror.metric("lag_seconds")
        if not math.isfinite(lag):
            return
        for key, entry in zip(PROBES, self.mirror.target.client.multi_get(PROBES), strict=True):
            at, value = next((it for it in reversed(self.acknowledged[key]) if it[0] < asked_at - lag), (0, 0))
            age = asked_at - at
            assert int(entry.value if entry else 0) >= value, f"lag {lag:.3f} s, but a write of {age:.3f} s is missing"
        self.lags.append(lag)

    def check(self) -> None:
        for task in self.tasks:
            if task.done():
                task.result()

    def proceed(self) -> None:
        """Waits for further writes and samples, and until the mirror has those writes."""
        writes, samples = len(self.writes) + 50, len(self.lags) + 10

        def has_advanced() -> bool:
            self.check()
            return len(self.writes) >= writes and len(self.lags) >= samples

        self.mirror.catch_up()
        wait_until("writes and samples continue", has_advanced)
        self.mirror.catch_up()

    def finish(self) -> None:
        self.stop.set()
        for task in self.tasks:
            task.result()


def kill_processes(mirror: Mirror, load: Load) -> None:
    for cluster in [mirror.source, mirror.target]:
        for node in cluster.nodes:
            cluster.kill(node)
            load.proceed()
            assert mirror.metric("resyncs_total") == 0
            mirror.kill()
            cluster.restart(node)
            mirror.start()
            load.proceed()
            print(f"ok: {cluster.name} node {node + 1} was killed, and then the mirror")
        cluster.kill(*cluster.nodes)
        wait_until("the lag grows", lambda: mirror.metric("lag_seconds") > 5)
        cluster.restart(*cluster.nodes)
        load.proceed()
        print(f"ok: all {cluster.name} nodes were killed")
    assert mirror.metric("resyncs_total") == 0


def discard_history(client: Any) -> None:
    """Overwrites a key until its shard no longer has the changes from before this call."""
    with client.watch("ballast") as watch:
        position = watch.position
    # With 128 shards, each keeps what exceeds 16 MiB for only 30 s.
    for _ in range(24):
        client.put("ballast", random.randbytes(2**20))

    def is_gone() -> bool:
        client.put("ballast", "small")
        try:
            with client.watch("ballast", position=position) as watch:
                watch.next(5)
        except sdk().Compacted:
            return True
        time.sleep(1)
        return False

    wait_until("the history is gone", is_gone)


def check_faults(options: argparse.Namespace, cleanup: ExitStack) -> None:
    link = Link(0)
    source = Cluster(options.annulus, "source", 128, cleanup, link.relay)
    mirror = Mirror(source, Cluster(options.annulus, "target", 32, cleanup))
    for tag in range(50):
        source.client.batch([sdk().Put(f"quiet/{{{tag}}}{number}", "first") for number in range(100)])
    load = Load(mirror, options.rate or 200, cleanup)
    mirror.start()
    load.proceed()
    kill_processes(mirror, load)

    for tag, interrupts in enumerate([False, True]):
        link.is_up.clear()
        cut_at = time.monotonic()
        # The load would repair its own keys, but nothing writes these again.
        source.client.delete_range(f"quiet/{{{tag}}}")
        source.client.put(f"quiet/{{10}}{tag}", LEASED, lease=load.lease)
        source.client.put(f"quiet/{{11}}{tag}", "second", ttl=3600)
        discard_history(source.client)
        cut_s = time.monotonic() - cut_at
        assert mirror.metric("lag_seconds") >= cut_s
        link.is_up.set()
        wait_until("a resynchronisation", lambda count=tag + 1: mirror.metric("resyncs_total") >= count)
        if interrupts:
            mirror.kill()
            mirror.start()
        load.proceed()
        mirror.compare("quiet/")
        print(f"ok: resynchronised after a cut of {cut_s:.0f} s{', with the mirror killed meanwhile' * interrupts}")

    load.finish()
    wait_until("short TTLs end", lambda: all(it.expires_in is None or it.expires_in > 60 for it in unleased(source)))
    print(f"ok: {mirror.compare()} equal keys after {len(load.writes)} writes: {dict(Counter(load.writes))}")
    print(f"ok: {len(load.lags)} reported lags from {min(load.lags):.3f} to {max(load.lags):.1f} s were not too low")


def unleased(cluster: Cluster) -> list[Any]:
    return [entry for entry in cluster.client.scan("load/") if entry.value != LEASED]


def check_credentials(options: argparse.Namespace, cleanup: ExitStack) -> None:
    source, target = (Cluster(options.annulus, name, 4, cleanup, tls=True) for name in ["source", "target"])
    for cluster, access in [(source, "read"), (target, "readwrite")]:
        cluster.auth("user add admin admin")
        for user, prefixes in [("mirror", ["app/", MARKERS]), ("data", ["app/"]), ("markers", [MARKERS])]:
            for prefix in prefixes:
                cluster.auth(f"role grant {user} {access} --prefix {prefix}")
            cluster.auth(f"user add {user} {user}")
            Path(f"{cluster.name}/{user}.token").write_text(json.loads(cluster.auth(f"token create {user}"))["token"])
        cluster.auth("enable")
    run(options.annulus, "certs", "client", "mirror", "--dir", "target")
    source.client.put("app/first", "copied")
    target.client.put("app/stale", "deleted")

    def mirror(flags: str, token: str = "source/mirror") -> Mirror:
        variables = {"ANNULUS_CA": "source/ca.pem", "ANNULUS_TOKEN": Path(f"{token}.token").read_text()}
        return Mirror(source, target, f"--prefix app/ {flags}", **variables)

    trust = "--to-ca target/ca.pem"
    token = f"{trust} --to-token-file target/mirror.token"
    reset = mirror(token).attempt("--reset")
    assert reset.returncode == 0, reset
    for what, refused, side, cause in [
        ("the source's CA", mirror(token.replace("target/ca", "source/ca")), "target", "certificate"),
        ("no --to-ca", mirror(""), "target", "TLS"),
        ("the source's token", mirror(token.replace("target/mirror", "source/mirror")), "target", "Unauthenticated"),
        (
            "its own token in ANNULUS_TOKEN",
            mirror(f"{trust} --token-file source/mirror.token", "target/mirror"),
            "target",
            "Unauthenticated",
        ),
        ("no grant for the markers", mirror(token.replace("mirror.", "data.")), "target", "Forbidden"),
        ("no grant for the prefix", mirror(token.replace("mirror.", "markers.")), "target", "Forbidden"),
        ("no grant for the markers", mirror(token, "source/data"), "source", "Forbidden"),
        ("no grant for the prefix", mirror(token, "source/markers"), "source", "Forbidden"),
    ]:
        result = refused.attempt()
        assert result.returncode != 0 and cause in result.stderr and f"at the {side}" in result.stderr, result
        print(f"ok: the {side} with {what} ends the mirror with {result.returncode}")

    args, variables = mirror(token).args, mirror(token).variables
    with subprocess.Popen(args, stdout=subprocess.PIPE, text=True, env=variables) as warned:
        first_line = warned.stdout.readline() if warned.stdout else ""
        warned.terminate()
    assert "grant read access to annulus/restore-in-progress" in first_line, first_line

    # A token takes precedence over a certificate, so the second would fail if the target got ANNULUS_TOKEN.
    for what, flags in [
        ("token", token),
        ("certificate", f"{trust} --to-cert target/mirror.pem --to-key target/mirror.key"),
    ]:
        running = mirror(flags)
        running.start()
        running.catch_up()
        source.client.put(f"app/{what}", "followed", ttl=3600)
        source.client.batch([sdk().Put(f"app/{{{what}}}{number}", "too many for a txn") for number in range(1000)])
        print(f"ok: {running.compare('app/')} keys were mirrored with a {what} for the target")
        running.kill()


def measure_lag(options: argparse.Namespace, cleanup: ExitStack) -> None:
    source = Cluster(options.annulus, "source", 128, cleanup, Link(0.1).relay)
    mirror = Mirror(source, Cluster(options.annulus, "target", 128, cleanup))
    mirror.start()
    mirror.catch_up()
    # The benchmark follows the advertised addresses, so its calls cross the link too.
    rate = options.rate or 5000
    line = f"kvctl bench --workload put --keep --in-flight 8192 --rate {rate} --seconds {options.seconds}"
    with open("bench.json", "wb") as output:
        args = [options.annulus, *line.split(), *source.options]
        bench = cleanup.enter_context(subprocess.Popen(args, stdout=output, env=ENVIRONMENT))
    cleanup.callback(bench.kill)
    samples = []
    while bench.poll() is None:
        samples.append((time.monotonic(), mirror.metric("lag_seconds")))
        time.sleep(random.uniform(0.02, 0.08))
    assert bench.returncode == 0, f"the benchmark exited with {bench.returncode}"
    report = json.loads(Path("bench.json").read_text())
    # The benchmark's preparation comes before its measurement.
    lags = sorted(lag for at, lag in samples if at >= samples[-1][0] - options.seconds)
    assert all(map(math.isfinite, lags)), "the lag was unknown"
    median, p99, maximum = (1000 * lags[round(share * (len(lags) - 1))] for share in [0.5, 0.99, 1])
    print(
        f"{report['throughput']:.0f} of {rate} writes/s for {options.seconds} s over a 100 ms round trip: reported lag "
        f"median {median:.0f} ms, p99 {p99:.0f} ms, maximum {maximum:.0f} ms in {len(lags)} samples"
    )
    print(f"ok: {mirror.compare()} equal keys, {mirror.metric('resyncs_total'):.0f} resyncs")


PARTS = {"faults": check_faults, "credentials": check_credentials, "lag": measure_lag}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rate", type=positive, help="writes per second; default: 200 for faults, and 5000 for lag")
    parser.add_argument("--seconds", type=positive, default=60, help="how long lag measures; default: %(default)s")
    options = parse_options(parser, PARTS)
    install_client()
    run_parts(options)


if __name__ == "__main__":
    main()
