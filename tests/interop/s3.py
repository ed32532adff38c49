"""Checks backups against a real S3 server, which is killed during a backup, a restore, and a log with a standby.

Usage: python3 tests/interop/s3.py PATH_TO_ANNULUS

Needs `weed` from SeaweedFS, and curl. Two single nodes and the server run on loopback ports in a temporary directory.
kvctl reaches the server through a relay that counts bytes, so the outage starts at a known point of the transfer. A
failed check raises an exception and prints the end of the logs.
"""

import json
import os
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from support import waiting
from support.network import reserve_ports
from support.nodes import start_command
from support.processes import ENVIRONMENT, attempt, kill, run, spawn
from support.script import program_argument, workspace

OUTAGE_S = 20
TIMEOUT_S = 300
KEYS = 400
VALUE_BYTES = 100_000
ACCESS_KEY, SECRET_KEY = "interop", "interop-secret"
wait_until = partial(waiting.wait_until, limit_s=TIMEOUT_S, interval_s=0.2)


def check(what: str, condition: bool, details: object = "") -> None:
    if not condition:
        raise AssertionError(f"{what}: {details}")
    print(f"ok: {what}", flush=True)


class Server:
    """SeaweedFS, with all its parts in one process."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        names = [f"{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
        ports = {name: reserve_ports(stack) for name in names}
        self.port = ports["s3.port"]
        credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
        identity = {"name": "interop", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
        Path("s3.json").write_text(json.dumps({"identities": [identity]}))
        Path("weed").mkdir()
        options = (
            "-dir=weed -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=256 "
            "-master.electionTimeout=1s -volume.max=50 -filer.localSocket=filer.sock "
            "-s3 -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock"
        )
        self.args = ["weed", "server", *options.split(), *(f"-{name}={port}" for name, port in ports.items())]
        self.start()

    def start(self) -> None:
        self.process = spawn("weed", self.args, self.stack)

    def request(self, method: str, path: str, *args: str) -> subprocess.CompletedProcess[str]:
        sign = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{ACCESS_KEY}:{SECRET_KEY}"]
        command = ["curl", "-q", "-sS", "--fail-with-body", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", *sign]
        command += ["-X", method, *args, f"http://127.0.0.1:{self.port}/{path}"]
        return attempt(*command, timeout_s=TIMEOUT_S)


class Relay:
    """Forwards connections to the server, and kills it for a while after a given number of bytes."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.listener = socket.create_server(("127.0.0.1", reserve_ports(server.stack)))
        self.lock = threading.Lock()
        self.bytes_left: int | None = None
        self.restart: threading.Timer | None = None
        self.uploads = self.checksums = 0
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            client, _ = self.listener.accept()
            threading.Thread(target=self.serve, args=(client,), daemon=True).start()

    def serve(self, client: socket.socket) -> None:
        with client, suppress(OSError), socket.create_connection(("127.0.0.1", self.server.port)) as server:
            replies = threading.Thread(target=self.forward, args=(server, client), daemon=True)
            replies.start()
            self.forward(client, server)
            replies.join()

    def forward(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                self.observe(data)
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def observe(self, data: bytes) -> None:
        with self.lock:
            if data.startswith(b"PUT /"):
                self.uploads += 1
                self.checksums += b"\r\nx-amz-checksum-sha256: " in data
            if self.bytes_left is not None:
                self.bytes_left -= len(data)
                if self.bytes_left <= 0:
                    self.bytes_left = None
                    kill(self.server.process)
                    self.restart = threading.Timer(OUTAGE_S, self.server.start)
                    self.restart.start()

    def stop(self) -> None:
        if self.restart:
            self.restart.cancel()
            self.restart.join()


class Kvctl:
    """Runs kvctl with its default timeout."""

    def __init__(self, annulus: str, endpoint: str, relay: Relay) -> None:
        self.command = [annulus, "kvctl", "--endpoints", endpoint]
        self.environment = ENVIRONMENT | {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{relay.listener.getsockname()[1]}",
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        }

    def attempt(self, line: str, **variables: str) -> subprocess.CompletedProcess[str]:
        return attempt(*self.command, *line.split(), timeout_s=TIMEOUT_S, env=self.environment | variables)

    def run(self, line: str) -> Any:
        return json.loads(run(*self.command, *line.split(), timeout_s=TIMEOUT_S, env=self.environment))


class Service:
    """A kvctl that runs in the background, and prints JSON lines."""

    def __init__(self, name: str, kvctl: Kvctl, line: str, stack: ExitStack) -> None:
        self.log = Path(f"{name}.log")
        self.process = spawn(name, [*kvctl.command, "-o", "jsonl", *line.split()], stack, kvctl.environment)

    def lines(self) -> list[Any]:
        return [json.loads(line) for line in self.log.read_text().split("\n")[:-1] if line.startswith("{")]

    def wait_for(self, what: str, is_wanted: Callable[[Any], object]) -> None:
        """Waits until the last line is such a line."""

        def is_printed() -> bool:
            if self.process.poll() is not None:
                raise RuntimeError(f"the process of {self.log} exited with {self.process.returncode}")
            return any(map(is_wanted, self.lines()[-1:]))

        wait_until(what, is_printed)


def start_node(annulus: str, name: str, relay: Relay, stack: ExitStack) -> Kvctl:
    port = reserve_ports(stack)
    client = f"127.0.0.1:{port}"
    spawn(name, start_command(annulus, 1, name, port), stack)
    init = [annulus, "init", "--shards=8", f"--endpoints={client}"]
    wait_until("the cluster is initialized", lambda: spawn("init", init, stack).wait() == 0)
    return Kvctl(annulus, client, relay)


def check_outages(kvctl: Kvctl, relay: Relay) -> None:
    total_bytes = KEYS * VALUE_BYTES
    relay.bytes_left = total_bytes // 2
    taken = kvctl.run("backup s3://plain/backups")
    check("a backup outlasts the outage", relay.bytes_left is None and taken["keys"] == KEYS, taken)
    check("every upload has a checksum", relay.checksums == relay.uploads > 0, (relay.checksums, relay.uploads))

    kvctl.run("put later value")
    # A restore reads the backup twice, and deletes all keys before the second time.
    relay.bytes_left = total_bytes * 3 // 2
    restored = kvctl.attempt("restore s3://plain/backups --force --yes")
    check("a restore outlasts the outage", restored.returncode == 0 and relay.bytes_left is None, restored.stderr)
    check("it reports the outage", "retrying for up to an hour" in restored.stderr, restored.stderr)
    check("the cluster has the backup's keys", kvctl.run("backup local")["digest"] == taken["digest"])


def check_log_and_standby(source: Kvctl, standby: Kvctl, relay: Relay, stack: ExitStack) -> None:
    def contents(kvctl: Kvctl) -> list[str]:
        exported = kvctl.attempt("export -")
        exported.check_returncode()
        return sorted(line for line in exported.stdout.splitlines() if "annulus/{standby}/" not in line)

    dest = "s3://plain/continuous"
    logger = Service("logger", source, f"backup {dest} --follow --interval 1s --compress", stack)
    follower = Service("follower", standby, f"restore {dest} --follow", stack)
    for service in [logger, follower]:
        service.wait_for("it follows", lambda line: line["state"] == "following")
    early, moment = contents(source), logger.lines()[-1]["restorable_to"]

    # The history of the hot key's shard grows by 2 MB/s while the log cannot be stored.
    hot_key = f"bench --workload put --keys 1 --rate 200 --value-bytes 10000 --keep --seconds {OUTAGE_S + 15}"
    bench = Service("bench", source, hot_key, stack)
    logger.wait_for("the load is logged", lambda line: line["changes"] > 0)
    relay.bytes_left = 10_000
    source.run("delete --prefix key/1 --yes")
    for service in [logger, follower]:
        service.wait_for("it reports the outage", lambda line: line["problem"])
    check("the source takes writes during the outage", bench.process.wait(TIMEOUT_S) == 0)
    ended_ms = time.time() * 1000
    source.run("put last write")
    follower.wait_for("the standby catches up", lambda line: line["as_of_ms"] > ended_ms)
    logger.process.terminate()
    check("the logger outlasts the outage", logger.process.wait(TIMEOUT_S) == 0 and relay.bytes_left is None)
    rows = source.run(f"backup list {dest} --log")
    check("the log has no gap", [row["state"] for row in rows] == ["restorable"], rows)
    check("the standby needs no second copy", follower.lines()[-1]["copies"] == 1, follower.lines())
    source.run(f"backup verify {dest}")

    standby.run(f"restore {dest} --promote --yes")
    check("the promoted cluster has the source's keys", contents(standby) == contents(source))
    check("the promotion stops the follower", follower.process.wait(TIMEOUT_S) == 2)
    for at, wanted in [(moment, early), ("latest", contents(source))]:
        standby.run(f"restore {dest} --at {at} --force --yes")
        check(f"--at {at} restores the keys of that moment", contents(standby) == wanted)


def check_object_lock(kvctl: Kvctl, server: Server) -> None:
    retention = "<DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention>"
    rule = f"<ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>{retention}</Rule>"
    configuration = f"<ObjectLockConfiguration>{rule}</ObjectLockConfiguration>"
    server.request("PUT", "locked", "-H", "x-amz-bucket-object-lock-enabled: true").check_returncode()
    server.request("PUT", "locked?object-lock=", "-H", "Content-Type: text/xml", "-d", configuration).check_returncode()
    taken = kvctl.run("backup s3://locked")
    check("a bucket with Object Lock takes a backup", kvctl.run("backup verify s3://locked")["id"] == taken["id"])
    locked = server.request("GET", f"locked/{taken['id']}/manifest?retention=").stdout
    check("its manifest is locked", "COMPLIANCE" in locked, locked)


def check_names_and_errors(kvctl: Kvctl) -> None:
    first = kvctl.run("backup list s3://plain/backups")[0]["id"]
    check("a single backup is verified", kvctl.run(f"backup verify s3://plain/backups/{first}")["id"] == first)
    denied = kvctl.attempt("backup verify s3://plain/backups", AWS_SECRET_ACCESS_KEY="wrong")
    check("a wrong key exits with 5", denied.returncode == 5, denied.stderr)
    missing = kvctl.attempt("backup verify s3://missing/backups")
    check("a missing bucket exits with 2", missing.returncode == 2 and "NoSuchBucket" in missing.stderr, missing.stderr)


def main() -> None:
    annulus = program_argument(__doc__)
    with workspace() as stack:
        server = Server(stack)
        relay = Relay(server)
        stack.callback(relay.stop)
        kvctl = start_node(annulus, "source", relay, stack)
        wait_until("the bucket is created", lambda: server.request("PUT", "plain").returncode == 0)
        rows = ({"key": f"key/{number}", "value": os.urandom(VALUE_BYTES // 2).hex()} for number in range(KEYS))
        Path("keys.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        kvctl.run("--timeout 60s import keys.jsonl")
        check_outages(kvctl, relay)
        check_log_and_standby(kvctl, start_node(annulus, "standby", relay, stack), relay, stack)
        check_object_lock(kvctl, server)
        check_names_and_errors(kvctl)


if __name__ == "__main__":
    main()
