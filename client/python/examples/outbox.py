"""An outbox accepts increments while the cluster has no majority, and later applies each of them exactly once.

    python outbox.py outbox.db add likes/7
    python outbox.py outbox.db flush localhost:7400

Items wait in SQLite, numbered from 1. Item n is sent in one transaction with an increment of the queue's counter, which
must reach exactly n. An item that is sent again after a crash therefore changes nothing.
"""

import sqlite3
import sys
import uuid
from contextlib import closing

import annulus
from annulus import Incr


def open_outbox(path: str) -> sqlite3.Connection:
    db = sqlite3.connect(path)
    # AUTOINCREMENT never reuses the number of a deleted item.
    db.execute("CREATE TABLE IF NOT EXISTS items (n INTEGER PRIMARY KEY AUTOINCREMENT, key TEXT NOT NULL)")
    # The id is random, because a new database starts at 1 again. Under an old id, its items would look applied.
    db.execute(f"CREATE TABLE IF NOT EXISTS queue AS SELECT '{uuid.uuid4().hex}' AS id")
    return db


def add(db: sqlite3.Connection, key: str) -> None:
    with db:
        db.execute("INSERT INTO items (key) VALUES (?)", [key])


def send(client: annulus.Client, counter: str, n: int, key: str) -> None:
    try:
        client.txn([Incr(counter, 1, min=n, max=n), Incr(key, 1)])
    except (annulus.OutOfBounds, annulus.NotANumber, annulus.BadRequest) as error:
        # Either increment can fail, so only the counter shows whether the item was applied earlier.
        entry = client.get(counter)
        applied = int(entry.value) if entry else 0
        if applied < n - 1:
            raise RuntimeError(f"the cluster has lost items {applied + 1} to {n - 1}") from error
        if applied == n - 1:
            print(f"item {n} was rejected: {error}", file=sys.stderr)
            client.incr(counter, 1, min=n, max=n)


def flush(db: sqlite3.Connection, client: annulus.Client) -> None:
    """Sends the items in order. After `Unavailable` or `OutcomeUnknown`, the rest stay queued for the next call."""
    (queue_id,) = db.execute("SELECT id FROM queue").fetchone()
    for n, key in db.execute("SELECT n, key FROM items ORDER BY n").fetchall():
        send(client, f"outbox/{queue_id}", n, key)
        with db:
            db.execute("DELETE FROM items WHERE n = ?", [n])


def main() -> None:
    match sys.argv[1:]:
        case [path, "add", key]:
            with closing(open_outbox(path)) as db:
                add(db, key)
            print("queued")
        case [path, "flush", endpoints]:
            with closing(open_outbox(path)) as db, annulus.connect(endpoints, timeout=30) as client:
                flush(db, client)
        case _:
            sys.exit("usage: outbox.py DATABASE (add KEY | flush ENDPOINTS)")


if __name__ == "__main__":
    main()
