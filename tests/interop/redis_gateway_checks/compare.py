"""Sends the same random commands to Valkey and to the gateway, and compares the bytes of their replies.

The commands come in independent rounds, each with its own seed. Quotations are from docs/redis.md and
docs/reference/redis.md.
"""

import itertools
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass

from .commands import Generator
from .resp import Command, Connection, Reply, bulk, text, wire

ROUND = 500
EXAMPLES = 3
# Error texts change between releases.
VALKEY_VERSION = b"9.1"


@dataclass(frozen=True)
class Mismatch:
    seed: int
    words: Command
    expected: Reply
    actual: Reply
    # A later mismatch of a round can be a consequence of an earlier one.
    is_first: bool
    history: list[Command]


def is_tolerated(words: Command, expected: Reply, actual: Reply, margin_s: float) -> bool:
    name = words[0].upper()
    subcommand = b" ".join(words[:2]).upper()
    if isinstance(expected, list) and isinstance(actual, list):
        if subcommand == b"COMMAND LIST":
            # It has only the supported commands.
            return bulk(b"get") in actual and set(actual[1:]) <= set(expected[1:])
        if name == b"KEYS":
            # Redis defines no order.
            return sorted(expected) == sorted(actual)
        if name == b"TIME" and expected[0] == actual[0]:
            return abs(int(text(expected[1])) - int(text(actual[1]))) <= margin_s and int(text(actual[2])) < 10**6
        if name == b"HELLO" and expected[0] == actual[0]:
            # "HELLO and INFO report a standalone master of version 7.0.0". Valkey lists Lua as a module.
            fields = dict(zip(expected[1::2], expected[2::2], strict=True))
            fields |= {bulk(b"server"): bulk(b"redis"), bulk(b"version"): bulk(b"7.0.0"), bulk(b"modules"): [b"*0\r\n"]}
            return expected[1::2] == actual[1::2] and all(
                key == bulk(b"id") or value == fields[key] or value == reference
                for key, value, reference in zip(actual[1::2], actual[2::2], expected[2::2], strict=True)
            )
    if not isinstance(expected, bytes) or not isinstance(actual, bytes) or expected[:1] != actual[:1]:
        return False
    if expected.startswith(b":"):
        numbers = int(expected[1:]), int(actual[1:])
        if name in [b"TTL", b"PTTL", b"EXPIRETIME", b"PEXPIRETIME"]:
            # "A TTL counts from the commit", and the two servers do not run a command at the same moment.
            return min(numbers) > 0 and abs(numbers[0] - numbers[1]) <= margin_s * (1000 if name[:1] == b"P" else 1)
        if name.startswith(b"EVAL"):
            # "A number beyond 64 bits is clamped". In Valkey, the result depends on the processor.
            return numbers == (-(2**63), 2**63 - 1)
        # Ids belong to a server, and the count is that of the supported commands.
        return subcommand in [b"CLIENT ID", b"COMMAND COUNT"] and numbers[1] > 0
    if expected.startswith(b"-"):
        if expected.startswith(b"-ERR unknown command"):
            # "Any other command or subcommand gets an error that says it is unsupported."
            return actual.startswith(b"-ERR ") and b"supported" in actual
        if expected.startswith(b"-ERR AUTH <password> called without"):
            # "Tokens need TLS to the nodes, so AUTH fails without --ca."
            return actual.startswith(b"-ERR ")
        # "Lua's own error messages can differ." Only those start with a position.
        is_from_lua = expected.startswith((b"-ERR user_script:", b"-ERR Error compiling script"))
        return is_from_lua and actual.startswith(b"-ERR ")
    # "INFO has only a few fields."
    return name == b"INFO" and len(words) == 1 and b"redis_version:" in actual and b"role:master" in actual


def scan(connection: Connection, words: Command) -> Reply:
    """Returns all keys of an iteration, or its error, because "SCAN has its own order and cursors"."""
    keys = set()
    for _ in range(10_000):
        reply = connection.call(*words)
        if isinstance(reply, bytes):
            return reply
        _, cursor, (_, *page) = reply
        keys.update(page)
        if cursor == bulk(b"0"):
            return [b"*%d\r\n" % len(keys), *sorted(keys)]
        words = [words[0], text(cursor), *words[2:]]
    raise AssertionError("the iteration does not end")


def exchange(ports: list[int], seed: int) -> Iterator[tuple[Command, Reply, Reply, float]]:
    """Runs a round. Yields each command, its two replies, and how far the servers' times can be apart."""
    with ExitStack() as cleanup:
        pairs = [[cleanup.enter_context(Connection(port)) for port in ports] for _ in range(2)]
        slowest_s = 0.0
        for number, commands in Generator(seed).round(ROUND):
            began = time.monotonic()
            is_scan = commands[0][0].upper() == b"SCAN"
            try:
                replies = [[scan(it, commands[0])] if is_scan else it.pipeline(commands) for it in pairs[number]]
            except Exception as error:
                error.add_note(f"with seed {seed}, in: {'; '.join(map(show, commands))}")
                raise
            slowest_s = max(slowest_s, time.monotonic() - began)
            queued = []
            for words, expected, actual in zip(commands, *replies, strict=True):
                if expected == b"+QUEUED\r\n":
                    queued.append(words)
                results = [(words, expected, actual)]
                if words == [b"EXEC"] and isinstance(expected, list) and expected[0] == actual[0]:
                    # Compare each result as a reply to its own command.
                    ran = queued[len(queued) + 1 - len(expected) :]
                    results = [(words, b"", b""), *zip(ran, expected[1:], actual[1:], strict=True)]
                yield from ((*result, 1 + 2 * slowest_s) for result in results)


def show(words: Command) -> str:
    return " ".join(repr(word[:100])[1:] + "…" * (len(word) > 100) for word in words)


def report(mismatches: dict[bytes, list[Mismatch]]) -> None:
    for name, group in sorted(mismatches.items()):
        print(f"\n{name.decode()}: {len(group)} mismatches")
        # Prefer examples that no earlier mismatch can have caused, and show each pair of replies once.
        distinct = {}
        for it in sorted(group, key=lambda it: (not it.is_first, len(it.words))):
            distinct.setdefault((wire(it.expected)[:24], wire(it.actual)[:24]), it)
        for it in list(distinct.values())[:EXAMPLES]:
            print(f"  {show(it.words)}\n    valkey:  {wire(it.expected)[:300]}\n    gateway: {wire(it.actual)[:300]}")
            print(f"    {'first' if it.is_first else 'later'} mismatch of `compare --seed {it.seed} --commands 1`")
            for words in it.history:
                print(f"    after {show(words)}")


def check(valkey: int, gateway: int, first_seed: int, commands: int) -> None:
    with Connection(valkey) as connection:
        if b"valkey_version:%b." % VALKEY_VERSION not in connection.call("INFO", "server"):
            print(f"warning: the gateway follows Valkey {VALKEY_VERSION.decode()}, so some error texts may differ")
    print(f"comparing from seed {first_seed}", flush=True)
    mismatches = defaultdict(list)
    began = time.monotonic()
    seeds = range(first_seed, first_seed + -(-commands // ROUND))
    try:
        for seed in seeds:
            history, is_first = [], True
            for words, expected, actual, margin_s in exchange([valkey, gateway], seed):
                if expected != actual and not is_tolerated(words, expected, actual, margin_s):
                    related = (it for it in reversed(history) if words[1:] and words[1] in it or words == [b"EXEC"])
                    latest = list(itertools.islice(related, 8 if words == [b"EXEC"] else 2))[::-1]
                    mismatches[words[0].upper()].append(Mismatch(seed, words, expected, actual, is_first, latest))
                    is_first = False
                history.append(words)
    finally:
        report(mismatches)
    assert not mismatches, f"{sum(map(len, mismatches.values()))} replies differ"
    print(f"ok: {len(seeds)} rounds of at least {ROUND} commands, in {time.monotonic() - began:.0f} s")
