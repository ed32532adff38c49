"""One-node clusters and the commands that run on them. Their files are in the current directory."""

import json
import os
import shutil
import signal
import subprocess
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from support.network import fetch, read_metric, reserve_ports
from support.nodes import HTTP, PEER, start_command
from support.processes import attempt, kill, run, spawn
from support.waiting import TIMEOUT_S, wait_until

from .history import Keys, now_ms

RESERVED = "annulus/"
REFUSED = 2
AGE_METRICS = {
    "logger": "annulus_log_age_seconds",
    "follower": "annulus_standby_age_seconds",
    "mirror": "annulus_mirror_lag_seconds",
}


def pause(process: subprocess.Popen[bytes]) -> None:
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)


def json_lines(rows: list[Any]) -> str:
    return "".join(json.dumps(row) + "\n" for row in rows)


class Cluster:
    def __init__(self, program: str, name: str, cleanup: ExitStack) -> None:
        self.program = program
        self.name = name
        self.cleanup = cleanup
        self.port = reserve_ports(cleanup)
        self.endpoint = f"127.0.0.1:{self.port}"
        self.start()
        wait_until(f"{name} listens", lambda: fetch(self.port + HTTP, "metrics") is not None)

    def init(self) -> None:
        run(self.program, "init", "--shards", "2", "--endpoints", self.endpoint)

    def start(self) -> None:
        args = start_command(self.program, 1, self.name, self.port, [self.port + PEER])
        self.process = spawn(self.name, args, self.cleanup)

    def restart(self, disk: str | None = None) -> None:
        """Kills the node, and starts it again. The directory `disk` replaces its data."""
        kill(self.process)
        if disk:
            shutil.rmtree(self.name)
            os.rename(disk, self.name)
        self.start()
        wait_until(f"{self.name} is ready", lambda: fetch(self.port + HTTP, "readyz"))

    def copy_disk(self, path: str) -> None:
        shutil.rmtree(path, ignore_errors=True)
        pause(self.process)
        shutil.copytree(self.name, path)
        self.process.send_signal(signal.SIGCONT)

    def command(self, line: str) -> list[str]:
        return [self.program, *f"kvctl --endpoints {self.endpoint} --timeout {TIMEOUT_S}s -o jsonl {line}".split()]

    def attempt(self, line: str, *codes: int, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a command that must exit with one of `codes`."""
        result = attempt(*self.command(line), stdin=stdin, timeout_s=3 * TIMEOUT_S)
        output = result.stdout + result.stderr
        assert result.returncode in codes, f"`{line}` on {self.name} exited with {result.returncode}: {output}"
        return result

    def run(self, line: str, stdin: str = "") -> list[Any]:
        return [json.loads(row) for row in self.attempt(line, 0, stdin=stdin).stdout.splitlines()]

    def interrupt(self, line: str, after_s: float) -> None:
        """Kills a command, unless it has succeeded by then."""
        process = spawn("interrupted", self.command(line), self.cleanup)
        with suppress(subprocess.TimeoutExpired):
            process.wait(after_s)
        process.kill()
        assert process.wait() in [0, -signal.SIGKILL], f"`{line}` exited with {process.returncode}"

    def change(self, puts: Keys, deletes: list[str]) -> None:
        rows = [{"op": "put", "key": key, "value": value} for key, value in puts.items()]
        self.run("txn -f -", json_lines(rows + [{"op": "delete", "key": key} for key in deletes]))

    def keys(self) -> Keys:
        return {row["key"]: row["value"] for row in self.run("scan") if not row["key"].startswith(RESERVED)}

    def versions(self, prefix: str = "") -> dict[str, int]:
        return {row["key"]: int(row["version"]) for row in self.run("scan") if row["key"].startswith(prefix)}

    def quotas(self) -> dict[str, int]:
        return {row["prefix"]: row["max_keys"] for row in self.run("quota list")}

    def remove_quota(self, prefix: str) -> None:
        # A slow node could otherwise evict after the command has ended.
        if self.run(f"quota remove {prefix} --yes")[0]["pending_nodes"]:
            self.restart()


class Service:
    """A logger, a follower or a mirror."""

    def __init__(self, cluster: Cluster, name: str, line: str) -> None:
        self.name = name
        self.port = reserve_ports(cluster.cleanup)
        self.started_ms = now_ms()
        self.process = spawn(name, cluster.command(f"{line} --http-listen 127.0.0.1:{self.port}"), cluster.cleanup)

    def has_reached(self, time_ms: int) -> bool:
        asked_s = time.time()
        return 1000 * (asked_s - read_metric(self.port, AGE_METRICS[self.name])) > time_ms

    def outcome(self, time_ms: int) -> int | None:
        """Waits until it claims to have the writes before this time, or exits. Returns any exit code."""
        wait_until(f"the {self.name} catches up", lambda: self.process.poll() is not None or self.has_reached(time_ms))
        return self.process.poll()

    def reach(self, time_ms: int) -> None:
        assert self.outcome(time_ms) is None, f"the {self.name} has exited: {self.last_line()}"

    def stop(self, how: signal.Signals) -> int:
        assert self.process.poll() is None, f"the {self.name} has exited: {self.last_line()}"
        self.process.send_signal(how)
        return self.process.wait(TIMEOUT_S)

    def last_line(self) -> str:
        return Path(f"{self.name}.log").read_text().splitlines()[-1]
