"""Runs commands, and starts and stops servers."""

import os
import signal
import subprocess
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path

from .waiting import wait_until

# The caller's ANNULUS_*, AWS_*, REDISCLI_* and proxy variables must not redirect anything.
ENVIRONMENT = {"PATH": os.environ["PATH"]}
COMMAND_TIMEOUT_S = 180
Process = subprocess.Popen[bytes]
Result = subprocess.CompletedProcess[str]
Variables = Mapping[str, str]


def attempt(
    *args: object, stdin: str = "", timeout_s: float = COMMAND_TIMEOUT_S, env: Variables = ENVIRONMENT
) -> Result:
    """Runs a command that may fail."""
    words = list(map(str, args))
    return subprocess.run(words, input=stdin, capture_output=True, errors="replace", timeout=timeout_s, env=env)


def run(*args: object, stdin: str = "", timeout_s: float = COMMAND_TIMEOUT_S, env: Variables = ENVIRONMENT) -> str:
    """Runs a command that must succeed, and returns its output."""
    result = attempt(*args, stdin=stdin, timeout_s=timeout_s, env=env)
    if result.returncode != 0:
        raise RuntimeError(f"{args} exited with {result.returncode}: {result.stdout}{result.stderr}")
    return result.stdout


def spawn(
    name: str, args: list[str], cleanup: ExitStack, env: Variables = ENVIRONMENT, stop: int = signal.SIGKILL
) -> Process:
    """Starts a process that appends to NAME.log. `cleanup` sends it the signal `stop`, and waits for its exit."""
    with open(f"{name}.log", "ab") as log:
        process = subprocess.Popen(args, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env)
    cleanup.callback(kill, process, stop)
    return process


def serve(
    name: str,
    args: list[str],
    is_ready: Callable[[], object],
    cleanup: ExitStack,
    limit_s: float = 60,
    env: Variables = ENVIRONMENT,
) -> None:
    """Starts a server, and waits until it is ready."""
    # Unlike SIGKILL, this signal lets `annulus dev` stop its nodes.
    process = spawn(name, args, cleanup, env, signal.SIGTERM)
    wait_until(f"{name} is ready", lambda: process.poll() is not None or is_ready(), limit_s)
    assert process.poll() is None, f"{name} exited with {process.returncode}"


def kill(process: Process, how: int = signal.SIGKILL) -> None:
    process.send_signal(how)
    process.wait()


def logged(name: str, text: str) -> bool:
    return text in Path(f"{name}.log").read_text(errors="replace")
