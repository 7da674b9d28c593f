"""The recipe for overage: its commands, what it says of plans, and its record of single charges."""

import contextlib
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster
from pages import assert_commands_print_what_is_shown, environment
from processes import HOST, ROOT, free_port, substitute
from sites import LONG_DEADLINE_SECONDS

PAGE = (ROOT / "docs/recipes/overage.md").read_text()
FILES = {name: text for text, name in re.findall(r"```\w+\n((?:#|//) (\S+)\n.*?)```", PAGE, re.DOTALL)}
# Each makes the calls in its argument, and prints whether each has returned.
DRIVERS = {
    "charges.py": [
        sys.executable,
        "-c",
        (
            "import charges, json, quorate, sys\n"
            "for call, job in json.loads(sys.argv[1]):\n"
            "    try: getattr(charges, call)(job); print('true')\n"
            "    except quorate.UnavailableError: print('false')"
        ),
    ],
    "charges.mjs": [
        "node",
        "--input-type=module",
        "-e",
        (
            "import * as charges from './charges.mjs';"
            "for (const [call, job] of JSON.parse(process.argv[1]))"
            "  console.log(await charges[call](job).then(() => true, (error) => !error.isUnavailable && error));"
        ),
    ],
}
TIMEOUTS = {"charges.py": "timeout=3", "charges.mjs": "timeoutMs: 3500"}
OPTIONS = {
    "charges.py": {
        "connected": f"timeout={LONG_DEADLINE_SECONDS}",
        "failing": "timeout=0.05, connect_timeout=0.05",
        "falling back": "timeout=0.05, connect_timeout=0.05, on_unavailable={'monthly': 'fail_open'}",
    },
    "charges.mjs": {
        "connected": f"timeoutMs: {LONG_DEADLINE_SECONDS * 1000 + 500}",
        "failing": "timeoutMs: 50",
        "falling back": "timeoutMs: 50, onUnavailable: { monthly: 'allow' }",
    },
}


def write_files(directory: Path, mode: str) -> None:
    for name, text in FILES.items():
        (directory / name).write_text(
            substitute(text, {TIMEOUTS[name]: OPTIONS[name][mode]} if name in OPTIONS else {})
        )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with contextlib.ExitStack() as stack:
        cluster = Cluster(tmp_path_factory.mktemp("overage"), stack)
        cluster.apply(FILES["overage.toml"])
        cluster.start_gateway(LONG_DEADLINE_SECONDS)
        yield cluster


def jq(*arguments: str, stdin: str) -> list[Any]:
    return [
        json.loads(line)
        for line in subprocess.check_output(["jq", "-c", *arguments], input=stdin, text=True).splitlines()
    ]


def test_commands_print_what_the_page_shows(cluster: Cluster) -> None:
    write_files(cluster.directory, "connected")
    assert_commands_print_what_is_shown(PAGE, cluster, {})


@pytest.mark.parametrize(
    ("plan", "used", "change", "cents"),
    [
        ("starter", 1400, {"plan": "pro"}, 0),
        ("pro", 25_000, {"plan": "pro", "next": {"plan": "starter", "at": "period-end"}}, 5000),
        ("pro", 25_000, {"plan": "starter"}, 5000),
        ("pro", 25_000, {"plan": None}, 5000),
    ],
)
def test_covering_plan_prices_the_period(
    cluster: Cluster, plan: str, used: int, change: dict[str, object], cents: int
) -> None:
    key = f"customer-{plan}-{change['plan']}"
    cluster.call("plans/sync", key=key, plan=plan)
    cluster.call("check", policy="monthly", key=key, cost=used)
    cluster.call("plans/sync", key=key, **change)
    (period,) = cluster.call("usage/get", policy="monthly", key=key)["usage"]
    assert jq("-s", FILES["invoice.jq"], stdin=json.dumps(period))[0]["cents"] == cents


def test_frequent_ends_of_periods_lose_no_total(cluster: Cluster) -> None:
    policies = FILES["overage.toml"]
    cluster.apply(substitute(policies, {"record_usage = true\n": 'record_usage = true\nfinal_after = "0s"\n'}))
    try:
        for day in range(1, 7):
            anchor = f"2026-03-{day:02}T08:00:00Z"
            cluster.call("plans/assign", key="restless", plan="starter", anchor=anchor, end_period=True)
            cluster.call("check", policy="monthly", key="restless", cost=1000 + day)
        totals = cluster.call("usage/get", policy="monthly", key="restless")["usage"]
    finally:
        cluster.apply(policies)
    assert sorted(total["used"] for total in totals) == [1001, 1002, 1003, 1004, 1005, 1006]


@pytest.mark.parametrize("module", DRIVERS)
def test_record_adds_up_with_replays_refunds_and_outages(cluster: Cluster, tmp_path: Path, module: str) -> None:
    (tmp_path / "node_modules").symlink_to(Path(os.environ["APPS_NODE_MODULES"]))
    nowhere = f"{HOST}:{free_port()}"

    def run(mode: str, calls: Sequence[tuple[str, object]]) -> list[str]:
        write_files(tmp_path, mode)
        outage = {} if mode == "connected" else {"QUORATE_ENDPOINTS": nowhere, "QUORATE_URL": f"http://{nowhere}"}
        command = [*DRIVERS[module], json.dumps(calls)]
        variables = environment(cluster) | outage | {"PYTHONDONTWRITEBYTECODE": "1"}
        return subprocess.check_output(command, cwd=tmp_path, env=variables, text=True).split()

    def record() -> list[Any]:
        return jq("-s", FILES["charges.jq"], stdin=(tmp_path / "charges.jsonl").read_text())

    # Each sum of these costs is that of only one set of jobs.
    units = {
        "repeated": 1,
        "refunded": 2,
        "lost": 4,
        "fallback": 8,
        "late refund": 16,
        "never done": 32,
        "denied": 2048,
    }
    job = {
        name: {"customer": module, "id": name, "units": cost, "created": time.time()} for name, cost in units.items()
    }
    cluster.call("plans/sync", key=module, plan="starter")
    charges = [("charge", job[name]) for name in ["repeated", "repeated", "refunded", "late refund", "denied"]]
    refunds = [("refund", job[name]) for name in ["refunded", "refunded", "denied"]]
    assert run("connected", [*charges, *refunds, ("charge", job["refunded"])]) == ["true"] * 9
    assert run("failing", [("charge", job["lost"]), ("refund", job["never done"])]) == ["false"] * 2
    assert run("falling back", [("charge", job["fallback"]), ("refund", job["late refund"])]) == ["true"] * 2
    # This call has reached the cluster after all.
    cluster.call("check", policy="monthly", key=module, cost=units["lost"], request_id="lost")

    still_open = [(line["open"], line["job"]) for line in record() if line["open"]]
    assert run("connected", still_open) == ["true"] * 4
    (period,) = cluster.call("usage/get", policy="monthly", key=module)["usage"]
    assert [line["open"] for line in record()] == [None] * len(units)
    assert sum(line["charged"] for line in record()) == period["used"] == 1 + 4 + 8
    assert all(period["start"][:-1] <= line["at"] < period["end"][:-1] for line in record())

    with contextlib.suppress(subprocess.CalledProcessError):
        run("connected", [("refund", {**job["repeated"], "id": "old", "created": 0})])
    assert [line["open"] for line in record() if line["job"]["id"] == "old"] == ["refund"]


def test_total_without_a_price_fails_after_all_other_invoices() -> None:
    rows = '{"key":"a","plan":null,"used":1} {"key":"b","plan":"pro","used":1} {"key":"c","plan":"old","used":1}'
    done = subprocess.run(["jq", "-s", FILES["invoice.jq"]], input=rows, text=True, capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (5, "no price for the plan of a, c\n")
    assert json.loads(done.stdout)["key"] == "b"


@pytest.mark.parametrize("plan", ["starter", None])
def test_change_of_the_anchor_or_cancellation_keeps_the_price(cluster: Cluster, plan: str | None) -> None:
    key = f"leaves-for-{plan}"
    cluster.call("plans/sync", key=key, plan="pro", anchor="2026-03-01T08:00:00Z")
    cluster.call("check", policy="monthly", key=key, cost=25_000)
    cluster.call("plans/sync", key=key, plan=plan, **({"anchor": "2026-03-15T10:22:00Z"} if plan else {}))
    rows = " ".join(
        json.dumps(row) for row in cluster.call("usage/get", policy="monthly", key=key)["usage"] if row["used"]
    )
    assert [(line["plan"], line["cents"]) for line in jq("-s", FILES["invoice.jq"], stdin=rows)] == [("pro", 5000)]


def test_cancellation_suspends_a_raised_cap(cluster: Cluster) -> None:
    cluster.call("plans/sync", key="capped", plan="pro")
    cluster.call("overrides/set", policy="monthly", key="capped", limit=50_000)
    (warning,) = cluster.call("plans/sync", key="capped", plan=None)["warnings"]
    assert (warning["code"], warning["policy"]) == ("override_suspended", "monthly")
    assert cluster.call("usage/get", policy="monthly", key="capped")["usage"][-1]["limit"] == 0
