"""Checks `kvctl import redis://` against Valkey.

Usage: python3 tests/interop/redis_import.py PATH_TO_ANNULUS

Needs valkey-server with TLS support, openssl, and the Python package redis. All servers run on loopback ports in a
temporary directory. A failed check raises an exception and prints the logs.
"""

import base64
import json
import signal
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import redis
from support import waiting
from support.network import reserve_ports
from support.nodes import start_command
from support.processes import ENVIRONMENT, spawn
from support.script import program_argument, workspace

TIMEOUT_S = 60
MIB = 1024 * 1024
# Every password contains this, and no output may.
SECRET = "hunter2"
PASSWORD = f"{SECRET}/@#?:%"
wait_until = partial(waiting.wait_until, limit_s=TIMEOUT_S, ignoring=redis.ConnectionError)


class Valkey:
    def __init__(self, stack: ExitStack, options: str = "", password: str | None = None) -> None:
        self.port = reserve_ports(stack)
        self.url, self.password = f"redis://127.0.0.1:{self.port}", password
        args = f"--bind 127.0.0.1 --port {self.port} --dir {tempfile.mkdtemp(dir='.')} {options}".split()
        args += ["--save", "", "--requirepass", password or ""]
        spawn(f"valkey{self.port}", ["valkey-server", *args], stack)
        wait_until("Valkey starts", self.db().ping)

    def db(self, number: int = 0) -> redis.Redis:
        return redis.Redis("127.0.0.1", self.port, number, password=self.password)


class Cluster:
    def __init__(self, stack: ExitStack, annulus: str) -> None:
        port = reserve_ports(stack)
        self.annulus, self.endpoints = annulus, f"--endpoints=127.0.0.1:{port}"
        self.node = spawn(f"node-{port}", start_command(annulus, 1, f"data-{port}", port), stack)
        init = [annulus, "init", "--shards=4", self.endpoints]
        wait_until("the cluster is initialized", lambda: spawn("init", init, stack).wait() == 0)
        self.run("put ready yes --timeout 30s")

    def start(self, line: str, **variables: str) -> subprocess.Popen[str]:
        args = [self.annulus, "kvctl", self.endpoints, *line.split()]
        pipe = subprocess.PIPE
        return subprocess.Popen(args, stdout=pipe, stderr=pipe, text=True, env=ENVIRONMENT | variables)

    def run(self, line: str, code: int = 0, **variables: str) -> str:
        return finish(self.start(line, **variables), code)

    def load(self, line: str, code: int = 0, **variables: str) -> Any:
        return json.loads(self.run(f"import {line}", code, **variables))

    def refuses(self, line: str, code: int, cause: str, **variables: str) -> None:
        for form in ["json", "table"]:
            started = time.monotonic()
            output = self.run(f"import {line} -o {form} --timeout 1s", code, **variables)
            assert cause in output and time.monotonic() - started < 5, output
        print(f"ok: {output.splitlines()[0]}")

    def entries(self) -> dict[bytes, tuple[bytes, int | None]]:
        def field(row: dict[str, str], name: str) -> bytes:
            return base64.b64decode(row[f"{name}_base64"]) if f"{name}_base64" in row else row[name].encode()

        rows = map(json.loads, filter(None, self.run("scan --prefix redis/ -o jsonl").split("\n")))
        return {field(row, "key"): (field(row, "value"), row.get("expires_in_ms")) for row in rows}

    def values(self) -> dict[bytes, bytes]:
        return {key: value for key, (value, _) in self.entries().items()}

    def clear(self) -> None:
        self.run("delete --prefix redis/ --yes --timeout 30s")


def finish(process: subprocess.Popen[str], code: int) -> str:
    """Returns standard output, or standard error if that is empty."""
    try:
        out, err = process.communicate(timeout=TIMEOUT_S)
    finally:
        process.kill()
    assert process.returncode == code, (process.args, process.returncode, out[:2000], err)
    assert SECRET not in out + err, (out, err)
    return out or err


def check_copy(cluster: Cluster, source: Valkey) -> None:
    assert cluster.load(source.url)["notes"] == ["the input has no keys"]
    strings = {b"key:%d" % number: b"%d" % number for number in range(2000)}
    strings |= {b"large:%d" % number: bytes([65 + number]) * MIB for number in range(5)}
    strings |= {b"": b"empty key", b"empty": b"", bytes(range(256)): bytes(range(256)), b"k" * 4087: b"longest"}
    source.db().mset(strings)
    source.db(15).set("session", "ada", ex=3600)
    expected = {b"redis/0/" + key: value for key, value in strings.items()} | {b"redis/15/session": b"ada"}
    changes = source.db().info()["rdb_changes_since_last_save"]

    assert cluster.load(f"{source.url} --dry-run")["imported"] == len(expected)
    assert not cluster.entries()
    assert cluster.load(f"{source.url}/15")["imported"] == 1
    assert cluster.load(f"{source.url}/0 --dry-run")["imported"] == len(strings)
    cluster.run("put redis/0/key:1 mine")
    report = cluster.load(f"{source.url} --if-absent")
    assert (report["imported"], report["existing"]) == (len(expected) - 2, 2), report
    assert cluster.values() == expected | {b"redis/0/key:1": b"mine"}
    report = cluster.load(f"{source.url}/")
    assert (report["imported"], report["bytes"]) == (len(expected), sum(map(len, expected.values()))), report
    assert cluster.values() == expected
    [ttl] = [ttl for _, ttl in cluster.entries().values() if ttl is not None]
    assert abs(ttl - source.db(15).pttl("session")) < 5000, ttl
    assert source.db().info()["rdb_changes_since_last_save"] == changes
    print("ok: values, TTLs, databases, --dry-run and --if-absent")


def check_gateway(stack: ExitStack, cluster: Cluster) -> None:
    port = reserve_ports(stack)
    spawn("gateway", [cluster.annulus, "redis", f"--listen=127.0.0.1:{port}", cluster.endpoints], stack)
    wait_until("the gateway finds a key", lambda: redis.Redis("127.0.0.1", port, 15).get("session") == b"ada")
    other = Cluster(stack, cluster.annulus)
    other.load(f"redis://127.0.0.1:{port} --timeout 30s")
    assert other.values() == cluster.values()
    print("ok: the gateway serves the copy, and is a source itself")


def check_skipped(cluster: Cluster, source: Valkey) -> None:
    db = source.db()
    db.mset({"good": "1", "k" * 4088: "1", "large": bytes(MIB + 1)})
    db.setrange("huge", 100 * MIB, "x")
    db.set("forever", "1", ex=101 * 366 * 86400)
    db.rpush(b"\x1b[2J\n\xff", "1")
    for number in range(10):
        db.hset(f"hash:{number}", "field", "1")
    source.db(17).set("high", "1")
    sent = db.info()["total_net_output_bytes"]
    counts = {"hash": 10, "list": 1, "key_too_large": 1, "value_too_large": 2, "ttl_too_long": 1}
    for option in ["--dry-run", ""]:
        report = cluster.load(f"{source.url} {option}", 1)
        reasons = report["skipped_by_reason"]
        assert {name: it["count"] for name, it in reasons.items()} == counts | {"database_above_15": 1}, report
        assert (report["imported"], report["skipped"], len(reasons["hash"]["examples"])) == (1, 16, 3), report
        assert reasons["list"]["examples"] == [r'"\x1b[2J\n\xff" in database 0'], report
    assert db.info()["total_net_output_bytes"] - sent < MIB, "an oversized value was fetched"
    assert cluster.values() == {b"redis/0/good": b"1"}
    print("ok: skipped keys")


def check_stalls(cluster: Cluster, source: Valkey) -> None:
    """Stops the node during an import, so that keys wait in its queue."""
    db, count = source.db(), 6000

    def stalled_import() -> subprocess.Popen[str]:
        db.config_resetstat()
        process = cluster.start(f"import {source.url} --timeout 30s")
        while "cmdstat_exec" not in db.info("commandstats"):
            assert process.poll() is None, process.communicate()
        cluster.node.send_signal(signal.SIGSTOP)
        return process

    with db.pipeline() as pipeline:
        for number in range(count):
            pipeline.set(f"key:{number}", "1", px=3_600_000 if number % 2 else 3000)
        pipeline.execute()
    process = stalled_import()
    time.sleep(4)
    cluster.node.send_signal(signal.SIGCONT)
    report = json.loads(finish(process, 0))
    assert report["expired"] > 0 and report["imported"] >= count // 2, report
    left = db.pttl("key:1")
    late = [key for key, (_, ttl) in cluster.entries().items() if ttl and ttl > left + 2000]
    # Only the puts that were already in flight can be late.
    assert len(late) < 250, len(late)
    print("ok: TTLs keep running in the queue")

    db.mset({f"more:{number}": "1" for number in range(count)})
    process = stalled_import()
    db.client_kill_filter(_type="normal", skipme=True)
    cluster.node.send_signal(signal.SIGCONT)
    assert json.loads(finish(process, 4))["source"] == "redis"
    print("ok: a lost connection is not a complete copy")


def check_access(stack: ExitStack, cluster: Cluster) -> None:
    port = reserve_ports(stack)
    for line in [
        "-subj /CN=ca -keyout ca.key -out ca.pem",
        "-subj /CN=valkey -keyout tls.key -out tls.pem -CA ca.pem -CAkey ca.key "
        "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE",
    ]:
        subprocess.run(f"openssl req -x509 -newkey rsa:2048 -nodes {line}".split(), capture_output=True, check=True)
    files = f"--tls-cert-file {Path('tls.pem').resolve()} --tls-key-file {Path('tls.key').resolve()}"
    source = Valkey(stack, f"--tls-port {port} --tls-auth-clients no {files}", PASSWORD)
    source.db(1).set("key", "1")
    rights = "~* +@read +info +select +multi +exec"
    for user, rules in {"reader": "", "plain": "-getrange", "blind": "-info", "narrow": "resetkeys ~other"}.items():
        source.db().execute_command("ACL", "SETUSER", user, "on", f">{SECRET}", *rights.split(), *rules.split())
    address, tls = f"127.0.0.1:{source.port}", f"rediss://127.0.0.1:{port}"
    for url, variables in [
        (f"redis://:{quote(PASSWORD, safe='')}@{address}", {"REDISCLI_AUTH": "wrong"}),
        (source.url, {"REDISCLI_AUTH": PASSWORD}),
        (f"redis://reader@{address}", {"REDISCLI_AUTH": SECRET}),
        (f"redis://plain:{SECRET}@{address}/1", {}),
        (tls, {"REDISCLI_AUTH": PASSWORD, "SSL_CERT_FILE": "ca.pem"}),
    ]:
        assert cluster.load(url, 0, **variables)["imported"] == 1, url
    print("ok: passwords, a read-only user and TLS")
    cluster.refuses(source.url, 5, "NOAUTH")
    cluster.refuses(f"redis://:{SECRET}@{address}", 5, "WRONGPASS")
    cluster.refuses(f"redis://blind:{SECRET}@{address}", 5, "NOPERM")
    cluster.refuses(f"redis://narrow:{SECRET}@{address}", 5, "NOPERM")
    cluster.refuses(tls, 5, "certificate", SSL_CERT_FILE="tls.pem")
    cluster.refuses(f"redis://127.0.0.1:{port}", 3, "cannot read Redis")
    cluster.refuses(f"redis://:{PASSWORD}@{address}", 2, "percent-encode")
    cluster.refuses(f"redis:/:{SECRET}@{address}", 2, "expected redis://")
    cluster.refuses(f"redis://{SECRET}@{address}", 2, "needs a password")
    cluster.refuses(f"extra redis://:{SECRET}@{address}", 2, "unexpected argument")
    cluster.refuses(Valkey(stack, "--rename-command AUTH LOGIN").url, 5, "unknown command", REDISCLI_AUTH=SECRET * 30)


def check_refusals(stack: ExitStack, cluster: Cluster, source: Valkey) -> None:
    for option in ["--prefix p", "--format csv", "--key-column 1", "--skip-large", "--restart"]:
        cluster.refuses(f"{source.url} {option}", 2, f"{option.split()[0]} does not apply")
    cluster.refuses(f"{source.url}/16", 2, "0 to 15")
    small = Valkey(stack, "--databases 2")
    assert cluster.load(small.url)["imported"] == 0
    cluster.refuses(f"{small.url}/2", 2, "no database 2")
    bus, closed, silent = (reserve_ports(stack) for _ in range(3))
    cluster.refuses(Valkey(stack, f"--cluster-enabled yes --cluster-port {bus}").url, 2, "Redis Cluster")
    cluster.refuses(f"redis://127.0.0.1:{closed}", 3, "refused")
    with socket.create_server(("127.0.0.1", silent)):
        for scheme in ["redis", "rediss"]:
            cluster.refuses(f"{scheme}://127.0.0.1:{silent}", 3, "--timeout", SSL_CERT_FILE="ca.pem")
        cluster.refuses(Valkey(stack, f"--replicaof 127.0.0.1 {silent}").url, 3, "not in sync")
    small.db().set("key", "1")
    small.db().config_set("repl-diskless-sync-delay", 0)
    replica = Valkey(stack, f"--replicaof 127.0.0.1 {small.port}")
    wait_until("the replica is in sync", lambda: replica.db().info()["master_link_status"] == "up")
    assert cluster.load(replica.url)["imported"] == 1
    print("ok: a replica that is in sync")


def main() -> None:
    annulus = program_argument(__doc__)
    with workspace() as stack:
        cluster, source = Cluster(stack, annulus), Valkey(stack, "--databases 20")
        check_copy(cluster, source)
        check_gateway(stack, cluster)
        for check in [check_skipped, check_stalls]:
            source.db().flushall()
            cluster.clear()
            check(cluster, source)
        check_access(stack, cluster)
        check_refusals(stack, cluster, source)
        for log in Path().glob("node*.log"):
            assert SECRET not in log.read_text(), f"{log} has a password"
    print("all checks passed")


if __name__ == "__main__":
    main()
