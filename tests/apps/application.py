"""A running application, as its callers and its operator see it."""

import hashlib
import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from callers import Answer, send
from processes import Process

# The lines that servers log when all is well. Every other line counts as a warning.
ROUTINE = re.compile(r"^INFO: |^\[.*\] \[\d+\] \[INFO\] |^\S+ +INFO |^\[Nest\] .* LOG |^served by worker |^$")

FALLBACK = "fallback"
LATE_KEY = "only after the check"
UNLISTED_PROXY = "not a trusted proxy"
EMPTY_SHARE = "grants nothing"


def warnings_of(process: Process) -> list[str]:
    return [line for line in process.log().splitlines() if not ROUTINE.search(line)]


@dataclass
class Application:
    process: Process
    port: int
    metrics_port: int

    def send(
        self,
        path: str,
        source: str,
        user: int | str | None = None,
        headers: Mapping[str, str] | None = None,
        method: str = "GET",
    ) -> Answer:
        """Sends a request from the address `source`. A `user` that is not a number has a wrong token."""
        token = {} if user is None else {"Authorization": f"Bearer token-{user}"}
        return send(self.port, method, path, {**token, **(headers or {})}, source=source)

    def statuses(
        self,
        count: int,
        path: str,
        source: str,
        user: int | str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Counter[int]:
        return Counter(self.send(path, source, user, headers).status for _ in range(count))

    def policy(self, name: str) -> str:
        """Returns this application's name for a policy of the recipe."""
        return name

    def user_key(self, user: int) -> str:
        return str(user)

    def metrics(self) -> str:
        answer = send(self.metrics_port, "GET", "/metrics")
        assert answer.status == 200, answer.body
        return answer.body

    def warnings(self) -> list[str]:
        return warnings_of(self.process)

    def warnings_with(self, phrase: str) -> list[str]:
        return [line for line in self.warnings() if phrase in line]

    def workers(self) -> set[str]:
        """Returns the IDs of gunicorn's workers that have served a limited route."""
        return set(re.findall(r"served by worker <(\d+)> /items", self.process.log()))


# The policies of deploy/proxies that have the roles of the recipe's.
NGINX_POLICIES = {"per-user": "site-api-key", "per-address": "site-address", "search": "site-login"}


@dataclass
class BehindNginx(Application):
    """The shipped nginx and rules. A user has an API key, and the route with a limit of its own is the login."""

    gateway: Process

    def send(
        self,
        path: str,
        source: str,
        user: int | str | None = None,
        headers: Mapping[str, str] | None = None,
        method: str = "GET",
    ) -> Answer:
        if path == "/search":
            path, method = "/login", "POST" if method == "GET" else method
        elif user is not None and path != "/health":
            path = f"/api{path}"
        key = {} if user is None else {"X-Api-Key": f"key-{user}"}
        return send(self.port, method, path, {**key, **(headers or {})}, source=source)

    def policy(self, name: str) -> str:
        return NGINX_POLICIES[name]

    def user_key(self, user: int) -> str:
        return hashlib.sha256(f"key-{user}".encode()).hexdigest()[:32]

    def metrics(self) -> str:
        """Leaves out the policies of the Node applications, which share the gateway and call it in the background."""
        return re.sub(r'(?m)^.*policy="(?!site-).*\n', "", super().metrics())

    def warnings(self) -> list[str]:
        return warnings_of(self.process) + warnings_of(self.gateway)
