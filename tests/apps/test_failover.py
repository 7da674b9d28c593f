"""With no deadline or outage option anywhere, the loss of a node delays requests, refuses none, and changes no bill."""

import itertools
import threading
from collections import Counter

import pytest
from application import Application
from callers import at_once, new_address, new_user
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


@pytest.fixture(scope="module")
def site(empty_site: Site) -> Site:
    return empty_site.open(policy_file(EXACT, CLOSED, BILLED), None, gateways=2)


def billed(site: Site) -> int:
    return sum(site.cluster.totals("global").values())


def test_each_request_is_served_and_billed_once_while_nodes_and_a_gateway_are_killed(
    site: Site, pytestconfig: pytest.Config
) -> None:
    site.connect_every_worker()
    apps = {name: app for name, app in site.apps.items() if name in APPLICATIONS}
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
        for process in [*itertools.islice(itertools.cycle(site.cluster.nodes), kills), site.cluster.gateways[0]]:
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
