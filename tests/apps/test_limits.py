"""What callers get from a right set-up with a healthy cluster. No test may make it log a warning."""

import itertools
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from alerts import DEGRADED, total
from application import Application
from callers import ORIGIN, PREFLIGHT, PROXY, Answer, at_once, new_address, new_user
from frameworks import APPLICATIONS, FORGOTTEN_ROUTES, FORKING, NODE, PYTHON
from processes import HOST, TIMEOUT_SECONDS, until
from sites import ADDRESS_LIMIT, EXACT, LONG_DEADLINE_SECONDS, SEARCH_LIMIT, USER_LIMIT, Site, policy_file

EXCESS = 3
# The requests by which an address may exceed its limit in each process.
MARGIN = 8
CONNECTIONS = 200
_networks = itertools.count(1)


@pytest.fixture(scope="module")
def site(empty_site: Site) -> Site:
    return empty_site.open(policy_file(EXACT), LONG_DEADLINE_SECONDS)


@pytest.fixture(autouse=True)
def logs_nothing(app: Application) -> Iterator[None]:
    earlier = app.warnings()
    yield
    assert app.warnings() == earlier


def assert_address_has(app: Application, source: str, left: int) -> None:
    assert app.statuses(left + EXCESS, "/items", source) == Counter({200: left, 429: EXCESS})


def flood(app: Application, path: str, source: str, user: int | str | None = None) -> Counter[int]:
    return Counter(at_once(lambda _: app.send(path, source, user).status, range(CONNECTIONS)))


def assert_within_margin(statuses: Counter[int], passed: int, framework: str) -> None:
    assert set(statuses) == {passed, 429}
    assert ADDRESS_LIMIT <= statuses[passed] <= ADDRESS_LIMIT + MARGIN * APPLICATIONS[framework].workers


def wait_for_charges(site: Site, source: str, left: int) -> None:
    """The guard charges some requests in the background."""
    until(
        "the address is charged",
        lambda: site.cluster.call("peek", policy="per-address", key=source, cost=0)["remaining"] <= left,
    )


def run_beside(app: Application, interpreter: str, script: str, *arguments: str) -> list[str]:
    """Runs a script of this directory where `app` runs, and returns the words that it prints."""
    done = subprocess.run(
        [interpreter, Path(__file__).with_name(script), *arguments],
        cwd=app.process.directory,
        env=app.process.environment,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.split()


def test_start_logs_no_warning(app: Application) -> None:
    assert app.warnings() == []


def test_user_gets_exactly_the_limit_and_denials_cost_the_address_nothing(app: Application) -> None:
    source, user = new_address(), new_user()
    assert app.statuses(3 * USER_LIMIT, "/items", source, user) == {200: USER_LIMIT, 429: 2 * USER_LIMIT}
    assert app.send("/me", new_address(), user).status == 429
    assert_address_has(app, source, ADDRESS_LIMIT - USER_LIMIT)


@pytest.mark.only(*APPLICATIONS)
def test_users_denied_burst_costs_the_address_nothing(site: Site, app: Application) -> None:
    source, user = new_address(), new_user()
    assert app.statuses(USER_LIMIT, "/items", source, user) == {200: USER_LIMIT}
    assert flood(app, "/items", source, user) == {429: CONNECTIONS}
    left = ADDRESS_LIMIT - USER_LIMIT
    assert site.cluster.call("peek", policy="per-address", key=source, cost=0)["remaining"] == left
    # A process remembers a denial for a second, and does not see the refunds of the others.
    until("a colleague is served", lambda: app.send("/items", source).status == 200)


@pytest.mark.only(*FORGOTTEN_ROUTES)
def test_flood_of_a_route_without_a_limiter_gets_the_addresss_limit(site: Site, framework: str) -> None:
    app = site.start(framework, FORGOTTEN_ROUTES[framework])
    assert_within_margin(flood(app, "/forgotten", new_address(), new_user()), 200, framework)
    assert app.warnings() == []
    app.process.kill()


def test_user_0_is_a_user(site: Site, app: Application) -> None:
    assert site.cluster.post("reset", policy="per-user", key="0")[0] == 200
    assert app.statuses(USER_LIMIT + EXCESS, "/items", new_address(), 0) == {200: USER_LIMIT, 429: EXCESS}


def test_parallel_requests_get_exactly_the_limit(app: Application) -> None:
    user = new_user()
    answers = at_once(lambda _: app.send("/items", new_address(), user), range(3 * USER_LIMIT))
    assert Counter(answer.status for answer in answers) == {200: USER_LIMIT, 429: 2 * USER_LIMIT}


@pytest.mark.parametrize("is_signed_in", [True, False])
def test_denied_search_costs_no_other_limit(app: Application, is_signed_in: bool) -> None:
    source, user = new_address(), new_user() if is_signed_in else None
    assert app.statuses(3 * SEARCH_LIMIT, "/search", source, user) == {200: SEARCH_LIMIT, 429: 2 * SEARCH_LIMIT}
    assert_address_has(app, source, ADDRESS_LIMIT - SEARCH_LIMIT)


@pytest.mark.only("django")
def test_format_suffix_shares_the_limit_of_its_route(app: Application) -> None:
    source = new_address()
    assert app.statuses(SEARCH_LIMIT + EXCESS, "/search.json", source) == {200: SEARCH_LIMIT, 429: EXCESS}
    assert app.send("/search", source).status == 429


@pytest.mark.only("django")
def test_view_without_the_throttle_is_checked_before_it_runs(app: Application) -> None:
    source = new_address()
    assert app.statuses(ADDRESS_LIMIT + EXCESS, "/about", source) == {200: ADDRESS_LIMIT, 429: EXCESS}
    assert app.send("/health", source).status == 200
    runs = run_beside(app, sys.executable, "django_plain_view.py", new_address(), str(ADDRESS_LIMIT + EXCESS))
    assert runs == [str(ADDRESS_LIMIT)]


@pytest.mark.only(*APPLICATIONS)
def test_searches_count_by_user_and_against_the_user(app: Application) -> None:
    user, left = new_user(), USER_LIMIT - SEARCH_LIMIT
    statuses = [app.send("/search", new_address(), user).status for _ in range(SEARCH_LIMIT + EXCESS)]
    assert statuses == [200] * SEARCH_LIMIT + [429] * EXCESS
    assert app.statuses(left + EXCESS, "/me", new_address(), user) == {200: left, 429: EXCESS}


@pytest.mark.only(*APPLICATIONS)
@pytest.mark.parametrize(
    ("path", "user", "status"), [("/items", "wrong", 401), ("/me", None, 401), ("/nowhere", None, 404)]
)
def test_refused_request_costs_its_address_once(
    site: Site, app: Application, path: str, user: str | None, status: int
) -> None:
    source = new_address()
    assert app.statuses(ADDRESS_LIMIT - 2, path, source, user) == {status: ADDRESS_LIMIT - 2}
    wait_for_charges(site, source, 2)
    assert_address_has(app, source, 2)


@pytest.mark.only(*APPLICATIONS)
def test_wrong_tokens_are_limited_and_then_look_like_right_ones(app: Application, framework: str) -> None:
    def looks(answer: Answer) -> list[str]:
        """Leaves out the times, which differ between any two requests, and whose digits change the length."""
        headers = (f"{name.lower()}: {value}" for name, value in answer.headers.items())
        timeless = (
            re.sub(r"^(date|content-length|retry-after|x-ratelimit-reset): .*", r"\1", header) for header in headers
        )
        return [str(answer.status), *sorted(timeless), re.sub(r"\d+", "", answer.body)]

    source = new_address()
    assert_within_margin(flood(app, "/me", source, "wrong"), 401, framework)
    for path, headers in itertools.product(["/me", "/search"], [{}, {"Origin": ORIGIN}]):
        wrong, right = (app.send(path, source, user, headers) for user in ("wrong", new_user()))
        assert looks(wrong) == looks(right)


def test_probes_and_preflights_are_free(app: Application) -> None:
    def probe_and_preflight() -> set[int]:
        preflights = [app.send(path, source, None, PREFLIGHT, "OPTIONS") for path in ("/me", "/search")]
        return {answer.status for answer in [app.send("/health", source), *preflights]}

    source = new_address()
    for _ in range(ADDRESS_LIMIT // 2 + 1):
        assert probe_and_preflight() <= {200, 204}
    assert_address_has(app, source, ADDRESS_LIMIT)
    assert probe_and_preflight() <= {200, 204}


def test_browser_can_read_a_denial(app: Application) -> None:
    source = new_address()
    assert app.statuses(SEARCH_LIMIT, "/search", source) == {200: SEARCH_LIMIT}
    denied = app.send("/search", source, headers={"Origin": ORIGIN})
    assert (denied.status, denied.headers.get_all("Access-Control-Allow-Origin")) == (429, [ORIGIN])
    exposed = set(denied.headers["Access-Control-Expose-Headers"].lower().replace(" ", "").split(","))
    assert exposed >= {"retry-after", "x-ratelimit-limit", "x-ratelimit-remaining", "x-ratelimit-reset"}
    assert (denied.headers["X-RateLimit-Limit"], denied.headers["X-RateLimit-Remaining"]) == (str(SEARCH_LIMIT), "0")
    assert 1800 < int(denied.headers["Retry-After"]) <= 3600


def forwarded(app: Application, header: str) -> int:
    return app.send("/items", PROXY, headers={"X-Forwarded-For": header}).status


def test_each_caller_behind_the_proxy_has_a_limit_that_forging_does_not_raise(app: Application) -> None:
    caller = new_address("198.18")
    statuses = [forwarded(app, f"{new_address('198.19')}, {caller}") for _ in range(ADDRESS_LIMIT + EXCESS)]
    assert statuses == [200] * ADDRESS_LIMIT + [429] * EXCESS
    assert forwarded(app, new_address("198.18")) == 200


def test_ipv6_callers_share_the_limit_of_their_64(app: Application) -> None:
    site = f"2001:db8:{next(_networks)}"
    statuses = [forwarded(app, f"{site}:1:{host}::1") for host in range(ADDRESS_LIMIT + EXCESS)]
    assert statuses == [200] * ADDRESS_LIMIT + [429] * EXCESS
    assert forwarded(app, f"{site}:2::1") == 200


@pytest.mark.only("nginx")
def test_application_behind_nginx_gets_the_callers_address_last(app: Application) -> None:
    caller = new_address("198.18")
    assert app.send("/items", PROXY, headers={"X-Forwarded-For": f"192.0.2.1, {caller}"}).body.endswith(f", {caller}")
    source = new_address()
    assert app.send("/items", source).body == source


def test_metrics_count_each_decision_and_no_fallback(app: Application) -> None:
    def counts() -> list[float]:
        metrics, name, policy = app.metrics(), "quorate_client_decisions_total", app.policy("search")
        return [total(metrics, name, policy=policy, outcome=outcome) for outcome in ("allowed", "denied")]

    allowed, denied = counts()
    assert app.statuses(SEARCH_LIMIT + EXCESS, "/search", new_address()) == {200: SEARCH_LIMIT, 429: EXCESS}
    assert counts() == [allowed + SEARCH_LIMIT, denied + EXCESS]
    assert total(app.metrics(), DEGRADED) == 0


@pytest.mark.only(*FORKING)
def test_forked_workers_share_a_limit(app: Application, framework: str) -> None:
    def have_all_served() -> bool:
        answers = at_once(lambda _: app.send("/items", new_address(), user), range(2 * USER_LIMIT))
        statuses.update(answer.status for answer in answers)
        return len(app.workers()) == APPLICATIONS[framework].workers

    user, statuses = new_user(), Counter[int]()
    until("each worker has served", have_all_served)
    assert (statuses[200], set(statuses)) == (USER_LIMIT, {200, 429})


@pytest.mark.only(*PYTHON, *NODE)
def test_application_starts_twice_in_one_process(site: Site, app: Application, framework: str) -> None:
    assert site.cluster.post("reset", policy="per-address", key=HOST)[0] == 200
    interpreter, script = (sys.executable, "twice.py") if framework in PYTHON else ("node", "twice.mjs")
    assert run_beside(app, interpreter, script, framework, str(new_user())) == ["200"] * SEARCH_LIMIT + ["429"]
