"""A request is billed once if it was served, and otherwise not at all, however it ends."""

import contextlib
import json
import select
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import NamedTuple

import pytest
from callers import at_once
from cluster import Cluster
from conftest import selected
from frameworks import BILLING
from processes import paused, substitute
from shop import BROKEN, PAID, Order, Shop, copy_applications
from sites import LONG_DEADLINE_SECONDS

pytestmark = pytest.mark.only(*BILLING)


class Limitation(NamedTuple):
    billed: int
    reason: str


# The endings that a framework cannot bill as the others do. The tests assert these bills instead.
LIMITATIONS: dict[tuple[str, str], Limitation] = {
    ("axum", "time out"): Limitation(
        1, "hyper drops the future after a hang-up, as a timeout around the layer does; see `refund_if_canceled`"
    ),
}

PLANS = """
[[plan]]
name = "spent"
limits.monthly = { limit = 0 }

[[plan]]
name = "pro"
limits.monthly = { limit = 1000 }
"""


def due(shop: Shop, ending: str, usual: int) -> int:
    limitation = LIMITATIONS.get((shop.framework, ending))
    return usual if limitation is None else limitation.billed


def has_failed(status: int) -> bool:
    return status == BROKEN or status >= 400


@pytest.fixture(scope="module")
def shops(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Shop]]:
    directory = tmp_path_factory.mktemp("bills")
    frameworks = [name for name in selected(request.config) if name in BILLING]
    with contextlib.ExitStack() as stack:
        cluster = Cluster(directory, stack, shards=3)
        with_credits = {"record_usage = true\n": "record_usage = true\ncredits = true\n"}
        cluster.apply(substitute((PAID / "policies.toml").read_text(), with_credits) + PLANS)
        cluster.start_gateway(LONG_DEADLINE_SECONDS)
        copy = copy_applications(directory, frameworks)
        yield dict(zip(frameworks, at_once(lambda name: Shop(name, copy, cluster), frameworks)))


@pytest.fixture
def shop(shops: dict[str, Shop], framework: str) -> Iterator[Shop]:
    shop = shops[framework]
    earlier = len(shop.process.log())
    with shop.connections:
        yield shop
    # pytest shows this if the test has failed.
    print(shop.process.log()[earlier:][-3000:])
    strays = 0
    while select.select([shop.gate], [], [], 0)[0]:
        shop.gate.accept()[0].close()
        strays += 1
    assert strays == 0, "a handler has started that should not have"


@pytest.fixture
def order(shop: Shop) -> Order:
    return Order(shop.new_customer())


@pytest.fixture
def report(order: Order) -> Order:
    """An order for the route that the recipe prints."""
    return replace(order, path="/reports")


@pytest.fixture
def bare(order: Order) -> Order:
    """An order for the route that has the default refunds."""
    return replace(order, path="/bare")


def test_served_order_is_billed_once_and_its_repeat_gets_the_same_report(shop: Shop, report: Order) -> None:
    first = shop.start(report).take("200")
    assert first.status() == 200
    repeat = shop.answer_without_work(report)
    assert repeat.status() == 200
    assert json.loads(repeat.body) == json.loads(first.body)
    shop.assert_billed(report.customer, 1)


def test_orders_without_a_key_are_billed_if_they_are_served(shop: Shop, report: Order) -> None:
    keyless = replace(report, key=None)
    assert [has_failed(shop.run(keyless, step)) for step in ["200", "raise", "200"]] == [False, True, False]
    assert shop.run(replace(keyless, path="/endings"), "503") == 503
    shop.assert_billed(report.customer, 2)


@pytest.mark.parametrize("step", ["404", "503", "raise 422", "raise", "cancel", "time out"])
def test_failed_order_is_not_billed_and_its_repeat_is_billed_once(shop: Shop, order: Order, step: str) -> None:
    attempt = shop.start(order)
    assert shop.billed(order.customer) == 1
    assert has_failed(attempt.take(step).status())
    shop.assert_billed(order.customer, due(shop, step, 0))
    assert shop.run(order, "200") == 200
    shop.assert_billed(order.customer, 1)


def test_immediate_repeat_of_failed_work_is_served(shop: Shop, report: Order) -> None:
    assert [has_failed(shop.run(report, step)) for step in ["raise", "raise", "200"]] == [True, True, False]
    shop.assert_billed(report.customer, 1)


@pytest.mark.only("axum")
@pytest.mark.parametrize("step", ["time out", "await hang-up"])
def test_refund_if_canceled_covers_a_timeout_and_a_hang_up(shop: Shop, order: Order, step: str) -> None:
    attempt = shop.start(replace(order, path="/cancelable")).take(step)
    if step == "time out":
        assert attempt.status() == 504
    attempt.hang_up()
    shop.assert_billed(order.customer, 0)


def test_stream_that_fails_before_its_first_chunk_is_not_billed(shop: Shop, order: Order) -> None:
    attempt = shop.start(order).take("stream", "raise")
    assert has_failed(attempt.status())
    shop.assert_billed(order.customer, due(shop, "first chunk", 0))


@pytest.mark.parametrize("step", ["end", "raise", "hang up"])
def test_stream_is_billed_after_its_first_chunk(shop: Shop, order: Order, step: str) -> None:
    attempt = shop.start(order).take("stream", "chunk")
    assert attempt.read_line() == b"chunk\n"
    if step == "hang up":
        attempt.hang_up()
        shop.catch_up()
        attempt.take("chunk", "chunk", "raise")
    else:
        assert attempt.take(step).status() == 200 or step == "raise"
    shop.finish_refunds()
    shop.assert_billed(order.customer, 1)


def test_customer_who_leaves_during_the_check_is_not_billed(shop: Shop, order: Order) -> None:
    # A process connects at its first check.
    assert shop.run(Order(order.customer), "200") == 200
    with paused(shop.cluster.nodes):
        attempt = shop.send(order)
        shop.catch_up()
        attempt.hang_up()
        shop.catch_up()
    # The gate would see the handler of the order that was left, before or after this one.
    assert shop.run(Order(order.customer), "200") == 200
    shop.assert_billed(order.customer, 2)


@pytest.mark.parametrize("step", ["200", "503", "raise", "cancel"])
def test_hang_up_refunds_nothing_once_the_handler_has_started(shop: Shop, order: Order, step: str) -> None:
    shop.start(order).take("await hang-up", step).hang_up()
    shop.catch_up()
    shop.finish_refunds()
    shop.assert_billed(order.customer, due(shop, f"{step} after a hang-up", 1))
    assert shop.run(order, "200") == 200
    shop.assert_billed(order.customer, 1)


@pytest.mark.parametrize(("step", "billed"), [("200", 1), ("raise", 0)])
def test_repeat_while_the_first_runs_does_no_work(shop: Shop, report: Order, step: str, billed: int) -> None:
    first = shop.start(report)
    assert shop.answer_without_work(report).status() == 409
    assert has_failed(first.take(step).status()) == (billed == 0)
    shop.assert_billed(report.customer, billed)


@pytest.mark.parametrize(("steps", "billed"), [(("500", "200"), 1), (("200", "500"), 1), (("500", "500"), 0)])
def test_overlapping_attempts_are_billed_if_one_is_served(
    shop: Shop, order: Order, steps: tuple[str, str], billed: int
) -> None:
    attempts = [shop.start(order), shop.start(order)]
    assert [str(attempt.take(step).status()) for attempt, step in zip(attempts, steps)] == list(steps)
    shop.assert_billed(order.customer, billed)


def test_own_refund_beside_a_refund_by_status_refunds_once(shop: Shop, order: Order) -> None:
    assert shop.run(Order(order.customer), "200") == 200
    assert shop.run(order, "refund", "500") == 500
    shop.assert_billed(order.customer, 1)


@pytest.mark.parametrize("step", ["500", "raise"])
def test_failed_replay_is_given_up_for_a_handler_that_never_refunds_one(shop: Shop, bare: Order, step: str) -> None:
    first, replay = shop.start(bare), shop.start(bare)
    assert has_failed(replay.take("refund", step).status())
    assert first.take("refund", "500").status() == 500
    shop.assert_billed(bare.customer, 0)


def test_failed_replay_leaves_a_served_order_billed(shop: Shop, bare: Order) -> None:
    assert [shop.run(bare, step) for step in ["200", "500"]] == [200, 500]
    shop.finish_refunds()
    shop.assert_billed(bare.customer, 1)


@pytest.mark.parametrize(("steps", "billed"), [(["500"], 0), (["raise"], 0), (["404"], 1), (["keep", "500"], 1)])
def test_by_default_only_a_failure_of_the_server_is_free(
    shop: Shop, bare: Order, steps: list[str], billed: int
) -> None:
    assert has_failed(shop.run(bare, *steps))
    shop.finish_refunds()
    shop.assert_billed(bare.customer, billed)


def test_failures_and_replays_count_against_the_rate(shop: Shop, order: Order) -> None:
    shop.cluster.call("overrides/set", policy="burst", key=order.customer, capacity=4, refill="1/h")
    assert [shop.run(order, step) for step in ["503", "404", "200", "200"]] == [503, 404, 200, 200]
    assert shop.answer_without_work(replace(order, key="another")).status() == 429
    shop.assert_billed(order.customer, 1)


def test_same_key_is_another_order_at_another_route_or_query(shop: Shop, report: Order) -> None:
    paths = ["/reports", "/endings", "/reports?language=de"]
    assert [shop.run(replace(report, path=path), "200") for path in paths] == [200] * 3
    shop.assert_billed(report.customer, 3)


def test_same_key_is_another_order_with_another_body(shop: Shop, report: Order) -> None:
    running = [shop.start(replace(report, topic=topic)) for topic in ["first", "second"]]
    assert [attempt.take("200").status() for attempt in running] == [200, 200]
    assert shop.run(replace(report, topic="third"), "200") == 200
    shop.assert_billed(report.customer, 3)


def test_customers_with_the_same_key_get_their_own_reports(shop: Shop, report: Order) -> None:
    orders = [report, replace(report, customer=shop.new_customer())]
    assert [shop.run(one, "200") for one in orders] == [200, 200]
    for one in orders:
        shop.assert_billed(one.customer, 1)


def test_same_id_with_another_cost_gets_422(shop: Shop, bare: Order) -> None:
    assert shop.run(bare, "200") == 200
    assert shop.answer_without_work(replace(bare, cost=5)).status() == 422
    shop.assert_billed(bare.customer, 1)


def spend(cluster: Cluster, key: str) -> None:
    cluster.call("plans/assign", key=key, plan="spent")


Change = Callable[[Cluster, str], None]
# Each reason for a denial, and its remedy.
DENIALS: dict[str, tuple[Change, Change]] = {
    "top-up": (spend, lambda cluster, key: cluster.call("credits/add", policy="monthly", key=key, id="1", units=1)),
    "upgrade": (spend, lambda cluster, key: cluster.call("plans/assign", key=key, plan="pro")),
    "unblock": (
        lambda cluster, key: cluster.call("block", policy="burst", key=key, duration_ms=3_600_000),
        lambda cluster, key: cluster.call("unblock", policy="burst", key=key),
    ),
}


@pytest.fixture(scope="module")
def far_tag(shops: dict[str, Shop]) -> str:
    """A tag that puts a customer's limits on another shard than the service's."""
    cluster = next(iter(shops.values())).cluster
    shard = cluster.shard_of("service", "everyone")
    tags = (f"{{{number}}}" for number in range(100))
    return next(tag for tag in tags if cluster.shard_of("monthly", f"{tag}customer") != shard)


@pytest.mark.parametrize("remedy", DENIALS)
def test_denied_order_is_served_once_its_reason_is_gone(shop: Shop, far_tag: str, remedy: str) -> None:
    customer = far_tag + shop.new_customer()
    report, (deny, lift) = Order(customer, "/reports"), DENIALS[remedy]
    deny(shop.cluster, customer)
    assert [shop.answer_without_work(report).status() for _ in range(2)] == [429, 429]
    shop.assert_billed(customer, 0)
    lift(shop.cluster, customer)
    assert shop.run(report, "200") == 200
    assert shop.answer_without_work(report).status() == 200
    shop.assert_billed(customer, 1)


def test_no_late_refund_or_charge_has_changed_a_bill(shop: Shop) -> None:
    shop.finish_refunds()
    totals = shop.cluster.totals("monthly")
    assert {customer: totals.get(customer, 0) for customer in shop.expected} == shop.expected
