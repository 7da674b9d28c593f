"""Carries out one trial, and prints its summaries by name as JSON.

Usage: worker TRIAL_JSON DATA_DIRECTORY LOG_DIRECTORY [--diagnose], as the first process of new namespaces.
"""

import json
import resource
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path

from .caller import Caller, Sample
from .faults import FAULTS, Injector
from .layouts import LAYOUTS, POLICIES
from .network import GATEWAY, NODE_LINKS, NODES, address, links_of
from .summary import Summary, summarize
from .systems import Cluster, Etcd, Quorate
from .trial import Trial, TrialError

# The load begins before the fault, so that the fault meets calls in flight.
LEAD_IN_SECONDS = 1
LAYOUT_SETTLE_SECONDS = 5


def _log(message: str) -> None:
    print(datetime.now(UTC).isoformat(timespec="milliseconds"), message, file=sys.stderr)


def _save_calls(path: Path, samples: list[Sample], start: float) -> None:
    with path.open("w") as file:
        file.write("sent_s,latency_ms,error\n")
        for sample in sorted(samples, key=lambda sample: sample.sent):
            file.write(f"{sample.sent - start:.3f},{sample.latency * 1000:.1f},{sample.error}\n")


def measure_fault(cluster: Cluster, diagnose: bool) -> dict[str, Summary]:
    trial = cluster.trial
    leader = cluster.start()
    entry, follower = (node for node in NODES if node != leader)
    sick, third = (follower, leader) if trial.target == "follower" else (leader, follower)
    if trial.gateway:
        assert isinstance(cluster, Quorate)
        cluster.start_gateway(first_endpoint=sick)
    called = GATEWAY if trial.gateway else entry
    caller = Caller(cluster.workload(called), trial.timeout)
    cluster.wait_for("a second without errors", lambda: not any(call.error for call in caller.run(trial.rate, 1)))
    if cluster.leader() != leader:
        raise TrialError("the leader changed before the fault; the machine may be too busy")

    injector = Injector(cluster, sick, entry, third)

    def inject() -> float:
        time.sleep(LEAD_IN_SECONDS)
        _log(f"{trial.fault}: target {address(sick)}, leader {address(leader)}, calls to {address(called)}")
        start = time.monotonic()
        FAULTS[trial.fault].inject(injector)
        return start

    with ThreadPoolExecutor() as threads:
        injection = threads.submit(inject)
        try:
            samples = caller.run(trial.rate, LEAD_IN_SECONDS + trial.seconds)
            # The fault still lasts, and the CLI takes no CPU from the measurement.
            if diagnose and isinstance(cluster, Quorate):
                cluster.save_health(first_endpoint=entry)
        finally:
            injector.ended.set()
    start = injection.result()
    _save_calls(cluster.logs / "calls.csv", samples, start)
    return {trial.fault: summarize(samples, start)}


def measure_layout(cluster: Quorate, diagnose: bool) -> dict[str, Summary]:
    trial = cluster.trial
    layout = LAYOUTS[trial.layout]
    leader = cluster.start()
    far = next(node for node in NODES if node != leader)
    cluster.network.impair(NODE_LINKS, round_trip=layout.near)
    if layout.far != layout.near:
        cluster.network.impair(links_of(far), round_trip=layout.far)
    time.sleep(LAYOUT_SETTLE_SECONDS)
    summaries = {}
    for role, node in (("leader", leader), ("follower", far)):
        for policy in POLICIES:
            caller = Caller(cluster.workload(node, policy), trial.timeout)
            caller.run(trial.rate, LEAD_IN_SECONDS)
            start = time.monotonic()
            samples = caller.run(trial.rate, trial.seconds)
            _save_calls(cluster.logs / f"calls-{role}-{policy}.csv", samples, start)
            summaries[f"{role} {policy}"] = summarize(samples, start)
            if cluster.leader() != leader:
                cluster.save_health(first_endpoint=leader)
                raise TrialError(f"the leader changed while the caller was beside the {role}")
    if diagnose:
        cluster.save_health(first_endpoint=leader)
    return summaries


def main() -> None:
    trial = Trial(**json.loads(sys.argv[1]))
    data, logs = map(Path, sys.argv[2:4])
    diagnose = "--diagnose" in sys.argv[4:]
    # In an outage, each call in flight holds a connection.
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    _log(f"starting {trial.name}")
    cluster = Etcd(trial, data, logs) if trial.system == "etcd" else Quorate(trial, data, logs)
    if trial.layout:
        assert isinstance(cluster, Quorate)
        summaries = measure_layout(cluster, diagnose)
    else:
        summaries = measure_fault(cluster, diagnose)
    cluster.check_running()
    print(json.dumps({name: asdict(summary) for name, summary in summaries.items()}))


if __name__ == "__main__":
    try:
        main()
    except TrialError as error:
        sys.exit(str(error))
