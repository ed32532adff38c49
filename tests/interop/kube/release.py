"""Installs, changes and inspects the release "annulus"."""

import json
import shutil
import ssl
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from support.processes import Result

from kube.cluster import DNS_CACHE_S, pod_logs
from kube.commands import CHART, HELM, KUBECTL, NAMESPACE, TIMEOUT_S, attempt, expect, get, run, wait_until
from kube.images import REPOSITORY

WAIT = ("--wait", f"--timeout={TIMEOUT_S}s")
# Small, slow-ticking nodes, so that five of them and the control plane fit on a busy machine.
VALUES = (
    f"image.repository={REPOSITORY},image.tag=new,image.pullPolicy=Never,readinessDelaySeconds={DNS_CACHE_S + 1},"
    "memory=64MiB,resources.requests.cpu=100m,init.shards=16,settings.http-kv=true,settings.timing.heartbeat=500ms,"
    "settings.timing.election-min=2s,settings.timing.lease=3s,settings.timing.ping=500ms"
)


def with_early_values() -> Path:
    """A copy of the chart whose defaults lack all values that were added since its first release."""
    chart = shutil.copytree(CHART, Path("early-chart").absolute())
    shutil.copy(Path(__file__).parent / "values-0.1.3.yaml", chart / "values.yaml")
    return chart


def install(values: str, *flags: str, chart: Path = CHART) -> None:
    run(*HELM, "install", "annulus", chart, f"--set={VALUES}", f"--set={values}", *flags)


def upgrade(values: str, flags: tuple[str, ...] = WAIT) -> str:
    return run(*HELM, "upgrade", "annulus", CHART, "--reuse-values", f"--set={values}", *flags)


def try_upgrade(values: str, flags: tuple[str, ...] = WAIT) -> Result:
    return attempt(*HELM, "upgrade", "annulus", CHART, "--reuse-values", f"--set={values}", *flags)


def roll_back(to: int) -> None:
    run(*HELM, "rollback", "annulus", to, *WAIT)


def revision() -> int:
    return int(json.loads(run(*HELM, "history", "annulus", "--output=json"))[-1]["revision"])


def uninstall() -> None:
    run(*HELM, "uninstall", "annulus", *WAIT)
    run(*KUBECTL, "delete", "pvc", "--all")


def wait_for_rollout() -> None:
    run(*KUBECTL, "rollout", "status", "statefulset/annulus", f"--timeout={TIMEOUT_S}s")


def pod(ordinal: int) -> Any:
    return get(f"pod/annulus-{ordinal}")


def pods(component: str) -> list[Any]:
    return list(get("pods", f"--selector=app.kubernetes.io/component={component}").get("items", []))


def is_ready(pod: Any) -> bool:
    conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def ready_pods() -> list[int]:
    return [int(pod["metadata"]["labels"]["apps.kubernetes.io/pod-index"]) for pod in pods("node") if is_ready(pod)]


def processes(*ordinals: int) -> list[object]:
    """Identifies the containers of these pods. The result changes as soon as one of them is told to stop."""
    identities: list[object] = []
    for found in map(pod, ordinals):
        restarts = found["status"]["containerStatuses"][0]["restartCount"]
        identities.append((found["metadata"]["uid"], found["metadata"].get("deletionTimestamp"), restarts))
    return identities


def evict(name: str) -> str:
    """Takes one step of `kubectl drain`. Returns the error, if any."""
    path = f"/api/v1/namespaces/{NAMESPACE}/pods/{name}/eviction"
    body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    return attempt("kubectl", "create", f"--raw={path}", "--filename=-", stdin=json.dumps(body)).stderr


def log(suffix: str) -> str:
    return pod_logs(f"annulus-{suffix}")


def fetch(pod: Any, path: str, scheme: str = "https") -> tuple[int, str]:
    """The status and body of a request without credentials. The status is 0 if the pod does not answer."""
    # Like the kubelet's probes, this does not verify the certificate, which may have expired.
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        url = f"{scheme}://{pod['status']['podIP']}:7402{path}"
        with urllib.request.urlopen(url, timeout=5, context=context) as reply:
            return reply.status, reply.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except (KeyError, OSError):
        return 0, ""


def kvctl(line: str) -> Any:
    """Runs kvctl in the first ready pod."""
    name = f"annulus-{min(ready_pods(), default=0)}"
    return json.loads(run(*KUBECTL, "exec", name, "--", "/annulus", "kvctl", "--timeout=30s", *line.split()))


def nodes() -> dict[int, str]:
    return {node["id"]: node["state"] for node in kvctl("nodes")}


def store_sample() -> None:
    """Writes the key that `expect_nodes` looks for."""
    kvctl("put user:1 Ada")


def expect_nodes(what: str, up: list[int], removed: list[int]) -> None:
    expected = dict.fromkeys(up, "up") | dict.fromkeys(removed, "removed")
    wait_until(f"the nodes are {expected}", lambda: nodes() == expected, ignoring=RuntimeError)
    expect(f"{what}: nodes {up} are balanced", True, kvctl("moves --wait")["balanced"])
    wait_until("the cluster is healthy", lambda: kvctl("status")["verdict"] == "healthy", ignoring=RuntimeError)
    wait_until("all pods are ready", lambda: len(ready_pods()) == len(up))
    expect(f"{what}: the data is intact", "Ada", kvctl("get user:1")["value"])
