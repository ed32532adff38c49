"""Runs helm and kubectl, and reports each expectation that holds."""

import json
import time
from functools import partial
from typing import Any

from support import ROOT, processes, waiting

DEPLOY = ROOT / "deploy"
CHART = DEPLOY / "helm/annulus"
NAMESPACE = "db"
HELM = ("helm", f"--namespace={NAMESPACE}")
KUBECTL = ("kubectl", f"--namespace={NAMESPACE}")
TIMEOUT_S = 300
STARTED = time.monotonic()
# `cluster` adds KUBECONFIG and HOME. The caller's values must not redirect anything.
ENVIRONMENT = dict(processes.ENVIRONMENT)

attempt = partial(processes.attempt, timeout_s=2 * TIMEOUT_S, env=ENVIRONMENT)
run = partial(processes.run, timeout_s=2 * TIMEOUT_S, env=ENVIRONMENT)
wait_until = partial(waiting.wait_until, limit_s=TIMEOUT_S, interval_s=1)


def get(*args: str) -> Any:
    """The output of `kubectl get`, or an empty dict if the object does not exist."""
    return json.loads(run(*KUBECTL, "get", *args, "--ignore-not-found", "--output=json") or "{}")


def create(kind: str, metadata: dict[str, Any], api_version: str = "v1", **fields: object) -> None:
    manifest = {"apiVersion": api_version, "kind": kind, "metadata": metadata, **fields}
    run(*KUBECTL, "create", "--filename=-", stdin=json.dumps(manifest))


def expect(what: str, expected: object, actual: object) -> None:
    if expected != actual:
        raise AssertionError(f"{what}: expected {expected!r}, got {actual!r}")
    print(f"ok ({time.monotonic() - STARTED:.0f} s): {what}", flush=True)


def expect_text(what: str, expected: str, text: str) -> None:
    expect(what, expected, expected if expected in text else text)
