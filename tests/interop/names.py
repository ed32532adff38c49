"""Checks nodes and clients against the system's resolver, with name servers that are slow, dead or out of date.

Each part runs in its own network namespace. Needs Linux, `unshare` and `ip`.
"""

import argparse
import asyncio
import json
import signal
import socket
import socketserver
import threading
import time
import urllib.error
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path

from support.clients import install_client, sdk
from support.private_network import SUBNET, NameServer, add_address, is_private, private_part, remove_address
from support.processes import Process, Result, attempt, kill, logged, run, spawn
from support.script import parse_options, require, run_parts
from support.waiting import wait_until

CLIENT, PEER, HTTP, REDIS = 7400, 7401, 7402, 6379
GATEWAY = f"{SUBNET}.99"
# With a dead first name server, each lookup takes 5 s.
RECOVERY_LIMIT_S = 40
# A process may hold this many lookups, however often it retries.
MAX_LOOKUP_THREADS = 4


class Names(NameServer):
    """Two name servers with the same records. The first answers after `delay_s`, or never if that is None."""

    def __init__(self, cleanup: ExitStack) -> None:
        super().__init__(cleanup)
        self.delay_s: float | None = 0
        names = self

        class Handler(socketserver.BaseRequestHandler):
            def handle(self) -> None:
                query, connection = self.request
                if (delay_s := names.delay_s) is not None and (reply := names.answer(query)):
                    time.sleep(delay_s)
                    connection.sendto(reply, self.client_address)

        first = cleanup.enter_context(socketserver.ThreadingUDPServer(("127.0.0.2", 53), Handler))
        threading.Thread(target=first.serve_forever).start()
        cleanup.callback(first.shutdown)
        Path("resolv.conf").write_text("nameserver 127.0.0.2\nnameserver 127.0.0.1\n")


def http(address: str, path: str, body: bytes | None = None) -> tuple[int, str]:
    """The status and text of a GET, or of a PUT with `body`. The status is 0 if there is no response."""
    request = urllib.request.Request(f"http://{address}:{HTTP}{path}", body, method="PUT" if body else "GET")
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError as error:
        return 0, str(error)


class Cluster:
    """Node N is called NAME-N.test, and starts at the Nth address after `base`."""

    def __init__(self, annulus: str, names: Names, name: str, base: int, size: int, cleanup: ExitStack) -> None:
        self.annulus, self.names, self.name, self.base, self.size = annulus, names, name, base, size
        self.cleanup = cleanup
        self.addresses: dict[int, str] = {}
        self.processes: dict[int, Process] = {}
        for node in range(1, size + 1):
            self.place(node, f"{SUBNET}.{base + node}")
        for node in self.addresses:
            self.start(node)
        self.id = run(annulus, "init", f"--endpoints={self.hosts(CLIENT)}", "--shards=8").strip()
        for node in self.addresses:
            self.wait_until_serving(node)

    def host(self, node: int) -> str:
        return f"{self.name}-{node}.test"

    def hosts(self, port: int) -> str:
        return ",".join(f"{self.host(node)}:{port}" for node in range(1, self.size + 1))

    def place(self, node: int, address: str) -> None:
        add_address(address)
        self.addresses[node] = address
        self.names.records[self.host(node)] = [address]

    def start(self, node: int, join: str | None = None) -> None:
        address, host = self.addresses[node], self.host(node)
        args = [self.annulus, "start", f"--node-id={node}", f"--data-dir={host}", "--insecure", "--http-kv"]
        args += [f"--listen={address}:{CLIENT}", f"--peer-listen={address}:{PEER}", f"--http-listen={address}:{HTTP}"]
        args += [f"--advertise={host}:{CLIENT}", f"--peer-advertise={host}:{PEER}"]
        args.append(f"--join={join or self.hosts(PEER)}")
        self.processes[node] = spawn(host, args, self.cleanup)

    def stop(self, node: int) -> None:
        kill(self.processes[node], signal.SIGTERM)

    def kvctl(self, *args: str) -> Result:
        """Asks the last of the first nodes, by its IP address."""
        endpoint = f"--endpoints={self.addresses[self.size]}:{CLIENT}"
        return attempt(self.annulus, "kvctl", endpoint, "--timeout=30s", "--output=json", *args)

    def wait_until_serving(self, node: int) -> float:
        """Returns the seconds until `/readyz` passed. From then on, writes through the node must succeed."""

        def is_ready() -> bool:
            threads = Path(f"/proc/{self.processes[node].pid}/task").glob("*/comm")
            with suppress(OSError):
                lookups = sum(thread.read_text() == "name lookup\n" for thread in threads)
                assert lookups <= MAX_LOOKUP_THREADS, f"node {node} has {lookups} lookups in progress"
            return http(self.addresses[node], "/readyz")[0] == 200

        took_s = wait_until(f"node {node} is ready", is_ready, RECOVERY_LIMIT_S)
        for key in range(16):
            status, text = http(self.addresses[node], f"/v1/kv/key-{key}?timeout=4s", b"value")
            assert status == 200, f"node {node} is ready, but a write fails: {text}"
        return took_s

    def slow_lookups(self) -> list[str]:
        findings = json.loads(self.kvctl("doctor").stdout)["findings"]
        return [finding["problem"] for finding in findings if finding["check"] == "slow-dns"]


def start_gateway(cluster: Cluster, endpoints: str) -> None:
    add_address(GATEWAY)
    args = [cluster.annulus, "redis", f"--endpoints={endpoints}", "--insecure"]
    spawn("gateway", [*args, f"--listen={GATEWAY}:{REDIS}", f"--http-listen={GATEWAY}:{HTTP}"], cluster.cleanup)


def redis_set(key: str) -> bool:
    with suppress(OSError), socket.create_connection((GATEWAY, REDIS), 30) as connection:
        connection.sendall(f"SET {key} 1\r\n".encode())
        return connection.recv(1000) == b"+OK\r\n"
    return False


def slow_nodes(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """Slow lookups only delay a node that restarts, also at a new address, and `doctor` names them."""
    names = Names(cleanup)
    cluster = Cluster(options.annulus, names, "shop", 10, 3, cleanup)
    for new_host, (fault, delay_s) in enumerate([("lookups of 0.7 s", 0.7), ("a dead first name server", None)], 21):
        names.delay_s = 0
        wait_until("doctor finds no slow lookup", lambda: not cluster.slow_lookups())
        names.delay_s = delay_s
        wait_until("doctor names all nodes", lambda: len(cluster.slow_lookups()) == 3, RECOVERY_LIMIT_S)
        print(f"  {fault}: {cluster.slow_lookups()[0]}")

        cluster.stop(1)
        cluster.start(1)
        print(f"  {fault}: a restarted node serves after {cluster.wait_until_serving(1):.1f} s")

        cluster.stop(2)
        remove_address(cluster.addresses[2])
        cluster.place(2, f"{SUBNET}.{new_host}")
        cluster.start(2)
        print(f"  {fault}: a moved node serves after {cluster.wait_until_serving(2):.1f} s")

    cluster.place(4, f"{SUBNET}.14")
    cluster.start(4)
    print(f"  a dead first name server: a new node serves after {cluster.wait_until_serving(4):.1f} s")


def no_name_server(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """A node that cannot look up its peers is not ready, and says why."""
    names = Names(cleanup)
    cluster = Cluster(options.annulus, names, "shop", 10, 3, cleanup)
    names.is_silent = True
    cluster.stop(1)
    cluster.start(1)
    # The resolver gives up after 20 s, so this covers lookups in progress and failed ones.
    until = time.monotonic() + 25
    while time.monotonic() < until:
        status, reason = http(cluster.addresses[1], "/readyz")
        assert status != 200, "the node is ready without a name server"
        time.sleep(0.1)
    assert "name lookups are slow" in reason, reason
    names.is_silent = False
    print(f"  the node serves {cluster.wait_until_serving(1):.1f} s after the name servers return")


def slow_clients(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """A dead first name server only delays clients."""
    names = Names(cleanup)
    cluster = Cluster(options.annulus, names, "shop", 10, 3, cleanup)
    names.delay_s = None
    endpoints = cluster.hosts(CLIENT)
    start_gateway(cluster, endpoints)
    kvctl = [options.annulus, "kvctl", f"--endpoints={endpoints}"]
    hurried = attempt(*kvctl, "--timeout=2s", "put", "kvctl", "1")
    assert "looking up its name has taken" in hurried.stderr, hurried.stderr
    run(*kvctl, "--timeout=15s", "put", "kvctl", "1")
    assert run(options.annulus, "init", f"--endpoints={endpoints}").strip() == cluster.id
    wait_until("the gateway serves", lambda: redis_set("gateway"), RECOVERY_LIMIT_S)

    with sdk().connect(f"{cluster.host(1)}:{CLIENT}", timeout=20) as client:
        client.put("python", "1")
        wait_until("the Python client finds spare endpoints", lambda: client._inner._cluster.endpoints.spares)


def expect_python_refusal(endpoints: str, claim: str) -> None:
    async def connect_async() -> None:
        await sdk().aio.connect(endpoints)

    for connect in lambda: sdk().connect(endpoints), lambda: asyncio.run(connect_async()):
        try:
            connect()
        except sdk().Unavailable as error:
            assert claim in str(error), error
        else:
            raise AssertionError("the Python client has connected")


def stale_record(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """New programs wait while one name leads to another cluster, even if the other lookups are slow."""
    names = Names(cleanup)
    shop = Cluster(options.annulus, names, "shop", 10, 3, cleanup)
    other = Cluster(options.annulus, names, "other", 20, 1, cleanup)
    # Like a cached record, this one answers at once.
    Path("hosts").write_text(f"{other.addresses[1]} {shop.host(1)}\n")
    run("mount", "--bind", "hosts", "/etc/hosts")
    names.delay_s = 1.5
    endpoints = shop.hosts(CLIENT)
    claim = f"{shop.host(1)}:{CLIENT} is in cluster {other.id}"

    shop.place(4, f"{SUBNET}.14")
    shop.start(4)
    start_gateway(shop, endpoints)
    Path("backups").mkdir()
    spawn("backup", [options.annulus, "kvctl", f"--endpoints={endpoints}", "backup", "--follow", "backups"], cleanup)
    refused = attempt(options.annulus, "kvctl", f"--endpoints={endpoints}", "put", "key", "1")
    assert refused.returncode == 3 and claim in refused.stderr, refused.stderr
    expect_python_refusal(endpoints, claim)
    wait_until("the gateway and the backup wait", lambda: logged("gateway", claim) and logged("backup", claim))
    wait_until("the new node waits", lambda: other.id in http(shop.addresses[4], "/readyz")[1])
    assert not redis_set("early")

    Path("hosts").write_text("")
    shop.wait_until_serving(4)
    wait_until("the gateway serves", lambda: redis_set("order"), RECOVERY_LIMIT_S)
    wait_until("the backup starts", lambda: any(Path("backups").iterdir()), RECOVERY_LIMIT_S)
    assert shop.kvctl("get", "redis/0/order").returncode == 0
    assert shop.host(4) in shop.kvctl("nodes").stdout
    assert shop.host(4) not in other.kvctl("nodes").stdout


def several_records(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """The records of one name must agree, and a frozen node among them is skipped."""
    names = Names(cleanup)
    shop = Cluster(options.annulus, names, "shop", 10, 3, cleanup)
    other = Cluster(options.annulus, names, "other", 20, 1, cleanup)
    names.records["all.test"] = [other.addresses[1], *shop.addresses.values()]
    own_records, endpoint = list(shop.addresses.values()), f"all.test:{CLIENT}"
    claim = f"#{other.addresses[1]} is in cluster {other.id}"
    put = [options.annulus, "kvctl", f"--endpoints={endpoint}", "put", "key", "1"]

    shop.place(4, f"{SUBNET}.14")
    shop.start(4, join=f"all.test:{PEER}")
    start_gateway(shop, endpoint)
    refused = attempt(*put)
    assert refused.returncode == 3 and claim in refused.stderr, refused.stderr
    expect_python_refusal(endpoint, claim)
    wait_until("the gateway waits", lambda: logged("gateway", claim))
    wait_until("the new node waits", lambda: claim in http(shop.addresses[4], "/readyz")[1])

    names.records["all.test"] = own_records
    shop.wait_until_serving(4)
    wait_until("the gateway serves", lambda: redis_set("order"), RECOVERY_LIMIT_S)
    assert shop.kvctl("get", "redis/0/order").returncode == 0
    assert shop.host(4) not in other.kvctl("nodes").stdout

    shop.place(5, f"{SUBNET}.15")
    shop.start(5, join=f"{shop.host(5)}:{PEER}")
    wait_until("a node without a cluster listens", lambda: "no cluster" in http(shop.addresses[5], "/readyz")[1])
    names.records["blank.test"] = [shop.addresses[5], *own_records]
    with sdk().connect(f"blank.test:{CLIENT}") as client:
        client.put("key", "0")

    shop.processes[1].send_signal(signal.SIGSTOP)
    cleanup.callback(shop.processes[1].send_signal, signal.SIGCONT)
    run(*put, "--timeout=20s")
    with sdk().connect(endpoint, timeout=20) as client:
        assert client.get("key")


def later_takeover(options: argparse.Namespace, cleanup: ExitStack) -> None:
    """Running clients stay with their cluster when a name comes to lead to another, and use the name again later."""
    names = Names(cleanup)
    shop = Cluster(options.annulus, names, "shop", 10, 3, cleanup)
    other = Cluster(options.annulus, names, "other", 20, 1, cleanup)
    start_gateway(shop, f"{shop.host(1)}:{CLIENT}")
    wait_until("the gateway serves", lambda: redis_set("before"))
    client = cleanup.enter_context(sdk().connect(shop.hosts(CLIENT), timeout=20))
    lonely = cleanup.enter_context(sdk().connect(f"{shop.host(1)}:{CLIENT}", forwarding=True))

    names.records[shop.host(1)] = [other.addresses[1]]
    shop.stop(1)
    for number in range(30):
        assert redis_set(f"during-{number}")
        client.put(f"during-{number}", "1")
        assert http(GATEWAY, "/readyz")[0] == 200
        time.sleep(0.2)

    def is_refused() -> bool:
        try:
            lonely.put("during-lonely", "1")
        except sdk().WrongCluster:
            return True
        raise AssertionError("the client has written to another cluster")

    wait_until("the client without another endpoint is refused", is_refused, ignoring=sdk().Error)
    assert "during" not in other.kvctl("scan").stdout

    names.records[shop.host(1)] = [shop.addresses[1]]
    shop.start(1)
    shop.wait_until_serving(1)
    wait_until("that client returns", lambda: lonely.put("after", "1"), RECOVERY_LIMIT_S, ignoring=sdk().Error)


def main() -> None:
    require("unshare", "ip")
    checks = [slow_nodes, no_name_server, slow_clients, stale_record, several_records, later_takeover]
    parts = {check.__name__: private_part(check.__name__, check) for check in checks}
    options = parse_options(argparse.ArgumentParser(description=__doc__), parts)
    if is_private():
        install_client("--no-build-isolation")
    run_parts(options)


if __name__ == "__main__":
    main()
