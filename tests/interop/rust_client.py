"""Builds the program of docs/rust-client.md outside the workspace, against a local git URL, and runs it.

Usage: python3 tests/interop/rust_client.py PATH_TO_ANNULUS [PORT]

Needs cargo, git and a crate registry. The program uses the client of the last commit. Like a user's, it resolves its
own dependencies and has none of the workspace's build settings. One node runs on PORT (28400) and the next two ports.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from support import ROOT
from support.network import fetch
from support.nodes import HTTP, dev_command
from support.processes import run, serve
from support.script import require, workspace

DEFAULT_PORT = 28400
TIMEOUT_S = 60
PACKAGE = '[package]\nname = "outside"\nedition = "2024"\n\n[profile.dev]\ndebug = false\n\n'
EXPECTED = ['Some(b"on")', 'Some(b"on") from Cluster', 'Some(b"on") from Cache']
ENVIRONMENT = {name: value for name, value in os.environ.items() if not re.match("ANNULUS_|RUSTFLAGS", name)}


def documented(language: str, placeholder: str, replacement: str) -> str:
    """Returns the manual's first code block in a language, with its placeholder replaced."""
    manual = (ROOT / "docs" / "rust-client.md").read_text(encoding="utf-8")
    block = re.search(f"```{language}\n(.*?)```", manual, re.DOTALL)
    if block is None or placeholder not in block[1]:
        sys.exit(f"the first {language} block of docs/rust-client.md must contain {placeholder}")
    return block[1].replace(placeholder, replacement)


def build(project: Path, port: int) -> Path:
    git = ["git", "rev-parse", "HEAD"]
    commit = subprocess.run(git, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()
    source = f'"{ROOT.as_uri()}", rev = "{commit}"'
    (project / "src").mkdir(parents=True)
    (project / "Cargo.toml").write_text(PACKAGE + documented("toml", '"https://git.example.com/annulus"', source))
    (project / "src" / "main.rs").write_text(documented("rust", "127.0.0.1:7400", f"127.0.0.1:{port}"))
    subprocess.run(["cargo", "build", "--target-dir", "target"], cwd=project, env=ENVIRONMENT, check=True)
    return project / "target" / "debug" / "outside"


def main() -> None:
    match sys.argv[1:]:
        case [annulus]:
            port = DEFAULT_PORT
        case [annulus, number] if number.isdecimal() and 0 < int(number) < 65534:
            port = int(number)
        case _:
            sys.exit(__doc__)
    require("cargo", "git", annulus)
    dev = dev_command(os.path.abspath(shutil.which(annulus) or annulus), port, "--nodes 1")
    with workspace() as cleanup:
        program = build(Path("project").resolve(), port)
        serve("dev", dev, lambda: fetch(port + HTTP, "readyz", timeout_s=5), cleanup, TIMEOUT_S, ENVIRONMENT)
        output = run(program, timeout_s=TIMEOUT_S, env=ENVIRONMENT)
    print(output, end="")
    if [line.split(",")[0] for line in output.splitlines()] != EXPECTED:
        sys.exit(f"expected lines that start with {EXPECTED}")
    print("ok: a program outside the workspace builds from a git URL and runs")


if __name__ == "__main__":
    main()
