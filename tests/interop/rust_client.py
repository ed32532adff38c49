"""Builds the program of docs/rust-client.md outside the workspace, against a local git URL, and runs it.

Usage: python3 tests/interop/rust_client.py PATH_TO_ANNULUS [PORT]

Needs cargo, git and a crate registry. The program uses the client of the last commit. Like a user's, it resolves its
own dependencies and has none of the workspace's build settings. One node runs on PORT (28400) and the next two ports.
"""

import http.client
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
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


def is_ready(http_port: int) -> bool:
    connection = http.client.HTTPConnection("127.0.0.1", http_port, timeout=5)
    try:
        connection.request("GET", "/readyz")
        return connection.getresponse().status == 200
    except OSError:
        return False
    finally:
        connection.close()


def run(annulus: str, data: Path, port: int, program: Path) -> str:
    command = [annulus, "dev", "--nodes", "1", "--dir", str(data), "--port-base", str(port)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, env=ENVIRONMENT) as cluster:
        try:
            deadline = time.monotonic() + TIMEOUT_S
            while not is_ready(port + 2):
                if cluster.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"`annulus dev` did not become ready; if port {port} is in use, pass another")
                time.sleep(0.1)
            return subprocess.run([program], stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_S, check=True).stdout
        finally:
            cluster.terminate()


def main() -> None:
    match sys.argv[1:]:
        case [annulus]:
            port = DEFAULT_PORT
        case [annulus, number] if number.isdecimal() and 0 < int(number) < 65534:
            port = int(number)
        case _:
            sys.exit(__doc__)
    if missing := [tool for tool in ["cargo", "git", annulus] if shutil.which(tool) is None]:
        sys.exit(f"cannot find {' and '.join(missing)}")
    with tempfile.TemporaryDirectory(prefix="annulus-rust-client-") as directory:
        output = run(annulus, Path(directory, "data"), port, build(Path(directory, "project"), port))
    print(output, end="")
    if [line.split(",")[0] for line in output.splitlines()] != EXPECTED:
        sys.exit(f"expected lines that start with {EXPECTED}")
    print("ok: a program outside the workspace builds from a git URL and runs")


if __name__ == "__main__":
    main()
