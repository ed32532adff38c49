"""Snapshots: reads of many keys at one instant.

Every call goes to an endpoint, which forwards it by the token. Its receipts describe the past, so they update neither
routes nor a session.

Invariant: only a `Snapshot` and its scans refer to its `_Reader`, so the snapshot is released once all are dropped.
"""

import logging
from collections.abc import AsyncIterator
from typing import Any

from . import _pb as pb
from ._cluster import Cluster
from ._errors import Error, SnapshotEnded
from ._keys import Keys, _found
from ._types import Consistency, Data, Duration, Entry, seconds, to_bytes, ttl_ms


class _Token:
    """A snapshot that the cluster holds. The client releases it when it is closed."""

    def __init__(self, cluster: Cluster, text: str) -> None:
        self._cluster = cluster
        self._text = text
        self._is_released = False
        cluster.snapshots.add(self.release)

    def header(self) -> pb.RequestHeader:
        self._cluster.check_open()
        if self._is_released:
            raise SnapshotEnded("the snapshot has been closed; finish its reads and scans first, or open another")
        return pb.RequestHeader(consistency=pb.CONSISTENCY_SNAPSHOT, snapshot=self._text)

    async def release(self) -> None:
        if not self._is_released and not self._cluster.is_inherited:
            self._is_released = True
            await self._cluster.runtime.finish(self._release())

    async def _release(self) -> None:
        try:
            request = pb.CloseSnapshotRequest(snapshot=self._text)
            await self._cluster.call("Kv/CloseSnapshot", request, pb.CloseSnapshotReply, self._cluster.retry(None))
        except SnapshotEnded:
            pass
        except Error as error:
            logging.getLogger("annulus").warning("failed to release a snapshot, which will expire: %s", error)
        finally:
            self._cluster.snapshots.discard(self.release)


class _Reader(Keys):
    """Lends `scan` and `count` to a snapshot."""

    def __init__(self, client: Keys, token: _Token) -> None:
        super().__init__(client._cluster, client._writers)
        self.token = token
        self.finalizer = self._cluster.when_dropped(self, token.release)

    def _header(self, consistency: Consistency | None) -> pb.RequestHeader:
        return self.token.header()


class Snapshot:
    """The keys at one instant. A read returns their state at that instant, or raises `SnapshotEnded`."""

    def __init__(self, reader: _Reader) -> None:
        self._reader = reader
        self._cluster = reader._cluster

    @classmethod
    async def _open(cls, client: Keys, ttl: Duration, timeout: Duration | None) -> "Snapshot":
        cluster = client._cluster
        request = pb.OpenSnapshotRequest(ttl_ms=ttl_ms(seconds("ttl", ttl)))
        cluster.check_not_closing()
        reply = await cluster.call("Kv/OpenSnapshot", request, pb.OpenSnapshotReply, cluster.retry(timeout))
        cluster.check_not_closing()
        return cls(_Reader(client, _Token(cluster, reply.snapshot)))

    async def get(self, key: Data, *, timeout: Duration | None = None) -> Entry | None:
        """Reads a key, and returns `None` if it did not exist."""
        request = pb.GetRequest(header=self._reader.token.header(), key=to_bytes("key", key))
        reply = await self._cluster.call("Kv/Get", request, pb.GetReply, self._cluster.retry(timeout))
        return _found(request.key, reply)

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        limit: int | None = None,
        reverse: bool = False,
        unordered: bool = False,
        keys_only: bool = False,
        delimiter: Data = b"",
        timeout: Duration | None = None,
    ) -> AsyncIterator[Entry]:
        """Like `Client.scan`. The scan keeps working if the program drops the snapshot, but not if it closes it."""
        return self._reader.scan(
            prefix,
            start=start,
            end=end,
            limit=limit,
            reverse=reverse,
            unordered=unordered,
            keys_only=keys_only,
            delimiter=delimiter,
            timeout=timeout,
        )

    async def count(
        self, prefix: Data = b"", *, start: Data = b"", end: Data = b"", timeout: Duration | None = None
    ) -> int:
        """Counts the keys that `scan` would yield."""
        return await self._reader.count(prefix, start=start, end=end, timeout=timeout)

    async def close(self) -> None:
        """Releases the snapshot. If this fails, it logs a warning, and the snapshot expires."""
        self._reader.finalizer.detach()
        await self._reader.token.release()

    async def __aenter__(self) -> "Snapshot":
        self._reader.token.header()  # Refuses a snapshot that has been closed.
        return self

    async def __aexit__(self, *failure: Any) -> None:
        await self.close()
