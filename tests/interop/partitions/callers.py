"""Every kind of call, from each kind of client that was given one node.

A call uses new keys in all shards, so it needs every leader, and nothing that a failed call left behind can block it.
"""

import itertools
import json
import subprocess
import threading
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from functools import partial

import grpc
from annulus._types import token_of
from annulus.v1 import kv_pb2 as kv
from annulus.v1 import kv_pb2_grpc, watch_pb2, watch_pb2_grpc
from redis_gateway_checks import resp, servers
from support.network import reserve_ports
from support.processes import ENVIRONMENT, run, serve

import annulus

from .cluster import SHARDS, wait_until

# Stock stubs have no default. The other clients keep theirs.
TIMEOUT_S = 2
NUMBERS = itertools.count()

Calls = dict[str, Callable[[], object]]


def new_prefix() -> str:
    return f"{next(NUMBERS)}/"


def new_keys(prefix: str = "") -> list[str]:
    by_shard = {}
    while len(by_shard) < SHARDS:
        key = f"{prefix}key{next(NUMBERS)}"
        by_shard[token_of(key.encode()) * SHARDS >> 32] = key
    return list(by_shard.values())


class Caller:
    """A subclass has `connect`, `put`, `read`, `transaction`, `lock`, `scan` and, if its client can, `watch`."""

    def __init__(self, program: str, address: str, cleanup: ExitStack) -> None:
        self.program = program
        self.address = address
        self.cleanup = cleanup
        self.connect()

    def calls(self) -> Calls:
        prefix = new_prefix()
        stored = new_keys(prefix)
        self.transaction(stored)

        def read() -> None:
            assert self.read(stored) == [b"1"] * SHARDS

        def scan() -> None:
            assert sorted(self.scan(prefix)) == sorted(stored)

        calls = {
            "put": lambda: [self.put(key) for key in new_keys()],
            "read": read,
            "transaction": lambda: self.transaction(new_keys()),
            "lock": lambda: [self.lock(key) for key in new_keys()],
            "scan": scan,
        }
        if hasattr(self, "watch"):
            calls |= {"old watch": self.open_watch(self.cleanup), "new watch": self.new_watch}
        return calls

    def new_watch(self) -> None:
        with ExitStack() as cleanup:
            self.open_watch(cleanup)()

    def open_watch(self, cleanup: ExitStack) -> Callable[[], None]:
        """Returns a call that changes every shard and waits for the events."""
        prefix = new_prefix()
        seen: set[str] = set()
        events = self.watch(prefix, cleanup)

        def collect() -> None:
            with suppress(grpc.RpcError):
                for key in events:
                    seen.add(key)

        def call() -> None:
            keys = new_keys(prefix)
            self.transaction(keys)
            wait_until("the events of a watch", lambda: seen.issuperset(keys), limit_s=2 * TIMEOUT_S)

        threading.Thread(target=collect, daemon=True).start()
        return call


class Python(Caller):
    is_forwarding = False

    def connect(self) -> None:
        self.client = self.cleanup.enter_context(annulus.connect(self.address, forwarding=self.is_forwarding))

    def put(self, key: str) -> None:
        self.client.put(key, "1")

    def read(self, keys: list[str]) -> list[bytes]:
        return [self.client.get(key).value for key in keys]

    def transaction(self, keys: list[str]) -> None:
        self.client.txn([annulus.Put(key, "1") for key in keys])

    def lock(self, key: str) -> None:
        self.client.lock(key, wait=0).release()

    def scan(self, prefix: str) -> list[str]:
        return [entry.key.decode() for entry in self.client.scan(prefix)]

    def watch(self, prefix: str, cleanup: ExitStack) -> Iterable[str]:
        return (event.key.decode() for event in cleanup.enter_context(self.client.watch(prefix, prefix=True)))


class ForwardingPython(Python):
    is_forwarding = True


class Stubs(Caller):
    def connect(self) -> None:
        self.channel = self.cleanup.enter_context(grpc.insecure_channel(self.address))
        self.stub = kv_pb2_grpc.KvStub(self.channel)

    def put(self, key: str) -> None:
        self.stub.Put(kv.PutRequest(key=key.encode(), value=b"1"), TIMEOUT_S)

    def read(self, keys: list[str]) -> list[bytes]:
        return [self.stub.Get(kv.GetRequest(key=key.encode()), TIMEOUT_S).value for key in keys]

    def transaction(self, keys: list[str]) -> None:
        items = [kv.TxnItem(key=key.encode(), kind=kv.TXN_KIND_PUT, value=b"1") for key in keys]
        self.stub.Txn(kv.TxnRequest(items=items), TIMEOUT_S)

    def lock(self, key: str) -> None:
        lease = self.stub.GrantLease(kv.GrantLeaseRequest(ttl_ms=30_000), TIMEOUT_S).lease
        self.stub.Cas(kv.CasRequest(key=key.encode(), lease=lease), TIMEOUT_S)
        self.stub.RevokeLease(kv.RevokeLeaseRequest(lease=lease), TIMEOUT_S)

    def scan(self, prefix: str) -> list[str]:
        request = kv.ScanRequest(range={"prefix": prefix.encode()})
        keys = []
        while True:
            page = self.stub.Scan(request, TIMEOUT_S)
            keys += [entry.key.decode() for entry in page.entries]
            if not page.next_page_token:
                return keys
            request.page_token = page.next_page_token

    def watch(self, prefix: str, cleanup: ExitStack) -> Iterable[str]:
        request = watch_pb2.WatchRequest(key=prefix.encode(), prefix=True)

        def start() -> Iterable[watch_pb2.WatchReply]:
            replies = watch_pb2_grpc.WatchStub(self.channel).Watch(iter([request]), 2 * resp.TIMEOUT_S)
            cleanup.callback(replies.cancel)
            return replies

        def follow(replies: Iterable[watch_pb2.WatchReply]) -> Iterable[str]:
            while True:
                try:
                    for reply in replies:
                        request.position = reply.position
                        yield from (event.key.decode() for event in reply.events)
                except grpc.RpcError as error:
                    # A node that cannot reach a leader ends the stream, and the caller resumes from its position.
                    if error.code() != grpc.StatusCode.UNAVAILABLE:
                        raise
                replies = start()

        replies = start()
        request.position = next(replies).position
        return follow(replies)


class Gateway(Caller):
    def connect(self) -> None:
        self.port = reserve_ports(self.cleanup)
        args = [self.program, "redis", f"--endpoints={self.address}", f"--listen=127.0.0.1:{self.port}"]
        serve(f"gateway-{self.port}", args, partial(servers.answers, self.port), self.cleanup)

    def call(self, *words: object) -> resp.Reply:
        with resp.Connection(self.port) as connection:
            reply = connection.call(*words)
        if resp.wire(reply).startswith(b"-"):
            raise RuntimeError(reply)
        return reply

    def put(self, key: str) -> None:
        self.call("SET", key, 1)

    def read(self, keys: list[str]) -> list[bytes]:
        return [resp.text(value) for value in self.call("MGET", *keys)[1:]]

    def transaction(self, keys: list[str]) -> None:
        self.call("MSET", *(word for key in keys for word in (key, 1)))

    def lock(self, key: str) -> None:
        assert self.call("SET", key, 1, "NX", "EX", 30) == b"+OK\r\n"
        self.call("DEL", key)

    def scan(self, prefix: str) -> list[str]:
        return [resp.text(key).decode() for key in self.call("KEYS", f"{prefix}*")[1:]]


class Kvctl(Caller):
    def connect(self) -> None:
        self.command = [self.program, "kvctl", f"--endpoints={self.address}"]
        self.run = partial(run, *self.command)

    def calls(self) -> Calls:
        return super().calls() | {
            "backup": lambda: self.run("backup", f"backup-{next(NUMBERS)}"),
            "manager": lambda: self.run("settings", "get"),
        }

    def put(self, key: str) -> None:
        self.run("put", key, "1")

    def read(self, keys: list[str]) -> list[bytes]:
        return [entry["value"].encode() for entry in json.loads(self.run("get", *keys))]

    def transaction(self, keys: list[str]) -> None:
        self.run("txn", "--file=-", stdin=json.dumps([{"op": "put", "key": key, "value": "1"} for key in keys]))

    def lock(self, key: str) -> None:
        self.run("lock", key, "--try", "--", "true")

    def scan(self, prefix: str) -> list[str]:
        return [json.loads(line)["key"] for line in self.run("scan", "--prefix", prefix, "-ojsonl").splitlines()]

    def watch(self, prefix: str, cleanup: ExitStack) -> Iterable[str]:
        args = [*self.command, "watch", "--prefix", prefix, "--initial"]
        process = subprocess.Popen(args, stdout=subprocess.PIPE, env=ENVIRONMENT)
        cleanup.callback(process.wait)
        cleanup.callback(process.kill)
        return (json.loads(line).get("key") for line in process.stdout)


ALL = [Python, ForwardingPython, Stubs, Gateway, Kvctl]
