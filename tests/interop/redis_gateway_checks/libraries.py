"""Runs unmodified Redis tools and libraries against a server."""

import shutil
import subprocess
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import flask
import flask_session
import limits
import pytest
import redis
from django.core.cache.backends.redis import RedisCache
from support.processes import run

from .servers import tool

HERE = Path(__file__).resolve().parent
NODE_DIRECTORY = HERE.parents[2] / "target/redis-gateway-node"


def url(port: int, database: int = 0) -> str:
    return f"redis://127.0.0.1:{port}/{database}"


def redis_cli(port: int, client: redis.Redis) -> None:
    cli = [tool("redis-cli"), "-h", "127.0.0.1", "-p", str(port)]
    assert run(*cli, "set", "a", "two words") == "OK\n"
    assert run(*cli, "-3", "get", "a") == "two words\n"
    assert run(*cli, stdin="multi\nincr n\nexec\n").split() == ["OK", "QUEUED", "1"]
    # With --pipe the input is sent as it is, so all but the last command are inline.
    lines = 'SET b "x\\x00 y"\r\n' + "INCR n\n" * 500 + "*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n"
    assert "errors: 0, replies: 502" in run(*cli, "--pipe", stdin=lines)
    assert client.mget("b", "n") == [b"x\0 y", b"502"]
    assert set(run(*cli, "--scan").split()) == {"a", "b", "n"}


def redis_benchmark(port: int, client: redis.Redis) -> None:
    output = run(tool("redis-benchmark"), *f"-h 127.0.0.1 -p {port} -t set,get,incr,mset -n 500 -c 10 --csv".split())
    assert [line.split('"')[1] for line in output.splitlines()[-4:]] == ["SET", "GET", "INCR", "MSET (10 keys)"], output
    assert client.get("counter:__rand_int__") == b"500"


def redis_py(port: int, other: redis.Redis, protocol: int) -> None:
    with redis.Redis.from_url(url(port), protocol=protocol, client_name="check") as client:
        assert client.set("a", b"\0\xff", ex=600, nx=True)
        assert client.set("a", "x", nx=True) is None
        assert client.mget("a", "absent") == [b"\0\xff", None]
        assert 500 < client.ttl("a") <= 600
        for is_transaction in [True, False]:
            assert client.pipeline(is_transaction).set("n", 1).incr("n").get("n").execute() == [True, 2, b"2"]
        assert set(client.scan_iter()) == {b"a", b"n"}
        with client.pipeline() as pipeline, pytest.raises(redis.WatchError):
            pipeline.watch("n")
            other.incr("n")
            pipeline.multi()
            pipeline.set("n", 0).execute()

        def add(pipeline: redis.client.Pipeline) -> None:
            value = int(pipeline.get("n"))
            pipeline.multi()
            pipeline.set("n", value + 1)

        with ThreadPoolExecutor(4) as threads:
            list(threads.map(lambda _: client.transaction(add, "n"), range(40)))
        assert client.get("n") == b"43"


def redis_py_lock(_: int, client: redis.Redis) -> None:
    with client.lock("lock", timeout=100) as lock:
        assert not client.lock("lock").acquire(blocking=False)
        lock.extend(500)
        assert 500 < client.ttl("lock") <= 600
        lock.reacquire()
        assert 0 < client.ttl("lock") <= 100

    abandoned = client.lock("lock", timeout=0.2)
    assert abandoned.acquire(blocking=False)
    with client.lock("lock", timeout=100, blocking_timeout=30), pytest.raises(redis.exceptions.LockNotOwnedError):
        abandoned.release()

    def add(_: int) -> None:
        with client.lock("lock", timeout=100, sleep=0.005, blocking_timeout=60):
            client.set("n", int(client.get("n") or 0) + 1)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(add, range(40)))
    assert client.get("n") == b"40"


def django_cache(port: int, client: redis.Redis) -> None:
    cache = RedisCache(url(port, 1), {})
    assert cache.add("a", {"x": [1]}) and not cache.add("a", 0)
    assert cache.get("a") == {"x": [1]}
    cache.set_many({"n": 1, "b": "text"}, 600)
    assert (cache.incr("n", 5), cache.decr("n")) == (6, 5)
    assert cache.get_many(["n", "b", "absent"]) == {"n": 5, "b": "text"}
    assert cache.touch("b", None) and cache.touch("b", 600) and not cache.touch("absent")
    cache.delete_many(["n", "b"])
    assert cache.has_key("a") and not cache.has_key("n")
    client.set("other", "database")
    cache.clear()
    assert cache.get("a") is None and client.exists("other")


def flask_sessions(_: int, client: redis.Redis) -> None:
    app = flask.Flask(__name__)
    app.config.update(TESTING=True, SESSION_TYPE="redis", SESSION_REDIS=client, PERMANENT_SESSION_LIFETIME=600)
    flask_session.Session(app)

    @app.get("/count")
    def count() -> str:
        flask.session["n"] = flask.session.get("n", 0) + 1
        return str(flask.session["n"])

    @app.get("/logout")
    def logout() -> str:
        flask.session.clear()
        return ""

    browser = app.test_client()
    assert [browser.get("/count").text for _ in range(3)] == ["1", "2", "3"]
    [key] = client.keys("session:*")
    assert 500 < client.ttl(key) <= 600
    browser.get("/logout")
    assert not client.exists(key)


def limits_fixed_window(port: int, _: redis.Redis) -> None:
    limiter = limits.strategies.FixedWindowRateLimiter(limits.storage.RedisStorage(url(port)))
    limit = limits.parse("10/hour")
    with ThreadPoolExecutor(4) as threads:
        assert sum(threads.map(lambda _: limiter.hit(limit, "user"), range(30))) == 10
    assert limiter.get_window_stats(limit, "user").remaining == 0
    limiter.clear(limit, "user")
    assert limiter.test(limit, "user")


def node_libraries(port: int, _: redis.Redis) -> None:
    NODE_DIRECTORY.mkdir(parents=True, exist_ok=True)
    for name in ["package.json", "libraries.mjs"]:
        shutil.copy(HERE / name, NODE_DIRECTORY)
    install = [tool("npm"), "install", "--ignore-scripts", "--no-package-lock", "--no-audit", "--no-fund"]
    subprocess.run([*install, "--loglevel=error"], cwd=NODE_DIRECTORY, check=True)
    print(run(tool("node"), "--test-reporter=spec", str(NODE_DIRECTORY / "libraries.mjs"), str(port)), end="")


def check(port: int) -> None:
    failed = []
    with redis.Redis.from_url(url(port), socket_timeout=60) as client:
        for name, test in {
            "redis-cli": redis_cli,
            "redis-benchmark": redis_benchmark,
            "redis-py with RESP2": partial(redis_py, protocol=2),
            "redis-py with RESP3": partial(redis_py, protocol=3),
            "redis-py's Lock": redis_py_lock,
            "Django's cache": django_cache,
            "Flask-Session": flask_sessions,
            "limits": limits_fixed_window,
            "Node.js libraries": node_libraries,
        }.items():
            client.flushall()
            try:
                test(port, client)
                print(f"ok: {name}")
            except (Exception, pytest.fail.Exception):
                traceback.print_exc()
                failed.append(name)
    assert not failed, failed
