"""Forks. gRPC hangs or crashes in a child if any thread of the parent was inside a call at the time of the fork.

A fork therefore holds new calls back, interrupts the watches, which resume by themselves, and waits for the running
calls. If they do not end in time, the child cannot connect. A child never uses or frees the channels that it inherits.
"""

import ctypes
import gc
import os
import threading
import time
import weakref
from collections.abc import Callable

from ._errors import Closed

_MAX_WAIT_S = 0.5

_gate = threading.RLock()
_calls: dict[object, Callable[[], object] | None] = {}
_is_broken = _was_polling = False
_channels: weakref.WeakKeyDictionary[object, bool] = weakref.WeakKeyDictionary()
"""The channels, and whether each uses asyncio."""


def register(channel: object, *, is_asyncio: bool) -> None:
    with _gate:
        _channels[channel] = is_asyncio


def begin(call: object, interrupt: Callable[[], object] | None = None) -> None:
    with _gate:
        _calls[call] = interrupt


def end(call: object) -> None:
    _calls.pop(call, None)


def check() -> None:
    if _is_broken:
        raise Closed(
            "gRPC cannot work in this process, which was forked while its parent had an open asyncio client or a slow "
            'call; close that client before the fork, or use the "spawn" or "forkserver" method of multiprocessing'
        )


def _has_poller() -> bool:
    """Whether the thread of `grpc.aio` runs. It is always inside a call, and ends with the last such gRPC object."""
    return any(it.name.endswith("(_poll_wrapper)") for it in threading.enumerate())


def _before() -> None:
    global _was_polling
    if _has_poller() and not any(_channels.values()):
        gc.collect()
    _gate.acquire()
    _was_polling = _has_poller()
    deadline = time.monotonic() + _MAX_WAIT_S
    while _calls and not (_is_broken or _was_polling) and time.monotonic() < deadline:
        for interrupt in _calls.copy().values():
            if interrupt:
                interrupt()
        time.sleep(0.001)


def _in_parent() -> None:
    _gate.release()


def _in_child() -> None:
    global _gate, _is_broken
    _gate = threading.RLock()
    _is_broken |= bool(_calls) or _was_polling
    for channel in list(_channels):
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(channel))


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before, after_in_parent=_in_parent, after_in_child=_in_child)
