"""An outbox accepts increments while the cluster has no majority, and later applies each of them exactly once.

    python outbox.py outbox.db add likes/7
    python outbox.py outbox.db flush localhost:7400
    python outbox.py outbox.db drop ID

Items wait in SQLite under random ids, which a restored copy of the file cannot reuse. Each item is sent in one
transaction that also creates a marker key with its id. If the marker exists, sending the item again changes nothing.
"""

import sqlite3
import sys
import time
import uuid
from contextlib import closing

import annulus
from annulus import Expect, Incr, Put

MAX_ITEMS = 100_000
MAX_AGE_SECONDS = 7 * 24 * 3600
# A marker outlives the last attempt to send its item, with a margin for a wrong clock.
MARKER_TTL_SECONDS = 2 * MAX_AGE_SECONDS


def open_outbox(path: str) -> sqlite3.Connection:
    db = sqlite3.connect(path, isolation_level=None)  # Each statement commits.
    db.execute("CREATE TABLE IF NOT EXISTS items (id TEXT PRIMARY KEY, key TEXT NOT NULL, added REAL NOT NULL)")
    return db


def add(db: sqlite3.Connection, key: str) -> None:
    insert = "INSERT INTO items SELECT ?, ?, ? WHERE (SELECT count(*) FROM items) < ?"
    if not db.execute(insert, [uuid.uuid4().hex, key, time.time(), MAX_ITEMS]).rowcount:
        raise RuntimeError(f"the outbox is full, with {MAX_ITEMS} items")


def drop(db: sqlite3.Connection, item_id: str) -> bool:
    return db.execute("DELETE FROM items WHERE id = ?", [item_id]).rowcount > 0


def send(client: annulus.Client, item_id: str, key: str, added: float) -> str | None:
    """Returns `None` if the item is applied, now or earlier, and otherwise the reason why it stays queued."""
    if time.time() - added > MAX_AGE_SECONDS:
        return "it is too old to send safely, and may have been applied already"
    marker = f"outbox/{item_id}"
    try:
        client.txn([Incr(key, 1), Expect(marker, None), Put(marker, "", ttl=MARKER_TTL_SECONDS)])
    except annulus.PreconditionFailed:
        pass  # The marker exists.
    except (annulus.OutOfBounds, annulus.NotANumber, annulus.BadRequest, annulus.Forbidden) as error:
        return str(error)
    return None


def flush(db: sqlite3.Connection, client: annulus.Client) -> bool:
    """Returns whether all items were applied. After `Unavailable` or `OutcomeUnknown`, the rest stay queued."""
    all_applied = True
    for item_id, key, added in db.execute("SELECT id, key, added FROM items ORDER BY rowid").fetchall():
        if reason := send(client, item_id, key, added):
            print(f"item {item_id} for {key!r} stays queued: {reason}", file=sys.stderr)
            all_applied = False
        else:
            drop(db, item_id)
    return all_applied


def main() -> None:
    match sys.argv[1:]:
        case [path, "add", key]:
            with closing(open_outbox(path)) as db:
                add(db, key)
            print("queued")
        case [path, "flush", endpoints]:
            with closing(open_outbox(path)) as db, annulus.connect(endpoints, timeout=30) as client:
                sys.exit(0 if flush(db, client) else 1)
        case [path, "drop", item_id]:
            with closing(open_outbox(path)) as db:
                sys.exit(0 if drop(db, item_id) else f"there is no item {item_id}")
        case _:
            sys.exit("usage: outbox.py DATABASE (add KEY | flush ENDPOINTS | drop ID)")


if __name__ == "__main__":
    main()
