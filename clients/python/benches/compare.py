"""Compares the client with redis-py and a Lua script, and the storage for `limits` with that library's Redis storage.

Needs redis-server, the packages redis, hiredis and flask-limiter, and an optimized build of this package.
QUORATE_BINARIES names the directory of an optimized quorated and quorate.
Each figure is the median of five alternating runs, after one to warm up. Arguments select rows; see --help.
"""

import argparse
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
from processes import Cluster, dev_cluster, running

SECONDS = float(os.environ.get("QUORATE_BENCH_SECONDS", "1"))
RUNS, TASKS, REDIS_PORT, DENIED_HITS = 5, 50, 24139, 500
ROWS = ["client", "limits", "flask", "flask-defaults", "calls", "denials"]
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
    runs = [(measure(ours), measure(theirs)) for _ in range(RUNS + 1)][1:]
    own, other = (statistics.median(rates) for rates in zip(*runs, strict=True))
    print(f"| {name} | {own:,.0f} | {other:,.0f} | {statistics.median(a / b for a, b in runs):.2f} |", flush=True)


def hit(uri: str, strategy: str) -> Callable[[str], bool]:
    limiter = limits.strategies.STRATEGIES[strategy](limits.storage.storage_from_string(uri))
    item = limits.parse("100000/hour")
    # Redis stores each strategy as another type, so they must not share keys.
    return lambda key: limiter.hit(item, strategy, key)


def flask_request(uri: str, limit: str = "1000/hour", **options: Any) -> Callable[[str], bool]:
    """Returns a whole request with headers, as a WSGI server would make it. Its result is whether it was granted."""
    app = flask.Flask(__name__)
    limiter = flask_limiter.Limiter(
        lambda: flask.request.environ["HTTP_X_USER"],
        app=app,
        storage_uri=uri,
        storage_options=options,
        headers_enabled=True,
    )
    app.get("/")(limiter.limit(limit)(lambda: "hello"))
    environment, header = create_environ(), ("X-RateLimit-Limit", limit.partition("/")[0])

    def request(key: str) -> bool:
        started: list[Any] = []
        body = b"".join(app({**environment, "HTTP_X_USER": key}, lambda *response: started.extend(response)))
        assert header in started[1]
        assert started[0].startswith(("200", "429"))
        return body == b"hello"

    return request


class CountingClient:
    """A client for the storage that counts its calls."""

    def __init__(self, client: quorate.Client) -> None:
        self._client, self._connection, self.calls = client, self, 0

    def __getattr__(self, name: str) -> Any:
        self.calls += 1
        return getattr(self._client._connection, name)


def count_calls(cluster: Cluster) -> None:
    print("\n| options | calls to the cluster per Flask-Limiter request |\n|---|---|")
    with quorate.Client(cluster.endpoints, timeout=5, remember_denials=0) as client:
        for query in ["", "aligned=true"]:
            counter = CountingClient(client)
            request = flask_request(f"quorate://?{query}", client=counter)
            assert all(map(request, itertools.islice(KEYS, 100)))
            print(f"| {query or 'defaults'} | {counter.calls / 100:.2f} |", flush=True)


def count_denial_entries(cluster: Cluster) -> None:
    """Counts the entries of all shards, including those that leaders make by themselves, after a key's first denial."""
    print(f"\n| limit | log entries for {DENIED_HITS} denied hits | per hit |\n|---|---|---|")
    for aligned, limit in [(False, "10/hour"), (True, "10/hour"), (True, "1000/day"), (True, "1000/hour")]:
        request = flask_request(f"quorate://{cluster.endpoints}", limit, aligned=aligned)
        while request("flood"):
            pass
        # An open escrow makes entries until it is idle.
        indexes = None
        while indexes != (indexes := cluster.last_indexes()):
            time.sleep(1)
        assert not request("flood")
        before = sum(cluster.last_indexes().values())
        assert not any(request("flood") for _ in range(DENIED_HITS)), "the window has ended; run it again"
        entries = sum(cluster.last_indexes().values()) - before
        name = f"{limit}, {'aligned' if aligned else 'defaults'}"
        print(f"| {name} | {entries} | {entries / DENIED_HITS:.3f} |", flush=True)


def compare_clients(cluster: Cluster) -> None:
    client, async_client = (kind(cluster.endpoints, timeout=5) for kind in (quorate.Client, quorate.AsyncClient))
    script, async_script = (
        kind(host="127.0.0.1", port=REDIS_PORT).register_script(SCRIPT) for kind in (redis.Redis, redis.asyncio.Redis)
    )
    loop = asyncio.new_event_loop()
    for policy in ["escrow", "exact"]:
        compare(f"one caller, {policy}", rate, lambda key, p=policy: client.check(p, key), lambda key: script([key]))
        compare(
            f"{TASKS} tasks, {policy}",
            lambda call: loop.run_until_complete(async_rate(call)),
            lambda key, p=policy: async_client.check(p, key),
            lambda key: async_script([key]),
        )


def main() -> None:
    parser = argparse.ArgumentParser(epilog="QUORATE_BENCH_SECONDS sets the length of a run.")
    parser.add_argument("rows", nargs="*", help=f"any of {', '.join(ROWS)}; all by default")
    rows = set(parser.parse_args().rows or ROWS)
    if unknown := rows.difference(ROWS):
        parser.error(f"there is no row {min(unknown)!r}; the rows are {', '.join(ROWS)}")
    server = ["redis-server", "--bind", "127.0.0.1", "--port", REDIS_PORT, "--save", "", "--appendonly", "no"]
    with running(server, os.environ, stdout=subprocess.DEVNULL), dev_cluster(24130, POLICIES) as cluster:
        cluster.quorate("policy", "apply", "-f", "-", text=ALIGNED_POLICY)
        ours, theirs = f"quorate://{cluster.endpoints}", f"redis://127.0.0.1:{REDIS_PORT}"
        if "denials" in rows:
            count_denial_entries(cluster)
        if "calls" in rows:
            count_calls(cluster)
        if rows - {"denials", "calls"}:
            print("\n| calls/s | Quorate | Redis | ratio |\n|---|---|---|---|")
        if "client" in rows:
            compare_clients(cluster)
        if "limits" in rows:
            for strategy in limits.strategies.STRATEGIES:
                compare(f"limits, {strategy}", rate, hit(ours, strategy), hit(theirs, strategy))
        if "flask-defaults" in rows:
            compare("Flask-Limiter request, defaults", rate, flask_request(ours), flask_request(theirs))
        if "flask" in rows:
            compare("Flask-Limiter request, aligned", rate, flask_request(ours, aligned=True), flask_request(theirs))


if __name__ == "__main__":
    main()
