"""Watches real clusters through the web console in headless Chromium.

Usage: python3 tests/interop/console.py PATH_TO_ANNULUS

Needs chromium on PATH, the Python package playwright, and kvctl next to annulus. The clusters run on loopback ports in
a temporary directory. A failed check, a script error or a violation of the content security policy fails the run.
"""

import json
import re
import select
import shutil
import socket
import socketserver
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from support.nodes import HTTP, PEER, RELAY, node_port, start_command
from support.processes import ENVIRONMENT, logged, serve
from support.script import program_argument, require, workspace
from support.waiting import TIMEOUT_S, wait_until
from support.web import CERTS, CHROMIUM_FLAGS, WebCluster, run

try:
    from playwright.sync_api import APIResponse, Browser, ConsoleMessage, Page, expect, sync_playwright
except ImportError:
    sys.exit("playwright is missing; `cargo xtask interop` installs it")

KEY = "<script>alert('key')</script>"
ZONE = "<script>alert(1)</script>"


@contextmanager
def open_page(browser: Browser, url: str, certificates: Path | None = None) -> Iterator[Page]:
    """Opens the console, with the admin's certificate if `certificates` is set. Fails on any error in the page."""
    errors: list[str] = []

    def record(message: ConsoleMessage) -> None:
        # Chromium also logs refusals and failed connections, which the checks cause on purpose.
        if message.type == "error" and not re.search("status of (400|401|403)|net::ERR_", message.text):
            errors.append(message.text)

    with browser.new_context(
        ignore_https_errors=True,
        client_certificates=[
            {"origin": url.rstrip("/"), "certPath": certificates / "admin.pem", "keyPath": certificates / "admin.key"}
        ]
        if certificates
        else None,
    ) as context:
        page = context.new_page()
        page.on("console", record)
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("dialog", lambda dialog: errors.append(f"a script ran: {dialog.message}"))
        page.on("request", lambda it: None if it.url.startswith(url) else errors.append(f"loaded {it.url}"))
        try:
            page.goto(url)
            yield page
            expect(page.locator("script")).to_have_count(1)
        finally:
            assert not errors, errors


def see(page: Page, selector: str, text: str, what: str) -> None:
    expect(page.locator(selector)).to_contain_text(text)
    print(f"ok: {what}")


def heat(cluster: WebCluster, page: Page, text: str, *keys: str) -> None:
    """Writes the keys until the list of hot keys contains `text`."""

    def is_listed() -> bool:
        for key in keys:
            cluster.kvctl("put", key, "value")
        return text in page.locator("#hot").inner_text()

    wait_until(f"the hot keys contain {text}", is_listed)


def start_node(cluster: WebCluster, node: int, join: list[int], cleanup: ExitStack, flags: str = "") -> None:
    name = f"node{node}"
    port = node_port(cluster.port, node)
    args = start_command(cluster.annulus, node, name, port, join, flags)
    serve(name, args, lambda: logged(name, f"127.0.0.1:{port + HTTP}"), cleanup, TIMEOUT_S)


def check_before_init(annulus: str, browser: Browser, cleanup: ExitStack) -> None:
    cluster = WebCluster(annulus, cleanup)
    with ExitStack() as node:
        start_node(cluster, 1, [cluster.port + PEER], node)
        with open_page(browser, cluster.url) as page:
            see(page, "#verdict", "annulus init", "a new node asks for init")
            run(annulus, "init", f"--endpoints=127.0.0.1:{cluster.port}", "--shards", "1", "--replication", "1")
            see(page, "#verdict", "Healthy", "the page follows init")
            node.close()
            see(page, "#verdict", "This node does not respond", "the page reports the loss of its own node")


def check_endpoints(cluster: WebCluster) -> None:
    assert cluster.get("/api/cluster", host="rebound.example")[0] == 421
    assert cluster.get("/api/locate?key=")[0] == 400
    assert cluster.get("/console/absent.js")[0] == 404
    print("ok: a foreign host name, an empty key and an unknown path are refused")
    started = time.monotonic()
    with ThreadPoolExecutor(20) as pool:
        moments = set(pool.map(lambda _: json.loads(cluster.get("/api/cluster")[1])["cluster"]["at_ms"], range(200)))
    assert len(moments) <= time.monotonic() - started + 2, moments
    print(f"ok: 200 requests share {len(moments)} collection(s)")


def go(page: Page, name: str) -> None:
    page.get_by_role("link", name=name).click()


def browse(page: Page, prefix: str) -> None:
    page.get_by_label("Keys that start with").fill(prefix)
    page.get_by_role("button", name="List", exact=True).click()


def check_keys(cluster: WebCluster, page: Page) -> None:
    value = "<img src=x onerror=alert('value')>`code`"
    cluster.kvctl("put", KEY, f"{value}\u202e", "--ttl", "3h")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda number: cluster.kvctl("put", f"page/{number:02}", "v"), range(52)))
    go(page, "Keys")
    page.get_by_role("button", name=KEY).click()
    see(page, "#key-detail pre", value + r"\u{202e}", "a value with markup and an invisible character is text")
    see(page, "#key-detail", "in 3 h", "a key shows its TTL")
    assert page.locator("#keys-page img").count() == 0
    browse(page, "page/")
    expect(page.locator("#key-list [data-key]")).to_have_count(50)
    see(page, "#key-list", "page/49", "a prefix lists its first page")
    page.get_by_role("button", name="Next").click()
    expect(page.locator("#key-list .key code")).to_have_text(["page/50", "page/51"])
    page.get_by_role("button", name="Previous").click()
    see(page, "#key-list", "page/00", "pages turn both ways")

    lock = [cluster.kvctl_path, f"--endpoints=127.0.0.1:{cluster.port}", "lock", "job", "--", "cat"]
    # Each command holds the lock until its input is closed.
    with ExitStack() as holders:
        processes = [subprocess.Popen(lock, stdin=subprocess.PIPE, env=ENVIRONMENT) for _ in range(2)]
        for process in processes:
            holders.enter_context(process)
        for process in processes:
            holders.callback(process.stdin.close)
        wait_until("one command waits", lambda: '"length":1' in cluster.get("/api/key?key=job")[1])
        wait_until("the other one holds", lambda: '"found":true' in cluster.get("/api/key?key=job")[1])
        holder = json.loads(cluster.get("/api/key?key=job")[1])
        browse(page, "job")
        page.get_by_role("button", name="job", exact=True).click()
        see(page, "#key-detail", f"fencing token {holder['version']}", "a lock shows its holder")
        expect(page.locator("#key-detail .queue li")).to_have_count(1)
    go(page, "Overview")


def check_history(browser: Browser, cluster: WebCluster) -> None:
    """Opens a new page when the writes, the join and the failure are over."""
    wait_until("the history has the failure", lambda: "node 2 is down" in cluster.get("/api/history")[1])
    with open_page(browser, cluster.url) as page:
        go(page, "History")
        for chart in ["#past-throughput .chart .writes", "#cpu .chart .n0", "#memory .chart .n3"]:
            expect(page.locator(chart)).to_have_attribute("d", re.compile("M"))
        print("ok: a new page has the charts of the past")
        see(page, "#past-gaps", "node 2 (no reply)", "the history names the node that it lacks")
        for kind, text in {"split": "new group", "move": "to node 4", "node_down": "node 2 is down"}.items():
            expect(page.locator(f"#timeline li:has(.{kind})", has_text=text).first).to_be_visible()
        expect(page.locator("#timeline .transfer")).to_have_count(0)
        page.get_by_label("planned transfers").check()
        see(page, "#timeline", "handed", "the timeline has splits, moves, a down node, and on request transfers")
        page.set_viewport_size({"width": 360, "height": 740})
        for name in ["Overview", "History", "Keys"]:
            go(page, name)
            expect(page.locator(f"#{name.lower()}-page")).to_be_visible()
            assert page.evaluate("document.documentElement.scrollWidth") <= 360, name
        print("ok: every page fits a phone")


def check_join_and_failure(annulus: str, browser: Browser, cleanup: ExitStack) -> None:
    cluster = WebCluster(annulus, cleanup)
    cluster.start_dev(f"--shards 32 --zones {ZONE}")
    with open_page(browser, cluster.url) as page:
        see(page, "#verdict", "Healthy", "a new cluster is healthy")
        expect(page.locator("#ring [data-shard]")).to_have_count(32)
        see(page, "#nodes [data-node='1']", ZONE, "a zone with a script is text")
        heat(cluster, page, KEY, KEY)
        print("ok: a hot key with a script is text")
        expect(page.locator("#throughput .chart .writes")).to_have_attribute("d", re.compile("L"))
        expect(page.locator("#latency .chart .writes").first).to_have_attribute("d", re.compile("M"))
        page.get_by_label("Where is this key?").fill(KEY)
        page.get_by_role("button", name="Find").click()
        place = json.loads(cluster.kvctl("explain", "key", KEY, "-o", "json"))
        answer = f"{KEY} has token {place['token']} and belongs to shard {place['shard']} "
        see(page, "#location", answer, "the page locates a key like kvctl")
        check_endpoints(cluster)
        expect(page.locator("#nodes [data-node='1']")).to_contain_text(re.compile(r"\d %[\d.]+ MiB"))
        print("ok: a node shows its CPU and memory")
        disk_use = page.locator("#storage tbody tr").nth(1).locator(".number")
        expect(disk_use).to_have_text([re.compile(r"\d \w*B")] * 6)
        print("ok: a node shows its disk use")
        check_keys(cluster, page)

        cluster.dev("add-node")
        see(page, "#nodes", "4 of 4 up", "the new node appears")
        see(page, "#changes", "splits off", "a split appears")
        see(page, "#changes", "→ 4", "a move to the new node appears")
        expect(page.locator("#ring .owner", has_text="4").first).to_be_visible()
        print("ok: the new node leads shards on the ring")

        cluster.dev("stop-node", "2", "--kill")
        see(page, "#nodes [data-node='2']", "down", "the killed node is down")
        expect(disk_use).to_have_text(["\N{EN DASH}"] * 6)
        see(page, "#verdict", "Degraded", "the cluster is degraded")
        see(page, "#verdict", f"Node 2 (127.0.0.1:{cluster.port + 10}) is down", "the verdict names the node")
        expect(page.locator("#verdict li:has(.severity) code").first).to_be_visible()
        expect(page.locator("#ring .missing").first).to_be_visible()
        check_history(browser, cluster)

        cluster.dev("stop-node", "3", "--kill")
        see(page, "#changes", "the manager does not respond", "the page works without a manager")
        see(page, "#verdict", "Unavailable", "groups without a majority are unavailable")
        see(page, "#nodes", "2 of 4 up", "the surviving nodes are still shown")


@contextmanager
def relay(port: int, target: int) -> Iterator[threading.Event]:
    """Forwards connections between two loopback ports, and closes them while the event is set."""
    closed = threading.Event()

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), socket.create_connection(("127.0.0.1", target)) as upstream:
                other = {self.request: upstream, upstream: self.request}
                while not closed.is_set():
                    for source in select.select(list(other), [], [], 0.1)[0]:
                        if not (data := source.recv(65536)):
                            return
                        other[source].sendall(data)

    class Server(socketserver.ThreadingTCPServer):
        allow_reuse_address = True

    with Server(("127.0.0.1", port), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield closed
        finally:
            closed.set()
            server.shutdown()


def check_links(annulus: str, browser: Browser, cleanup: ExitStack) -> None:
    """Closes the peer port of node 3, and watches from node 1, which then cannot reach it."""
    cluster = WebCluster(annulus, cleanup)
    peers = [node_port(cluster.port, node, PEER) for node in (1, 2, 3)]
    advertised = [*peers[:2], node_port(cluster.port, 3, RELAY)]
    with relay(advertised[2], peers[2]) as closed, ExitStack() as nodes:
        for node, port in enumerate(advertised, 1):
            start_node(cluster, node, advertised, nodes, f"--peer-advertise 127.0.0.1:{port}")
        run(annulus, "init", "--endpoints", f"127.0.0.1:{cluster.port}", "--shards", "8")
        with open_page(browser, cluster.url) as page:
            expect(page.locator("#links td.up")).to_have_text([re.compile(r"^[\d.]+$")] * 6)
            print("ok: every link has a round trip")
            closed.set()
            see(page, "#links", "2 broken links: 1 ↔ 3, 2 ↔ 3", "the broken links are named")
            expect(page.get_by_label("Node 1 to node 3: broken")).to_have_text("✕")
            see(page, "#nodes [data-node='3']", "unreachable", "a node that its peers hear is not down")
            see(page, "#verdict", "Node 3 avoids leadership", "the verdict says which node avoids leadership")
            closed.clear()
            expect(page.get_by_label("Node 1 to node 3")).to_have_text(re.compile(r"^![\d.]+$"))
            print("ok: a repaired link has a round trip again")


def check_access_control(annulus: str, browser: Browser, cleanup: ExitStack) -> None:
    cluster = WebCluster(annulus, cleanup, tls=True)
    cluster.start_dev("--shards 8")
    cluster.kvctl("auth", "role", "grant", "shop", "read", "--prefix", "shop/", "--yes")
    tokens = {}
    for user, roles in {"watcher": ["monitor"], "owner": ["monitor", "shop"], "app": ["shop"]}.items():
        cluster.kvctl("auth", "user", "add", user, *roles, "--yes")
        tokens[user] = cluster.kvctl("auth", "token", "create", user, "--yes", "-o", "value")

    with open_page(browser, cluster.url) as page:

        def sign_in(token: str) -> None:
            page.locator("#token").fill(token)
            page.get_by_role("button", name="Sign in").click()

        def reply_to(user: str) -> APIResponse:
            headers = {"authorization": f"Bearer {tokens[user]}"}
            return page.request.get(f"{cluster.url}api/cluster", headers=headers)

        wait_until("the node has the last token", lambda: reply_to("app").status == 403)
        see(page, "#verdict", "needs a token", "the page is public, but its data is not")
        assert page.request.get(f"{cluster.url}api/locate?key=a").status == 401
        sign_in("wrong")
        see(page, "#verdict", "invalid", "a wrong token is refused")
        sign_in(tokens["app"])
        see(page, "#verdict", "does not have the monitor role", "a user without the role is refused")
        cluster.kvctl("put", "shop/cart", "apples")
        go(page, "Keys")
        see(page, "#key-list", "a prefix that you may read", "a reader cannot list all keys")
        browse(page, "shop/")
        page.get_by_role("button", name="shop/cart").click()
        see(page, "#key-detail", "apples", "a reader without the monitor role browses its prefix")
        page.get_by_role("button", name="Use a token").click()
        sign_in(f" {tokens['watcher']} ")
        see(page, "#key-list", "Permission denied", "a monitor cannot browse keys")
        assert "apples" not in page.content()
        go(page, "Overview")
        see(page, "#nodes", "3 of 3 up", "a monitor sees the cluster")
        heat(cluster, page, "hidden", "shop/cart", "payroll")
        assert not re.search("shop/cart|payroll", page.content() + reply_to("watcher").text())
        print("ok: a monitor sees no key names")
        page.get_by_role("button", name="Use a token").click()
        sign_in(tokens["owner"])
        heat(cluster, page, "shop/cart", "shop/cart", "payroll")
        assert "payroll" not in reply_to("owner").text()
        print("ok: a reader sees only the names under its prefix")
        page.get_by_role("button", name="Forget token").click()
        see(page, "#verdict", "needs a token", "the token can be forgotten")

    with open_page(browser, cluster.url, CERTS.resolve()) as page:
        heat(cluster, page, "payroll", "payroll")
        print("ok: the admin's certificate shows every name")


def main() -> None:
    annulus = program_argument(__doc__)
    require("chromium")
    if not Path(annulus).with_name("kvctl").is_file():
        sys.exit(f"kvctl is missing next to {annulus}: run cargo build")
    expect.set_options(timeout=TIMEOUT_S * 1000)
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=shutil.which("chromium"), args=CHROMIUM_FLAGS) as browser,
    ):
        for check in [check_before_init, check_join_and_failure, check_links, check_access_control]:
            with workspace() as cleanup:
                check(annulus, browser, cleanup)


if __name__ == "__main__":
    main()
