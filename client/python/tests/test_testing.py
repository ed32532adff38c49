"""`annulus.testing`, and the guide that shows it."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from cluster import PATIENCE, wait_until

from annulus import testing

GUIDE = Path(__file__).parents[3] / "docs/testing-applications.md"


def test_the_tests_of_the_guide_pass(tmp_path: Path) -> None:
    blocks = re.findall(r"```python\n# (\S+)\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    for name, source in blocks:
        (tmp_path / name).write_text(source)
    env = os.environ | {"ANNULUS_BIN": os.path.abspath(os.environ["ANNULUS_BIN"])}
    command = [sys.executable, "-m", "pytest", "-W", "error"]
    result = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=3 * PATIENCE)
    assert result.returncode == 0 and "4 passed" in result.stdout, result.stdout


@pytest.mark.parametrize("kill", [os.kill, os.killpg])
def test_nothing_is_left_of_a_killed_runner_that_has_forked(kill: Callable[[int, int], None]) -> None:
    source = """if True:
        import os, annulus.testing
        with annulus.testing.cluster(args=["--shards=4"]) as cluster:
            if os.fork() == 0:
                os.read(0, 1)
                os._exit(0)
            print(cluster.endpoints[0], cluster.directory, flush=True)
            input()
    """
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", source], stdin=pipe, stdout=pipe, start_new_session=True) as runner:
        assert runner.stdout
        endpoint, directory = runner.stdout.readline().decode().split()
        assert Path(directory).exists()
        kill(runner.pid, signal.SIGKILL)
        wait_until(lambda: not Path(directory).exists())
    with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", int(endpoint.split(":")[1]))):
        pytest.fail("the node is still running")


def test_a_forked_child_that_leaves_the_block_does_not_stop_the_cluster() -> None:
    source = """if True:
        import gevent.monkey
        gevent.monkey.patch_all()
        import os, sys, annulus.testing
        with annulus.testing.cluster(args=["--shards=4"]) as cluster:
            if (child := os.fork()) == 0:
                sys.exit()
            os.waitpid(child, 0)
            cluster.kill(1)
            cluster.restart(1)
    """
    subprocess.run([sys.executable, "-c", source], check=True, timeout=PATIENCE)


def test_a_test_cluster_is_not_reached_through_a_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        monkeypatch.setenv("grpc_proxy", f"http://127.0.0.1:{refusing.getsockname()[1]}")
        monkeypatch.setenv("no_grpc_proxy", "other.example")
        with testing.cluster(args=["--shards=4"]) as cluster, cluster.connect(timeout=PATIENCE) as client:
            assert client.incr("a") == 1


@pytest.mark.parametrize("option", ["target", "user"])
def test_the_program_is_found_where_pip_installs_it(option: str, tmp_path: Path) -> None:
    shutil.copytree(Path(testing.__file__).parent, tmp_path / "target/annulus")
    program = tmp_path / option / "bin/annulus"
    program.parent.mkdir(parents=True)
    program.touch(0o755)
    env = {"PATH": "", "PYTHONPATH": str(tmp_path / "target"), "PYTHONUSERBASE": str(tmp_path / "user")}
    source = "import annulus.testing; print(annulus.testing._find_program())"
    assert subprocess.check_output([sys.executable, "-c", source], env=env, text=True) == f"{program}\n"


def test_a_failure_has_the_messages_of_the_program(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(RuntimeError, match="--nodes"), testing.cluster(0):
        pass
    monkeypatch.setenv("ANNULUS_BIN", "/no/such/annulus")
    with pytest.raises(FileNotFoundError, match="/no/such/annulus"), testing.cluster():
        pass
