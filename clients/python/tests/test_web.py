"""The four web integrations give the same responses."""

import asyncio
import io
import os
import signal
import uuid
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, TypeAlias
from wsgiref.util import FileWrapper

import django.conf
import fastapi
import flask
import httpx
import pytest
from fastapi.testclient import TestClient
from starlette.testclient import WebSocketDenialResponse

import quorate.asgi
import quorate.fastapi
import quorate.wsgi
from processes import Cluster
from quorate import Client, InvalidError, Limit
from quorate.testing import FakeCluster
from test_client import eventually

django.conf.settings.configure(ALLOWED_HOSTS=["*"], SECRET_KEY="secret", REST_FRAMEWORK={"UNAUTHENTICATED_USER": None})
django.setup()

# Builds an application with the given limits, outermost first, and returns a client whose address is 10.0.0.1.
Build: TypeAlias = Callable[..., httpx.Client]
Limits: TypeAlias = dict[str, Any]


def over_wsgi(app: Any) -> httpx.Client:
    return httpx.Client(transport=httpx.WSGITransport(app, remote_addr="10.0.0.1"), base_url="http://test")


def direct(limit: Limits) -> Limits:
    return {"trusted_proxies": [], **limit}


def wsgi(*limits: Limits) -> httpx.Client:
    app = flask.Flask(__name__)
    app.get("/")(lambda: "hello")
    for limit in reversed(limits):
        app.wsgi_app = quorate.wsgi.RateLimitMiddleware(app.wsgi_app, **direct(limit))
    return over_wsgi(app)


def asgi(*limits: Limits) -> httpx.Client:
    app = fastapi.FastAPI()
    app.get("/")(lambda: "hello")
    for limit in reversed(limits):
        app.add_middleware(quorate.asgi.RateLimitMiddleware, **direct(limit))
    return TestClient(app, client=("10.0.0.1", 4711))


def dependency(*limits: Limits) -> httpx.Client:
    app = fastapi.FastAPI(
        dependencies=[fastapi.Depends(quorate.fastapi.RateLimit(**direct(limit))) for limit in limits]
    )
    app.get("/")(lambda: "hello")
    return TestClient(app, client=("10.0.0.1", 4711))


def drf(*limits: Limits, **members: Any) -> httpx.Client:
    from django.core.handlers.wsgi import WSGIRequest
    from rest_framework.response import Response
    from rest_framework.views import APIView

    from quorate.drf import throttle

    class Hello(APIView):
        authentication_classes = ()
        throttle_classes = tuple(throttle(**direct(limit)) for limit in limits)

        def get(self, _: object) -> Response:
            return Response("hello")

    def app(environ: dict[str, Any], start: Any) -> Iterator[bytes]:
        response = type("View", (Hello,), members).as_view()(WSGIRequest(environ))
        response = response.render() if hasattr(response, "render") else response
        start(f"{response.status_code} {response.reason_phrase}", list(response.items()))
        yield response.content

    return over_wsgi(app)


@pytest.fixture(params=[wsgi, asgi, dependency, drf])
def build(request: pytest.FixtureRequest) -> Build:
    return request.param


def limit_headers(response: httpx.Response) -> dict[str, str]:
    return {name: value for name, value in response.headers.items() if "ratelimit" in name or name == "retry-after"}


def test_denial_is_that_of_the_tower_layer(build: Build, client: Client) -> None:
    web = build({"client": client, "policy": "two", "cost": 2})
    granted, denied = web.get("/"), web.get("/")
    headers = {"x-ratelimit-limit": "2", "x-ratelimit-remaining": "0", "x-ratelimit-reset": "3600"}
    assert (granted.status_code, limit_headers(granted)) == (200, headers)
    assert (denied.status_code, limit_headers(denied)) == (429, {**headers, "retry-after": "3600"})
    assert (denied.headers["content-type"], denied.headers["cache-control"]) == ("application/problem+json", "no-store")
    assert denied.json() == {
        "status": 429,
        "title": "Too Many Requests",
        "detail": "the limit two is used up; try again in 3600 s",
        "policies": ["two"],
        "retry_after_seconds": 3600,
    }


@pytest.mark.parametrize(
    ("settings", "status"),
    [
        ({"key": lambda _: ""}, 400),
        ({"key": lambda _: uuid.uuid4()}, 200),
        ({"key": lambda _: "k" * 5000}, 200),
        ({"cost": lambda _: 3}, 429),
        ({"also": [lambda _: Limit("monthly", None)]}, 400),
        ({"policy": "unknown"}, 500),
        ({"policy": lambda _: None, "cost": 3}, 200),
    ],
)
def test_status_names_the_cause(build: Build, client: Client, settings: Limits, status: int) -> None:
    assert build({"client": client, "policy": "two", **settings}).get("/").status_code == status


def test_outage_gets_503(build: Build, fake: FakeCluster) -> None:
    fake.set_unavailable()
    response = build({"client": fake.client(timeout=0.01, connect_timeout=0), "policy": "two"}).get("/")
    assert (response.status_code, response.headers["retry-after"]) == (503, "1")


def test_only_trusted_proxies_name_the_client(build: Build, fake: FakeCluster, client: Client) -> None:
    forwarded = {"x-forwarded-for": "192.0.2.1, 2001:db8::7"}
    build({"client": client, "policy": "two"}).get("/", headers=forwarded)
    build({"client": client, "policy": "two", "trusted_proxies": ["10.0.0.0/8"]}).get("/", headers=forwarded)
    assert [fake.granted("two", key) for key in ["10.0.0.1", "2001:db8::/64", "192.0.2.1"]] == [1, 1, 0]


@pytest.mark.parametrize("policies", [("two", "monthly"), ("monthly", "two")])
def test_nested_limits_report_the_tightest(build: Build, client: Client, policies: tuple[str, str]) -> None:
    limits = [{"client": client, "policy": name, "headers": ["x-ratelimit", "draft10"]} for name in policies]
    headers = build(*limits).get("/").headers
    assert (headers["x-ratelimit-limit"], headers["x-ratelimit-remaining"]) == ("2", "1")
    assert '"two";q=2;w=3600' in headers["ratelimit-policy"]
    assert '"monthly";q=5000' in headers["ratelimit-policy"]


def test_rejected_request_is_not_charged_by_inner_limits(build: Build, fake: FakeCluster, client: Client) -> None:
    fake.deny("two")
    web = build({"client": client, "policy": "two"}, {"client": client, "policy": "monthly"})
    assert (web.get("/").status_code, fake.granted("monthly", "10.0.0.1")) == (429, 0)


def test_permit_ends_with_the_response(build: Build, fake: FakeCluster, client: Client) -> None:
    assert build({"client": client, "policy": "jobs"}).get("/").headers["x-ratelimit-remaining"] == "0"
    eventually(lambda: fake.remaining("jobs", "10.0.0.1") == 1)


@pytest.mark.parametrize("build", [asgi, dependency])
def test_permit_ends_before_a_background_task(build: Build, fake: FakeCluster, client: Client) -> None:
    web: Any = build({"client": client, "policy": "jobs"})

    @web.app.get("/tasks")
    def view(tasks: fastapi.BackgroundTasks) -> int | None:
        tasks.add_task(eventually, lambda: fake.remaining("jobs", "10.0.0.1") == 1)
        return fake.remaining("jobs", "10.0.0.1")

    assert web.get("/tasks").json() == 0


def test_missing_key_gets_400_or_under_drf_the_address(build: Build, fake: FakeCluster, client: Client) -> None:
    status = build({"client": client, "policy": "two", "key": lambda _: None}).get("/").status_code
    assert (status, fake.granted("two", "10.0.0.1")) == ((200, 1) if build is drf else (400, 0))


def test_drf_can_require_a_key(client: Client) -> None:
    web = drf({"client": client, "policy": "two", "key": lambda _: None, "require_key": True})
    assert web.get("/").status_code == 400


@pytest.mark.parametrize("build", [asgi, dependency])
def test_websocket_handshake_is_limited(build: Build, client: Client) -> None:
    async def greet(socket: fastapi.WebSocket) -> None:
        await socket.accept()
        await socket.send_text("hello")

    web: Any = build({"client": client, "policy": "two", "cost": 2})
    web.app.websocket("/")(greet)
    with web.websocket_connect("/") as socket:
        assert socket.receive_text() == "hello"
    with pytest.raises(WebSocketDenialResponse) as denial, web.websocket_connect("/"):
        pytest.fail("the handshake succeeded")
    assert denial.value.status_code == 429


def test_drf_sends_the_applications_errors(client: Client) -> None:
    from rest_framework.response import Response

    def handler(error: Any, _: object) -> Response | None:
        return Response({"wait": error.wait}, 429) if error.status_code == 429 else None

    def web(policy: str) -> httpx.Client:
        return drf({"client": client, "policy": policy, "cost": 2}, get_exception_handler=lambda _: handler)

    _, denied = web("two").get("/"), web("two").get("/")
    assert (denied.status_code, denied.json()) == (429, {"wait": 3600})
    assert (denied.headers["content-type"], denied.headers["x-ratelimit-limit"]) == ("application/json", "2")
    assert web("unknown").get("/").json()["status"] == 500


def test_drf_releases_the_permit_of_a_view_that_fails(fake: FakeCluster, client: Client) -> None:
    with pytest.raises(ZeroDivisionError) as _keeps_the_view:
        drf({"client": client, "policy": "jobs"}, get=lambda *_: 1 / 0).get("/")
    eventually(lambda: fake.remaining("jobs", "10.0.0.1") == 1)


@pytest.mark.parametrize(
    ("trusted", "forwarded", "key"),
    [
        (["unix"], "192.0.2.1, 127.0.0.1", "127.0.0.1"),
        (["unix", "10.0.0.0/8"], "192.0.2.1, 10.0.0.9", "192.0.2.1"),
        (["127.0.0.1/32"], "192.0.2.1", "192.0.2.1"),
        (["10.0.0.0/8"], "192.0.2.1", None),
        (["unix"], None, None),
    ],
)
def test_proxy_on_a_unix_socket_can_be_trusted(
    client: Client, caplog: pytest.LogCaptureFixture, trusted: list[str], forwarded: str | None, key: str | None
) -> None:
    environ: dict[str, Any] = {"REMOTE_ADDR": "", "HTTP_X_FORWARDED_FOR": forwarded}
    quorate.wsgi.RateLimitMiddleware(lambda *_: [], client, "two", trusted_proxies=trusted)(environ, lambda *_: None)
    decision = environ.get("quorate.decision")
    assert (decision and decision.limits[0].key, 'trusted_proxies=["unix"]' in caplog.text) == (key, key is None)


def test_default_test_client_has_a_key(client: Client) -> None:
    assert TestClient(asgi({"client": client, "policy": "two"}).app).get("/").status_code == 200


def test_wsgi_body_is_wrapped_only_to_hold_a_permit(client: Client) -> None:
    def serve(body: Any, policy: str) -> Any:
        return quorate.wsgi.RateLimitMiddleware(lambda *_: body, client, policy, trusted_proxies=[])(
            {"REMOTE_ADDR": "10.0.0.1"}, print
        )

    file = FileWrapper(io.BytesIO(b"hello"))
    assert serve(file, "two") is file
    assert len(serve([b"hello"], "jobs")) == 1


def test_bad_settings_fail_at_the_start(client: Client) -> None:
    for settings, message in [({"headers": "draft7"}, "draft7"), ({"trusted_proxies": ["10.0.0/8"]}, "10.0.0/8")]:
        with pytest.raises(InvalidError, match=message):
            wsgi({"client": client, "policy": "two", **settings})


def test_several_limits_are_billed_together_or_not_at_all(build: Build, fake: FakeCluster, client: Client) -> None:
    also = ["two", lambda _: Limit("counters", "k" * 5000), lambda _: None, Limit("counters", "all", 7)]
    web = build({"client": client, "policy": "monthly", "also": also})
    assert [web.get("/").status_code for _ in range(4)] == [200, 200, 429, 429]
    assert (fake.remaining("monthly", "10.0.0.1"), fake.remaining("counters", "all")) == (4998, 986)


@pytest.mark.parametrize("request_id", [None, "r"])
def test_concurrency_limit_is_one_of_several(
    build: Build, fake: FakeCluster, client: Client, request_id: str | None
) -> None:
    web = build({"client": client, "policy": "monthly", "also": ["jobs"], "request_id": lambda _: request_id})
    with client.permit("jobs", "10.0.0.1"):
        assert web.get("/").json()["policies"] == ["jobs"]
    assert web.get("/").headers["x-ratelimit-limit"] == "1"
    eventually(lambda: fake.remaining("jobs", "10.0.0.1") == 1)
    assert fake.remaining("monthly", "10.0.0.1") == 4999


def test_repeated_id_is_billed_once(build: Build, fake: FakeCluster, client: Client) -> None:
    ids = iter([7, "7", "r" * 999, "r" * 999, None, "", ""])
    web = build({"client": client, "policy": "monthly", "request_id": lambda _: next(ids)})
    assert [web.get("/").status_code for _ in range(7)] == [200] * 7
    assert fake.remaining("monthly", "10.0.0.1") == 4995


def test_drf_view_sees_a_replay(client: Client) -> None:
    from rest_framework.response import Response

    limit = {"client": client, "policy": "monthly", "request_id": lambda _: "r"}
    web = drf(limit, get=lambda _, request: Response(request.META["quorate.decision"].replayed))
    assert [web.get("/").json(), web.get("/").json()] == [False, True]


@pytest.mark.parametrize(("request_id", "billed"), [(None, 2), ("r", 1)])
def test_refunded_request_is_billed_anew_and_a_replay_is_never_refunded(
    build: Build, fake: FakeCluster, client: Client, request_id: str | None, billed: int
) -> None:
    costs = iter([3, 3, 1, 1, 3])
    outer = {"client": client, "policy": "monthly", "request_id": lambda _: request_id, "refund_on": range(400, 500)}
    web = build(outer, {"client": client, "policy": "two", "cost": lambda _: next(costs)})
    assert [web.get("/").status_code for _ in range(5)] == [429, 429, 200, 200, 429]
    assert fake.remaining("monthly", "10.0.0.1") == 5000 - billed


def test_exception_is_refunded_as_a_500(build: Build, fake: FakeCluster, client: Client) -> None:
    web = build({"client": client, "policy": "monthly"}, {"client": client, "policy": lambda _: 1 / 0})
    with pytest.raises(ZeroDivisionError):
        web.get("/")
    assert (fake.granted("monthly", "10.0.0.1"), fake.remaining("monthly", "10.0.0.1")) == (1, 5000)


def test_request_that_is_canceled_in_its_delay_is_refunded(fake: FakeCluster, client: Client) -> None:
    app: Any = quorate.asgi.RateLimitMiddleware(pytest.fail, client, "monthly", key=lambda _: "k", also=["paced"])

    async def cancel() -> None:
        request = asyncio.create_task(app({"type": "http"}, None, None))
        await asyncio.to_thread(eventually, lambda: fake.remaining("monthly", "k") == 4999)
        request.cancel()

    assert client.check("paced", "k")
    asyncio.run(cancel())
    eventually(lambda: fake.remaining("monthly", "k") == 5000)


@pytest.mark.parametrize(("name", "value"), [("also", [7]), ("request_id", "x-request-id"), ("refund_on", 422)])
def test_bad_billing_settings_fail_at_the_start(client: Client, name: str, value: object) -> None:
    with pytest.raises(InvalidError, match=name):
        wsgi({"client": client, "policy": "two", name: value})


def test_grant_that_arrives_after_the_503_is_refunded(cluster: Cluster) -> None:
    client = Client(cluster.endpoints)
    web = wsgi({"client": client, "policy": "counters", "key": lambda _: "late"})
    assert client.check("counters", "late", timeout=20)
    try:
        for pid in cluster.pids.values():
            os.kill(pid, signal.SIGSTOP)
        status = web.get("/").status_code
    finally:
        for pid in cluster.pids.values():
            os.kill(pid, signal.SIGCONT)
    # This check is queued behind that of the request.
    assert client.check("counters", "late", timeout=20)
    eventually(lambda: client.peek("counters", "late", 0, timeout=20).used == 2 + (status == 200))


def test_skipped_request_needs_no_key_and_no_cluster(build: Build, fake: FakeCluster) -> None:
    fake.set_unavailable()
    unused = dict.fromkeys(["policy", "key", "cost", "also", "request_id"], lambda _: 1 / 0)
    response = build({"client": fake.client(), "skip": lambda _: True, **unused}).get("/")
    assert (response.status_code, limit_headers(response)) == (200, {})


def test_skip_affects_only_its_requests_and_its_limits(build: Build, fake: FakeCluster, client: Client) -> None:
    skips = iter([True, False, False, False, True])
    inner = {"client": client, "policy": "two", "skip": lambda _: next(skips)}
    web = build({"client": client, "policy": "monthly"}, inner)
    assert [web.get("/").status_code for _ in range(5)] == [200, 200, 200, 429, 200]
    assert fake.granted("monthly", "10.0.0.1") == 5


def test_skip_must_be_a_function(build: Build, client: Client) -> None:
    with pytest.raises(InvalidError, match="skip must be a function"):
        build({"client": client, "policy": "two", "skip": ["/health"]}).get("/")


# A result for each setting that can be a function of the request.
RESULTS = {"skip": False, "policy": "monthly", "key": "ann", "cost": 7, "also": Limit("two", "all"), "request_id": "r"}


def later(result: object) -> Callable[[object], Awaitable[object]]:
    return lambda _: asyncio.sleep(0, result)


@pytest.mark.parametrize("build", [asgi, dependency])
def test_async_functions_are_awaited(build: Build, fake: FakeCluster, client: Client) -> None:
    web = build({"client": client, **{name: later(result) for name, result in RESULTS.items()}})
    assert [web.get("/").status_code for _ in range(3)] == [200, 200, 429]
    assert (fake.remaining("monthly", "ann"), fake.remaining("two", "all")) == (4993, 0)


@pytest.mark.parametrize("name", RESULTS)
def test_async_function_that_fails_or_cannot_be_awaited_charges_nothing(
    build: Build, fake: FakeCluster, client: Client, name: str
) -> None:
    async def look_up(_: object) -> None:
        raise LookupError("look_up failed")

    with pytest.raises(LookupError if build in (asgi, dependency) else InvalidError, match="look_up"):
        build({"client": client, "policy": "two", name: look_up}).get("/")
    assert fake.granted("two", "10.0.0.1") == 0


def test_further_limit_can_count_the_address(build: Build, fake: FakeCluster, client: Client) -> None:
    address = (quorate.asgi if build in (asgi, dependency) else quorate.wsgi).client_address(["10.0.0.0/8"])
    also = [lambda request: Limit("two", address(request.META if build is drf else request)), Limit("counters", "all")]
    web = build({"client": client, "policy": "monthly", "key": lambda _: "ann", "also": also})
    statuses = [web.get("/", headers={"x-forwarded-for": f"2001:db8::{n}"}).status_code for n in range(3)]
    assert (statuses, fake.remaining("two", "2001:db8::/64")) == ([200, 200, 429], 0)
    assert (fake.remaining("monthly", "ann"), fake.remaining("counters", "all")) == (4998, 998)


def test_failure_counts_against_the_rate_of_a_caller_that_skips_the_billed_limit(
    build: Build, fake: FakeCluster, client: Client
) -> None:
    policies = iter(["monthly", "two"])
    web = build({"client": client, "policy": lambda _: next(policies), "refund_on": [200]})
    assert [web.get("/").status_code for _ in range(2)] == [200, 200]
    assert [fake.remaining(policy, "10.0.0.1") for policy in ("monthly", "two")] == [5000, 1]
