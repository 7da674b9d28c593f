"""Starts a worker for each trial that has no saved result with the same parameters and programs."""

import json
import shutil
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path

from .summary import Summary
from .trial import Trial

Results = dict[Trial, dict[str, Summary]]

PROGRAMS = {"quorate": ("quorated", "quorate", "quorate-gateway"), "etcd": ("etcd",)}
# However this process ends, the kernel kills the workers and all that they have started.
ISOLATE = ("setpriv", "--pdeathsig=KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child")
POLL_INTERVAL = 0.2


def _identity(trial: Trial) -> dict[str, object]:
    modified = [Path(trial.binaries, program).stat().st_mtime_ns for program in PROGRAMS[trial.system]]
    return asdict(trial) | {"programs_modified_ns": modified}


class _Job:
    """A running worker and its directory."""

    def __init__(self, trial: Trial, directory: Path, keep_logs: bool) -> None:
        self.trial = trial
        self._identity = _identity(trial)
        self._directory = directory
        self._keep_logs = keep_logs
        self._data = directory / "data"
        self._logs = directory / "logs"
        shutil.rmtree(directory, ignore_errors=True)
        self._data.mkdir(parents=True)
        self._logs.mkdir()
        command = [*ISOLATE, sys.executable, "-Bm", f"{__package__}.worker", json.dumps(asdict(trial))]
        command += [str(self._data), str(self._logs), *(["--diagnose"] if keep_logs else [])]
        with (self._logs / "worker.log").open("wb") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log)

    def finish(self) -> str:
        """Saves the result, and describes the outcome. A trial without a result always keeps its logs."""
        output, _ = self.process.communicate()
        shutil.rmtree(self._data, ignore_errors=True)
        if self.process.returncode != 0:
            last_line = (self._logs / "worker.log").read_text().strip().rpartition("\n")[2]
            return f"no result: {last_line} (see {self._logs})"
        summaries = json.loads(output)
        partial = self._directory / "result.partial"
        partial.write_text(json.dumps({"trial": self._identity, "summaries": summaries}, indent=2))
        partial.replace(self._directory / "result.json")
        if not self._keep_logs:
            shutil.rmtree(self._logs)
        return f"{sum(Summary(**fields).failed for fields in summaries.values())} calls failed"


@dataclass(frozen=True)
class Runner:
    directory: Path
    jobs: int
    keep_logs: bool
    rerun: bool

    def run(self, trials: Iterable[Trial]) -> Results:
        """Returns the results of the trials that could be carried out."""
        distinct = list(dict.fromkeys(trials))
        self._execute(deque(trial for trial in distinct if self.rerun or not self._is_saved(trial)))
        return {trial: self._load(trial) for trial in distinct if self._result_path(trial).exists()}

    def _execute(self, waiting: deque[Trial]) -> None:
        total = len(waiting)
        running: list[_Job] = []
        try:
            while waiting or running:
                while waiting and len(running) < self.jobs:
                    trial = waiting.popleft()
                    running.append(_Job(trial, self.directory / trial.name, self.keep_logs))
                time.sleep(POLL_INTERVAL)
                for job in [job for job in running if job.process.poll() is not None]:
                    running.remove(job)
                    finished = total - len(waiting) - len(running)
                    print(f"[{finished}/{total}] {job.trial.name}: {job.finish()}", file=sys.stderr)
        finally:
            for job in running:
                job.process.kill()
                job.finish()

    def _result_path(self, trial: Trial) -> Path:
        return self.directory / trial.name / "result.json"

    def _is_saved(self, trial: Trial) -> bool:
        path = self._result_path(trial)
        return path.exists() and json.loads(path.read_text())["trial"] == _identity(trial)

    def _load(self, trial: Trial) -> dict[str, Summary]:
        summaries = json.loads(self._result_path(trial).read_text())["summaries"]
        return {name: Summary(**fields) for name, fields in summaries.items()}
