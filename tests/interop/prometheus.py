"""Checks the alert rules, the dashboard and the HAProxy example against real clusters.

Usage: python3 tests/interop/prometheus.py PATH_TO_ANNULUS

Needs prometheus, promtool, haproxy, and the Python packages grpcio, grpcio-tools and pyyaml. It runs a three-node
cluster on loopback ports twice: in plain text, and with TLS and tokens. The files in deploy/ are used as they are,
except for addresses and intervals. A failed check raises an exception and prints the logs.
"""

import json
import math
import os
import re
import shutil
import signal
import time
import zlib
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import yaml
from support import ROOT
from support.balancer import PROMETHEUS, TIMEOUT_S, BalancedCluster, Watcher, create, get, run, start_haproxy, wait_for
from support.clients import generate_stubs, stubs
from support.network import reserve_ports
from support.nodes import dev_command
from support.processes import logged, serve, spawn
from support.script import program_argument, require, workspace

MONITORING = ROOT / "deploy/monitoring"
# The name that the Prometheus Operator gives the job of the Helm release "prod".
JOB = "prod-annulus-peers"
MACHINE_CHECKS = {
    "busy-node",
    "slow-node",
    "slow-disk",
    "disk-recovering",
    "low-disk-space",
    "low-file-limit",
    "memory-limit",
}
# These alerts have the label `instance`, but not the other labels of their target.
AGGREGATED_ALERTS = {"AnnulusReplicaHalted", "AnnulusReplicaLagging", "AnnulusOverloaded", "AnnulusTransactionStuck"}
# The long-running commands of `kvctl` export these, and nodes do not.
KVCTL_METRICS = {
    "annulus_mirror_lag_seconds",
    "annulus_mirror_copying",
    "annulus_log_age_seconds",
    "annulus_log_gaps_total",
    "annulus_log_steps_total",
    "annulus_standby_age_seconds",
    "annulus_standby_changes_total",
} | {
    f"annulus_autoscale_{name}"
    for name in ("needed_nodes", "max_nodes", "step_stalled_seconds", "step_halted", "hook_failed")
}
# Grafana's variables, with all nodes selected.
VARIABLES = {"$job": JOB, "$instance": ".*", "$__rate_interval": "1m"}


class Cluster(BalancedCluster):
    """A dev cluster in the current directory, which Prometheus scrapes."""

    def dev(self, line: str) -> None:
        run(self.annulus, "dev", *line.split(), "--dir", "cluster")

    def kvctl(self, line: str) -> str:
        admin = "--ca ca.pem --cert cluster/certs/admin.pem --key cluster/certs/admin.key" if self.tls else ""
        return run(self.annulus, *f"kvctl --endpoints 127.0.0.1:{self.port} --timeout 20s {admin} {line}".split())

    def metrics(self) -> str:
        if not self.tls:
            return get(f"http://127.0.0.1:{self.port + 2}/metrics")
        return get(f"https://127.0.0.1:{self.port + 2}/metrics", Path("prometheus.token").read_text().strip())

    def query(self, expression: str) -> list[dict[str, Any]]:
        reply = get(f"http://127.0.0.1:{self.port + PROMETHEUS}/api/v1/query?{urlencode({'query': expression})}")
        return [series for series in json.loads(reply)["data"]["result"] if math.isfinite(float(series["value"][1]))]

    def alerts(self, selector: str = "ALERTS") -> set[str]:
        """The names of the pending and firing alerts."""
        names = {series["metric"]["alertname"] for series in self.query(selector)}
        # Findings about the machine may be true. `check_load` looks at the others.
        names.discard("AnnulusHealthFinding")
        disk = shutil.disk_usage(".")
        # This alert is correct on a machine whose disk is nearly full.
        return names - {"AnnulusDiskSpaceLow"} if disk.free < max(0.11 * disk.total, 2 << 30) else names


def rules() -> list[dict[str, Any]]:
    groups = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


def on_kubernetes(test: Any, neighbours: list[Any]) -> Any:
    """The same test with a prefixed job, two Services per pod, and a cluster of the same name in another namespace."""
    test = json.loads(re.sub(r'(job=\\"|"job": ")annulus(?!-)', rf"\1{JOB}", json.dumps(test)))
    services = ["peers", "client"]

    def relabel(series: list[Any], labels: str) -> list[Any]:
        return [item | {"series": item["series"].replace("{", f"{{{labels}, ")} for item in series]

    own = [relabel(test["input_series"], f'namespace="db", service="{it}", endpoint="http"') for it in services]
    test["input_series"] = own[0] + own[1] + relabel(neighbours, 'namespace="staging"')
    for case in test.get("alert_rule_test", []):
        expected = []
        for alert in case["exp_alerts"]:
            labels = alert["exp_labels"] | {"namespace": "db"}
            per_target = "instance" in labels and case["alertname"] not in AGGREGATED_ALERTS
            targets = [{"service": service, "endpoint": "http"} for service in services] if per_target else [{}]
            expected += [alert | {"exp_labels": labels | target} for target in targets]
        case["exp_alerts"] = expected
    return test


def healthy_cluster() -> list[Any]:
    """Series that would hide most problems of a cluster that they were mistaken for."""
    values = {"up": "1", "annulus_health_age_seconds": "1", "annulus_requests_total": "0+60000"}
    values |= {f'annulus_group_gate_open,group="{group}"': "1" for group in range(3)}
    values |= {'annulus_node_info,node="3"': "1", 'annulus_manager_node_down,node="3"': "0"}
    values |= {"annulus_backup_last_success_timestamp_seconds": "0+60"}
    return [
        {"series": re.sub(r"^(\w+)(.*)", rf'\1{{job="{JOB}",instance="z"\2}}', name), "values": f"{value}x1700"}
        for name, value in values.items()
    ]


def check_rules(directory: Path) -> None:
    run("promtool", "check", "rules", "--lint-fatal", shutil.copy(MONITORING / "alerts.yml", str(directory)))
    files = sorted(MONITORING.glob("*.test.yml"))
    run("promtool", "test", "rules", *map(str, files), timeout_s=600)
    # Other loaders read the series "0x5" as a number.
    suites = [yaml.load(file.read_text(), yaml.BaseLoader) for file in files]
    tests = [test for suite in suites for test in suite["tests"]]
    fired = {case["alertname"] for test in tests for case in test.get("alert_rule_test", []) if case["exp_alerts"]}
    runbooks = set(re.findall(r"(?m)^### (Annulus\w+)$", (ROOT / "docs/operations/alerts.md").read_text()))
    alerts = [rule for rule in rules() if "alert" in rule]
    names = {rule["alert"] for rule in alerts}
    assert names == fired, f"alerts and tests differ in {names ^ fired}"
    assert names == runbooks, f"alerts and runbooks differ in {names ^ runbooks}"
    for rule in alerts:
        assert rule["annotations"]["runbook"] == f"docs/operations/alerts.md#{rule['alert'].lower()}", rule
    print(f"ok: each of {len(names)} alerts has a runbook, and fires in a rule test")

    checks = set("|".join(re.findall(r'check[=!]~?"([^"]*)"', " ".join(rule["expr"] for rule in rules()))).split("|"))
    documented = set(re.findall(r"(?m)^\| `([\w-]+)`", (ROOT / "docs/operations/doctor.md").read_text()))
    assert checks <= documented, f"unknown checks: {checks - documented}"

    # The first needs a Prometheus without any cluster, and the second has its own Service.
    skipped = {"service discovery finds no node", "alerts keep the labels of their target"}
    moved = [on_kubernetes(it, healthy_cluster()) for it in tests if it["name"] not in skipped]
    (directory / "moved.yml").write_text(yaml.safe_dump(suites[0] | {"tests": moved}))
    run("promtool", "test", "rules", str(directory / "moved.yml"), timeout_s=600)
    print(f"ok: {len(moved)} rule tests also pass with a prefixed job, two Services and a second cluster")


def check_queries(cluster: Cluster) -> None:
    dashboard = json.loads((MONITORING / "grafana/dashboards/annulus.json").read_text())
    targets = [target for panel in dashboard["panels"] for target in panel.get("targets", [])]
    variables = [variable["query"] for variable in dashboard["templating"]["list"] if variable["type"] == "query"]
    # Each entry is a query and the labels that its result must have.
    queries = [(target["expr"], re.findall(r"{{(\w+)}}", target.get("legendFormat", ""))) for target in targets]
    queries += [(query, [label]) for query, label in re.findall(r"label_values\((.*), (\w+)\)", "\n".join(variables))]
    # A rule returns nothing on a healthy cluster, so its selectors are checked instead, except for the kinds of errors.
    text = "\n".join([rule["expr"] for rule in rules()] + [target["expr"] for target in targets])
    selectors = re.findall(r"annulus_\w+(?:{[^}]*})?", re.sub(r'kind=~?"[^"]*"', 'kind!=""', text))
    queries += [(selector, []) for selector in set(selectors) - KVCTL_METRICS if "pod" not in selector]
    # A healthy cluster has no findings, so `check_kill` covers them.
    queries = [(query, labels) for query, labels in queries if "annulus_health_findings" not in query]
    documented = set(re.findall(r"(?m)^\| `(\w+)", (ROOT / "docs/protocol.md").read_text()))
    kinds = set("|".join(re.findall(r'kind=~?"([^"]*)"', text)).split("|"))
    assert kinds <= documented, f"unknown kinds of errors: {kinds - documented}"

    def has_data(query: str, labels: list[str]) -> bool:
        result = cluster.query(re.sub(r"\$\w+", lambda name: VARIABLES[name[0]], query))
        return bool(result) and all(label in series["metric"] for series in result for label in labels)

    wait_for("queries without data", lambda: [query for query, labels in queries if not has_data(query, labels)], [])
    print("ok: all dashboard queries except the findings return data, and the rules use only metrics that exist")


def check_load(cluster: Cluster) -> None:
    wait_for("alerts of the idle cluster", cluster.alerts, set())
    started = time.monotonic()
    # The second call fails its condition, which gives the error counter a series.
    with cluster.channel() as channel:
        assert all(create(stubs("kv_pb2_grpc").KvStub(channel), b"twice") for _ in range(2))
    cluster.kvctl("quota set cache/ --bytes 1GiB --keys 1000 --evict --yes")
    cluster.kvctl("backup backups")
    cluster.kvctl("bench --workload a --in-flight 4 --keys 100 --seconds 5")
    # promtool's lint objects to the abbreviated unit of one released metric, which must keep its name.
    run("promtool", "check", "metrics", stdin=cluster.metrics().replace("_cpu_us_total", "_cpu_renamed_total"))
    print("ok: promtool accepts the metrics, except for the name annulus_process_cpu_us_total")
    # Some metrics exist only with TLS.
    if cluster.tls:
        check_queries(cluster)
    alerts = cluster.alerts(f"last_over_time(ALERTS[{int(time.monotonic() - started)}s])")
    assert not alerts, f"the cluster had {alerts}; a very busy machine can cause that"
    findings = {series["metric"]["check"] for series in cluster.query("last_over_time(annulus:findings[1h])")}
    assert findings <= MACHINE_CHECKS, f"the cluster had the findings {findings}"
    groups = json.loads(get(f"http://127.0.0.1:{cluster.port + PROMETHEUS}/api/v1/rules"))["data"]["groups"]
    assert [rule["health"] for group in groups for rule in group["rules"]] == ["ok"] * len(rules()), groups
    print("ok: no alert is pending on the idle or the loaded cluster")


def check_kill(cluster: Cluster, prometheus_pid: int) -> None:
    keys = [b"watched/%02d" % number for number in range(40)]
    with ExitStack() as channels:
        # Round robin puts one watcher on each node.
        watchers = [Watcher(channels.enter_context(cluster.channel())) for _ in range(3)]
        kv = stubs("kv_pb2_grpc").KvStub(channels.enter_context(cluster.channel()))
        assert all(create(kv, key) for key in keys[:10])
        assert not logged("haproxy", "is DOWN"), "a ready node failed its health check"
        cluster.dev("stop-node 2 --kill")
        wait_for("writes after the kill", lambda: all(create(kv, key) for key in keys))
        wait_for("the health check", lambda: logged("haproxy", "annulus/node2 is DOWN"))
        for key in keys:
            assert kv.Get(stubs("kv_pb2").GetRequest(key=key), timeout=5).value == b"v"
        for watcher in watchers:
            assert watcher.take(len(keys)) == keys
        assert sorted(watcher.breaks for watcher in watchers) == [0, 0, 1], [watcher.breaks for watcher in watchers]
    print("ok: reads, writes and watches pass through HAProxy, and survive a node kill")

    # These depend on how many requests the election hit.
    def alerts() -> set[str]:
        return cluster.alerts() - {"AnnulusRequestsFailing", "AnnulusHighLatency", "AnnulusBudgetBurningFast"}

    wait_for("alerts without one node", alerts, {"AnnulusNodeDown", "AnnulusUnderReplicated"})

    def down_nodes() -> list[str]:
        labels = [series["metric"] for series in cluster.query('ALERTS{alertname="AnnulusNodeDown"}')]
        return sorted(found.get("instance") or found["node"] for found in labels)

    wait_for("the manager's view", lambda: len(cluster.query('annulus_manager_node_down{node="2"} == 1')), 1)
    wait_for("the finding", lambda: len(cluster.query('annulus:findings{check="node-down", node="2"}')), 1)
    target = f"127.0.0.1:{cluster.port + 12}"
    wait_for("one alert for the node", down_nodes, [target])
    # Like a pending pod, the node now has no target.
    config = Path("prometheus.yml")
    config.write_text(config.read_text().replace(f'"{target}", ', ""))
    os.kill(prometheus_pid, signal.SIGHUP)
    wait_for("the alert for a node without a target", down_nodes, ["2"])
    print("ok: a node that is down raises one alert, with or without a target")

    cluster.dev("stop-node 3 --kill")
    expected = {"AnnulusNodeDown", "AnnulusNoLeader", "AnnulusNoManager"}
    wait_for("alerts without two nodes", lambda: alerts() - {"AnnulusUnderReplicated"}, expected)
    print("ok: killing one node, and then another, raises the expected alerts")


def plant_history(cluster: Cluster) -> None:
    """Gives node 1 four days in which its first shard grew, so that it has a disk forecast."""
    messages, now_ms = stubs("diagnostics_pb2"), int(time.time() * 1000)
    samples = [{"at_ms": now_ms - (96 - hour) * 3_600_000, "shard_bytes": [hour << 20]} for hour in range(97)]
    body = messages.SizeHistory(samples=samples).SerializeToString()
    cluster.dev("stop-node 1")
    Path("cluster/node-1/size-history").write_bytes(b"\1" + zlib.crc32(body).to_bytes(4) + body)
    cluster.dev("start-node 1")


def check(cluster: Cluster, cleanup: ExitStack) -> None:
    port = cluster.port
    dev = dev_command(cluster.annulus, port, f"--shards 8 {'--tls' if cluster.tls else ''}")
    serve("dev", dev, lambda: logged("dev", "Ctrl-C"), cleanup, TIMEOUT_S)
    plant_history(cluster)
    if cluster.tls:
        shutil.copy("cluster/certs/ca.pem", ".")
        cluster.kvctl("auth user add prometheus monitor --yes")
        Path("prometheus.token").write_text(cluster.kvctl("auth token create prometheus --yes -o value"))

    targets = {f"node{n + 1}:7402": f"127.0.0.1:{port + 10 * n + 2}" for n in range(3)}
    intervals = {"scrape_interval: 15s": "scrape_interval: 2s", "evaluation_interval: 15s": "evaluation_interval: 1s"}
    cluster.configure(MONITORING / "prometheus.yml", targets | intervals | {"job_name: annulus": f"job_name: {JOB}"})
    cluster.configure(MONITORING / "alerts.yml", {"interval: 2m": "interval: 1s"})
    args = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]
    prometheus_pid = spawn("prometheus", [*args, f"--web.listen-address=127.0.0.1:{port + PROMETHEUS}"], cleanup).pid

    wait_for("ready nodes", lambda: len(cluster.query("annulus_node_ready == 1")), 3)
    start_haproxy(cluster, cleanup)

    check_load(cluster)
    check_kill(cluster, prometheus_pid)


def main() -> None:
    annulus = program_argument(__doc__)
    require("prometheus", "promtool", "haproxy")
    with workspace():
        check_rules(Path.cwd())
    generate_stubs(2 * TIMEOUT_S)
    for tls in [False, True]:
        print("with TLS and tokens" if tls else "in plain text")
        with workspace() as cleanup:
            check(Cluster(annulus, reserve_ports(cleanup, 3), tls), cleanup)
    print("all checks passed")


if __name__ == "__main__":
    main()
