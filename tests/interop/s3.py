"""Checks backups against a real S3 server, which is killed in the middle of a backup and of a restore.

Usage: python3 tests/interop/s3.py PATH_TO_ANNULUS

Needs `weed` from SeaweedFS, and curl. One node and the server run on loopback ports in a temporary directory. kvctl
reaches the server through a relay that counts bytes, so the outage starts at a known point of the transfer. A failed
check raises an exception and prints the end of the logs.
"""

import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, chdir, suppress
from pathlib import Path
from typing import Any

OUTAGE_S = 20
TIMEOUT_S = 300
KEYS = 400
VALUE_BYTES = 100_000
ACCESS_KEY, SECRET_KEY = "interop", "interop-secret"
# The caller's AWS_*, ANNULUS_* and proxy variables must not redirect anything.
ENVIRONMENT = {"PATH": os.environ["PATH"]}


def check(what: str, condition: bool, details: object = "") -> None:
    if not condition:
        raise AssertionError(f"{what}: {details}")
    print(f"ok: {what}", flush=True)


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.2)


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def spawn(log: str, *args: str) -> subprocess.Popen[bytes]:
    with Path(log).open("ab") as output:
        return subprocess.Popen(args, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=ENVIRONMENT)


def kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


class Server:
    """SeaweedFS, with all its parts in one process."""

    def __init__(self) -> None:
        names = [f"{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
        ports = dict(zip(names, free_ports(len(names)), strict=True))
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
        self.process = spawn("weed.log", *self.args)

    def request(self, method: str, path: str, *args: str) -> subprocess.CompletedProcess[str]:
        sign = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{ACCESS_KEY}:{SECRET_KEY}"]
        command = ["curl", "-q", "-sS", "--fail-with-body", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", *sign]
        command += ["-X", method, *args, f"http://127.0.0.1:{self.port}/{path}"]
        return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, env=ENVIRONMENT, check=False)


class Relay:
    """Forwards connections to the server, and kills it for a while after a given number of bytes."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.listener = socket.create_server(("127.0.0.1", 0))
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
        kill(self.server.process)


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
        command, environment = self.command + line.split(), self.environment | variables
        return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, env=environment, check=False)

    def run(self, line: str) -> Any:
        result = self.attempt(line)
        if result.returncode != 0:
            raise RuntimeError(f"{line} exited with {result.returncode}: {result.stderr}")
        return json.loads(result.stdout)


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
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    annulus = str(Path(sys.argv[1]).resolve())
    with tempfile.TemporaryDirectory() as directory, chdir(directory), ExitStack() as stack:
        server = Server()
        relay = Relay(server)
        stack.callback(relay.stop)
        client, peer, http = (f"127.0.0.1:{port}" for port in free_ports(3))
        flags = ["--data-dir=data", f"--listen={client}", f"--peer-listen={peer}", f"--http-listen={http}"]
        node = spawn("node.log", annulus, "start", "--node-id=1", *flags)
        stack.callback(kill, node)
        init = [annulus, "init", "--shards=8", f"--endpoints={client}"]
        kvctl = Kvctl(annulus, client, relay)
        try:
            wait_until("the cluster is initialized", lambda: spawn("init.log", *init).wait() == 0)
            wait_until("the bucket is created", lambda: server.request("PUT", "plain").returncode == 0)
            rows = ({"key": f"key/{number}", "value": os.urandom(VALUE_BYTES // 2).hex()} for number in range(KEYS))
            Path("keys.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
            kvctl.run("--timeout 60s import keys.jsonl")
            check_outages(kvctl, relay)
            check_object_lock(kvctl, server)
            check_names_and_errors(kvctl)
        except BaseException:
            for log in Path().glob("*.log"):
                print(f"{log}:\n{log.read_text(errors='replace')[-3000:]}", file=sys.stderr)
            raise


if __name__ == "__main__":
    main()
