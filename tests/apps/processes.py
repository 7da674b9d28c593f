"""Starts and stops the processes of a test, on loopback ports."""

import contextlib
import itertools
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
HOST = "127.0.0.1"
TIMEOUT_SECONDS = int(os.environ.get("APPS_TIMEOUT_SECONDS", "60"))

# These are below the range from which the kernel takes the ports of outgoing connections.
FIRST_PORT, PORTS = int(os.environ.get("APPS_FIRST_PORT", "27500")), 400
_ports = itertools.cycle(range(FIRST_PORT, FIRST_PORT + PORTS))


def free_port() -> int:
    for port in itertools.islice(_ports, PORTS):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((HOST, port))
            return port
    raise OSError(f"none of the {PORTS} ports from {FIRST_PORT} on is free; set APPS_FIRST_PORT")


def binary(name: str) -> str:
    return str(Path(os.environ["QUORATE_BINARIES"]) / name)


def until(what: str, condition: Callable[[], object]) -> None:
    """Waits until `condition` is true. A connection that fails counts as false."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        with contextlib.suppress(ConnectionError):
            if condition():
                return
        assert time.monotonic() < deadline, f"waited {TIMEOUT_SECONDS} s until {what}"
        time.sleep(0.05)


def substitute(text: str, changes: Mapping[str, str]) -> str:
    """Replaces texts that occur exactly once, so that an edit of the original cannot make a test meaningless."""
    for old, new in changes.items():
        assert text.count(old) == 1, f"{old!r} occurs {text.count(old)} times, not once, in:\n{text}"
        text = text.replace(old, new)
    return text


class Process:
    """A program and its workers, with their output in `directory`."""

    def __init__(self, directory: Path, command: Sequence[str], variables: Mapping[str, str]) -> None:
        self.directory, self.command = directory, command
        # Nothing of the user's own set-up may reach the program.
        inherited = {name: os.environ[name] for name in ("PATH", "NODE_OPTIONS") if name in os.environ}
        self.environment = {**inherited, "HOME": str(directory), "NO_COLOR": "1", **variables}
        directory.mkdir(parents=True, exist_ok=True)
        self.start()

    def start(self) -> None:
        with (self.directory / "output.log").open("ab") as log:
            self.child = subprocess.Popen(
                self.command,
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def log(self) -> str:
        return (self.directory / "output.log").read_text(errors="replace")

    def assert_running(self) -> None:
        assert self.child.poll() is None, f"{self.command} has exited:\n{self.log()}"

    def terminate(self) -> int:
        self.child.terminate()
        return self.child.wait(TIMEOUT_SECONDS)

    def kill(self) -> None:
        if self.child.poll() is None:
            os.killpg(self.child.pid, signal.SIGKILL)
            self.child.wait()


@contextlib.contextmanager
def paused(processes: Sequence[Process]) -> Iterator[None]:
    for process in processes:
        process.child.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for process in processes:
            process.child.send_signal(signal.SIGCONT)
