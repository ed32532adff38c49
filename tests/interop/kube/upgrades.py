"""Checks upgrades: from the previous release, while a pod is down, and of a release that does not run at all."""

import argparse
import json
import re
from contextlib import suppress
from pathlib import Path

from support import ROOT

from kube import release
from kube.cluster import pod_logs, volume_of
from kube.commands import HELM, KUBECTL, create, expect, expect_text, get, run, wait_until
from kube.images import import_annulus_image
from kube.load import under_load

NO_WAIT = ()
RECREATED = "replaced all of them at once"


def chart_of(annulus: str) -> Path:
    """The chart of the commit from which a program was built."""
    [commit] = re.findall(r"\(([0-9a-f]+)\)", run(annulus, "version"))
    run("git", "-C", ROOT, "archive", f"--output={Path('old-chart.tar').absolute()}", commit, "deploy/helm/annulus")
    run("tar", "--extract", "--file=old-chart.tar")
    return Path("deploy/helm/annulus").absolute()


def expect_image(what: str, tag: str) -> None:
    images = [pod["spec"]["containers"][0]["image"] for pod in release.pods("node") + release.pods("redis")]
    expect(f"{what}: every pod runs the {tag} image", {tag}, {image.split(":")[1] for image in images})


def check_previous_release(options: argparse.Namespace) -> None:
    import_annulus_image(options.old, "old")
    release.install("image.tag=old,redis.enabled=true", *release.WAIT, chart=chart_of(options.old))
    release.store_sample()
    release.expect_nodes("the previous release", [1, 2, 3], [])
    with under_load("upgrade and rollback"):
        release.upgrade("image.tag=new")
        expect_image("upgrade", "new")
        release.expect_nodes("upgrade", [1, 2, 3], [])
        release.roll_back(to=1)
        expect_image("rollback", "old")
        release.expect_nodes("rollback", [1, 2, 3], [])
    with under_load("finished upgrade"):
        release.upgrade("image.tag=new")
        expect_image("second upgrade", "new")
        release.kvctl("upgrade finish --yes")
        release.expect_nodes("finished upgrade", [1, 2, 3], [])


def detach_volume(ordinal: int) -> Path:
    """Keeps a pod from starting. Returns the argument for `attach_volume`."""
    volume = volume_of(f"data-annulus-{ordinal}")
    volume.rename(volume.with_suffix(".detached"))
    run(*KUBECTL, "delete", "pod", f"annulus-{ordinal}")
    wait_until("the pod is created again", lambda: release.pod(ordinal))
    return volume


def attach_volume(volume: Path) -> None:
    volume.with_suffix(".detached").rename(volume)


def wait_for_new_pod(ordinal: int, change: str) -> None:
    """Waits for the pod that has the annotation `change` with this value."""

    def is_replaced() -> bool:
        return bool(release.pod(ordinal)["metadata"]["annotations"]["change"] == change)

    wait_until(f"pod {ordinal} is replaced", is_replaced, ignoring=KeyError)


def set_update_strategy(strategy: object) -> None:
    patch = json.dumps({"spec": {"updateStrategy": strategy}})
    run(*KUBECTL, "patch", "statefulset", "annulus", "--type=merge", f"--patch={patch}")


def check_refusal() -> None:
    for down, others in {1: (0, 2), 0: (1, 2)}.items():
        before = release.processes(*others)
        volume = detach_volume(down)
        with under_load(f"pod {down} is down"):
            error = release.try_upgrade("podAnnotations.change=refused").stderr
            reason = f"annulus-{down} is not ready, and this upgrade would also stop annulus-2"
            expect_text("an upgrade that would stop a second pod is refused", reason, error)
            expect_text("so is an eviction", "disruption budget", release.evict("annulus-2"))
            release.upgrade(f"service.annotations.down=pod-{down}", NO_WAIT)
        expect("an upgrade that leaves the pods alone passes", before, release.processes(*others))
        attach_volume(volume)
        release.expect_nodes("the volume is back", [1, 2, 3], [])


def check_override() -> None:
    volume = detach_volume(0)
    [override] = re.findall(r"--set (\S+)", release.try_upgrade("podAnnotations.change=forced").stderr)
    release.upgrade(f"podAnnotations.change=forced,{override}", NO_WAIT)
    wait_for_new_pod(2, "forced")
    attach_volume(volume)
    release.wait_for_rollout()
    release.expect_nodes("the override that the error names", [1, 2, 3], [])


def check_manual_order() -> None:
    """Follows the manual's way to give the pod that is down new values first."""
    volume = detach_volume(0)
    error = release.try_upgrade("podAnnotations.change=manual").stderr
    expect_text("--reuse-values does not repeat an override", "annulus-0 is not ready", error)
    with under_load("replacing the pod that is down first"):
        others = release.processes(1, 2)
        set_update_strategy({"type": "OnDelete", "rollingUpdate": None})
        release.upgrade("podAnnotations.change=manual", NO_WAIT)
        run(*KUBECTL, "delete", "pod", "annulus-0")
        wait_for_new_pod(0, "manual")
        attach_volume(volume)
        release.expect_nodes("OnDelete", [1, 2, 3], [])
        expect("no other pod has stopped", others, release.processes(1, 2))
        set_update_strategy(None)
        wait_for_new_pod(1, "manual")
        release.wait_for_rollout()


def check_stalled_update() -> None:
    """A bad value keeps down the first pod of an update. Either a rollback or a corrected value repairs it."""
    working = release.revision()
    others = release.processes(0, 1)
    with under_load("stalled updates"):
        error = release.try_upgrade("image.tag=missing", ("--timeout=10s",)).stderr
        expect_text("a missing image already fails the first hook", "pre-upgrade hooks failed", error)
        release.upgrade("image.tag=new,settings.log-format=xml,podAnnotations.change=broken", NO_WAIT)
        wait_until("the pod rejects its settings", lambda: "log-format" in release.log("2"))
        release.roll_back(to=working)
        expect("a rollback replaces only the broken pod", others, release.processes(0, 1))
        release.upgrade("resources.requests.cpu=1000,podAnnotations.change=large", NO_WAIT)
        wait_for_new_pod(2, "large")
        release.upgrade("resources.requests.cpu=100m,podAnnotations.change=corrected")
    release.expect_nodes("a corrected value", [1, 2, 3], [])


def check_rollout_restart() -> None:
    """The manual warns of this."""
    volume = detach_volume(0)
    healthy = release.pod(2)["metadata"]["uid"]
    run(*KUBECTL, "rollout", "restart", "statefulset/annulus")
    wait_until("a second pod is replaced", lambda: release.pod(2)["metadata"]["uid"] != healthy, ignoring=KeyError)
    expect("`kubectl rollout restart` stops a second pod", False, release.is_ready(release.pod(0)))
    attach_volume(volume)
    release.wait_for_rollout()
    release.expect_nodes("rollout restart", [1, 2, 3], [])


def check_pod_down(options: argparse.Namespace) -> None:
    release.install("", *release.WAIT)
    release.store_sample()
    check_refusal()
    check_override()
    check_manual_order()
    check_stalled_update()
    check_rollout_restart()


def repair(what: str, values: str) -> None:
    expect_text(f"{what}: the upgrade recreates the pods", RECREATED, release.upgrade(values))
    release.store_sample()
    release.expect_nodes(what, [1, 2, 3], [])


def count_pods(phase: str) -> int:
    return sum(pod["status"]["phase"] == phase for pod in release.pods("node"))


def check_repair(options: argparse.Namespace) -> None:
    create("ResourceQuota", {"name": "storage"}, spec={"hard": {"requests.storage": "1Ti"}})
    with suppress(RuntimeError):
        release.install("image.tag=missing,storage.className=missing", "--wait", "--timeout=10s")
    expect("the install fails", "failed", json.loads(run(*HELM, "status", "annulus", "-o", "json"))["info"]["status"])
    wait_until("the pods wait for their volumes", lambda: count_pods("Pending") == 3)
    repair("a wrong image and storage class", "image.tag=new,storage.className=local")
    release.uninstall()

    # Three of these pods fit on the machine, and `annulus init` waits for all five.
    cores = int(get("node/machine")["status"]["allocatable"]["cpu"])
    release.install(f"replicas=5,resources.requests.cpu={cores * 280}m")
    wait_until("the machine is full", lambda: (count_pods("Running"), count_pods("Pending")) == (3, 2))
    init = max(release.pods("init"), key=lambda pod: pod["metadata"]["creationTimestamp"])
    wait_until("the init job has given up once", lambda: "annulus init: " in pod_logs(init["metadata"]["name"]))
    repair("too many replicas", "replicas=3")
    release.uninstall()

    release.install("settings.log-format=xml", chart=release.with_early_values())
    wait_until("a node rejects its settings", lambda: "log-format" in release.log("0"))
    notes = release.upgrade("service.annotations.team=db", NO_WAIT)
    expect("an upgrade that does not change the pods keeps them", False, RECREATED in notes)
    expect_text("its hooks pass without a cluster", "skipped", release.log("drain"))
    repair("a wrong setting", "settings.log-format=text,serviceAccount.create=true")
    check_outage()


def check_outage() -> None:
    """A bad value reaches every pod of a cluster that has data."""
    # The changed job resources replace the init job with one that cannot succeed.
    release.upgrade("resources.requests.cpu=1000,jobResources.requests.cpu=1000", ("--no-hooks",))
    run(*KUBECTL, "delete", "pods", "--selector=app.kubernetes.io/component=node")
    wait_until("no pod can start", lambda: count_pods("Pending") == 3)
    plan = release.upgrade("resources.requests.cpu=100m,replicas=2", ("--dry-run=server",))
    expect("a scale-down of a cluster with data never recreates the pods", False, RECREATED in plan)
    notes = release.upgrade("resources.requests.cpu=100m,jobResources.requests.cpu=50m")
    expect_text("an upgrade repairs a cluster without a ready pod", RECREATED, notes)
    release.expect_nodes("the volumes are kept", [1, 2, 3], [])
    error = release.try_upgrade("fullnameOverride=other").stderr
    expect_text("an upgrade cannot rename the cluster", "set fullnameOverride=annulus", error)
