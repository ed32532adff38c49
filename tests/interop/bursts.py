"""A healthy cluster refuses no burst as overloaded, even if its callers never retry.

Each part gives each kind of burst a new cluster of three nodes, and repeats the burst while the part's event happens.
All calls have the default deadline, and the bursts stay within the limits on the queues' memory. A part fails if a call
is refused with `write_queue` or `transactions`, if a node counts any `Overloaded` error, or if no burst is served in
full after the event. In `steady`, a call may fail only because a leader has moved.

The simulation's `overload::` tests send bursts across a long sync and between distant regions.
"""

import argparse
import http.client
import json
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

import grpc
from redis_gateway_checks import resp, servers
from support.clients import generate_stubs, install_client, stubs
from support.network import HOST, fetch, reserve_ports
from support.nodes import HTTP
from support.placement import GrowingCluster, Node
from support.processes import kill, run, serve
from support.script import parse_options, run_parts, workspace

NODES = (1, 2, 3)
# The callers without routes use the first node, so an election kills another.
ENTRY, VICTIM = 1, 2
PUTS = 10_000
TRANSACTIONS = 1_000
LARGE_PUTS = 24
VALUE = b"v" * 100
LARGE_VALUE = b"v" * 2**20
DEADLINE_S = 5
CALLS_PER_MESSAGE = 250
HTTP_CONNECTIONS = 100
BACKUPS = 5
FINAL_BURSTS = 10
# Enough tags to reach every shard. The keys of a tag have one leader.
TAGS = [f"{{tag{number}}}" for number in range(64)]
SERVED = "served"
REFUSALS = ("write_queue", "compaction", "transactions")

# The calls of a burst by outcome: `SERVED`, the name of a limit, or another error.
Outcomes = Counter[str]


def key(number: int) -> bytes:
    return f"{TAGS[number % len(TAGS)]}{number}".encode()


def outcome_of(detail: Any) -> str:
    return str(detail.limit or detail.WhichOneof("kind"))


def outcome_of_rpc(error: Any) -> str:
    for name, value in error.trailing_metadata() or ():
        if name == "grpc-status-details-bin":
            from annulus._errors import _unwrap

            return outcome_of(_unwrap(value))
    return str(error.code().name)


class Cluster(GrowingCluster[Node]):
    def __init__(self, annulus: str, cleanup: ExitStack) -> None:
        super().__init__(annulus, len(NODES), cleanup)
        for _ in NODES:
            self.add(Node, "--http-kv", None)
        run(annulus, "init", self.endpoints(), "--shards=8")
        self.kv = stubs("kv_pb2")
        self.stubs = {node: self._connect(node) for node in NODES}
        self.wait("every node to lead a group", lambda: set(self.leaders()) == set(NODES))
        self.gateway: int | None = None
        self.routed_calls: dict[int, list[Any]] = defaultdict(list)

    def _connect(self, node: int) -> Any:
        options = [("grpc.enable_retries", 0), ("grpc.enable_http_proxy", 0)]
        channel = self.cleanup.enter_context(grpc.insecure_channel(f"{HOST}:{self.port(node)}", options))
        return stubs("kv_pb2_grpc").KvStub(channel)

    def leaders(self) -> list[int]:
        """The leader of each tag, which is the node that serves a linearizable read."""
        requests = [self.kv.GetRequest(key=tag.encode()) for tag in TAGS]
        return [self.stubs[ENTRY].Get(request, 6 * DEADLINE_S).receipt.node for request in requests]

    def overloaded_errors(self) -> int:
        """Counts the errors that the running nodes have returned, including those that a node or gateway retried."""
        lines: list[str] = []
        for node in self.nodes:
            page = fetch(self.port(node, HTTP), "metrics")
            assert page, f"cannot read the metrics of node {node}"
            lines += page.splitlines()
        errors = [line for line in lines if line.startswith("annulus_request_errors_total{")]
        return sum(int(line.split()[-1]) for line in errors if 'kind="Overloaded"' in line)

    def call_all(self, method: Any, requests: Iterable[Any]) -> Outcomes:
        futures = [method.future(request, DEADLINE_S) for request in requests]
        errors = [future.exception() for future in futures]
        return Counter(SERVED if error is None else outcome_of_rpc(error) for error in errors)

    def pipeline(self, node: int, calls: list[Any]) -> Outcomes:
        outcomes: Outcomes = Counter()
        is_answered = threading.Event()

        def messages() -> Iterator[Any]:
            for start in range(0, len(calls), CALLS_PER_MESSAGE):
                yield self.kv.PipelineRequest(sections=[{"calls": calls[start : start + CALLS_PER_MESSAGE]}])
            is_answered.wait()

        try:
            replies = self.stubs[node].Pipeline(messages(), 6 * DEADLINE_S)
            while outcomes.total() < len(calls):
                for answer in next(replies).answers:
                    outcomes[outcome_of(answer.error) if answer.HasField("error") else SERVED] += 1
        except grpc.RpcError as error:
            outcomes[outcome_of_rpc(error)] += len(calls) - outcomes.total()
        finally:
            is_answered.set()
        return outcomes


def pipelined_puts(cluster: Cluster) -> Outcomes:
    """A pipeline does not forward. The next burst finds the leaders again only if this one has a failure."""
    calls = cluster.routed_calls
    if not calls:
        leaders = cluster.leaders()
        for number in range(PUTS):
            call = cluster.kv.PipelineCall(id=number, put={"key": key(number), "value": VALUE})
            calls[leaders[number % len(TAGS)]].append(call)
    with ThreadPoolExecutor(len(calls)) as threads:
        outcomes: Outcomes = sum(threads.map(cluster.pipeline, calls, calls.values()), Counter())
    if set(outcomes) != {SERVED}:
        calls.clear()
    return outcomes


def unary_puts(cluster: Cluster) -> Outcomes:
    requests = [cluster.kv.PutRequest(key=key(number), value=VALUE) for number in range(PUTS)]
    return cluster.call_all(cluster.stubs[ENTRY].Put, requests)


def large_puts(cluster: Cluster) -> Outcomes:
    requests = [cluster.kv.PutRequest(key=key(number), value=LARGE_VALUE) for number in range(LARGE_PUTS)]
    return cluster.call_all(cluster.stubs[ENTRY].Put, requests)


def transactions(cluster: Cluster) -> Outcomes:
    """Their keys have no tags, so that they do not wait for each other's locks."""

    def request(number: int) -> Any:
        keys = [f"{side}{number}".encode() for side in "ab"]
        return cluster.kv.TxnRequest(items=[{"key": key, "kind": "TXN_KIND_PUT", "value": VALUE} for key in keys])

    return cluster.call_all(cluster.stubs[ENTRY].Txn, [request(number) for number in range(TRANSACTIONS)])


def http_puts(cluster: Cluster) -> Outcomes:
    def send(first: int) -> Outcomes:
        outcomes: Outcomes = Counter()
        with closing(http.client.HTTPConnection(HOST, cluster.port(ENTRY, HTTP), 6 * DEADLINE_S)) as connection:
            for number in range(first, PUTS, HTTP_CONNECTIONS):
                connection.request("PUT", f"/v1/kv/key{number}", VALUE)
                response = connection.getresponse()
                body = json.load(response)
                outcomes[SERVED if response.status == 200 else body.get("limit") or body["kind"]] += 1
        return outcomes

    with ThreadPoolExecutor(HTTP_CONNECTIONS) as threads:
        return sum(threads.map(send, range(HTTP_CONNECTIONS)), Counter())


def redis_sets(cluster: Cluster) -> Outcomes:
    if cluster.gateway is None:
        cluster.gateway = reserve_ports(cluster.cleanup)
        args = [cluster.annulus, "redis", cluster.endpoints(), f"--listen={HOST}:{cluster.gateway}"]
        serve("gateway", args, partial(servers.answers, cluster.gateway), cluster.cleanup)
    with resp.Connection(cluster.gateway) as connection:
        replies = connection.pipeline([resp.command("SET", f"key{number}", VALUE) for number in range(PUTS)])
    return Counter(SERVED if reply == b"+OK\r\n" else resp.wire(reply).decode().strip() for reply in replies)


def steady(_: Cluster) -> None:
    pass


def election(cluster: Cluster) -> None:
    kill(cluster.nodes.pop(VICTIM).process)
    cluster.wait("new leaders", lambda: VICTIM not in cluster.leaders())


def split(cluster: Cluster) -> None:
    """No command splits a group, so this fills the groups beyond the lowest `max_group_bytes`."""
    groups = len(cluster.kvctl("groups"))
    for tag in TAGS:
        cluster.stubs[ENTRY].Put(cluster.kv.PutRequest(key=tag.encode(), value=VALUE * 1_000), 6 * DEADLINE_S)
    cluster.kvctl(f"settings set max_group_bytes {2**20} --yes")
    cluster.wait("a split", lambda: len(cluster.kvctl("groups")) > groups)


def backup(cluster: Cluster) -> None:
    """A backup holds the writes only briefly, so one alone could fall between two bursts."""
    for number in range(BACKUPS):
        cluster.kvctl(f"backup backup{number}")


Burst = Callable[[Cluster], Outcomes]
Event = Callable[[Cluster], None]
BURSTS: list[Burst] = [pipelined_puts, unary_puts, large_puts, transactions, http_puts, redis_sets]
EVENTS: list[Event] = [steady, election, split, backup]


def check(burst: Burst, event: Event, cluster: Cluster) -> None:
    outcomes = burst(cluster)
    with ThreadPoolExecutor(1) as thread:
        happening = thread.submit(event, cluster)
        while not happening.done():
            outcomes += burst(cluster)
        happening.result()
    # Leaders may still be moving, which fails pipelined calls.
    for _ in range(FINAL_BURSTS):
        last = burst(cluster)
        outcomes += last
        if set(last) == {SERVED}:
            break
    errors = cluster.overloaded_errors()
    print(f"  {burst.__name__}: {dict(outcomes)}", flush=True)
    assert not any(outcomes[limit] for limit in REFUSALS), "a healthy cluster has refused calls"
    assert errors == 0, f"the nodes have refused {errors} attempts, which a node or the gateway may have retried"
    assert set(last) == {SERVED}, f"the last burst ended with {dict(last)}"
    if event is steady:
        assert set(outcomes) <= {SERVED, "not_leader"}, "calls have failed although nothing happened"


def part(event: Event, options: argparse.Namespace, _: ExitStack) -> None:
    for burst in BURSTS:
        with workspace() as cleanup:
            check(burst, event, Cluster(options.annulus, cleanup))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    options = parse_options(parser, {event.__name__: partial(part, event) for event in EVENTS})
    install_client("--no-build-isolation")
    generate_stubs()
    run_parts(options)


if __name__ == "__main__":
    main()
