"""Limits on several shards, if the address has `block_for`, and if a machine is lost."""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from application import FALLBACK, Application
from callers import new_address, new_user
from processes import paused
from sites import ADDRESS_LIMIT, CLOSED, EXACT, LONG_DEADLINE_SECONDS, USER_LIMIT, Site, policy_file

BURST, GATHER_SECONDS = 30, 0.2


@pytest.fixture(scope="module")
def site(empty_site: Site) -> Site:
    policies = policy_file(EXACT, CLOSED, {"per-address": {"block_for": "24h"}})
    return empty_site.open(policies, LONG_DEADLINE_SECONDS, gateways=3, shards=3)


def test_one_users_burst_does_not_block_the_address(site: Site, app: Application) -> None:
    user, source = new_user(), new_address()
    user_shard = site.cluster.shard_of(app.policy("per-user"), app.user_key(user))
    while site.cluster.shard_of(app.policy("per-address"), source) == user_shard:
        source = new_address()
    # With one unit to spare, two denied requests in flight would exceed the address's limit.
    used = ADDRESS_LIMIT - USER_LIMIT - 1
    assert app.statuses(used, "/items", source) == {200: used}
    assert app.statuses(USER_LIMIT, "/items", source, user) == {200: USER_LIMIT}
    with ThreadPoolExecutor(BURST) as pool, paused(site.cluster.nodes):
        burst = [pool.submit(app.send, "/items", source, user) for _ in range(BURST)]
        # The checks gather meanwhile, so none of them learns from an earlier denial.
        time.sleep(GATHER_SECONDS)
    assert Counter(request.result().status for request in burst) == {429: BURST}
    assert app.send("/items", source).status == 200
    # The address's own excess still starts the block.
    assert int(app.send("/items", source).headers["Retry-After"]) > 23 * 3600


def test_losing_a_machine_leaves_nothing_unlimited(site: Site) -> None:
    def served(app: Application) -> list[Counter[int]]:
        return [app.statuses(USER_LIMIT + 2, "/items", new_address(), new_user()) for _ in range(3)]

    site.connect_every_worker()
    # These are first in each application's list.
    site.cluster.nodes[0].kill()
    site.cluster.gateways[0].kill()
    assert site.each(served) == {name: [{200: USER_LIMIT, 429: 2}] * 3 for name in site.apps}
    assert site.each(lambda app: app.warnings_with(FALLBACK)) == {name: [] for name in site.apps}
    site.cluster.nodes[0].start()
    site.cluster.gateways[0].start()
