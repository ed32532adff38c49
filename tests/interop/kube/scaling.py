"""Checks scaling in both directions, evictions, a lost volume and the autoscaler."""

import argparse
from pathlib import Path

from kube import release
from kube.cluster import ZONE
from kube.commands import KUBECTL, expect, expect_text, get, run, wait_until
from kube.load import under_load


def check_failed_scale_down() -> None:
    # While moves are paused, no drain can finish.
    for line in ("rebalance pause --yes", "node drain 4 --yes"):
        release.kvctl(line)
    expect("the scale-down times out", 1, release.try_upgrade("replicas=3", ("--atomic", "--timeout=60s")).returncode)
    expect_text("it had started to drain", "node 5 is draining", release.log("drain"))
    wait_until("its job has ended", lambda: not release.pods("drain"))
    states = {1: "up", 2: "up", 3: "up", 4: "draining", 5: "up"}
    expect("the rollback cancels its own drain, but not the operator's", states, release.nodes())
    for line in ("node undrain 4 --yes", "rebalance resume --yes"):
        release.kvctl(line)


def check_scale_down() -> None:
    earlier = release.log("drain").count("is draining")
    release.upgrade("replicas=3")
    three_nodes = release.revision()
    expect("the drain hook waits for replicas to move", True, release.log("drain").count("is draining") > earlier)
    release.expect_nodes("scale-down", [1, 2, 3], [4, 5])

    expect("two nodes are refused", 1, release.try_upgrade("replicas=2").returncode)
    expect_text("the hook names the minimum", "keep at least 3", release.log("drain"))
    release.expect_nodes("refused scale-down", [1, 2, 3], [4, 5])

    run(*KUBECTL, "delete", "pvc", "data-annulus-4")
    release.upgrade("replicas=5")
    release.expect_nodes("scale-up on an old and a new volume", [1, 2, 3, 1004, 1005], [4, 5])
    release.roll_back(to=three_nodes)
    release.expect_nodes("rollback to three nodes", [1, 2, 3], [4, 5, 1004, 1005])


def check_scaling(options: argparse.Namespace) -> None:
    release.install("", *release.WAIT)
    release.store_sample()
    expect("nodes know their zone", [ZONE] * 3, [node["zone"] for node in release.kvctl("nodes")])
    before = release.processes(0, 1, 2)
    with under_load("scaling"):
        release.upgrade("replicas=5")
        release.expect_nodes("scale-up", [1, 2, 3, 4, 5], [])
        check_failed_scale_down()
        check_scale_down()
    expect("scaling restarts no pod", before, release.processes(0, 1, 2))


def check_eviction() -> None:
    evicted = release.pod(1)["metadata"]["uid"]
    expect("one pod can be evicted", "", release.evict("annulus-1"))
    expect_text("a second one cannot", "disruption budget", release.evict("annulus-2"))
    wait_until("the pod is replaced", lambda: release.pod(1)["metadata"]["uid"] != evicted, ignoring=KeyError)
    release.expect_nodes("eviction", [1, 2, 3], [])


def check_update_with_lost_volume() -> None:
    """The first pod of a rolling update returns with an empty volume. Its rebuild waits while moves are paused."""
    others = release.processes(0, 1)
    release.kvctl("rebalance pause --yes")
    run(*KUBECTL, "delete", "pvc", "data-annulus-2", "--wait=false")
    release.upgrade("podAnnotations.restart=now", flags=())
    wait_until(
        "the pod waits for its replicas", lambda: "paused" in release.fetch(release.pod(2), "/readyz", "http")[1]
    )
    expect("the update waits for the empty pod", ([0, 1], others), (release.ready_pods(), release.processes(0, 1)))
    release.kvctl("rebalance resume --yes")
    release.wait_for_rollout()
    release.expect_nodes("rolling update with a lost volume", [1, 2, 3], [])


def check_lost_volume(options: argparse.Namespace) -> None:
    release.install("", *release.WAIT)
    release.store_sample()
    release.expect_nodes("install", [1, 2, 3], [])
    with under_load("an eviction and lost volumes"):
        check_eviction()
        run(*KUBECTL, "delete", "pvc/data-annulus-0", "pod/annulus-0")
        release.expect_nodes("the first pod has lost its volume", [1, 2, 3], [])
        check_update_with_lost_volume()


def check_autoscaler() -> None:
    """Needs an idle cluster of three nodes. The policy's minimum stands in for load."""

    def set_minimum(nodes: int) -> None:
        windows = [f'{name} = "2s"' for name in ("interval", "scale-out-window", "scale-in-window")]
        Path("policy.toml").write_text("\ufeff" + "\r\n".join([f"min-nodes = {nodes}", "max-nodes = 4", *windows]))
        release.upgrade("autoscale.enabled=true", ("--set-file=autoscale.policy=policy.toml", *release.WAIT))

    def expect_size(what: str, nodes: int, steps: int) -> None:
        wait_until("the step has finished", lambda: release.log("autoscale").count('"action":"done"') == steps)
        # A new node joins at once, but is down until the name server has forgotten that its name did not exist.
        wait_until("no node is down", lambda: "down" not in release.nodes().values())
        replicas = get("statefulset/annulus")["spec"]["replicas"]
        states = [state for state in release.nodes().values() if state != "removed"]
        expect(what, (nodes, ["up"] * nodes), (replicas, states))

    before = release.processes(0, 1, 2)
    set_minimum(4)
    expect_size("the autoscaler adds a pod", 4, steps=1)
    fourth = release.processes(3)
    release.upgrade("redis.enabled=false")
    expect("an upgrade keeps its number of pods", fourth, release.processes(3))
    set_minimum(3)
    expect_size("it drains, deletes and removes the last pod", 3, steps=2)
    expect("the data is intact", "Ada", release.kvctl("get user:1")["value"])
    set_minimum(4)
    expect_size("it adds that pod again, under a new id", 4, steps=3)
    # Helm 4 refuses to change a field that another client has set.
    release.upgrade("autoscale.enabled=false", ("--force-conflicts", *release.WAIT))
    expect_size("without it, the jobs scale down to `replicas`", 3, steps=3)
    expect("no other pod has restarted", before, release.processes(0, 1, 2))
