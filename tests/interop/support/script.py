"""Reads a script's command line and runs its parts. A failed part prints its logs, and the other parts still run."""

import argparse
import os
import shutil
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path

Part = Callable[[argparse.Namespace, ExitStack], None]
Parts = Mapping[str, Part]


def program_argument(usage: str | None) -> str:
    """The path of the binary, for a script without other arguments."""
    if len(sys.argv) != 2:
        sys.exit(usage)
    return os.path.realpath(sys.argv[1], strict=True)


def require(*tools: str) -> None:
    if missing := [tool for tool in tools if not shutil.which(tool)]:
        sys.exit(f"not on PATH: {', '.join(missing)}")


def positive(word: str) -> int:
    if int(word) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(word)


def parse_options(parser: argparse.ArgumentParser, parts: Parts, old_parts: Parts | None = None) -> argparse.Namespace:
    """Adds the common arguments. The result's `parts` has the name and function of each selected part."""
    parser.add_argument("annulus", type=os.path.realpath, help="path of the binary")
    parser.add_argument("parts", nargs="*", help=f"any of {', '.join(parts)}; default: all")
    if old_parts:
        parser.add_argument("--old", type=os.path.realpath, help=f"an earlier release; adds {' and '.join(old_parts)}")
    options = parser.parse_intermixed_args()
    if old_parts and options.old:
        parts = {**parts, **old_parts}
    if unknown := set(options.parts) - set(parts):
        parser.error(f"these parts are unknown{' or need --old' if old_parts else ''}: {', '.join(sorted(unknown))}")
    options.parts = [(name, parts[name]) for name in options.parts or parts]
    return options


@contextmanager
def workspace() -> Iterator[ExitStack]:
    """Runs a block in a temporary current directory, and prints the end of each log if it fails."""
    with tempfile.TemporaryDirectory(prefix="annulus-interop-") as path, chdir(path), ExitStack() as cleanup:
        try:
            yield cleanup
        except BaseException:
            for pattern in ["*.log", "cluster/*.log", "cluster/*/node.log"]:
                for log in sorted(Path().glob(pattern)):
                    print(f"--- {log}\n{log.read_text(errors='replace')[-3000:]}", file=sys.stderr)
            raise


def passes(part: Part, options: argparse.Namespace) -> bool:
    try:
        with workspace() as cleanup:
            part(options, cleanup)
    except Exception:
        traceback.print_exc()
        return False
    return True


def run_parts(options: argparse.Namespace) -> None:
    failed = []
    for name, part in options.parts:
        print(name)
        started_at = time.monotonic()
        if not passes(part, options):
            failed.append(name)
        print(f"  {'failed' if name in failed else 'passed'} after {time.monotonic() - started_at:.0f} s")
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")
    print("all checks passed")
