"""Runs etcd, kube-apiserver, kube-controller-manager and kube-scheduler on loopback."""

import json
import os
import secrets
import ssl
import urllib.request
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from support import processes, waiting
from support.network import reserve_ports

TIMEOUT_S = 300
# The caller's KUBECONFIG, ANNULUS_* and proxy variables must not redirect anything.
ENVIRONMENT = {name: os.environ[name] for name in ("PATH", "HOME", "CONTAINERS_CONF") if name in os.environ}
CONTROLLERS = (
    "statefulset,job,cronjob,disruption,garbagecollector,serviceaccount,persistentvolume-binder,pvc-protection,"
    "deployment,replicaset,root-ca-cert-publisher"
)
attempt = partial(processes.attempt, timeout_s=2 * TIMEOUT_S, env=ENVIRONMENT)
run = partial(processes.run, timeout_s=2 * TIMEOUT_S, env=ENVIRONMENT)
wait_until = partial(waiting.wait_until, limit_s=TIMEOUT_S, interval_s=0.5)


def http_client(context: ssl.SSLContext) -> urllib.request.OpenerDirector:
    return urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))


class ControlPlane:
    """Starts the processes, which `stack` stops, and points helm and kubectl at them."""

    def __init__(self, stack: ExitStack, work: Path) -> None:
        def spawn(program: str, *flags: str) -> None:
            processes.spawn(str(work / program), [program, *flags], stack, ENVIRONMENT)

        etcd, etcd_peer, port = (reserve_ports(stack) for _ in range(3))
        self.url, self.token = f"https://127.0.0.1:{port}", secrets.token_hex(16)
        key, cert, tokens, config = (work / name for name in ("api.key", "api.pem", "tokens.csv", "kubeconfig"))
        request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
        # rustls refuses a server certificate that is marked as a CA.
        run("openssl", *request.split(), "-addext", "basicConstraints=CA:FALSE", "-keyout", key, "-out", cert)
        tokens.write_text(f"{self.token},admin,admin,system:masters\n")
        contents = {
            "clusters": [{"name": "test", "cluster": {"server": self.url, "certificate-authority": str(cert)}}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        config.touch(0o600)
        config.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **contents}))
        ENVIRONMENT.update(KUBECONFIG=str(config), KUBECACHEDIR=str(work / "cache"))
        self.client = http_client(ssl.create_default_context(cafile=cert))

        spawn(
            "etcd",
            f"--data-dir={work / 'etcd'}",
            f"--listen-client-urls=http://127.0.0.1:{etcd}",
            f"--advertise-client-urls=http://127.0.0.1:{etcd}",
            f"--listen-peer-urls=http://127.0.0.1:{etcd_peer}",
            f"--initial-advertise-peer-urls=http://127.0.0.1:{etcd_peer}",
            f"--initial-cluster=default=http://127.0.0.1:{etcd_peer}",
            "--unsafe-no-fsync",
        )
        spawn(
            "kube-apiserver",
            f"--etcd-servers=http://127.0.0.1:{etcd}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={port}",
            f"--tls-cert-file={cert}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            f"--service-account-issuer={self.url}",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--endpoint-reconciler-type=none",
            "--disable-admission-plugins=TaintNodesByCondition",
            "--feature-gates=PodTopologyLabelsAdmission=true",
        )
        wait_until("the API server is ready", lambda: attempt("kubectl", "get", "--raw=/readyz").returncode == 0)
        common = (f"--kubeconfig={config}", "--secure-port=0", "--leader-elect=false")
        own = (f"--controllers={CONTROLLERS}", "--pvclaimbinder-sync-period=1s", f"--root-ca-file={cert}")
        spawn("kube-controller-manager", *common, *own)
        spawn("kube-scheduler", *common)

    def call(self, path: str, method: str = "GET", body: object = None) -> Any:
        """Sends a request to the core API group."""
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}/api/v1/{path}", data, headers, method=method)
        with self.client.open(request, timeout=TIMEOUT_S) as reply:
            return json.load(reply)
