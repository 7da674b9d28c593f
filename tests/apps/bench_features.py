"""Times every feature through the CLI, HTTP, Python and Node, in a small cluster and in one with ten times the customers.

Each figure is the median time of one call in the large cluster, its ratio to a peek through the same interface, and its ratio
to the same call in the small cluster. A list or a file holds all customers, so its time should grow at most tenfold.
"""

import argparse
import contextlib
import http.client
import itertools
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import quorate
from cluster import Cluster
from features import BACKTEST_POLICIES, FEATURES, FILE_FEATURES, POLICIES, Feature
from processes import HOST, ROOT, binary

SECONDS = 0.25
FEWEST_CALLS = 3
INTERFACES = ["CLI", "HTTP", "Python", "Node"]
# The median time of each feature through each interface, in seconds.
Times = dict[tuple[str, str], float]

_numbers = itertools.count()


def timed(call: Callable[[str, str], object], customers: int) -> float:
    """Passes `call` one customer after another, and a new ID each time."""
    times: list[float] = []
    while len(times) < FEWEST_CALLS or sum(times) < SECONDS:
        number, start = next(_numbers), time.perf_counter()
        call(f"customer-{number % customers}", f"id-{number}")
        times.append(time.perf_counter() - start)
    return median(times)


class Interfaces:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.client = cluster, quorate.Client(cluster.endpoints)
        self.port = next(port for port in cluster.node_http_ports if self._leads(port))
        self.connection = http.client.HTTPConnection(HOST, self.port)

    @staticmethod
    def _leads(port: int) -> bool:
        with contextlib.closing(http.client.HTTPConnection(HOST, port)) as connection:
            connection.request("POST", "/v1/peek", '{"policy": "rate", "key": "any"}')
            return connection.getresponse().getheader("quorate-leader") == "self"

    def run(self, line: str) -> str:
        command = [binary("quorate"), "--endpoints", self.cluster.endpoints, *line.split()]
        done = subprocess.run(command, cwd=self.cluster.directory, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{line}: {done.stderr}"
        return done.stdout

    def through_cli(self, feature: Feature, key: str, name: str) -> None:
        handle = None
        for line in feature.cli:
            output = self.run(f"-o json {line.format(key=key, id=name, handle=handle)}")
            handle = json.loads(output).get("handle") if len(feature.cli) > 1 else None

    def post(self, route: str, **body: object) -> Any:
        self.connection.request("POST", f"/v1/{route}", json.dumps(body).encode())
        response = self.connection.getresponse()
        answer = json.loads(response.read())
        assert response.status == 200, f"{route}: {answer}"
        return self.post(route, **body | {"page": answer["next_page"]}) if answer.get("next_page") else answer

    def through_node(self, customers: int) -> dict[str, float]:
        script = ROOT / "clients/node/benches/features.js"
        command = ["node", str(script), f"http://{HOST}:{self.port}", str(customers), str(SECONDS)]
        variables = os.environ | {"XDG_CACHE_HOME": str(self.cluster.directory)}
        times: dict[str, float] = json.loads(subprocess.check_output(command, env=variables))
        assert list(times) == list(FEATURES), f"{script} has other features"
        return times


def write_files(directory: Path, customers: int) -> None:
    keys = [f"customer-{number}" for number in range(customers)]
    (directory / "plans.csv").write_text("key,plan\n" + "".join(f"{key},pro\n" for key in keys))
    (directory / "lots.csv").write_text("key,id,units\n" + "".join(f"{key},first,100\n" for key in keys))
    events = ({"time": 1_700_000_000 + at // 50, "key": keys[at * at % customers]} for at in range(5 * customers))
    (directory / "access.jsonl").write_text("".join(f"{json.dumps(event)}\n" for event in events))
    (directory / "backtest.toml").write_text(BACKTEST_POLICIES)


def measure(customers: int) -> Times:
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-bench-")))
        os.environ["XDG_CACHE_HOME"] = str(directory)
        cluster = Cluster(directory, stack)
        cluster.apply(POLICIES)
        write_files(directory, customers)
        through, times = Interfaces(cluster), Times()
        stack.enter_context(through.client)
        for first in range(0, customers, 50):
            keys = [f"customer-{number}" for number in range(first, min(first + 50, customers))]
            through.post("batch", calls=[{"check": {"policy": "quota", "key": key}} for key in keys])
        for name, line in FILE_FEATURES.items():
            start = time.perf_counter()
            (directory / f"{name.replace(' ', '-')}.out").write_text(through.run(line))
            times[name, "CLI"] = time.perf_counter() - start
        for name, feature in FEATURES.items():
            if feature.cli:
                times[name, "CLI"] = timed(partial(through.through_cli, feature), customers)
            times[name, "HTTP"] = timed(partial(feature.http, through.post), customers)
            if feature.python:
                times[name, "Python"] = timed(partial(feature.python, through.client), customers)
        return times | {(name, "Node"): seconds for name, seconds in through.through_node(customers).items()}


def main() -> None:
    parser = argparse.ArgumentParser(prog="just bench-features", description=__doc__)
    parser.add_argument("--bench-features", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--customers", type=int, default=2_000, help="of the small cluster (default: 2000)")
    customers = parser.parse_args().customers
    if customers < 1:
        parser.error("--customers must be at least 1")
    small, large = measure(customers), measure(10 * customers)
    print(f"Milliseconds with {10 * customers:,} customers; / a peek; / the same with {customers:,} customers.\n")
    print(" " * 22, *(interface.rjust(22) for interface in INTERFACES))
    for name in [*FEATURES, *FILE_FEATURES]:
        cells = []
        for interface in INTERFACES:
            one, peek = large.get((name, interface)), large["peek", interface]
            cells.append(
                "" if one is None else f"{one * 1e3:.2f} {one / peek:7.1f} {one / small[name, interface]:5.1f}"
            )
        print(name.ljust(22), *(cell.rjust(22) for cell in cells))


if __name__ == "__main__":
    main()
