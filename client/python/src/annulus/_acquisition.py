"""The wait for a lock, following the recipe in `docs/reference/locks.md`.

Invariant: every attempt has its own lease, and ends by revoking it unless it succeeds. No cancellation or unknown
outcome can therefore leave a lock that is renewed but has no holder.
"""

from collections.abc import Iterable

from . import _pb as pb
from ._errors import (
    Closed,
    Compacted,
    HistoryLost,
    LeaseEnded,
    LockBusy,
    OutcomeUnknown,
    PreconditionFailed,
    Unavailable,
    invalid,
    is_overload,
)
from ._keys import Keys, _range
from ._lease import Lease
from ._runtime import now
from ._types import Duration, Event, Fence, deadline_in, routing_key, token_of
from ._watch import Watch

_MAX_KEY_BYTES = 2000
_RETRY_DELAY_S = 0.1


class Acquisition:
    """One caller's wait for a lock."""

    def __init__(self, keys: Keys, key: bytes, value: bytes, wait: Duration | None) -> None:
        self._keys = keys
        self._cluster = keys._cluster
        self._key = key
        self._value = value
        self._tickets = ticket_prefix(key)
        self._deadline = deadline_in("wait", wait, at_least=0)

    async def run(self, ttl: Duration) -> tuple[Lease, Fence]:
        has_started = False
        while True:
            try:
                lease = await Lease._grant(self._cluster, ttl, token_of(self._key))
                has_started = True
                try:
                    fence = lease._renewer.fence = Fence(self._key, await self._attempt(lease))
                    _check(lease)
                    return lease, fence
                except BaseException:
                    await lease._close()
                    raise
            except (Unavailable, OutcomeUnknown, LeaseEnded, Compacted, HistoryLost) as error:
                pause = max(error.retry_after, _RETRY_DELAY_S)
                if is_overload(error) and (not has_started or now() + pause >= self._deadline):
                    raise
                if not has_started or now() >= self._deadline:
                    raise Unavailable(f"failed to acquire the lock {self._key!r}: {error}") from None
                if isinstance(error, Unavailable | OutcomeUnknown):
                    self._cluster.warn_retrying(f"the waiter for the lock {self._key!r}", error)
            await self._cluster.closed.wait(min(pause, max(self._deadline - now(), 0)))

    async def _attempt(self, lease: Lease) -> int:
        waiters = [it async for it in self._keys.scan(self._tickets, limit=1)]
        if not waiters and (token := await self._take(lease)):
            return token
        self._check_deadline()
        place = await self._keys.put(self._tickets + lease.id.encode(), b"", lease=lease.id)
        tickets = await self._list(lease)
        while ahead := _predecessor(tickets, place):
            await self._wait_until_gone(tickets[ahead], ahead, lease)
            tickets = await self._scan([key for version, key in tickets.items() if version <= place])
        while not (token := await self._take(lease)):
            await self._wait_until_gone(self._key, None, lease)
        return token

    async def _take(self, lease: Lease) -> int | None:
        try:
            return await self._keys.cas(self._key, self._value, version=None, lease=lease.id)
        except PreconditionFailed:
            return None

    async def _list(self, lease: Lease) -> dict[int, bytes]:
        """The tickets by version. The watch subscribes their prefix, which then covers the watches of single ones."""
        versions = {}
        request = pb.WatchRequest(key=self._tickets, prefix=True, initial=True)
        async with await Watch._open(self._cluster, request) as watch:
            while (event := await self._next(watch, lease)).kind != "synced":
                versions[event.key] = event.version if event.kind == "put" else 0
        return {version: key for key, version in versions.items() if version}

    async def _scan(self, known: list[bytes]) -> dict[int, bytes]:
        """The tickets by version, in the span of the known ones. That leaves out most of those further back."""
        tickets: dict[int, bytes] = {}
        request = pb.ScanRequest(range=_range(self._tickets, min(known), max(known) + b"\0"), keys_only=True)
        while True:
            page = await self._cluster.call("Kv/Scan", request, pb.ScanReply, self._cluster.retry(None))
            tickets.update({it.version: it.key for it in page.entries})
            if not page.next_page_token:
                return tickets
            request.page_token = page.next_page_token

    async def _wait_until_gone(self, key: bytes, version: int | None, lease: Lease) -> None:
        """Waits until the key is absent, or no longer has the version."""
        exists = is_listed = False
        async with await Watch._open(self._cluster, pb.WatchRequest(key=key, initial=True)) as watch:
            while exists or not is_listed:
                event = await self._next(watch, lease)
                if event.kind == "synced":
                    is_listed = True
                else:
                    exists = event.kind == "put" and version in (None, event.version)

    async def _next(self, watch: Watch, lease: Lease) -> Event:
        lease._renewer.on_end = watch._stop
        try:
            while True:
                _check(lease)
                self._check_deadline()
                if event := await watch.next(self._deadline - now()):
                    return event
        except Closed:
            self._cluster.check_not_closing()
            _check(lease)
            raise
        finally:
            lease._renewer.on_end = None

    def _check_deadline(self) -> None:
        if now() >= self._deadline:
            raise LockBusy(f"the lock {self._key!r} is taken")


def _predecessor(versions: Iterable[int], place: int) -> int | None:
    ordered = sorted(versions)
    if place not in ordered:
        raise LeaseEnded("the ticket was deleted while waiting")
    index = ordered.index(place)
    return ordered[index - 1] if index else None


def _check(lease: Lease) -> None:
    if lease.lost:
        raise LeaseEnded("the lease was lost while waiting")


def ticket_prefix(key: bytes) -> bytes:
    if not 0 < len(key) <= _MAX_KEY_BYTES:
        raise invalid("key", f"must be 1 to {_MAX_KEY_BYTES} bytes for a lock, got {len(key)}")
    if routing_key(key) != key:
        return key + b"/waiters/"
    if b"{" in key or b"}" in key:
        raise invalid("key", "has a brace but no complete {tag}; complete the tag or remove the brace")
    return key + b"/waiters{" + key + b"}/"
