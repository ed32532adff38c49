"""Checks the chart's manifests without running pods: lint, API validation, the NetworkPolicy and spreading."""

import argparse
import json
import re
from typing import Any

from kube import release
from kube.commands import CHART, HELM, KUBECTL, attempt, create, expect, run, wait_until

SOURCES = (
    "networkPolicy.clients[0].podSelector.matchLabels.app=shop,"
    "networkPolicy.monitoring[0].podSelector.matchLabels.app=prometheus"
)
POD_CHECKSUM = "annulus/pod-checksum"
AUTOSCALE = "autoscale.enabled=true,autoscale.policy=max-nodes = 5"
LOG = "backup.enabled=true,backup.log.enabled=true"
VALID = {
    "default": "",
    "TLS": "tls.enabled=true,spread.zones=DoNotSchedule,storage.className=fast,settings.wal.budget=1GiB",
    "access control": "tls.enabled=true,init.auth=true",
    "serving check": "readinessNeedsLeader=true",
    "network policy": f"networkPolicy.enabled=true,{SOURCES},networkPolicy.clients[1].ipBlock.cidr=192.0.2.0/24,"
    "networkPolicy.monitoring[0].namespaceSelector.matchLabels.team=ops",
    "backup to a volume": "backup.enabled=true,backup.claim=backups,backup.incremental=true,"
    "backup.compress=true,backup.encryptTo={age1a,age1b},backup.keep=7,backup.keepWithin=30d,"
    "backup.acceptDeletions=true",
    "backup to S3": "tls.enabled=true,backup.enabled=true,backup.s3.url=s3://b/p,backup.s3.secret=s,"
    "backup.s3.serviceAccount=a,backup.s3.caConfigMap=c",
    "log to a volume": f"{LOG},backup.claim=b,backup.log.claimIsShared=true,networkPolicy.enabled=true",
    "log to S3": f"{LOG},backup.s3.url=s3://b/p,backup.s3.secret=s,tls.enabled=true,backup.log.interval=5s,"
    f"networkPolicy.enabled=true,{SOURCES}",
    "Redis gateways": "redis.enabled=true,networkPolicy.enabled=true",
    "Redis gateways with TLS": f"redis.enabled=true,tls.enabled=true,networkPolicy.enabled=true,{SOURCES},"
    "redis.replicas=3,redis.tlsSecret=s,redis.listenHost=[::],redis.extraArgs={--log-format=json}",
    "names and accounts": f"fullnameOverride={'n' * 45},image.digest=sha256:{'0' * 64},serviceAccount.create=true,"
    "serviceAccount.annotations.id=7,podLabels.cost=7,commonPodAnnotations.audited=true,redis.enabled=true",
    "keys over HTTP": f"settings.http-kv=true,memory=1.5 GiB,storage.size=10gb,networkPolicy.enabled=true,{SOURCES}",
    "autoscaler": AUTOSCALE,
    "autoscaler with TLS": f"{AUTOSCALE},tls.enabled=true,autoscale.tlsSecret=s,networkPolicy.enabled=true",
}
INVALID = {
    "replica=5": "replica",
    "replicas=0": "replicas",
    "init.shards=100": "shards",
    "init.auth=true": "init.auth: needs",
    "init.auth=true,tls.enabled=true,tls.mode=dial": "init.auth: needs",
    "init.auth=true,tls.enabled=true,init.enabled=false": "init.auth: needs",
    "readinessNeedsLeader=no": "readinessNeedsLeader",
    "unsafeUpgradeRevision=true": "unsafeUpgradeRevision",
    "memory=1G": "memory: expected a size",
    "memory=auto": "memory: expected a size",
    "storage.size=big": "storage.size: expected a size",
    "memory=32MiB": "at least 64MiB",
    "settings.node-id=1": "the chart controls",
    "settings.log-fromat=json": "settings.log-fromat: unknown setting",
    "settings.wal.budgt=1GiB": "settings.wal.budgt: unknown setting",
    "settings.timings.lease=1s": "settings.timings.lease: unknown setting",
    r"settings.wal.budget=1GiB,settings.wal\.budget=2GiB": "given twice",
    "settings.http-kv=on": "http-kv",
    "settings.log-level=trace": "log-level",
    "image.digest=abc": "digest",
    f"fullnameOverride={'n' * 46}": "at most 45",
    "fullnameOverride=db-": "fullnameOverride",
    r"podLabels.app\.kubernetes\.io/name=db": "the chart depends on the label",
    "podLabels.team=a b": "team",
    "serviceAccount.annotations.a=b": "needs serviceAccount.create",
    "serviceAccount.name=release-name-annulus-autoscale": "the chart reserves",
    "serviceMonitor.enable=true": "enable",
    "serviceMonitor.enabled=true,tls.enabled=true,init.auth=true": "tokenSecret: is required",
    "serviceMonitor.enabled=true,serviceMonitor.tokenSecret=s": "needs tls.enabled",
    "serviceMonitor.enabled=true,networkPolicy.enabled=true": "networkPolicy.monitoring",
    "backup.keepWithin=30": "keepWithin",
    "backup.enabled=true,backup.claim=b,backup.acceptDeletions=true": "needs backup.keep",
    "backup.enabled=true": "exactly one",
    "backup.enabled=true,backup.s3.url=s3://b/p": "credentials are missing",
    "backup.log.enabled=true": "needs backup.enabled",
    f"{LOG},backup.claim=b": "ReadWriteMany",
    f"{LOG},backup.claim=b,backup.log.claimIsShared=true,backup.log.interval=2h": "100ms to 1h",
    "redis.enabled=true,redis.tlsSecret=release-name-annulus-node-tls": "separate server certificate",
    "redis.enabled=true,redis.tlsSecret=s,tls.adminSecret=s": "separate server certificate",
    "autoscale.enabled=true": "autoscale.policy: is required",
    # Kubernetes would drop the unknown field, and the empty selector would match every pod.
    "networkPolicy.clients[0].podSelector.app=shop": "podSelector",
}


def render(name: str, values: str) -> list[Any]:
    manifests = run(*HELM, "template", name, CHART, f"--set={values}")
    objects = run(*KUBECTL, "create", "--dry-run=client", "--output=json", "--filename=-", stdin=manifests)
    return [json.loads(text) for text in re.findall(r"(?ms)^{.*?^}", objects)]


def pod_labels(objects: list[Any]) -> dict[str, dict[str, str]]:
    """The labels of every pod that the objects create, by component."""
    specs = [item["spec"].get("jobTemplate", item)["spec"] for item in objects if "spec" in item]
    labels = [spec["template"]["metadata"]["labels"] for spec in specs if "template" in spec]
    return {found["app.kubernetes.io/component"]: found for found in labels}


def check_network_policy() -> None:
    """No network plugin runs here, so this evaluates the rules for pods in the release's namespace."""

    def matches(source: Any, labels: dict[str, str]) -> bool:
        return bool(source["podSelector"]["matchLabels"].items() <= labels.items())

    def rules_of(policy: Any) -> list[Any]:
        return policy.get("ingress") or []

    def open_ports(policy: Any, labels: dict[str, str]) -> set[int]:
        rules = [rule for rule in rules_of(policy) if any(matches(source, labels) for source in rule["from"])]
        return {port["port"] for rule in rules for port in rule["ports"]}

    every_job = f"tls.enabled=true,init.auth=true,backup.enabled=true,backup.claim=backups,{AUTOSCALE}"
    others = render("other", f"{every_job},redis.enabled=true")
    expect("no NetworkPolicy by default", False, any(item["kind"] == "NetworkPolicy" for item in others))
    for sources, chosen in {"": {}, SOURCES: {"shop": {7400}, "prometheus": {7402}}}.items():
        objects = render("annulus", f"{every_job},redis.enabled=true,networkPolicy.enabled=true,{sources}")
        [policy, gateways] = [item["spec"] for item in objects if item["kind"] == "NetworkPolicy"]
        rules = rules_of(policy) + rules_of(gateways)
        expect("no rule allows everyone", True, all(rule.get("from") and rule["ports"] for rule in rules))
        own = pod_labels(objects)
        expect("the policy protects the nodes", ["node"], [name for name in own if matches(policy, own[name])])
        pods = own | {f"other {name}": labels for name, labels in pod_labels(others).items()}
        pods |= {name: {"app": name} for name in ("shop", "prometheus", "stranger")}
        allowed = {name: ports for name, labels in pods.items() if (ports := open_ports(policy, labels))}
        expected = {name: {7400} for name in own} | {"node": {7400, 7401, 7402}} | chosen
        expect(f"the policy admits only {', '.join(expected)}", expected, allowed)
        expect("a second one protects the gateways", ["redis"], [name for name in own if matches(gateways, own[name])])
        allowed = {name: ports for name, labels in pods.items() if (ports := open_ports(gateways, labels))}
        expect("it admits only the listed sources", {"shop": {6379}, "prometheus": {7402}} if chosen else {}, allowed)


def check_gateway_isolation() -> None:
    without, objects = (render("annulus", f"tls.enabled=true,{values}") for values in ("", "redis.enabled=true"))
    added = {item["kind"]: item["spec"] for item in objects if item not in without}
    kinds = ["Deployment", "PodDisruptionBudget", "Service"]
    expect("gateways are off by default, and change no other object", kinds, sorted(added))
    pod = added["Deployment"]["template"]
    selectors = [item["spec"]["selector"] for item in without if "selector" in item.get("spec", {})]
    matching = [it for it in selectors if it.get("matchLabels", it).items() <= pod["metadata"]["labels"].items()]
    expect("no selector of the nodes matches a gateway", [], matching)
    secrets = [volume["secret"]["secretName"] for volume in pod["spec"]["volumes"]]
    expect("a gateway mounts only its own Secret", ["annulus-redis-tls"], secrets)


def check_autoscaler_isolation() -> None:
    without, objects = (render("annulus", values) for values in ("", AUTOSCALE))
    added = {item["kind"]: item for item in objects if item not in without}
    kinds = ["ConfigMap", "Deployment", "Role", "RoleBinding", "ServiceAccount"]
    expect("the autoscaler is off by default, and changes no other object", kinds, sorted(added))
    rule = {"apiGroups": ["apps"], "resources": ["statefulsets/scale"], "resourceNames": ["annulus"]}
    expect("it may only scale its StatefulSet", [rule | {"verbs": ["get", "update"]}], added["Role"]["rules"])


def check_readiness_probe() -> None:
    without, objects = (render("annulus", f"redis.enabled=true,{values}") for values in ("", VALID["serving check"]))
    [nodes] = [item["spec"]["template"]["spec"] for item in objects if item["kind"] == "StatefulSet"]
    probe = nodes["containers"][0]["readinessProbe"]["httpGet"]
    expect("readinessNeedsLeader selects the serving check", "/readyz?serving", probe["path"])
    probe["path"] = "/readyz"
    for item in without + objects:
        if item["kind"] == "StatefulSet":
            del item["spec"]["template"]["metadata"]["annotations"][POD_CHECKSUM]
    expect("it is off by default, and changes nothing else", without, objects)


def check_spreading() -> None:
    """The scheduler places the pods on machines that have no kubelet. Without the rules, it would prefer zone a."""
    for name in ("a1", "a2", "a3", "a4", "b1", "c1"):
        labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": name[0]}
        size = 64 if name.startswith("a") else 1
        status = {"allocatable": {"cpu": str(size), "memory": f"{size}Gi", "pods": "100"}}
        create("Node", {"name": name, "labels": labels}, status=status)
    release.install("spread.zones=DoNotSchedule,spread.hosts=DoNotSchedule,redis.enabled=true,redis.replicas=3")

    def zones(component: str) -> list[str]:
        return sorted(pod["spec"]["nodeName"][0] for pod in release.pods(component) if "nodeName" in pod["spec"])

    wait_until("all pods are scheduled", lambda: len(zones("node") + zones("redis")) == 6)
    for component in ("node", "redis"):
        expect(f"the {component} pods spread over the zones", ["a", "b", "c"], zones(component))


def check_manifests(options: argparse.Namespace) -> None:
    early_chart = release.with_early_values()
    for name, values in VALID.items():
        run("helm", "lint", "--strict", CHART, f"--set={values}")
        for chart, defaults in ((CHART, "current"), (early_chart, "early")):
            manifests = run(*HELM, "template", "a" * 37, chart, f"--set={values}")
            flags = ("--dry-run=server", "--validate=strict", "--filename=-")
            result = attempt(*KUBECTL, "create", *flags, stdin=manifests)
            what = f"{name}, with the {defaults} defaults: valid, without Pod Security warnings"
            expect(what, (0, ""), (result.returncode, result.stderr))
    check_readiness_probe()
    check_network_policy()
    check_gateway_isolation()
    check_autoscaler_isolation()
    check_spreading()
