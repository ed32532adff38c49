"""Uses the artifacts of `cargo xtask dist` outside the checkout, without cargo on the path.

Usage: python3 tests/interop/packages.py target/artifacts

The two wheels run the demo and the tests of docs/testing-applications.md, and the Debian package runs the demo. No
process may outlive a test runner, a demo or a harness that is killed. Needs Linux, dpkg and a Python package registry.
"""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

from support.manual import code_blocks
from support.processes import kill, run
from support.script import program_argument, workspace
from support.waiting import wait_until

WORKERS = 8
PYTEST = ["venv/bin/pytest", "-q", f"--numprocesses={WORKERS}"]
HANGING_TEST = f"""
import threading
import annulus.testing
import pytest

@pytest.mark.parametrize("worker", range({WORKERS}))
def test_hangs(worker):
    with annulus.testing.cluster() as cluster:
        cluster.kill(1)
        cluster.restart(1)
        open(f"started-{{worker}}", "w").close()
        threading.Event().wait()
"""


def environment() -> dict[str, str]:
    return {"PATH": "/usr/bin:/bin", "TMPDIR": str(Path("tmp").resolve())}


def installed_processes() -> list[str]:
    """The command lines of the running programs that are installed under the current directory."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "exe").readlink().is_relative_to(Path.cwd()):
                found.append((process / "cmdline").read_text().replace("\0", " "))
    return found


def start_group(command: list[str], cleanup: ExitStack) -> subprocess.Popen[bytes]:
    with open("owner.log", "ab") as log:
        process = subprocess.Popen(command, env=environment(), stdout=log, stderr=log, start_new_session=True)
    cleanup.callback(kill, process)
    return process


def assert_nothing_runs() -> None:
    wait_until("every process has ended", lambda: not installed_processes(), limit_s=30)


def check_wheels(artifacts: Path, cleanup: ExitStack) -> None:
    wheels = list(artifacts.glob("*.whl"))
    assert len(wheels) == 2, wheels
    run(sys.executable, "-m", "venv", "venv")
    run("venv/bin/pip", "install", *wheels, "pytest", "pytest-xdist", env=os.environ)
    run("venv/bin/kvctl", "version", env=environment())
    run("venv/bin/annulus", "demo", env=environment())

    conftest, tests, _ = code_blocks("docs/testing-applications.md", "python")
    Path("conftest.py").write_text(conftest)
    Path("test_visits.py").write_text(tests)
    assert f"{2 * WORKERS} passed" in run(*PYTEST, "--dist=each", "test_visits.py", env=environment())
    assert installed_processes() == []
    print(f"ok: the wheels run the demo, and the guide's tests in each of {WORKERS} workers")

    Path("test_hanging.py").write_text(HANGING_TEST)
    for send_signal in [os.kill, os.killpg]:
        runner = start_group([*PYTEST, "test_hanging.py"], cleanup)
        wait_until("every worker has a cluster", lambda: len(list(Path().glob("started-*"))) == WORKERS)
        assert len(installed_processes()) == 2 * WORKERS
        send_signal(runner.pid, signal.SIGKILL)
        assert_nothing_runs()
        assert list(Path("tmp").glob("annulus*")) == []
        for mark in Path().glob("started-*"):
            mark.unlink()
    print("ok: a killed test runner leaves no process and no data")


def check_debian_package(artifacts: Path, cleanup: ExitStack) -> None:
    [package] = artifacts.glob("*.deb")
    run("dpkg-deb", "--extract", package, "debian")
    run("debian/usr/bin/annulus", "demo", env=environment())
    print("ok: the Debian package runs the demo")

    for command in [["debian/usr/bin/annulus", "demo"], ["debian/usr/bin/annulus-harness", "run"]]:
        owner = start_group(command, cleanup)
        wait_until("three nodes run", lambda: sum(" start " in line for line in installed_processes()) >= 3)
        kill(owner)
        assert_nothing_runs()
    print("ok: a killed demo or harness leaves no process")


def main() -> None:
    artifacts = Path(program_argument(__doc__))
    with workspace() as cleanup:
        Path("tmp").mkdir()
        check_wheels(artifacts, cleanup)
        check_debian_package(artifacts, cleanup)


if __name__ == "__main__":
    main()
