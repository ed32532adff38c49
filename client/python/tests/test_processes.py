"""Forks, green threads and the end of the interpreter. Each test runs a program of its own."""

import os
import subprocess
import sys
import textwrap

import pytest
from cluster import PATIENCE, Cluster

from annulus import Client

GEVENT = "import gevent.monkey; gevent.monkey.patch_all()"
PRELUDE = f"""
import annulus, asyncio, os, signal, sys
ENDPOINT, PATIENCE = sys.argv[1], {PATIENCE}

def in_child(work):
    if (child := os.fork()) == 0:
        signal.alarm(PATIENCE // 2)
        sys.exit(work())
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

def connect_and_watch():
    try:
        with annulus.connect(ENDPOINT) as own, own.watch("child") as watch:
            own.put("child", "1")
            assert watch.next(PATIENCE)
    except annulus.Error as error:
        print(error)
"""


def run(cluster: Cluster, program: str, patch: str = "") -> str:
    command = [sys.executable, "-c", patch + PRELUDE + textwrap.dedent(program), cluster.endpoints[0]]
    environment = {"PYTHONPATH": os.pathsep.join(sys.path)}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE)
    assert result.returncode == 0 and "Traceback" not in result.stderr, result.stderr
    return result.stdout


@pytest.mark.parametrize("patch", ["", GEVENT], ids=["threads", "gevent"])
def test_a_child_connects_and_leaves_what_it_inherits_alone(cluster: Cluster, patch: str) -> None:
    program = """
        def child():
            assert lock.lost
            for call in lock.release, lock.acquire, lambda: list(watch), lambda: client.put("parent", "x"):
                try:
                    return f"the child could call {call}: {call()}"
                except annulus.Closed:
                    pass
            connect_and_watch()

        with annulus.connect(ENDPOINT) as client, client.lock("parent/lock") as lock, client.watch("parent") as watch:
            for n in range(2):
                assert watch.next(0.05) is None and in_child(child) == 0
                version = client.put("parent", "1")
                assert watch.next(PATIENCE).version == version and lock.locked()
    """
    assert run(cluster, program, patch) == ""


def test_the_child_of_an_asyncio_client_is_refused_until_that_is_closed(cluster: Cluster) -> None:
    program = """
        def child():
            connect_and_watch()
            sys.stdout.flush()
            os._exit(0)

        async def main():
            global client
            async with annulus.aio.connect(ENDPOINT) as client:
                assert in_child(child) == 0

        asyncio.run(main())
        assert in_child(child) == 0
    """
    assert run(cluster, program).count("forked while") == 1


def test_greenlets_share_a_lock_and_can_be_killed(cluster: Cluster) -> None:
    program = """
        def block():
            with lock:
                assert client.incr("green/inside") == 1
                client.incr("green/inside", -1)

        with annulus.connect(ENDPOINT) as client:
            lock = client.lock("{green}")
            waiter = gevent.spawn(client.lock, "{green}")
            while not client.count("{green}/waiters/"):
                pass
            waiter.kill()
            assert client.count("{green}/waiters/") == 0
            gevent.joinall([gevent.spawn(block) for _ in range(6)], raise_error=True)
    """
    run(cluster, program, GEVENT)


def test_unsupported_frameworks_are_refused(cluster: Cluster) -> None:
    assert "under eventlet" in run(cluster, "connect_and_watch()", "import eventlet; eventlet.monkey_patch()")
    program = """
        try:
            annulus.aio.connect(ENDPOINT).__aenter__().send(None)
        except annulus.Error as error:
            print(error)
    """
    assert "trio" in run(cluster, program)


def test_a_program_can_exit_with_everything_open(cluster: Cluster, client: Client) -> None:
    run(cluster, 'client = annulus.connect(ENDPOINT); lock, watch = client.lock("exit", ttl=2), client.watch("exit")')
    client.lock("exit", wait=PATIENCE).release()
