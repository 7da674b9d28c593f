"""The recipe's policies as shipped, whose escrows answer from memory, while leaders are killed.

With `--kills 5`, this kills five leaders a minute apart, and the applications keep their default deadlines.
"""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from alerts import total
from application import Application
from callers import Answer, at_once, new_address, new_user
from frameworks import APPLICATIONS
from processes import until
from sites import LONG_DEADLINE_SECONDS, Site, policy_file

# Those of the policy `per-user`.
CAPACITY, REFILL_PER_SECOND, BURST = 20, 1, 6
KILL_INTERVAL_SECONDS, SETTLE_SECONDS = 60, 3


def keep_sending(send: Callable[[], list[Answer]], pause_seconds: float, stop: threading.Event) -> list[Answer]:
    answers = send()
    while not stop.wait(pause_seconds):
        answers += send()
    return answers


def kill_leader(site: Site) -> None:
    """Kills the node that leads the most shards while it grants early, and starts it again after the forfeit."""
    cluster = site.cluster
    numbers = range(len(cluster.nodes))
    leader = max(numbers, key=lambda number: total(cluster.node_metrics(number), "quorate_shard_is_leader"))

    def count(name: str, nodes: list[int]) -> float:
        return sum(total(cluster.node_metrics(number), f"quorate_escrow_{name}_total") for number in nodes)

    others = [number for number in numbers if number != leader]
    early, forfeits = count("early_grants", [leader]), count("forfeits", others)
    until("the leader grants early", lambda: count("early_grants", [leader]) > early)
    cluster.nodes[leader].kill()
    until("a new leader has charged the forfeit", lambda: count("forfeits", others) > forfeits)
    cluster.nodes[leader].start()


def test_killed_leaders_give_no_user_more_and_deny_no_user_at_half_the_rate(
    empty_site: Site, pytestconfig: pytest.Config
) -> None:
    kills = pytestconfig.getoption("--kills")
    empty_site.frameworks = [name for name in empty_site.frameworks if name in APPLICATIONS]
    if not empty_site.frameworks:
        pytest.skip("nginx has other policies")
    site = empty_site.open(policy_file(), None if kills else LONG_DEADLINE_SECONDS)
    site.connect_every_worker()
    greedy_user, stop = new_user(), threading.Event()

    def greedy(app: Application) -> list[Answer]:
        # All applications share this user. The anonymous request keeps the escrows open while it is denied.
        def send() -> list[Answer]:
            app.send("/items", new_address("127.2"))
            return [app.send("/items", new_address("127.2"), greedy_user)]

        return keep_sending(send, 0.2, stop)

    def modest(app: Application, burst: int) -> list[Answer]:
        user, source = new_user(), new_address()
        pause_seconds = 2 * burst / REFILL_PER_SECOND
        return keep_sending(
            lambda: at_once(lambda _: app.send("/items", source, user), range(burst)), pause_seconds, stop
        )

    start = time.monotonic()
    with ThreadPoolExecutor(3 * len(site.apps)) as pool:
        greedy_callers = [pool.submit(greedy, app) for app in site.apps.values()]
        modest_callers = [pool.submit(modest, app, burst) for app in site.apps.values() for burst in (1, BURST)]
        try:
            for number in range(kills or 1):
                time.sleep(KILL_INTERVAL_SECONDS if number else SETTLE_SECONDS)
                kill_leader(site)
            time.sleep(SETTLE_SECONDS)
        finally:
            stop.set()
    allowance = CAPACITY + (time.monotonic() - start) * REFILL_PER_SECOND

    served = [answer for caller in greedy_callers for answer in caller.result() if answer.status == 200]
    # If the user's limit has failed open, the headers describe another one, or none.
    counted = sum(answer.headers["X-RateLimit-Limit"] == str(CAPACITY) for answer in served)
    statuses = [answer.status for caller in modest_callers for answer in caller.result()]
    print(f"{counted} of {allowance:.0f} served, {len(served) - counted} failed open; {len(statuses)} at half the rate")
    assert CAPACITY <= counted <= allowance
    assert kills or counted == len(served)
    assert set(statuses) == {200}
