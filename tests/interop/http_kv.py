"""Checks the HTTP key API against its OpenAPI file, the manual's examples, a browser and misbehaving clients.

Usage: python3 tests/interop/http_kv.py PATH_TO_ANNULUS [openapi|manual|browser|refusals|memory|nginx ...]

Needs curl, node, chromium and nginx on PATH, the Python packages playwright and schemathesis, and kvctl next to
annulus. The clusters run on loopback ports in a temporary directory. The examples run as they are, except for their
ports.
"""

import http.client
import json
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import cycle
from pathlib import Path

from playwright.sync_api import Error, sync_playwright
from support import ROOT
from support.network import fetch, reserve_ports
from support.processes import ENVIRONMENT, attempt, serve
from support.script import require, workspace
from support.waiting import TIMEOUT_S, wait_until
from support.web import CERTS, CHROMIUM_FLAGS, WebCluster

MIB = 1 << 20
# The smallest budget, and the limit that docs/reference/memory.md gives for it.
MEMORY, MAX_RSS_BYTES = "64MiB", 256 * MIB
QUICK_S = 3
SLOW_CLIENT_S = 15
CONNECTIONS = 300

# Each way gets a key of its own, so that its requests can be told apart.
WAYS = """async base => {
    const tag = (name, url) => new Promise(done => document.body.append(
        Object.assign(document.createElement(name), {src: url, onload: done, onerror: done})));
    const form = (method, action) => new Promise(done => {
        const frame = Object.assign(document.createElement("iframe"), {name: method});
        const form = Object.assign(document.createElement("form"), {method, action, target: method});
        document.body.append(frame, form);
        frame.onload = done;
        form.submit();
    });
    const call = (method, mode) => url => fetch(url, {method, mode, body: method == "GET" ? null : "changed"})
        .then(reply => reply.text(), () => "");
    const ways = {
        get: call("GET", "cors"), put: call("PUT", "cors"), post: call("POST", "cors"), delete: call("DELETE", "cors"),
        opaqueGet: call("GET", "no-cors"), opaquePost: call("POST", "no-cors"),
        formGet: url => form("get", url), formPost: url => form("post", url),
        script: url => tag("script", url), img: url => tag("img", url), iframe: url => tag("iframe", url),
    };
    let seen = "";
    for (const [name, way] of Object.entries(ways)) seen += await way(`${base}/v1/kv/${name}`);
    return seen + window.secret;
}"""
WAY_KEYS = "get put post delete opaqueGet opaquePost formGet formPost script img iframe".split()  # noqa: SIM905
SECRET = b"window.secret = 'swordfish'"
STORED_PAGE = b"<!doctype html><script>document.title = 'ran'</script>"


def call(
    port: int, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None
) -> tuple[http.client.HTTPResponse, bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
    try:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response, response.read()
    finally:
        connection.close()


def succeed(port: int, method: str, path: str, body: bytes | None = None) -> bytes:
    response, reply = call(port, method, path, body)
    assert response.status == 200, (method, path, response.status, reply)
    return reply


def check_openapi(cluster: WebCluster) -> None:
    options = "--checks all --seed 1 --max-examples 100 --generation-database none --max-redirects 0 --no-color"
    # A schema cannot say which tokens are valid or which parameters go together, so some valid requests get a 400.
    options += " --exclude-checks positive_data_acceptance"
    # Locks and watches wait.
    options += " --max-response-time 65 --request-timeout 65"
    # This path also serves the writes of /v1/kv, which the file describes only once.
    settings = ["[[operations]]", 'include-path = "/v1/kv/"', 'phases.coverage.unexpected-methods = ["POST", "TRACE"]']
    # A generated `timeout` of a few milliseconds may pass.
    settings += ["[checks.not_a_server_error]", 'expected-statuses = ["2xx", "3xx", "4xx", "504"]']
    Path("schemathesis.toml").write_text("\n".join(settings))
    command = [sys.executable, "-m", "schemathesis.cli", "run", ROOT / "docs/reference/openapi.yaml", *options.split()]
    subprocess.run([*command, "--url", cluster.url], env=ENVIRONMENT, timeout=5 * TIMEOUT_S, check=True)
    # The keys prove nothing, because generated deletes and TTLs can remove them all.
    metrics = succeed(cluster.port + 2, "GET", "/metrics").decode()
    puts, failed_puts = (
        sum(map(int, re.findall(rf'^{name}{{.*operation="put"}} (\d+)', metrics, re.MULTILINE)))
        for name in ["annulus_requests_total", "annulus_request_errors_total"]
    )
    assert puts > failed_puts, "no generated write succeeded"
    print("ok: the server conforms to the OpenAPI file")


def check_manual(cluster: WebCluster) -> None:
    manual = (ROOT / "docs/any-language.md").read_text()

    def block(heading: str) -> str:
        return manual.split(f"\n### {heading}\n")[1].split("```")[1].split("\n", 1)[1]

    def run_example(program: str, file: str, text: str) -> subprocess.CompletedProcess[str]:
        assert "7402" in text, text
        Path(file).write_text(text.replace("7402", str(cluster.port + 2)))
        return attempt("sh", "-ec", f"{exports}\n{program} {file}", timeout_s=TIMEOUT_S)

    node = re.findall(r"`([^`]*node) kv\.mjs`", manual)[0]
    examples = {
        "curl": ("sh", "kv.sh"),
        "Python's urllib": (sys.executable, "kv.py"),
        "Node's fetch": (node, "kv.mjs"),
    }
    exports = ""
    if cluster.tls:
        exports = re.findall("^export KV_URL=.*", manual, re.MULTILINE)[0].replace("7402", str(cluster.port + 2))
        Path("certs").symlink_to(CERTS)
        Path("shop.token").touch()
        for heading, (program, file) in examples.items():
            result = run_example(program, file, block(heading))
            assert result.returncode != 0 and "401" in result.stderr, result
        print("ok: the examples fail without a token")
        cluster.kvctl("auth", "role", "grant", "shop", "readwrite", "--prefix", "user:", "--yes")
        cluster.kvctl("auth", "user", "add", "shop", "shop", "--yes")
        Path("shop.token").write_text(cluster.kvctl("auth", "token", "create", "shop", "--yes", "-o", "value"))
        wait_until("the node has the token", lambda: run_example("sh", "kv.sh", block("curl")).returncode == 0)
    else:
        for page in ["README.md", "docs/any-language.md"]:
            lines = re.findall(r"^(?:\$ )?(curl .*/v1/kv.*)", (ROOT / page).read_text(), re.MULTILINE)
            assert len(lines) == 2, f"{page} has the curl lines {lines}"
            key = re.findall(r"/v1/kv/([^\s'\"?]+)", lines[0])[0]
            succeed(cluster.port + 2, "DELETE", f"/v1/kv/{key}")
            written, read = (run_example("sh", "line.sh", line).stdout for line in lines)
            assert json.loads(written)["version"] > 0 and read and read in lines[0], (written, read)
            print(f"ok: the curl lines of {page}")
    for heading, (program, file) in examples.items():
        cluster.kvctl("put", "user:1", "nobody")
        result = run_example(program, file, block(heading))
        assert result.returncode == 0 and "Ada" in result.stdout and "Grace" in result.stdout, result
        assert cluster.kvctl("get", "user:1", "-o", "value") == "Grace", heading
        print(f"ok: {heading} {'with TLS and a token' if cluster.tls else 'in plain text'}")


@contextmanager
def site(node_port: int, log: list[tuple[str, str, int]], hides_browser: bool = False) -> Iterator[int]:
    """Serves a page, and passes requests for keys to the node, as a rebound name would. Logs the node's answers."""

    class Handler(BaseHTTPRequestHandler):
        def answer(self) -> None:
            # Without a referrer, the node has the fewest signs of a browser.
            status, headers = 200, [("Content-Type", "text/html"), ("Referrer-Policy", "no-referrer")]
            reply = STORED_PAGE + b"<body>"
            if self.path.startswith("/v1/"):
                body = self.rfile.read(int(self.headers.get("Content-Length", 0))) or None
                sent = {} if hides_browser else dict(self.headers)
                response, reply = call(node_port, self.command, self.path, body, sent)
                status, headers = response.status, response.getheaders()
                log.append((self.path.removeprefix("/v1/kv/").rstrip("?"), self.command, status))
            self.send_response_only(status)
            for name, value in headers:
                if name.lower() != "transfer-encoding":
                    self.send_header(name, value)
            self.end_headers()
            self.wfile.write(reply)

        do_GET = do_PUT = do_POST = do_DELETE = do_OPTIONS = answer

    with ExitStack() as cleanup, ThreadingHTTPServer(("127.0.0.1", reserve_ports(cleanup)), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def check_browser(cluster: WebCluster) -> None:
    port = cluster.port + 2
    for key in WAY_KEYS:
        succeed(port, "PUT", f"/v1/kv/{key}", SECRET)
    assert call(port, "PUT", "/v1/kv/page.html", STORED_PAGE, {"Content-Type": "text/html"})[0].status == 200
    log: list[tuple[str, str, int]] = []
    flags = [flag.replace("rules=", "rules=MAP *.test 127.0.0.1, ") for flag in CHROMIUM_FLAGS]
    with (
        site(port, log) as front,
        site(port, log) as other,
        site(port, log, hides_browser=True) as hiding,
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=shutil.which("chromium"), args=flags) as browser,
    ):
        page = browser.new_page()
        for what, origin, target in [
            ("another site", f"other.test:{other}", f"127.0.0.1:{front}"),
            ("another port", f"127.0.0.1:{other}", f"127.0.0.1:{front}"),
            # Browsers send no Sec-Fetch headers to such a name.
            ("another site that calls the node by name", f"other.test:{other}", f"node.test:{front}"),
            ("a rebound name", f"rebound.test:{front}", f"rebound.test:{front}"),
        ]:
            log.clear()
            page.goto(f"http://{origin}/")
            assert page.title() == "ran", "the script of the stored page does not even run on an ordinary site"
            assert "swordfish" not in page.evaluate(WAYS, f"http://{target}"), what
            assert {key for key, _, _ in log} == set(WAY_KEYS), f"{what}: only these requests were sent: {log}"
            assert all(status in (403, 405, 421) for _, _, status in log), (what, log)
            assert all(succeed(port, "GET", f"/v1/kv/{key}") == SECRET for key in WAY_KEYS), what
            print(f"ok: {len(log)} requests from {what} are refused")
        for what, through, status in [("is refused", front, 403), ("does not run if a proxy gets it", hiding, 200)]:
            log.clear()
            page = browser.new_page()
            try:
                page.goto(f"http://127.0.0.1:{through}/v1/kv/page.html")
            except Error as error:
                assert "Download is starting" in error.message, error
            assert log == [("page.html", "GET", status)] and page.title() != "ran", (what, log)
            print(f"ok: a stored page {what}")


def head(line: str, *headers: str) -> bytes:
    return "\r\n".join([f"{line} HTTP/1.1", "Host: 127.0.0.1", *headers, "", ""]).encode()


def check_refusals(cluster: WebCluster) -> None:
    put, chunked = "PUT /v1/kv/refused", "Transfer-Encoding: chunked"
    chunk = b"10000\r\n" + bytes(0x10000) + b"\r\n"
    # None of the oversized bodies ends, so the node must refuse them without waiting for the rest.
    cases = {
        "a large Content-Length": (head(put, f"Content-Length: {1 << 40}"), 413),
        "a large body that awaits 100 Continue": (head(put, f"Content-Length: {8 * MIB}", "Expect: 100-continue"), 413),
        "a large chunked body": (head(put, chunked) + 128 * chunk, 413),
        "a long key": (head(f"GET /v1/kv/{'k' * 10_000}"), 400),
        "a malformed chunk": (head(put, chunked) + b"zz\r\n", 400),
        "a malformed escape": (head("GET /v1/kv/%zz"), 400),
        "a malformed condition": (head(put, "If-Match: seven", "Content-Length: 0"), 400),
        "a malformed TTL": (head(f"{put}?ttl=soon", "Content-Length: 0"), 400),
        "an unknown parameter": (head(f"{put}?tll=5s", "Content-Length: 0"), 400),
        "a slow body": (head(put, "Content-Length: 1000") + b"v", 408),
    }
    # The HTTP library refuses these before the API sees them, so their replies have no JSON.
    unparsed = {
        "a malformed request line": (b"this is not HTTP\r\n\r\n", 400),
        "a negative length": (head(put, "Content-Length: -1"), 400),
        "a repeated length": (head(put, "Content-Length: 1", "Content-Length: 2") + b"vv", 400),
        "a large header": (head(put, f"Padding: {'x' * MIB}"), 431),
        "a slow header": (head(put)[:-2], None),
    }

    def refuse(what: str) -> None:
        request, status = (cases | unparsed)[what]
        limit_s = SLOW_CLIENT_S if "slow" in what else QUICK_S
        started = time.monotonic()
        with socket.create_connection(("127.0.0.1", cluster.port + 2), timeout=limit_s) as connection:
            with suppress(ConnectionError):
                connection.sendall(request)
            if status is None:
                assert connection.recv(12) in (b"", b"HTTP/1.1 408"), what
            else:
                response = http.client.HTTPResponse(connection)
                response.begin()
                body = response.read()
                assert response.status == status, (what, response.status, body)
        if what in cases:
            error = json.loads(body)
            assert error["kind"] and error["message"] and error["may_have_applied"] == "no", (what, error)
        elapsed_s = time.monotonic() - started
        assert elapsed_s < limit_s, (what, elapsed_s)
        print(f"ok: {what} is refused after {elapsed_s:.1f} s")

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(refuse, cases | unparsed))
    assert call(cluster.port + 2, "GET", "/v1/kv/refused")[0].status == 404, "a refused write was applied"


def check_memory(cluster: WebCluster) -> None:
    port = cluster.port + 2
    # Some of these keys have their leader on the node, and it forwards the others.
    for number in range(8):
        succeed(port, "PUT", f"/v1/kv/large{number}", bytes(MIB))

    def rss_bytes(node: int) -> float:
        metrics = succeed(port + 10 * node, "GET", "/metrics").decode()
        return float(re.findall(r"^annulus_process_resident_bytes (\S+)", metrics, re.MULTILINE)[0])

    with ExitStack() as stack:
        unsent = {}
        for number in range(CONNECTIONS):
            # An upload stops just before its end. One download would fit in the kernel's buffers, so each asks for 8.
            if number % 2:
                upload = head(f"PUT /v1/kv/slow{number}", "Transfer-Encoding: chunked") + b"%x\r\n" % MIB
            else:
                upload = head(f"PUT /v1/kv/slow{number}", f"Content-Length: {MIB}")
            upload += bytes(MIB - 1)
            for request in [upload, 8 * head(f"GET /v1/kv/large{number % 8}")]:
                connection = stack.enter_context(socket.socket())
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                connection.connect(("127.0.0.1", port))
                connection.setblocking(False)
                unsent[connection] = memoryview(request)
        peak_bytes = slowest_s = 0.0
        deadline = time.monotonic() + SLOW_CLIENT_S
        while time.monotonic() < deadline:
            for connection, rest in unsent.items():
                with suppress(BlockingIOError, ConnectionError):
                    unsent[connection] = rest[connection.send(rest[: MIB // 8]) :]
            for request in [("GET", "/healthz", None), ("PUT", "/v1/kv/small", b"v"), ("GET", "/v1/kv/small", None)]:
                started = time.monotonic()
                succeed(port, *request)
                slowest_s = max(slowest_s, time.monotonic() - started)
            peak_bytes = max(peak_bytes, *map(rss_bytes, range(3)))
        answers: Counter[str] = Counter()
        for method, connection in zip(cycle(["PUT", "GET"]), unsent):
            try:
                status = connection.recv(12)[9:].decode() or "closed"
            except BlockingIOError:
                status = "waits"
            except ConnectionError:
                status = "closed"
            answers[f"{method} {status}"] += 1
    summary = f"a peak RSS of {peak_bytes / MIB:.0f} MiB, other calls within {slowest_s:.1f} s, and {dict(answers)}"
    assert peak_bytes < MAX_RSS_BYTES and slowest_s < QUICK_S, summary
    assert answers["GET 200"] and answers["PUT 408"] + answers["PUT 429"], f"the load did not reach the node: {summary}"
    for method, body in [("PUT", bytes(MIB)), ("GET", None)]:
        wait_until(f"a large {method}", lambda: call(port, method, "/v1/kv/large0", body)[0].status == 200)  # noqa: B023
    print(f"ok: {CONNECTIONS} slow uploads and {CONNECTIONS} unread downloads, with {summary}")


@contextmanager
def losing_replies(node_port: int, lost: list[int]) -> Iterator[int]:
    """Passes requests to a node, but closes the connection instead of answering. Logs the statuses of puts."""

    class Handler(BaseHTTPRequestHandler):
        def do_HEAD(self) -> None:
            """Passes the readiness check of nginx."""
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")

        def answer(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))) or None
            status = call(node_port, self.command, self.path, body, dict(self.headers))[0].status
            lost.extend([status] * (self.command == "PUT"))

        do_GET = do_PUT = answer

    with ExitStack() as cleanup, ThreadingHTTPServer(("127.0.0.1", reserve_ports(cleanup)), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def check_nginx(cluster: WebCluster) -> None:
    lost: list[int] = []
    with ExitStack() as cleanup:
        port, lossy = reserve_ports(cleanup), cleanup.enter_context(losing_replies(cluster.port + 2, lost))
        text = (ROOT / "deploy/nginx.conf").read_text()
        ports = {"7302": port, "7402": f"{lossy} max_fails=0", "7412": cluster.port + 12, "7422": cluster.port + 22}
        Path("nginx.conf").write_text(re.sub(r"(?<=:)7\d\d2", lambda found: str(ports[found[0]]), text))
        command = ["nginx", "-p", str(Path.cwd()), "-c", "nginx.conf", "-g", "master_process off;"]
        serve("nginx", command, lambda: fetch(port, "v1/kv?prefix=") is not None, cleanup, TIMEOUT_S)

        def count(key: str, has_ids: bool) -> int:
            succeed(cluster.port + 2, "PUT", key, b"0")
            for _ in range(10):
                for _ in range(3):
                    found, value = call(cluster.port + 2, "GET", key)
                    headers = {"If-Match": found.headers["ETag"]}
                    headers |= {"Idempotency-Key": str(uuid.uuid4())} if has_ids else {}
                    if call(port, "PUT", key, b"%d" % (int(value) + 1), headers)[0].status == 200:
                        break
            return int(succeed(port, "GET", key))

        with_ids, without = count("/v1/kv/exact", True), count("/v1/kv/inexact", False)
        assert with_ids == 10 < without, (with_ids, without, lost)
        print(f"ok: with {len(lost)} lost replies, 10 increments count {with_ids} with ids and {without} without")

        assert call(port, "PUT", "/v1/kv/a//%25", bytes(MIB), {"Idempotency-Key": "largest"})[0].status == 200
        assert succeed(cluster.port + 2, "GET", "/v1/kv?key=a//%25") == succeed(port, "GET", "/v1/kv/a//%25")
        # A session names only the shards that have been written.
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda number: succeed(cluster.port + 2, "PUT", f"/v1/kv/{number}", b""), range(3000)))
        session = call(port, "GET", "/v1/kv?prefix=&keys_only", None, {"Annulus-Session": "new"})[0]
        header = session.headers["Annulus-Session"]
        assert len(header) > 16 * 1024, len(header)
        assert call(port, "GET", "/v1/kv/exact", None, {"Annulus-Session": header})[0].status == 200
        for host, status in [("kv.example.com", 200), ("rebound.example.com", 403)]:
            assert call(port, "GET", "/v1/kv/exact", None, {"Host": host})[0].status == status, host
        assert call(port, "GET", "/metrics")[0].status == 404
        print(f"ok: nginx passes the largest value, a session of {len(header)} bytes and only the listed host")


def main() -> None:
    checks = [check_openapi, check_manual, check_browser, check_refusals, check_memory, check_nginx]
    parts = {check.__name__.removeprefix("check_"): check for check in checks}
    if len(sys.argv) < 2 or not set(sys.argv[2:]) <= set(parts):
        sys.exit(__doc__)
    annulus = str(Path(sys.argv[1]).resolve(strict=True))
    require("curl", "node", "chromium", "nginx")
    ENVIRONMENT.update(ANNULUS_MEMORY=MEMORY, ANNULUS_HTTP_HOSTS="kv.example.com")
    for name in sys.argv[2:] or parts:
        for tls in [False, True] if name == "manual" else [False]:
            with workspace() as cleanup:
                cluster = WebCluster(annulus, cleanup, tls)
                cluster.start_dev(f"--shards {1024 if name == 'nginx' else 8}")
                parts[name](cluster)
    print("all checks passed")


if __name__ == "__main__":
    main()
