"""A machine for the programs: a network namespace whose only link leads to the namespace of this process."""

import contextlib
import http.client
import os
import re
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

ADDRESS = "192.0.2.1"
CALLER = "192.0.2.2"
WAIT_SECONDS = 120


def wait(what: str, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not is_done():
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.05)


class Machine:
    """Runs commands in the namespace, with no settings but the given ones."""

    def __init__(self, binaries: Path, directory: Path) -> None:
        self.directory = directory
        self.environment = {"PATH": f"{binaries}:{os.environ['PATH']}", "HOME": str(directory)}
        # `cat` ends with this process, and the namespace with it.
        self.holder = subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE)
        self.proc = Path(f"/proc/{self.holder.pid}")
        wait("the namespace exists", lambda: (self.proc / "ns/net").readlink() != Path("/proc/self/ns/net").readlink())
        for command in (
            f"link add near type veth peer name far netns {self.holder.pid}",
            f"address add {CALLER}/24 dev near",
            "link set near up",
        ):
            subprocess.run(["ip", *command.split()], check=True)
        for command in (f"address add {ADDRESS}/24 dev far", "link set far up", "link set lo up"):
            self.succeed(f"ip {command}")

    def _inside(self, command: str) -> list[str]:
        return ["nsenter", f"--net={self.proc}/ns/net", *command.split()]

    def run(self, command: str, **settings: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self._inside(command),
            env=self.environment | settings,
            cwd=self.directory,
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
            check=False,
        )

    def succeed(self, command: str, **settings: str) -> str:
        ended = self.run(command, **settings)
        assert ended.returncode == 0, ended
        return ended.stdout

    @contextlib.contextmanager
    def serve(self, command: str, probe: str, **settings: str) -> Iterator[None]:
        """Runs a server during the block, which starts once the command `probe` succeeds."""
        log = self.directory / f"{command.split()[0]}.log"
        with log.open("w") as output:
            server = subprocess.Popen(
                self._inside(command), env=self.environment | settings, cwd=self.directory, stdout=output, stderr=output
            )
        try:
            wait(f"`{probe}` succeeds", lambda: server.poll() is not None or not self.run(probe, **settings).returncode)
            assert server.poll() is None, f"`{command}` has ended"
            yield
        except BaseException:
            print(log.read_text())
            raise
        finally:
            server.terminate()
            server.wait()

    def listeners(self) -> set[int]:
        """Returns the ports of all listening TCP sockets. Fails if a UDP socket is open."""

        def sockets(*tables: str) -> list[list[str]]:
            found = (self.proc / "net" / table for table in tables)
            return [row.split() for table in found if table.exists() for row in table.read_text().splitlines()[1:]]

        assert not sockets("udp", "udp6")
        return {int(row[1].split(":")[1], 16) for row in sockets("tcp", "tcp6") if row[3] == "0A"}


def request(
    port: int, path: str, body: str | None = None, headers: dict[str, str] | None = None, ca: Path | None = None
) -> tuple[int, str]:
    """Calls the machine from outside, over TLS if `ca` is given. Returns the status 0 if the port is closed."""
    connection = http.client.HTTPConnection(ADDRESS, port, timeout=WAIT_SECONDS)
    if ca:
        context = ssl.create_default_context(cafile=ca)
        connection = http.client.HTTPSConnection(ADDRESS, port, timeout=WAIT_SECONDS, context=context)
    with contextlib.closing(connection):
        try:
            connection.request("GET" if body is None else "POST", path, body, headers or {})
        except ConnectionRefusedError:
            return 0, ""
        response = connection.getresponse()
        return response.status, response.read().decode()


def grpc(port: int, method: str, message: bytes | None = None, ca: Path | None = None) -> int | None:
    """Makes a gRPC call from outside, and returns its status, or `None` if it gets none.

    A call that will be refused should have no message: curl drops an answer that arrives while it is sending.
    """
    options = ["--silent", "--noproxy", "*", "--dump-header", "-", "--output", "/dev/null"]
    options += ["--request", "POST"] if message is None else ["--data-binary", "@-"]
    options += ["--cacert", str(ca), "--http2"] if ca else ["--http2-prior-knowledge"]
    url = f"{'https' if ca else 'http'}://{ADDRESS}:{port}{method}"
    ended = subprocess.run(
        ["curl", *options, "--header", "content-type: application/grpc", url],
        input=b"" if message is None else len(message).to_bytes(5, "big") + message,
        capture_output=True,
        timeout=WAIT_SECONDS,
        check=False,
    )
    status = re.search(rb"grpc-status: (\d+)", ended.stdout)
    return int(status[1]) if status else None
