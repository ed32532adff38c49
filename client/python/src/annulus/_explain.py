"""Stage times and trace context. They apply to the calls that the current thread or task makes within a block.

A task that starts within a block inherits it, so a block stops having an effect once it has ended.
"""

import re
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, TypeVar

from . import _pb as pb
from ._errors import invalid
from ._runtime import now

T = TypeVar("T")

_MAX_CALLS = 1024
_NODE_STAGES = ["queue", "replicate", "apply", "confirm", "fetch", "other"]
_FAILED = "the call failed, or its reply was lost"
_NOT_REPORTED = "a node is of release 0.1.3 or older, or the reply has no receipt from the executing node"


@dataclass(frozen=True)
class Stage:
    """One part of an `Explanation`."""

    name: str
    node: int | None
    """The node that measured the stage, or `None` for the client."""
    seconds: float


@dataclass(frozen=True)
class Explanation:
    """Where one request spent its time."""

    operation: str
    """The name of the RPC in snake case, such as `put`."""
    seconds: float
    stages: tuple[Stage, ...]
    """They add up to `seconds`. `network` is the time that no node accounts for, including failed attempts."""
    missing: str | None
    """Why the stages of the executing node are missing, if they are."""


@dataclass
class Explainer:
    """The first 1,024 requests of an `explain` block, in the order in which they ended."""

    calls: list[Explanation] = field(default_factory=list)
    dropped: int = 0
    """The number of further requests."""


@dataclass
class Block:
    outer: "Block | None"
    explainer: Explainer | None
    traceparent: str
    is_open: bool = True

    async def observe(self, method: str, request: Any, call: Awaitable[T]) -> T:
        """Completes the header of `request`, which `call` sends, and records the call."""
        explainers: list[Explainer] = []
        traceparent = ""
        block: Block | None = self
        while block:
            if block.is_open:
                explainers += [block.explainer] if block.explainer else []
                traceparent = traceparent or block.traceparent
            block = block.outer
        request.header.explain, request.header.traceparent = bool(explainers), traceparent
        start, reported = now(), None
        try:
            reply = await call
            reported = _receipt(reply).explanation
            return reply
        finally:
            for explainer in explainers:
                if len(explainer.calls) < _MAX_CALLS:
                    explainer.calls.append(_explanation(method, now() - start, reported))
                else:
                    explainer.dropped += 1


BLOCK: ContextVar[Block | None] = ContextVar("annulus", default=None)


@contextmanager
def _block(explainer: Explainer | None, traceparent: str) -> Iterator[None]:
    outer = BLOCK.get()
    # Tasks inherit blocks, so a chain of tasks would otherwise keep all of them alive.
    while outer and not outer.is_open:
        outer = outer.outer
    block = Block(outer, explainer, traceparent)
    BLOCK.set(block)
    try:
        yield
    finally:
        block.is_open = False
        # A block may end in another task than it began, where `reset` would fail.
        if BLOCK.get() is block:
            BLOCK.set(block.outer)


@contextmanager
def explain() -> Iterator[Explainer]:
    """Records the stage times of the key-value requests that this thread or task makes within the block."""
    with _block(explainer := Explainer(), ""):
        yield explainer


@contextmanager
def trace(traceparent: str | None) -> Iterator[None]:
    """Makes the key-value requests within the block children of the span in a W3C `traceparent`, if there is one."""
    pattern = r"00-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}"
    if traceparent is not None and not re.fullmatch(pattern, traceparent):
        form = "00-TRACE-SPAN-FLAGS with 32, 16 and 2 lowercase hexadecimal digits, and ids above zero"
        raise invalid("traceparent", f"must be {form}")
    with _block(None, traceparent or ""):
        yield


def _receipt(reply: Any) -> pb.Receipt:
    if isinstance(reply, pb.TxnGetReply) and reply.results:
        reply = reply.results[0]
    receipts = [reply.receipt] if hasattr(reply, "receipt") else getattr(reply, "receipts", [])
    return next(iter(receipts), pb.Receipt())


def _explanation(method: str, seconds: float, reported: pb.Explanation | None) -> Explanation:
    times = pb.Explanation() if reported is None else reported
    named = [("forward", times.forwarder), *((name, times.node) for name in _NODE_STAGES)]
    stages = [Stage(name, node, us / 1e6) for name, node in named if (us := getattr(times, f"{name}_us"))]
    network = Stage("network", None, max(seconds - sum(it.seconds for it in stages), 0))
    operation = re.sub(r"\B(?=[A-Z])", "_", method.removeprefix("Kv/")).lower()
    missing = _FAILED if reported is None else None if times.node else _NOT_REPORTED
    return Explanation(operation, seconds, (network, *stages), missing)
