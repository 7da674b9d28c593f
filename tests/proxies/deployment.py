"""A cluster of three nodes, two gateways, a proxy in front of each, and an application, all on loopback."""

import contextlib
import http.client
import json
import os
import re
import shlex
import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

HOST = "127.0.0.1"
SHIPPED = Path(__file__).resolve().parents[2] / "deploy" / "proxies"
TIMEOUT_SECONDS = 60
# The second proxy trusts requests from this address.
LOAD_BALANCER = "127.9.9.9"

# As in deploy/proxies/policies.toml.
API_LIMIT, API_WINDOW_SECONDS = 60, 3600
LOGIN_LIMIT, LOGIN_WINDOW_SECONDS = 5, 900

# Additions to the shipped files: a leaky bucket whose second request would wait for a minute, and a limit on deletions.
ADDITIONS = {
    "policies.toml": '[[policy]]\nname = "paced"\nalgorithm = "leaky_bucket"\nqueue = 5\nrate = "1/m"\n',
    "rules.toml": '[[rule]]\npath = "/paced"\npolicy = "paced"\n'
    '[[rule]]\npath = "/projects/*"\nmethod = "DELETE"\npolicy = "site-login"\n',
}

# The second proxy sends every path to one script, as many applications need: a line, and the line to put before it.
REWRITES = {
    "reverse_proxy 127.0.0.1:3000": "try_files {path} /index.php",
    "proxy_pass http://127.0.0.1:3000;": "rewrite ^ /index.php break;",
}

# Under root, nginx would switch its workers to a group that not every system has.
NGINX_USER = "-g 'user root;'" if os.geteuid() == 0 else ""

# Each proxy's command, which runs in a directory with a copy of its configuration.
COMMANDS = {
    "envoy": "envoy -c envoy.yaml --concurrency 1 --disable-hot-restart --log-level warn",
    "nginx": f"nginx -p . -e stderr -c nginx.conf {NGINX_USER}",
    "traefik": "traefik --configFile traefik.yaml",
    "caddy": "caddy run --config Caddyfile",
}


class Failure(Exception):
    """An expectation that does not hold."""


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise Failure(f"{what}: found {found}, expected {expected}")


@dataclass(frozen=True)
class Answer:
    status: int
    retry_after: str | None
    allowed_origin: str | None
    exposed_headers: str | None
    cache_control: str | None


def send(
    port: int,
    method: str,
    path: str,
    headers: Mapping[str, str] | None = None,
    *,
    source: str = HOST,
    body: bytes | None = None,
) -> Answer:
    """Sends one request from the address `source`. The path goes out exactly as it is written."""
    connection = http.client.HTTPConnection(HOST, port, timeout=TIMEOUT_SECONDS, source_address=(source, 0))
    with contextlib.closing(connection):
        connection.request(method, path, body, dict(headers or {}))
        response = connection.getresponse()
        response.read()
        names = ("Retry-After", "Access-Control-Allow-Origin", "Access-Control-Expose-Headers", "Cache-Control")
        return Answer(response.status, *(response.getheader(name) for name in names))


def wait_for_status(port: int, path: str, status: int) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if send(port, "GET", path).status == status:
                return
        time.sleep(0.05)
    raise Failure(f"{path} on port {port} never answered {status}")


class Application(ThreadingHTTPServer):
    """Answers 200, and counts the requests of each API key."""

    request_queue_size = 128

    def __init__(self, port: int) -> None:
        super().__init__((HOST, port), Handler)
        self.served: Counter[str] = Counter()
        self.lock = threading.Lock()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Application

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with self.server.lock:
            self.server.served[self.headers.get("X-Api-Key", "")] += 1
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_POST = do_DELETE = do_OPTIONS = do_GET

    def log_message(self, format: str, *args: object) -> None:
        pass


class Deployment:
    """Starts processes on the twelve ports from `port` on, and logs in `directory`. Sites use three more."""

    def __init__(
        self, binaries: Path, directory: Path, port: int, on_exit: Callable[[Callable[[], None]], object]
    ) -> None:
        self.binaries, self.directory, self.on_exit = binaries, directory, on_exit
        self.node_addresses = [f"{HOST}:{port + offset}" for offset in range(3)]
        self.http_ports, self.grpc_ports = (port + 3, port + 4), (port + 5, port + 6)
        self.debug_ports, self.proxy_ports = (port + 7, port + 8), (port + 9, port + 10)
        self.site_ports, self.second_site_port = (port + 12, port + 13), port + 14
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}
        self.gateways: list[subprocess.Popen[bytes]] = []
        self.proxies: list[subprocess.Popen[bytes]] = []
        # Nothing of the user's own setup may reach these processes.
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(directory)}
        self.endpoints = ",".join(self.node_addresses)
        for name, addition in ADDITIONS.items():
            (directory / name).write_text(f"{with_options((SHIPPED / name).read_text())}\n{addition}")
        self.application = Application(port + 11)
        threading.Thread(target=self.application.serve_forever, daemon=True).start()
        on_exit(self.application.server_close)
        on_exit(self.application.shutdown)

    def spawn(self, name: str, command: list[str], variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
        (self.directory / name).mkdir(exist_ok=True)
        with (self.directory / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                command,
                cwd=self.directory / name,
                env={**self.environment, **variables},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

        def stop() -> None:
            # The whole group, because nginx has worker processes.
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()

        self.on_exit(stop)
        return process

    def quorate(self, *arguments: str) -> str:
        command = [str(self.binaries / "quorate"), "--endpoints", self.endpoints, "--timeout", "30s", *arguments]
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise Failure(f"quorate {' '.join(arguments)} failed: {done.stdout}{done.stderr}")
        return done.stdout

    def quorate_until_ok(self, *arguments: str) -> str:
        """Repeats a command that fails while nodes are starting or electing a leader."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            with contextlib.suppress(Failure):
                return self.quorate(*arguments)
            time.sleep(0.05)
        return self.quorate(*arguments)

    def start_cluster(self) -> None:
        for number, address in enumerate(self.node_addresses):
            variables = {"QUORATE_DATA_DIR": "data", "QUORATE_LISTEN": address}
            self.nodes[address] = self.spawn(f"node-{number}", [str(self.binaries / "quorated")], variables)
        self.quorate_until_ok("cluster", "init", "--nodes", self.endpoints, "--shards", "3")
        self.quorate("policy", "apply", "-f", str(self.directory / "policies.toml"))

    def busiest_node(self) -> subprocess.Popen[bytes]:
        """Returns the node that leads the most shards."""
        status = json.loads(self.quorate_until_ok("cluster", "status", "--output", "json"))
        leader = Counter(shard["leader"] for shard in status["shards"] if shard["leader"]).most_common(1)[0][0]
        return next(self.nodes[node["address"]] for node in status["nodes"] if node["id"] == leader)

    def start_gateways(self, more_variables: Mapping[str, str] | None = None) -> None:
        for number in range(2):
            variables = {
                "QUORATE_ENDPOINTS": self.endpoints,
                "QUORATE_GATEWAY_RULES": str(self.directory / "rules.toml"),
                "QUORATE_GATEWAY_RETRY_AFTER": "true",
                # Checks wait for an election, so that every request gets a decision.
                "QUORATE_GATEWAY_DEADLINE": "20s",
                "RUNTIME_ROOT": str(SHIPPED / "ratelimit"),
                "HOST": HOST,
                "PORT": str(self.http_ports[number]),
                "GRPC_HOST": HOST,
                "GRPC_PORT": str(self.grpc_ports[number]),
                "DEBUG_HOST": HOST,
                "DEBUG_PORT": str(self.debug_ports[number]),
                **(more_variables or {}),
            }
            self.gateways.append(self.spawn(f"gateway-{number}", [str(self.binaries / "quorate-gateway")], variables))

    def start_proxies(self, proxy: str) -> None:
        """Runs the shipped configuration, with other ports and with Envoy's timeout above the gateways' deadline.

        The second proxy also has the optional settings, and rewrites paths.
        """
        for number in range(2):
            changes = {
                "8000": str(self.proxy_ports[number]),
                "8080": str(self.http_ports[number]),
                "8081": str(self.grpc_ports[number]),
                "3000": str(self.application.server_port),
                "timeout: 2s": "timeout: 30s",
            }
            files = {"index.php": ""}
            for shipped in filter(Path.is_file, SHIPPED.iterdir()):
                text = with_options(shipped.read_text()) if number else shipped.read_text()
                files[shipped.name] = replace_words(text, changes)
            self.proxies.append(self.start_proxy(proxy, f"{proxy}-{number}", files))

    def start_proxy(self, proxy: str, name: str, files: Mapping[str, str]) -> subprocess.Popen[bytes]:
        (self.directory / name).mkdir()
        for file, text in files.items():
            (self.directory / name / file).write_text(text)
        return self.spawn(name, shlex.split(COMMANDS[proxy]), {})

    def log_tails(self) -> Iterator[str]:
        for log in sorted(self.directory.glob("*.log")):
            yield f"--- {log.name}"
            yield from log.read_text(errors="replace").splitlines()[-15:]


def with_options(text: str) -> str:
    """Turns on the optional settings of a shipped file: the comments that have no space after the #. Adds REWRITES."""
    for line, rewrite in REWRITES.items():
        text = text.replace(line, f"{rewrite}\n{line}")
    return re.sub(r"(?m)^([ \t]*)#(?=[^ \n])", r"\1", text).replace("10.0.0.10", LOAD_BALANCER)


def replace_words(text: str, changes: Mapping[str, str]) -> str:
    return re.sub(rf"\b({'|'.join(changes)})\b", lambda found: changes[found[0]], text)
