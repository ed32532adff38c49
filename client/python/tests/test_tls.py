"""TLS, client certificates and tokens."""

import asyncio
import shutil
import socket
import threading
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path

import pytest
from cluster import PATIENCE, Cluster, start, wait_until

import annulus


def test_certificates_and_tokens(tmp_path: Path, cluster: Cluster) -> None:
    with start(tmp_path, nodes=1, tls=True) as secure:
        ca, cert, key = (secure.directory / "certs" / name for name in ["ca.pem", "admin.pem", "admin.key"])
        auth = ["kvctl", f"--ca={ca}", f"--cert={cert}", f"--key={key}", "auth"]
        secure.run(*auth, "role", "grant", "shop", "readwrite", "--prefix", "shop/", "--yes")
        secure.run(*auth, "user", "add", "checkout", "shop", "--yes")
        token = tmp_path / "token"
        token.write_text(secure.run(*auth, "token", "create", "checkout", "--ttl", "1h", "--yes", "-o", "value"))
        for file in [ca, token]:
            (tmp_path / f"saved-{file.name}").write_bytes(b"\xef\xbb\xbf" + file.read_bytes().replace(b"\n", b" \r\n"))

        async def as_admin() -> None:
            async with annulus.aio.connect(secure.endpoints, ca=ca, cert=cert, key=key) as admin:
                assert await admin.incr("shop/n") == 1

        async def with_a_token_per_task() -> None:
            current = ContextVar[str]("token")
            current.set(token.read_text())

            async def get(secret: str) -> annulus.Entry | None:
                current.set(secret)
                return await shared.get("shop/n")

            async with annulus.aio.connect(secure.endpoints, ca=ca, token=current.get) as shared:
                results = await asyncio.gather(*map(get, [current.get(), "wrong"] * 10), return_exceptions=True)
            assert [type(it) for it in results] == [annulus.Entry, annulus.Unauthenticated] * 10

        asyncio.run(as_admin())
        asyncio.run(with_a_token_per_task())
        saved = tmp_path / "saved-token"
        with annulus.connect(secure.endpoints, ca=tmp_path / "saved-ca.pem", token=saved.read_text) as client:
            with client.lock("shop/lock"), client.watch("shop/n") as watch:
                assert client.incr("shop/n") == 2
                assert next(iter(watch)).value == b"2"
            for call in client.get, client.incr, client.watch:
                with pytest.raises(annulus.Forbidden):
                    call("other")
            secure.run(*auth, "user", "add", "former", "shop", "--yes")
            saved.write_text(secure.run(*auth, "token", "create", "former", "--yes", "-o", "value"))
            with client.watch("shop/n") as watch:
                saved.write_text(token.read_text())
                secure.run(*auth, "user", "remove", "former", "--yes")
                assert client.incr("shop/n") == 3
                assert next(iter(watch)).value == b"3"
            saved.write_text("replaced")
            with pytest.raises(annulus.Unauthenticated):
                client.get("shop/n")

        for size, error in [(32_768, annulus.Unauthenticated), (32_769, annulus.BadRequest)]:
            with pytest.raises(error):
                annulus.connect(secure.endpoints, ca=ca, token="a" * size)

        secure.run(*auth, "user", "add", "new", "--yes")
        secret = secure.run(*auth, "token", "create", "new", "--yes", "-o", "value")
        with annulus.connect(secure.endpoints, ca=ca, token=secret) as client:
            assert client.who_am_i() == annulus.Identity("new", "token", (), True)
            for refused in lambda: client.get("shop/n"), lambda: client.incr("shop/n"), client.session:
                with pytest.raises(annulus.Forbidden, match='"new" has no role; an admin can'):
                    refused()
            secure.run(*auth, "user", "add", "new", "shop", "--yes")
            assert [client.incr(f"shop/{n}") for n in range(8)] == [1] * 8
            assert client.session().get("shop/0")

        for anonymous in [None, ca]:
            with pytest.raises(annulus.Unauthenticated):
                annulus.connect(secure.endpoints, ca=anonymous)
        secure.run("certs", "ca", "--dir", str(tmp_path / "foreign"))
        with pytest.raises(annulus.Unavailable, match="(?i)handshake"):
            annulus.connect(secure.endpoints, ca=tmp_path / "foreign/ca.pem", timeout=3)
        for bad in [None, key, tmp_path / "absent"]:
            with pytest.raises(annulus.BadRequest, match="^ca "):
                annulus.connect(secure.endpoints, ca=bad, token="secret")

        with annulus.connect(cluster.endpoints) as other:
            session = other.session().token
        with annulus.connect(secure.endpoints, ca=ca, cert=cert, key=key) as admin, pytest.raises(annulus.WrongCluster):
            admin.session(session)


def test_a_refused_certificate_is_reported_and_its_renewal_is_used(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with start(tmp_path, nodes=1, tls=True) as secure:
        certs, own = secure.directory / "certs", tmp_path / "own"
        secure.run("certs", "ca", "--dir", str(own))
        secure.run("certs", "client", "admin", "--dir", str(own))
        ca, cert, key = Path(shutil.copy(certs / "ca.pem", tmp_path)), own / "admin.pem", own / "admin.key"

        def is_accepted() -> bool:
            return (
                secure.attempt("kvctl", f"--ca={ca}", f"--cert={cert}", f"--key={key}", "put", "a", "1").returncode == 0
            )

        async def main(blocking: annulus.Client) -> None:
            # The second endpoint never answers, so this client cannot tell that its certificate is refused everywhere.
            endpoints = [*secure.endpoints, f"127.0.0.1:{secure.base + 5}"]
            async with annulus.aio.connect(endpoints, ca=ca, cert=cert, key=key, timeout=2) as client:
                watch, blocking_watch = await client.watch("k"), blocking.watch("k")
                shutil.copy(ca, certs / "ca.pem")
                wait_until(lambda: not is_accepted())
                with annulus.connect(secure.endpoints, ca=ca, cert=certs / cert.name, key=certs / key.name) as admin:
                    admin.put("k", "missed")

                waiting = asyncio.create_task(watch.next(PATIENCE))
                with pytest.raises(annulus.Unauthenticated):
                    await asyncio.to_thread(blocking_watch.next, PATIENCE)
                await asyncio.to_thread(wait_until, lambda: "a watch cannot reach the cluster" in caplog.text)
                assert "refused the client certificate" in caplog.text

                key.unlink()
                with pytest.raises(annulus.Unavailable, match="handshake failed.*refused the client certificate"):
                    blocking.get("k")
                assert "keeping the previous TLS files: key cannot be read" in caplog.text
                # The certificate does not match the key until both have been replaced.
                shutil.copy(certs / key.name, key)
                with pytest.raises(annulus.Unavailable):
                    blocking.get("k", timeout=0.3)
                shutil.copy(certs / cert.name, cert)

                assert [it and it.value for it in (await waiting, blocking_watch.next(PATIENCE))] == [b"missed"] * 2
                assert await asyncio.gather(*[client.incr(f"n/{n}") for n in range(20)]) == [1] * 20
                assert blocking.incr("n/0") == 2
                await asyncio.to_thread(wait_until, lambda: not client._cluster.endpoints._replaced)

        (certs / "ca.pem").write_text(ca.read_text() + (own / "ca.pem").read_text())
        wait_until(is_accepted)
        with annulus.connect(secure.endpoints, ca=ca, cert=cert, key=key, timeout=2) as blocking:
            asyncio.run(main(blocking))


def test_a_refused_handshake_names_the_usual_cause(tmp_path: Path, cluster: Cluster) -> None:
    def refuse() -> None:
        """Answers like a node with an Ed25519 key: with the alert `handshake_failure`."""
        with suppress(OSError):
            while True:
                with server.accept()[0] as connection:
                    connection.recv(1 << 16)
                    connection.sendall(bytes.fromhex("15030300020228"))

    cluster.run("certs", "ca", "--dir", str(tmp_path))
    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=refuse, daemon=True).start()
        with pytest.raises(annulus.Unavailable, match="Ed25519"):
            annulus.connect(f"127.0.0.1:{server.getsockname()[1]}", ca=tmp_path / "ca.pem", timeout=3)
        server.shutdown(socket.SHUT_RDWR)
