"""Checks the Redis gateway with real client libraries, against Valkey's replies, and with access control.

Needs Valkey, Node.js 26 and npm. The servers run on loopback ports in a temporary directory. A failed part prints their
logs, and the other parts still run.
"""

import argparse
import random
from contextlib import ExitStack
from functools import partial

from redis_gateway_checks import compare, libraries, security, servers
from support.script import parse_options, run_parts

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
    parser.add_argument("--commands", type=int, default=100_000, help="how many to compare; default: %(default)s")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="default: random")
    parser.add_argument("--self-test", action="store_true", help="replace the gateway by Valkey, and skip security")
    options = parse_options(parser, {name: partial(check, name) for name in PARTS})
    if options.self_test:
        options.parts = [(name, part) for name, part in options.parts if name != "security"]
    run_parts(options)


if __name__ == "__main__":
    main()
