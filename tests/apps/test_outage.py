"""A cluster that hangs, and gateways that hang. Each of the three fallbacks applies to some requests:

| request | strictest policy | on_unavailable |
|---|---|---|
| an anonymous caller's | per-address | fail_open |
| a user's | per-user | local |
| a search | search | fail_closed |
"""

import time
from collections.abc import Iterator

import pytest
from alerts import assert_fallback_alerts
from application import FALLBACK, Application
from callers import at_once, new_address, new_user
from frameworks import APPLICATIONS, NODE
from processes import paused, until
from sites import ADDRESS_LIMIT, EXACT, SEARCH_LIMIT, USER_LIMIT, Changes, Site, policy_file

DEADLINE_SECONDS = 1
SHARE = USER_LIMIT // 2
FALLBACKS: Changes = {
    "per-user": {"on_unavailable": "local", "share": SHARE / USER_LIMIT},
    "search": {"on_unavailable": "fail_closed"},
}


@pytest.fixture(scope="module")
def site(empty_site: Site) -> Site:
    return empty_site.open(policy_file(EXACT, FALLBACKS), DEADLINE_SECONDS)


def waits(app: Application) -> int:
    """Returns how many of some requests, to every shard and worker, wait out the deadline."""

    def has_waited(number: int) -> bool:
        start = time.monotonic()
        app.send("/search" if number % 2 else "/items", new_address())
        return time.monotonic() - start >= DEADLINE_SECONDS

    return sum(at_once(has_waited, range(8)))


def stop_waiting(app: Application) -> None:
    until("requests no longer wait", lambda: not any(waits(app) for _ in range(3)))


def limits_again(app: Application) -> None:
    exact = {200: SEARCH_LIMIT, 429: 1}
    until("the cluster decides again", lambda: app.statuses(SEARCH_LIMIT + 1, "/search", new_address()) == exact)


@pytest.fixture(scope="class")
def outage(site: Site) -> Iterator[None]:
    """All tests fail here if requests keep waiting, so that workers would pile up."""
    site.connect_every_worker()
    with paused(site.cluster.nodes):
        site.each(stop_waiting)
        yield
    site.each(limits_again)


@pytest.mark.usefixtures("outage")
class TestClusterHangs:
    def test_fail_open_serves_and_says_so(self, app: Application) -> None:
        assert app.statuses(ADDRESS_LIMIT + 1, "/items", new_address()) == {200: ADDRESS_LIMIT + 1}
        assert app.warnings_with(FALLBACK)

    def test_fail_closed_serves_nobody(self, app: Application) -> None:
        for user in (None, new_user()):
            assert app.statuses(SEARCH_LIMIT, "/search", new_address(), user) == {503: SEARCH_LIMIT}
        assert app.send("/health", new_address()).status == 200

    def test_local_serves_each_workers_share(self, app: Application, framework: str) -> None:
        statuses = app.statuses(3 * SHARE, "/items", new_address(), new_user())
        workers = APPLICATIONS[framework].workers if framework in APPLICATIONS else 1
        assert set(statuses) == {200, 429}
        assert SHARE <= statuses[200] <= SHARE * workers

    @pytest.mark.only(*APPLICATIONS)
    def test_wrong_token_is_still_refused(self, app: Application) -> None:
        assert app.send("/me", new_address(), "wrong").status == 401

    def test_alert_fires(self, app: Application, framework: str) -> None:
        before = app.metrics()
        assert app.send("/items", new_address()).status == 200
        policies = [app.policy("per-address")] + (["global"] if framework in APPLICATIONS else [])
        assert_fallback_alerts(app.process.directory, before, app.metrics(), policies)


def test_worker_that_starts_in_an_outage_serves_and_limits_once_it_ends(site: Site) -> None:
    def start(framework: str) -> Application:
        app = site.start(framework)
        assert app.statuses(3, "/items", new_address()) == {200: 3}, framework
        stop_waiting(app)
        assert app.send("/search", new_address()).status == 503, framework
        assert app.warnings_with(FALLBACK), framework
        return app

    site.connect_every_worker()
    with paused(site.cluster.nodes):
        late = at_once(start, site.frameworks)
    at_once(limits_again, late)
    for app in late:
        app.process.kill()


@pytest.fixture(scope="class")
def apps(site: Site) -> Iterator[dict[str, Application]]:
    """These know the policies only from the workers before them."""
    site.connect_every_worker()
    names = [name for name in site.frameworks if name in NODE]
    apps = at_once(site.start, names)
    with paused(site.cluster.gateways):
        at_once(stop_waiting, apps)
        yield dict(zip(names, apps))
    at_once(limits_again, apps)


class TestGatewayHangs:
    @pytest.mark.only(*NODE)
    def test_each_policy_does_what_it_says(self, apps: dict[str, Application], framework: str) -> None:
        app = apps[framework]
        before = app.metrics()
        assert app.statuses(ADDRESS_LIMIT + 1, "/items", new_address()) == {200: ADDRESS_LIMIT + 1}
        assert app.statuses(SEARCH_LIMIT, "/search", new_address()) == {503: SEARCH_LIMIT}
        assert app.warnings_with(FALLBACK)
        assert_fallback_alerts(app.process.directory, before, app.metrics(), ["per-address", "global"])
