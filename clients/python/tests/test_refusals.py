"""The fake cluster refuses what a real one refuses, with the same error."""

import subprocess
from collections.abc import Callable, Iterator

import pytest

from processes import Cluster
from quorate import Client, Error, InvalidError, NextPlan, PlanState
from quorate.testing import FakeCluster

PREPAID = """
[[policy]]
name = "prepaid"
algorithm = "fixed_window"
limit = 10
window = "30d"
record_usage = true
credits = true
"""
LONG = "k" * 1025

Call = Callable[[Client], object]

ON_KEY: dict[str, Callable[[Client, str], object]] = {
    "assign_plan": lambda c, key: c.assign_plan(key, "pro"),
    "unassign_plan": Client.unassign_plan,
    "unschedule_plan": Client.unschedule_plan,
    "plan_revision": Client.plan_revision,
    "sync_plan": lambda c, key: c.sync_plan(key, PlanState("pro")),
    "erase": Client.erase,
    "erase_preview": lambda c, key: c.erase(key, dry_run=True),
}
ON_POLICY_AND_KEY: dict[str, Callable[[Client, str, str], object]] = {
    "set_override": lambda c, policy, key: c.set_override(policy, key, limit=1),
    "remove_override": Client.remove_override,
    "unblock": Client.unblock,
    "explain": lambda c, policy, key: c.explain(key, policy),
    "usage": Client.usage,
    "credits": Client.credits,
    "add_credits": lambda c, policy, key: c.add_credits(policy, key, 1, id="a"),
    "void_credits": lambda c, policy, key: c.void_credits(policy, key, id="a"),
}
INVALID: dict[str, Call] = {
    **{f"{name} of a long key": lambda c, f=f: f(c, LONG) for name, f in ON_KEY.items()},
    **{f"{name} of a long key": lambda c, f=f: f(c, "prepaid", LONG) for name, f in ON_POLICY_AND_KEY.items()},
    "override for no time": lambda c: c.set_override("two", "k", limit=1, ttl=0),
    "override without numbers": lambda c: c.set_override("two", "k"),
    "override for another algorithm": lambda c: c.set_override("two", "k", capacity=1),
    "override with a long reason": lambda c: c.set_override("two", "k", limit=1, reason=LONG),
    "override of a window under credits": lambda c: c.set_override("prepaid", "k", window=60),
    "usage that is not recorded": lambda c: c.usage("two", "k"),
    "listing of usage that is not recorded": lambda c: list(c.list_usage("two")),
    "credits of a policy without any": lambda c: c.credits("two", "k"),
    "listing of a policy without credits": lambda c: list(c.list_credits("two")),
    "lot under a policy without credits": lambda c: c.add_credits("two", "k", 1, id="a"),
    "empty lot": lambda c: c.add_credits("prepaid", "k", 0, id="a"),
    "lot with a long ID": lambda c: c.add_credits("prepaid", "k", 1, id=LONG),
    "huge adjustment": lambda c: c.adjust("monthly", "k", 2**62, request_id="r"),
    "long reservation": lambda c: c.reserve("monthly", "k", ttl=3601, with_handle=True),
}
NOT_FOUND: dict[str, Call] = {
    **{f"{name} of an unknown policy": lambda c, f=f: f(c, "gone", "k") for name, f in ON_POLICY_AND_KEY.items()},
    "overrides of an unknown policy": lambda c: c.overrides("gone"),
    "assignment of an unknown plan": lambda c: c.assign_plan("k", "gold"),
    "sync of an unknown plan": lambda c: c.sync_plan("k", PlanState("gold")),
    "sync of an unknown next plan": lambda c: c.sync_plan("k", PlanState("pro", next=NextPlan("gold", "period-end"))),
    "members of an unknown plan": lambda c: list(c.plan_members("gold")),
    "usage of an unknown plan": lambda c: list(c.list_usage("monthly", plan="gold")),
}


@pytest.fixture(scope="module")
def real(cluster: Cluster) -> Iterator[Client]:
    cluster.quorate("policy", "apply", "-f", "-", text=PREPAID)
    with Client(cluster.endpoints, timeout=20, connect_timeout=20) as client:
        yield client


def refusal(call: Call, client: Client) -> tuple[str, str]:
    with pytest.raises(Error) as raised:
        call(client)
    return raised.value.kind, str(raised.value)


@pytest.mark.parametrize("name", INVALID | NOT_FOUND)
def test_fake_refuses_a_call_as_a_node_does(name: str, fake: FakeCluster, client: Client, real: Client) -> None:
    fake.apply(PREPAID)
    call = (INVALID | NOT_FOUND)[name]
    kind, message = refusal(call, real)
    assert kind == ("invalid" if name in INVALID else "not_found")
    assert refusal(call, client) == (kind, message)


@pytest.mark.parametrize("limit", ["limits.gone = { limit = 1 }", "limits.two = { capacity = 1 }"])
def test_fake_refuses_a_plan_that_suits_no_policy(limit: str, fake: FakeCluster, cluster: Cluster) -> None:
    text = f'[[plan]]\nname = "gold"\n{limit}\n'
    with pytest.raises(subprocess.CalledProcessError):
        cluster.quorate("policy", "apply", "-f", "-", text=text)
    with pytest.raises(InvalidError, match='plan "gold"'):
        fake.apply(text)
