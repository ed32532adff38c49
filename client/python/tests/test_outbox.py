"""The outbox example applies each item once, through crashes, rejections, restores and concurrent flushes."""

import runpy
import shutil
import signal
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from cluster import PATIENCE, Cluster, start

import annulus

EXAMPLE = str(Path(__file__).parents[1] / "examples" / "outbox.py")
example = runpy.run_path(EXAMPLE)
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


def fill(db: Path, *keys: str) -> None:
    with closing(example["open_outbox"](db)) as connection:
        for key in keys:
            example["add"](connection, key)


def queued(db: Path, column: str = "key") -> list[str]:
    with closing(sqlite3.connect(db)) as connection:
        return [row[0] for row in connection.execute(f"SELECT {column} FROM items ORDER BY rowid")]


def test_item_applies_once_if_killed_before_the_local_delete(
    cluster: Cluster, client: annulus.Client, tmp_path: Path
) -> None:
    db, key, flush = tmp_path / "outbox.db", "outbox-test/killed", ["flush", ",".join(cluster.endpoints)]
    for _ in range(2):
        assert "queued" in outbox(db, "add", key)

    assert python("-c", KILL_AFTER_COMMIT, db, *flush).returncode == -signal.SIGKILL
    assert client.incr(key, 0) == 1
    assert queued(db) == [key, key]

    assert outbox(db, *flush) == ""
    assert client.incr(key, 0) == 2
    assert queued(db) == []


def test_restored_file_neither_loses_new_items_nor_repeats_old_ones(
    cluster: Cluster, client: annulus.Client, tmp_path: Path
) -> None:
    db, flush = tmp_path / "outbox.db", ["flush", ",".join(cluster.endpoints)]
    old, new = "outbox-test/old", "outbox-test/new"
    fill(db, old)
    copy = shutil.copy(db, tmp_path / "copy.db")
    fill(db, old, old)
    outbox(db, *flush)

    shutil.copy(copy, db)
    fill(db, new, new)
    outbox(db, *flush)
    assert (client.incr(old, 0), client.incr(new, 0), queued(db)) == (3, 2, [])


def test_concurrent_flushes_report_rejected_items_and_apply_the_others_once(
    cluster: Cluster, client: annulus.Client, tmp_path: Path
) -> None:
    db, key, text = tmp_path / "outbox.db", "outbox-test/concurrent", "outbox-test/text"
    client.put(text, "not a number")
    fill(db, *[text, key] * 20)
    with ThreadPoolExecutor() as threads:
        results = list(threads.map(lambda it: python(EXAMPLE, db, "flush", it), cluster.endpoints))
    assert (client.incr(key, 0), queued(db)) == (20, [text] * 20)
    ids = queued(db, "id")
    for result in results:
        assert result.returncode == 1
        assert [it.split(":")[0] for it in result.stderr.splitlines()] == [
            f"item {it} for {text!r} stays queued" for it in ids
        ]
    outbox(db, "drop", ids[0])
    assert queued(db, "id") == ids[1:]


def test_forbidden_item_is_named_and_waits_without_blocking_others(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    db = tmp_path / "outbox.db"
    fill(db, "other/1", "likes/1")
    with start(tmp_path, nodes=1, tls=True) as secure, closing(example["open_outbox"](db)) as connection:
        ca, cert, key = (secure.directory / "certs" / name for name in ["ca.pem", "admin.pem", "admin.key"])
        auth = ["kvctl", f"--ca={ca}", f"--cert={cert}", f"--key={key}", "auth"]
        for prefix in "likes/", "outbox/":
            secure.run(*auth, "role", "grant", "app", "readwrite", "--prefix", prefix, "--yes")
        secure.run(*auth, "user", "add", "app", "app", "--yes")
        token = secure.run(*auth, "token", "create", "app", "--yes", "-o", "value")
        with annulus.connect(secure.endpoints, ca=ca, token=token) as client:
            assert not example["flush"](connection, client)
            assert (client.incr("likes/1", 0), queued(db)) == (1, ["other/1"])
            assert f"item {queued(db, 'id')[0]} for 'other/1'" in capsys.readouterr().err

            secure.run(*auth, "role", "grant", "app", "readwrite", "--prefix", "other/", "--yes")
            assert example["flush"](connection, client)
            assert client.incr("other/1", 0) == 1


def test_markers_expire_and_old_items_are_not_sent(cluster: Cluster, client: annulus.Client, tmp_path: Path) -> None:
    db, old, new = tmp_path / "outbox.db", "outbox-test/aged", "outbox-test/fresh"
    fill(db, old, new)
    with closing(example["open_outbox"](db)) as connection:
        connection.execute("UPDATE items SET added = added - ? WHERE key = ?", [example["MAX_AGE_SECONDS"] + 60, old])
    marker = f"outbox/{queued(db, 'id')[1]}"
    assert "too old" in python(EXAMPLE, db, "flush", ",".join(cluster.endpoints)).stderr
    assert (client.get(old), queued(db)) == (None, [old])
    assert (entry := client.get(marker)) and entry.expires_in


def test_full_outbox_refuses_items(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(example["add"].__globals__, "MAX_ITEMS", 2)
    with pytest.raises(RuntimeError, match="full"):
        fill(tmp_path / "outbox.db", "a", "b", "c")
    assert queued(tmp_path / "outbox.db") == ["a", "b"]
