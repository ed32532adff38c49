"""The calls to the endpoints, with failover and retries.

Nodes forward the calls that they cannot serve, so the client stays with one endpoint until an attempt fails there.
Another stands in while that one is slow. The first attempt of a call for one shard goes through the `Router` instead,
if that has a route.

Invariant (W4): once an attempt of a write may have been applied, a later refusal does not hide that.
"""

import asyncio
import functools
import logging
import math
import os
import random
import re
import weakref
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, NoReturn, TypeVar

import grpc
from google.protobuf.message import Message

from . import _pb as pb
from ._agreement import SECOND_ANSWER_WAIT_S, Poll, is_name
from ._channel import BOM, Channel, File, Tls
from ._discovery import Discovery
from ._endpoints import OPTIONS, Endpoint, Endpoints, Use
from ._errors import (
    Closed,
    Error,
    Forbidden,
    OutcomeUnknown,
    Overloaded,
    PreconditionFailed,
    TooStale,
    Unauthenticated,
    Unavailable,
    Unimplemented,
    WriterExpired,
    WrongCluster,
    from_rpc,
    invalid,
    is_overload,
    lacks_snapshots,
    needs_upgrade,
)
from ._explain import BLOCK, Block
from ._queues import RerunQueues
from ._router import MIN_SILENCE_S, Metadata, Router
from ._runtime import Runtime, Work, now
from ._types import Duration, seconds

Reply = TypeVar("Reply", bound=Message)
Token = str | Callable[[], str]

_DISAGREEMENT_PAUSE_S = 0.25
_MAX_TOKEN_BYTES = 32 << 10
# A renewal that is refused as overloaded is repeated within this time, even if the node asks for a longer pause.
_MAX_RENEWAL_PAUSE_S = 0.1
_PROBE_INTERVAL_S = 4.0
_WARNING_INTERVAL_S = 60.0
_WEAK_READS = {pb.CONSISTENCY_SESSION, pb.CONSISTENCY_BOUNDED, pb.CONSISTENCY_ANY}


def parse_endpoints(endpoints: str | Iterable[str]) -> list[str]:
    given = endpoints.split(",") if isinstance(endpoints, str) else endpoints
    given = list(given) if isinstance(given, Iterable) else [given]
    if not all(isinstance(it, str) for it in given):
        raise TypeError(f'endpoints must be a str or a list of str, such as "localhost:7400", got {endpoints!r}')
    names = [it.strip() for it in given if it.strip()]
    for name in names or [""]:
        match = re.fullmatch(r"(?:[\w.-]+|\[[\w:.%]+\]):([0-9]{1,5})", name)
        if not match or not 0 < int(match[1]) < 65536:
            raise invalid("endpoints", f"must be one or more HOST:PORT, such as localhost:7400, got {name!r}")
    return names


def credentials(ca: File | None, cert: File | None, key: File | None, token: Token | None) -> Tls | None:
    if (cert is None) != (key is None):
        raise invalid("cert", "and key must be given together")
    if ca is None:
        if cert is not None or token is not None:
            raise invalid("ca", "is required with a certificate or token, which need TLS")
        return None
    return Tls(ca, cert, key)


def _authorization(token: str) -> Metadata:
    token = token.removeprefix(BOM).strip()
    if len(token) > _MAX_TOKEN_BYTES:
        remedy = "have its issuer include fewer groups or claims"
        raise invalid("token", f"has {len(token)} bytes, above the limit of {_MAX_TOKEN_BYTES}; {remedy}")
    if not re.fullmatch(r"[!-~]+", token):
        raise invalid("token", f"must be 1 to {_MAX_TOKEN_BYTES} ASCII characters without spaces")
    return (("authorization", f"Bearer {token}"),)


class _Bearer:
    """Turns the client's token into the metadata of a request."""

    def __init__(self, token: Token | None) -> None:
        self._token = token
        self._authorization = functools.lru_cache(1)(_authorization)
        self._last: Metadata = ()

    def metadata(self) -> Metadata:
        if (token := self._token) is None:
            return ()
        text = token() if callable(token) else token
        if not isinstance(text, str):
            raise TypeError(f"token must be a str, or a plain function that returns one, got {type(text).__name__}")
        metadata = self._last = self._authorization(text)
        return metadata

    def background_metadata(self) -> Metadata:
        try:
            return self.metadata()
        except Exception:
            # The program's function may work only in the thread or task of a request.
            return self._last


class Cluster:
    """The state that all calls of a client share."""

    def __init__(
        self,
        runtime: Runtime,
        endpoints: list[str],
        timeout: Duration,
        tls: Tls | None,
        token: Token | None,
        forwarding: bool,
    ) -> None:
        self.runtime = runtime
        self.timeout = seconds("timeout", timeout)
        self.id = b""
        self.shards = 0
        self.refusal: str | None = None
        """Why `id` and `shards` are not known yet: the user has no role."""
        self.endpoints = Endpoints(runtime, tls, endpoints)
        self.resources: set[Callable[[], Awaitable[None]]] = set()
        """Closes each lease and watch that is open."""
        self.snapshots: set[Callable[[], Awaitable[None]]] = set()
        """Closes each snapshot. They come last, because a lock that stays held harms others more."""
        self.reruns = RerunQueues()
        self.closes_at = math.inf
        """Limits the calls that are made while the client closes."""
        self.closer: object = None
        """The thread or task that closed the client."""
        self.closed = runtime.signal()
        self._is_closed = False
        self._tls = tls
        self._bearer = _Bearer(token)
        self._open_direct = None if forwarding else lambda runtime, address: Channel(runtime, tls, OPTIONS, address)
        self._router: Router | None = None
        self._discovery: Discovery | None = None
        self._process = os.getpid()
        self._warn_at = -math.inf

    def __reduce__(self) -> NoReturn:
        raise TypeError("an annulus client cannot be pickled or deep-copied; connect in each process")

    @property
    def is_inherited(self) -> bool:
        return os.getpid() != self._process

    def when_dropped(self, owner: object, work: Work) -> "weakref.finalize[Any, Any]":
        """Runs `work` in the background once `owner` is garbage, but neither at exit nor in a forked child."""
        runtime, process = self.runtime, self._process
        finalizer = weakref.finalize(owner, lambda: runtime.spawn_soon(work) if os.getpid() == process else None)
        finalizer.atexit = False
        return finalizer

    async def connect(self) -> None:
        try:
            await self._identify(self.retry(None))
        except Forbidden as error:
            self.refusal = str(error)

    async def _identify(self, retry: "Retry") -> None:
        table = await self._agreed_table(retry)
        self.id, self.shards, self.refusal = table.cluster_id, len(table.shards), None
        if self._open_direct:
            router = Router(self.runtime, self._open_direct, table)
            self._router = self._router or router
            if self._router is router and not self._is_closed:
                self._discovery = Discovery(self.runtime, router, self.endpoints, self._bearer.background_metadata)

    async def _agreed_table(self, retry: "Retry") -> pb.RoutingTable:
        """The first routing table. It decides on the client's cluster, so the other endpoints must agree with it."""
        addresses = [it.address for it in self.endpoints.given]
        while True:
            self.check_open()
            metadata = self._bearer.metadata() if len(addresses) > 1 or is_name(addresses[0]) else ()
            poll = Poll(self.runtime, self._tls, self.endpoints, metadata, retry.deadline)
            agreed = None
            try:
                # The other lookups and handshakes overlap with the call.
                await poll.ask_all_but(self.endpoints.current.address)
                table = await self.call("Routes/Get", pb.GetRoutesRequest(), pb.RoutingTable, retry)
                problem = await poll.contradiction(retry.endpoint.address, table)
                agreed = None if problem else retry.endpoint.address
            finally:
                await self.runtime.finish(poll.close(agreed))
            if problem is None:
                return table
            await self.endpoints.reconnect(retry.endpoint)
            # A poll that is short of time could miss the contradiction.
            if now() + _DISAGREEMENT_PAUSE_S + 2 * SECOND_ANSWER_WAIT_S > retry.deadline:
                raise Unavailable(problem)
            await self.closed.wait(_DISAGREEMENT_PAUSE_S)

    async def check_role(self, retry: "Retry") -> None:
        """Completes `connect` for a user who had no role then, or raises `Forbidden`."""
        if self.refusal is not None:
            await self._identify(retry)

    async def close(self) -> None:
        self._is_closed = True
        self.closed.set()
        if self._discovery:
            self._discovery.close()
        await self.endpoints.close()
        if self._router:
            await self._router.close()

    def retry(self, timeout: Duration | None, *, attempts: int = 3) -> "Retry":
        """Starts the clock of a call, which has time for at least `attempts` attempts that hang."""
        timeout = self.timeout if timeout is None else seconds("timeout", timeout)
        if self.closes_at < math.inf:
            timeout = min(timeout, max(self.closes_at - now(), 0))
        return Retry(self, now() + timeout, timeout / attempts)

    def fail_over(self, endpoint: Endpoint, error: Error | None = None) -> None:
        if self.is_inherited:
            return
        self.endpoints.fail_over(endpoint)
        # A busy cluster does not need probes on top of its load.
        if self._discovery and not isinstance(error, Overloaded | TooStale):
            self._discovery.failed_over()

    async def leave_foreign(self, endpoint: Endpoint, error: Exception, retry: "Retry") -> bool:
        """Fails over if `error` says that another cluster has taken over `endpoint`, and this one answers elsewhere."""
        if not isinstance(error, WrongCluster) or self.id in (b"", error._actual) or self.is_inherited:
            return False
        if self._discovery:
            self._discovery.failed_over()
        for other in self.endpoints.in_turn():
            if other is not endpoint and now() < retry.deadline:
                try:
                    # Sending the refused write itself to a dead endpoint would leave its outcome in doubt.
                    await self._attempt(other, "Routes/Get", pb.GetRoutesRequest(), pb.RoutingTable, retry)
                except Error:
                    self.endpoints.fail_over(other)
                else:
                    self.endpoints.fail_over(endpoint)
                    return True
        return False

    def check_owner(self) -> None:
        """Refuses a caller in another process or event loop."""
        # A child would use the same operation ids as its parent, and its writes would pass for retries.
        if self.is_inherited:
            raise Closed("the client belongs to the parent process; connect after the fork")
        if not self._is_closed:
            self.runtime.check_caller()

    def check_open(self) -> None:
        self.check_owner()
        if self._is_closed:
            raise Closed("the client is closed")

    def check_not_closing(self) -> None:
        self.check_open()
        if self.closes_at < math.inf:
            raise Closed("the client is closed")

    async def is_cut_off(self, endpoint: Endpoint, key: bytes) -> bool:
        """Whether a node fails to read a key. The result is shared for a few seconds."""
        at, result = endpoint.cut_off
        if self.endpoints.active != [endpoint] and now() > at + _PROBE_INTERVAL_S:
            endpoint.cut_off, result = (now(), False), False
            try:
                await self._attempt(endpoint, "Kv/Get", pb.GetRequest(key=key), pb.GetReply, self.retry(None))
            except Exception as error:
                result = is_transient(error) and not isinstance(error, Overloaded)
            endpoint.cut_off = now(), result
        return result

    def prepare(self, endpoint: Endpoint, request: Any, user: object, use: Use) -> tuple[Channel, Metadata]:
        """The channel and metadata of one attempt. The `user` must release the channel."""
        metadata = self._bearer.metadata()
        request.header.cluster_id = self.id
        return self.endpoints.acquire(endpoint, user, use), metadata

    def failure(self, error: grpc.RpcError, endpoint: Endpoint, channel: Channel) -> Error:
        """The error of an attempt on `channel`. It is transient if a spare or renewed TLS files may help."""
        failure = from_rpc(error, endpoint.address)
        if isinstance(failure, WrongCluster) and failure._actual != self.id:
            if not self.is_inherited:
                # Only a new channel follows a corrected DNS record.
                self.endpoints.reopen(endpoint, channel)
            # Spares are worth waiting for, because a survey drops them once another cluster has taken this one's place.
            if self.endpoints.spares:
                return Unavailable(str(failure))
        if self.is_inherited or not isinstance(failure, OutcomeUnknown | Unauthenticated) or not channel.is_outdated():
            return failure
        self.endpoints.reopen(endpoint, channel)
        return (Unavailable if isinstance(failure, Unauthenticated) else OutcomeUnknown)(str(failure))

    def warn_retrying(self, waiter: str, cause: object) -> None:
        """Reports a wait that has no deadline and makes no progress. All such waits share one warning a minute."""
        if now() >= self._warn_at:
            self._warn_at = now() + _WARNING_INTERVAL_S
            problem = "is refused by the cluster" if isinstance(cause, Overloaded) else "cannot reach the cluster"
            logging.getLogger("annulus").warning("%s %s, and keeps trying: %s", waiter, problem, cause)

    async def route(
        self, token: int, method: str, request: Any, reply: type[Reply], retry: "Retry", *, writes: bool = False
    ) -> Reply:
        """Like `call`, but first tries the node that serves the key hash `token`."""
        if (block := BLOCK.get()) and not retry.is_observed:
            return await retry.observe(
                block, method, request, self.route(token, method, request, reply, retry, writes=writes)
            )
        if not (router := self._router) or self._is_closed:
            return await self.call(method, request, reply, retry, writes=writes)
        self.check_owner()
        is_weak = not writes and request.header.consistency in _WEAK_READS
        nodes, shard = router.replicas() if is_weak else router.leaders, token * self.shards >> 32
        result: Any = None
        start = now()
        try:
            router.calls.add(retry)
            node = nodes[shard]
            replica = router.address(node) if is_weak else None
            while node and not (replica and self.endpoints.should_bypass(replica, method)):
                # If the node hangs and is the endpoint under another name, there must be time for the next one.
                limit, endpoint = retry.limit() / 2, self.endpoints.current.channels[Use.CALLS]
                result = await router.attempt(node, method, request, reply, limit, self._bearer.metadata(), endpoint)
                if replica:
                    is_served = type(result) is reply
                    self.endpoints.stalls(method).record(replica, method, start, now(), is_served=is_served)
                if not is_overload(result):
                    break
                # An endpoint would only forward the call to the same node, which costs both of them time.
                if not await retry.again(result, fails_over=False):
                    raise result
                self.check_open()
                _count_attempt(method, request)
                start = now()
            if type(result) is not reply:
                retry.spent = min(now() - start, retry.limit() / 2)
                if isinstance(result, PreconditionFailed):
                    raise result
                if isinstance(result, Overloaded):
                    await self.closed.wait(min(result.retry_after, retry.limit() / 2))
                elif result and is_transient(result):
                    nodes[shard] = 0
                    # A node that is cut off from its peers would make each of its other shards wait as long.
                    if now() - start > limit / 2:
                        nodes[:] = [0 if other == node else other for other in nodes]
                # Refusals are repeated too. They may come from another cluster, and have no text in a pipeline.
                is_in_doubt = isinstance(result, OutcomeUnknown)
                if is_in_doubt:
                    for active in self.endpoints.active:
                        if active.address == router.address(node):
                            self.fail_over(active)
                if result:
                    _count_attempt(method, request)
                result = await self.call(method, request, reply, retry, writes=writes, is_in_doubt=is_in_doubt)
        finally:
            router.calls.discard(retry)
        if not is_weak and node not in (0, result.receipt.node):
            router.leader_moved(shard, node, result.receipt)
        nodes[shard] = result.receipt.node
        answer: Reply = result
        return answer

    async def call(
        self,
        method: str,
        request: Any,
        reply: type[Reply],
        retry: "Retry",
        *,
        writes: bool = False,
        is_in_doubt: bool = False,
    ) -> Reply:
        """Sends a request that is safe to repeat. Only a call that `writes` can fail with `OutcomeUnknown`."""
        if method.startswith("Kv/"):
            if (block := BLOCK.get()) and not retry.is_observed:
                call = self.call(method, request, reply, retry, writes=writes, is_in_doubt=is_in_doubt)
                return await retry.observe(block, method, request, call)
            await self.check_role(retry)
        while True:
            try:
                retry.endpoint = self.endpoints.choose(method)
                answer: Reply = await self._attempt(retry.endpoint, method, request, reply, retry)
                return answer
            except Exception as error:
                is_in_doubt |= isinstance(error, OutcomeUnknown)
                if await self.leave_foreign(retry.endpoint, error, retry) or await retry.again(error):
                    _count_attempt(method, request)
                    continue
                # A failed condition is the stored result of the operation id, so it also covers earlier attempts.
                if writes and is_in_doubt and not isinstance(error, PreconditionFailed):
                    raise OutcomeUnknown(str(error)) from error
                if retry.overload and type(error) in (OutcomeUnknown, Unavailable):
                    raise retry.overload from None
                if isinstance(error, OutcomeUnknown):
                    raise Unavailable(str(error)) from None
                raise

    async def _attempt(
        self, endpoint: Endpoint, method: str, request: Any, reply: type[Message], retry: "Retry"
    ) -> Any:
        self.check_open()
        user, start = object(), now()
        channel, metadata = self.prepare(endpoint, request, user, retry.use)
        answer = None
        try:
            stub = channel.stub("unary_unary", method, request, reply)
            answer = await self.runtime.call(stub, request, timeout=retry.limit(), metadata=metadata)
            return answer
        except grpc.RpcError as error:
            failure = self.failure(error, endpoint, channel)
            # A node that lacks the method gives no advice.
            if isinstance(failure, Unimplemented) and method.startswith(("Kv/Txn", "Kv/Expire")):
                failure = needs_upgrade(f"{method} at {endpoint.address}")
            elif lacks_snapshots(method, request, failure):
                failure = Unimplemented(f"upgrade every node to use snapshots: {str(failure).strip()}")
            raise failure from None
        except BaseException as error:
            # gRPC raises these if the channel is closed during the call.
            if self._is_closed and isinstance(error, asyncio.CancelledError | ValueError):
                raise OutcomeUnknown("the client was closed during the call") from None
            if now() - start > MIN_SILENCE_S and not self.is_inherited:
                self.endpoints.fail_over(endpoint)
            raise
        finally:
            self.endpoints.stalls(method).record(endpoint.address, method, start, now(), is_served=answer is not None)
            await self.endpoints.release(channel, user)


def _count_attempt(method: str, request: Any) -> None:
    """A transaction or fenced write that is sent again keeps its priority over newer ones."""
    if method.startswith("Kv/") and request.header.HasField("op"):
        request.header.op.attempt += 1


def is_transient(error: Exception) -> bool:
    return isinstance(error, Unavailable | OutcomeUnknown) and not isinstance(error, WriterExpired)


class Retry:
    """The deadline and backoff of one call."""

    is_observed = False
    use = Use.CALLS
    overload: Error | None = None
    """The last refusal for overload. It explains the failure of the next attempt, which may have had little time."""

    def __init__(self, cluster: Cluster, deadline: float, attempt_limit: float) -> None:
        self.deadline = deadline
        self.endpoint = cluster.endpoints.current
        self.spent = 0.0
        """The time of the direct attempt. The second endpoint gets that much less, so that a third has its turn."""
        self._cluster = cluster
        self._attempt_limit = attempt_limit
        self._failures = 0

    async def observe(self, block: Block, method: str, request: Any, call: Awaitable[Reply]) -> Reply:
        """Runs all attempts of a request as one entry of `block`."""
        self.is_observed = True
        try:
            return await block.observe(method, request, call)
        finally:
            self.is_observed = False

    def limit(self) -> float:
        limit = self._attempt_limit - (self.spent if self._failures == 1 else 0)
        return max(0.001, min(limit, self.deadline - now()))

    def backoff(self, error: Error, *, fails_over: bool = True) -> float:
        """Moves on to the next endpoint, and returns the delay. It grows each time that all endpoints have failed."""
        if fails_over:
            self._cluster.fail_over(self.endpoint, error)
        self._failures += 1
        rounds, rest = divmod(self._failures, len(self._cluster.endpoints.active))
        delay = 0 if rest else min(0.01 * 2.0 ** min(rounds, 6), 0.5) * random.uniform(0.5, 1)
        if self.use is Use.RENEWALS and is_overload(error):
            # A pause that is meant for bulk writes could cost the lease.
            return min(max(delay, error.retry_after), _MAX_RENEWAL_PAUSE_S)
        return max(delay, error.retry_after)

    async def again(self, error: Exception, *, fails_over: bool = True) -> bool:
        """Waits for the next attempt, or returns false if there is none."""
        if not isinstance(error, Error) or not is_transient(error):
            return False
        delay = self.backoff(error, fails_over=fails_over)
        # An attempt without time would only replace this error with a timeout.
        if now() + delay + min(0.05, self._attempt_limit / 10) >= self.deadline:
            return False
        self.overload = error if is_overload(error) else None
        await self._cluster.closed.wait(delay)
        return True
