"""Checks the Helm chart on a real Kubernetes cluster with one kubelet.

The part `values` needs only helm. Each other part starts its own cluster in private namespaces, and needs root on Linux
and the programs that .ci/install-nightly-tools installs. A failed part prints the end of each log.
"""

import argparse
import os
import signal
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from kube.release import with_early_values
from kube.sandbox import run_in_sandbox
from kube.scenarios import OLD_SCENARIOS, SCENARIOS
from kube.values import check_values
from support.script import parse_options, require, run_parts

TOOLS = (
    "containerd coredns ctr etcd git helm ip iptables kube-apiserver kube-controller-manager kube-proxy kube-scheduler "
    "kubectl kubelet ldd openssl runc setpriv unshare"
)


def run_values(options: argparse.Namespace, cleanup: ExitStack) -> None:
    require("helm")
    check_values(with_early_values())


def run_scenario(name: str, options: argparse.Namespace, cleanup: ExitStack) -> None:
    require(*TOOLS.split())
    if os.geteuid() != 0:
        sys.exit("run this as root: it creates cgroups and namespaces for a kubelet")
    command = [sys.executable, "-B", "-u", "-m", "kube.scenarios", name, options.annulus]
    if options.old:
        command.append(options.old)
    code = run_in_sandbox(command, {"PYTHONPATH": str(Path(__file__).parent)}, cleanup)
    assert code == 0, f"the scenario exited with {code}"


def main() -> None:
    parts = {"values": run_values} | {name: partial(run_scenario, name) for name in SCENARIOS}
    old_parts = {name: partial(run_scenario, name) for name in OLD_SCENARIOS}
    options = parse_options(argparse.ArgumentParser(description=__doc__), parts, old_parts)
    # Cleans up after SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    run_parts(options)


if __name__ == "__main__":
    main()
