"""Writes through the client Service like a plain HTTP client: one connection per request, and no retries."""

import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager

from kube.commands import expect, get, wait_until
from kube.release import kvctl

WRITERS = 4
PAUSE_S = 0.1
REQUEST_TIMEOUT_S = 20


class Writers:
    def __init__(self, prefix: str) -> None:
        self.url = f"http://{get('service/annulus')['spec']['clusterIP']}:7402/v1/kv"
        self.prefix = prefix
        self.written: list[str] = []
        self.failures: list[str] = []
        self.stopping = threading.Event()

    def put(self, key: str) -> None:
        url = f"{self.url}/{key}?timeout={REQUEST_TIMEOUT_S}s"
        request = urllib.request.Request(url, key.encode(), method="PUT")
        with urllib.request.urlopen(request, timeout=REQUEST_TIMEOUT_S + 5) as reply:
            reply.read()

    def write(self, writer: int) -> None:
        count = 0
        while not self.stopping.wait(PAUSE_S):
            count += 1
            key = f"{self.prefix}{writer}-{count}"
            try:
                self.put(key)
                self.written.append(key)
            except Exception as error:
                body = error.read().decode() if isinstance(error, urllib.error.HTTPError) else ""
                self.failures.append(f"{time.strftime('%X')} {key}: {error!r} {body}")


@contextmanager
def under_load(what: str) -> Iterator[None]:
    """Expects that every write during the block succeeds, and can be read afterwards."""
    writers = Writers(f"load-{time.monotonic_ns()}-")
    # kube-proxy may not have seen the ready pods yet.
    wait_until("the Service accepts writes", lambda: writers.put("first") is None, ignoring=OSError)
    threads = [threading.Thread(target=writers.write, args=[writer]) for writer in range(WRITERS)]
    for thread in threads:
        thread.start()
    try:
        wait_until("the writers have started", lambda: writers.written or writers.failures)
        yield
    finally:
        writers.stopping.set()
        for thread in threads:
            thread.join()
    expect(f"{what}: all {len(writers.written)} writes succeed", [], writers.failures)
    stored = {entry["key"]: entry["value"] for entry in kvctl(f"scan {writers.prefix}")}
    expect(f"{what}: none of them is lost", [], [key for key in writers.written if stored.get(key) != key])
