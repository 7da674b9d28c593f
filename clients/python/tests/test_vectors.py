"""The web integrations agree with the Rust and Node middlewares on the vectors in tests/vectors."""

import json
import time
from pathlib import Path
from typing import Any

import httpx
import pytest

import quorate.asgi
import quorate.wsgi
from quorate import Client
from quorate.testing import FakeCluster
from test_web import Build, Limits, asgi, dependency, drf, limit_headers, wsgi

VECTORS = Path(__file__).parents[3] / "tests" / "vectors"
ADDRESSES = json.loads((VECTORS / "addresses.json").read_text())
STACKED = json.loads((VECTORS / "stacked-limits.json").read_text())
PROXY = "10.0.0.1"


def drf_with_own_errors(*limits: Limits) -> httpx.Client:
    from rest_framework.response import Response

    return drf(*limits, get_exception_handler=lambda _: lambda *_: Response({}, 403))


@pytest.mark.parametrize("build", [wsgi, asgi, dependency, drf])
def test_forwarded_address_counts_under_its_key(build: Build, fake: FakeCluster, client: Client) -> None:
    web = build({"client": client, "policy": "monthly", "trusted_proxies": [PROXY]})
    for vector in ADDRESSES:
        key = vector["key"] or PROXY
        before = fake.granted("monthly", key)
        web.get("/", headers={"x-forwarded-for": vector["address"]})
        assert fake.granted("monthly", key) == before + 1, vector


def test_forwarded_address_that_the_server_reports_as_the_peer_has_the_same_key() -> None:
    """Werkzeug's ProxyFix, for one, copies the header's text into the peer's address."""
    for vector in ADDRESSES:
        if vector["key"]:
            assert quorate.wsgi.client_address([])({"REMOTE_ADDR": vector["address"]}) == vector["key"]
            assert quorate.asgi.client_address([])({"client": (vector["address"], 0), "headers": []}) == vector["key"]


@pytest.mark.parametrize("build", [wsgi, asgi, dependency, drf, drf_with_own_errors])
@pytest.mark.parametrize("style", STACKED["styles"], ids=lambda style: "+".join(style["dialects"]))
def test_stacked_limits(build: Build, fake: FakeCluster, client: Client, style: dict[str, Any]) -> None:
    fake.apply(VECTORS / "policies.toml")
    for run, case in enumerate(STACKED["cases"]):
        shared = {"client": client, "key": lambda _, run=run: f"{{{run}}}", "headers": style["dialects"]}
        with build(*({**shared, "policy": first, "also": also} for first, *also in case["middlewares"])) as web:
            started = time.time()
            *_, response = (web.get("/") for _ in range(case["requests"]))
        found = {
            name: int(value) if value.isdigit() else sorted(value.split(", "))
            for name, value in limit_headers(response).items()
        }
        headers = case["headers"] if build in (wsgi, asgi) else case.get("headers_keeping_outer", case["headers"])
        expected = {name: value for group in style["groups"] for name, value in headers[group].items()}
        if "x-ratelimit-epoch" in style["dialects"]:
            now = found.pop("x-ratelimit-reset") - expected.pop("x-ratelimit-reset")
            assert started <= now <= time.time() + 1, case["name"]
        assert found.pop("retry-after", None) == case["retry_after"], case["name"]
        status = 403 if case["denied_by"] and build is drf_with_own_errors else case["status"]
        assert (response.status_code, found) == (status, expected), case["name"]
        if case["denied_by"] and build is not drf_with_own_errors:
            assert response.json()["policies"] == case["denied_by"], case["name"]
