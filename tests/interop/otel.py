"""Checks that the spans of a write continue the caller's W3C trace, also through a forwarding node.

Usage: python3 tests/interop/otel.py PATH_TO_ANNULUS

Needs a binary built with `--features otel`, and the Python package grpcio. The nodes and the collector run on loopback.
"""

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, HTTPServer

from support.network import reserve_ports
from support.nodes import PEER, start_command
from support.processes import spawn
from support.script import program_argument, workspace
from support.waiting import wait_until

try:
    import grpc
except ImportError:
    sys.exit("grpcio is missing: pip install -r tests/interop/requirements.txt")

TIMEOUT_S = 30
NODES = 3
UNSAMPLED, PARENT = os.urandom(16), os.urandom(8)
# For each node, the traces that it is sent in metadata and in the request header.
SAMPLED = [(os.urandom(16), os.urandom(16)) for _ in range(NODES)]
KEY = b"private-key"
bodies: list[bytes] = []


class Collector(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/v1/traces":
            bodies.append(body)
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        """Keeps the requests off stderr."""


@dataclass(frozen=True)
class Span:
    trace: bytes
    id: bytes
    parent: bytes
    name: bytes


def varint(data: bytes, at: int) -> tuple[int, int]:
    """Returns the number at `at`, and the position after it."""
    end = next(index for index in range(at, len(data)) if data[index] < 0x80) + 1
    return sum((byte & 0x7F) << (7 * index) for index, byte in enumerate(data[at:end])), end


def fields(message: bytes, number: int) -> Iterator[bytes]:
    """Yields the values of a length-delimited protobuf field."""
    at = 0
    while at < len(message):
        tag, at = varint(message, at)
        size = {1: 8, 5: 4}.get(tag & 7, 0)
        if tag & 7 == 0:
            _, at = varint(message, at)
        elif tag & 7 == 2:
            size, at = varint(message, at)
            if tag >> 3 == number:
                yield message[at : at + size]
        at += size


def spans() -> list[Span]:
    return [
        Span(*(next(fields(span, number), b"") for number in (1, 2, 4, 5)))
        for body in bodies
        for resource in fields(body, 1)
        for scope in fields(resource, 2)
        for span in fields(scope, 2)
    ]


def field(number: int, value: bytes) -> bytes:
    """Encodes a protobuf field of less than 128 bytes."""
    return bytes([number << 3 | 2, len(value)]) + value


def traceparent(trace: bytes, flags: str = "01") -> str:
    return f"00-{trace.hex()}-{PARENT.hex()}-{flags}"


def write(address: str, in_metadata: bytes, in_header: bytes) -> None:
    with grpc.insecure_channel(address, options=[("grpc.enable_http_proxy", 0)]) as channel:
        init, put = (channel.unary_unary(f"/annulus.v1.{method}") for method in ("Admin/Init", "Kv/Put"))
        request = field(2, KEY)
        wait_until("init", lambda: init(b"", timeout=5) is not None, TIMEOUT_S, ignoring=grpc.RpcError)
        wait_until("the first put", lambda: put(request, timeout=5) is not None, TIMEOUT_S, ignoring=grpc.RpcError)
        for value in (traceparent(in_metadata), traceparent(UNSAMPLED, "00"), "junk"):
            put(request, timeout=5, metadata=[("traceparent", value)])
        header = field(1, field(14, traceparent(in_header).encode()))
        put(header + request, timeout=5, metadata=[("traceparent", traceparent(UNSAMPLED))])


def run_nodes(annulus: str, collector: str, cleanup: ExitStack) -> None:
    """Makes the writes, and stops the nodes, which then send their remaining spans."""
    ports = [reserve_ports(cleanup) for _ in range(NODES)]
    nodes = []
    for number, port in enumerate(ports, 1):
        args = start_command(annulus, number, f"node{number}", port, [other + PEER for other in ports])
        nodes.append(spawn(f"node{number}", args, cleanup, {"OTEL_EXPORTER_OTLP_ENDPOINT": collector}))
    for port, traces in zip(ports, SAMPLED, strict=True):
        write(f"127.0.0.1:{port}", *traces)
    for node in nodes:
        node.terminate()
    for node in nodes:
        node.wait(TIMEOUT_S)


def hops(trace: bytes) -> int:
    """The number of requests from the caller's span down to the stages of the write."""
    traced = {span.id: span for span in spans() if span.trace == trace}
    stages = [span for span in traced.values() if span.name != b"put"]
    assert {span.name for span in stages} == {b"queue", b"replicate", b"apply"}, traced
    parent, count = stages[0].parent, 0
    while parent != PARENT:
        assert parent in traced, traced
        parent, count = traced[parent].parent, count + 1
    return count


def main() -> None:
    annulus = program_argument(__doc__)
    with workspace() as cleanup, HTTPServer(("127.0.0.1", reserve_ports(cleanup)), Collector) as collector:
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        run_nodes(annulus, f"http://127.0.0.1:{collector.server_port}", cleanup)
        collector.shutdown()
        if not bodies:
            sys.exit("no spans arrived; build the binary with `cargo build -p annulus --features otel`")
    for traces in zip(*SAMPLED, strict=True):
        counts = [hops(trace) for trace in traces]
        assert 2 in counts and set(counts) <= {1, 2}, f"the nodes that do not lead must add a span: {counts}"
    assert all(span.trace != UNSAMPLED for span in spans()), "an unsampled trace was exported"
    assert all(KEY not in body for body in bodies), "a span contains the key"
    print(f"ok: {2 * NODES} traces continue from the caller to the leader")


if __name__ == "__main__":
    main()
