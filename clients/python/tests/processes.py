"""Real processes for the tests and the benchmark."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

BINARIES = Path(os.environ.get("QUORATE_BINARIES", Path(__file__).parents[3] / "target" / "debug"))
# The clusters take up to 100 ports from this one.
FIRST_PORT = int(os.environ.get("PYTHON_FIRST_PORT", "24100"))


@contextlib.contextmanager
def running(
    command: Sequence[object], environment: Mapping[str, str], **options: Any
) -> Iterator[subprocess.Popen[str]]:
    """Runs a command, and finally kills it with all its children."""
    words = [str(word) for word in command]
    with subprocess.Popen(words, env=environment, text=True, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(20)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


class Cluster:
    """The nodes of `quorated dev`."""

    def __init__(self, directory: Path, pids: dict[str, int]) -> None:
        self.pids, self.endpoints, self.certificates = pids, ",".join(pids), directory / "data" / "certs"
        files = {"CA": "ca.crt", "CERT": "admin.crt", "KEY": "admin.key"} if self.certificates.exists() else {}
        self._environment = {f"QUORATE_TLS_{name}": str(self.certificates / file) for name, file in files.items()}

    def quorate(self, *words: str, text: str = "") -> Any:
        command = [BINARIES / "quorate", "--endpoints", self.endpoints, "--timeout", "30s", "--output", "json", *words]
        deadline = time.monotonic() + 30
        while True:
            done = subprocess.run(
                command, check=False, env=self._environment, input=text, text=True, stdout=subprocess.PIPE
            )
            # A busy machine can let a follower lag for a moment, which gives the exit code 9.
            if words != ("cluster", "status") or done.returncode != 9 or time.monotonic() > deadline:
                break
            time.sleep(0.2)
        done.check_returncode()
        return json.loads(done.stdout)

    def last_indexes(self) -> dict[int, int]:
        """Returns the index of the last log entry of each shard."""
        shards = self.quorate("cluster", "status")["shards"]
        return {shard["id"]: max(replica["last_index"] for replica in shard["replicas"]) for shard in shards}

    def leader_of(self, key: str) -> int:
        """Returns the ID of the process that decides the key."""
        shard = self.quorate("check", "counters", key, "--cost", "0")["receipt"]["shard"]
        status = self.quorate("cluster", "status")
        leader = next(one["leader"] for one in status["shards"] if one["id"] == shard)
        return self.pids[next(node["address"] for node in status["nodes"] if node["id"] == leader)]


@contextlib.contextmanager
def dev_cluster(port: int, policies: str = "", *options: str) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory() as directory:
        command = [BINARIES / "quorated", "dev", "--data-dir", f"{directory}/data", "--port", port, "--http", "off"]
        with running([*command, *options], {}, stdout=subprocess.PIPE) as dev:
            pids: dict[str, int] = {}
            for line in dev.stdout or ():
                pids.update((address, int(pid)) for address, pid in re.findall(r"(127\.0\.0\.1:\d+) +pid (\d+)", line))
                if len(pids) == 3:
                    break
            assert len(pids) == 3, "quorated dev has exited"
            cluster = Cluster(Path(directory), pids)
            if policies:
                cluster.quorate("policy", "apply", "-f", "-", text=policies)
            yield cluster


class Node:
    """A cluster of one node with three shards, which a test can stall, kill and replace."""

    def __init__(self, directory: Path, port: int) -> None:
        self.endpoint, self._directory = f"127.0.0.1:{port}", directory

    def start(self) -> None:
        """Starts the node. If it has no data, it forms a new cluster without policies."""
        is_new = not self._directory.exists()
        flags = [f"--data-dir={self._directory}", f"--listen={self.endpoint}"]
        self._process = subprocess.Popen([BINARIES / "quorated", *flags], env={})
        if is_new:
            self._operate("cluster", "init", f"--nodes={self.endpoint}", "--shards=3")

    def apply(self, policies: str) -> None:
        self._operate("policy", "apply", "-f", "-", text=policies)

    def _operate(self, *words: str, text: str = "") -> None:
        """Repeats a command until the node is ready for it."""
        command = [BINARIES / "quorate", "--endpoints", self.endpoint, *words]
        deadline = time.monotonic() + 60
        while subprocess.run(command, env={}, input=text, text=True, check=False).returncode:
            assert time.monotonic() < deadline
            time.sleep(0.05)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def wipe(self) -> None:
        self.kill()
        shutil.rmtree(self._directory)

    @contextlib.contextmanager
    def stalled(self) -> Iterator[None]:
        self._process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self._process.pid, os.WSTOPPED)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def single_node(port: int, policies: str) -> Iterator[Node]:
    with tempfile.TemporaryDirectory() as directory:
        node = Node(Path(directory) / "data", port)
        try:
            node.start()
            node.apply(policies)
            yield node
        finally:
            node.kill()
