"""Session tokens (R5), in the layout of `crates/types/src/session.rs`."""

import struct
import threading
import zlib
from collections.abc import Iterable

from . import _pb as pb
from ._errors import WrongCluster, invalid

_VERSION = b"\x01"


class Revisions:
    """The highest revision that a session has seen of each shard."""

    def __init__(self, cluster: bytes, token: bytes | None) -> None:
        self._head = _VERSION + cluster
        self._mutex = threading.Lock()
        self._seen: dict[int, int] = {}
        if token is None:
            return
        if token[:1] != _VERSION or len(token) < 21 or len(token) % 16 != 5 or _sealed(token[:-4]) != token:
            raise invalid("token", "must be the unchanged `token` of a session")
        if not token.startswith(self._head):
            raise WrongCluster(f"the session belongs to cluster {token[1:17].hex()}, not {cluster.hex()}")
        self._seen.update(struct.iter_unpack(">QQ", token[17:-4]))

    def observe(self, receipts: Iterable[pb.Receipt]) -> None:
        with self._mutex:
            for receipt in receipts:
                if receipt.revision > self._seen.get(receipt.shard, 0):
                    self._seen[receipt.shard] = receipt.revision

    def encode(self) -> bytes:
        with self._mutex:
            return _sealed(self._head + b"".join(struct.pack(">QQ", *it) for it in sorted(self._seen.items())))


def _sealed(body: bytes) -> bytes:
    return body + struct.pack(">I", zlib.crc32(body))
