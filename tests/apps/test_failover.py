"""With no deadline or outage option anywhere, the loss of a node delays requests, refuses none, and changes no bill."""

import contextlib
import itertools
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from application import Application
from callers import at_once, new_address, new_user
from conftest import selected
from frameworks import APPLICATIONS
from go import start_go
from processes import until
from sites import CLOSED, EXACT, Changes, Site, policy_file

QUOTA = {"algorithm": "fixed_window", "limit": 1_000_000, "window": "30d", "record_usage": True}
BILLED: Changes = {
    "global": {**QUOTA, "capacity": None, "refill": None, "escrow": None},
    "per-user": {"capacity": 1000},
}
REQUESTS_AFTER_EACH_KILL = 10


@pytest.fixture(params=["nodes", "gateways"])
def site(request: pytest.FixtureRequest, tmp_path: Path, pytestconfig: pytest.Config) -> Iterator[Site]:
    """Node and Go call the ports of nodes with one shard, or gateways before three shards."""
    with contextlib.ExitStack() as stack:
        site = Site(tmp_path, stack, [name for name in selected(pytestconfig) if name in APPLICATIONS])
        site.calls_nodes = request.param == "nodes"
        gateways, shards = (0, 1) if site.calls_nodes else (2, 3)
        yield site.open(policy_file(EXACT, CLOSED, BILLED), None, gateways, shards)


def billed(site: Site) -> int:
    return sum(site.cluster.totals("global").values())


def test_each_request_is_served_and_billed_once_while_nodes_and_a_gateway_are_killed(
    site: Site, pytestconfig: pytest.Config
) -> None:
    site.connect_every_worker()
    apps = dict(site.apps)
    apps["go"] = start_go(site, "global")
    statuses: dict[str, Counter[int]] = {name: Counter() for name in apps}
    is_over, before = threading.Event(), billed(site)

    def call(name: str) -> None:
        app: Application = apps[name]
        while not is_over.wait(0.05):
            statuses[name][app.send("/items", new_address(), new_user()).status] += 1

    def wait_for_requests() -> None:
        goals = {name: counts.total() + REQUESTS_AFTER_EACH_KILL for name, counts in statuses.items()}
        until("requests are answered", lambda: all(statuses[name].total() >= goal for name, goal in goals.items()))

    kills = pytestconfig.getoption("--kills") or len(site.cluster.nodes)
    callers = threading.Thread(target=at_once, args=(call, list(statuses)))
    callers.start()
    try:
        for process in [*itertools.islice(itertools.cycle(site.cluster.nodes), kills), *site.cluster.gateways[:1]]:
            wait_for_requests()
            process.kill()
            wait_for_requests()
            process.start()
            until("the cluster is healthy", lambda: site.cluster.succeeds("cluster", "health"))
    finally:
        is_over.set()
        callers.join()
    assert {name: set(counts) for name, counts in statuses.items()} == {name: {200} for name in statuses}, statuses
    assert billed(site) - before == sum(counts.total() for counts in statuses.values())
