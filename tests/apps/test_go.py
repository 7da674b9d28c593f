"""The example in Go, with its default settings. test_failover.py kills nodes under it."""

from collections import Counter

import pytest
from callers import PROXY, at_once, new_address
from go import start_go
from processes import paused, until
from sites import ADDRESS_LIMIT, CLOSED, EXACT, Site, policy_file


@pytest.fixture(scope="module")
def site(empty_site: Site) -> Site:
    empty_site.frameworks = []
    return empty_site.open(policy_file(EXACT, CLOSED), None, gateways=2)


def test_caller_behind_the_proxy_gets_exactly_its_limit_whatever_it_forges(site: Site) -> None:
    app, caller = start_go(site, "per-address"), new_address("198.18")
    forged = [{"X-Forwarded-For": f"{new_address('198.19')}, {caller}"} for _ in range(2 * ADDRESS_LIMIT)]
    statuses = at_once(lambda headers: app.send("/", PROXY, headers=headers).status, forged)
    assert Counter(statuses) == {200: ADDRESS_LIMIT, 429: ADDRESS_LIMIT}
    assert app.send("/", PROXY, headers={"X-Forwarded-For": new_address("198.18")}).status == 200


def test_each_policy_does_what_it_says_while_the_gateways_hang(site: Site) -> None:
    apps = [start_go(site, policy) for policy in ("search", "per-address")]
    assert [app.send("/", new_address()).status for app in apps] == [200, 200]
    refused = new_address()
    with paused(site.cluster.gateways):
        assert at_once(lambda app: app.send("/", refused).status, apps) == [200, 503]
    until("the cluster decides again", lambda: apps[1].send("/", new_address()).status == 200)

    def is_uncharged() -> bool:
        return bool(site.cluster.call("peek", policy="per-address", key=refused, cost=0)["remaining"] == ADDRESS_LIMIT)

    until("the refused request is not charged", is_uncharged)
