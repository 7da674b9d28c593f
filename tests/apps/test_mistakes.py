"""Each ordinary mistake is logged at once, and not for every request. No kind of mistake hides another."""

import pytest
from application import (
    EMPTY_SHARE,
    LATE_KEY,
    UNLISTED_PROXY,
    Application,
    warnings_of,
)
from callers import PROXY, new_address, new_user
from frameworks import APPLICATIONS, NODE, PYTHON
from processes import HOST, free_port, until
from sites import ADDRESS_LIMIT, EXACT, LONG_DEADLINE_SECONDS, USER_LIMIT, Changes, Site, policy_file

MISTAKES: Changes = {"search": {"name": "searches"}, "per-user": {"on_unavailable": "local", "share": 0.01}}
REQUESTS = 2 * USER_LIMIT


@pytest.fixture(scope="module")
def site(empty_site: Site) -> Site:
    return empty_site.open(policy_file(EXACT, MISTAKES), LONG_DEADLINE_SECONDS)


def assert_warns(app: Application, framework: str, phrase: str) -> None:
    """Asserts one warning from each process at most, allowing for a test that lasts into the next minute."""
    until(f"{framework} logs {phrase!r}", lambda: app.warnings_with(phrase))
    assert len(app.warnings_with(phrase)) <= 2 * (APPLICATIONS[framework].workers if framework in APPLICATIONS else 1)


def test_unlisted_proxy_is_not_believed(app: Application, framework: str) -> None:
    proxy = new_address()
    headers = [{"X-Forwarded-For": new_address("198.18")} for _ in range(ADDRESS_LIMIT + 1)]
    assert [app.send("/items", proxy, headers=one).status for one in headers] == [200] * ADDRESS_LIMIT + [429]
    assert_warns(app, framework, UNLISTED_PROXY)
    assert proxy in app.warnings_with(UNLISTED_PROXY)[0]


def test_misspelled_policy_is_an_error_although_it_would_fail_open(app: Application) -> None:
    assert app.statuses(3, "/search", new_address()) == {500: 3}
    until("the log names the policy", lambda: app.warnings_with(app.policy("search")))
    assert app.send("/items", new_address()).status == 200


def test_share_of_0(site: Site, app: Application, framework: str) -> None:
    def has_warned() -> bool:
        assert app.send("/items", new_address(), new_user()).status == 200
        warnings = warnings_of(site.cluster.gateways[0]) if framework in NODE else app.warnings()
        return any(EMPTY_SHARE in line and app.policy("per-user") in line for line in warnings)

    until("the log names the share", has_warned)


@pytest.mark.only(*APPLICATIONS)
def test_wrong_address_of_the_cluster_switches_no_limit_off(site: Site, framework: str) -> None:
    nowhere = f"{HOST}:{free_port()}"
    # This application also has no proxy, which is no mistake.
    variables = {"QUORATE_ENDPOINTS": nowhere, "QUORATE_URL": f"http://{nowhere}", "TRUSTED_PROXIES": ""}
    app = site.start(framework, has_default_deadline=True, **variables)
    assert app.statuses(3, "/items", new_address(), new_user()) == {503: 3}
    until("the log names the address", lambda: app.warnings_with(nowhere))
    app.process.kill()


@pytest.mark.only("fastify", "hono")
def test_limiter_that_trusts_every_proxy_does_not_start(site: Site, framework: str) -> None:
    with pytest.raises(AssertionError, match="trustedProxies must list networks"):
        site.start(framework, *APPLICATIONS[framework].trusts_everyone)


@pytest.mark.only(*PYTHON, "express", "nestjs")
def test_server_that_trusts_every_proxy_lets_no_caller_choose_its_address(site: Site, framework: str) -> None:
    app, caller = site.start(framework, *APPLICATIONS[framework].trusts_everyone), new_address("198.18")
    forged = [{"X-Forwarded-For": f"{new_address('198.19')}, {caller}"} for _ in range(ADDRESS_LIMIT + 1)]
    statuses = [app.send("/items", PROXY, headers=headers).status for headers in forged]
    # The Python applications name their proxies to the limiter, and the others only to the framework.
    assert statuses == ([200] * ADDRESS_LIMIT + [429] if framework in PYTHON else [500] * len(forged))
    app.process.kill()


@pytest.mark.only(*PYTHON, *NODE)
def test_authentication_after_the_limiter(site: Site, framework: str) -> None:
    app = site.start(framework, *APPLICATIONS[framework].authenticates_late)
    assert app.statuses(REQUESTS, "/items", new_address(), new_user()) == {200: REQUESTS}
    assert_warns(app, framework, LATE_KEY)
    app.process.kill()
