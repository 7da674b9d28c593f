"""A real cluster of three nodes with HTTP ports, and its gateways."""

import contextlib
import json
import os
import subprocess
from pathlib import Path
from typing import Any

from callers import send
from processes import HOST, Process, binary, free_port, until

# The number of shards, unless a test names its own. The default is that of a new cluster.
SHARDS = int(os.environ.get("APPS_SHARDS", "0")) or None


class Cluster:
    def __init__(self, directory: Path, stack: contextlib.ExitStack, shards: int | None = SHARDS) -> None:
        self.directory, self.stack = directory, stack
        self.addresses = [f"{HOST}:{free_port()}" for _ in range(3)]
        self.endpoints = ",".join(self.addresses)
        self.node_metrics_ports = [free_port() for _ in self.addresses]
        self.node_http_ports = [free_port() for _ in self.addresses]
        self.nodes: list[Process] = []
        for number, address in enumerate(self.addresses):
            listeners = {
                "QUORATE_LISTEN": address,
                "QUORATE_METRICS_LISTEN": f"{HOST}:{self.node_metrics_ports[number]}",
                "QUORATE_HTTP": f"{HOST}:{self.node_http_ports[number]}",
            }
            self.nodes.append(self._spawn(f"node-{number}", "quorated", {"QUORATE_DATA_DIR": "data", **listeners}))
        self.gateways: list[Process] = []
        self.http_ports: list[int] = []
        self.metrics_ports: list[int] = []
        layout = ["--nodes", self.endpoints, *([f"--shards={shards}"] if shards else [])]
        until("the cluster forms", lambda: self.succeeds("cluster", "init", *layout))

    def _spawn(self, name: str, program: str, variables: dict[str, str]) -> Process:
        process = Process(self.directory / name, [binary(program)], variables)
        self.stack.callback(process.kill)
        return process

    def _cli(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        command = [binary("quorate"), "--endpoints", self.endpoints, "--timeout", "30s", *arguments]
        environment = {"HOME": str(self.directory)}
        return subprocess.run(command, env=environment, input=stdin, capture_output=True, text=True, check=False)

    def succeeds(self, *arguments: str) -> bool:
        return self._cli(*arguments).returncode == 0

    def apply(self, policies: str) -> None:
        done = self._cli("policy", "apply", "-f", "-", "--yes", stdin=policies)
        assert done.returncode == 0, done.stdout + done.stderr

    def node_metrics(self, number: int) -> str:
        return send(self.node_metrics_ports[number], "GET", "/metrics").body

    def shard_of(self, policy: str, key: str) -> int:
        return int(json.loads(self._cli("peek", policy, key, "-o", "json").stdout)["receipt"]["shard"])

    def totals(self, policy: str) -> dict[str, int]:
        """Returns each key's usage in its running window."""
        done = self._cli("usage", "ls", policy, "-o", "json")
        assert done.returncode == 0, done.stderr
        return {row["key"]: row["used"] for row in json.loads(done.stdout)["usage"]}

    def start_gateway(self, deadline_seconds: float | None, rules: str | None = None) -> None:
        port, metrics_port = free_port(), free_port()
        variables = {
            "QUORATE_ENDPOINTS": self.endpoints,
            **dict.fromkeys(["HOST", "GRPC_HOST", "DEBUG_HOST"], HOST),
            "PORT": str(port),
            "GRPC_PORT": str(free_port()),
            "DEBUG_PORT": str(metrics_port),
        }
        if deadline_seconds:
            variables["QUORATE_GATEWAY_DEADLINE"] = f"{round(deadline_seconds * 1000)}ms"
        if rules:
            (self.directory / "rules.toml").write_text(rules)
            variables["QUORATE_GATEWAY_RULES"] = str(self.directory / "rules.toml")
        self.gateways.append(self._spawn(f"gateway-{len(self.gateways)}", "quorate-gateway", variables))
        self.http_ports.append(port)
        self.metrics_ports.append(metrics_port)
        until("the gateway has reached the cluster", lambda: send(port, "GET", "/healthcheck").status == 200)

    def post(self, route: str, **body: object) -> tuple[int, Any]:
        """Calls the HTTP API of the last gateway."""
        answer = send(self.http_ports[-1], "POST", f"/v1/{route}", body=json.dumps(body))
        return answer.status, json.loads(answer.body)

    def call(self, route: str, **body: object) -> Any:
        """Returns the answer of a call that must succeed."""
        status, answer = self.post(route, **body)
        assert status == 200, answer
        return answer

    def restart_each_node(self) -> None:
        for node in self.nodes:
            until("the cluster is healthy", lambda: self.succeeds("cluster", "health"))
            assert node.terminate() == 0, node.log()
            node.start()
        until("the cluster is healthy", lambda: self.succeeds("cluster", "health"))
