"""Checks the Redis gateway with real client libraries, against Valkey's replies, and with access control.

Needs Valkey, Node.js 20 and npm. The servers run on loopback ports in a temporary directory. A failed part prints their
logs, and the other parts still run.
"""

import argparse
import random
import sys
import tempfile
import traceback
from contextlib import ExitStack, chdir
from pathlib import Path

from redis_gateway_checks import compare, libraries, security, servers

PARTS = ["libraries", "compare", "security"]


def check(part: str, options: argparse.Namespace, cleanup: ExitStack) -> None:
    if part == "security":
        security.check(options.annulus, cleanup)
        return
    port = servers.valkey(cleanup) if options.self_test else servers.dev_gateway(options.annulus, cleanup)
    if part == "libraries":
        libraries.check(port)
    else:
        compare.check(servers.valkey(cleanup), port, options.seed, options.commands)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("annulus", type=lambda path: str(Path(path).resolve()), help="path of the binary")
    parser.add_argument("parts", nargs="*", help=f"any of {', '.join(PARTS)}; default: all")
    parser.add_argument("--commands", type=int, default=100_000, help="how many to compare; default: %(default)s")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="default: random")
    parser.add_argument("--self-test", action="store_true", help="replace the gateway by Valkey, and skip security")
    options = parser.parse_intermixed_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown parts: {', '.join(sorted(unknown))}")
    failed = []
    for part in options.parts or PARTS:
        if options.self_test and part == "security":
            continue
        with tempfile.TemporaryDirectory(prefix="annulus-interop-") as path, chdir(path), ExitStack() as cleanup:
            try:
                check(part, options, cleanup)
            except Exception:
                for log in sorted([*Path().glob("*.log"), *Path().glob("cluster/*.log"), *Path().glob("*/*/node.log")]):
                    print(f"--- {log}\n{log.read_text(errors='replace')[-1500:]}", file=sys.stderr)
                traceback.print_exc()
                failed.append(part)
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")
    print("all checks passed")


if __name__ == "__main__":
    main()
