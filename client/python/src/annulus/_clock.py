"""Keeps the deadlines of calls right while a test has frozen or moved Python's clock.

gRPC's Python layer adds a timeout to `time.time()`, and its core compares the sum with the system's clock. With
`time.time()` in the past, every call would time out at once, and with one in the future, none ever would.
"""

import ctypes
import sys
import time
from collections.abc import Callable

import grpc._channel

_Timespec = ctypes.c_long * 2
# gRPC's own addition, because a test can exempt gRPC from its frozen clock. The function is private, so it may vanish.
_deadline: Callable[[float], float] = getattr(grpc._channel, "_deadline", lambda timeout: time.time() + timeout)

if sys.platform == "win32":

    def skew() -> float:
        return 0.0

else:
    # Tools like time-machine replace Python's `clock_gettime` too. `PyDLL` keeps the GIL during the call.
    _clock_gettime = ctypes.PyDLL(None).clock_gettime

    def skew() -> float:
        """The seconds by which gRPC's `time.time()` is behind the system's clock."""
        # In this order, a pause between the two readings can only lengthen a timeout.
        shown, real = _deadline(0), _Timespec()
        _clock_gettime(time.CLOCK_REALTIME, real)
        return float(real[0] + real[1] / 1e9 - shown)
