"""Checks the clients that stock tools make from the OpenAPI file and from the .proto files.

The part `openapi` generates a client with openapi-python-client, and calls each of its operations. The part `node` runs
the manual's example for Node.js stubs, and needs Node.js 26 and npm. kvctl must be next to annulus.
"""

import argparse
import importlib
import os
import re
import subprocess
import sys
import uuid
from contextlib import ExitStack
from io import BytesIO
from pathlib import Path
from typing import Any

import yaml
from support import ROOT
from support.manual import code_blocks
from support.processes import ENVIRONMENT, attempt, run
from support.script import parse_options, require, run_parts
from support.web import WebCluster

OPENAPI = ROOT / "docs/reference/openapi.yaml"
PACKAGE = "generated_client"
NODE_PACKAGES = ["@grpc/grpc-js@1.14.7", "@grpc/proto-loader@0.8.1"]
# Neither UTF-8 nor JSON.
VALUE = b"\xff\x00{"


class GeneratedClient:
    """Calls the operations of the generated package, and notes which of them have succeeded."""

    def __init__(self, url: str, cleanup: ExitStack) -> None:
        package = importlib.import_module(PACKAGE)
        client = package.Client(url, raise_on_unexpected_status=True, httpx_args={"trust_env": False})
        self.client = cleanup.enter_context(client)
        self.models = importlib.import_module(f"{PACKAGE}.models")
        self.succeeded: set[str] = set()

    def file(self, value: bytes) -> Any:
        return importlib.import_module(f"{PACKAGE}.types").File(BytesIO(value))

    def call(self, operation: str, status: int = 200, **arguments: object) -> Any:
        module = importlib.import_module(f"{PACKAGE}.api.default.{operation}")
        response = module.sync_detailed(client=self.client, **arguments)
        assert response.status_code == status, (operation, arguments, response)
        if status == 200:
            self.succeeded.add(operation)
        return response


def generate() -> None:
    # The generator formats its output with ruff, which is installed beside it.
    path = os.pathsep.join([str(Path(sys.executable).parent), ENVIRONMENT["PATH"]])
    options = [f"--path={OPENAPI}", f"--output-path={PACKAGE}", "--meta=none", "--fail-on-warning"]
    result = attempt(sys.executable, "-m", "openapi_python_client", "generate", *options, env={"PATH": path})
    assert result.returncode == 0 and not result.stderr, result
    sys.path.insert(0, str(Path.cwd()))


def described_operations() -> set[str]:
    """The operations of the OpenAPI file, with the names of their generated modules."""
    names = set()
    for methods in yaml.safe_load(OPENAPI.read_text())["paths"].values():
        for method, operation in methods.items():
            if method != "parameters":
                names.add(re.sub("[A-Z]", r"_\g<0>", operation["operationId"]).lower())
    return names


def use_key(api: GeneratedClient, key: str, suffix: str) -> None:
    get, put, expire, delete = (f"{verb}{suffix}" for verb in ["get", "put", "expire", "delete"])
    assert api.call(get, 404, key=key).parsed.kind == "NotFound"
    request_id = str(uuid.uuid4())
    written = api.call(put, key=key, body=api.file(VALUE), if_none_match="*", idempotency_key=request_id)
    assert api.call(put, 422, key=key, body=api.file(b""), idempotency_key=request_id).parsed.kind == "OpIdReused"
    assert api.call(put, 412, key=key, body=api.file(b""), if_none_match="*").parsed.current == written.parsed.version
    assert api.call(get, key=key).parsed.payload.read() == VALUE
    api.call(get, 304, key=key, if_none_match=written.headers["ETag"])
    renewed = api.call(expire, key=key, ttl="1h", if_match=written.headers["ETag"], annulus_session="new")
    found = api.call(get, key=key, annulus_session=renewed.headers["Annulus-Session"])
    assert int(found.headers["Annulus-Expires-In-Ms"]) > 0
    assert api.call(delete, key=key, if_match=renewed.headers["ETag"]).parsed.version == 0


def use_listing(api: GeneratedClient) -> None:
    keys = [f"page/{number}" for number in range(5)]
    for key in keys:
        written = api.call("put", key=key, body=api.file(b""))
        assert api.call("head", key=key).headers["ETag"] == written.headers["ETag"]
    api.call("head", 404, key="absent")
    listed, token = [], ""
    while token is not None:
        page = api.call("list_or_get", prefix="page/", limit=2, page=token).parsed
        listed += [entry.key for entry in page.entries]
        token = page.next_page
    assert listed == keys, listed


def use_snapshot(api: GeneratedClient) -> None:
    api.call("put", key="report/a", body=api.file(VALUE))
    token = api.call("open_snapshot", ttl="5m").parsed.snapshot
    api.call("delete", key="report/a")
    assert api.call("get", key="report/a", snapshot=token).parsed.payload.read() == VALUE
    page = api.call("list_or_get", prefix="report/", snapshot=token).parsed
    assert [entry.key for entry in page.entries] == ["report/a"], page
    api.call("close_snapshot", snapshot=token)
    assert api.call("get", 410, key="report/a", snapshot=token).parsed.field == "snapshot"


def use_transactions_and_watches(api: GeneratedClient) -> None:
    step, op = api.models.Step, api.models.StepOp
    started = api.call("watch", body=api.models.WatchBody(key="stock")).parsed
    steps = [step(op.EXPECT_ABSENT, "stock"), step(op.INCR, "stock", by=5, max_=9)]
    assert api.call("txn", body=steps, results=True).parsed.keys[0].value == 5
    assert api.call("txn", 412, body=steps[1]).parsed.reason == "out_of_bounds"
    events = api.call("watch", body=api.models.WatchBody(key="stock", position=started.position)).parsed.events
    assert [(event.type_, event.value) for event in events] == [("put", "5")], events


def use_locks(api: GeneratedClient) -> None:
    held = api.call("acquire_lock", key="job/lock", ttl="1h").parsed
    waiter = api.call("acquire_lock", 409, key="job/lock", ttl="1h", timeout="1ms").parsed
    assert api.call("renew_lock", key="job/lock", lease=held.lease).parsed.token == held.token
    assert api.call("release_lock", key="job/lock", lease=held.lease).parsed.lease == held.lease
    assert api.call("acquire_lock", key="job/lock", lease=waiter.lease).parsed.token > held.token
    api.call("renew_lock", 412, key="job/lock", lease=held.lease)


def check_openapi(options: argparse.Namespace, cleanup: ExitStack) -> None:
    generate()
    cluster = WebCluster(options.annulus, cleanup)
    cluster.start_dev("--nodes 1 --shards 8")
    api = GeneratedClient(cluster.url, cleanup)
    use_key(api, "{tag}/a b+c%d?é", "")
    use_key(api, "..", "_by_parameter")
    use_listing(api)
    use_snapshot(api)
    use_transactions_and_watches(api)
    use_locks(api)
    unused = described_operations() - api.succeeded
    assert not unused, f"these operations were not called: {unused}"
    print(f"ok: the generated client has used all {len(api.succeeded)} operations")


def check_node(options: argparse.Namespace, cleanup: ExitStack) -> None:
    require("node", "npm")
    flags = ["--prefix=.", "--ignore-scripts", "--no-package-lock", "--no-audit", "--no-fund", "--loglevel=error"]
    subprocess.run(["npm", "install", *flags, *NODE_PACKAGES], check=True)
    cluster = WebCluster(options.annulus, cleanup)
    cluster.start_dev("--nodes 1 --shards 8")
    [example] = [block for block in code_blocks("docs/any-language.md", "js") if "loadSync" in block]
    example = example.replace("7400", str(cluster.port))
    variables = ENVIRONMENT | {"PROTO": str(ROOT / "proto")}
    for count in range(1, 4):
        found, sums = run("node", "-", stdin=example, env=variables).splitlines()
        assert found.startswith("Ada at version"), found
        assert sums == f"{count} {count}", f"run {count} has counted {sums}"
    assert cluster.kvctl("get", "visits", "-o", "value") == "3"
    print("ok: each id of the Node.js example is applied once")

    # Misread ids also pass the runs above, as long as they differ, so look at what the stubs send.
    probe = """
        const method = Kv.service.Incr;
        for (const text of [random64(), "3fa85f6457174562", "deadbeefcafebabe"]) {
          const encoded = method.requestSerialize({ header: { op: { request_id_high: text } } });
          console.log(text, method.requestDeserialize(encoded).header.op.request_id_high);
        }
    """
    lines = run("node", "-", stdin=example + probe, env=variables).splitlines()
    (chosen, sent), *misread = (line.split() for line in lines[:3])
    assert chosen == sent, f"the stubs send the example's id {chosen} as {sent}"
    assert misread == [["3fa85f6457174562", "357174562"], ["deadbeefcafebabe", "0"]], misread
    print("ok: the stubs send the example's id intact, and misread hexadecimal ones as the manual says")


def main() -> None:
    parts = {"openapi": check_openapi, "node": check_node}
    run_parts(parse_options(argparse.ArgumentParser(description=__doc__), parts))


if __name__ == "__main__":
    main()
