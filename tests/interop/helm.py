"""Checks the Helm chart: lint, validation by a real API server, and the life of two releases.

Usage: python3 tests/interop/helm.py PATH_TO_ANNULUS

Needs root on Linux and the programs in TOOLS, with Kubernetes 1.33 or later. Helm talks to a real control plane on
loopback, and podman runs the pods. A failed check raises an exception and prints the end of each log.
"""

import json
import os
import re
import shutil
import signal
import socket
import ssl
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from kube.control_plane import TIMEOUT_S, ControlPlane, attempt, run, wait_until
from kube.kubelet import Kubelet

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
CHART = DEPLOY / "helm/annulus"
TOOLS = "helm kubectl kube-apiserver kube-controller-manager kube-scheduler etcd podman openssl ldd strip"
NAMESPACE = "db"
DOMAIN = f"annulus-peers.{NAMESPACE}.svc.cluster.local"
HELM = ("helm", f"--namespace={NAMESPACE}")
KUBECTL = ("kubectl", f"--namespace={NAMESPACE}")
WAIT = ("--wait", f"--timeout={TIMEOUT_S}s")
# Small, slow-ticking nodes, so that five of them and the control plane fit on a busy machine.
SMALL = (
    "memory=64MiB,init.shards=16,readinessDelaySeconds=0,settings.timing.heartbeat=500ms,"
    "settings.timing.election-min=2s,settings.timing.lease=3s,settings.timing.ping=500ms"
)
STARTED = time.monotonic()

VALID = {
    "default": "",
    "TLS": "tls.enabled=true,spread.zones=DoNotSchedule,storage.className=fast,settings.wal.budget=1GiB",
    "backup to a volume": "backup.enabled=true,backup.claim=backups,backup.incremental=true,"
    "backup.compress=true,backup.encryptTo={age1a,age1b},backup.keep=7,backup.keepWithin=30d",
    "backup to S3": "tls.enabled=true,backup.enabled=true,backup.s3.url=s3://b/p,backup.s3.secret=s,"
    "backup.s3.serviceAccount=a,backup.s3.caConfigMap=c",
}
INVALID = {
    "replica=5": "replica",
    "replicas=0": "replicas",
    "init.shards=100": "shards",
    "memory=1Gi": "memory",
    "memory=32MiB": "at least 64MiB",
    "settings.node-id=1": "the chart controls",
    "backup.keepWithin=30": "keepWithin",
    "backup.enabled=true": "exactly one",
    "backup.enabled=true,backup.s3.url=s3://b/p": "credentials are missing",
}


def expect(what: str, expected: object, actual: object) -> None:
    if expected != actual:
        raise AssertionError(f"{what}: expected {expected!r}, got {actual!r}")
    print(f"ok ({time.monotonic() - STARTED:.0f} s): {what}", flush=True)


def check_manifests() -> None:
    for name, values in VALID.items():
        run("helm", "lint", "--strict", CHART, f"--set={values}")
        manifests = run(*HELM, "template", "a" * 37, CHART, f"--set={values}")
        flags = ("--dry-run=server", "--validate=strict", "--filename=-")
        result = attempt(*KUBECTL, "create", *flags, stdin=manifests)
        expect(f"{name}: valid, without Pod Security warnings", (0, ""), (result.returncode, result.stderr))
    for values, message in INVALID.items():
        expect(f"{values} is refused", True, message in attempt("helm", "template", CHART, f"--set={values}").stderr)


def build_image(stack: ExitStack, annulus: Path, work: Path) -> str:
    """Builds deploy/Containerfile, and adds the system libraries that a development build needs."""
    context, image = work / "image", f"localhost/{work.name}"
    (context / "data").mkdir(parents=True)
    run("strip", "-o", context / "annulus", annulus)
    (context / "ca-certificates.crt").touch()
    (context / "root/etc").mkdir(parents=True)
    (context / "root/etc/nsswitch.conf").write_text("hosts: files\n")
    for library in re.findall(r"/(\S+) \(0x", attempt("ldd", annulus).stdout):
        (context / "root" / library).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(f"/{library}", context / "root" / library)
    (context / "Containerfile").write_text((DEPLOY / "Containerfile").read_text() + "COPY root /\n")
    run("podman", "build", "--layers=false", f"--tag={image}:test", context)
    stack.callback(run, "podman", "rmi", "--force", f"{image}:test")
    return image


def add_machines(api: ControlPlane) -> None:
    for name in ("a1", "a2", "b1", "b2", "c1", "c2"):
        labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": name[0]}
        status = {"allocatable": {"cpu": "8", "memory": "32Gi", "pods": "100"}}
        api.call("nodes", "POST", {"metadata": {"name": name, "labels": labels}, "status": status})


class Release:
    def __init__(self, kubelet: Kubelet, annulus: Path, image: str) -> None:
        self.kubelet, self.annulus, self.certs = kubelet, annulus, kubelet.work / "certs"
        self.values = f"image.repository={image},image.tag=test,{SMALL}"

    def install(self, values: str, *flags: str) -> None:
        run(*HELM, "install", "annulus", CHART, f"--set={self.values},{values}", *flags)

    def upgrade(self, values: str) -> None:
        run(*HELM, "upgrade", "annulus", CHART, "--reuse-values", f"--set={values}", *WAIT)

    def uninstall(self) -> None:
        run(*HELM, "uninstall", "annulus", *WAIT)
        run(*KUBECTL, "delete", "pvc", "--all")

    def pod(self, ordinal: int) -> Any:
        return self.kubelet.call(f"pods/annulus-{ordinal}")

    def kvctl(self, line: str) -> Any:
        """Like `kubectl exec annulus-0 -- /annulus kvctl LINE`."""
        container = self.kubelet.container(self.pod(0))
        return json.loads(run("podman", "exec", container, "/annulus", "kvctl", "--timeout=30s", *line.split()))

    def nodes(self) -> dict[int, str]:
        return {node["id"]: node["state"] for node in self.kvctl("nodes")}

    def log(self, prefix: str) -> str:
        return "".join(path.read_text() for path in self.kubelet.work.glob(f"pod-annulus-{prefix}*.log"))

    def expect_nodes(self, what: str, up: list[int], removed: list[int]) -> None:
        expected = dict.fromkeys(up, "up") | dict.fromkeys(removed, "removed")
        wait_until(f"the nodes are {expected}", lambda: self.nodes() == expected)
        expect(f"{what}: nodes {up} are balanced", True, self.kvctl("moves --wait")["balanced"])
        wait_until("the cluster is healthy", lambda: self.kvctl("status")["verdict"] == "healthy")
        expect(f"{what}: the data is intact", "Ada", self.kvctl("get user:1")["value"])

    def issue(self, name: str, *arguments: str) -> None:
        """Issues a certificate, and stores it in a Secret as cert-manager does."""
        run(self.annulus, "certs", *arguments, f"--dir={self.certs}", "--force")
        files = {"tls.crt": f"{name}.pem", "tls.key": f"{name}.key", "ca.crt": "ca.pem"}
        sources = [f"--from-file={key}={self.certs / file}" for key, file in files.items()]
        create = ("create", "secret", "generic", f"annulus-{name}-tls", "--dry-run=client", "--output=json")
        run(*KUBECTL, "apply", "--filename=-", stdin=run(*KUBECTL, *create, *sources))

    def issue_node_certificate(self) -> None:
        self.issue("node", "node", f"*.{DOMAIN}", f"annulus.{NAMESPACE}.svc.cluster.local", "--name=node")

    def serves_current_certificate(self, ordinal: int) -> bool:
        context = ssl.create_default_context(cafile=self.certs / "ca.pem")
        with (
            socket.create_connection((self.pod(ordinal)["status"]["podIP"], 7402), TIMEOUT_S) as tcp,
            context.wrap_socket(tcp, server_hostname=f"annulus-{ordinal}.{DOMAIN}") as tls,
        ):
            return tls.getpeercert(True) == ssl.PEM_cert_to_DER_cert((self.certs / "node.pem").read_text())


def check_plain_release(release: Release) -> None:
    release.install("settings.log-format=xml")
    wait_until("a node rejects its settings", lambda: "log-format" in release.log("0"))
    release.upgrade("settings.log-format=text")
    expect("hooks let an upgrade repair a broken installation", True, "skipped" in release.log("drain"))
    release.kvctl("put user:1 Ada")
    release.expect_nodes("plain text", [1, 2, 3], [])
    for mode in ("accept", "dial", "require"):
        release.upgrade(f"tls.enabled=true,tls.mode={mode}")
        release.expect_nodes(f"rolling update to {mode}", [1, 2, 3], [])


def check_backup(release: Release) -> None:
    run(*KUBECTL, "create", "job", "annulus-backup-now", "--from=cronjob/annulus-backup")
    run(*KUBECTL, "wait", "--for=condition=complete", "job/annulus-backup-now", f"--timeout={TIMEOUT_S}s")
    volume = release.kubelet.call("persistentvolumeclaims/backups")["spec"]["volumeName"]
    verified = run(release.annulus, "kvctl", "backup", "verify", release.kubelet.work / "volumes" / volume)
    expect("the backup job stores a valid backup", 1, json.loads(verified)["keys"])


def check_scaling(release: Release) -> None:
    def first_pods() -> list[object]:
        pods = [release.pod(ordinal) for ordinal in range(3)]
        return [(pod["metadata"]["uid"], pod["status"]["containerStatuses"][0]["restartCount"]) for pod in pods]

    before = first_pods()
    release.issue_node_certificate()
    wait_until("the certificate is renewed", lambda: all(map(release.serves_current_certificate, range(3))))

    release.upgrade("replicas=3")
    expect("the drain hook waits for replicas to move", True, "node 5 is draining" in release.log("drain"))
    release.expect_nodes("scale-down", [1, 2, 3], [4, 5])

    refused = attempt(*HELM, "upgrade", "annulus", CHART, "--reuse-values", "--set=replicas=2", *WAIT)
    expect("two nodes are refused", (1, True), (refused.returncode, "keep at least 3" in release.log("drain")))
    release.expect_nodes("refused scale-down", [1, 2, 3], [4, 5])

    run(*KUBECTL, "delete", "pvc", "data-annulus-4")
    release.upgrade("replicas=5")
    release.expect_nodes("scale-up on an old and a new volume", [1, 2, 3, 1004, 1005], [4, 5])
    run(*HELM, "rollback", "annulus", "2", *WAIT)
    release.expect_nodes("rollback to three nodes", [1, 2, 3], [4, 5, 1004, 1005])
    expect("neither renewal nor scaling restarts a pod", before, first_pods())


def check_eviction(release: Release) -> None:
    def evict(ordinal: int) -> str:
        path = f"/api/v1/namespaces/{NAMESPACE}/pods/annulus-{ordinal}/eviction"
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": f"annulus-{ordinal}"}}
        return attempt("kubectl", "create", f"--raw={path}", "--filename=-", stdin=json.dumps(body)).stderr

    evicted = release.pod(1)["metadata"]["uid"]
    expect("one pod can be evicted", "", evict(1))
    expect("a second one cannot", True, "disruption budget" in evict(2))
    wait_until("the pod is gone", lambda: evicted not in release.kubelet.pods)
    release.expect_nodes("eviction", [1, 2, 3], [4, 5, 1004, 1005])


def check_tls_release(release: Release) -> None:
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    release.kubelet.call("persistentvolumeclaims", "POST", {"metadata": {"name": "backups"}, "spec": claim})
    values = "replicas=5,tls.enabled=true,spread.zones=DoNotSchedule,backup.enabled=true,backup.claim=backups"
    release.install(f"{values},backup.schedule=0 0 29 2 *", *WAIT)
    for line in ("auth user add admin admin --yes", "auth enable --yes", "put user:1 Ada"):
        release.kvctl(line)
    release.expect_nodes("TLS and access control", [1, 2, 3, 4, 5], [])
    zones = [release.pod(ordinal)["spec"]["nodeName"][0] for ordinal in range(5)]
    expect("pods spread over the zones", {"a", "b", "c"}, set(zones))
    expect("nodes know their zones", zones, [node["zone"] for node in release.kvctl("nodes")])
    check_backup(release)
    check_scaling(release)
    check_eviction(release)


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    if missing := [tool for tool in TOOLS.split() if not shutil.which(tool)]:
        sys.exit(f"not on PATH: {', '.join(missing)}")
    if os.geteuid() != 0:
        sys.exit("run this as root: it connects to the pods' addresses and sets the owners of their volumes")
    # Cleans up after SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        # The image, the network and the containers are named after this directory.
        work = Path(stack.enter_context(tempfile.TemporaryDirectory())) / f"annulus-helm-{os.getpid()}"
        try:
            image = build_image(stack, Path(sys.argv[1]), work)
            api = ControlPlane(stack, work)
            labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
            api.call("namespaces", "POST", {"metadata": {"name": NAMESPACE, "labels": labels}})
            check_manifests()
            add_machines(api)
            release = Release(Kubelet(stack, api, NAMESPACE, work), work / "image/annulus", image)
            run(release.annulus, "certs", "ca", f"--dir={release.certs}")
            release.issue_node_certificate()
            release.issue("admin", "client", "admin")
            check_tls_release(release)
            release.uninstall()
            check_plain_release(release)
        except BaseException:
            for log in sorted(work.glob("*.log")):
                print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n", file=sys.stderr)
            raise


if __name__ == "__main__":
    main()
