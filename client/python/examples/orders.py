"""An orders service with records, a unique index, paging, a bulk load and a report. docs/modelling.md explains it.

    python orders.py localhost:7400

Amounts are in cents. An order moves its price out of the customer's balance, so balances and orders always add up to
the credit that the customers started with.
"""

import json
import sys
import uuid

import annulus
from annulus import Expect, Incr, Put


def register(client: annulus.Client, email: str, credit: int) -> str:
    customer = uuid.uuid4().hex
    client.txn(
        [
            Put(f"customer/{{{customer}}}", json.dumps({"email": email})),
            Put(f"balance/{{{customer}}}", str(credit)),
            Expect(f"email/{email}", None),
            Put(f"email/{email}", customer),
        ]
    )
    return customer


def find_customer(client: annulus.Client, email: str) -> str | None:
    entry = client.get(f"email/{email}")
    return entry.value.decode() if entry else None


def place_order(client: annulus.Client, customer: str, product: str) -> None:
    listed = client.get(f"price/{product}")
    if listed is None:
        raise LookupError(f"there is no product {product}")
    price = int(listed.value)
    number = client.incr(f"last-order/{{{customer}}}")
    order = Put(f"order/{{{customer}}}/{number:010}", json.dumps({"product": product, "price": price}))
    client.txn([order, Incr(f"balance/{{{customer}}}", -price, min=0)])


def latest_orders(client: annulus.Client, customer: str, cursor: bytes = b"") -> list[annulus.Entry]:
    return list(client.scan(f"order/{{{customer}}}/", end=cursor, reverse=True, limit=20))


def report(client: annulus.Client) -> tuple[int, int]:
    with client.snapshot(ttl=60, timeout=60) as snapshot:
        unspent = sum(int(entry.value) for entry in snapshot.scan("balance/"))
        spent = sum(json.loads(entry.value)["price"] for entry in snapshot.scan("order/"))
    return unspent, spent


def load_prices(client: annulus.Client, prices: dict[str, int]) -> None:
    client.put_many((f"price/{product}", str(price)) for product, price in prices.items())


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit("usage: orders.py ENDPOINTS")
    with annulus.connect(sys.argv[1]) as client:
        load_prices(client, {f"tea-{number}": 100 + number for number in range(100)})
        email = "ada@example.com"
        customer = find_customer(client, email) or register(client, email, credit=1_000_000)
        for number in range(25):
            place_order(client, customer, f"tea-{number}")

        cursor = b""
        while page := latest_orders(client, customer, cursor):
            print(f"{len(page)} orders, starting with {page[0].value.decode()}")
            cursor = page[-1].key

        unspent, spent = report(client)
        print(f"{unspent} unspent + {spent} spent = {unspent + spent}")


if __name__ == "__main__":
    main()
