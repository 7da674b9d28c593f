"""Tests that healthy load raises no alert, even beside strangers, and that refused callers raise theirs."""

import argparse
import contextlib
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import load
from watched import PORTS, SCRAPE_SECONDS, Failure, Watched, wait_for

PAUSE_SECONDS = 3
MAX_SECONDS = 86_400
# The `for` of the alerts about unserved calls, the extra minute of a gateway, and some slack.
ALL_ALERTS_SECONDS = 120 + 60 + 40


def alerts(cluster: Watched, expression: str) -> list[str]:
    """Returns the alerts in `expression`, each as its name and main labels."""
    names = ["alertname", "job", "instance", "reason", "cause"]
    return sorted(" ".join(filter(None, map(labels.get, names))) for labels, _ in cluster.query(expression))


def findings(cluster: Watched) -> dict[str, str]:
    """Returns the texts of health's problems and advice, by their codes."""
    health = cluster.health()
    return {entry["code"]: entry["problem"] for entry in health["problems"] + health.get("advice", [])}


def test_healthy(cluster: Watched, seconds: int) -> Iterator[str]:
    """Yields what is wrong. No alert is exempt."""
    seen, texts = Counter[str](), dict[str, str]()
    with load.calling(load.healthy(cluster) | load.strangers(cluster), PAUSE_SECONDS) as tally:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            time.sleep(SCRAPE_SECONDS)
            found = findings(cluster)
            seen.update(found.keys())
            texts |= found
    print(f"{len(tally.rounds)} callers made {tally.rounds.total()} rounds of calls in {seconds} s")
    for labels, count in cluster.query("sum by (port, reason) (quorate_unserved_total) > 0"):
        print(f"unserved at {labels['port']}: {count:.0f} {labels['reason']}")

    yield from (f"{count} times {error}" for error, count in tally.errors.items())
    yield from (f"health said {count} times {code}: {texts[code]}" for code, count in seen.items())
    for state in ("pending", "firing"):
        ever = f'count_over_time(ALERTS{{alertstate="{state}"}}[2d])'
        yield from (f"{alert} was {state}" for alert in alerts(cluster, ever))
    for port in ("node", "http", "gateway"):
        if not cluster.query(f'quorate_unserved_total{{port="{port}", reason="unauthenticated"}} > 0'):
            yield f"no stranger was counted at the port `{port}`"


def test_faults(cluster: Watched) -> Iterator[str]:
    """Lets a service's certificate expire, and removes a policy that is in use. Yields what is wrong."""
    cluster.cli("cert client checkout --role client --valid-for 20s")
    service = load.python_client(cluster, certificate="checkout")
    callers: load.Callers = {"expired certificate": partial(service.check, "api", "python")}
    for address in (cluster.gateway, cluster.node_http[0]):
        http = load.Http(address, cluster.tokens["client"])
        callers[f"removed policy at {address}"] = partial(http.post, "/v1/check", policy="retired", key="http")
    for call in callers.values():
        call()
    cluster.cli("policy rm retired --yes")

    expected = ["QuorateCallerErrors quorate unknown_policy", "QuorateCredentialsRefused quorate"]
    firing, start = 'ALERTS{alertstate="firing"}', time.monotonic()
    with load.calling(callers, 0.5):
        with contextlib.suppress(Failure):
            wait_for("the alerts", lambda: set(expected) <= set(alerts(cluster, firing)), ALL_ALERTS_SECONDS + 60)
        print(f"after {time.monotonic() - start:.0f} s, these fire: {alerts(cluster, firing)}")
        time.sleep(max(0, start + ALL_ALERTS_SECONDS - time.monotonic()))
        print(f"health says: {findings(cluster)}")
        # Pending alerts count too, because a second alert for the same cause may have a longer `for`.
        if (raised := alerts(cluster, "ALERTS")) != expected or alerts(cluster, firing) != expected:
            yield f"expected {expected} to fire, but got {raised}, of which these fire: {alerts(cluster, firing)}"
        lasting = {(labels["port"], labels["reason"]) for labels, _ in cluster.query("quorate_unserved_lasting == 1")}
        if lasting != {("node", "certificate_expired"), ("http", "unknown_policy"), ("gateway", "unknown_policy")}:
            yield f"other reasons last than expected: {sorted(lasting)}"

    service.close()
    start = time.monotonic()
    wait_for("the alerts to resolve", lambda: not alerts(cluster, "ALERTS"), 180)
    print(f"{time.monotonic() - start:.0f} s after the callers stopped, no alert is left")


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/monitoring/live BINARY_DIRECTORY", description=__doc__)
    parser.add_argument("--healthy", type=int, default=180, metavar="SECONDS", help="length of the healthy load")
    parser.add_argument("--only", choices=["healthy", "faults"], help="run one part")
    parser.add_argument("--port", type=int, default=29620, help=f"the first of {PORTS} ports")
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="keep logs and data in this new directory")
    args = parser.parse_args()
    if not 30 <= args.healthy <= MAX_SECONDS:
        parser.error(f"--healthy must be from 30 to {MAX_SECONDS}")
    if args.keep and args.keep.exists():
        parser.error(f"{args.keep} exists")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    problems: list[str] = []
    with contextlib.ExitStack() as stack:
        directory = args.keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        directory.mkdir(parents=True, exist_ok=True)
        stack.enter_context(contextlib.chdir(directory))
        cluster = Watched(stack, args.port)
        try:
            cluster.start()
            if args.only != "faults":
                problems.extend(test_healthy(cluster, args.healthy))
            if args.only != "healthy":
                problems.extend(test_faults(cluster))
            problems.extend(cluster.rule_errors())
        except Failure as failure:
            problems.append(str(failure))
    for problem in problems:
        print(f"FAILED: {problem}", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
