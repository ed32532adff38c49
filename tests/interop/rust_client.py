"""Builds the manual's Rust programs outside the workspace, and runs them.

Usage: python3 tests/interop/rust_client.py PATH_TO_ANNULUS

The program of docs/rust-client.md uses the last commit, through a local git URL. The README's program and the test of
docs/testing-applications.md use only the packaged crates. Like a user's, they resolve their own dependencies and have
none of the workspace's build settings. Needs cargo, git and a crate registry.
"""

import json
import os
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

from support import ROOT
from support.manual import code_blocks
from support.processes import logged, run, serve
from support.script import program_argument, require, workspace

PACKAGE = '[package]\nname = "outside"\nedition = "2024"\n\n[profile.dev]\ndebug = false\n\n'
CRATES = [f"annulus-{name}" for name in ["client", "proto", "ring", "runtime", "tls", "types"]]
ENVIRONMENT = {name: value for name, value in os.environ.items() if not re.match("ANNULUS_|RUSTFLAGS", name)}


def replaced(text: str, placeholder: str, replacement: str) -> str:
    assert placeholder in text, f"the manual's example must contain {placeholder}"
    return text.replace(placeholder, replacement)


def start_node(annulus: str, cleanup: ExitStack) -> str:
    dev = [annulus, "dev", "--dir=cluster", "--nodes=1", "--port-base=0", "--output=json"]
    serve("dev", dev, lambda: logged("dev", "]}\n"), cleanup)
    ready = next(line for line in Path("dev.log").read_text().splitlines() if line.startswith("{"))
    return json.loads(ready)["endpoints"][0]


def run_program(page: str, source: str, endpoint: str, patches: str = "") -> list[str]:
    """Runs a page's first program, with the client from `source`. Returns the lines of its output."""
    dependencies = code_blocks("docs/rust-client.md", "toml")[0]
    dependencies = replaced(dependencies, 'git = "https://git.example.com/annulus"', source)
    Path("Cargo.toml").write_text(PACKAGE + dependencies + patches)
    Path("src/main.rs").write_text(replaced(code_blocks(page, "rust")[0], "127.0.0.1:7400", endpoint))
    subprocess.run(["cargo", "build", "--target-dir=target"], env=ENVIRONMENT, check=True)
    return run("target/debug/outside").splitlines()


def unpack_crates() -> str:
    """Packages the client, and returns the lines of a manifest that use those files in place of a registry's."""
    packages = [f"--package={name}" for name in CRATES]
    command = ["cargo", "package", "--locked", "--no-verify", "--allow-dirty", f"--target-dir={Path.cwd()}", *packages]
    subprocess.run(command, cwd=ROOT, env=ENVIRONMENT, check=True)
    patches = "\n[patch.crates-io]\n"
    for name in CRATES:
        [crate] = Path("package").glob(f"{name}-*.crate")
        run("tar", "-xf", crate)
        files = {path.name for path in Path(crate.stem).iterdir()}
        assert {"LICENSE", "README.md"} <= files, (name, files)
        assert "python" not in files, name
        patches += f'{name} = {{ path = "{crate.stem}" }}\n'
    return patches


def main() -> None:
    annulus = program_argument(__doc__)
    require("cargo", "git")
    commit = run("git", "-C", ROOT, "rev-parse", "HEAD", env=ENVIRONMENT).strip()
    with workspace() as cleanup:
        endpoint = start_node(annulus, cleanup)
        Path("src").mkdir()
        lines = run_program("docs/rust-client.md", f'git = "{ROOT.as_uri()}", rev = "{commit}"', endpoint)
        expected = ['Some(b"on")', 'Some(b"on") from Cluster', 'Some(b"on") from Cache']
        assert [line.split(",")[0] for line in lines] == expected, lines
        print("ok: a program builds from a git URL and runs")

        lines = run_program("README.md", 'version = "*", features = ["testing"]', endpoint, unpack_crates())
        assert lines[0].startswith('Some(b"Ada") at version '), lines
        Path("tests").mkdir()
        Path("tests/guide.rs").write_text(code_blocks("docs/testing-applications.md", "rust")[0])
        test = ["cargo", "test", "--target-dir=target", "--test=guide"]
        assert " 1 passed" in run(*test, env={**ENVIRONMENT, "ANNULUS_BIN": annulus})
        print("ok: a program and a test with a crash build from the packaged crates and run")


if __name__ == "__main__":
    main()
