"""Three nodes and a gateway with TLS, and a Prometheus that watches them with the shipped rules."""

import contextlib
import json
import os
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
RULES = HERE.parents[1] / "deploy/prometheus/alerts.yaml"
ROLES = ["client", "billing", "viewer", "operator", "admin", "backup"]
PORTS = 13
SCRAPE_SECONDS = 5
# Suits a machine that is busy with builds.
DEADLINE_SECONDS = 10


class Failure(Exception):
    """A call or an expectation has failed."""


def wait_for(what: str, condition: Callable[[], object], seconds: float = 120) -> None:
    """Waits until `condition` returns something true without raising an error."""
    end, problem = time.monotonic() + seconds, ""
    while time.monotonic() < end:
        try:
            if condition():
                return
        except (Failure, OSError) as error:
            problem = f": {error}"
        time.sleep(1)
    raise Failure(f"waited {seconds} s for {what}{problem}")


class Watched:
    """Runs its processes in the current directory, until `stack` is closed."""

    def __init__(self, stack: contextlib.ExitStack, first_port: int) -> None:
        self.stack = stack
        addresses = [f"127.0.0.1:{port}" for port in range(first_port, first_port + PORTS)]
        self.nodes, self.node_metrics, self.node_http = addresses[0:3], addresses[3:6], addresses[6:9]
        self.gateway, self.gateway_grpc, self.gateway_metrics, self.prometheus = addresses[9:]
        self.endpoints = ",".join(self.nodes)
        self.tokens: dict[str, str] = {}

    def start(self) -> None:
        """Starts everything. Prometheus comes last, so that it sees only a formed cluster with a backup."""
        self.cli("cert init")
        self.cli("cert node node --host 127.0.0.1")
        for nth, address in enumerate(self.nodes):
            self._spawn(
                f"node-{nth}",
                f"quorated --data-dir data-{nth} --listen {address} --initial-members {self.endpoints} "
                "--initial-shards 3 "
                f"--http {self.node_http[nth]} --metrics-listen {self.node_metrics[nth]} "
                "--tls-ca certs/ca.crt --tls-cert certs/node.crt --tls-key certs/node.key",
            )
        wait_for("the cluster", lambda: self.health()["healthy"])
        Path("policies.toml").write_text((HERE / "policies.toml").read_text())
        self.cli("policy apply -f policies.toml")
        self.tokens = {role: self.cli(f"token create {role} --role {role} --expires 90d").strip() for role in ROLES}
        self.cli("snapshot save first.backup", "backup")
        self._start_gateway()
        self._start_prometheus()

    def _start_gateway(self) -> None:
        # A gateway with the role `client` cannot create these itself.
        Path("envoy.toml").write_bytes(subprocess.check_output(["quorate-gateway", "policies"]))
        self.cli("policy apply -f envoy.toml")
        settings = {
            "QUORATE_ENDPOINTS": self.endpoints,
            "QUORATE_TLS_CA": "certs/ca.crt",
            "QUORATE_TOKEN": self.cli("token create gateway --role client").strip(),
            "QUORATE_GATEWAY_TLS_CERT": "certs/node.crt",
            "QUORATE_GATEWAY_TLS_KEY": "certs/node.key",
            "QUORATE_GATEWAY_DEADLINE": f"{DEADLINE_SECONDS}s",
            "RUNTIME_ROOT": str(HERE / "ratelimit"),
        }
        for prefix, address in [("", self.gateway), ("GRPC_", self.gateway_grpc), ("DEBUG_", self.gateway_metrics)]:
            settings[f"{prefix}HOST"], settings[f"{prefix}PORT"] = address.split(":")
        self._spawn("gateway", "quorate-gateway", settings)
        wait_for("the gateway", lambda: get(f"{self.gateway_metrics}/healthcheck") is not None)

    def _start_prometheus(self) -> None:
        jobs = {"quorate": self.node_metrics, "quorate-gateway": [self.gateway_metrics]}
        settings = {
            "global": {"scrape_interval": f"{SCRAPE_SECONDS}s", "evaluation_interval": f"{SCRAPE_SECONDS}s"},
            "rule_files": [str(RULES)],
            "scrape_configs": [{"job_name": job, "static_configs": [{"targets": jobs[job]}]} for job in jobs],
        }
        Path("prometheus.yaml").write_text(json.dumps(settings))
        self._spawn(
            "prometheus",
            f"prometheus --config.file prometheus.yaml --web.listen-address {self.prometheus} --storage.tsdb.path tsdb",
        )
        wait_for("a scrape of each target", lambda: len(self.query("up == 1")) == len(self.nodes) + 1)

    def _spawn(self, name: str, command: str, env: Mapping[str, str] = {}) -> None:
        with open(f"{name}.log", "w") as log:
            process = subprocess.Popen(command.split(), env={**os.environ, **env}, stdout=log, stderr=log)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)

    def cli(self, line: str, role: str | None = None, codes: tuple[int, ...] = (0,)) -> str:
        """Runs `quorate` with the token of `role`, or with the admin's certificate, and returns its output."""
        env = {"QUORATE_ENDPOINTS": self.endpoints, "QUORATE_TLS_CA": "certs/ca.crt", "QUORATE_TIMEOUT": "30s"}
        if role:
            env["QUORATE_TOKEN"] = self.tokens[role]
        else:
            env |= {"QUORATE_TLS_CERT": "certs/admin.crt", "QUORATE_TLS_KEY": "certs/admin.key"}
        command = ["quorate", *line.split()]
        done = subprocess.run(command, env=os.environ | env, capture_output=True, text=True, timeout=120, check=False)
        if done.returncode not in codes:
            raise Failure(f"`quorate {line}` exited with {done.returncode}: {done.stderr.strip()}")
        return done.stdout

    def health(self) -> Any:
        return json.loads(self.cli("cluster health -o json", codes=(0, 9)))

    def query(self, expression: str) -> list[tuple[dict[str, str], float]]:
        """Returns the labels and the value of each series."""
        answer = json.loads(get(f"{self.prometheus}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"))
        return [(series["metric"], float(series["value"][1])) for series in answer["data"]["result"]]

    def rule_errors(self) -> list[str]:
        """Returns the rules that Prometheus cannot evaluate, and that are therefore silent."""
        groups = json.loads(get(f"{self.prometheus}/api/v1/rules"))["data"]["groups"]
        rules = [rule for group in groups for rule in group["rules"]]
        return [f"{rule['name']}: {rule.get('lastError')}" for rule in rules if rule["health"] != "ok"]


def get(url: str) -> bytes:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{url}", timeout=30) as response:
        return bytes(response.read())
