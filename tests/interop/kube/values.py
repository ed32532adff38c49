"""Checks the values for names, pod metadata, accounts, settings and monitoring. Needs only helm, and no cluster."""

import re
import tomllib
from pathlib import Path
from typing import Any

import yaml

from kube.commands import CHART, DEPLOY, HELM, attempt, expect, run
from kube.manifests import AUTOSCALE, INVALID, LOG, POD_CHECKSUM, SOURCES

COMPONENT = "app.kubernetes.io/component"
EVERY_POD = (
    f"tls.enabled=true,init.auth=true,redis.enabled=true,{AUTOSCALE},autoscale.httpListen=0.0.0.0:9000,"
    f"{LOG},backup.s3.url=s3://b/p,backup.s3.secret=s,networkPolicy.enabled=true,{SOURCES}"
)
PODS = ("node", "redis", "autoscale", "backup", "backup-log", "init", "check-auth", "drain", "remove")
MONITOR = "serviceMonitor.enabled=true,serviceMonitor.tokenSecret=token"


def render(chart: Path, values: str, file: str = "", release: str = "annulus") -> list[Any]:
    manifests = run(*HELM, "template", release, chart, f"--set={values}", "--values=-", stdin=file)
    return [item for item in yaml.safe_load_all(manifests) if item]


def by_component(objects: list[Any], kind: str) -> dict[str, Any]:
    return {item["metadata"]["labels"][COMPONENT]: item for item in objects if item["kind"] == kind}


def pods_of(objects: list[Any]) -> dict[str, Any]:
    specs = [item["spec"].get("jobTemplate", item)["spec"] for item in objects if "spec" in item]
    return {spec["template"]["metadata"]["labels"][COMPONENT]: spec["template"] for spec in specs if "template" in spec}


def settings_of(objects: list[Any]) -> dict[str, Any]:
    return tomllib.loads(by_component(objects, "ConfigMap")["node"]["data"]["annulus.toml"])


def check_pod_metadata(chart: Path) -> None:
    given = "{cost: 12345678, audited: true, team: db}"
    strings = {"cost": "12345678", "audited": "true", "team": "db"}
    file = f"podLabels: {given}\ncommonPodAnnotations: {given}\npodAnnotations: {{team: 7}}"
    without, objects = render(chart, EVERY_POD), render(chart, EVERY_POD, file)
    pods = pods_of(objects)
    checksums = {pods_of(found)["node"]["metadata"]["annotations"].pop(POD_CHECKSUM) for found in (without, objects)}
    expect("the checksum of a node's pod covers its metadata", 2, len(checksums))
    for name in PODS:
        own, found = pods_of(without)[name]["metadata"], pods[name]["metadata"]
        annotations = own.get("annotations", {}) | strings | ({"team": "7"} if name == "node" else {})
        expected = {"labels": own["labels"] | strings, "annotations": annotations}
        expect(f"the {name} pod gets the labels and annotations as strings", expected, found)
    for pod in [*pods.values(), *pods_of(without).values()]:
        del pod["metadata"]
    changed = [item["metadata"]["labels"][COMPONENT] for item in objects if item not in without]
    expect("no selector or claim changes, and only the immutable init job is renamed", ["init"], changed)


def check_service_account(chart: Path) -> None:
    def accounts(objects: list[Any]) -> dict[str, str | None]:
        return {name: pod["spec"].get("serviceAccountName") for name, pod in pods_of(objects).items()}

    own = {"autoscale": "annulus-autoscale"}
    expect("pods use the default account", dict.fromkeys(PODS) | own, accounts(render(chart, EVERY_POD)))
    objects = render(chart, f"{EVERY_POD},serviceAccount.name=db,backup.s3.serviceAccount=s3")
    expected = dict.fromkeys(PODS, "db") | own | {"backup": "s3", "backup-log": "s3"}
    expect("an existing account is used by the pods that have none", expected, accounts(objects))
    expect("it is not created", ["autoscale"], list(by_component(objects, "ServiceAccount")))

    objects = render(chart, f"{EVERY_POD},serviceAccount.create=true,serviceAccount.annotations.id=7")
    expected = dict.fromkeys(PODS, "annulus") | own | {"drain": "annulus-drain"}
    expect("a created account is used", expected, accounts(objects))
    created = {name: item["metadata"] for name, item in by_component(objects, "ServiceAccount").items()}
    expect("every account exists", set(expected.values()), {metadata["name"] for metadata in created.values()})
    expect("it has its annotations", {"id": "7"}, created["node"]["annotations"])
    earlier = by_component(objects, "Job")["drain"]["metadata"]["annotations"] | {"helm.sh/hook-weight": "-1"}
    expect("the drain job's account is a hook that precedes it", earlier, created["drain"]["annotations"])
    mounts = {pod["spec"]["automountServiceAccountToken"] for pod in pods_of(objects).values()}
    expect("no pod mounts a token automatically", {False}, mounts)


def check_names(chart: Path) -> None:
    digest, name = "sha256:" + "0" * 64, "n" * 45
    values = f"{EVERY_POD},{MONITOR},serviceAccount.create=true,image.digest={digest},fullnameOverride={name}"
    objects = render(chart, values, release="shop")
    images = {pod["spec"]["containers"][0]["image"] for pod in pods_of(objects).values()}
    expect("every pod runs the digest", {f"annulus@{digest}"}, images)
    expect("no name or address keeps the default", False, "shop-annulus" in str(objects))
    names = [(item["kind"], item["metadata"]["name"]) for item in objects]
    limits = {"StatefulSet": 52, "CronJob": 52}
    invalid = [found for kind, found in names if not found.startswith(name) or len(found) > limits.get(kind, 63)]
    expect("all names follow fullnameOverride, within their limits", [], invalid)
    expect("nodes join under it", f"{name}-0.{name}-peers.db.svc.cluster.local:7401", settings_of(objects)["join"][0])


def check_settings(chart: Path) -> None:
    file = "settings: {log-level: debug, log-fromat: null, wal.budget: 10GB, wal: {}, timing: {lease: 3s}}"
    settings = settings_of(render(chart, "", file))
    expected = {"log-level": "debug", "wal": {"budget": "10GB"}, "timing": {"lease": "3s"}, "memory": "512MiB"}
    del settings["join"], settings["insecure"]
    expect("settings may be nested or dotted, and null removes one", expected, settings)
    sizes = {"10GB": 10**10, "10 GiB": 10 << 30, "2Gi": 2 << 30, "1.5GiB": 3 << 29, "2TiB": 2 << 40}
    for (size, count), quantity in zip(sizes.items(), ("10G", "10Gi", "2Gi", "1.5Gi", "2Ti"), strict=True):
        for text in (size, size.lower(), size.upper()):
            objects = render(chart, f"memory={text},storage.size={text}")
            limit = pods_of(objects)["node"]["spec"]["containers"][0]["resources"]["limits"]["memory"]
            [claim] = by_component(objects, "StatefulSet")["node"]["spec"]["volumeClaimTemplates"]
            found = (settings_of(objects)["memory"], limit, claim["spec"]["resources"]["requests"]["storage"])
            expect(f"{text} is a size", (f"{count}B", f"{2 * (count >> 20) + 128}Mi", quantity), found)


def check_http_keys(chart: Path) -> None:
    for is_on, ports in {"false": [7400], "true": [7400, 7402]}.items():
        objects = render(chart, f"settings.http-kv={is_on},networkPolicy.enabled=true,{SOURCES}")
        served = [port["port"] for port in by_component(objects, "Service")["client"]["spec"]["ports"]]
        rules = by_component(objects, "NetworkPolicy")["node"]["spec"]["ingress"]
        shop = {"podSelector": {"matchLabels": {"app": "shop"}}}
        allowed = [port["port"] for rule in rules if shop in rule["from"] for port in rule["ports"]]
        expect(f"with http-kv={is_on}, clients reach {ports}", (ports, ports), (served, allowed))
    objects = render(chart, "settings.http-kv=true,networkPolicy.enabled=true")
    rules = by_component(objects, "NetworkPolicy")["node"]["spec"]["ingress"]
    expect("without clients, no rule allows everyone", True, all(rule["from"] for rule in rules))


def check_service_monitors(chart: Path) -> None:
    expect("no ServiceMonitor by default", {}, by_component(render(chart, EVERY_POD), "ServiceMonitor"))
    alerts = (DEPLOY / "monitoring/alerts.yml").read_text()
    [(nodes, not_nodes)] = re.findall(r'up{job=~"([^"]+)", job!~"([^"]+)"}', alerts)
    others = re.findall(r'up{job=~"([^"]+)"}', alerts)
    values = f"{EVERY_POD},{MONITOR},serviceMonitor.labels.release=1,serviceMonitor.interval=20s,settings.http-kv=true"
    for name in ("annulus", "shop-annulus", "my-annulus-prod", "kv"):
        objects = render(chart, f"{values},fullnameOverride={name}")
        targets = [
            (service["spec"]["selector"][COMPONENT], endpoint)
            for monitor in by_component(objects, "ServiceMonitor").values()
            for service in by_component(objects, "Service").values()
            if monitor["spec"]["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
            for endpoint in monitor["spec"]["endpoints"]
            if endpoint["port"] in [port["name"] for port in service["spec"]["ports"]]
        ]
        scraped = sorted(pod for pod, _ in targets)
        expect(f"{name}: each pod is scraped once", ["autoscale", "backup-log", "node", "redis"], scraped)
        jobs = {pod: endpoint["relabelings"][0]["replacement"] for pod, endpoint in targets}
        found = [pod for pod, job in jobs.items() if re.fullmatch(nodes, job) and not re.fullmatch(not_nodes, job)]
        expect("the alerts take only the nodes for nodes", ["node"], found)
        found = [pod for pod, job in jobs.items() if any(re.fullmatch(pattern, job) for pattern in others)]
        expect("they find the other jobs", ["autoscale", "backup-log"], sorted(found))
    endpoints = dict(targets)
    hosts = {pod: found["tlsConfig"]["serverName"] for pod, found in targets if found.get("scheme") == "https"}
    expected = {"node": "kv-0.kv-peers.db.svc.cluster.local", "redis": "kv-redis.db.svc.cluster.local"}
    expect("TLS verifies the names in the certificates", expected, hosts)
    tokens = {pod: found["authorization"]["credentials"] for pod, found in targets if "authorization" in found}
    expect("only the nodes get the token", {"node": {"name": "token", "key": "token"}}, tokens)
    labels = by_component(objects, "ServiceMonitor")["peers"]["metadata"]["labels"]
    expect("the labels and the interval apply", ("1", "20s"), (labels["release"], endpoints["node"]["interval"]))


def check_values(early_chart: Path) -> None:
    for values, message in INVALID.items():
        expect(f"{values} is refused", True, message in attempt("helm", "template", CHART, f"--set={values}").stderr)
    for chart in (CHART, early_chart):
        check_pod_metadata(chart)
        check_service_account(chart)
        check_names(chart)
        check_settings(chart)
        check_http_keys(chart)
        check_service_monitors(chart)
