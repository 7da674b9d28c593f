"""Measures three nodes of Quorate and of etcd under one fault at a time, and prints a Markdown table.

It needs root, iproute2, util-linux, strace and etcd. Each row has a fresh cluster. The caller sends checks, or puts
for etcd, to the HTTP API of a healthy follower. The time without service is the sum of the gaps of over 0.25 s between
served calls. A saved result is reused until its parameters or programs change.

The exit code is 1 if a row has no result, or if Quorate misses a goal:
  - 98% of the checks after the first 15 s are served within 50 ms; with `far`, no check fails instead.
  - No more calls fail than with etcd.
  - The longest gap with a frozen leader is at most 1.2 times that with a killed one.
  - With --gateway, a kill or a freeze fails no call.

The mode `latency` measures Quorate without faults, at several round-trip times. Its exit code is 1 if a check fails.
"""

import argparse
import os
import shutil
import signal
import sys
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from . import availability, latency
from .availability import IDLE_RATE
from .faults import FAULTS, TARGETS
from .layouts import LAYOUTS
from .runner import PROGRAMS, Runner
from .summary import RECOVERY_SECONDS
from .trial import Trial

MODE_DEFAULTS = {"faults": {"rate": 500, "seconds": 45}, "latency": {"rate": 50, "seconds": 10}}


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def _add_list(parser: argparse.ArgumentParser, flag: str, choices: Collection[str]) -> None:
    def parse(text: str) -> list[str]:
        names = text.split(",")
        for name in names:
            if name not in choices:
                raise argparse.ArgumentTypeError(f"'{name}' is not one of {', '.join(choices)}")
        return names

    parser.add_argument(flag, type=parse, default=list(choices), metavar="A,B", help=f"default: {', '.join(choices)}")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="just bench-sick",
        description=__doc__,
        epilog="faults:\n" + "\n".join(f"  {name:14}{fault.method}" for name, fault in FAULTS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    target = Path(os.environ.get("CARGO_TARGET_DIR", "target"))
    add("mode", nargs="?", choices=MODE_DEFAULTS, default="faults", help="default: %(default)s")
    add("--binaries", type=Path, default=target / "release", metavar="DIR", help="Quorate's programs (%(default)s)")
    add("--results", type=Path, default=target / "bench-sick", metavar="DIR", help="results and data (%(default)s)")
    _add_list(parser, "--systems", PROGRAMS)
    _add_list(parser, "--faults", FAULTS)
    _add_list(parser, "--targets", TARGETS)
    _add_list(parser, "--loads", ("idle", "loaded"))
    _add_list(parser, "--layouts", LAYOUTS)
    add("--rate", type=positive, help=f"calls a second if loaded (500; for latency, 50). Idle is {IDLE_RATE}")
    add("--seconds", type=positive, help="the length of each measurement (45; for latency, 10)")
    add("--timeout-ms", type=positive, default=1000, metavar="MS", help="a later answer is a failure (%(default)s)")
    add("--request-ids", action="store_true", help="give each check a request ID")
    add("--gateway", action="store_true", help="send the checks through a separate gateway under every fault")
    add("--jobs", type=positive, default=1, metavar="N", help="clusters to run at once (%(default)s)")
    add("--keep-logs", action="store_true", help="keep the logs, each call's latency, and the final health and status")
    add("--rerun", action="store_true", help="replace the saved results of the selected rows")
    return parser


def main() -> bool:
    parser = _parser()
    parser.set_defaults(**MODE_DEFAULTS[parser.parse_args().mode])
    options = parser.parse_args()

    def require(program: str | Path) -> Path:
        return Path(shutil.which(program) or parser.error(f"the program {program} was not found")).absolute()

    def template(system: str) -> Trial:
        trial = Trial(system, str(options.binaries.resolve()), options.rate, options.seconds, options.timeout_ms / 1000)
        if system == "etcd":
            return replace(trial, binaries=str(require("etcd").parent))
        for program in PROGRAMS[system]:
            require(Path(trial.binaries, program))
        return replace(trial, request_ids=options.request_ids, gateway=options.gateway)

    if os.geteuid() != 0:
        parser.error("network namespaces need root")
    for program in ("ip", "nsenter", "setpriv", "strace", "unshare"):
        require(program)
    runner = Runner(options.results.resolve(), options.jobs, options.keep_logs, options.rerun)
    if options.mode == "latency":
        if options.gateway:
            parser.error("--gateway applies only to faults")
        return latency.report(runner, template("quorate"), options.layouts)

    if options.seconds <= RECOVERY_SECONDS:
        parser.error(f"--seconds must exceed the {RECOVERY_SECONDS} s that a cluster has to recover")
    if options.rate < IDLE_RATE:
        parser.error(f"--rate must be at least {IDLE_RATE}")
    rates = [IDLE_RATE if load == "idle" else options.rate for load in options.loads]
    rows = availability.select_rows(options.faults, options.targets, rates)
    if not rows:
        parser.error("none of these faults applies to these targets")
    return availability.report(runner, [template(system) for system in options.systems], rows)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(0 if main() else 1)
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
