"""A real cluster for an application's tests.

with annulus.testing.cluster(nodes=3) as cluster, cluster.connect() as client:
    client.put("a", b"1")
    cluster.kill(1)

With `pytest_plugins = ["annulus.testing"]` in conftest.py, the fixture `annulus_cluster` gives a test a cluster of one
node. PYTEST_DONT_REWRITE
"""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any
from weakref import WeakSet

from ._blocking import Client, connect
from ._channel import TEST_ENDPOINTS

__all__ = ["Cluster", "cluster"]

_LIFELINES: WeakSet[IO[bytes]] = WeakSet()
"""The standard input of each `annulus dev`, which stops once no process holds it open."""


class Cluster:
    """A running cluster, created by `cluster`. Its nodes are numbered from 1."""

    def __init__(self, program: str, ready: Mapping[str, Any], env: Mapping[str, str] | None) -> None:
        self.program = program
        self.directory = Path(ready["dir"])
        self.endpoints: list[str] = ready["endpoints"]
        """The client address of each node, as HOST:PORT."""
        self.http: list[str] = ready["http"]
        """The URL of each node's HTTP port."""
        self._env = env

    def connect(self, **options: Any) -> Client:
        """Connects a new client, with the options of `annulus.connect`."""
        return connect(self.endpoints, **options)

    def kill(self, node: int) -> None:
        """Kills a node with SIGKILL, and waits until it has exited."""
        self._control("stop-node", "--kill", str(node))

    def restart(self, node: int) -> None:
        """Starts a node that was killed, with its data and ports, and waits until it responds."""
        self._control("start-node", str(node))

    def _control(self, *args: str) -> None:
        command = [self.program, "dev", f"--dir={self.directory}", *args]
        result = subprocess.run(command, env=self._env, stdin=subprocess.DEVNULL, capture_output=True)
        if result.returncode != 0:
            raise _failure(result.stderr)


@contextmanager
def cluster(nodes: int = 1, *, args: Sequence[str] = (), env: Mapping[str, str] | None = None) -> Iterator[Cluster]:
    """Runs a cluster on free loopback ports, in a temporary directory. It accepts writes when the block begins.

    The nodes stop and their data is removed when the block ends, and also if this process is killed. The program is
    ANNULUS_BIN, or else the first `annulus` beside this package, on the path, or from `pip install --user`. `args` are
    further arguments of `annulus dev`, and `env` replaces its environment.
    """
    program = _find_program()
    command = [program, "dev", "--port-base=0", "--output=json", "--until-eof", f"--nodes={nodes}", *args]
    pipe = subprocess.PIPE
    owner = os.getpid()
    with tempfile.TemporaryFile() as log:
        # In its own session, it can clean up after the test runner's process group was killed. A buffered pipe has a
        # lock, which could hang a forked child.
        process = subprocess.Popen(
            command, bufsize=0, env=env, stdin=pipe, stdout=pipe, stderr=log, start_new_session=True
        )
        endpoints: list[str] = []
        try:
            assert process.stdin is not None and process.stdout is not None
            _LIFELINES.add(process.stdin)
            if not (line := process.stdout.readline()):
                process.wait()
                log.seek(0)
                raise _failure(log.read())
            started = Cluster(program, json.loads(line), env)
            endpoints += started.endpoints
            TEST_ENDPOINTS.update(endpoints)
            yield started
        finally:
            TEST_ENDPOINTS.difference_update(endpoints)
            if os.getpid() == owner:
                # Closing the pipe is not enough, because a child that C code has forked may still hold it.
                with process:
                    process.terminate()


def _find_program() -> str:
    name = os.environ.get("ANNULUS_BIN")
    target_scripts = str(Path(__file__).parents[1] / "bin")
    user_scripts = sysconfig.get_path("scripts", sysconfig.get_preferred_scheme("user"))
    directories = [target_scripts, sysconfig.get_path("scripts"), *os.get_exec_path(), user_scripts]
    found = shutil.which(name or "annulus", path=os.pathsep.join(directories))
    if found is None:
        raise FileNotFoundError(f"cannot find the program {name or 'annulus'}; install it, or set ANNULUS_BIN")
    return os.path.abspath(found)


def _failure(messages: bytes) -> RuntimeError:
    return RuntimeError(f"`annulus dev` failed:\n{messages.decode(errors='replace').strip()}")


def _close_lifelines() -> None:
    """Keeps a forked child from holding its parent's clusters open."""
    for pipe in _LIFELINES:
        pipe.close()


os.register_at_fork(after_in_child=_close_lifelines)

if "pytest" in sys.modules:
    import pytest

    @pytest.fixture
    def annulus_cluster() -> Iterator[Cluster]:
        """A new cluster of one node."""
        with cluster() as started:
            yield started
