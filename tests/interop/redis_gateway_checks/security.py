"""Checks a gateway with TLS in front of a cluster with access control."""

import json
import socket
import ssl
from contextlib import ExitStack
from pathlib import Path

from support.network import reserve_ports
from support.nodes import dev_command, has_dev_started
from support.processes import attempt, run, serve

from . import servers
from .resp import TIMEOUT_S, Connection, Reply, command, wire

CERTS = "cluster/certs"
SET = "return redis.call('set', KEYS[1], 'changed')"


def expect(what: str, start: bytes, reply: Reply) -> None:
    assert wire(reply).startswith(start), f"{what}: expected {start!r}, got {wire(reply)!r}"
    print(f"ok: {what}")


def check_login(connection: Connection, token: str) -> None:
    expect("a read before AUTH", b"-NOAUTH", connection.call("GET", "app:k"))
    expect("a script before AUTH", b"-NOAUTH", connection.call("EVAL", "return 1", 0))
    expect("HELLO before AUTH", b"-NOAUTH", connection.call("HELLO", 3))
    expect("a malformed token", b"-WRONGPASS", connection.call("AUTH", "garbage"))
    altered = token[:-4] + ("bbbb" if token.endswith("aaaa") else "aaaa")
    expect("an altered token", b"-WRONGPASS", connection.call("HELLO", 3, "AUTH", "default", altered))
    expect("another user's name", b"-WRONGPASS", connection.call("AUTH", "reader", token))
    expect("a read after a failed AUTH", b"-NOAUTH", connection.call("GET", "app:k"))
    expect("HELLO 3 AUTH", b"%", connection.call("HELLO", 3, "AUTH", "default", token))
    expect("a read in RESP3", b"_\r\n", connection.call("GET", "app:k"))
    expect("the token's user name", b"+OK", connection.call("AUTH", "app", token))


def check_refused_writes(connection: Connection, what: str, key: str) -> None:
    for words in [["SET", key, "changed"], ["DEL", key], ["EXPIRE", key, 0], ["EVAL", SET, 1, key], ["FLUSHDB"]]:
        expect(f"{words[0]} {what}", b"-NOPERM", connection.call(*words))
    block = [command("MULTI"), command("SET", "app:k", "changed"), command("SET", key, "changed"), command("EXEC")]
    expect(f"MULTI {what}", b"-NOPERM", connection.pipeline(block)[-1])


def check_roles(app: Connection, reader: Connection, owner: Connection) -> None:
    expect("a write with a grant for the database", b"+OK", owner.call("SET", "other", "kept"))
    expect("a script within the prefix", b"+OK", app.call("EVAL", SET, 1, "app:k"))
    expect("a write within the prefix", b"+OK", app.call("SET", "app:k", "kept"))
    expect("KEYS within the prefix", b"*1\r\n$5\r\napp:k", app.call("KEYS", "app:*"))
    script = ["EVAL", "return redis.call('get', KEYS[1])", 1, "other"]
    for words in [["GET", "other"], ["MGET", "app:k", "other"], ["KEYS", "*"], ["SCAN", 0], script]:
        expect(f"reading with {words[0]} outside the prefix", b"-NOPERM", app.call(*words))
    check_refused_writes(app, "outside the prefix", "other")
    expect("a read with a read-only role", b"$4\r\nkept", reader.call("GET", "other"))
    expect("a script that reads with a read-only role", b"$4\r\nkept", reader.call(*script))
    check_refused_writes(reader, "with a read-only role", "app:k")
    expect("SCRIPT FLUSH with a read-only role", b"-NOPERM", reader.call("SCRIPT", "FLUSH"))
    expect("SCRIPT FLUSH with write access", b"+OK", app.call("SCRIPT", "FLUSH"))
    expect("refused writes change nothing", b"*2\r\n" + b"$4\r\nkept\r\n" * 2, owner.call("MGET", "app:k", "other"))
    expect("another database", b"-NOPERM", owner.pipeline([command("SELECT", 1), command("GET", "other")])[1])


def check_partial_delete(app: Connection, owner: Connection) -> None:
    """Keys that share a tag take so few calls that all of them start before the forbidden one fails."""
    allowed, forbidden = ([f"{prefix}{{tag}}{n}" for n in range(1001)] for prefix in ["app:", "other:"])
    expect("writes before a large DEL", b"+OK", app.call("MSET", allowed[0], 1, allowed[-1], 1))
    expect("a large DEL that changes nothing", b"-NOPERM", app.call("DEL", *forbidden))
    partly = b"-ERR partly applied: at least 2 keys were deleted"
    expect("a large DEL that fails for one key", partly, app.call("DEL", *allowed, "other"))
    owner.call("SELECT", 0)
    expect("its allowed keys are deleted", b":0\r\n", owner.call("EXISTS", *allowed))
    expect("its forbidden key remains", b"$4\r\nkept", owner.call("GET", "other"))


def check_listen_address(gateway: list[str], port: int) -> None:
    # The port is taken, so a gateway that tried to bind first would report that instead, and would never be exposed.
    with socket.create_server(("127.0.0.1", port)):
        args = [*gateway, "--listen", f"0.0.0.0:{port}"]
        result = attempt(*args, timeout_s=TIMEOUT_S)
    assert result.returncode != 0 and "--insecure" in result.stderr, result
    print("ok: an address beyond loopback needs TLS or --insecure")


def check(annulus: str, cleanup: ExitStack) -> None:
    base = reserve_ports(cleanup, 3)
    port = reserve_ports(cleanup)
    serve("dev", dev_command(annulus, base, "--shards 16 --tls"), has_dev_started, cleanup)
    cluster = f"--endpoints 127.0.0.1:{base} --ca {CERTS}/ca.pem"

    def kvctl(line: str) -> str:
        admin = f"--cert {CERTS}/admin.pem --key {CERTS}/admin.key"
        return run(annulus, *f"kvctl {cluster} {admin} {line} --yes".split())

    def auth(line: str) -> str:
        return kvctl(f"auth {line}")

    tokens = {}
    for user, access, prefix in [("app", "readwrite", "app:"), ("reader", "read", ""), ("owner", "readwrite", "")]:
        auth(f"role grant {user} {access} --prefix redis/0/{prefix}")
        auth(f"user add {user} {user}")
        tokens[user] = json.loads(auth(f"token create {user}"))

    gateway = [annulus, "redis", *cluster.split()]
    check_listen_address(gateway, port)
    without_ca = [annulus, "redis", "--endpoints", f"127.0.0.1:{base}", "--listen", f"127.0.0.1:{port}"]
    result = attempt(*without_ca, timeout_s=TIMEOUT_S)
    assert result.returncode == 2 and "requires TLS" in result.stderr, result
    print("ok: a missing --ca is reported")
    tls = ssl.create_default_context(cafile=f"{CERTS}/ca.pem")
    options = f"--listen 127.0.0.1:{port} --tls-cert {CERTS}/node.pem --tls-key {CERTS}/node.key"
    serve("gateway", [*gateway, *options.split()], lambda: servers.answers(port, tls), cleanup)
    with Connection(port) as plain:
        reply = wire(plain.call("PING"))
        assert reply.startswith(b"-") and b"TLS" in reply, reply
        print("ok: a client without TLS gets the cause")

    app, reader, owner = (cleanup.enter_context(Connection(port, tls)) for _ in range(3))
    check_login(app, tokens["app"]["token"])
    for user, connection in [("reader", reader), ("owner", owner)]:
        expect(f"AUTH as {user}", b"+OK", connection.call("AUTH", tokens[user]["token"]))
    check_roles(app, reader, owner)
    check_partial_delete(app, owner)

    kvctl("quota set redis/0/pages: --keys 100 --evict")
    for connection, policy in [(owner, b"allkeys-lru"), (app, b"noeviction")]:
        info = wire(connection.call("INFO", "memory"))
        assert b"maxmemory_policy:" + policy in info, info
    print("ok: INFO shows a cache to the users of its keys, who need no other role")

    # kvctl returns once every node enforces the change.
    auth(f"token revoke {tokens['app']['id']}")
    expect("a revoked token on an open connection", b"-NOAUTH", app.call("GET", "app:k"))
    expect("AUTH with a revoked token", b"-WRONGPASS", app.call("AUTH", tokens["app"]["token"]))
    expect("AUTH with another token", b"+OK", app.call("AUTH", tokens["owner"]["token"]))
    expect("a read with that token", b"$4\r\nkept", app.call("GET", "other"))
    log = Path("gateway.log").read_text()
    assert not any(it["token"] in log for it in tokens.values()), "the gateway's log has a token"
