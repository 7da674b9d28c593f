"""Measures whole requests through the recipe's applications, beside the usual Redis limiter of each and a Lua script.

The policies are the recipe's, but the global limit is raised. So no request should be denied or decided by a fallback, and
the benchmark fails if one is. Express calls the nodes' own HTTP ports.
"""

import argparse
import contextlib
import ctypes
import shutil
import signal
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

from alerts import total
from application import warnings_of
from callers import send
from frameworks import Edit
from load import CONNECTIONS, USERS, Load
from peers import EDITS, LIBRARY, LUA, NONE, QUORATE, SCRIPT, script_arguments
from processes import HOST, Process, binary, free_port, until
from sites import Site, policy_file

# axum has no usual limiter on Redis.
LIMITERS = {
    "fastapi": [NONE, LIBRARY, LUA, QUORATE],
    "express": [NONE, LIBRARY, LUA, QUORATE],
    "axum": [NONE, LUA, QUORATE],
}
MORE_USERS = {
    "fastapi": Edit("app.py", {"range(1000)": f"range({USERS})"}),
    "express": Edit("app.js", {r"\d{1,3}": r"\d+"}),
}
POLICY_FILE = policy_file({"global": {"capacity": 400_000, "refill": "200000/s"}})
BURST = 6
WARM_UP_SECONDS, LOAD_SECONDS, LONE_SECONDS = 4, 2, 1
# A node caches its metrics for this long.
METRICS_AGE_SECONDS = 1.1


def cpu_microseconds(processes: list[Process]) -> float:
    """Returns the CPU time of all threads. /proc has only hundredths of a second."""
    seconds, clock = 0.0, ctypes.c_int()
    for process in processes:
        process.assert_running()
        ctypes.CDLL(None).clock_getcpuclockid(process.child.pid, ctypes.byref(clock))
        seconds += time.clock_gettime(clock.value)
    return seconds * 1e6


@dataclass
class Contender:
    process: Process
    port: int
    servers: list[Process]
    requests: int = 0
    rounds: list[dict[str, float]] = field(default_factory=list)

    def warm_up(self, load: Load) -> None:
        self.requests += load.many(self.port, WARM_UP_SECONDS)[0]

    def measure(self, load: Load) -> None:
        app, servers = cpu_microseconds([self.process]), cpu_microseconds(self.servers)
        requests, rate = load.many(self.port, LOAD_SECONDS)
        app, servers = cpu_microseconds([self.process]) - app, cpu_microseconds(self.servers) - servers
        latencies = load.lone(self.port, LONE_SECONDS)
        self.requests += requests + len(latencies)
        figures = {"rate": rate, "app": app / requests, "servers": servers / requests, "latency": median(latencies)}
        self.rounds.append(figures)

    def figure(self, name: str) -> str:
        return f"{median(one[name] for one in self.rounds):,.0f}"

    def ratio(self, name: str, peer: "Contender | None") -> str:
        if peer is None or peer is self:
            return ""
        return f"{median(one[name] / other[name] for one, other in zip(self.rounds, peer.rounds)):.2f}"

    def added_latency(self, peer: "Contender | None", none: "Contender") -> str:
        """Returns the latency beyond that without a limiter, as a ratio to `peer`."""
        if peer is None or peer is self or none is self:
            return ""
        own, other, base = (median(one["latency"] for one in each.rounds) for each in (self, peer, none))
        return f"{(own - base) / (other - base):.2f}"


class Bench:
    def __init__(self, site: Site) -> None:
        self.site, self.load, self.redis_port = site, Load(site.directory), free_port()
        command = ["redis-server", "--bind", HOST, "--port", str(self.redis_port), "--save", ""]
        self.redis = self._spawn(site.directory / "redis", command, {})
        until("Redis is ready", lambda: "Ready to accept" in self.redis.log())
        # A new cluster takes some seconds to reach its usual state.
        until("one node leads all shards", self._leaders_are_together)

    def _spawn(self, directory: Path, command: list[str], variables: dict[str, str]) -> Process:
        process = Process(directory, command, variables)
        self.site.stack.callback(process.kill)
        return process

    def start(self, framework: str, limiter: str) -> Contender:
        cluster, port = self.site.cluster, free_port()
        edits = filter(None, [MORE_USERS.get(framework), EDITS.get((framework, limiter))])
        directory = self.site.copy(framework, *edits)
        variables = self.site.variables(directory) | {
            "PORT": str(port),
            "TRUSTED_PROXIES": HOST,
            "NODE_ENV": "production",
            "REDIS_PORT": str(self.redis_port),
            "SCRIPT": SCRIPT if limiter == LUA else "",
            "SCRIPT_ARGUMENTS": script_arguments(POLICY_FILE),
        }
        variables["PYTHONPATH"] += f":{directory.parent / 'redis'}"
        command = {
            "fastapi": [sys.executable, "-m", "uvicorn", "app:app", "--port", str(port), "--no-access-log"],
            "express": ["node", "app.js"],
            "axum": [binary("protect-an-api" if limiter == QUORATE else "axum-on-redis")],
        }[framework]
        process = self._spawn(directory, command, variables)

        def serves() -> bool:
            process.assert_running()
            return send(port, "GET", "/health").status == 200

        until(f"{framework} serves", serves)
        servers = {NONE: [], QUORATE: cluster.nodes}.get(limiter, [self.redis])
        return Contender(process, port, servers)

    def counts(self, *names: str, **labels: str) -> list[float]:
        time.sleep(METRICS_AGE_SECONDS)
        scrapes = self._scrapes()
        return [sum(total(metrics, name, **labels) for metrics in scrapes) for name in names]

    def _scrapes(self) -> list[str]:
        return [self.site.cluster.node_metrics(number) for number in range(len(self.site.cluster.nodes))]

    def _leaders_are_together(self) -> bool:
        return sum(total(metrics, "quorate_shard_is_leader") > 0 for metrics in self._scrapes()) == 1

    def share_from_memory(self, contender: Contender) -> float:
        """Returns the share of the shards' answers that waited for no commit, if each user sends a burst."""
        names = ["quorate_escrow_early_grants_total", "quorate_escrow_waits_total"]
        before = self.counts(*names)
        contender.requests += self.load.many(contender.port, WARM_UP_SECONDS, BURST)[0]
        early, waited = (now - then for now, then in zip(self.counts(*names), before))
        return early / (early + waited)

    def run(self, framework: str, rounds: int) -> None:
        [decided_before] = self.counts("quorate_decisions_total", policy="per-user")
        contenders = {limiter: self.start(framework, limiter) for limiter in LIMITERS[framework]}
        for contender in contenders.values():
            contender.warm_up(self.load)
        for number in range(rounds):
            for contender in list(contenders.values())[:: -1 if number % 2 else 1]:
                contender.measure(self.load)
        quorate = contenders[QUORATE]
        share = self.share_from_memory(quorate)
        decided = self.counts("quorate_decisions_total", policy="per-user")[0] - decided_before
        assert decided >= quorate.requests, f"the cluster has decided only {decided} of {quorate.requests} requests"
        assert not warnings_of(quorate.process), f"{framework} has warned:\n{quorate.process.log()}"
        for contender in contenders.values():
            contender.process.kill()
        report(framework, contenders)
        print(f"\nWith {BURST} requests of each user at once, {share:.1%} of the answers came from memory.", flush=True)


def report(framework: str, contenders: dict[str, Contender]) -> None:
    peers = [contenders.get(LIBRARY), contenders[LUA]]
    rate = ["requests/s", "/ library", "/ Lua", "app's CPU µs", "servers' CPU µs"]
    rows = [[framework, *rate, "one caller µs", "added / library", "/ Lua"]]
    for limiter, one in contenders.items():
        rate = [one.figure("rate"), *(one.ratio("rate", peer) for peer in peers)]
        latency = [one.figure("latency"), *(one.added_latency(peer, contenders[NONE]) for peer in peers)]
        rows.append([limiter, *rate, one.figure("app"), one.figure("servers"), *latency])
    widths = [max(map(len, column)) for column in zip(*rows)]
    print()
    for name, *cells in rows:
        print(name.ljust(widths[0]), *(cell.rjust(width) for cell, width in zip(cells, widths[1:])), sep="  ")


def main() -> None:
    parser = argparse.ArgumentParser(prog="just bench-requests", description=__doc__)
    parser.add_argument("--bench", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--framework", action="append", choices=LIMITERS, help="only this framework; repeatable")
    parser.add_argument("--rounds", type=int, default=5, help="the number of alternating rounds (default: 5)")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if missing := [program for program in ("wrk", "redis-server") if not shutil.which(program)]:
        parser.error(f"install {' and '.join(missing)}")
    # Exit through the cleanup, which stops the processes.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-bench-")))
        site = Site(directory, stack, [])
        site.calls_nodes = True
        bench = Bench(site.open(POLICY_FILE, None, gateways=0))
        print(f"Medians of {options.rounds} rounds, with {CONNECTIONS} connections, and then with one caller.")
        for framework in options.framework or LIMITERS:
            bench.run(framework, options.rounds)


if __name__ == "__main__":
    main()
