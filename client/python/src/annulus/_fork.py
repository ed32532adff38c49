"""Forks. gRPC can hang or crash in a child if any thread of the parent was inside a call at the time of the fork.

A fork therefore holds new calls back, interrupts the watches, which resume by themselves, and waits for the running
calls. Calls of asyncio cannot be waited for. A child refuses to connect where gRPC is known to fail, and never uses or
frees the channels that it inherits.
"""

import ctypes
import functools
import gc
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

import grpc

from ._errors import Closed

T = TypeVar("T")

_MAX_WAIT_S = 0.5
_REMEDY = 'or use the "spawn" or "forkserver" method of multiprocessing'
# From this version on, a child survives if the threads of its parent only waited inside gRPC.
_TOLERATES_WAITING = [int(it) for it in grpc.__version__.split(".")[:2]] >= [1, 86]

_gate = threading.RLock()
_calls: dict[object, Callable[[], object] | None] = {}
_is_polling = _parent_polled = _parent_waited = False
_channels: weakref.WeakKeyDictionary[object, bool] = weakref.WeakKeyDictionary()
"""The channels, and whether each uses asyncio."""


def open(create: Callable[[], T], *, is_asyncio: bool) -> T:
    if _parent_polled and is_asyncio:
        raise Closed(
            "annulus.aio cannot work in this process, which was forked while its parent had an open asyncio client; "
            f"close that client before the fork, {_REMEDY}"
        )
    if (_parent_polled or _parent_waited) and not _TOLERATES_WAITING:
        raise Closed(
            f"grpcio {grpc.__version__} cannot work in this process, which was forked while its parent had an open "
            f"asyncio client or a slow call; close that client before the fork, upgrade to grpcio 1.86, {_REMEDY}"
        )
    with _gate:
        _keep_grpc_running()
        channel = create()
        _channels[channel] = is_asyncio
    return channel


@functools.cache
def _keep_grpc_running() -> None:
    """Leaks a channel that never connects.

    gRPC shuts down in the background once its last channel is gone. A fork meanwhile can hang the parent or the child.
    """
    _leak(grpc.insecure_channel("unix:idle"))
    count_channel("decrement")


def count_channel(change: str) -> None:
    # While gRPC counts a channel under gevent, a thread waits for callbacks that this client never makes. A forked
    # child would wait for that thread forever when it exits.
    with suppress(AttributeError, KeyError):
        if (cygrpc := sys.modules["grpc._cython.cygrpc"]).g_gevent_activated:
            getattr(cygrpc, f"gevent_{change}_channel_count")()


def _leak(it: object) -> None:
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(it))


def begin(call: object, interrupt: Callable[[], object] | None = None) -> None:
    with _gate:
        _calls[call] = interrupt


def end(call: object) -> None:
    _calls.pop(call, None)


def _has_poller() -> bool:
    """Whether the thread of `grpc.aio` runs. It is always inside a call, and ends with the last such gRPC object."""
    return any(it.name.endswith("(_poll_wrapper)") for it in threading.enumerate())


def _before() -> None:
    global _is_polling
    _gate.acquire()
    if _has_poller() and not any(_channels.values()):
        gc.collect()
    _is_polling = _has_poller()
    deadline = time.monotonic() + _MAX_WAIT_S
    while _calls and time.monotonic() < deadline:
        for interrupt in _calls.copy().values():
            if interrupt:
                interrupt()
        time.sleep(0.001)


def _in_parent() -> None:
    _gate.release()


def _in_child() -> None:
    global _gate, _parent_polled, _parent_waited
    _gate = threading.RLock()
    _parent_polled |= _is_polling
    _parent_waited |= bool(_calls)
    _calls.clear()
    for channel in list(_channels):
        _leak(channel)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before, after_in_parent=_in_parent, after_in_child=_in_child)
