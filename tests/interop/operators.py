"""Runs seeded random sequences of an operator's commands on real processes, and checks them against a model.

After a full restore or a promotion, the keys must equal the source's at the printed moment, or be a subset in a cache.
Other commands may change only what they announce, and a command must succeed unless the model expects its refusal.

A seed fixes the steps and the writes, but not the instant at which a kill lands. The checks hold for any timing. To
shorten a failure, pass some of its printed steps to --steps. The servers run on loopback ports.
"""

import argparse
import os
import random
import sys
import time
from contextlib import ExitStack
from functools import partial

from operators_model.steps import Operator
from support.script import passes, positive

# The weight of each method of `Operator`, and the choices for each of its arguments.
STEPS = {
    "write": (5, "some some purge"),
    "quota": (3,),
    "backup": (3, "full incremental", "once twice killed"),
    "log": (5, "run stop kill"),
    "listing": (1,),
    "prune": (3, "keep within accept", "once killed backup"),
    "restore": (4, "backup time latest", "once twice killed settings"),
    "undo": (1, "missing force settings"),
    "follow": (2, "run kill"),
    "promote": (4, "keys settings", "once twice killed"),
    "mirror": (1, "source standby spare", "once killed"),
    "export": (1,),
    "share": (1,),
    "crash": (1, "source standby"),
    "snapshot": (1,),
    "rollback": (2, "behind overtaken merged undone", "backup logger running"),
}
NAMES = [name for name, (weight, *_) in STEPS.items() for _ in range(weight)]


def plan(seed: int, length: int) -> list[str]:
    generator = random.Random(seed)
    steps = []
    for _ in range(length):
        name = generator.choice(NAMES)
        steps.append(":".join([name, *(generator.choice(words.split()) for words in STEPS[name][1:])]))
    return steps


def check_seed(seed: int, options: argparse.Namespace, cleanup: ExitStack) -> None:
    started = time.monotonic()
    operator = Operator(options.annulus, seed, cleanup)
    for number, step in enumerate(options.steps or plan(seed, options.length), 1):
        print(f"seed {seed}, step {number} at {time.monotonic() - started:.1f} s: {step}", flush=True)
        operator.perform(number, step)
    print(f"ok: seed {seed} in {time.monotonic() - started:.1f} s")


def seed_range(text: str) -> range:
    first, _, end = text.partition("..")
    seeds = range(int(first), int(end) if end else int(first) + 1)
    if not seeds:
        raise argparse.ArgumentTypeError("the range is empty, because it excludes its end")
    return seeds


def known_step(text: str) -> str:
    name, *variants = text.split(":")
    if name not in STEPS or any(
        word not in words.split() for word, words in zip(variants, STEPS[name][1:], strict=True)
    ):
        raise ValueError(text)
    return text


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("annulus", type=os.path.realpath, help="path of the binary")
    parser.add_argument("--seeds", type=seed_range, default="0..10", help="N or FIRST..END; default: %(default)s")
    parser.add_argument("--length", type=positive, default=50, help="steps per seed; default: %(default)s")
    parser.add_argument("--steps", type=known_step, nargs="+", help="run these steps instead of random ones")
    options = parser.parse_args()
    if failed := [seed for seed in options.seeds if not passes(partial(check_seed, seed), options)]:
        sys.exit(f"failed seeds: {failed}")
    print("all checks passed")


if __name__ == "__main__":
    main()
