"""Generates random commands whose replies and effects do not depend on timing.

Where a documented difference would leave the two servers with different data, the commands avoid it.
"""

import hashlib
import random
import time
from collections.abc import Iterator

from .resp import Command, command
from .scripts import SCRIPTS, WRAPPERS

# The connection, 0 or 1, and the commands that it sends without waiting for a reply.
Batch = tuple[int, list[Command]]

MAX = 2**63 - 1
DATABASES = [0, 1, 15]
KEYS = [b"a", b"b", b"ab", b"abc", b"A", b"", b"a:1", b"a/b", b"{t}1", b"{t}2", b"{}", b"*", b"a?", b"[a]", b"\\", b"-"]
KEYS += [b"^", b"]", b"\0", b"a\xff", b"\xff\xff", b"a b\r\n", "é".encode(), b"k" * 300]
GLOB = [b"*", b"*", b"*", b"?", b"a", b"b", b"[", b"]", b"^", b"-", b"\\", b"[a-c]", b"[^a]", b"[c-a]", b"{t}", b"\xff"]
# "Counters also accept a stored value with a plus sign or leading zeros", so these are only ever arguments.
BAD_INTEGERS = ["", "x", "1.5", " 1", "+5", "007", "-0", MAX + 1, -MAX - 2]
VALUES = [0, 1, -1, 41, MAX, -MAX - 1, MAX + 1, "", "text", "1.5", " 1", "1 ", b"\0\xff\r\n", "v" * 20_000]
# These have no digits, so `APPEND` and `SETRANGE` cannot produce such a counter, or a number too long to be exact.
FRAGMENTS = ["", "z", "text", " ", b"\0\xff\r\n", "w" * 5_000]
# "The last digits can differ from Redis's binary result", but not if a whole number is added to any of the values, or
# one binary fraction to another.
WHOLE_FLOATS = [0, 1, -41, "+5", "007", "-0", "3.0", "5.", "1e2", "-2.5E1", "100e-2"]
FRACTIONS = ["0.5", "-.5", "-0.25", "1.125", "-1.5", "625e-4", "1024.0009765625", "-0.0"]
BAD_FLOATS = ["", "x", " 1", "1 ", ".", "1e", "1,5", b"1\0", "nan", "inf", "-Infinity", "1e99999", "1" * 6_000]
JUNK = b"junk"

# Each word in lower case names a method of `Generator` that returns arguments.
DATA = [
    *["GET key", "SET key value", "SET key value set_options"] * 3,
    *["SETEX key ex value", "PSETEX key px value", "SETNX key value", "GETSET key value", "GETDEL key"],
    *["GETEX key getex_options", "MGET keys", "MSET pairs", "MSETNX pairs", "STRLEN key"],
    *["INCR key", "DECR key", "INCRBY key integer", "DECRBY key integer"],
    *["DEL keys", "UNLINK keys", "EXISTS keys", "TYPE key", "RENAME key key", "PERSIST key"],
    *["EXPIRE key ex conditions", "PEXPIRE key px conditions"],
    *["EXPIREAT key exat conditions", "PEXPIREAT key pxat conditions"],
    *["GETRANGE key index index", "SETRANGE key offset fragment", "APPEND key fragment", "INCRBYFLOAT key increment"],
    *["TOUCH keys", "COPY key key copy_options", "RENAMENX key key"],
]
QUEUEABLE = [*DATA, *["TTL key", "PTTL key", "EVAL script", "EVALSHA sha_script", "EVAL wrapped"] * 3]
QUEUEABLE += ["EXPIRETIME key", "PEXPIRETIME key", "EVAL_RO script", "EVALSHA_RO sha_script", "EVAL_RO wrapped"] * 2
QUEUEABLE += ["PING", "ECHO value", "TIME", "UNWATCH", "NOSUCH key"]
QUEUEABLE += ["SELECT database"]
# Blocks refuse most of these. Unlike Valkey, they check the arguments of CLIENT and COMMAND only at EXEC.
UNQUEUEABLE = [
    *["KEYS pattern", "SELECT database", "SCRIPT LOAD source", "SCRIPT EXISTS sha sha"] * 4,
    *["DBSIZE", "HELLO protocol", "HELLO protocol SETNAME name", "AUTH", "INFO", "EXEC", "DISCARD"],
    *["CLIENT ID", "CLIENT SETNAME name", "CLIENT GETNAME", "CLIENT SETINFO attribute name"],
    *["COMMAND COUNT", "COMMAND LIST"],
]
FLUSHES = ["FLUSHDB mode", "FLUSHALL mode", "SCRIPT FLUSH mode"]


class Generator:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.pool = self.random.sample(KEYS, 8)
        # No two TTLs are close, so the result of GT and LT does not depend on timing.
        self.ttls = list(range(1000, 5_000_000, 1000))
        self.random.shuffle(self.ttls)

    def round(self, size: int) -> Iterator[Batch]:
        """Starts from empty databases, and ends by reading all of them."""
        yield 0, [command("FLUSHALL"), command("SCRIPT", "FLUSH")]
        for connection in [0, 1]:
            yield connection, [command("HELLO", self.pick(2, 3))]
        while size > 0:
            for batch in self.pick(self.pipeline, self.pipeline, self.watch, self.scan)(self.pick(0, 1)):
                size -= len(batch[1])
                yield batch
        reads = [command("KEYS", "*"), command("MGET", *self.pool), *(command("PTTL", key) for key in self.pool)]
        yield 0, [it for database in DATABASES for it in [command("SELECT", database), *reads]] + [command("QUIT")]

    def pipeline(self, connection: int) -> Iterator[Batch]:
        commands = []
        for _ in range(self.pick(1, 10, 60)):
            [forms] = self.random.choices([QUEUEABLE, UNQUEUEABLE, FLUSHES, None], [85, 10, 1, 4])
            commands += [self.make(*forms)] if forms else self.transaction()
        if self.chance(0.3):
            key = self.key()
            commands += [command(name, key, self.pick(*FRACTIONS)) for name in ["SET", "INCRBYFLOAT", "INCRBYFLOAT"]]
        yield connection, commands

    def transaction(self) -> list[Command]:
        body = [self.make(*QUEUEABLE, "MULTI", "WATCH key") for _ in range(self.random.randrange(6))]
        # "It can also hold a script of a MULTI block that WATCH aborted."
        scripts = [words[1] for words in body if words[0].upper() in [b"EVAL", b"EVAL_RO"] and words[1:]]
        end = self.pick(*[[b"EXEC"]] * 10, [b"DISCARD"], [b"EXEC", JUNK])
        return [command("MULTI"), *body, end, *(command("SCRIPT", "LOAD", it) for it in scripts)]

    def watch(self, connection: int) -> Iterator[Batch]:
        # "WATCH misses a key that was absent, and has been created and deleted since", which takes two commands.
        keys, changes = self.keys(), self.pick(1, 1, 3)
        create = [command("SET", key, 1) for key in keys if changes > 1]
        select = command("SELECT", self.pick(*DATABASES))
        yield connection, [select, *create, command("WATCH", *keys)]
        yield self.pick(0, 1), [select, *(self.make(*DATA, "FLUSHDB", "UNWATCH") for _ in range(changes))]
        yield connection, self.transaction()

    def scan(self, connection: int) -> Iterator[Batch]:
        yield connection, [self.make("SCAN cursor scan_options")]

    def make(self, *forms: str) -> Command:
        """Fills in one of the forms, and sometimes removes arguments or adds one."""
        form = self.pick(*forms)
        words = self.fill(form)
        if self.chance(0.04) and len(words) > 1 and words[0] != b"COMMAND":
            del words[self.random.randrange(1, len(words)) :]
        elif self.chance(0.04) and "wrapped" not in form:
            words.append(JUNK)
        return [words[0].lower(), *words[1:]] if self.chance(0.2) else words

    def fill(self, form: str) -> Command:
        parts = [getattr(self, word)() if word.islower() else word for word in form.split()]
        return command(*(word for part in parts for word in (part if isinstance(part, list) else [part])))

    def pick(self, *choices):
        return self.random.choice(choices)

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def some(self, most: int, *forms: str) -> Command:
        words = [word for _ in range(self.random.randint(0, most)) for word in self.fill(self.pick(*forms))]
        return [word.lower() if word in command(*forms) and self.chance(0.2) else word for word in words]

    def key(self):
        return self.pick(*self.pool)

    def keys(self):
        return [self.key(), *self.some(3, "key")]

    def value(self):
        return self.pick(*VALUES) if self.chance(0.6) else self.random.randrange(100)

    def pairs(self):
        return self.fill("key value") + self.some(3, "key value")

    def integer(self):
        return self.pick(*BAD_INTEGERS, 0, MAX, -MAX, -MAX - 1) if self.chance(0.3) else self.random.randint(-99, 99)

    def index(self) -> object:
        return self.integer() if self.chance(0.3) else self.random.randint(-5, 5)

    def offset(self) -> object:
        # Valkey accepts offsets between the limit "value: 1 MiB" and its own of 512 MiB.
        return self.pick(*BAD_INTEGERS, -1, 2**29, MAX) if self.chance(0.2) else self.pick(0, 0, 1, 2, 4, 50, 30_000)

    def fragment(self) -> object:
        return self.pick(*FRAGMENTS)

    def increment(self) -> object:
        return self.pick(*BAD_FLOATS if self.chance(0.3) else WHOLE_FLOATS)

    def copy_options(self) -> Command:
        return self.some(2, "REPLACE", "REPLACE", "REPLACE", "DB bad_database")

    def bad_database(self) -> object:
        # COPY works only "within one database".
        return self.pick(16, -1, "x", "01", MAX)

    def expiry(self, unit: int, start: int, *extremes: int):
        if self.chance(0.2):
            return self.pick(*BAD_INTEGERS, 0, -1, -MAX - 1, *extremes)
        return (start + self.ttls.pop()) * unit

    def ex(self):
        return self.expiry(1, 0, MAX, MAX // 1000)

    def px(self):
        return self.expiry(1000, 0, MAX)

    def exat(self):
        return self.expiry(1, int(time.time()), 1, 1_000_000, MAX)

    def pxat(self):
        # Valkey accepts MAX here, which is beyond the limit "TTL: 100 years".
        return self.expiry(1000, int(time.time()), 1, 1_000_000)

    def set_options(self):
        return self.some(3, "NX", "XX", "GET", "KEEPTTL", "EX ex", "PX px", "EXAT exat", "PXAT pxat")

    def getex_options(self):
        return self.some(2, "PERSIST", "EX ex", "PX px", "EXAT exat", "PXAT pxat")

    def conditions(self):
        return self.some(2, "NX", "XX", "GT", "LT")

    def pattern(self):
        return b"".join(self.random.choices(GLOB, k=self.pick(0, 1, 2, 2, 3, 3, 5)))

    def cursor(self):
        return self.pick(*[0] * 20, "x", "1.5", 2**64)

    def scan_options(self):
        return self.some(3, "MATCH pattern", "MATCH pattern", "COUNT count", "TYPE kind")

    def count(self):
        return self.pick(1, 3, 10, 100, 5000, 0, -1, "x")

    def kind(self):
        return self.pick("string", "string", "STRING", "hash", JUNK)

    def database(self):
        return self.pick(*DATABASES * 3, 16, -1, "x", "01", MAX)

    def protocol(self):
        return self.pick(2, 3, 2, 3, 1, 4, "x")

    def name(self):
        return self.pick("app", "other", "", "two words", b"\xff")

    def attribute(self):
        return self.pick("LIB-NAME", "lib-ver", JUNK)

    def mode(self):
        return self.some(1, "SYNC", "ASYNC")

    def source(self):
        # The preference for a few scripts lets EVALSHA find some.
        return self.pick(*SCRIPTS[-12:-8] if self.chance(0.3) else SCRIPTS)

    def sha(self):
        digest = hashlib.sha1(self.source().encode()).hexdigest()
        return self.pick(*[digest] * 8, digest.upper(), JUNK)

    def script_arguments(self):
        return [self.pick(-1, 9, "x") if self.chance(0.05) else 2, *self.fill("key key value value")]

    def script(self):
        return self.fill("source script_arguments")

    def sha_script(self):
        return self.fill("sha script_arguments")

    def wrapped(self):
        # "A script may use only the keys in KEYS."
        words = self.make(*DATA)
        keys = [word for word in words if word in [*self.pool, JUNK]]
        return [self.pick(*WRAPPERS), len(keys), *keys, *words]
