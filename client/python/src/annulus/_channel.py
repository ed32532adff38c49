"""gRPC channels and their TLS files.

Invariants:
- Only a `Channel` refers to gRPC's channel, and only until it is closed. An error that the program keeps therefore does
  not keep the thread of `grpc.aio` running, which would prevent a fork.
- Each new channel reads the TLS files again. If they are unusable, it gets the previous ones.
"""

import logging
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import grpc

from ._clock import skew
from ._errors import BadRequest, invalid
from ._runtime import Runtime

File = str | os.PathLike[str]
Options = Sequence[tuple[str, int | str]]

BOM = "\ufeff"
TEST_ENDPOINTS: set[str] = set()
"""The nodes that `annulus.testing` has started. gRPC would reach even loopback through `http_proxy`."""


def _pem(name: str, file: File | None, label: str) -> bytes | None:
    if file is None:
        return None
    if "-----BEGIN" in str(file):
        raise invalid(name, "must be the path of a PEM file, not its content")
    try:
        content = Path(file).read_bytes().removeprefix(BOM.encode())
    except OSError as error:
        raise invalid(name, f"cannot be read: {error}") from None
    if f"{label}-----".encode() not in content or b"ENCRYPTED" in content:
        raise invalid(name, f"must be a PEM file with an unencrypted {label.lower()}, but {file} has none")
    return b"".join(line.strip() + b"\n" for line in content.splitlines())


def _skips_proxy(address: str) -> bool:
    """Whether gRPC reaches the name in `address` without a proxy. It would not recognise the name's IP addresses."""
    listed = os.environ.get("no_grpc_proxy", os.environ.get("no_proxy", ""))  # noqa: SIM112
    host = address.rpartition(":")[0].lower()
    return any(host.endswith(suffix) for suffix in listed.lower().replace(",", " ").split())


class Tls:
    """The CA file, and the client's key and certificate."""

    def __init__(self, ca: File, cert: File | None, key: File | None) -> None:
        files = [("ca", ca, "CERTIFICATE"), ("key", key, "PRIVATE KEY"), ("cert", cert, "CERTIFICATE")]
        self._contents = [_pem(*it) for it in files]
        # The program may change its directory. Symbolic links stay, because a renewal may replace them.
        self._files = [(name, Path(file).absolute() if file else None, label) for name, file, label in files]
        self._problem = ""

    def load(self) -> list[bytes | None]:
        """The present contents of the files, or else the last usable ones."""
        try:
            # A pipe can be read only once.
            self._contents = [
                old if file and file.is_fifo() else _pem(name, file, label)
                for old, (name, file, label) in zip(self._contents, self._files, strict=True)
            ]
            self._problem = ""
        except (BadRequest, OSError) as error:
            if str(error) != self._problem:
                logging.getLogger("annulus").warning("keeping the previous TLS files: %s", error)
            self._problem = str(error)
        return self._contents


class Channel:
    """A connection to one address, made on first use. `host:port#ip` leads to one record of a name."""

    def __init__(self, runtime: Runtime, tls: Tls | None, options: Options, address: str) -> None:
        self.users: set[object] = set()
        self.runtime, self._tls, self._options, self._address = runtime, tls, options, address
        self._files = tls.load() if tls else None
        name, _, ip = address.partition("#")
        target = f"dns:///{name}"
        if ip:
            port = name.rpartition(":")[2]
            target = f"ipv6:[{ip}]:{port}" if ":" in ip else f"ipv4:{ip}:{port}"
            # TLS verifies this name.
            options = [*options, ("grpc.default_authority", name)]
        if address in TEST_ENDPOINTS or (ip and _skips_proxy(name)):
            options = [*options, ("grpc.enable_http_proxy", 0)]
        secure = grpc.ssl_channel_credentials(*self._files) if self._files else None
        self._inner: Any = runtime.open(
            lambda it: it.secure_channel(target, secure, options) if secure else it.insecure_channel(target, options)
        )

    def is_outdated(self) -> bool:
        """Whether the TLS files have changed since the channel was opened."""
        return self._tls is not None and self._tls.load() != self._files

    def reopened(self) -> "Channel":
        return Channel(self.runtime, self._tls, self._options, self._address)

    def stub(self, kind: str, method: str, request: Any, reply: Any) -> Callable[..., Any]:
        """A function that starts a call. `kind` is the method of gRPC's channel for this kind of RPC."""
        arguments = f"/annulus.v1.{method}", type(request).SerializeToString, reply.FromString

        def start(request: Any, *, future: bool = False, **options: Any) -> Any:
            if (inner := self._inner) is None:
                raise ValueError("the channel is closed")
            if options.get("timeout") is not None:
                options["timeout"] += skew()
            stub = getattr(inner, kind)(*arguments)
            return (stub.future if future else stub)(request, **options)

        return start

    async def close(self) -> None:
        inner, self._inner = self._inner, None
        if inner is not None:
            await self.runtime.close(inner)
