"""Runs the pods of one namespace under podman, in place of kubelets, cluster DNS and a volume provisioner.

It supports the fields that the chart uses. Memory limits and liveness probes are not enforced. The containers share a
network without a route to the outside, and resolve names only through a hosts file. A pod with a service
account token uses the host's network instead, to reach the API server on loopback.
"""

import base64
import itertools
import json
import os
import re
import ssl
import subprocess
import threading
import time
import urllib.error
from contextlib import ExitStack, suppress
from ipaddress import ip_network
from pathlib import Path
from typing import Any

from kube.control_plane import ENVIRONMENT, ControlPlane, attempt, http_client, run

POLL_S = 1
PROBE_S = 2
HOSTS_BYTES = 8192
Json = dict[str, Any]


def now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


def expand(text: str, env: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda found: env.get(found[1], found[0]), text)


def environment(pod: Json) -> dict[str, str]:
    env: dict[str, str] = {}
    for item in pod["spec"]["containers"][0]["env"]:
        if "value" in item:
            env[item["name"]] = expand(item["value"], env)
        elif label := re.fullmatch(r"metadata\.labels\['(.+)'\]", item["valueFrom"]["fieldRef"]["fieldPath"]):
            env[item["name"]] = pod["metadata"]["labels"].get(label[1], "")
        else:
            env[item["name"]] = pod["metadata"][item["valueFrom"]["fieldRef"]["fieldPath"].removeprefix("metadata.")]
    return env


class Kubelet:
    def __init__(self, stack: ExitStack, api: ControlPlane, namespace: str, work: Path) -> None:
        self.api, self.namespace, self.work = api, namespace, work
        self.network = work.name
        self.pods: dict[str, Json] = {}
        self.stopping = threading.Event()
        self.threads: dict[str, threading.Thread] = {}
        # Like a kubelet's probes, these do not verify certificates.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        self.prober = http_client(context)
        (work / "hosts").touch()
        run("podman", "network", "create", "--internal", self.network)
        stack.callback(run, "podman", "network", "rm", "--force", self.network)
        subnet = json.loads(run("podman", "network", "inspect", self.network))[0]["subnets"][0]["subnet"]
        # Every pod gets a new address. The first one belongs to the bridge.
        self.addresses = itertools.islice(list(ip_network(subnet).hosts()), 1, None)
        watcher = threading.Thread(target=self.watch)
        watcher.start()
        stack.callback(watcher.join)
        stack.callback(self.stopping.set)

    def call(self, path: str, method: str = "GET", body: object = None) -> Any:
        return self.api.call(f"namespaces/{self.namespace}/{path}", method, body)

    def container(self, pod: Json) -> str:
        return f"{self.network}-{pod['metadata']['uid']}"

    def watch(self) -> None:
        while not self.stopping.wait(POLL_S):
            self.pods = {pod["metadata"]["uid"]: pod for pod in self.call("pods")["items"]}
            self.provision()
            self.publish_names()
            for uid, pod in self.pods.items():
                if "nodeName" in pod["spec"] and uid not in self.threads:
                    self.threads[uid] = threading.Thread(target=self.run_pod, args=(pod, str(next(self.addresses))))
                    self.threads[uid].start()
        for thread in self.threads.values():
            thread.join()

    def provision(self) -> None:
        for claim in self.call("persistentvolumeclaims")["items"]:
            meta, spec = claim["metadata"], claim["spec"]
            path = self.work / "volumes" / meta["uid"]
            if not path.exists():
                path.mkdir(parents=True)
                volume = {
                    "accessModes": spec["accessModes"],
                    "capacity": spec["resources"]["requests"],
                    "claimRef": {key: meta[key] for key in ("namespace", "name", "uid")},
                    "hostPath": {"path": str(path)},
                }
                self.api.call("persistentvolumes", "POST", {"metadata": {"name": meta["uid"]}, "spec": volume})

    def publish_names(self) -> None:
        lines = ["127.0.0.1 localhost kubernetes.default.svc"]
        for service in self.call("services")["items"]:
            spec, domain = service["spec"], f"{service['metadata']['name']}.{self.namespace}.svc.cluster.local"
            for pod in self.pods.values():
                if "podIP" not in pod["status"] or not spec["selector"].items() <= pod["metadata"]["labels"].items():
                    continue
                if spec.get("publishNotReadyAddresses") or pod["status"]["containerStatuses"][0]["ready"]:
                    lines.append(f"{pod['status']['podIP']} {domain}")
                    if pod["spec"].get("subdomain") == service["metadata"]["name"]:
                        lines.append(f"{pod['status']['podIP']} {pod['spec']['hostname']}.{domain}")
        # The file is mounted, so it is overwritten in place and never truncated.
        with (self.work / "hosts").open("r+") as hosts:
            hosts.write("\n".join(lines).ljust(HOSTS_BYTES, "\n"))

    def volume(self, pod: Json, volume: Json) -> Path:
        """Creates or refreshes a volume, and returns its directory."""
        group = pod["spec"]["securityContext"]["fsGroup"]
        if claim := volume.get("persistentVolumeClaim"):
            uid: str = self.call(f"persistentvolumeclaims/{claim['claimName']}")["metadata"]["uid"]
            path = self.work / "volumes" / uid
            os.chown(path, -1, group)
            path.chmod(0o2775)
            return path
        if source := volume.get("secret"):
            data = self.call(f"secrets/{source['secretName']}")["data"]
            files = {name: base64.b64decode(text) for name, text in data.items()}
        elif source := volume.get("projected"):
            [token, ca] = source["sources"]
            request = f"serviceaccounts/{pod['spec']['serviceAccountName']}/token"
            data = self.call(f"configmaps/{ca['configMap']['name']}")["data"]
            data[token["serviceAccountToken"]["path"]] = self.call(request, "POST", {"spec": {}})["status"]["token"]
            files = {name: text.encode() for name, text in data.items()}
        else:
            source = volume["configMap"]
            files = {name: text.encode() for name, text in self.call(f"configmaps/{source['name']}")["data"].items()}
        path = self.work / "pods" / str(pod["metadata"]["uid"]) / str(volume["name"])
        path.mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            if not (path / name).exists() or (path / name).read_bytes() != content:
                (path / "new").write_bytes(content)
                os.chown(path / "new", -1, group)
                (path / "new").chmod(source["defaultMode"])
                (path / "new").rename(path / name)
        return path

    def mounts(self, pod: Json) -> list[str]:
        paths = {volume["name"]: self.volume(pod, volume) for volume in pod["spec"].get("volumes", [])}
        return [
            f"--volume={paths[mount['name']]}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}"
            for mount in pod["spec"]["containers"][0].get("volumeMounts", [])
        ]

    def start(self, pod: Json, address: str) -> subprocess.Popen[bytes]:
        container, user, env = pod["spec"]["containers"][0], pod["spec"]["securityContext"], environment(pod)
        network = [f"--network={self.network}", f"--ip={address}"]
        if any("projected" in volume for volume in pod["spec"].get("volumes", [])):
            network = ["--network=host"]
            env |= {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": self.api.url.split(":")[-1]}
        command = [
            *("podman", "run", "--rm", f"--name={self.container(pod)}", "--pull=never", "--image-volume=ignore"),
            *(*network, "--dns=none", "--no-hosts"),
            *("--read-only", "--read-only-tmpfs=false", "--cap-drop=all", "--security-opt=no-new-privileges"),
            f"--user={user['runAsUser']}:{user['runAsGroup']}",
            f"--volume={self.work / 'hosts'}:/etc/hosts:ro",
            *self.mounts(pod),
            *(f"--env={name}={value}" for name, value in env.items()),
            container["image"],
            *(expand(arg, env) for arg in container["args"]),
        ]
        with (self.work / f"pod-{pod['metadata']['name']}.log").open("a") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=ENVIRONMENT)

    def is_ready(self, container: Json, address: str, was_ready: bool) -> bool:
        ports = {port["name"]: port["containerPort"] for port in container.get("ports", [])}
        for probe in ("readinessProbe",) if was_ready else ("readinessProbe", "startupProbe", "livenessProbe"):
            if get := container.get(probe, {}).get("httpGet"):
                url = f"{get['scheme'].lower()}://{address}:{ports[get['port']]}{get['path']}"
                try:
                    self.prober.open(url, timeout=5).close()
                except OSError:
                    return False
        return True

    def run_pod(self, pod: Json, address: str) -> None:
        uid, path, spec = pod["metadata"]["uid"], f"pods/{pod['metadata']['name']}", pod["spec"]
        container, restarts, reported = spec["containers"][0], 0, None

        def report(phase: str, state: Json, ready: bool = False) -> None:
            nonlocal reported
            if reported == (phase, ready, restarts):
                return
            reported = (phase, ready, restarts)
            detail = {"name": container["name"], "ready": ready, "restartCount": restarts, "state": state}
            condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": now()}
            status = {"phase": phase, "podIP": address, "conditions": [condition], "containerStatuses": [detail]}
            self.call(f"{path}/status", "PATCH", {"metadata": {"uid": uid}, "status": status})

        def is_wanted(after_s: float = POLL_S) -> bool:
            is_over = self.stopping.wait(after_s)
            return not is_over and uid in self.pods and "deletionTimestamp" not in self.pods[uid]["metadata"]

        report("Running", {"running": {}})
        while is_wanted():
            process, ready = self.start(pod, address), False
            while process.poll() is None and is_wanted(PROBE_S):
                # Uninstalling deletes a pod's ConfigMap before the pod.
                with suppress(urllib.error.HTTPError):
                    self.mounts(pod)
                    ready = self.is_ready(container, address, ready)
                    report("Running", {"running": {}}, ready)
            while process.poll() is None:
                attempt("podman", "stop", f"--time={spec['terminationGracePeriodSeconds']}", self.container(pod))
            code = process.returncode
            if spec["restartPolicy"] == "Never" or (spec["restartPolicy"] == "OnFailure" and code == 0):
                report("Failed" if code else "Succeeded", {"terminated": {"exitCode": code, "finishedAt": now()}})
                break
            restarts += 1
            self.stopping.wait(2)
        while is_wanted():
            pass
        # The pod may be gone already.
        with suppress(urllib.error.HTTPError):
            self.call(path, "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
