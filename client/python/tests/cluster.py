"""A local cluster of the binary in ANNULUS_BIN, and a proxy that disturbs the calls to it."""

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import grpc

from annulus import _pb as pb
from annulus import testing

PATIENCE = 60
RESET = "connection reset"


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.02)


class Cluster:
    def __init__(self, started: testing.Cluster) -> None:
        self.binary, self.directory, self.endpoints = started.program, started.directory, started.endpoints
        self.base = int(self.endpoints[0].split(":")[1])
        self.environment = {"PATH": os.environ["PATH"], "ANNULUS_ENDPOINTS": ",".join(self.endpoints)}

    def attempt(self, *args: str) -> subprocess.CompletedProcess[str]:
        command = [self.binary, *args]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=PATIENCE)

    def run(self, *args: str) -> str:
        result = self.attempt(*args)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def dev(self, *args: str) -> None:
        self.run("dev", *args, "--dir", str(self.directory))


@contextmanager
def start(parent: Path, *, nodes: int = 3, tls: bool = False) -> Iterator[Cluster]:
    args = [f"--dir={parent / 'cluster'}", "--shards=8"] + ["--tls"] * tls
    with testing.cluster(nodes, args=args, env={"PATH": os.environ["PATH"]}) as started:
        yield Cluster(started)


Forward = Callable[[], bytes]


class Proxy(grpc.GenericRpcHandler):
    """Forwards calls to a node. A rule replaces the handling of a unary method, and can raise `ConnectionError`."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.endpoint = ""
        self.rules: dict[str, Callable[[Forward], bytes]] = {}
        self.addresses: list[str] = []
        """Replace the nodes' addresses in the routing table."""
        self.calls: list[str] = []
        self.peers: dict[str, str] = {}
        """The caller's address and port in the last call of each unary method."""
        self.watches: list[pb.WatchRequest] = []
        self.streams: list[Any] = []
        self.watched_bytes = 0
        self.watch_errors: list[pb.ErrorDetail] = []
        """Each refuses one watch."""
        self.mutes_watches = False
        self.keeps_watches_idle = False
        self._channel = channel

    def service(self, details: Any) -> Any:
        name = details.method.rpartition("/")[2]
        self.calls.append(name)

        def unary(request: bytes, context: Any) -> bytes:
            def forward() -> bytes:
                stub: Any = self._channel.unary_stream(details.method)
                probe = [it for it in details.invocation_metadata if it[0] == "annulus-probe"]
                replies = stub(request, timeout=PATIENCE, metadata=probe)
                # The replies of a pipeline merge into one.
                reply = b"".join(replies)
                if probe:
                    context.send_initial_metadata(replies.initial_metadata())
                elif details.method.endswith("Routes/Get"):
                    table = pb.RoutingTable.FromString(reply)
                    for node, address in zip(table.nodes, self.addresses, strict=False):
                        node.addr = address
                    return table.SerializeToString()
                return reply

            self.peers[name] = context.peer()
            try:
                return self.rules.get(name, lambda it: it())(forward)
            except ConnectionError:
                context.abort(grpc.StatusCode.UNAVAILABLE, RESET)
                raise
            except grpc.RpcError as error:
                context.set_trailing_metadata(error.trailing_metadata())
                context.abort(error.code(), error.details())
                raise

        def watch(request: bytes, context: Any) -> Iterator[bytes]:
            if self.watch_errors:
                context.set_trailing_metadata(
                    [("grpc-status-details-bin", self.watch_errors.pop().SerializeToString())]
                )
                context.abort(grpc.StatusCode.UNAVAILABLE, "refused by the proxy")
            stub: Any = self._channel.unary_stream(details.method)
            replies = stub(request)
            context.add_callback(replies.cancel)
            self.watches.append(pb.WatchRequest.FromString(request))
            self.streams.append(replies)
            idle = b""
            with suppress(grpc.RpcError):
                for reply in replies:
                    idle = idle or reply
                    self.watched_bytes += len(reply)
                    if not self.mutes_watches:
                        yield idle if self.keeps_watches_idle else reply

        if name == "Watch":
            return grpc.unary_stream_rpc_method_handler(watch)
        return grpc.unary_unary_rpc_method_handler(unary)


@contextmanager
def proxy_to(endpoint: str) -> Iterator[Proxy]:
    with grpc.insecure_channel(endpoint) as channel, ThreadPoolExecutor(16) as threads:
        proxy = Proxy(channel)
        server = grpc.server(threads, handlers=[proxy])
        proxy.endpoint = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        try:
            yield proxy
        finally:
            server.stop(None).wait()


def lose_request(forward: Forward) -> bytes:
    raise ConnectionError


def lose_reply(forward: Forward) -> bytes:
    with suppress(grpc.RpcError):
        forward()
    raise ConnectionError


def first(rule: Callable[[Forward], bytes]) -> Callable[[Forward], bytes]:
    """Applies a rule to one call."""
    rules = [rule]
    return lambda forward: rules.pop()(forward) if rules else forward()
