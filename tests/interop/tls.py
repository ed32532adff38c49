"""Checks TLS and authentication with certificates from openssl and with clients that share no code with Annulus.

Usage: python3 tests/interop/tls.py PATH_TO_ANNULUS

Needs openssl, curl, and the Python packages grpcio and grpcio-tools. Two nodes run on loopback ports in a temporary
directory. A failed check raises an exception and prints the nodes' logs.
"""

import base64
import json
import ssl
import subprocess
import time
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import grpc
from support import processes
from support.clients import generate_stubs, stubs
from support.network import HOST, reserve_ports
from support.nodes import HTTP, PEER, start_command
from support.script import program_argument, workspace
from support.waiting import wait_until

TIMEOUT_S = 30
attempt = partial(processes.attempt, timeout_s=2 * TIMEOUT_S)
run = partial(processes.run, timeout_s=2 * TIMEOUT_S)

# The openssl command that writes each key format, and the PEM label that it must produce.
KEY_FORMATS = {
    "pkcs1": ("genrsa -traditional 2048", "RSA PRIVATE KEY"),
    "sec1": ("ecparam -name prime256v1 -genkey", "EC PRIVATE KEY"),
    "pkcs8": ("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384", "PRIVATE KEY"),
}
CA = "basicConstraints=critical,CA:TRUE\nkeyUsage=critical,keyCertSign"
NODE = "extendedKeyUsage=serverAuth,clientAuth\nsubjectAltName=DNS:localhost,DNS:*.db.test,IP:127.0.0.1"
CLIENT = "extendedKeyUsage=clientAuth"


@dataclass(frozen=True)
class Node:
    client: str
    peer: str
    http: str


def openssl(line: str, stdin: bytes = b"") -> bytes:
    """Returns bytes, because a signature is not text."""
    args = ["openssl", *line.split()]
    result = subprocess.run(args, input=stdin, capture_output=True, timeout=2 * TIMEOUT_S, env=processes.ENVIRONMENT)
    assert result.returncode == 0, result
    return result.stdout


def expect(what: str, expected: str, actual: str) -> None:
    if expected not in actual:
        raise AssertionError(f"{what}: expected {expected!r} in {actual!r}")
    print(f"ok: {what}")


def issue(name: str, issuer: str, extensions: str, key: str = "sec1", subject: str = "", days: int = 1) -> None:
    """Writes NAME.key and NAME.pem. The certificate is self-signed if `issuer` is `name`."""
    command, label = KEY_FORMATS[key]
    pem = openssl(command)
    assert f"BEGIN {label}".encode() in pem, name
    Path(f"{name}.key").write_bytes(pem)
    Path("extensions").write_text(extensions)
    request = openssl(f"req -new -key {name}.key -subj /O=Example/CN={subject or name}")
    signer = f"-key {name}.key" if issuer == name else f"-CA {issuer}.pem -CAkey {issuer}.key"
    validity = f"-days {days}"
    # The releases of OpenSSL that take explicit dates refuse a negative number of days.
    if days < 0 and b"not_after" in openssl("list -options x509"):
        validity = "-not_before 20200101000000Z -not_after 20200102000000Z"
    chain = openssl(f"x509 -req {signer} {validity} {'-extfile extensions' if extensions else ''}", request)
    if issuer == "intermediate":
        chain += Path("intermediate.pem").read_bytes()
    Path(f"{name}.pem").write_bytes(chain)


def create_files() -> None:
    for root in ["nodes", "users", "unused", "foreign"]:
        issue(root, root, CA, "pkcs1")
    issue("intermediate", "nodes", CA, "pkcs8")
    issue("node1", "intermediate", NODE, "pkcs1")
    issue("node2", "nodes", NODE, "sec1")
    issue("admin", "users", CLIENT, "pkcs8")
    for key in KEY_FORMATS:
        issue(key, "users", CLIENT, key, subject="app")
    issue("stranger", "users", CLIENT)
    issue("lookalike", "users", NODE, subject="node1")
    issue("forged", "foreign", CLIENT, subject="app")
    issue("version1", "foreign", "", subject="admin")
    issue("expired", "users", CLIENT, subject="app", days=-1)
    issue("server-only", "users", "extendedKeyUsage=serverAuth", subject="app")
    Path("bundle.pem").write_bytes(Path("unused.pem").read_bytes() + Path("users.pem").read_bytes())

    Path("jwt.key").write_bytes(openssl("genrsa 2048"))
    modulus = bytes.fromhex(openssl("rsa -in jwt.key -noout -modulus").decode().split("=")[1])
    jwk = {"kty": "RSA", "kid": "1", "alg": "RS256", "use": "sig", "n": base64url(modulus), "e": "AQAB"}
    Path("jwks.json").write_text(json.dumps({"keys": [jwk]}))


def check_issuing(annulus: str) -> None:
    """Certificates of `annulus certs` must be valid for openssl, however their CA is named and signs."""
    for number, (subject, key, strings, parent) in enumerate(
        [
            ("/DC=net/DC=example/CN=CA", "rsa:2048", "utf8only", ""),
            ("/OU=a/OU=b/O=Example+CN=CA", "ed25519", "nombstr", ""),
            ("/O=Müller/CN=CA", "ec -pkeyopt ec_paramgen_curve:P-384", "default", ""),
            ("/O=Müller/CN=CA", "ec -pkeyopt ec_paramgen_curve:P-256", "pkix", ""),
            ("/DC=net/DC=example/CN=Issuing", "rsa:2048", "utf8only", "own0"),
        ]
    ):
        own = f"own{number}"
        Path(own).mkdir()
        Path("request.conf").write_text(f"[req]\nstring_mask={strings}\ndistinguished_name=name\n[name]")
        signer = f"-CA {parent}/ca.pem -CAkey {parent}/ca.key" if parent else ""
        openssl(
            f"req -x509 -config request.conf -utf8 -multivalue-rdn -subj {subject} -newkey {key} -nodes {signer} "
            f"-keyout {own}/ca.key -out {own}/ca.pem -addext {' -addext '.join(CA.split())}"
        )
        for kind, purpose in [("node", "sslserver"), ("client", "sslclient")]:
            run(annulus, "certs", kind, kind, "--dir", own, "--days", "3650")
            file = f"{own}/{kind}.pem"
            verdict = openssl(f"verify -purpose {purpose} -CAfile {parent or own}/ca.pem -untrusted {file} {file}")
            expect(f"a {kind} certificate of {subject}", "OK", verdict.decode())
    run(annulus, "certs", "dev", "--dir", "dev")
    for file in ["own0/node.pem", "dev/node.pem"]:
        dates = openssl(f"x509 -in {file} -noout -dates").decode().splitlines()
        first, last = (ssl.cert_time_to_seconds(line.split("=")[1]) for line in dates)
        assert last - first + 1 == 825 * 86400, dates


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def jwt(changes: dict[str, object], algorithm: str = "RS256", key: str = "jwt.key") -> str:
    claims = {"iss": "idp", "aud": "annulus", "sub": "ada", "exp": int(time.time()) + 3600} | changes
    header = {"alg": algorithm, "typ": "JWT", "kid": "1"}
    text = ".".join(base64url(json.dumps(part).encode()) for part in [header, claims])
    option = {"RS256": f"-sign {key}", "HS256": "-hmac secret"}.get(algorithm)
    return f"{text}.{base64url(openssl(f'dgst -sha256 -binary {option}', text.encode())) if option else ''}"


def start(annulus: str, cleanup: ExitStack) -> list[Node]:
    ports = [reserve_ports(cleanup) for _ in range(2)]
    join = [port + PEER for port in ports]
    for number, port in enumerate(ports, 1):
        flags = (
            f"--tls-cert node{number}.pem --tls-key node{number}.key --tls-ca bundle.pem --tls-peer-ca nodes.pem "
            "--jwks-file jwks.json --jwt-issuer idp --jwt-audience annulus"
        )
        processes.spawn(f"node{number}", start_command(annulus, number, f"data{number}", port, join, flags), cleanup)
    return [Node(f"{HOST}:{port}", f"{HOST}:{port + PEER}", f"{HOST}:{port + HTTP}") for port in ports]


def identity(name: str, dashes: str = "--") -> list[str]:
    return [f"{dashes}cert", f"{name}.pem", f"{dashes}key", f"{name}.key"] if name else []


def curl(url: str, *options: str) -> str:
    """Returns the body, the HTTP status and any error."""
    result = attempt("curl", "-qsS", "--cacert", "nodes.pem", "-w", " status %{http_code} ", *options, url)
    return result.stdout + result.stderr


def check_s_client(node: Node) -> None:
    def handshake(address: str, name: str, *options: str) -> str:
        verify = ["-CAfile", "nodes.pem", "-verify_return_error", "-verify_hostname", "localhost"]
        command = ["openssl", "s_client", "-connect", address, *verify, *identity(name, "-"), *options]
        # The server closes the connection after this invalid request, which ends the command.
        result = attempt(*command, "-ign_eof", stdin="this is neither HTTP/1 nor HTTP/2\r\n\r\n")
        return result.stdout + result.stderr

    for version in ["-tls1_2", "-tls1_3"]:
        accepted = [(node.client, "", "h2"), (node.peer, "node2", "h2"), (node.http, "", "http/1.1")]
        for address, name, protocol in accepted:
            output = handshake(address, name, version, "-alpn", protocol)
            expect(f"s_client {version} verifies {address}", "Verification: OK", output)
            expect(f"s_client {version} negotiates {protocol}", f"ALPN protocol: {protocol}", output)
            assert "SSL alert number" not in output, output
            assert ("Acceptable client certificate CA names" in output) == (address == node.http), output
        for address, name, alert in [
            (node.client, "forged", "unknown ca"),
            (node.client, "expired", "certificate expired"),
            (node.client, "server-only", "unsupported certificate"),
            (node.peer, "admin", "access denied"),
            (node.peer, "lookalike", "access denied"),
            (node.peer, "", "certificate required"),
        ]:
            what = f"s_client {version} with {name or 'no'} certificate is refused"
            expect(what, f"alert {alert}", handshake(address, name, version))


def check_curl(node: Node, token: str) -> None:
    metrics = f"https://{node.http}/metrics"
    port = node.http.split(":")[1]

    def named(host: str) -> str:
        return curl(f"https://{host}:{port}/healthz", "--resolve", f"{host}:{port}:127.0.0.1")

    expect("health needs no credential", "status 200", curl(f"https://{node.http}/healthz"))
    expect("a wildcard name is valid", "status 200", named("one.db.test"))
    expect("another name is not", "curl: (60)", named("db.test"))
    expect("plain HTTP gets the cause", "requires TLS", curl(f"http://{node.http}/healthz"))
    expect("metrics with a certificate", "status 200", curl(metrics, *identity("admin")))
    expect("metrics with a token", "status 200", curl(metrics, "-H", f"Authorization: Bearer {token}"))
    expect("metrics without a credential", "status 401", curl(metrics))
    expect("metrics without the role", "status 403", curl(metrics, *identity("sec1")))
    expect("metrics with a forged certificate", "status 401", curl(metrics, *identity("forged")))
    expect("metrics with an expired certificate", "status 401", curl(metrics, *identity("expired")))
    for version in ["1.2", "1.3"]:
        for name in ["forged", "version1"]:
            page = curl(f"https://{node.http}/", "--tls-max", version, *identity(name))
            expect(f"the console over TLS {version} with the {name} certificate", "status 200", page[-100:])


def put(address: str, name: str = "", token: str = "", key: bytes = b"app/k", ca: str = "nodes") -> str:
    """Writes and reads a key with stock stubs, in plain text if `ca` is empty. Returns the status and its message."""
    messages = stubs("kv_pb2")
    options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
    if ca:
        pair = [Path(f"{name}.{extension}").read_bytes() for extension in ["key", "pem"] if name]
        credentials = grpc.ssl_channel_credentials(Path(f"{ca}.pem").read_bytes(), *pair)
        channel = grpc.secure_channel(address, credentials, options)
    else:
        channel = grpc.insecure_channel(address, options)
    call = {"timeout": TIMEOUT_S, "metadata": [("authorization", f"Bearer {token}")] if token else []}
    with channel:
        kv = stubs("kv_pb2_grpc").KvStub(channel)
        try:
            kv.Put(messages.PutRequest(key=key, value=b"v"), **call)
            assert kv.Get(messages.GetRequest(key=key), **call).value == b"v"
        except grpc.RpcError as error:
            return f"{error.code().name}: {error.details()}"
    return "SUCCEEDED"


def check_stubs(node: Node, token: str, revoked: str) -> None:
    address = node.client
    for name in KEY_FORMATS:
        expect(f"stub with a {name} key", "SUCCEEDED", put(address, name))
    expect("stub with an API token", "SUCCEEDED", put(address, token=token))
    expect("stub with a JWT", "SUCCEEDED", put(address, token=jwt({})))
    expect("stub in plain text", "requires TLS", put(address, ca=""))
    expect("stub that trusts another CA", "UNAVAILABLE", put(address, "sec1", ca="foreign"))
    for name in ["forged", "expired", "server-only"]:
        expect(f"stub with the {name} certificate", "UNAVAILABLE", put(address, name))
    expect("stub at the peer port", "UNAVAILABLE", put(node.peer, "admin"))
    expect("stub without a credential", "UNAUTHENTICATED", put(address))
    expect("stub of a user without roles", "PERMISSION_DENIED", put(address, "stranger"))
    expect("stub with a node's name from the client CA", "PERMISSION_DENIED", put(address, "lookalike"))
    expect("stub outside its prefix", "PERMISSION_DENIED", put(address, token=token, key=b"other"))
    for what, wrong in {
        "a malformed token": "garbage",
        "an altered token": token[:-4] + ("aaaa" if not token.endswith("aaaa") else "bbbb"),
        "a revoked token": revoked,
        "an expired JWT": jwt({"exp": int(time.time()) - 3600}),
        "a JWT that is not valid yet": jwt({"nbf": int(time.time()) + 1800}),
        "a JWT of another issuer": jwt({"iss": "other"}),
        "a JWT for another audience": jwt({"aud": "other"}),
        "a JWT signed with another key": jwt({}, key="foreign.key"),
        "a JWT with a symmetric algorithm": jwt({}, "HS256"),
        "an unsigned JWT": jwt({}, "none"),
    }.items():
        expect(f"stub with {what}", "UNAUTHENTICATED", put(address, token=wrong))


def check(annulus: str, nodes: list[Node]) -> None:
    admin = ["--endpoints", nodes[0].client, "--ca", "nodes.pem", *identity("admin")]

    def auth(line: str) -> str:
        return run(annulus, "kvctl", *admin, "auth", *line.split(), "--yes")

    run(annulus, "init", "--shards", "4", *admin)
    wait_until(
        "ready nodes", lambda: all("status 200" in curl(f"https://{node.http}/readyz") for node in nodes), TIMEOUT_S
    )
    auth("role grant app readwrite --prefix app/")
    for user in ["admin admin", "app app", "jwt:ada app", "robot app monitor"]:
        auth(f"user add {user}")
    token, revoked = (json.loads(auth("token create robot")) for _ in range(2))
    auth(f"token revoke {revoked['id']}")
    auth("enable")
    for node in nodes:
        check_s_client(node)
        check_curl(node, token["token"])
        check_stubs(node, token["token"], revoked["token"])
    for log in Path().glob("node*.log"):
        assert token["token"] not in log.read_text(), f"{log} has a token"


def main() -> None:
    annulus = program_argument(__doc__)
    generate_stubs(2 * TIMEOUT_S)
    with workspace() as cleanup:
        check_issuing(annulus)
        create_files()
        check(annulus, start(annulus, cleanup))
    print("all checks passed")


if __name__ == "__main__":
    main()
