"""Builds the table of latency by distance."""

from dataclasses import replace

from .layouts import LAYOUTS, POLICIES
from .markdown import milliseconds, percent, print_header, print_row
from .runner import Runner
from .trial import Trial


def report(runner: Runner, template: Trial, layouts: list[str]) -> bool:
    """Measures the layouts, and prints the table. Returns whether all have a result, and no check failed."""
    trials = [replace(template, layout=layout) for layout in layouts]
    results = runner.run(trials)
    quantiles = [title for policy in POLICIES for title in (f"{policy}: median", "p99")]
    print_header(["nodes", "caller beside", *quantiles, "failed"])
    all_served = all(trial in results for trial in trials)
    for trial, result in results.items():
        layout = LAYOUTS[trial.layout]
        follower = "a follower" if layout.far == layout.near else "the far follower"
        for role, place in (("leader", "the leader"), ("follower", follower)):
            summaries = [result[f"{role} {policy}"] for policy in POLICIES]
            cells = [milliseconds(value) for summary in summaries for value in (summary.median, summary.p99)]
            failed = sum(summary.failed for summary in summaries)
            calls = sum(summary.calls for summary in summaries)
            print_row([layout.title, place, *cells, percent(failed / calls)])
            all_served = all_served and failed == 0
    return all_served
