"""The bounds of key ranges, and the ranges that a transaction scans and guards."""

import functools
import logging
from dataclasses import dataclass, replace

from . import _pb as pb
from ._errors import invalid
from ._types import Data, routing_key, to_bytes


def to_bounds(prefix: Data, start: Data, end: Data, reverse: bool = False) -> tuple[bytes, bytes, bytes]:
    """Checks the bounds of a range. A program may compute odd ones on purpose, so most only cause a warning."""
    prefix, start, end = to_bytes("prefix", prefix), to_bytes("start", start), to_bytes("end", end)
    if end and start > end:
        if reverse:
            problem = f"must not be above end, got {start!r} and {end!r}"
            raise invalid("start", f"{problem}; swap them, because start is the lower bound in a reverse scan too")
        _warn_once("a range is empty because its start is above its end; start is the lower bound")
    # The first key after a prefix differs from it in the last byte, and is a common `end`.
    if any(bound and not bound.startswith(prefix[:-1]) for bound in (start, end)):
        _warn_once("a range has a start or end outside its prefix; bounds are whole keys, including the prefix")
    return prefix, start, end


@functools.cache
def _warn_once(message: str) -> None:
    logging.getLogger("annulus").warning(message)


@dataclass(frozen=True)
class Range:
    """The keys from `start` up to but excluding `end`, which all have `prefix`. It is false if it is empty.

    It lies within one `{tag}`, so it has an upper bound.
    """

    prefix: bytes
    start: bytes
    end: bytes

    @staticmethod
    def of(prefix: Data, start: Data, end: Data, reverse: bool = False) -> "Range":
        prefix, start, end = to_bounds(prefix, start, end, reverse)
        if routing_key(prefix) == prefix:
            problem = f"must contain a complete {{tag}} in a transaction, like {{room7}}/, got {prefix!r}"
            raise invalid("prefix", f"{problem}; `client.snapshot()` reads any range at one instant")
        stem = prefix.rstrip(b"\xff")
        above = stem[:-1] + bytes([stem[-1] + 1])
        return Range(prefix, max(prefix, start), min(above, end or above))

    def __bool__(self) -> bool:
        return self.start < self.end

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key < self.end

    def before(self, bound: bytes, reverse: bool) -> "Range":
        """The part that a scan has passed when it reaches `bound`."""
        return replace(self, start=bound) if reverse else replace(self, end=bound)

    def after(self, known: list["Range"], reverse: bool) -> "Range":
        """The part from the first position, in the order of the scan, that is in none of the `known` ranges."""
        for it in known:
            if it.start < self.end <= it.end if reverse else self.start in it:
                return self.before(it.start if reverse else it.end, not reverse).after(known, reverse)
        return self

    def added_to(self, known: list["Range"]) -> list["Range"]:
        """Ranges with one prefix that touch become one. Others stay apart, because access is granted by prefix."""
        parts = [it for it in known if it.prefix == self.prefix and it.start <= self.end and self.start <= it.end]
        parts.append(self)
        union = Range(self.prefix, min(it.start for it in parts), max(it.end for it in parts))
        return [it for it in known if it not in parts] + [union]

    def encode(self) -> pb.KeyRange:
        return pb.KeyRange(**{"prefix": self.prefix, "from": self.start, "to": self.end})

    def guard(self) -> pb.TxnGuard:
        guard = pb.TxnGuard(key=self.prefix, kind=pb.GUARD_KIND_NO_OTHER_KEYS, to=self.end)
        setattr(guard, "from", self.start)
        return guard
