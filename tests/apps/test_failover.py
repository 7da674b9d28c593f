"""With no deadline or outage option anywhere, the loss of a node delays requests, and refuses none."""

import threading
from collections import Counter

import pytest
from application import Application
from callers import at_once, new_address, new_user
from frameworks import APPLICATIONS
from processes import until
from sites import EXACT, Changes, Site, policy_file

CLOSED: Changes = {name: {"on_unavailable": "fail_closed"} for name in ["per-user", "per-address", "global"]}
REQUESTS_AFTER_EACH_KILL = 10


@pytest.fixture(scope="module")
def site(empty_site: Site) -> Site:
    return empty_site.open(policy_file(EXACT, CLOSED), None, gateways=2)


def test_no_request_is_refused_while_each_node_and_a_gateway_are_killed(site: Site) -> None:
    site.connect_every_worker()
    statuses: dict[str, Counter[int]] = {name: Counter() for name in site.apps if name in APPLICATIONS}
    is_over = threading.Event()

    def call(name: str) -> None:
        app: Application = site.apps[name]
        while not is_over.wait(0.05):
            statuses[name][app.send("/items", new_address(), new_user()).status] += 1

    def wait_for_requests() -> None:
        goals = {name: counts.total() + REQUESTS_AFTER_EACH_KILL for name, counts in statuses.items()}
        until("requests are answered", lambda: all(statuses[name].total() >= goal for name, goal in goals.items()))

    callers = threading.Thread(target=at_once, args=(call, list(statuses)))
    callers.start()
    try:
        for process in [*site.cluster.nodes, site.cluster.gateways[0]]:
            wait_for_requests()
            process.kill()
            wait_for_requests()
            process.start()
            until("the cluster is healthy", lambda: site.cluster.succeeds("cluster", "health"))
    finally:
        is_over.set()
        callers.join()
    assert {name: set(counts) for name, counts in statuses.items()} == {name: {200} for name in statuses}, statuses
