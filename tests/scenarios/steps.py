"""Runs the steps of one scenario through one driver, and compares the answers."""

import asyncio
import itertools
import tomllib

from .cluster import HERE, TIMEOUT, Cluster, Json, attempts
from .drivers import Driver, FakeDriver

PHASES = ("healthy", "paused", "resumed", "failover")
ID_OPTIONS = {"id", "retry", "request_ttl_ms"}
OPTIONS = {"units", "ttl_ms", "wait_ms", "wait_with_id", "refundable", "timeout_ms", "cancel_ms", "defaults", "fails"}
# The conditions that hold for every run with request IDs.
ID_CONDITIONS = {"repeats", "default-wait"}
# An answer may leave these out.
ABSENT = {"error": "", "ended": "", "replayed": False, "degraded": False}
TRAFFIC_INTERVAL = 0.1


class Failure(Exception):
    """An answer or a total is wrong."""


class Inconclusive(Exception):
    """A stall that the test has not caused makes several results correct."""


def load() -> Json:
    """Reads the scenarios. A misspelled name would skip a check, so it is an error."""
    file = tomllib.loads((HERE / "scenarios.toml").read_text())
    conditions = set()
    for scenario in file["scenario"]:
        assert set(scenario) <= {"name", "policy", "when", "cli", "traffic", "totals", *PHASES}, scenario
        steps = [step for phase in PHASES for step in scenario.get(phase, [])]
        for step in steps:
            assert set(step) <= {"do", "when", "expect", "eventually", *ID_OPTIONS, *OPTIONS}, step
        assert_repeats(scenario, steps)
        for item in [scenario, *steps, *scenario["totals"]]:
            conditions |= {word.removeprefix("!") for word in item.get("when", "").split()}
    assert conditions == {*ID_CONDITIONS, *file["difference"]}, f"unknown or unused differences among {conditions}"
    return file


def assert_repeats(scenario: Json, steps: list[Json]) -> None:
    """Verifies that each step with the condition "repeats" does repeat an earlier one."""
    earlier = set()
    for step in steps:
        name = step["do"], step.get("id")
        assert "repeats" not in step.get("when", "").split() or name in earlier, f"{scenario['name']}: {step}"
        earlier.add(name)


def conditions_of(differences: Json, library: str, variant: str) -> set[str]:
    listed = {name for name, it in differences.items() if library in it["in"] and it.get("variant", variant) == variant}
    return listed | ID_CONDITIONS if variant == "id" else listed


def applies(item: Json, conditions: set[str]) -> bool:
    return all((word.removeprefix("!") in conditions) != word.startswith("!") for word in item.get("when", "").split())


class Run:
    def __init__(self, scenario: Json, key: str, driver: Driver, conditions: set[str]) -> None:
        self.scenario = scenario
        self.policy: str = scenario.get("policy", "quota")
        self.key = key
        self.driver = driver
        self.conditions = conditions
        # The IDs that got 200. A request without one counts by itself.
        self.served: set[object] = set()
        self.refused = 0

    def __str__(self) -> str:
        return f"{self.scenario['name']} ({self.key})"

    async def play(self, phase: str) -> None:
        for step in self.scenario.get(phase, []):
            if applies(step, self.conditions):
                await self.take(step)

    async def take(self, step: Json) -> None:
        expected = {"error": ""} | step["expect"]
        async for _ in attempts(0.25):
            answer = await self.call(step)
            if all(answer.get(name) == value for name, value in expected.items()):
                return
            if step.get("eventually"):
                continue
            if answer["error"] == "unavailable" and "timeout_ms" not in step and "defaults" not in step:
                raise Inconclusive(f"{self}: {step} got {answer}")
            break
        raise Failure(f"{self}: {step} got {answer}")

    async def call(self, step: Json) -> Json:
        call = {"do": step["do"], "policy": self.policy, "key": self.key, "units": 1, "timeout_ms": TIMEOUT * 1000}
        if step["do"] == "reserve":
            call["ttl_ms"] = 600_000
        names = OPTIONS | ID_OPTIONS if "repeats" in self.conditions else OPTIONS
        call |= {name: value for name, value in step.items() if name in names}
        try:
            answer = await asyncio.wait_for(self.driver(call), 2 * TIMEOUT)
        except TimeoutError:
            raise Failure(f"{self}: {step} got no answer") from None
        if step["do"] == "serve":
            if answer.get("status") not in (502 if step.get("fails") else 200, 503):
                raise Failure(f"{self}: the middleware answered {answer}")
            if answer["status"] == 200:
                self.served.add(call.get("id", object()))
            self.refused += answer["status"] == 503
        return ABSENT | {name: value for name, value in answer.items() if value is not None}

    async def send_traffic(self, stop: asyncio.Event) -> None:
        for number in itertools.count():
            if stop.is_set():
                return
            await self.call(self.scenario["traffic"] | {"id": f"traffic-{number // 2}"})
            await asyncio.sleep(TRAFFIC_INTERVAL)

    async def verify_total(self, cluster: Cluster) -> None:
        """Waits for the expected total, since refunds may still run in the background."""
        listed = next(total["is"] for total in self.scenario["totals"] if applies(total, self.conditions))
        expected = [len(self.served)] if listed == "served" else listed
        recorder = self.driver if isinstance(self.driver, FakeDriver) else cluster
        async for _ in attempts(0.25):
            if (total := await recorder.total(self.policy, self.key)) in expected:
                return
        raise Failure(f"{self}: the recorded total is {total}, not one of {expected}")
