"""Runs three nodes of Quorate or etcd with their default settings, and pre-vote for etcd."""

import http.client
import itertools
import json
import os
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import TypeVar

from .caller import Workload
from .network import GATEWAY, NODES, Network, address
from .trial import Trial, TrialError

T = TypeVar("T")

PEER_PORT = 7600
HTTP_PORT = 8080
KEYS = 100
SETUP_TIMEOUT = 90
POLL_INTERVAL = 0.3


class Cluster(ABC):
    """The servers of a trial. They end with the worker's PID namespace."""

    def __init__(self, trial: Trial, data: Path, logs: Path) -> None:
        self.trial = trial
        self.data = data
        self.logs = logs
        self.network = Network()
        self.servers: dict[int, subprocess.Popen[bytes]] = {}
        self._call_numbers = itertools.count()
        # The user's variables and contexts must not change a setting.
        self._environment = {"PATH": os.environ["PATH"], "HOME": str(data)}

    @abstractmethod
    def start(self) -> int:
        """Forms the cluster, and returns its leader."""

    @abstractmethod
    def leader(self) -> int | None:
        """Returns the node that leads all data, if one does."""

    @abstractmethod
    def workload(self, host: int) -> Workload:
        """Returns calls to `host` that each need a commit."""

    def check_running(self) -> None:
        for process in (*self.servers.values(), *self.network.relays):
            if process.poll() is not None:
                raise TrialError(f"exit status {process.returncode} from {process.args!r}")

    def wait_for(self, what: str, probe: Callable[[], T | None]) -> T:
        """Returns the first true value of `probe`."""
        deadline = time.monotonic() + SETUP_TIMEOUT
        while not (value := probe()):
            self.check_running()
            if time.monotonic() > deadline:
                raise TrialError(f"waited {SETUP_TIMEOUT} s for {what}")
            time.sleep(POLL_INTERVAL)
        return value

    def _spawn(self, host: int, program: str, *flags: str, **variables: str) -> None:
        command = self.network.command_on(host, Path(self.trial.binaries, program), *flags)
        with (self.logs / f"{program}-{host}.log").open("wb") as log:
            self.servers[host] = subprocess.Popen(command, stdout=log, stderr=log, env=self._environment | variables)


def _endpoints(first: int = NODES[0]) -> str:
    return ",".join(f"{address(node)}:{PEER_PORT}" for node in sorted(NODES, key=lambda node: node != first))


class Quorate(Cluster):
    def start(self) -> int:
        for node in NODES:
            self._spawn(
                node,
                "quorated",
                f"--data-dir={self.data / str(node)}",
                f"--listen={address(node)}:{PEER_PORT}",
                f"--http={address(node)}:{HTTP_PORT}",
                f"--initial-members={_endpoints()}",
                "--insecure",
            )
        policies = str(Path(__file__).with_name("policies.toml"))
        self.wait_for("the policies", lambda: self._cli("policy", "apply", "-f", policies).returncode == 0)
        return self.wait_for("one node to lead all groups", self._gather_leaders)

    def start_gateway(self, first_endpoint: int) -> None:
        self._spawn(
            GATEWAY, "quorate-gateway", QUORATE_ENDPOINTS=_endpoints(first_endpoint), QUORATE_GATEWAY_INSECURE="true"
        )

    def leader(self) -> int | None:
        output = self._cli("cluster", "status", "-o", "json").stdout
        status = json.loads(output or "{}")
        leaders = {shard.get("leader") for shard in status.get("shards", [])}
        hosts = {f"{address(node)}:{PEER_PORT}": node for node in NODES}
        return next((hosts[node["address"]] for node in status.get("nodes", []) if leaders == {node["id"]}), None)

    def workload(self, host: int, policy: str = "plain") -> Workload:
        def next_body() -> str:
            number = next(self._call_numbers)
            request_id = f',"request_id":"{number}"' if self.trial.request_ids else ""
            return f'{{"policy":"{policy}","key":"{number % KEYS}"{request_id}}}'

        return Workload((address(host), HTTP_PORT), "/v1/check", next_body, b'"degraded":false')

    def save_health(self, first_endpoint: int) -> None:
        for command in ("health", "status"):
            done = self._cli("cluster", command, first_endpoint=first_endpoint)
            (self.logs / f"{command}.txt").write_text(f"{done.stdout}{done.stderr}exit code {done.returncode}\n")

    def _gather_leaders(self) -> int | None:
        """Gives the control group to the shards' leader. That is the harder case, as this group moves leaders."""
        leader = self.leader()
        if leader is None:
            return None
        done = self._cli("cluster", "transfer-leader", "--shard=control", f"--to={address(leader)}:{PEER_PORT}")
        return leader if done.returncode == 0 else None

    def _cli(self, *arguments: str, first_endpoint: int = NODES[0]) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [Path(self.trial.binaries, "quorate"), f"--endpoints={_endpoints(first_endpoint)}", *arguments],
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=SETUP_TIMEOUT,
            check=False,
        )


class Etcd(Cluster):
    def start(self) -> int:
        peers = {node: f"http://{address(node)}:{PEER_PORT}" for node in NODES}
        members = ",".join(f"n{node}={url}" for node, url in peers.items())
        for node, peer_url in peers.items():
            client_url = f"http://{address(node)}:{HTTP_PORT}"
            self._spawn(
                node,
                "etcd",
                f"--name=n{node}",
                f"--data-dir={self.data / str(node)}",
                f"--initial-cluster={members}",
                f"--initial-advertise-peer-urls={peer_url}",
                f"--listen-peer-urls={peer_url}",
                f"--advertise-client-urls={client_url}",
                f"--listen-client-urls={client_url}",
                "--pre-vote",
            )
        return self.wait_for("a leader", self.leader)

    def leader(self) -> int | None:
        try:
            leaders = [node for node in NODES if self._leads(node)]
        except (OSError, http.client.HTTPException, ValueError, KeyError):
            return None
        return leaders[0] if len(leaders) == 1 else None

    def workload(self, host: int) -> Workload:
        def next_body() -> str:
            # Eight digits are valid Base64.
            return f'{{"key":"{next(self._call_numbers) % KEYS:08}","value":"MQ=="}}'

        return Workload((address(host), HTTP_PORT), "/v3/kv/put", next_body, b'"revision"')

    def _leads(self, node: int) -> bool:
        with closing(http.client.HTTPConnection(address(node), HTTP_PORT, timeout=2)) as connection:
            connection.request("POST", "/v3/maintenance/status", b"{}")
            status = json.load(connection.getresponse())
        return bool(status["leader"] == status["header"]["member_id"])
