"""Builds the table of faults, and judges each row by its goals."""

from dataclasses import dataclass, replace

from .faults import FAULTS
from .markdown import ABSENT, percent, print_header, print_row
from .runner import Results, Runner
from .summary import MIN_OUTAGE_SECONDS, Summary
from .trial import Trial

IDLE_RATE = 10
MIN_FAST_SHARE = 0.98
MAX_FREEZE_TO_KILL_RATIO = 1.2
SYSTEM_TITLES = {"quorate": "Quorate", "etcd": "etcd"}


@dataclass(frozen=True)
class Row:
    fault: str
    target: str
    rate: int

    def trials(self, templates: list[Trial]) -> dict[str, Trial]:
        """Returns a trial for each system to which the fault applies."""
        needs_gateway = FAULTS[self.fault].needs_gateway
        return {
            template.system: replace(
                template,
                fault=self.fault,
                target=self.target,
                rate=self.rate,
                gateway=template.gateway or needs_gateway,
            )
            for template in templates
            if template.system == "quorate" or not needs_gateway
        }


def select_rows(faults: list[str], targets: list[str], rates: list[int]) -> list[Row]:
    return [
        Row(fault, target, rate)
        for fault in faults
        for target in FAULTS[fault].targets
        if target in (*targets, "all")
        for rate in rates
    ]


def _summary(results: Results, trial: Trial | None) -> Summary | None:
    return results[trial][trial.fault] if trial is not None and trial in results else None


def _missed_goals(trials: dict[str, Trial], results: Results) -> list[str]:
    missed = [f"no result for {SYSTEM_TITLES[system]}" for system, trial in trials.items() if trial not in results]
    quorate = _summary(results, trials.get("quorate"))
    if quorate is None:
        return missed
    trial = trials["quorate"]
    if trial.fault != "far" and (quorate.fast_share or 0) < MIN_FAST_SHARE:
        missed.append(f"under {MIN_FAST_SHARE:.0%} in time")
    must_serve_all = trial.fault == "far" or (trial.gateway and trial.fault in ("kill", "freeze"))
    if must_serve_all and quorate.failed:
        missed.append(f"{quorate.failed} failed")
    etcd = _summary(results, trials.get("etcd"))
    if etcd and quorate.failed > etcd.failed:
        missed.append(f"{quorate.failed - etcd.failed} more failed than with etcd")
    killed = _summary(results, replace(trial, fault="kill"))
    if killed and trial.fault == "freeze" and trial.target == "leader":
        ratio = quorate.longest_gap / max(killed.longest_gap, MIN_OUTAGE_SECONDS)
        if ratio > MAX_FREEZE_TO_KILL_RATIO:
            missed.append(f"{ratio:.2f} times the outage of a kill")
    return missed


def _cells(summary: Summary | None) -> list[str]:
    if summary is None:
        return [ABSENT] * 3
    return [f"{summary.outage:.1f} s", percent(summary.failed / summary.calls), percent(summary.fast_share)]


def report(runner: Runner, templates: list[Trial], rows: list[Row]) -> bool:
    """Measures the rows with each system's template, and prints the table. Returns whether all meet their goals."""
    results = runner.run(trial for row in rows for trial in row.trials(templates).values())
    header = ["fault", "on", "calls/s"]
    for template in templates:
        header += [f"{SYSTEM_TITLES[template.system]}: without service", "failed", "in 50 ms, after 15 s"]
    print_header([*header, "goal"])
    all_met = True
    for row in rows:
        trials = row.trials(templates)
        cells = [FAULTS[row.fault].title, row.target, str(row.rate)]
        for template in templates:
            cells += _cells(_summary(results, trials.get(template.system)))
        verdict = "met" if "quorate" in trials else ABSENT
        if missed := _missed_goals(trials, results):
            verdict = f"**missed**: {'; '.join(missed)}"
            all_met = False
        print_row([*cells, verdict])
    return all_met
