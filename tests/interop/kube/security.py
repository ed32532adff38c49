"""Checks TLS and access control, and the backup job, Redis gateways and autoscaler of a release that has both."""

import argparse
import json
import socket
import ssl

from kube import certificates, release
from kube.certificates import CERTS, DOMAIN, REDIS_HOST
from kube.cluster import volume_of
from kube.commands import KUBECTL, TIMEOUT_S, create, expect, expect_text, get, run, wait_until
from kube.scaling import check_autoscaler


def serves_current_certificate(ordinal: int) -> bool:
    context = ssl.create_default_context(cafile=CERTS / "ca.pem")
    with (
        socket.create_connection((release.pod(ordinal)["status"]["podIP"], 7402), TIMEOUT_S) as tcp,
        context.wrap_socket(tcp, server_hostname=f"annulus-{ordinal}.{DOMAIN}") as tls,
    ):
        return tls.getpeercert(True) == ssl.PEM_cert_to_DER_cert((CERTS / "node.pem").read_text())


def redis(*commands: str, tls: bool) -> list[str]:
    """Sends inline commands to the gateways' Service. Returns the first word of each reply, which must be one line."""
    wait_until("both gateways are ready", lambda: list(map(release.is_ready, release.pods("redis"))) == [True, True])
    address = (get("service/annulus-redis")["spec"]["clusterIP"], 6379)
    wait_until(
        "the Service has a gateway", lambda: socket.create_connection(address, 5).close() is None, ignoring=OSError
    )
    stream = socket.create_connection(address, TIMEOUT_S)
    if tls:
        context = ssl.create_default_context(cafile=CERTS / "ca.pem")
        stream = context.wrap_socket(stream, server_hostname=REDIS_HOST)
    with stream, stream.makefile() as replies:
        stream.sendall("".join(f"{command}\r\n" for command in commands).encode())
        return [replies.readline().split()[0] for _ in commands]


def check_turning_tls_on(options: argparse.Namespace) -> None:
    certificates.issue_all(options.annulus)
    release.install("", *release.WAIT, chart=release.with_early_values())
    release.store_sample()
    # The drain job runs before the new account exists.
    release.upgrade("redis.enabled=true,serviceAccount.create=true,podLabels.cost=7")
    release.expect_nodes("plain text", [1, 2, 3], [])
    for mode in ("accept", "dial", "require"):
        release.upgrade(f"tls.enabled=true,tls.mode={mode}")
        release.expect_nodes(f"rolling update to {mode}", [1, 2, 3], [])
        expect(f"a gateway writes in mode {mode}", ["+OK"], redis(f"SET mode {mode}", tls=mode == "require"))

    expect("init.auth fails an upgrade of an open cluster", 1, release.try_upgrade("init.auth=true").returncode)
    expect_text("its hook names the remedy", "kvctl auth enable", release.log("check-auth"))
    expect("the cluster is unchanged", 200, release.fetch(release.pod(0), "/metrics")[0])
    for line in ("auth user add admin admin --yes", "auth enable --yes"):
        release.kvctl(line)
    expect("the upgrade passes once access control is on", 0, release.try_upgrade("init.auth=true").returncode)


def check_backup(annulus: str) -> None:
    run(*KUBECTL, "create", "job", "annulus-backup-now", "--from=cronjob/annulus-backup")
    run(*KUBECTL, "wait", "--for=condition=complete", "job/annulus-backup-now", f"--timeout={TIMEOUT_S}s")
    verified = run(annulus, "kvctl", "backup", "verify", volume_of("backups"))
    expect("the backup job stores a valid backup", 1, json.loads(verified)["keys"])


def check_expiry(annulus: str) -> None:
    certificates.issue_expiring_certificate(45)
    wait_until("all pods are unready", lambda: not release.ready_pods())
    status, reason = release.fetch(release.pod(0), "/readyz")
    expect("an expired certificate makes a pod unready", (503, True), (status, "expired" in reason))
    expect("it does not fail the liveness probe", 200, release.fetch(release.pod(0), "/healthz")[0])
    certificates.issue_node_certificate(annulus)
    wait_until("all pods are ready", lambda: release.ready_pods() == [0, 1, 2])
    expect("the certificate is renewed", True, all(map(serves_current_certificate, range(3))))
    release.expect_nodes("renewal after the expiry", [1, 2, 3], [])


def check_gateways() -> None:
    release.upgrade("redis.enabled=true")
    token = release.kvctl("auth token create admin --yes")["token"]
    replies = redis("SET a 1", f"AUTH {token}", "SET a 1", tls=True)
    expect("a gateway needs a token, and passes it on", ["-NOAUTH", "+OK", "+OK"], replies)
    first, second = release.pods("redis")
    expect_text("it serves metrics", "annulus_redis_ready 1", release.fetch(first, "/metrics")[1])
    expect("one gateway can be evicted", "", release.evict(first["metadata"]["name"]))
    expect_text("the last one cannot", "disruption budget", release.evict(second["metadata"]["name"]))


def check_secured_release(options: argparse.Namespace) -> None:
    certificates.issue_all(options.annulus)
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    create("PersistentVolumeClaim", {"name": "backups"}, spec=claim)
    values = "tls.enabled=true,init.auth=true,networkPolicy.enabled=true,readinessNeedsLeader=true"
    release.install(f"{values},backup.enabled=true,backup.claim=backups,backup.schedule=0 0 29 2 *", *release.WAIT)
    expect("a new cluster refuses anonymous callers", 401, release.fetch(release.pod(0), "/metrics")[0])
    release.store_sample()
    release.expect_nodes("TLS and access control", [1, 2, 3], [])
    before = release.processes(0, 1, 2)
    check_backup(options.annulus)
    check_expiry(options.annulus)
    check_gateways()
    expect("neither a renewal nor adding gateways restarts a node", before, release.processes(0, 1, 2))
    check_autoscaler()
