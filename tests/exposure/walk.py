"""A caller on another machine gets only what it has authenticated for.

The listeners come from the kernel, and the routes from each listener's own index, the OpenAPI document and the .proto
files. One that `ROUTES` does not classify fails the test. `run` starts this script in a namespace of its own.
"""

import json
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from machine import ADDRESS, CALLER, Machine, grpc, request

ROOT = Path(__file__).parents[2]
NODE, NODE_HTTP, NODE_METRICS = 7600, 7620, 7680
HTTP, GRPC, DEBUG, PROMETHEUS = 8080, 8081, 6070, 9090
GATEWAY = {HTTP, GRPC, DEBUG, PROMETHEUS}
GRPC_OK, GRPC_UNAUTHENTICATED = 0, 16
RLS = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit"


class OpenTo(Enum):
    ANYONE = auto()
    TOKEN = auto()
    TRUSTED_PROXIES = auto()
    ANYONE_IF_ENVOY_HAS_RULES = auto()


PROBES = dict.fromkeys(["/healthcheck", "/livez"], OpenTo.ANYONE)
API = {"/v1/*": OpenTo.TOKEN, "/openapi.json": OpenTo.ANYONE}
FORWARD_AUTH = dict.fromkeys(["/auth", "/auth/nginx"], OpenTo.TRUSTED_PROXIES)
ROUTES: dict[int, dict[str, OpenTo]] = {
    HTTP: API | PROBES | FORWARD_AUTH | {"/json": OpenTo.ANYONE_IF_ENVOY_HAS_RULES},
    GRPC: {RLS: OpenTo.ANYONE_IF_ENVOY_HAS_RULES, "/grpc.health.v1.Health/*": OpenTo.ANYONE},
    DEBUG: PROBES | dict.fromkeys(["/", "/metrics", "/rlconfig", "/stats"], OpenTo.ANYONE),
    PROMETHEUS: {"/metrics": OpenTo.ANYONE},
    NODE_HTTP: API | PROBES,
    NODE_METRICS: dict.fromkeys(["/metrics", "/livez", "/healthz", "/readyz"], OpenTo.ANYONE),
}

CUSTOMER, API_KEY = "ann@example.org", "live-7c1f09b2d4e6"
CHECK = json.dumps({"policy": "monthly", "key": CUSTOMER})
# Each is one descriptor in the domain `api`, with one entry.
ENVOY_JSON = json.dumps({"domain": "api", "descriptors": [{"entries": [{"key": "api_key", "value": API_KEY}]}]})
ENVOY_PROTOBUF = b"\x0a\x03api\x12\x0e\x0a\x0c\x0a\x07api_key\x12\x01k"
FORWARDED = {"X-Forwarded-For": "198.51.100.7", "X-Forwarded-Method": "GET", "X-Forwarded-Uri": "/"}
RULE = '[[rule]]\npath = "/*"\npolicy = "monthly"\n'
FILES = {
    "policies.toml": '[[policy]]\nname = "monthly"\nalgorithm = "fixed_window"\nlimit = 1000\ncalendar = "month"\n'
    "record_usage = true\ncredits = true\n",
    "rules.toml": RULE,
    "trusting.toml": f'trusted_proxies = ["{CALLER}"]\n{RULE}',
    "units/config/api.yaml": "domain: api\ndescriptors:\n"
    f"  - {{key: api_key, value: {API_KEY}, rate_limit: {{unit: day, requests_per_unit: 5000}}}}\n"
    "  - {key: api_key, rate_limit: {unit: day, requests_per_unit: 100}}\n",
    "quotas/config/api.yaml": "domain: api\ndescriptors:\n"
    "  - {key: customer, rate_limit: {policy: monthly, key_from: customer, past_use: false}}\n",
}
TRUST = {"QUORATE_ENDPOINTS": f"{ADDRESS}:{NODE}", "QUORATE_TLS_CA": "certs/ca.crt"}
ADMIN = TRUST | {"QUORATE_TLS_CERT": "certs/admin.crt", "QUORATE_TLS_KEY": "certs/admin.key"}
GATEWAY_TLS = {"QUORATE_GATEWAY_TLS_CERT": "certs/gateway.crt", "QUORATE_GATEWAY_TLS_KEY": "certs/gateway.key"}


@dataclass(frozen=True)
class Expected:
    """The outcomes that depend on the settings."""

    without_token: int = 403
    is_trusted: bool = False
    has_envoy_rules: bool = False
    ca: Path | None = None


def walk(ports: set[int], expected: Expected) -> None:
    """Calls every route of `ports` without credentials."""
    for port in ports:
        ca = expected.ca if port in (HTTP, GRPC, NODE_HTTP) else None
        status, index = request(port, "/no-such-route", ca=ca)
        listed = set(re.findall(r"/[^\s,]*" if port == NODE_METRICS else r"^/[^:]*", index, re.MULTILINE))
        assert (status, listed) == (404, set(ROUTES[port])), f"classify the routes of port {port}: {index}"
        for path, open_to in ROUTES[port].items():
            call(port, path, open_to, expected, ca)


def call(port: int, path: str, open_to: OpenTo, expected: Expected, ca: Path | None) -> None:
    match open_to:
        case OpenTo.ANYONE if port == GRPC:
            assert grpc(port, path.replace("*", "Check"), b"", ca) == GRPC_OK, path
        case OpenTo.ANYONE:
            status, text = request(port, path, ca=ca)
            assert status == 200, (port, path, status, text)
            assert CUSTOMER not in text and API_KEY not in text, f"{path} on port {port} shows a key"
        case OpenTo.TOKEN:
            for route, body in api_calls(port, ca):
                status, text = request(port, route, body, ca=ca)
                assert status == expected.without_token, (port, route, status, text)
        case OpenTo.TRUSTED_PROXIES:
            status, text = request(port, path, headers=FORWARDED, ca=ca)
            assert (status == 200) == expected.is_trusted, (path, status, text)
        case OpenTo.ANYONE_IF_ENVOY_HAS_RULES if port == GRPC:
            code = grpc(port, path, ENVOY_PROTOBUF, ca)
            assert code is not None and (code == GRPC_OK) == expected.has_envoy_rules, code
        case OpenTo.ANYONE_IF_ENVOY_HAS_RULES:
            status, text = request(port, path, ENVOY_JSON, ca=ca)
            assert (status == 200) == expected.has_envoy_rules, (status, text)


def api_calls(port: int, ca: Path | None) -> Iterator[tuple[str, str]]:
    """Yields each route of the HTTP API with its example."""
    paths = json.loads(request(port, "/openapi.json", ca=ca)[1])["paths"]
    assert {"/v1/check", "/v1/batch", "/v1/erase"} <= paths.keys()
    for route, operations in paths.items():
        yield route, json.dumps(operations["post"]["requestBody"]["content"]["application/json"]["example"])


def node_methods() -> list[str]:
    methods = ["/grpc.health.v1.Health/Check", "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"]
    for file in (ROOT / "proto/quorate/v1").glob("*.proto"):
        for service, body in re.findall(r"^service (\w+) \{(.*?)^\}", file.read_text(), re.MULTILINE | re.DOTALL):
            methods += [f"/quorate.v1.{service}/{name}" for name in re.findall(r"^\s*rpc (\w+)", body, re.MULTILINE)]
    assert "/quorate.v1.Admin/SnapshotSave" in methods
    return methods


def gateway(machine: Machine, **settings: str) -> AbstractContextManager[None]:
    return machine.serve("quorate-gateway", "quorate-gateway healthcheck", USE_PROMETHEUS="true", **settings)


def check_with(token: str, port: int = HTTP, ca: Path | None = None) -> int:
    return request(port, "/v1/check", CHECK, {"Authorization": f"Bearer {token}"}, ca)[0]


def development_cluster_is_closed(machine: Machine) -> None:
    with machine.serve("quorated dev", "quorate cluster health"):
        assert machine.listeners() == {NODE, NODE + 1, NODE + 2, HTTP}
        assert {request(port, "/")[0] for port in machine.listeners()} == {0}


def node_without_certificates_stays_on_loopback(machine: Machine) -> None:
    flags = [f"--data-dir refused --{flag} {ADDRESS}:7700" for flag in ("listen", "http", "metrics-listen")]
    for arguments in (*flags, "dev --data-dir refused --http 0.0.0.0:8080"):
        ended = machine.run(f"quorated {arguments}")
        assert ended.returncode != 0 and "--insecure" in ended.stderr, ended


def gateway_does_not_open_a_node_on_loopback(machine: Machine) -> None:
    ca = machine.directory / "certs/ca.crt"
    with machine.serve(f"quorated --data-dir plain --initial-members 127.0.0.1:{NODE}", "quorate cluster health"):
        machine.succeed("quorate policy apply -f policies.toml")
        machine.succeed(f"quorate check monthly {CUSTOMER}")
        with gateway(machine):
            assert machine.listeners() == GATEWAY | {NODE}
            assert request(NODE, "/")[0] == 0
            walk(GATEWAY, Expected())
            assert "QUORATE_GATEWAY_INSECURE" in request(HTTP, "/v1/check", CHECK)[1]
        with gateway(machine, QUORATE_GATEWAY_RULES="rules.toml", RUNTIME_ROOT="units"):
            walk(GATEWAY, Expected(has_envoy_rules=True))
            # The metrics and the counters now have the first walk's calls.
            walk({DEBUG, PROMETHEUS}, Expected())
        with gateway(machine, QUORATE_GATEWAY_RULES="trusting.toml"):
            walk({HTTP}, Expected(is_trusted=True))
        # This node would ignore the token.
        with gateway(machine, QUORATE_TOKEN_ALLOW_PLAINTEXT="true", **GATEWAY_TLS):
            walk(GATEWAY, Expected(ca=ca))
            assert check_with("made-up", ca=ca) == 403
        ended = machine.run("quorate-gateway", RUNTIME_ROOT="quotas")
        assert ended.returncode != 0 and "QUORATE_GATEWAY_INSECURE" in ended.stderr, ended

        with gateway(machine, QUORATE_GATEWAY_INSECURE="true", RUNTIME_ROOT="quotas"):
            status, text = request(HTTP, "/v1/check", CHECK)
            assert (status, json.loads(text)["used"]) == (200, 2), "no refused call was charged"


def cluster_with_certificates_serves_only_tokens(machine: Machine) -> None:
    ca, own = machine.directory / "certs/ca.crt", f"{ADDRESS}:{NODE}"
    node = (
        f"quorated --data-dir secured --listen 0.0.0.0:{NODE} --advertise {own} --initial-members {own} "
        f"--http 0.0.0.0:{NODE_HTTP} --metrics-listen 0.0.0.0:{NODE_METRICS} "
        "--tls-ca certs/ca.crt --tls-cert certs/a.crt --tls-key certs/a.key"
    )
    with machine.serve(node, "quorate cluster health", **ADMIN):
        machine.succeed("quorate policy apply -f policies.toml", **ADMIN)
        token = machine.succeed("quorate token create shop --role client", **ADMIN).strip()
        with gateway(machine, **TRUST, **GATEWAY_TLS):
            assert machine.listeners() == GATEWAY | {NODE, NODE_HTTP, NODE_METRICS}
            for port in (HTTP, NODE_HTTP):
                assert [check_with(one, port, ca) for one in (token, "made-up")] == [200, 401]
            walk(machine.listeners() - {NODE}, Expected(without_token=401, ca=ca))
        for method in node_methods():
            assert grpc(NODE, method, ca=ca) == GRPC_UNAUTHENTICATED, method
            assert grpc(NODE, method) in (None, GRPC_UNAUTHENTICATED), method
        with gateway(machine, **TRUST):
            walk({HTTP}, Expected())
            assert check_with(token) == 403, "the token has crossed the network in plaintext"


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        machine = Machine(Path(sys.argv[1]).resolve(), Path(directory))
        for name, text in FILES.items():
            (machine.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (machine.directory / name).write_text(text)
        for command in ("init", f"node a --host {ADDRESS}", f"server gateway --host {ADDRESS}"):
            machine.succeed(f"quorate cert {command} --dir certs")
        for test in (
            development_cluster_is_closed,
            node_without_certificates_stays_on_loopback,
            gateway_does_not_open_a_node_on_loopback,
            cluster_with_certificates_serves_only_tokens,
        ):
            test(machine)
            print(f"{test.__name__} ... ok", flush=True)


if __name__ == "__main__":
    main()
