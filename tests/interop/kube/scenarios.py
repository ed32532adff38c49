"""Runs one scenario on a new cluster. helm.py starts this module in the sandbox, with the scenario's name."""

import argparse
import sys

from kube import cluster, manifests, scaling, security, upgrades
from kube.commands import KUBECTL, attempt
from kube.images import import_annulus_image

SCENARIOS = {
    "manifests": manifests.check_manifests,
    "repair": upgrades.check_repair,
    "pod-down": upgrades.check_pod_down,
    "scaling": scaling.check_scaling,
    "lost-volume": scaling.check_lost_volume,
    "tls": security.check_turning_tls_on,
    "secured": security.check_secured_release,
}
OLD_SCENARIOS = {"upgrade": upgrades.check_previous_release}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("scenario")
    parser.add_argument("annulus")
    parser.add_argument("old", nargs="?")
    options = parser.parse_args()
    cluster.start_control_plane()
    if options.scenario != "manifests":
        cluster.start_machine()
        import_annulus_image(options.annulus, "new")
    try:
        (SCENARIOS | OLD_SCENARIOS)[options.scenario](options)
    except Exception:
        print(attempt(*KUBECTL, "get", "events", "--sort-by=.lastTimestamp").stdout[-6000:], file=sys.stderr)
        print(attempt(*KUBECTL, "get", "pods,jobs,pvc", "--output=wide").stdout, file=sys.stderr)
        raise


if __name__ == "__main__":
    main()
