"""The outbox example applies each item once, through crashes, rejections and reinstalls."""

import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

from cluster import PATIENCE, Cluster

import annulus

EXAMPLE = str(Path(__file__).parents[1] / "examples" / "outbox.py")
KILL_AFTER_COMMIT = f"""
import annulus, runpy, signal
txn = annulus.Client.txn
annulus.Client.txn = lambda *args: (txn(*args), signal.raise_signal(signal.SIGKILL))
runpy.run_path({EXAMPLE!r}, run_name="__main__")
"""


def python(*args: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, *args], capture_output=True, text=True, timeout=PATIENCE)


def outbox(db: Path, *args: str) -> str:
    result = python(EXAMPLE, db, *args)
    assert result.returncode == 0, result.stderr
    return result.stdout + result.stderr


def column(db: Path, query: str) -> list[object]:
    with closing(sqlite3.connect(db)) as connection:
        return [row[0] for row in connection.execute(query)]


def test_item_applies_once_if_killed_before_the_local_delete(
    cluster: Cluster, client: annulus.Client, tmp_path: Path
) -> None:
    db, key, flush = tmp_path / "outbox.db", "outbox-test/killed", ["flush", ",".join(cluster.endpoints)]
    for _ in range(2):
        assert "queued" in outbox(db, "add", key)

    assert python("-c", KILL_AFTER_COMMIT, db, *flush).returncode == -signal.SIGKILL
    assert client.incr(key, 0) == 1
    assert column(db, "SELECT n FROM items") == [1, 2]

    assert "rejected" not in outbox(db, *flush)
    assert client.incr(key, 0) == 2
    assert column(db, "SELECT n FROM items") == []

    # After a reinstall, the numbers start at 1 again.
    db.unlink()
    outbox(db, "add", key)
    outbox(db, *flush)
    assert client.incr(key, 0) == 3


def test_rejected_item_is_skipped_and_lost_items_stop_the_queue(
    cluster: Cluster, client: annulus.Client, tmp_path: Path
) -> None:
    db, key, flush = tmp_path / "outbox.db", "outbox-test/after", ["flush", ",".join(cluster.endpoints)]
    client.put("outbox-test/text", "not a number")
    outbox(db, "add", "outbox-test/text")
    outbox(db, "add", key)
    assert "item 1 was rejected" in outbox(db, *flush)
    assert client.incr(key, 0) == 1

    client.delete(f"outbox/{column(db, 'SELECT id FROM queue')[0]}")
    outbox(db, "add", key)
    assert "lost items 1 to 2" in python(EXAMPLE, db, *flush).stderr
    assert column(db, "SELECT n FROM items") == [3]
