"""Runs commands, waits for conditions, sends HTTP requests and builds the image, for both deployment tests."""

import errno
import http.client
import itertools
import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[2]
# Generous, because the tests also run unoptimized programs on busy machines.
WAIT_SECONDS = 180
COMMAND_SECONDS = 900
PORTS = itertools.count(int(os.environ["TEST_FIRST_PORT"])) if "TEST_FIRST_PORT" in os.environ else itertools.repeat(0)

Json = dict[str, Any]


class Failure(Exception):
    """A step of a test did not have the expected result."""


def expect(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


def attempt(*command: str | Path, stdin: str = "", env: Mapping[str, str] = {}) -> subprocess.CompletedProcess[str]:
    """Runs a command that may fail."""
    return subprocess.run(
        command,
        input=stdin,
        env={**os.environ, **env},
        capture_output=True,
        text=True,
        timeout=COMMAND_SECONDS,
        check=False,
    )


def run(*command: str | Path, stdin: str = "", env: Mapping[str, str] = {}) -> str:
    """Runs a command that must succeed, and returns its output."""
    done = attempt(*command, stdin=stdin, env=env)
    expect(done.returncode == 0, f"{' '.join(map(str, command))}: exit {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def wait_for(what: str, condition: Callable[[], object]) -> None:
    """Waits until `condition` returns a true value without raising `Failure`."""
    deadline = time.monotonic() + WAIT_SECONDS
    cause = ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except Failure as failure:
            cause = f": {failure}"
        time.sleep(0.5)
    raise Failure(f"timed out waiting for {what}{cause}")


def free_port() -> int:
    """Returns a port that the system chooses, or the next free one from TEST_FIRST_PORT on."""
    while True:
        with socket.socket() as listener:
            try:
                listener.bind(("127.0.0.1", next(PORTS)))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                return int(listener.getsockname()[1])


@dataclass(frozen=True)
class Server:
    """An HTTP server. With `ca`, it must have a certificate for `name`."""

    address: str
    port: int
    ca: str = ""
    name: str = ""

    def status(self, path: str, body: Json | None = None, headers: Mapping[str, str] = {}) -> int:
        """Sends a GET, or a POST of `body`. Returns the status, or 0 if there is no answer."""
        connection = http.client.HTTPConnection(self.address, self.port, timeout=5)
        try:
            connection.connect()
            if self.ca:
                context = ssl.create_default_context(cadata=self.ca)
                connection.sock = context.wrap_socket(connection.sock, server_hostname=self.name)
            connection.request("POST" if body else "GET", path, json.dumps(body) if body else None, headers)
            return connection.getresponse().status
        except (OSError, http.client.HTTPException):
            return 0
        finally:
            connection.close()


def inspect(name: str) -> Json:
    """Returns Docker's description of a container or an image."""
    description: Json = json.loads(run("docker", "inspect", name))[0]
    return description


def ip_address(container: str) -> str:
    (network,) = inspect(container)["NetworkSettings"]["Networks"].values()
    return str(network["IPAddress"])


@contextmanager
def built_image(programs: Path, tag: str) -> Iterator[None]:
    run(REPOSITORY / "deploy/image/build", programs, tag)
    try:
        yield
    finally:
        attempt("docker", "image", "rm", tag)


def passed(step: str) -> None:
    print(f"ok: {step}", flush=True)


def run_test(main: Callable[[], None]) -> None:
    """Runs a test. SIGTERM interrupts it like Ctrl-C, so that it removes its containers."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")
