"""Evaluates the shipped alert on fallbacks over what an application exports."""

import json
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

from processes import ROOT

DEGRADED = "quorate_client_degraded_total"


def samples(metrics: str, name: str) -> dict[str, float]:
    """Returns the value of each series of a metric, by its labels."""
    return {labels: float(value) for labels, value in re.findall(rf"(?m)^{name}(?:{{(.*)}})? (\S+)$", metrics)}


def total(metrics: str, name: str, **labels: str) -> float:
    wanted = [f'{label}="{value}"' for label, value in labels.items()]
    return sum(value for found, value in samples(metrics, name).items() if all(one in found for one in wanted))


def assert_fallback_alerts(directory: Path, before: str, after: str, policies: Iterable[str]) -> None:
    """Asserts that QuorateFallback fires for just `policies`, if the counters keep growing as between two scrapes."""
    start = samples(before, DEGRADED)
    series = [
        {"series": f'{DEGRADED}{{job="api",{labels}}}', "values": f"{value}+{value - start.get(labels, 0)}x20"}
        for labels, value in samples(after, DEGRADED).items()
    ]
    alerts = [
        {
            "exp_labels": {"job": "api", "policy": policy, "severity": "critical"},
            "exp_annotations": {"summary": f"Clients decide policy {policy} without the cluster"},
        }
        for policy in policies
    ]
    expected = {"alertname": "QuorateFallback", "eval_time": "4m", "exp_alerts": alerts}
    test = {"interval": "15s", "input_series": series, "alert_rule_test": [expected]}
    file = directory / "alerts.test.json"
    file.write_text(json.dumps({"rule_files": [str(ROOT / "deploy/prometheus/alerts.yaml")], "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{done.stdout}{done.stderr}{series}"
