"""Checks that a load which outruns compaction slows down evenly, and that a real stall names its cause.

Installs the Python client of this checkout into a temporary directory. TMPDIR must be on a disk with room for twice the
data of all replicas.
"""

import argparse
import base64
import ctypes
import json
import os
import re
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from support.clients import install_client, sdk
from support.cluster import Cluster
from support.network import fetch
from support.nodes import HTTP
from support.processes import ENVIRONMENT, run
from support.script import parse_options, positive, run_parts
from support.waiting import wait_until

MIB = 1 << 20
VALUE_BYTES = 4096
KEYS_PER_GIB = (1 << 30) // VALUE_BYTES
LOAD_TIMEOUT_S = 3600
# The default `wal.budget`.
LOG_BUDGET_MIB = 512
WAITED = "annulus_engine_compaction_wait_seconds_total"
ERRORS = "annulus_request_errors_total"
# Groups split as they grow, and clients retry after these errors until they reach the new group's leader.
SPLIT_ERRORS = {"Moving", "NotLeader", "NotReady", "StaleRoute"}
# An attempt ends with these errors after 1.8 s, and the client repeats it. Such a put takes about 2 s or more.
TIMEOUT_ERRORS = {"OutcomeUnknown", "Overloaded"}
PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT = 17, 0x4206, 0x4207
WAIT_FOR_THREADS = 0x40000000


def samples(port: int) -> list[tuple[str, str, float]]:
    """The name, labels and value of each metric of a node."""
    found = re.findall(r"^(annulus_\w+)(\S*) (\S+)$", fetch(port + HTTP, "metrics") or "", re.MULTILINE)
    return [(name, labels, float(value)) for name, labels, value in found]


def count_puts(cluster: Cluster, metric: str, label: str) -> Counter[str]:
    """Adds up a metric of the puts at all nodes, by the values of one label."""
    counts: Counter[str] = Counter()
    for port in cluster.ports:
        for name, labels, value in samples(port):
            if name == metric and 'operation="put"' in labels:
                counts[labels.split(f'{label}="')[1].split('"')[0]] += int(value)
    return counts


def load(options: argparse.Namespace, cleanup: ExitStack, nodes: int, gib: int) -> None:
    """Writes new keys as fast as the cluster takes them, and the last GiB with `kvctl import`."""
    with open("last.jsonl", "w") as file:
        for number in range(KEYS_PER_GIB):
            value = base64.b64encode(os.urandom(VALUE_BYTES)).decode()
            file.write(f'{{"key": "imported/{number}", "value_base64": "{value}"}}\n')
    env = {**ENVIRONMENT, "ANNULUS_MEMORY": options.memory}
    cluster = Cluster(options.annulus, "node", 128, cleanup, nodes=nodes, env=env)
    kvctl = [options.annulus, "kvctl", *cluster.options]
    keys = max(1, (gib - 1) * KEYS_PER_GIB)
    bench = f"bench --workload put --in-flight 256 --seconds 1 --keep --value-bytes {VALUE_BYTES} --keys {keys}"

    def write() -> tuple[Counter[str], Counter[str]]:
        report = json.loads(run(*kvctl, *bench.split(), timeout_s=LOAD_TIMEOUT_S))
        assert not report["failed"] and report["unknown"] == 0, report
        # An import keeps up to 16 MiB in flight, so its puts take longer. It must only finish.
        counts = count_puts(cluster, "annulus_request_duration_seconds_bucket", "le")
        errors = count_puts(cluster, ERRORS, "kind")
        run(*kvctl, "import", "last.jsonl", timeout_s=LOAD_TIMEOUT_S)
        return counts, errors

    peaks: dict[str, float] = {}
    started = time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        while not writing.done():
            for port in cluster.ports:
                for name, _, value in samples(port):
                    peaks[name] = max(peaks.get(name, 0), value)
            time.sleep(1)
    took_s = time.monotonic() - started
    counts, errors = writing.result()
    log_mib = peaks["annulus_wal_bytes"] / MIB
    slow = {bound: counts["+Inf"] - counts[bound] for bound in ["0.25", "0.5", "1", "2.5"]}
    print(f"{gib} GiB in {took_s:.0f} s, of which writes waited {peaks.get(WAITED, 0):.0f} s")
    print(f"of {counts['+Inf']} puts, these took more seconds than each bound: {slow}")
    print(f"errors: {dict(errors)}; in the import: {dict(count_puts(cluster, ERRORS, 'kind') - errors)}")
    runs, lag_s = peaks["annulus_engine_compaction_backlog_runs"], peaks["annulus_group_lag_seconds"]
    print(f"at most {runs:.0f} runs in level 0, {log_mib:.0f} MiB of log and {lag_s:.1f} s of lag")
    assert set(errors) <= SPLIT_ERRORS | TIMEOUT_ERRORS, "puts have failed"
    assert sum(errors[kind] for kind in TIMEOUT_ERRORS) <= counts["+Inf"] / 1000, "too many puts were repeated"
    assert slow["1"] <= counts["+Inf"] / 1000 and slow["2.5"] == 0, "puts have stalled"
    # The log is purged only after it has exceeded its budget.
    assert log_mib < 2 * LOG_BUDGET_MIB, "a replica has lagged by more than the log's budget"
    assert cluster.kvctl("count imported/")["count"] == KEYS_PER_GIB


def check_one(options: argparse.Namespace, cleanup: ExitStack) -> None:
    load(options, cleanup, 1, options.gib or 16)


def check_three(options: argparse.Namespace, cleanup: ExitStack) -> None:
    load(options, cleanup, 3, options.gib or 4)


@contextmanager
def stopped_thread(pid: int, name: str) -> Iterator[None]:
    """Stops one thread of a child process, as a debugger would."""
    tasks = Path(f"/proc/{pid}/task").iterdir()
    thread = next(int(task.name) for task in tasks if (task / "comm").read_text().strip() == name)
    ptrace = ctypes.CDLL(None).ptrace
    assert ptrace(PTRACE_SEIZE, thread, None, None) == 0 and ptrace(PTRACE_INTERRUPT, thread, None, None) == 0
    os.waitpid(thread, WAIT_FOR_THREADS)
    try:
        yield
    finally:
        ptrace(PTRACE_DETACH, thread, None, None)


def check_stall(options: argparse.Namespace, cleanup: ExitStack) -> None:
    env = {**ENVIRONMENT, "ANNULUS_MEMORY": "64MiB"}
    cluster = Cluster(options.annulus, "node", 128, cleanup, nodes=1, env=env)
    client = cleanup.enter_context(sdk().connect(cluster.endpoints, timeout=4))
    client.put("known", "value")
    errors: Counter[str] = Counter()

    def put(number: int) -> None:
        try:
            client.put(f"key/{number}", os.urandom(MIB // 2))
        except sdk().Error as error:
            errors[error.limit if isinstance(error, sdk().Overloaded) else type(error).__name__] += 1

    def is_stalled() -> bool:
        """Writes a few values, and returns whether all of them have failed."""
        before = errors.total()
        first = time.monotonic_ns()
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(put, range(first, first + 3)))
        return errors.total() == before + 3

    with stopped_thread(cluster.processes[0].pid, "engine compact"):
        print(f"writes stall after {wait_until('the writes stall', is_stalled, 300):.0f} s")
        errors.clear()
        assert is_stalled() and set(errors) == {"compaction"}, errors
        assert client.get("known").value == b"value"
        findings = json.loads(cluster.attempt("doctor").stdout)["findings"]
        assert "compaction-behind" in [finding["check"] for finding in findings], findings
    wait_until("the writes resume", lambda: not is_stalled())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gib", type=positive, help="the data to load; default: 16 on one node, and 4 on three")
    parser.add_argument("--memory", default="512MiB", help="the nodes' `memory` in a load; default: %(default)s")
    options = parse_options(parser, {"one": check_one, "three": check_three, "stall": check_stall})
    install_client()
    run_parts(options)


if __name__ == "__main__":
    main()
