"""The blocking client. Its methods run those of the asyncio client on the `Threads` runtime."""

import functools
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from . import aio
from ._channel import File
from ._cluster import Cluster, Token, credentials, parse_endpoints
from ._load import Entries
from ._runtime import Threads, run
from ._transact import check_finished, check_function
from ._types import Duration, Event, Fence, Leader

P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")
Inner = TypeVar("Inner", bound=AbstractAsyncContextManager[Any, None])
Outer = TypeVar("Outer", bound="_Resource[Any]")


def _adapt(method: Callable[Concatenate[Any, P], T], finish: Callable[[T], U]) -> Callable[Concatenate[Any, P], U]:
    @functools.wraps(method)
    def adapted(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> U:
        return finish(method(self._inner, *args, **kwargs))

    return adapted


def _blocking(method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    return _adapt(method, run)


def _opening(
    method: Callable[Concatenate[Any, P], Awaitable[T]], wrap: Callable[[T], U]
) -> Callable[Concatenate[Any, P], U]:
    return _adapt(method, lambda opening: wrap(run(opening)))


def _iterating(method: Callable[Concatenate[Any, P], AsyncIterator[T]]) -> Callable[Concatenate[Any, P], Iterator[T]]:
    return _adapt(method, _iterate)


def _iterate(items: AsyncIterator[T]) -> Iterator[T]:
    async def step() -> T:
        return await anext(items)

    while True:
        try:
            item = run(step())
        except StopAsyncIteration:
            return
        yield item


class _Resource(Generic[Inner]):
    def __init__(self, inner: Inner) -> None:
        self._inner = inner

    def __enter__(self: Outer) -> Outer:
        run(self._inner.__aenter__())
        return self

    def __exit__(self, *failure: Any) -> None:
        run(self._inner.__aexit__(*failure))


class Watch(_Resource[aio.Watch]):
    """The changes of a key or prefix. It has one reader at a time, and iteration ends when it is closed."""

    next = _blocking(aio.Watch.next)
    close = _blocking(aio.Watch.close)

    @property
    def position(self) -> str:
        """A position from which a new watch loses no event. It may repeat those since the last `Event.position`."""
        return self._inner.position

    def __iter__(self) -> Iterator[Event]:
        return _iterate(self._inner)


class Lease(_Resource[aio.Lease]):
    """A lease that is renewed three times per TTL, until it is revoked or lost, or its client is closed."""

    wait_lost = _blocking(aio.Lease.wait_lost)
    revoke = _blocking(aio.Lease.revoke)

    def __init__(self, inner: aio.Lease) -> None:
        super().__init__(inner)
        self.id = inner.id

    @property
    def lost(self) -> bool:
        """Whether the lease can no longer be relied on."""
        return self._inner.lost


class Lock(_Resource[aio.Lock]):
    """A lock. Each `with` block holds it, and raises `LeaseEnded` at its end if the lock was lost meanwhile."""

    acquire = _blocking(aio.Lock.acquire)
    locked = _blocking(aio.Lock.locked)
    wait_lost = _blocking(aio.Lock.wait_lost)
    release = _blocking(aio.Lock.release)
    resign = release

    @property
    def fence(self) -> Fence:
        """The condition for writes that must fail once this acquisition has ended."""
        return self._inner.fence

    @property
    def lease_id(self) -> str:
        """The lease of this acquisition, for keys that should end with it."""
        return self._inner.lease_id

    @property
    def lost(self) -> bool:
        """Whether the lock can no longer be relied on. A deletion of its key shows at the next renewal."""
        return self._inner.lost


class Snapshot(_Resource[aio.Snapshot]):
    """The keys at one instant. A read returns their state at that instant, or raises `SnapshotEnded`."""

    get = _blocking(aio.Snapshot.get)
    scan = _iterating(aio.Snapshot.scan)
    count = _blocking(aio.Snapshot.count)
    close = _blocking(aio.Snapshot.close)


class Observer(_Resource[aio.Observer]):
    """Yields the current leader and then each change. `None` means no leader. Iteration ends when it is closed."""

    close = _blocking(aio.Observer.close)

    def __iter__(self) -> "Observer":
        return self

    def __next__(self) -> Leader | None:
        return next(_iterate(self._inner))


class Election:
    """An election, which is shared with the Rust client and `kvctl elect`."""

    campaign = _opening(aio.Election.campaign, Lock)
    leader = _blocking(aio.Election.leader)
    observe = _adapt(aio.Election.observe, Observer)

    def __init__(self, inner: aio.Election) -> None:
        self._inner = inner


class Transaction:
    """One run of the function of `transact`, for one thread. Reads are repeatable, and see the run's buffered writes.

    A failed read, a rejected increment or an exceeded limit fails the transaction even if the function catches it.
    """

    get = _blocking(aio.Transaction.get)
    get_many = _blocking(aio.Transaction.get_many)
    scan = _blocking(aio.Transaction.scan)
    put = _adapt(aio.Transaction.put, lambda _: None)
    delete = _adapt(aio.Transaction.delete, lambda _: None)
    incr = _adapt(aio.Transaction.incr, lambda _: None)

    def __init__(self, inner: aio.Transaction) -> None:
        self._inner = inner


class Keys:
    """Reads and writes keys. Durations are in seconds, and `timeout` replaces the client's for one call."""

    _inner: Any

    get = _blocking(aio.Keys.get)
    multi_get = _blocking(aio.Keys.multi_get)
    scan = _iterating(aio.Keys.scan)
    count = _blocking(aio.Keys.count)
    put = _blocking(aio.Keys.put)
    cas = _blocking(aio.Keys.cas)
    delete = _blocking(aio.Keys.delete)
    incr = _blocking(aio.Keys.incr)
    append = _blocking(aio.Keys.append)
    batch = _blocking(aio.Keys.batch)
    delete_range = _blocking(aio.Keys.delete_range)
    expire = _blocking(aio.Keys.expire)
    persist = _blocking(aio.Keys.persist)
    txn = _blocking(aio.Keys.txn)
    txn_get = _blocking(aio.Keys.txn_get)

    def put_many(
        self,
        entries: Entries,
        *,
        ttl: Duration | None = None,
        fence: Fence | None = None,
        timeout: Duration | None = None,
    ) -> int:
        return run(aio.Keys.put_many(self._inner, entries, ttl=ttl, fence=fence, timeout=timeout))

    put_many.__doc__ = aio.Keys.put_many.__doc__

    def transact(
        self, function: Callable[[Transaction], T], *, fence: Fence | None = None, timeout: Duration | None = None
    ) -> T:
        async def adapted(tx: aio.Transaction) -> T:
            blocking = Transaction(tx)
            result = function(blocking)
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError("transact in the blocking client needs a plain function; `async def` needs annulus.aio")
            check_finished(result, blocking)
            return result

        check_function(function)
        return run(aio.Keys.transact(self._inner, adapted, fence=fence, timeout=timeout))

    transact.__doc__ = aio.Keys.transact.__doc__


class Session(Keys):
    """Reads from any replica, yet sees its own writes and never goes back in time."""

    def __init__(self, inner: aio.Session) -> None:
        self._inner: aio.Session = inner

    @property
    def token(self) -> bytes:
        """Continues the session elsewhere, through `Client.session`."""
        return self._inner.token


class Client(Keys, _Resource[aio.Client]):
    """A connection to a cluster, created by `connect`. Threads can share it."""

    _inner: aio.Client

    session = _adapt(aio.Client.session, Session)
    snapshot = _opening(aio.Client.snapshot, Snapshot)
    who_am_i = _blocking(aio.Client.who_am_i)
    op_status = _blocking(aio.Client.op_status)
    watch = _opening(aio.Client.watch, Watch)
    lease = _opening(aio.Client.lease, Lease)
    lock = _opening(aio.Client.lock, Lock)
    election = _adapt(aio.Client.election, Election)
    grant_lease = _blocking(aio.Client.grant_lease)
    keep_alive = _blocking(aio.Client.keep_alive)
    inspect_lease = _blocking(aio.Client.inspect_lease)
    revoke_lease = _blocking(aio.Client.revoke_lease)
    close = _blocking(aio.Client.close)


def connect(
    endpoints: str | Iterable[str],
    *,
    timeout: Duration = 10.0,
    ca: File | None = None,
    cert: File | None = None,
    key: File | None = None,
    token: Token | None = None,
    forwarding: bool = False,
) -> Client:
    """Connects to the first of the endpoints that responds. They are HOST:PORT, in a list or separated by commas.

    `timeout` limits each call in seconds, including its retries. `ca` turns TLS on. The client authenticates with
    `cert` and `key`, which are PEM files like `ca`, or with `token`: an API token, a JWT or a function returning one.
    The client learns other nodes as spare endpoints, so it keeps working when the given ones are replaced.
    With `forwarding`, it connects only to the endpoints, and neither routes calls to leaders nor pipelines them.
    """
    cluster = Cluster(
        Threads(), parse_endpoints(endpoints), timeout, credentials(ca, cert, key, token), token, forwarding
    )
    return Client(run(aio.Client._connect(cluster)))
