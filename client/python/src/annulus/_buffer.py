"""The reads and writes of one run of `transact`. It uses neither the clock nor the network.

A commit may change each key only once, so the writes of a key are combined. An increment of an unknown value cannot be
computed: later writes queue behind it until the key has been read, so that every bound is checked in order.

Every stored key of a known range is among the reads, even if a buffered write hides it. Any other key of that range is
absent for the rest of the run, and one guard per range checks that.

After an error, only `ranges`, `versions`, `guards` and `updated` may be used.
"""

import re

from . import _pb as pb
from ._errors import PreconditionFailed, invalid
from ._ranges import Range
from ._txn import MAX_NUMBER, MIN_NUMBER, change, failed_guard, failed_range, guard, not_a_number, out_of_bounds
from ._types import Entry, Expect, Put

_MAX_KEYS = 1000
_MAX_RANGES = 16
_MAX_READ_BYTES = 3 << 20
_MAX_WRITE_BYTES = 4 << 20
_NUMBER = re.compile(rb"[0-9]{1,20}|[+-][0-9]{1,19}")


class Buffer:
    def __init__(self) -> None:
        self._reads: dict[bytes, Entry | None] = {}
        self._writes: dict[bytes, list[pb.TxnItem]] = {}
        """For each key, one put or delete, or an increment of an unknown value and the writes behind it."""
        self._read_bytes = self._write_bytes = self._write_count = 0
        self.ranges: list[Range] = []
        """The known ranges."""

    def unknown(self, keys: list[bytes]) -> list[bytes]:
        """The keys that must be read before `entry` can return them."""
        keys = [it for it in dict.fromkeys(keys) if it not in self._reads and not self._is_replaced(it)]
        _check_size("reads", len(self._reads) + len(self.ranges) + len(keys), self._read_bytes, _MAX_READ_BYTES)
        return keys

    def is_in_known_range(self, key: bytes) -> bool:
        return any(key in it for it in self.ranges)

    def scan(self, keys: Range, limit: int, reverse: bool) -> tuple[list[Entry], Range]:
        """Returns the first entries after the writes so far, and the part of the range that is not known yet."""
        rest, entries = keys.after(self.ranges, reverse), list[Entry]()
        known = [it for it in self._reads.keys() | self._writes.keys() if it in keys and it not in rest]
        for key in sorted(known, reverse=reverse):
            if len(entries) == limit:
                break
            if not self._is_replaced(key):
                self.add_read(key, None)
            if entry := self.entry(key):
                entries.append(entry)
        return entries, rest

    def add_range(self, keys: Range, entries: list[Entry]) -> None:
        """Records all stored keys of a range. Raises `PreconditionFailed` if they contradict an earlier read."""
        if conflict := self._contradiction(keys, {it.key: it.version for it in entries}):
            raise conflict
        for entry in entries:
            self.add_read(entry.key, entry)
        if len(ranges := keys.added_to(self.ranges)) > _MAX_RANGES:
            remedy = "use wider ones, or `client.snapshot()` if it only reads"
            raise invalid("scans", f"are limited to {_MAX_RANGES} separate ranges per transaction; {remedy}")
        _check_size("reads", len(self._reads) + len(ranges), self._read_bytes, _MAX_READ_BYTES)
        self.ranges = ranges

    def _contradiction(self, keys: Range, stored: dict[bytes, int]) -> PreconditionFailed | None:
        for key, version in self.versions().items():
            if key in keys and stored.get(key) != version:
                return failed_guard(key, stored.get(key))
        is_phantom = any(self.is_in_known_range(it) for it in stored.keys() - self._reads.keys())
        return failed_range(keys.prefix) if is_phantom else None

    def uncombined(self) -> list[bytes]:
        """The keys that must be read before the commit."""
        return [key for key, items in self._writes.items() if len(items) > 1]

    def updated(self) -> set[bytes]:
        """The keys that were both read and written, and the prefixes of the ranges that were."""
        prefixes = {it.prefix for it in self.ranges if any(key in it for key in self._writes)}
        return (self._reads.keys() & self._writes.keys()) | prefixes

    def add_read(self, key: bytes, entry: Entry | None) -> None:
        """Of concurrent reads of one key, the first counts."""
        if key in self._reads:
            return
        entry = None if self.is_in_known_range(key) else entry
        self._read_bytes += len(entry.value) if entry else 0
        _check_size("reads", len(self._reads) + len(self.ranges) + 1, self._read_bytes, _MAX_READ_BYTES)
        self._reads[key] = entry
        for item in self._take_writes(key):
            self.add_write(item)

    def add_write(self, item: pb.TxnItem) -> None:
        key = item.key
        items = self._writes.setdefault(key, [])
        if key in self._reads or (items[0] if items else item).kind != pb.TXN_KIND_INCR:
            if item.kind == pb.TXN_KIND_INCR:
                item = change(Put(key, str(_sum(item, self.entry(key))), keep_ttl=True))
            if (earlier := self._take_writes(key)) and item.keep_ttl:
                item.keep_ttl = earlier[0].keep_ttl
                if earlier[0].ttl_ms:
                    item.ttl_ms = earlier[0].ttl_ms
        elif items and _can_merge(items[-1], item):
            items[-1].delta += item.delta
            return
        items.append(item)
        self._write_count += 1
        self._write_bytes += len(key) + len(item.value)
        _check_size("writes", self._write_count, self._write_bytes, _MAX_WRITE_BYTES)

    def entry(self, key: bytes) -> Entry | None:
        """A known key after the writes so far."""
        read = self._reads.get(key)
        if not self._writes.get(key):
            return read
        (item,) = self._writes[key]
        expires_in = read.expires_in if read and item.keep_ttl else item.ttl_ms / 1000 or None
        return Entry(key, item.value, 0, expires_in) if item.kind == pb.TXN_KIND_PUT else None

    def versions(self) -> dict[bytes, int | None]:
        """The version at which each key was read."""
        return {key: entry.version if entry else None for key, entry in self._reads.items()}

    def guards(self) -> list[pb.TxnGuard]:
        return [guard(Expect(*it)) for it in self.versions().items()] + [it.guard() for it in self.ranges]

    def request(self) -> pb.TxnRequest:
        """The commit. Its keys are in the order of their first write, which selects the coordinator."""
        return pb.TxnRequest(items=[item for (item,) in self._writes.values()], guards=self.guards())

    def _is_replaced(self, key: bytes) -> bool:
        return any(it.kind != pb.TXN_KIND_INCR and not it.keep_ttl for it in self._writes.get(key, [])[:1])

    def _take_writes(self, key: bytes) -> list[pb.TxnItem]:
        items = self._writes.get(key, [])
        taken, items[:] = items[:], []
        self._write_count -= len(taken)
        self._write_bytes -= sum(len(key) + len(it.value) for it in taken)
        return taken


def _can_merge(*items: pb.TxnItem) -> bool:
    are_plain = all(it.kind == pb.TXN_KIND_INCR and not it.HasField("min") and not it.HasField("max") for it in items)
    return are_plain and MIN_NUMBER <= sum(it.delta for it in items) <= MAX_NUMBER


def _sum(incr: pb.TxnItem, before: Entry | None) -> int:
    """Computes an increment as a node would."""
    text = before.value if before else b"0"
    if not _NUMBER.fullmatch(text) or not MIN_NUMBER <= (number := int(text)) <= MAX_NUMBER:
        raise not_a_number(incr.key)
    low, high = incr.min if incr.HasField("min") else MIN_NUMBER, incr.max if incr.HasField("max") else MAX_NUMBER
    if not low <= number + incr.delta <= high:
        raise out_of_bounds(incr.key, number)
    return number + incr.delta


def _check_size(name: str, count: int, size: int, max_size: int) -> None:
    if count > _MAX_KEYS or size > max_size:
        limit = f"are limited to {_MAX_KEYS} with {max_size} bytes per transaction"
        remedy = "split it into smaller ones"
        if name == "reads":
            remedy += ", or use `client.snapshot()` if it only reads"
        raise invalid(name, f"{limit}, but reached {count} with {size} bytes; {remedy}")
