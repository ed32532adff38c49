"""The exceptions, and their decoding from gRPC errors."""

import re
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import grpc
from google.protobuf import any_pb2, message, unknown_fields

from . import _pb as pb


class Error(Exception):
    """Base class. A write was not applied and never will be, unless the error is `OutcomeUnknown`.

    An error of `op_status` says nothing about the write that was looked up, and `PutManyError` has an error for each
    write that failed.
    """

    retry_after: float = 0.0
    """The seconds that the cluster asked to wait before a retry."""


class OutcomeUnknown(Error):
    """The write may have been applied, or may still be. Pass `op_id` to `op_status` before you repeat it."""

    def __init__(self, message: str, op_id: str | None = None) -> None:
        super().__init__(message)
        self.op_id = op_id


class Unavailable(Error):
    """No endpoint served the call in time. It is safe to repeat."""


class Overloaded(Unavailable):
    """A limit was reached. The message has its value and a remedy."""

    limit: str = ""
    """The limit's name, such as "leases". It is empty if the node is of 0.1.3 or older."""


class TooStale(Unavailable):
    """No reachable replica was within the bound of the read."""


class WriterExpired(Unavailable):
    """The shard no longer has the client's writer."""


class DiskFull(Error):
    """A majority of the key's replicas is low on disk space."""


class PreconditionFailed(Error):
    """A key was not in the expected state. `version` is its version, or `None` if it does not exist."""

    def __init__(self, message: str, version: int | None = None, key: bytes | None = None) -> None:
        super().__init__(message)
        self.version = version
        self.key = key
        """The key or prefix whose guard failed. Only a transaction reports it."""


class OutOfBounds(Error):
    """An increment of `key` would have left its bounds. `value` is the unchanged number."""

    def __init__(self, message: str, value: int = 0, key: bytes | None = None) -> None:
        super().__init__(message)
        self.value = value
        self.key = key


class NotANumber(Error):
    """The value of `key` cannot be incremented, because it is not a 64-bit decimal integer."""

    def __init__(self, message: str = "", key: bytes | None = None) -> None:
        super().__init__(message)
        self.key = key


class Fenced(Error):
    """The lock of the write's fence has been released or has passed on."""


class LockBusy(Error):
    """The lock was still taken when the wait ended."""


class BadRequest(Error, ValueError):
    """An argument is invalid. `field` names it."""

    def __init__(self, message: str, field: str = "") -> None:
        super().__init__(message)
        self.field = field


class LeaseEnded(Error):
    """The lease has expired, was revoked, could not be renewed in time, or never existed."""


class SnapshotEnded(Error):
    """The snapshot has expired or was closed, or a node has lost it. Open another, and repeat all its reads."""


class Compacted(Error):
    """The watch's position is older than the history. Start again with an initial listing."""


class HistoryLost(Error):
    """The session or watch has seen writes that the cluster no longer has."""


class ChecksumMismatch(Error):
    """A value differs from the one that was written."""


class Unauthenticated(Error):
    """The credential is missing, invalid, expired or revoked, or the cluster requires TLS."""


class Forbidden(Error):
    """The user's roles do not allow the call."""


class WrongCluster(Error):
    """An endpoint, session token or operation id belongs to another cluster."""

    _actual = b""
    """The cluster of the node that refused the request."""


class Unimplemented(Error):
    """The cluster needs a newer release, or `kvctl upgrade finish`."""


class Closed(Error):
    """The client or watch has been closed, or the run of a transaction has ended."""


@dataclass(frozen=True)
class PutFailure:
    """An entry of `put_many` that failed. It was not written, unless `error` is `OutcomeUnknown`."""

    index: int
    """The entry's position in the input, from 0."""
    key: bytes | None
    """`None` if the entry is not a pair, or its key is neither text nor bytes."""
    error: Exception


class PutManyError(Error):
    """`put_many` stopped. It wrote the first `taken` entries except for the `failures`, and sent no later one."""

    def __init__(self, message: str, taken: int = 0, failures: tuple[PutFailure, ...] = ()) -> None:
        super().__init__(message)
        self.taken = taken
        self.failures = failures
        """In the order of the input."""


class CertificateRefused(OutcomeUnknown):
    """A node ended the handshake because of the client's certificate. Programs get one of the other errors instead."""


# gRPC describes a failed handshake only in text. Under TLS 1.3, the node's alert arrives after the client's part of the
# handshake, and gRPC reports only that it cannot decrypt ("unwrap") it.
_CERTIFICATE_REFUSED = re.compile(r"failed to connect.*(Unwrap failed|ALERT_(UNKNOWN_CA|\w*CERTIFICATE))")
_KINDS: dict[str, type[Error]] = {
    **dict.fromkeys(["not_leader", "stale_route", "no_quorum", "not_ready", "deadline_exceeded"], Unavailable),
    **dict.fromkeys(["cancelled", "outcome_unknown"], Unavailable),
    "overloaded": Overloaded,
    "too_stale": TooStale,
    "writer_expired": WriterExpired,
    "disk_full": DiskFull,
    "fenced": Fenced,
    "compacted": Compacted,
    "history_lost": HistoryLost,
    "unauthenticated": Unauthenticated,
    "forbidden": Forbidden,
    "wrong_cluster": WrongCluster,
    "unimplemented": Unimplemented,
}
_ENDED: dict[str, type[Error]] = {"lease": LeaseEnded, "snapshot": SnapshotEnded}
_REFUSALS: dict[grpc.StatusCode, type[Error]] = {
    grpc.StatusCode.UNAUTHENTICATED: Unauthenticated,
    grpc.StatusCode.PERMISSION_DENIED: Forbidden,
    grpc.StatusCode.UNIMPLEMENTED: Unimplemented,
}


def invalid(field: str, problem: str) -> BadRequest:
    return BadRequest(f"{field} {problem}", field)


def is_overload(error: object) -> bool:
    """Whether a node has more writes than it can finish, unlike a refusal for a locked key or a rate limit."""
    return isinstance(error, Overloaded) and error.limit in ("write_queue", "compaction", "transactions")


def needs_upgrade(feature: str) -> Unimplemented:
    return Unimplemented(f"{feature} is not available yet; upgrade all nodes, and then run `kvctl upgrade finish`")


def lacks_snapshots(method: str, request: Any, error: Error) -> bool:
    """Whether `error` is how a node of an older release refuses to open or read a snapshot."""
    if isinstance(error, Unimplemented):
        return method == "Kv/OpenSnapshot"
    if isinstance(error, BadRequest) and error.field == "consistency":
        return bool(request.header.snapshot)
    return False


def from_detail(detail: pb.ErrorDetail, text: str = "") -> Error:
    """The error of one attempt."""
    kind = detail.WhichOneof("kind") or "unknown error"
    if kind == "precondition_failed" and not text:
        version = detail.precondition_failed.revision
        text = f"the key is at version {version}" if version else "the key is absent"
    if kind == "no_quorum" and not text:
        text = (
            "no leader could be reached, or its replicas did not answer in time; `kvctl doctor` shows which nodes or "
            "links are down"
        )
    if kind == "overloaded" and detail.limit:
        # Of the refusals in one pipeline reply, only the first describes the limit.
        text = text or detail.limit_message or f"overloaded at the limit {detail.limit}"
    text = text or detail.limit_message or kind.replace("_", " ")
    error: Error
    if detail.may_have_applied != pb.MAY_HAVE_APPLIED_NO:
        error = OutcomeUnknown(text)
    elif kind == "precondition_failed":
        error = PreconditionFailed(text, detail.precondition_failed.revision or None)
    elif kind == "bad_request":
        field = detail.bad_request.field
        error = _ENDED[field](text) if field in _ENDED else BadRequest(text, field)
    else:
        error = _KINDS.get(kind, Error)(text)
    if isinstance(error, Overloaded):
        error.limit = detail.limit
    if isinstance(error, WrongCluster):
        error._actual = detail.wrong_cluster.actual
    error.retry_after = detail.retry_after_ms / 1000
    return error


def from_rpc(error: Any, endpoint: str) -> Error:
    """The error of one attempt. A failure that the node did not describe may have been applied."""
    text = f"{error.details()} (at {endpoint})"
    if "ALERT_HANDSHAKE_FAILURE" in text or "NO_COMMON_SIGNATURE_ALGORITHMS" in text:
        text += "; grpcio cannot use Ed25519 keys, so check that the node and the client have ECDSA or RSA keys"
    elif "CERTIFICATE_VERIFY_FAILED" in text:
        text += "; check that `ca` has the nodes' CA, and that the node's certificate has not expired"
    elif _CERTIFICATE_REFUSED.search(text):
        return CertificateRefused(
            "the TLS handshake failed, probably because the node refused the client certificate; check that `cert` has "
            f"not expired, and that the nodes' `tls-ca` has its CA: {text}"
        )
    for name, value in error.trailing_metadata() or ():
        if name == "grpc-status-details-bin":
            with suppress(message.DecodeError):
                if (detail := _unwrap(value)).WhichOneof("kind"):
                    return from_detail(detail, text)
    return _REFUSALS.get(error.code(), OutcomeUnknown)(text)


def _unwrap(encoded: bytes) -> pb.ErrorDetail:
    """Decodes an ErrorDetail that is either bare, or packed in field 3 of a google.rpc.Status."""
    detail = pb.ErrorDetail.FromString(encoded)
    for field in unknown_fields.UnknownFieldSet(detail):  # type: ignore[attr-defined]
        if field.field_number == 3 and not detail.WhichOneof("kind"):
            return pb.ErrorDetail.FromString(any_pb2.Any.FromString(field.data).value)
    return detail
