"""Checks transactions, watches and locks over HTTP as a service uses them.

`service` runs the manual's service behind a default nginx on 1,024 shards, through kills, splits and merges.
`frozen` runs it behind deploy/nginx.conf while a node does not answer.
`restarts` and `moves` use that file through quick rolling restarts, after which the nodes have the same or new
addresses. They also provoke the rare failures of such a restart. `repeats` checks which writes the file repeats.
`waiters` keeps a thousand watches and locks waiting at one small node, and `few-files` more than it has room for.
`rights` uses locks under access control and a rate limit, and `queues` with a lost place and too many tickets.

Needs ip, nginx, node and unshare on PATH, and a hard limit of at least 16,384 open files.
"""

import argparse
import http.client
import http.server
import json
import re
import resource
import select
import shlex
import signal
import ssl
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from support import ROOT
from support.clients import install_client, sdk
from support.cluster import Cluster
from support.network import HOST, fetch, read_metric, reserve_ports
from support.nodes import HTTP
from support.private_network import is_private, private_part
from support.processes import ENVIRONMENT, kill, logged, serve
from support.rolling import ALL_NODES, NODES, RollingCluster, assert_served, call_while_rolling
from support.script import parse_options, require, run_parts
from support.waiting import wait_until

MIB = 1 << 20
NODE = ENVIRONMENT | {"ANNULUS_HTTP_KV": "true", "ANNULUS_HTTP_HOSTS": "annulus"}
# Only the paths and addresses differ from nginx's defaults.
DEFAULT_NGINX = """daemon off; pid nginx.pid; error_log stderr; events {}
http {
    access_log off; client_body_temp_path bodies; proxy_temp_path replies;
    upstream annulus { server 127.0.0.1:7402; server 127.0.0.1:7412; server 127.0.0.1:7422; }
    server { listen 127.0.0.1:7302; location / { proxy_pass http://annulus; } }
}"""
# The manual's service gives an attempt 10 s.
FROZEN_S = 30
NGINX_PORT = 7302
INCREMENT = b'[{"op": "incr", "key": "count", "by": 1}]'
SETTINGS = 50
LIMIT_S = 300

WAITERS = 1_000
LOCKS = 5
# The smallest budget, and the limit that docs/reference/memory.md gives for it.
MEMORY, MAX_RSS_BYTES = "64MiB", 256 * MIB
QUICK_S = 3
# With this many files, a node's HTTP port has 160 connections.
FEW_FILES, FEW_WAITERS = 1_024, 76


def send(
    port: int, method: str, path: str, body: bytes | None = None, has_id: bool = False
) -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection(HOST, port, timeout=LIMIT_S)
    connection.request(method, path, body, {"Idempotency-Key": str(uuid.uuid4())} if has_id else {})
    return connection


def answer(connection: http.client.HTTPConnection) -> tuple[int, Any]:
    try:
        response = connection.getresponse()
        text = response.read().decode()
        with suppress(ValueError):
            return response.status, json.loads(text)
        return response.status, text
    finally:
        connection.close()


def succeed(port: int, method: str, path: str, body: bytes | None = None) -> Any:
    status, reply = answer(send(port, method, path, body))
    assert status == 200, (method, path, status, reply)
    return reply


def start_service(cluster: Cluster, config: str, cleanup: ExitStack) -> int:
    """`config` is that of nginx, with the ports of `annulus dev`."""
    proxy, port = reserve_ports(cleanup), reserve_ports(cleanup)
    ports = {"7302": proxy} | {f"74{node}2": cluster.ports[node] + HTTP for node in cluster.nodes}
    Path("nginx.conf").write_text(re.sub(r"(?<=:)7\d\d2", lambda found: str(ports[found[0]]), config))
    command = ["nginx", "-p", str(Path.cwd()), "-c", "nginx.conf", "-g", "master_process off;"]
    serve("nginx", command, lambda: fetch(proxy, "v1/kv?prefix="), cleanup)
    manual = (ROOT / "docs/any-language.md").read_text()
    source = manual.split("\n### A whole service\n")[1].split("```js\n")[1].split("```")[0]
    Path("shop.mjs").write_text(source.replace("8080", str(port)))
    env = ENVIRONMENT | {"KV_URL": f"http://{HOST}:{proxy}"}
    serve("shop", ["node", "shop.mjs"], lambda: fetch(port, "settings"), cleanup, env=env)
    return port


class Users:
    """Uses the service and the Python client at once. Each list has the results of the acknowledged calls."""

    def __init__(self, cluster: Cluster, port: int) -> None:
        self.client, self.port = cluster.client, port
        self.session = succeed(port, "POST", "/login/ada")
        self.visits: list[int] = []
        self.http_invoices: list[int] = []
        self.python_invoices: list[int] = []
        self.settings: list[tuple[str, int]] = []
        self.is_stopped = threading.Event()

    def visit(self) -> None:
        self.visits.append(succeed(self.port, "POST", "/visit"))
        assert succeed(self.port, "GET", f"/whoami/{self.session}") == "ada"

    def invoice_over_http(self) -> None:
        status, reply = answer(send(self.port, "POST", "/invoice"))
        # An outage can outlast the lock's TTL.
        assert status == 200 or reply.startswith("412"), reply
        if status == 200:
            self.http_invoices.append(reply)

    def invoice_in_python(self) -> None:
        with suppress(sdk().Fenced, sdk().LeaseEnded), self.client.lock("invoice/lock", ttl=10) as lock:
            last = self.client.get("invoice/last")
            number = int(last.value) + 1 if last else 1
            self.client.put("invoice/last", str(number), fence=lock.fence)
            self.python_invoices.append(number)

    def change_setting(self) -> None:
        number = len(self.settings)
        key = f"settings/{number % SETTINGS}"
        self.client.put(key, str(number))
        self.settings.append((key, number))

    def repeat(self, action: Callable[[], None]) -> None:
        while not self.is_stopped.wait(0.02):
            action()

    def progress(self) -> list[int]:
        return [len(results) for results in [self.visits, self.http_invoices, self.python_invoices, self.settings]]


def printed_settings() -> list[tuple[str, int]]:
    lines = (line.split() for line in Path("shop.log").read_text().splitlines())
    return [(words[1], int(words[2])) for words in lines if words[:1] == ["put"] and words[1].startswith("settings/")]


def disturb(cluster: Cluster, proceed: Callable[[], None]) -> None:
    def groups() -> int:
        return len(cluster.kvctl("groups"))

    def kill_each() -> None:
        for node in cluster.nodes:
            cluster.kill(node)
            proceed()
            cluster.restart(node)
            proceed()

    kill_each()
    before = groups()
    for number in range(48):
        cluster.client.put(f"filler/{number}", bytes(128 << 10))
    cluster.kvctl("settings set max_group_bytes 1MiB --yes")
    wait_until("groups are split", lambda: groups() >= before + 2, LIMIT_S, interval_s=1)
    cluster.kvctl("settings set max_group_bytes 4GiB --yes")
    kill_each()
    most = groups()
    cluster.kvctl("settings set merge_after 1s --yes")
    wait_until("groups are merged", lambda: groups() <= most - 2, LIMIT_S, interval_s=1)
    proceed()
    print(f"ok: the service has kept working through six kills, and {before}, {most} and {groups()} groups")


def check_service(options: argparse.Namespace, cleanup: ExitStack) -> None:
    cluster = Cluster(options.annulus, "node", 1_024, cleanup, env=NODE)
    cluster.client.put("settings/0", "-1")
    port = start_service(cluster, DEFAULT_NGINX, cleanup)
    wait_until("the settings are listed", lambda: succeed(port, "GET", "/settings") == {"settings/0": "-1"})
    users = Users(cluster, port)
    actions = [users.visit, users.visit, users.change_setting, users.invoice_in_python] + [users.invoice_over_http] * 2
    with ThreadPoolExecutor(len(actions)) as pool:
        tasks = [pool.submit(users.repeat, action) for action in actions]

        def proceed() -> None:
            before = users.progress()

            def has_proceeded() -> bool:
                assert not any(task.done() and task.result() is None for task in tasks)
                return all(now >= then + 10 for now, then in zip(users.progress(), before, strict=True))

            wait_until("every user makes progress", has_proceeded, LIMIT_S)

        try:
            disturb(cluster, proceed)
        finally:
            users.is_stopped.set()
        for task in tasks:
            task.result()
    invoices = users.http_invoices + users.python_invoices
    for key, numbers in [("visits", users.visits), ("invoice/last", invoices)]:
        assert sorted(numbers) == list(range(1, int(cluster.client.get(key).value) + 1)), f"{key} is not exact"
    wanted = [("settings/0", -1), *users.settings]
    wait_until("the watch has every change", lambda: len(printed_settings()) >= len(wanted))
    # A stable sort keeps the order of each key's changes.
    assert sorted(printed_settings(), key=lambda it: it[0]) == sorted(wanted, key=lambda it: it[0])
    assert succeed(port, "GET", "/settings") == {key: str(value) for key, value in wanted}
    assert succeed(port, "GET", "/whoami/nobody") is None
    print("ok: {} visits, {} invoices over HTTP, {} in Python and {} settings are exact".format(*users.progress()))


def check_frozen(options: argparse.Namespace, cleanup: ExitStack) -> None:
    cluster = Cluster(options.annulus, "node", 8, cleanup, env=NODE)
    port = start_service(cluster, (ROOT / "deploy/nginx.conf").read_text(), cleanup)
    # The service's watch has waited for longer than nginx lets other requests take.
    time.sleep(8)
    assert "timed out" not in Path("nginx.log").read_text()
    cluster.processes[2].send_signal(signal.SIGSTOP)
    started = time.monotonic()
    visits = [send(port, "POST", "/visit") for _ in range(12)]
    assert sorted(map(answer, visits)) == [(200, number) for number in range(1, 13)]
    elapsed_s = time.monotonic() - started
    assert elapsed_s < FROZEN_S, elapsed_s
    assert succeed(port, "POST", "/invoice") == 1
    print(f"ok: with a frozen node, twelve visits are counted within {elapsed_s:.0f} s")


def serve_nginx(follows_dns: bool, cleanup: ExitStack, site: str = "") -> None:
    """Starts deploy/nginx.conf in a private network, with the further directives `site` in its `http` block."""
    config = (ROOT / "deploy/nginx.conf").read_text().replace("\nhttp {", "\nhttp {" + site)
    Path("nginx.conf").write_text(re.sub(r"(?m)^( *)#DNS ", r"\1", config) if follows_dns else config)
    # As root, nginx would take ownership of its temporary directories.
    command = ["unshare", "--map-user=65534", "nginx", "-p", str(Path.cwd()), "-c", "nginx.conf"]
    expected = "403 from nginx" if "deny" in site else "ok"

    def is_ready() -> bool:
        with suppress(OSError):
            return outcome("GET", "/v1/kv?prefix=") == expected
        return False

    serve("nginx", [*command, "-g", "master_process off;"], is_ready, cleanup)


def outcome(method: str, path: str, body: bytes | None = None, has_id: bool = False) -> str:
    status, reply = answer(send(NGINX_PORT, method, path, body, has_id))
    return "ok" if status == 200 else f"{status} {reply['message'] if isinstance(reply, dict) else 'from nginx'}"


def imitate_node(port: int, readiness: int, hang_up: threading.Event, cleanup: ExitStack) -> None:
    """Answers /readyz with the status `readiness`. Any other request loses its connection once `hang_up` is set."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def handle(self) -> None:
            if b" /readyz " in self.request.recv(MIB):
                self.wfile.write(b"HTTP/1.0 %d \r\nContent-Length: 0\r\n\r\n" % readiness)
            else:
                hang_up.wait()

    class Server(http.server.ThreadingHTTPServer):
        request_queue_size = 64

    server = cleanup.enter_context(Server((HOST, port), Handler))
    threading.Thread(target=server.serve_forever).start()
    cleanup.callback(server.shutdown)
    cleanup.callback(hang_up.set)


def write_without_ids() -> None:
    for number in range(10):
        succeed(NGINX_PORT, "PUT", "/v1/kv/a", b"value")
        succeed(NGINX_PORT, "DELETE", "/v1/kv/a")
        succeed(NGINX_PORT, "POST", f"/v1/lock/{number}?ttl=1h")


def write_past_outdated_addresses(cluster: RollingCluster) -> None:
    """Most addresses refuse connections, so attempts at random ones would often all fail."""
    cluster.names.records[ALL_NODES] += [f"127.0.0.{host}" for host in range(2, 22)]
    with ExitStack() as nginx:
        serve_nginx(True, nginx)
        write_without_ids()
    cluster.names.records[ALL_NODES] = list(cluster.addresses.values())
    print("ok: writes find a node among outdated addresses")


def write_past_stopping_node(cluster: RollingCluster) -> None:
    """A stopping node closes its connections just as a request arrives. An imitation does that every time."""
    with ExitStack() as nginx:
        serve_nginx(False, nginx)
        uploads = [http.client.HTTPConnection(HOST, NGINX_PORT, timeout=LIMIT_S) for _ in NODES]
        for upload in uploads:
            upload.request("PUT", "/v1/kv/a", headers={"Content-Length": "1"})
        succeed(NGINX_PORT, "GET", "/v1/kv?prefix=")
        cluster.stop(2)
        for upload in uploads:
            upload.send(b"v")
            assert answer(upload)[0] == 200, "an upload has failed, although its node stopped before it was sent"
    with ExitStack() as imitation:
        hang_up = threading.Event()
        hang_up.set()
        imitate_node(cluster.port(2, HTTP), 503, hang_up, imitation)
        serve_nginx(False, imitation)
        write_without_ids()
    cluster.start(2)
    cluster.wait_until_ready(2)
    print("ok: writes avoid a stopping node")


def check_rolling_restart(options: argparse.Namespace, cleanup: ExitStack, move: bool) -> None:
    cluster = RollingCluster(options.annulus, move, cleanup)
    if move:
        write_past_outdated_addresses(cluster)
    else:
        write_past_stopping_node(cluster)
    serve_nginx(move, cleanup)
    succeed(NGINX_PORT, "PUT", "/v1/kv/count", b"0")
    calls = {
        "get": partial(outcome, "GET", "/v1/kv/count"),
        "put": partial(outcome, "PUT", "/v1/kv/a//%25", b"value"),
        "put with an id": partial(outcome, "PUT", "/v1/kv/b", b"value", has_id=True),
        "increment": partial(outcome, "POST", "/v1/txn", INCREMENT),
    }
    # nginx keeps a name's addresses for up to 2 s, so the manual asks for this pause if they change.
    results = call_while_rolling(cluster, calls, pause_s=3 if move else 0)
    assert_served(results, succeed(NGINX_PORT, "GET", "/v1/kv/count"))
    assert succeed(NGINX_PORT, "GET", "/v1/kv?key=a//%25") == "value"
    print("ok: reads and writes pass through quick rolling restarts")


def check_repeats(options: argparse.Namespace, cleanup: ExitStack) -> None:
    cluster = RollingCluster(options.annulus, False, cleanup)
    writes = [("PUT", "/v1/kv/a", b"v"), ("DELETE", "/v1/kv/b", None), ("POST", "/v1/txn", INCREMENT)]
    # nginx shortens this path to that of a lock, whose renewal it may repeat. For the node, it names a key.
    writes.append(("PUT", "/v1/kv/../lock/c", b"v"))
    requests = [(*write, has_id) for write in writes for has_id in [False, True]]
    requests += [("GET", "/v1/kv?prefix=", None, False)]
    cluster.stop(2)
    for port in [cluster.port(1, HTTP), cluster.port(3, HTTP)]:
        wait_until("every shard has a leader", partial(fetch, port, "v1/kv?prefix="))
    for is_killed, failure in [(False, 504), (True, 502)]:
        with ExitStack() as nginx:
            hang_up = threading.Event()
            imitate_node(cluster.port(2, HTTP), 200, hang_up, nginx)
            serve_nginx(False, nginx)
            # Round robin sends one request of each kind to the imitation.
            sent = {request: [send(NGINX_PORT, *request) for _ in NODES] for request in requests}
            if is_killed:
                connections = [connection for group in sent.values() for connection in group]
                wait_until("two nodes have answered", partial(has_answers, connections, 2 * len(requests)))
                hang_up.set()
            for (method, path, _, has_id), group in sent.items():
                statuses = sorted(answer(connection)[0] for connection in group)
                expected = [200, 200, 200 if has_id or method == "GET" else failure]
                assert statuses == expected, (method, path, has_id, statuses)
    print("ok: if a node freezes or dies with a request, only reads and writes with an id are repeated")

    with ExitStack() as nginx:
        serve_nginx(False, nginx, "satisfy any; deny all;")
        assert {outcome(*request) for request in requests} == {"403 from nginx"}
    with ExitStack() as nginx:
        serve_nginx(False, nginx, "satisfy any; allow all;")
        assert {outcome(*request) for request in requests} == {"ok"}
    print("ok: the readiness check and a site's login do not stand in for each other")

    serve_nginx(False, cleanup)
    value = b"v" * MIB
    for number in NODES:
        succeed(NGINX_PORT, "PUT", f"/v1/kv/{number}", value)
        assert succeed(NGINX_PORT, "GET", f"/v1/kv/{number}") == value.decode()
    kill(cluster.processes[1])
    for _ in range(12):
        succeed(NGINX_PORT, "GET", "/v1/kv/1?consistency=any")
    kill(cluster.processes[3])
    for method, path, body, has_id in requests:
        expected = 502 if has_id or method == "GET" else 503
        assert outcome(method, path, body, has_id) == f"{expected} from nginx", (method, path, has_id)
    print("ok: requests find the remaining nodes, and a write that no node has received fails with 503")


def has_answers(connections: list[http.client.HTTPConnection], count: int) -> bool:
    return len(select_answered(connections)) >= count


class Crowd:
    """Holds a few locks at one node, and measures how that node treats their holders while others wait."""

    def __init__(self, port: int) -> None:
        self.port = port
        wait_until("the node is ready", lambda: fetch(port, "readyz"))
        self.leases = [succeed(port, "POST", f"/v1/lock/{lock}?ttl=10m")["lease"] for lock in range(LOCKS)]
        position = succeed(port, "POST", "/v1/watch", b'{"prefix": "news/"}')["position"]
        self.poll = json.dumps({"prefix": "news/", "position": position}).encode()
        self.peak_bytes = self.slowest_s = 0.0

    def wait(self, number: int) -> http.client.HTTPConnection:
        if number % 2:
            return send(self.port, "POST", "/v1/watch?timeout=60s", self.poll)
        return send(self.port, "POST", f"/v1/lock/{number % LOCKS}?ttl=10m&timeout=60s")

    def probe(self) -> None:
        renewals = [("PUT", f"/v1/lock/{lock}?lease={lease}") for lock, lease in enumerate(self.leases)]
        for method, path in [("GET", "/healthz"), ("GET", "/readyz"), *renewals]:
            started = time.monotonic()
            succeed(self.port, method, path)
            self.slowest_s = max(self.slowest_s, time.monotonic() - started)
        self.peak_bytes = max(self.peak_bytes, read_metric(self.port, "annulus_process_resident_bytes"))

    def probe_until(self, what: str, is_done: Callable[[], bool]) -> None:
        def probed() -> bool:
            self.probe()
            return is_done()

        wait_until(what, probed, LIMIT_S)


def select_answered(connections: list[http.client.HTTPConnection]) -> list[tuple[int, int]]:
    poller = select.poll()
    for connection in connections:
        poller.register(connection.sock, select.POLLIN)
    return poller.poll(0)


def check_waiters(options: argparse.Namespace, cleanup: ExitStack) -> None:
    cluster = Cluster(options.annulus, "node", 128, cleanup, env=NODE | {"ANNULUS_MEMORY": MEMORY})
    crowd = Crowd(cluster.ports[0] + HTTP)
    waiting = [crowd.wait(number) for number in range(WAITERS)]
    crowd.probe_until("the locks have queues", lambda: cluster.client.count("") == LOCKS + WAITERS // 2)
    assert not select_answered(waiting), "some requests have not waited"
    print(f"ok: {WAITERS} wait in {crowd.peak_bytes / MIB:.0f} MiB, and other calls take {crowd.slowest_s:.2f} s")

    def receive(connection: http.client.HTTPConnection) -> None:
        status, reply = answer(connection)
        while status in (429, 503) or (status == 200 and not reply["events"]):
            status, reply = answer(crowd.wait(1))
        assert [len(event["value"]) for event in reply["events"]] == [MIB], status

    def take_turn(number: int) -> tuple[int, int]:
        status, reply = answer(waiting[number])
        path = f"/v1/lock/{number % LOCKS}?lease={reply['lease']}"
        while status == 409:
            status, reply = answer(send(crowd.port, "POST", path))
        succeed(crowd.port, "DELETE", path)
        return number % LOCKS, reply["token"]

    with ThreadPoolExecutor(WAITERS // 2) as pool:
        received = [pool.submit(receive, connection) for connection in waiting[1::2]]
        cluster.client.put("news/1", b"x" * MIB)
        crowd.probe_until("every watch has the value", lambda: all(task.done() for task in received))
        for task in received:
            task.result()
        for lock, lease in enumerate(crowd.leases):
            succeed(crowd.port, "DELETE", f"/v1/lock/{lock}?lease={lease}")
        turns = set(pool.map(take_turn, range(0, WAITERS, 2)))
    summary = f"a peak RSS of {crowd.peak_bytes / MIB:.0f} MiB, and other calls within {crowd.slowest_s:.2f} s"
    assert len(turns) == WAITERS // 2 and crowd.peak_bytes < MAX_RSS_BYTES and crowd.slowest_s < QUICK_S, summary
    print(f"ok: every watch gets 1 MiB and every waiter its lock, with {summary}")


def check_few_files(options: argparse.Namespace, cleanup: ExitStack) -> None:
    wrapper = Path("annulus").absolute()
    wrapper.write_text(f'#!/bin/sh\nulimit -n {FEW_FILES}\nexec {shlex.quote(options.annulus)} "$@"\n')
    wrapper.chmod(0o755)
    cluster = Cluster(str(wrapper), "node", 8, cleanup, nodes=1, env=NODE)
    crowd = Crowd(cluster.ports[0] + HTTP)
    for number in range(FEW_WAITERS):
        cleanup.callback(crowd.wait(2 * number).close)
    crowd.probe_until("the locks have queues", lambda: cluster.client.count("") == LOCKS + FEW_WAITERS)
    for number in range(4 * FEW_WAITERS):
        status, reply = answer(crowd.wait(number))
        assert (status, reply["limit"]) == (429, "watches"), reply
    crowd.probe()
    print(f"ok: after {FEW_WAITERS} waiters, others are refused, and renewals take {crowd.slowest_s:.2f} s")


def check_queues(options: argparse.Namespace, cleanup: ExitStack) -> None:
    cluster = Cluster(options.annulus, "node", 8, cleanup, nodes=1, env=NODE)
    port = cluster.ports[0] + HTTP
    succeed(port, "POST", "/v1/lock/a?ttl=1h")
    path = "/v1/lock/a?lease=" + answer(send(port, "POST", "/v1/lock/a?ttl=1h&timeout=1ms"))[1]["lease"]
    wait_until("nobody waits", lambda: read_metric(port, "annulus_watch_parts") == 0)
    waiting = send(port, "POST", f"{path}&timeout=3s")
    wait_until("the request waits", lambda: read_metric(port, "annulus_watch_parts") > 0, interval_s=0.05)
    succeed(port, "DELETE", path)
    assert answer(waiting)[0] == 412

    for batch in range(33):
        cluster.client.batch(sdk().Put(f"{{b}}/waiters/{batch}/{number}", "") for number in range(1_000))
    status, reply = answer(send(port, "POST", "/v1/lock/%7Bb%7D?ttl=1h"))
    assert status == 400 and "prefix for waiters" in reply["message"], reply
    print("ok: a waiter learns that its lease was revoked, and an endless queue is refused")


def check_rights(options: argparse.Namespace, cleanup: ExitStack) -> None:
    cluster = Cluster(options.annulus, "node", 8, cleanup, tls=True, env=NODE)
    cluster.auth("role grant shop readwrite --prefix shop/")
    for line in ["user add admin admin", "user add ada shop", "user add bob shop", "enable"]:
        cluster.auth(line)
    tokens = {user: cluster.auth(f"token create {user} -o value").strip() for user in ["ada", "bob"]}
    tls = ssl.create_default_context(cafile="node/ca.pem")

    def call(user: str, method: str, path: str) -> tuple[int, Any]:
        connection = http.client.HTTPSConnection(HOST, cluster.ports[0] + HTTP, timeout=LIMIT_S, context=tls)
        connection.request(method, f"/v1/lock/{path}", headers={"Authorization": f"Bearer {tokens[user]}"})
        return answer(connection)

    def leases() -> int:
        return len(cluster.attempt("lease list -o value").stdout.split())

    wait_until("the node has the tokens", lambda: call("bob", "POST", "payroll?ttl=1h")[0] == 403)
    held = f"shop/lock?lease={call('ada', 'POST', 'shop/lock?ttl=1h')[1]['lease']}"
    assert [call("bob", method, held)[0] for method in ["POST", "PUT", "DELETE"]] == [403] * 3
    assert call("ada", "PUT", held)[0] == 200
    cluster.auth("user limit bob 1")
    tickets = []

    def is_throttled() -> bool:
        status, reply = call("bob", "POST", "shop/lock?ttl=1h&timeout=1ms")
        tickets.extend([reply["lease"]] if status == 409 else [])
        return status == 429

    wait_until("bob's limit applies", is_throttled, interval_s=0.1)
    wait_until("bob joins the queue within his limit", lambda: not is_throttled(), interval_s=0.1)
    wait_until("only the leases in replies are left", lambda: leases() == 1 + len(tickets))
    cluster.auth("user limit bob 0")
    with ThreadPoolExecutor(1) as pool:
        wait_until("bob's limit is gone", lambda: all(call("bob", "PUT", held)[0] == 403 for _ in range(3)))
        waiting = pool.submit(call, "bob", "POST", "shop/lock?ttl=1h")
        wait_until("bob waits", lambda: cluster.client.count("shop/lock/") == 1 + len(tickets))
        cluster.auth("user remove bob")
        assert waiting.result()[0] == 401, waiting.result()
    wait_until("the lease of a removed user's request is revoked", lambda: leases() == 1 + len(tickets))
    wait_until("the audit log has the reason", lambda: logged("node1", "abandoned lock request"))
    print("ok: a lock needs rights to its key and its lease, and a refused or throttled request leaves no lease")


def main() -> None:
    parts = {"service": check_service, "frozen": check_frozen, "queues": check_queues}
    parts |= {"waiters": check_waiters, "few-files": check_few_files, "rights": check_rights}
    private = {"restarts": partial(check_rolling_restart, move=False), "repeats": check_repeats}
    private |= {"moves": partial(check_rolling_restart, move=True)}
    parts |= {name: private_part(name, part) for name, part in private.items()}
    options = parse_options(argparse.ArgumentParser(description=__doc__), parts)
    require("ip", "nginx", "node", "unshare")
    resource.setrlimit(resource.RLIMIT_NOFILE, (16_384, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    # A private network has no package registry, and its parts need no client.
    if not is_private():
        install_client()
    run_parts(options)


if __name__ == "__main__":
    main()
