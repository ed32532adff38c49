"""The orders example does what docs/modelling.md says, and the guide shows its code."""

import re
import runpy
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster import PATIENCE, Cluster, start, wait_until

import annulus

EXAMPLE = Path(__file__).parents[1] / "examples" / "orders.py"
GUIDE = Path(__file__).parents[3] / "docs" / "modelling.md"
example = runpy.run_path(str(EXAMPLE))
register, place_order, report = example["register"], example["place_order"], example["report"]


@pytest.fixture(autouse=True)
def empty_shop(client: annulus.Client) -> None:
    for prefix in "balance/", "order/", "email/":
        client.delete_range(prefix)
    example["load_prices"](client, {"tea": 3})


def test_the_guide_shows_the_code_of_the_example() -> None:
    blocks = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    assert blocks, "the guide has no Python code"
    for block in blocks:
        assert f"\n\n{block}\n\n" in EXAMPLE.read_text(), f"the example has no such function:\n{block}"


def test_the_example_runs(cluster: Cluster) -> None:
    command = [sys.executable, str(EXAMPLE), ",".join(cluster.endpoints)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.splitlines() == [
        '20 orders, starting with {"product": "tea-24", "price": 124}',
        '5 orders, starting with {"product": "tea-4", "price": 104}',
        "997200 unspent + 2800 spent = 1000000",
    ]


def test_one_of_several_registrations_gets_the_email(client: annulus.Client) -> None:
    with ThreadPoolExecutor(4) as threads:
        attempts = [threads.submit(register, client, "eve@example.com", 10) for _ in range(4)]
    errors = [attempt.exception() for attempt in attempts]
    assert sum(isinstance(error, annulus.PreconditionFailed) for error in errors) == 3, errors
    assert example["find_customer"](client, "eve@example.com") == attempts[errors.index(None)].result()
    assert client.count("balance/") == 1


def test_an_order_beyond_the_balance_is_not_stored(client: annulus.Client) -> None:
    customer = register(client, "bob@example.com", 5)
    place_order(client, customer, "tea")
    with pytest.raises(annulus.OutOfBounds):
        place_order(client, customer, "tea")
    assert len(example["latest_orders"](client, customer)) == 1
    assert client.incr(f"balance/{{{customer}}}", 0) == 2


def test_cursors_visit_each_order_once_although_new_ones_arrive(client: annulus.Client) -> None:
    customer = register(client, "joe@example.com", 1000)
    for _ in range(45):
        place_order(client, customer, "tea")
    backwards: list[bytes] = []
    while page := example["latest_orders"](client, customer, backwards[-1] if backwards else b""):
        backwards += [entry.key for entry in page]
        place_order(client, customer, "tea")
    assert [int(key[-10:]) for key in backwards] == list(range(45, 0, -1))

    prefix = f"order/{{{customer}}}/"
    forwards: list[bytes] = []
    while page := list(client.scan(prefix, start=forwards[-1] + b"\0" if forwards else b"", limit=20)):
        forwards += [entry.key for entry in page]
    assert [int(key[-10:]) for key in forwards] == list(range(1, 49))


def test_the_report_adds_up_while_orders_are_placed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # A snapshot under load pauses writes for longer, and the next snapshot of a shared cluster would wait for that.
    with start(tmp_path, nodes=1) as cluster, annulus.connect(cluster.endpoints) as client:
        example["load_prices"](client, {"tea": 3})
        credit = 1_000_000
        customers = [register(client, f"{number}@example.com", credit) for number in range(4)]
        stop = threading.Event()
        scan = annulus.Snapshot.scan

        def shop(customer: str) -> None:
            while not stop.is_set():
                place_order(client, customer, "tea")

        def wait_for_an_order() -> None:
            before = client.count("order/")
            wait_until(lambda: client.count("order/") > before)

        def late_scan(snapshot: annulus.Snapshot, prefix: str) -> Iterator[annulus.Entry]:
            wait_for_an_order()
            return scan(snapshot, prefix)

        monkeypatch.setattr(annulus.Snapshot, "scan", late_scan)
        with ThreadPoolExecutor(len(customers)) as threads:
            shoppers = [threads.submit(shop, customer) for customer in customers]
            try:
                wait_for_an_order()
                unspent, spent = report(client)
            finally:
                stop.set()
                for shopper in shoppers:
                    shopper.result()
        assert unspent + spent == credit * len(customers)
        assert 0 < spent < 3 * client.count("order/")
