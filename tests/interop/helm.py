"""Checks the Helm chart: lint, validation by a real API server, and the life of two releases.

Usage: python3 tests/interop/helm.py PATH_TO_ANNULUS
       python3 tests/interop/helm.py --values-only    (needs only helm)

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
import urllib.error
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from kube.control_plane import TIMEOUT_S, ControlPlane, attempt, run, wait_until
from kube.kubelet import Kubelet
from kube.manifests import CHART, DEPLOY, HELM, KUBECTL, NAMESPACE, check_manifests, expect
from kube.values import check_values
from support.script import require

TOOLS = "helm kubectl kube-apiserver kube-controller-manager kube-scheduler etcd podman openssl ldd strip"
DOMAIN = f"annulus-peers.{NAMESPACE}.svc.cluster.local"
NODE_HOSTS = (f"*.{DOMAIN}", f"annulus.{NAMESPACE}.svc.cluster.local")
REDIS_HOST = f"annulus-redis.{NAMESPACE}.svc.cluster.local"
WAIT = ("--wait", f"--timeout={TIMEOUT_S}s")
# Small, slow-ticking nodes, so that five of them and the control plane fit on a busy machine.
SMALL = (
    "memory=64MiB,init.shards=16,readinessDelaySeconds=0,settings.timing.heartbeat=500ms,"
    "settings.timing.election-min=2s,settings.timing.lease=3s,settings.timing.ping=500ms"
)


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


def with_released_values(work: Path) -> Path:
    """A copy of the chart whose defaults lack all values that were added since the last release."""
    chart = shutil.copytree(CHART, work / "released-chart")
    shutil.copy(Path(__file__).parent / "kube/values-0.1.3.yaml", chart / "values.yaml")
    return chart


def add_machines(api: ControlPlane) -> None:
    for name in ("a1", "a2", "b1", "b2", "c1", "c2"):
        labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": name[0]}
        status = {"allocatable": {"cpu": "8", "memory": "32Gi", "pods": "100"}}
        api.call("nodes", "POST", {"metadata": {"name": name, "labels": labels}, "status": status})


class Release:
    def __init__(self, kubelet: Kubelet, annulus: Path, image: str) -> None:
        self.kubelet, self.annulus, self.certs = kubelet, annulus, kubelet.work / "certs"
        self.values = f"image.repository={image},image.tag=test,{SMALL}"

    def install(self, values: str, *flags: str, chart: Path = CHART) -> None:
        run(*HELM, "install", "annulus", chart, f"--set={self.values},{values}", *flags)

    def upgrade(self, values: str) -> None:
        run(*HELM, "upgrade", "annulus", CHART, "--reuse-values", f"--set={values}", *WAIT)

    def try_upgrade(self, values: str, *flags: str) -> int:
        return attempt(*HELM, "upgrade", "annulus", CHART, "--reuse-values", f"--set={values}", *flags).returncode

    def revision(self) -> str:
        return str(json.loads(run(*HELM, "history", "annulus", "--output=json"))[-1]["revision"])

    def uninstall(self) -> None:
        run(*HELM, "uninstall", "annulus", *WAIT)
        run(*KUBECTL, "delete", "pvc", "--all")

    def pod(self, ordinal: int) -> Any:
        return self.kubelet.call(f"pods/annulus-{ordinal}")

    def pods(self, component: str) -> list[Any]:
        return list(self.kubelet.call(f"pods?labelSelector=app.kubernetes.io/component%3D{component}")["items"])

    def ready_pods(self) -> int:
        return sum(it["ready"] for pod in self.pods("node") for it in pod["status"].get("containerStatuses", []))

    def processes(self, count: int) -> list[object]:
        """Identifies the running containers of the first pods."""
        pods = [self.pod(ordinal) for ordinal in range(count)]
        return [(pod["metadata"]["uid"], pod["status"]["containerStatuses"][0]["restartCount"]) for pod in pods]

    def get(self, ordinal: int, path: str) -> tuple[int, str]:
        """The status and body of an HTTPS request without credentials. The status is 0 if the pod does not answer."""
        try:
            address = self.pod(ordinal)["status"]["podIP"]
            with self.kubelet.prober.open(f"https://{address}:7402{path}", timeout=5) as reply:
                return reply.status, reply.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()
        except (KeyError, OSError):
            return 0, ""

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
        run(self.annulus, "certs", *arguments, f"--dir={self.certs}", "--force")
        self.store(name)

    def store(self, name: str) -> None:
        """Stores a certificate in a Secret, as cert-manager does."""
        files = {"tls.crt": f"{name}.pem", "tls.key": f"{name}.key", "ca.crt": "ca.pem"}
        sources = [f"--from-file={key}={self.certs / file}" for key, file in files.items()]
        create = ("create", "secret", "generic", f"annulus-{name}-tls", "--dry-run=client", "--output=json")
        run(*KUBECTL, "apply", "--filename=-", stdin=run(*KUBECTL, *create, *sources))

    def issue_node_certificate(self) -> None:
        self.issue("node", "node", *NODE_HOSTS, "--name=node")

    def issue_expiring_certificate(self, seconds: int) -> None:
        """Uses `openssl ca`, because other commands count in days."""
        certs = self.certs
        (certs / "index").touch()
        settings = f"database={certs}/index\nnew_certs_dir={certs}\nrand_serial=yes\ncopy_extensions=copy\npolicy=any"
        (certs / "ca.conf").write_text(f"[ca]\ndefault_ca=own\n[own]\n{settings}\n[any]\ncommonName=supplied\n")
        names = "subjectAltName=" + ",".join(f"DNS:{host}" for host in NODE_HOSTS)
        request = run("openssl", "req", "-new", "-key", certs / "node.key", "-subj", "/CN=node", "-addext", names)
        (certs / "node.csr").write_text(request)
        end = time.strftime("%y%m%d%H%M%SZ", time.gmtime(time.time() + seconds))
        files = {"config": "ca.conf", "cert": "ca.pem", "keyfile": "ca.key", "in": "node.csr", "out": "node.pem"}
        flags = [f"-{flag}={certs / file}" for flag, file in files.items()]
        run("openssl", "ca", "-batch", "-notext", "-md=sha256", f"-enddate={end}", *flags)
        self.store("node")

    def serves_current_certificate(self, ordinal: int) -> bool:
        context = ssl.create_default_context(cafile=self.certs / "ca.pem")
        with (
            socket.create_connection((self.pod(ordinal)["status"]["podIP"], 7402), TIMEOUT_S) as tcp,
            context.wrap_socket(tcp, server_hostname=f"annulus-{ordinal}.{DOMAIN}") as tls,
        ):
            return tls.getpeercert(True) == ssl.PEM_cert_to_DER_cert((self.certs / "node.pem").read_text())

    def redis(self, tls: bool, *commands: str) -> list[str]:
        """Sends inline commands to a gateway. Returns the first word of each reply, which must have one line."""
        wait_until("replaced gateways are gone", lambda: len(self.pods("redis")) == 2)
        stream = socket.create_connection((self.pods("redis")[0]["status"]["podIP"], 6379), TIMEOUT_S)
        if tls:
            context = ssl.create_default_context(cafile=self.certs / "ca.pem")
            stream = context.wrap_socket(stream, server_hostname=REDIS_HOST)
        with stream, stream.makefile() as replies:
            stream.sendall("".join(f"{command}\r\n" for command in commands).encode())
            return [replies.readline().split()[0] for _ in commands]


def check_plain_release(release: Release, released_chart: Path) -> None:
    release.install("settings.log-format=xml", chart=released_chart)
    wait_until("a node rejects its settings", lambda: "log-format" in release.log("0"))
    # The drain job runs before the new account exists.
    release.upgrade("settings.log-format=text,redis.enabled=true,serviceAccount.create=true,podLabels.cost=7")
    expect("hooks let an upgrade repair a broken installation", True, "skipped" in release.log("drain"))
    release.kvctl("put user:1 Ada")
    renaming = attempt(*HELM, "upgrade", "annulus", CHART, "--reuse-values", "--set=fullnameOverride=other")
    expect("an upgrade cannot rename the cluster", True, "set fullnameOverride=annulus" in renaming.stderr)
    release.expect_nodes("plain text", [1, 2, 3], [])
    for mode in ("accept", "dial", "require"):
        release.upgrade(f"tls.enabled=true,tls.mode={mode}")
        release.expect_nodes(f"rolling update to {mode}", [1, 2, 3], [])
        expect(f"a gateway writes in mode {mode}", ["+OK"], release.redis(mode == "require", f"SET mode {mode}"))

    expect("init.auth fails an upgrade of an open cluster", 1, release.try_upgrade("init.auth=true", *WAIT))
    expect("its hook names the remedy", True, "kvctl auth enable" in release.log("check-auth"))
    expect("the cluster is unchanged", 200, release.get(0, "/metrics")[0])
    for line in ("auth user add admin admin --yes", "auth enable --yes"):
        release.kvctl(line)
    expect("the upgrade passes once access control is on", 0, release.try_upgrade("init.auth=true", *WAIT))


def check_backup(release: Release) -> None:
    run(*KUBECTL, "create", "job", "annulus-backup-now", "--from=cronjob/annulus-backup")
    run(*KUBECTL, "wait", "--for=condition=complete", "job/annulus-backup-now", f"--timeout={TIMEOUT_S}s")
    volume = release.kubelet.call("persistentvolumeclaims/backups")["spec"]["volumeName"]
    verified = run(release.annulus, "kvctl", "backup", "verify", release.kubelet.work / "volumes" / volume)
    expect("the backup job stores a valid backup", 1, json.loads(verified)["keys"])


def check_expiry(release: Release) -> None:
    release.issue_expiring_certificate(45)
    wait_until("all pods are unready", lambda: release.ready_pods() == 0)
    status, reason = release.get(0, "/readyz")
    expect("an expired certificate makes a pod unready", (503, True), (status, "expired" in reason))
    expect("it does not fail the liveness probe", 200, release.get(0, "/healthz")[0])
    release.issue_node_certificate()
    wait_until("all pods are ready", lambda: release.ready_pods() == 5)
    expect("the certificate is renewed", True, all(map(release.serves_current_certificate, range(5))))
    release.expect_nodes("renewal after the expiry", [1, 2, 3, 4, 5], [])


def check_failed_scale_down(release: Release) -> None:
    # While moves are paused, no drain can finish.
    for line in ("rebalance pause --yes", "node drain 4 --yes"):
        release.kvctl(line)
    expect("the scale-down times out", 1, release.try_upgrade("replicas=3", "--atomic", "--timeout=60s"))
    expect("it had started to drain", True, "node 5 is draining" in release.log("drain"))
    wait_until("its job has ended", lambda: not release.pods("drain"))
    states = {1: "up", 2: "up", 3: "up", 4: "draining", 5: "up"}
    expect("the rollback cancels its own drain, but not the operator's", states, release.nodes())
    for line in ("node undrain 4 --yes", "rebalance resume --yes"):
        release.kvctl(line)


def check_scaling(release: Release) -> None:
    earlier = release.log("drain").count("is draining")
    release.upgrade("replicas=3")
    three_nodes = release.revision()
    expect("the drain hook waits for replicas to move", True, release.log("drain").count("is draining") > earlier)
    release.expect_nodes("scale-down", [1, 2, 3], [4, 5])

    code = release.try_upgrade("replicas=2", *WAIT)
    expect("two nodes are refused", (1, True), (code, "keep at least 3" in release.log("drain")))
    release.expect_nodes("refused scale-down", [1, 2, 3], [4, 5])

    run(*KUBECTL, "delete", "pvc", "data-annulus-4")
    release.upgrade("replicas=5")
    release.expect_nodes("scale-up on an old and a new volume", [1, 2, 3, 1004, 1005], [4, 5])
    run(*HELM, "rollback", "annulus", three_nodes, *WAIT)
    release.expect_nodes("rollback to three nodes", [1, 2, 3], [4, 5, 1004, 1005])


def check_lost_volume(release: Release) -> None:
    """The first pod of a rolling update returns with an empty volume. Its rebuild waits while moves are paused."""
    others = release.processes(2)
    release.kvctl("rebalance pause --yes")
    run(*KUBECTL, "delete", "pvc", "data-annulus-2", "--wait=false")
    expect("a rolling update starts", 0, release.try_upgrade("podAnnotations.restart=now"))
    wait_until("the pod waits for its replicas", lambda: "paused" in release.get(2, "/readyz")[1])
    expect("the update waits for the empty pod", (2, others), (release.ready_pods(), release.processes(2)))
    release.kvctl("rebalance resume --yes")
    run(*KUBECTL, "rollout", "status", "statefulset/annulus", f"--timeout={TIMEOUT_S}s")
    release.expect_nodes("rolling update with a lost volume", [1, 2, 3], [4, 5, 1004, 1005])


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


def check_gateways(release: Release) -> None:
    nodes = release.processes(3)
    release.upgrade("redis.enabled=true")
    expect("enabling gateways restarts no node", nodes, release.processes(3))
    token = release.kvctl("auth token create admin --yes")["token"]
    replies = release.redis(True, "SET a 1", f"AUTH {token}", "SET a 1")
    expect("a gateway needs a token, and passes it on", ["-NOAUTH", "+OK", "+OK"], replies)
    url = f"https://{release.pods('redis')[0]['status']['podIP']}:7402/metrics"
    with release.kubelet.prober.open(url, timeout=5) as reply:
        expect("it serves metrics", True, "annulus_redis_ready 1" in reply.read().decode())


def check_autoscaler(release: Release) -> None:
    """Needs an idle cluster of three nodes. The policy's minimum stands in for load."""

    def set_minimum(nodes: int) -> None:
        windows = [f'{name} = "2s"' for name in ("interval", "scale-out-window", "scale-in-window")]
        policy = release.kubelet.work / "policy.toml"
        policy.write_text("\ufeff" + "\r\n".join([f"min-nodes = {nodes}", "max-nodes = 4", *windows]))
        flags = (f"--set-file=autoscale.policy={policy}", *WAIT)
        expect(f"the autoscaler gets a minimum of {nodes}", 0, release.try_upgrade("autoscale.enabled=true", *flags))

    def expect_size(what: str, nodes: int, steps: int) -> None:
        wait_until("the step has finished", lambda: release.log("autoscale").count('"action":"done"') == steps)
        replicas = int(run(*KUBECTL, "get", "statefulset/annulus", "--output=jsonpath={.spec.replicas}"))
        states = [state for state in release.nodes().values() if state != "removed"]
        expect(what, (nodes, ["up"] * nodes), (replicas, states))

    before = release.processes(3)
    set_minimum(4)
    expect_size("it adds a pod", 4, steps=1)
    fourth = release.processes(4)
    release.upgrade("redis.enabled=false")
    expect("an upgrade keeps its number of pods", fourth, release.processes(4))
    set_minimum(3)
    expect_size("it drains, deletes and removes the last pod", 3, steps=2)
    expect("the data is intact", "Ada", release.kvctl("get user:1")["value"])
    set_minimum(4)
    expect_size("it adds that pod again, under a new id", 4, steps=3)
    # Helm 4 refuses to change a field that another client has set.
    expect("it can be turned off", 0, release.try_upgrade("autoscale.enabled=false", "--force-conflicts", *WAIT))
    expect_size("the jobs then scale down to `replicas`", 3, steps=3)
    expect("no other pod has restarted", before, release.processes(3))


def check_tls_release(release: Release) -> None:
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    release.kubelet.call("persistentvolumeclaims", "POST", {"metadata": {"name": "backups"}, "spec": claim})
    values = "replicas=5,tls.enabled=true,spread.zones=DoNotSchedule,backup.enabled=true,backup.claim=backups"
    values += ",readinessNeedsLeader=true"
    release.install(f"{values},backup.schedule=0 0 29 2 *,init.auth=true,networkPolicy.enabled=true", *WAIT)
    expect("a new cluster refuses anonymous callers", 401, release.get(0, "/metrics")[0])
    release.kvctl("put user:1 Ada")
    release.expect_nodes("TLS and access control", [1, 2, 3, 4, 5], [])
    zones = [release.pod(ordinal)["spec"]["nodeName"][0] for ordinal in range(5)]
    expect("pods spread over the zones", {"a", "b", "c"}, set(zones))
    expect("nodes know their zones", zones, [node["zone"] for node in release.kvctl("nodes")])
    check_backup(release)
    before = release.processes(3)
    check_expiry(release)
    check_failed_scale_down(release)
    check_scaling(release)
    expect("neither renewal nor scaling restarts a pod", before, release.processes(3))
    check_eviction(release)
    check_lost_volume(release)
    check_gateways(release)
    check_autoscaler(release)


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    require("helm")
    with tempfile.TemporaryDirectory() as directory:
        check_values(with_released_values(Path(directory)))
    if sys.argv[1] == "--values-only":
        return
    require(*TOOLS.split())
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
            released_chart = with_released_values(work)
            check_manifests(released_chart)
            add_machines(api)
            release = Release(Kubelet(stack, api, NAMESPACE, work), work / "image/annulus", image)
            run(release.annulus, "certs", "ca", f"--dir={release.certs}")
            release.issue_node_certificate()
            release.issue("admin", "client", "admin")
            release.issue("redis", "node", REDIS_HOST, "--name=redis")
            check_tls_release(release)
            release.uninstall()
            check_plain_release(release, released_chart)
        except BaseException:
            for log in sorted(work.glob("*.log")):
                print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n", file=sys.stderr)
            raise


if __name__ == "__main__":
    main()
