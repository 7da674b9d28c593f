"""Compares the client with redis-py and a Lua script, and the storage for `limits` with that library's Redis storage.

Needs redis-server, the packages redis, hiredis and flask-limiter, and an optimized build of this package.
QUORATE_BINARIES names the directory of an optimized quorated and quorate.
Each figure is the median of five alternating runs.
"""

import asyncio
import itertools
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import flask
import flask_limiter
import limits
import redis
import redis.asyncio
from werkzeug.test import create_environ

import quorate
import quorate.limits
from quorate.testing import ALIGNED_POLICY

sys.path.append(str(Path(__file__).parents[1] / "tests"))
from processes import dev_cluster, running

SECONDS, RUNS, TASKS, REDIS_PORT = 1, 5, 50, 24139
KEYS = itertools.cycle([f"user-{number}" for number in range(100_000)])
POLICIES = """policy = [
    { name = "escrow", algorithm = "fixed_window", limit = 1_000_000, window = "1h", escrow = "2%" },
    { name = "exact", algorithm = "fixed_window", limit = 1_000_000, window = "1h" },
]"""
SCRIPT = """
local used = redis.call("INCR", KEYS[1])
if used == 1 then redis.call("EXPIRE", KEYS[1], 3600) end
return used <= 1000000
"""


def rate(call: Callable[[str], object]) -> float:
    count, end = 0, time.perf_counter() + SECONDS
    while time.perf_counter() < end:
        assert call(next(KEYS))
        count += 1
    return count / SECONDS


async def async_rate(call: Callable[[str], Awaitable[object]]) -> float:
    async def caller() -> int:
        count = 0
        while time.perf_counter() < end:
            assert await call(next(KEYS))
            count += 1
        return count

    end = time.perf_counter() + SECONDS
    return sum(await asyncio.gather(*(caller() for _ in range(TASKS)))) / SECONDS


def compare(name: str, measure: Callable[[Any], float], ours: object, theirs: object) -> None:
    runs = [(measure(ours), measure(theirs)) for _ in range(RUNS)]
    own, other = (statistics.median(rates) for rates in zip(*runs, strict=True))
    print(f"| {name} | {own:,.0f} | {other:,.0f} | {statistics.median(a / b for a, b in runs):.2f} |", flush=True)


def hit(uri: str, strategy: str) -> Callable[[str], bool]:
    limiter = limits.strategies.STRATEGIES[strategy](limits.storage.storage_from_string(uri))
    item = limits.parse("100000/hour")
    return lambda key: limiter.hit(item, key)


def flask_request(uri: str) -> Callable[[str], bool]:
    """Returns a whole request with headers, as a WSGI server would make it."""
    app = flask.Flask(__name__)
    limiter = flask_limiter.Limiter(
        lambda: flask.request.environ["HTTP_X_USER"], app=app, storage_uri=uri, headers_enabled=True
    )
    app.get("/")(limiter.limit("1000/hour")(lambda: "hello"))
    environment = create_environ()

    def request(key: str) -> bool:
        started: list[Any] = []
        body = b"".join(app({**environment, "HTTP_X_USER": key}, lambda *response: started.extend(response)))
        return body == b"hello" and ("X-RateLimit-Limit", "1000") in started[1]

    return request


def main() -> None:
    server = ["redis-server", "--bind", "127.0.0.1", "--port", REDIS_PORT, "--save", "", "--appendonly", "no"]
    with dev_cluster(24130, POLICIES) as cluster, running(server, os.environ, stdout=subprocess.DEVNULL):
        client, async_client = (kind(cluster.endpoints, timeout=5) for kind in (quorate.Client, quorate.AsyncClient))
        script, async_script = (
            kind(host="127.0.0.1", port=REDIS_PORT).register_script(SCRIPT)
            for kind in (redis.Redis, redis.asyncio.Redis)
        )
        loop = asyncio.new_event_loop()
        print("| calls/s | Quorate | Redis | ratio |\n|---|---|---|---|")
        for policy in ["escrow", "exact"]:
            compare(
                f"one caller, {policy}", rate, lambda key, p=policy: client.check(p, key), lambda key: script([key])
            )
            compare(
                f"{TASKS} tasks, {policy}",
                lambda call: loop.run_until_complete(async_rate(call)),
                lambda key, p=policy: async_client.check(p, key),
                lambda key: async_script([key]),
            )
        ours, theirs = f"quorate://{cluster.endpoints}", f"redis://127.0.0.1:{REDIS_PORT}"
        for strategy in limits.strategies.STRATEGIES:
            compare(f"limits, {strategy}", rate, hit(ours, strategy), hit(theirs, strategy))
        cluster.quorate("policy", "apply", "-f", "-", text=ALIGNED_POLICY)
        for name, uri in [("defaults", ours), ("aligned", f"{ours}?aligned=true")]:
            compare(f"Flask-Limiter request, {name}", rate, flask_request(uri), flask_request(theirs))


if __name__ == "__main__":
    main()
