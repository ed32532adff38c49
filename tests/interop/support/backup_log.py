"""The logger and the follower of a backup log, and a load whose restored states can be audited."""

import bisect
import random
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from .clients import sdk
from .cluster import Cluster
from .network import read_metric, reserve_ports
from .processes import kill, spawn
from .waiting import wait_until

# The markers, and the key that wakes an idle logger.
OWN_KEYS = (b"annulus/", b"tick")
ACCOUNTS = [f"account/{number}" for number in range(40)]
BALANCE = 100
WRITERS = 4


def checksums(cluster: Cluster) -> dict[bytes, int]:
    return {it.key: zlib.crc32(it.value) for it in cluster.client.scan("") if not it.key.startswith(OWN_KEYS)}


class Service:
    """A logger or a follower."""

    def __init__(self, cluster: Cluster, line: str) -> None:
        self.cluster, self.line, self.port = cluster, line, reserve_ports(cluster.cleanup)
        self.kind = "log" if line.startswith("backup") else "standby"
        self.name = f"{cluster.name}-{self.kind}-{self.port}"
        self.start()

    def start(self) -> None:
        args = self.cluster.command(f"{self.line} --follow --http-listen 127.0.0.1:{self.port}")
        self.process = spawn(self.name, args, self.cluster.cleanup)

    def assert_running(self) -> None:
        assert self.process.poll() is None, f"{self.name} exited with {self.process.returncode}"

    def kill(self) -> None:
        self.assert_running()
        kill(self.process)

    def restart(self) -> None:
        self.kill()
        self.start()

    def metric(self, name: str) -> float:
        """The value, or NaN if the process does not respond."""
        self.assert_running()
        return read_metric(self.port, f"annulus_{self.kind}_{name}")

    def reach(self, unix_s: float) -> None:
        """Waits until the process claims to have every write that was acknowledged before this time."""
        wait_until(f"{self.name} catches up", lambda: time.time() - self.metric("age_seconds") > unix_s)

    def catch_up(self) -> None:
        now = time.time()
        # A logger without changes takes only one mark per minute.
        if self.kind == "log":
            self.cluster.client.put("tick", str(now))
        self.reach(now)


class Transfers:
    """Moves money between accounts in the background. Each writer counts its transfers in the same transactions."""

    def __init__(self, source: Cluster, rate: int) -> None:
        self.client, self.interval_s = source.client, WRITERS / rate
        self.client.txn([sdk().Put(account, str(BALANCE)) for account in ACCOUNTS])
        # The Unix times of all attempts, and of all acknowledgements.
        self.attempted: list[float] = []
        self.acknowledged: list[float] = []
        self.threads = source.cleanup.enter_context(ThreadPoolExecutor(WRITERS))
        self.is_stopped = threading.Event()
        source.cleanup.callback(self.is_stopped.set)
        self.start()

    def start(self) -> None:
        self.is_stopped.clear()
        self.tasks = [self.threads.submit(self.write, writer) for writer in range(WRITERS)]

    def stop(self) -> None:
        self.is_stopped.set()
        for task in self.tasks:
            task.result()

    def write(self, writer: int) -> None:
        while not self.is_stopped.wait(random.uniform(0, 2 * self.interval_s)):
            (debited, credited), amount = random.sample(ACCOUNTS, 2), random.randrange(1, BALANCE)
            changes = [sdk().Incr(debited, -amount, min=0), sdk().Incr(credited, amount), sdk().Incr(f"count/{writer}")]
            self.attempted.append(time.time())
            with suppress(sdk().Unavailable, sdk().OutcomeUnknown, sdk().OutOfBounds):
                self.client.txn(changes)
                self.acknowledged.append(time.time())

    def proceed(self) -> None:
        wanted = len(self.acknowledged) + 20

        def has_advanced() -> bool:
            assert not any(task.done() for task in self.tasks), [
                task.exception(0) for task in self.tasks if task.done()
            ]
            return len(self.acknowledged) >= wanted

        wait_until("transfers continue", has_advanced)

    def audit(self, cluster: Cluster, result: Any) -> int:
        """Checks the state that a restore or a promotion has left, and returns its number of transfers."""
        balances = [int(it.value) for it in cluster.client.scan("account/")]
        assert len(balances) == len(ACCOUNTS) and min(balances) >= 0, (result, balances)
        assert sum(balances) == BALANCE * len(ACCOUNTS), f"the total is {sum(balances)} after {result}"
        count = sum(int(it.value) for it in cluster.client.scan("count/"))
        attempts = bisect.bisect(sorted(self.attempted), (result["moment_ms"] + 1) / 1000)
        assert count <= attempts, f"{count} transfers, but only {attempts} had begun before {result}"
        return count
