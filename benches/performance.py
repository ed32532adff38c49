"""Measures the figures of docs/performance.md, and draws its charts. All parts take about 95 minutes, after the builds.

    python benches/performance.py [PART ...]

Run it as root on an idle Linux machine. It needs cc, etcd and Valkey on PATH, and the packages matplotlib and
./client/python. Each part writes its tables to target/performance/PART.log. A part that fails does not stop the
others. `join` fails if a single put does, which is likely on nodes this small, but still prints its figures.
"""

import argparse
import importlib.util
import os
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import TextIO

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/interop"))
from support.network import HOST, reserve_ports
from support.nodes import dev_command, has_dev_started
from support.processes import serve
from support.script import workspace

ROOT = Path(__file__).resolve().parents[1]
OUT = "target/performance"
NODE = "target/dist/annulus"
BENCH = "target/dist/annulus-bench"
HARNESS = "target/dist/annulus-harness"
PYTHON = shlex.quote(sys.executable)
ROUND = f"--program {NODE} --rounds 1 --seconds 30"
COMPARE = f"{BENCH} compare {ROUND} --redis valkey-server"
SCALE = f"{BENCH} scale {ROUND}"
# Percentages of a core. At 256 in flight, twelve such nodes and their load leave two cores 20 to 30% idle.
QUOTAS = {"put": 8, "cp-get": 5, "txn": 12}
SCALE_RUNS = {(call, in_flight): f"{OUT}/scale-{call}-{in_flight}.json" for call in QUOTAS for in_flight in [256, 1024]}

TOOLS = ["cc", "etcd", "redis-benchmark", "valkey-cli", "valkey-server"]
# With cgroup v2, the benchmark can limit its servers only if it is alone in its cgroup.
NEEDS_SCOPE = Path("/sys/fs/cgroup/cgroup.controllers").exists() and Path("/run/systemd/system").exists()
BUILD = "cargo build --locked --target-dir target"
BUILDS = [
    f"{BUILD} --profile dist -p annulus -p annulus-benches -p annulus-harness "
    "--features annulus-benches/compare --bin annulus --bin annulus-bench --bin annulus-harness",
    f"{BUILD} --release -p annulus --bin annulus",
]

# ENDPOINT stands for a new dev cluster.
PARTS = {
    "throughput": [
        # The nodes get more memory than by default, because etcd and Valkey keep all their data in memory.
        f"env ANNULUS_MEMORY=2GiB {COMPARE} --systems annulus,annulus-unary,annulus-forwarded,etcd,redis "
        f"--keys 1000000 --in-flight 64,1000 --json {OUT}/throughput.json",
        f"{PYTHON} benches/plot.py {OUT}/throughput.json docs/images/throughput.png",
    ],
    "lone-put": [f"{COMPARE} --systems annulus,etcd,redis --workloads put --in-flight 1"],
    "python": [f"{PYTHON} benches/python.py ENDPOINT --in-flight 256 --seconds 30"],
    "scale": [
        *(
            f"{SCALE} --phases healthy,etcd --members 3 --workloads {call} --cpu-percent {QUOTAS[call]} "
            f"--in-flight {in_flight} --json {path}"
            for (call, in_flight), path in SCALE_RUNS.items()
        ),
        f"{PYTHON} benches/plot_scale.py {' '.join(SCALE_RUNS.values())} docs/images/scale.png",
    ],
    "dead-node": [f"{SCALE} --phases healthy,dead --nodes 6 --workloads put,cp-get --cpu-percent 8"],
    "join": [f"{SCALE} --phases paced-join --cpu-percent 8"],
    "overload": [
        f"{BENCH} overload --program {NODE} --phases steps --nodes 3 --cpu-percent 8 --multiples 2,0.7 "
        "--step-seconds 45"
    ],
    "beyond-memory": [f"{COMPARE} --systems annulus,etcd --memory-limit 256MiB --value-bytes 4096 --in-flight 256"],
    "many-keys": [f"{COMPARE} --systems annulus --keys 10000000 --in-flight 1000"],
    "transactions": [f"{BENCH} transfer {ROUND}", f"{BENCH} transfer {ROUND} --accounts 10"],
    "watches": [f"{BENCH} watch {ROUND} --burst 100000"],
    "scans": [f"{BENCH} scan --program {NODE} --keys 300000"],
    "gateway": [f"{PYTHON} benches/redis_gateway.py {NODE} --rounds 1 --seconds 30 --kills 0"],
    "backup-log": [f"{PYTHON} tests/interop/standby.py {NODE} cost --seconds 30"],
    "failover": [f"{HARNESS} failover --times 5"],
    "broken-links": [f"{HARNESS} lasting --faults broken-link,closed-port --seconds 25"],
    "growth": [f"{HARNESS} growth --steps 3,10,3 --merge-after 2s"],
    "profiles": [
        f"{BENCH} compare --program {NODE} --old target/release/annulus --systems annulus --in-flight 64 "
        "--rounds 2 --seconds 30"
    ],
}


def run(command: str, log: TextIO) -> bool:
    with ExitStack() as stack:
        if "ENDPOINT" in command:
            cleanup = stack.enter_context(workspace())
            port = reserve_ports(cleanup, 3)
            serve("dev", dev_command(str(ROOT / NODE), port, ""), has_dev_started, cleanup, 120, os.environ)
            command = command.replace("ENDPOINT", f"{HOST}:{port}")
        if BENCH in command and NEEDS_SCOPE:
            command = f"systemd-run --quiet --scope -p Delegate=yes {command}"
        print(f"$ {command}", file=log, flush=True)
        return subprocess.call(shlex.split(command), cwd=ROOT, stdout=log, stderr=log) == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; default: all")
    parser.add_argument("--no-build", action="store_true", help="measure the programs that are already in target")
    args = parser.parse_args()
    if unknown := [part for part in args.parts if part not in PARTS]:
        parser.error(f"no part is named {unknown[0]!r}; choose from {', '.join(PARTS)}")
    missing = [tool for tool in TOOLS if not shutil.which(tool)]
    missing += [package for package in ["matplotlib", "annulus"] if not importlib.util.find_spec(package)]
    if missing:
        parser.error(f"{', '.join(missing)} must be installed first; see --help")

    (ROOT / OUT).mkdir(parents=True, exist_ok=True)
    # The system's temporary directory may be in memory.
    os.environ["TMPDIR"] = str(ROOT / OUT)
    if not args.no_build and not all(run(build, sys.stderr) for build in BUILDS):
        sys.exit("the build failed")
    failed = []
    for part in args.parts or PARTS:
        print(f"measuring {part}", flush=True)
        with (ROOT / OUT / f"{part}.log").open("w") as log:
            if not all(run(command, log) for command in PARTS[part]):
                failed.append(f"{OUT}/{part}.log")
    if failed:
        sys.exit(f"some parts failed; see {', '.join(failed)}")


if __name__ == "__main__":
    main()
