"""A cluster, and temporary copies of the applications that use it."""

import contextlib
import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TypeVar

import tomli
from application import NGINX_POLICIES, Application, BehindNginx
from callers import ORIGIN, PROXY, at_once, new_address, send
from cluster import SHARDS, Cluster
from frameworks import APPLICATIONS, EXAMPLES, Edit
from processes import HOST, ROOT, Process, free_port, substitute, until

Result = TypeVar("Result")
# New values for the fields of the recipe's policies. None removes a field.
Changes = Mapping[str, Mapping[str, object]]

PROXIES = ROOT / "deploy/proxies"

USER_LIMIT, ADDRESS_LIMIT, SEARCH_LIMIT = 10, 25, 5
# Nothing refills during a test, so every count is exact. A forfeit would not refill either, so these have no escrow.
EXACT: Changes = {
    "per-user": {"capacity": USER_LIMIT, "refill": "1/h", "escrow": 0},
    "per-address": {"capacity": ADDRESS_LIMIT, "refill": "1/h", "escrow": 0},
    "search": {"limit": SEARCH_LIMIT, "window": "1h"},
}
CLOSED: Changes = {name: {"on_unavailable": "fail_closed"} for name in ["per-user", "per-address", "global"]}
# A check outwaits a busy machine. With 0, the applications and gateways keep their defaults.
LONG_DEADLINE_SECONDS = int(os.environ.get("APPS_DEADLINE_SECONDS", "20"))


def policy_file(*changes: Changes) -> str:
    """Returns the policies of the recipe and of nginx. If there are changes, nginx gets copies of the recipe's."""
    recipe, nginx = (
        {policy["name"]: policy for policy in tomli.loads((directory / "policies.toml").read_text())["policy"]}
        for directory in (EXAMPLES, PROXIES)
    )
    for change in changes:
        for name, fields in change.items():
            recipe[name].update(fields)
        for name, twin in NGINX_POLICIES.items():
            nginx[twin] = {**recipe[name], "name": recipe[name]["name"].replace(name, twin)}
    return "".join(
        "[[policy]]\n"
        + "".join(f"{field} = {json.dumps(value)}\n" for field, value in policy.items() if value is not None)
        for policy in (recipe | nginx).values()
    )


def with_options(name: str) -> str:
    """Returns a file of deploy/proxies with its optional settings: the comments that have no space after the #."""
    return substitute(re.sub(r"(?m)^( *)#(?=\S)", r"\1", (PROXIES / name).read_text()), {"10.0.0.10": PROXY})


class Site:
    cluster: Cluster

    def __init__(self, directory: Path, stack: contextlib.ExitStack, frameworks: list[str]) -> None:
        self.directory, self.stack, self.frameworks = directory, stack, frameworks
        self.apps: dict[str, Application] = {}
        self.deadline_seconds: float | None = None
        # Whether HTTP clients call the nodes' own ports, in place of the gateways.
        self.calls_nodes = False

    def open(
        self, policies: str, deadline_seconds: float | None, gateways: int = 1, shards: int | None = SHARDS
    ) -> "Site":
        """Starts the cluster, and each framework's application. Without a deadline, each keeps its default."""
        self.deadline_seconds = deadline_seconds
        self.cluster = Cluster(self.directory, self.stack, shards)
        self.cluster.apply(policies)
        for _ in range(gateways):
            self.cluster.start_gateway(deadline_seconds, with_options("rules.toml"))
        self.apps = dict(zip(self.frameworks, at_once(self.start, self.frameworks)))
        return self

    def each(self, action: Callable[[Application], Result]) -> dict[str, Result]:
        """Runs `action` for all applications side by side."""
        return dict(zip(self.apps, at_once(action, self.apps.values())))

    def connect_every_worker(self) -> None:
        """Sends requests until each process has had a decision from the cluster, and so knows the policies."""

        def connect(framework: str) -> None:
            app, workers = self.apps[framework], APPLICATIONS[framework].workers if framework in APPLICATIONS else 1

            def is_connected() -> bool:
                answers = at_once(lambda _: app.send("/items", new_address()), range(8))
                is_decided = all("X-RateLimit-Limit" in answer.headers for answer in answers)
                return is_decided and (workers == 1 or len(app.workers()) == workers)

            until(f"each worker of {framework} is connected", is_connected)

        at_once(connect, self.apps)

    def copy(self, framework: str, *edits: Edit) -> Path:
        """Returns the directory of an edited copy of an application."""
        root = self.directory / f"{framework}-{free_port()}"
        others = set(APPLICATIONS) - {framework}
        shutil.copytree(EXAMPLES, root, ignore=shutil.ignore_patterns("node_modules", "dist", *others))
        (root / "node_modules").symlink_to(Path(os.environ["APPS_NODE_MODULES"]))
        for edit in edits:
            file = root / framework / edit.file
            file.write_text(substitute(file.read_text(), edit.changes))
        if build := APPLICATIONS[framework].build:
            subprocess.run(build, cwd=root, check=True)
        return root / framework

    def variables(self, directory: Path) -> dict[str, str]:
        (directory / "counters").mkdir()
        ports = self.cluster.node_http_ports if self.calls_nodes else self.cluster.http_ports
        return {
            "QUORATE_ENDPOINTS": self.cluster.endpoints,
            "QUORATE_URL": ",".join(f"http://{HOST}:{port}" for port in ports),
            "TRUSTED_PROXIES": PROXY,
            # All applications are on one machine.
            "XDG_CACHE_HOME": str(self.directory / "cache"),
            "PYTHONPATH": f"{directory.parent}:{os.environ['APPS_PYTHON_PACKAGE']}",
            "PYTHONUNBUFFERED": "1",
            "PROMETHEUS_MULTIPROC_DIR": str(directory / "counters"),
        }

    def start(self, framework: str, *edits: Edit, has_default_deadline: bool = False, **variables: str) -> Application:
        port = free_port()
        if framework == "nginx":
            app: Application = self._start_nginx(port)
        else:
            if self.deadline_seconds and not has_default_deadline:
                edits += tuple(APPLICATIONS[framework].deadline(self.deadline_seconds))
                variables["QUORATE_DEADLINE_MS"] = str(round(self.deadline_seconds * 1000))
            directory = self.copy(framework, *edits)
            variables = {**self.variables(directory), "PORT": str(port), **variables}
            app = Application(Process(directory, APPLICATIONS[framework].command(port), variables), port, port)
        self.stack.callback(app.process.kill)

        def serves() -> bool:
            app.process.assert_running()
            return send(port, "GET", "/health").status == 200

        until(f"{framework} serves", serves)
        return app

    def _start_nginx(self, port: int) -> BehindNginx:
        directory, upstream = self.directory / f"nginx-{port}", f"{HOST}:{free_port()}"
        # The application is a second server, which shows the callers that it is told of.
        application = f"server {{ listen {upstream}; return 200 $http_x_forwarded_for; }}"
        changes = {
            "127.0.0.1:8000": f"{HOST}:{port}",
            "127.0.0.1:8080": f"{HOST}:{self.cluster.http_ports[-1]}",
            "127.0.0.1:3000": upstream,
            "https://app.example": ORIGIN,
            "listen 127.0.0.2:8000": f"listen 127.0.0.2:{port}",
            "server 127.0.0.2:8000": f"server 127.0.0.2:{port}",
            "upstream quorate": f"{application}\nupstream quorate",
        }
        directory.mkdir()
        (directory / "nginx.conf").write_text(substitute(with_options("nginx.conf"), changes))
        # Under root, nginx would switch its workers to a group that not every system has.
        user = ["-g", "user root;"] if os.geteuid() == 0 else []
        process = Process(directory, ["nginx", "-p", ".", "-e", "stderr", "-c", "nginx.conf", *user], {})
        return BehindNginx(process, port, self.cluster.metrics_ports[-1], self.cluster.gateways[-1])
