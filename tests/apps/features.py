"""The features that `just bench-features` times. clients/node/benches/features.js has the same ones for Node."""

from collections.abc import Callable
from typing import Any, NamedTuple

from quorate import Client, Limit

POLICIES = """
[[policy]]
name = "rate"
algorithm = "token_bucket"
capacity = 1_000_000
refill = "1000/s"

[[policy]]
name = "signin"
algorithm = "sliding_log"
limit = 5
window = "15m"

[[policy]]
name = "jobs"
algorithm = "concurrency"
limit = 100
ttl = "1m"

[[policy]]
name = "quota"
algorithm = "fixed_window"
limit = 1_000_000
calendar = "month"
record_usage = true
credits = true

[[plan]]
name = "pro"
limits.quota = { limit = 2_000_000 }
"""
BACKTEST_POLICIES = "".join(
    f'[[policy]]\nname = "p{limit}"\nalgorithm = "sliding_counter"\nlimit = {limit}\nwindow = "1m"\n'
    for limit in range(1, 11)
)


class Feature(NamedTuple):
    """Each function takes a customer's key and a new ID last. So do the command lines, which get an earlier one's handle."""

    cli: list[str]
    http: Callable[[Callable[..., Any], str, str], object]
    python: Callable[[Client, str, str], object] | None


def _hold_permit(client: Client, key: str, _: str) -> None:
    with client.permit("jobs", key):
        pass


FEATURES = {
    "peek": Feature(
        ["peek rate {key}"],
        lambda post, key, _: post("peek", policy="rate", key=key),
        lambda client, key, _: client.peek("rate", key),
    ),
    "check": Feature(
        ["check rate {key}"],
        lambda post, key, _: post("check", policy="rate", key=key),
        lambda client, key, _: client.check("rate", key),
    ),
    "check of two limits": Feature(
        [],
        lambda post, key, _: post("check", limits=[{"policy": policy, "key": key} for policy in ("rate", "quota")]),
        lambda client, key, _: client.check_all([Limit("rate", key), Limit("quota", key)]),
    ),
    "check with an ID": Feature(
        ["check quota {key} --request-id {id}"],
        lambda post, key, name: post("check", policy="quota", key=key, request_id=name),
        lambda client, key, name: client.check("quota", key, request_id=name),
    ),
    "reserve and settle": Feature(
        ["reserve rate {key} --cost 5", "settle {handle} 3"],
        lambda post, key, _: post("settle", handle=post("reserve", policy="rate", key=key, cost=5)["handle"], actual=3),
        lambda client, key, _: client.reserve("rate", key, cost=5).settle(3),
    ),
    "permit and release": Feature(
        [],
        lambda post, key, _: post("permits/release", handle=post("permits/take", policy="jobs", key=key)["handle"]),
        _hold_permit,
    ),
    "adjust": Feature(
        ["adjust rate {key} 2"],
        lambda post, key, _: post("adjust", policy="rate", key=key, units=2),
        lambda client, key, _: client.adjust("rate", key, 2),
    ),
    "block": Feature(
        ["block signin {key} 1s"],
        lambda post, key, _: post("block", policy="signin", key=key, duration_ms=1000),
        lambda client, key, _: client.block("signin", key, 1),
    ),
    "reset": Feature(
        ["reset rate {key} --yes"],
        lambda post, key, _: post("reset", policy="rate", key=key),
        lambda client, key, _: client.reset("rate", key),
    ),
    "override set": Feature(
        ["override set signin {key} --limit 9"],
        lambda post, key, _: post("overrides/set", policy="signin", key=key, limit=9),
        lambda client, key, _: client.set_override("signin", key, limit=9),
    ),
    "plan assign": Feature(
        ["plan assign {key} pro"],
        lambda post, key, _: post("plans/assign", key=key, plan="pro"),
        lambda client, key, _: client.assign_plan(key, "pro"),
    ),
    "usage get": Feature(
        ["usage get quota {key}"],
        lambda post, key, _: post("usage/get", policy="quota", key=key),
        lambda client, key, _: client.usage("quota", key),
    ),
    "credits add": Feature(
        ["credits add quota {key} 10 --id {id}"],
        lambda post, key, name: post("credits/add", policy="quota", key=key, units=10, id=name),
        lambda client, key, name: client.add_credits("quota", key, 10, id=name),
    ),
    "credits get": Feature(
        ["credits get quota {key}"],
        lambda post, key, _: post("credits/get", policy="quota", key=key),
        lambda client, key, _: client.credits("quota", key),
    ),
    "explain": Feature(
        ["explain {key}"],
        lambda post, key, _: post("explain", key=key),
        lambda client, key, _: client.explain(key),
    ),
    "usage list": Feature(
        ["usage ls quota"],
        lambda post, *_: post("usage/list", policy="quota"),
        lambda client, *_: list(client.list_usage("quota")),
    ),
    "plan members": Feature(
        ["plan members pro"],
        lambda post, *_: post("plans/members", plan="pro"),
        lambda client, *_: list(client.plan_members("pro")),
    ),
}

# These run once, in this order. The output of each goes to a file of its name.
_BACKTEST = "backtest --policies backtest.toml --log access.jsonl --key key"
FILE_FEATURES = {
    "plan import": "plan import plans.csv",
    "credits import": "credits import quota lots.csv",
    "credits export": "credits export quota -o jsonl",
    "credits reconcile": "credits reconcile credits-export.out",
    "snapshot save": "snapshot save backup.quorate",
    "backtest": _BACKTEST,
    "backtest --report": f"{_BACKTEST} --report report.html",
}
