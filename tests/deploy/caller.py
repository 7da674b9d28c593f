"""Calls a gateway from inside the test's Kubernetes, where its Service has an address.

It reads the arguments of a `Server` from the first line of its input. Each further line holds the arguments of
`Server.status`, and is answered with a line that holds the status.
"""

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from common import Json, Server
from kubernetes import HERE, INSIDE, Namespace


class Caller:
    """The outer end of such a process."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        assert process.stdin and process.stdout
        self.requests, self.statuses = process.stdin, process.stdout

    def send(self, message: Json) -> None:
        print(json.dumps(message), file=self.requests, flush=True)

    def status(self, path: str, body: Json | None = None, headers: Mapping[str, str] = {}) -> int:
        self.send({"path": path, "body": body, "headers": headers})
        return int(self.statuses.readline())


@contextmanager
def caller(namespace: Namespace, **changes: str) -> Iterator[Caller]:
    """Yields a caller of the release's gateway. `changes` replace arguments of its `Server`."""
    command = [*INSIDE, "/usr/bin/python3", "-B", str(HERE / "caller.py")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        outer = Caller(process)
        outer.send(namespace.gateway() | changes)
        yield outer


if __name__ == "__main__":
    server = Server(**json.loads(sys.stdin.readline()))
    for line in sys.stdin:
        print(server.status(**json.loads(line)), flush=True)
