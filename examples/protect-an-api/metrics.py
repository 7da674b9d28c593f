"""Counts a client's decisions for Prometheus, under the names that Quorate's alerts use."""

import os

import quorate
from prometheus_client import REGISTRY, CollectorRegistry, Counter, generate_latest
from prometheus_client.multiprocess import MultiProcessCollector

DECISIONS = Counter("quorate_client_decisions", "Limit decisions", ["policy", "outcome", "by"])
DEGRADED = Counter("quorate_client_degraded", "Limits decided by a fallback", ["policy", "by", "reason"])
ERRORS = Counter("quorate_client_errors", "Limits whose check failed", ["policy", "kind"])


def count(outcome: quorate.Outcome) -> None:
    """The client's `on_decision`."""
    if outcome.error is not None:
        for policy in outcome.policies:
            ERRORS.labels(policy, outcome.error.kind).inc()
    if (decision := outcome.decision) is None:
        return
    results = [(one.policy, result(one), decision.decided_by) for one in decision.limits]
    if decision.degraded and decision.allowed:  # a decision omits the limits that failed open
        listed = {one.policy for one in decision.limits}
        results += [(policy, "allowed", "fail_open") for policy in outcome.policies if policy not in listed]
    for policy, name, by in results:
        DECISIONS.labels(policy, name, by).inc()
        if decision.cause is not None:
            DEGRADED.labels(policy, by, decision.cause.kind).inc()


def result(limit: quorate.LimitDecision) -> str:
    return "allowed" if limit.allowed else "shadow_denied" if limit.shadow else "denied"


def exposition() -> bytes:
    """The body of /metrics. With several workers, set PROMETHEUS_MULTIPROC_DIR to an empty directory."""
    if "PROMETHEUS_MULTIPROC_DIR" not in os.environ:
        return generate_latest(REGISTRY)
    registry = CollectorRegistry()
    MultiProcessCollector(registry)  # type: ignore[no-untyped-call]
    return generate_latest(registry)
