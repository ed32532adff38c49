"""A load of increments through node kills and a join."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from cluster import PATIENCE, start

import annulus

TOTAL = 10_000
KEYS = [f"counter/{n}" for n in range(8)]


def test_increments_count_once_through_kills_and_a_join(tmp_path: Path) -> None:
    assert "site-packages" in annulus.__file__, "install the client from a wheel"
    with (
        start(tmp_path) as cluster,
        annulus.connect(cluster.endpoints, timeout=PATIENCE) as client,
        client.watch("counter/", prefix=True) as watch,
        ThreadPoolExecutor(128) as threads,
    ):
        sums: dict[str, list[int]] = {key: [] for key in KEYS}
        keys = KEYS * (TOTAL // 5 // len(KEYS))

        def under_load(*commands: str) -> None:
            # Closing the results cancels the remaining calls if the test fails.
            with closing(it for it in threads.map(client.incr, keys)) as results:
                for n, (key, result) in enumerate(zip(keys, results, strict=True)):
                    sums[key].append(result)
                    if n == 100:
                        for command in commands:
                            cluster.dev(*command.split())

        # The client moves on to the next node each time, so the kills hit its endpoint.
        for node in "123":
            under_load(f"stop-node {node} --kill", f"start-node {node}")
        under_load("add-node")
        under_load("stop-node 1 --kill")

        expected = {key: list(range(1, TOTAL // len(KEYS) + 1)) for key in KEYS}
        assert {key: sorted(it) for key, it in sums.items()} == expected
        assert sum(int(it.value) for it in client.scan("counter/")) == TOTAL
        watched: dict[str, list[int]] = {key: [] for key in KEYS}
        for _ in range(TOTAL):
            assert (event := watch.next(PATIENCE))
            watched[event.key.decode()].append(int(event.value))
        assert watched == expected
