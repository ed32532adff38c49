"""Client for Annulus, a sharded, replicated key-value store. `annulus.aio` has the asyncio version.

with annulus.connect("localhost:7400") as client:
    client.put("a", b"1")
"""

import pkgutil

from . import aio
from ._blocking import Client, Election, Keys, Lease, Lock, Observer, Session, Watch, connect
from ._errors import (
    BadRequest,
    ChecksumMismatch,
    Closed,
    Compacted,
    DiskFull,
    Error,
    Fenced,
    Forbidden,
    HistoryLost,
    LeaseEnded,
    LockBusy,
    NotANumber,
    OutcomeUnknown,
    OutOfBounds,
    Overloaded,
    PreconditionFailed,
    TooStale,
    Unauthenticated,
    Unavailable,
    Unimplemented,
    WrongCluster,
)
from ._types import (
    Bounded,
    Consistency,
    Data,
    Delete,
    Duration,
    Entry,
    Event,
    Exists,
    Expect,
    Fence,
    Identity,
    Leader,
    OpStatus,
    Put,
)

# Stubs that a program generates itself are in `annulus.v1`, which this package would otherwise hide.
__path__ = pkgutil.extend_path(__path__, __name__)

__all__ = [
    "BadRequest",
    "Bounded",
    "ChecksumMismatch",
    "Client",
    "Closed",
    "Compacted",
    "Consistency",
    "Data",
    "Delete",
    "DiskFull",
    "Duration",
    "Election",
    "Entry",
    "Error",
    "Event",
    "Exists",
    "Expect",
    "Fence",
    "Fenced",
    "Forbidden",
    "HistoryLost",
    "Keys",
    "Identity",
    "Leader",
    "Lease",
    "LeaseEnded",
    "Lock",
    "LockBusy",
    "NotANumber",
    "Observer",
    "OpStatus",
    "OutOfBounds",
    "OutcomeUnknown",
    "Overloaded",
    "PreconditionFailed",
    "Put",
    "Session",
    "TooStale",
    "Unauthenticated",
    "Unavailable",
    "Unimplemented",
    "Watch",
    "WrongCluster",
    "aio",
    "connect",
]
