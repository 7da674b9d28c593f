"""A billed limit counts only the requests that a handler has served. The other limits count all that have passed them."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import fastapi
import flask
import httpx
import pytest
from django.http import HttpResponse
from django.views import View
from django.views.decorators.http import require_POST
from fastapi.responses import RedirectResponse
from fastapi.testclient import TestClient

import quorate.asgi
import quorate.django
import quorate.fastapi
import quorate.flask
import quorate.wsgi
import test_web
from quorate import Client
from quorate.testing import FakeCluster
from test_authenticated import django_site, flask_hook
from test_client import eventually
from test_repeats import billed, billing
from test_web import Build, Limits, drf, over_wsgi

__all__ = ["django_site"]


@pytest.fixture(params=[{}, {"request_id": lambda _: "order", "refund_on": [500]}], ids=["default", "paid"])
def limits(request: pytest.FixtureRequest, client: Client) -> Limits:
    """A billed limit, a rate of two, and a permit. The client has not read the policies yet."""
    return {"client": client, "policy": "monthly", "key": lambda _: "acme", "also": ["two", "jobs"], **request.param}


def counts(fake: FakeCluster) -> tuple[int, int]:
    eventually(lambda: fake.remaining("jobs", "acme") == 1)
    return billed(fake), 2 - (fake.remaining("two", "acme") or 0)


def flask_app(handler: Callable[[], Any]) -> flask.Flask:
    app = flask.Flask(__name__)
    app.post("/reports/", endpoint="reports")(handler)
    app.post("/download", endpoint="download")(lambda: flask.redirect("/download/", 307))
    app.route("/own", methods=["OPTIONS"])(lambda: "work")
    return app


def fastapi_app(handler: Callable[[], Any], *dependencies: Any) -> fastapi.FastAPI:
    app = fastapi.FastAPI(dependencies=dependencies)
    app.post("/reports/")(handler)
    app.post("/download")(lambda: RedirectResponse("/download/"))
    app.options("/own")(lambda: "work")
    return app


def extension(limits: Limits, handler: Callable[[], Any] = lambda: "done") -> httpx.Client:
    app = flask_app(handler)
    quorate.flask.RateLimit(**limits).init_app(app)
    return over_wsgi(app)


def around_flask(limits: Limits, handler: Callable[[], Any] = lambda: "done") -> httpx.Client:
    return over_wsgi(quorate.wsgi.RateLimitMiddleware(flask_app(handler), **limits))


def around_fastapi(limits: Limits, handler: Callable[[], Any] = lambda: "done") -> httpx.Client:
    return TestClient(quorate.asgi.RateLimitMiddleware(fastapi_app(handler), **limits), follow_redirects=False)


def around_mount(limits: Limits, handler: Callable[[], Any] = lambda: "done") -> httpx.Client:
    app = fastapi.FastAPI()
    app.mount("", fastapi_app(handler))
    app.add_middleware(quorate.asgi.RateLimitMiddleware, **limits)
    return TestClient(app, follow_redirects=False)


def dependency(limits: Limits, handler: Callable[[], Any] = lambda: "done") -> httpx.Client:
    return TestClient(fastapi_app(handler, fastapi.Depends(quorate.fastapi.RateLimit(**limits))))


def throttled(limits: Limits, handler: Callable[[], Any]) -> httpx.Client:
    return drf(limits, post=lambda *_: HttpResponse(handler()))


MIDDLEWARE = [extension, around_flask, around_fastapi, around_mount]


@pytest.mark.parametrize("build", MIDDLEWARE)
@pytest.mark.parametrize(
    ("method", "path", "bill"),
    [
        ("POST", "/reports", 0),
        ("POST", "/reports?topic=a%20b", 0),
        ("OPTIONS", "/reports/", 0),
        ("OPTIONS", "/nowhere", 0),
        ("GET", "/reports/", 0),
        ("POST", "/download", 1),
        ("OPTIONS", "/own", 1),
    ],
)
def test_only_a_handler_is_billed(
    build: Build, fake: FakeCluster, limits: Limits, method: str, path: str, bill: int
) -> None:
    assert build(limits).request(method, path).status_code in (200, 307, 308, 404, 405)
    assert counts(fake) == (bill, 1)


@pytest.mark.parametrize("build", MIDDLEWARE)
def test_redirected_order_is_billed_once(build: Build, fake: FakeCluster, limits: Limits) -> None:
    assert "done" in build({**limits, "also": ["two"]}).post("/reports", follow_redirects=True).text
    assert counts(fake) == (1, 2)


@pytest.mark.parametrize("build", [extension, around_flask, around_fastapi])
def test_free_requests_meet_the_rate_limit(build: Build, limits: Limits) -> None:
    web = build({**limits, "also": ["two"]})
    assert [web.options("/reports/").status_code == 429 for _ in range(3)] == [False, False, True]


@pytest.mark.parametrize(("members", "bill"), [({}, 0), ({"options": lambda *_: HttpResponse()}, 1)])
def test_rest_framework_bills_only_its_own_options(
    fake: FakeCluster, limits: Limits, members: dict[str, Any], bill: int
) -> None:
    assert drf(limits, **members).options("/").status_code == 200
    assert counts(fake) == (bill, 1)


@pytest.mark.parametrize(
    ("view", "bill"), [(View.as_view(), 0), (require_POST(lambda _: HttpResponse()), 0), (lambda _: HttpResponse(), 1)]
)
def test_django_bills_options_that_a_view_serves(
    django_site: Any, fake: FakeCluster, limits: Limits, view: object, bill: int
) -> None:
    django_site(quorate.django.middleware(**limits), view=view).options("/")
    assert counts(fake) == (bill, 1)


@pytest.mark.parametrize(
    ("status", "location", "bill"),
    [(301, "/a/", 0), (301, "https://test/a", 0), (302, "/a", 1), (307, "https://cdn/a", 1), (301, "/a?page=2", 1)],
)
def test_unknown_application_redirects_for_free_only_to_the_same_url(
    fake: FakeCluster, limits: Limits, status: int, location: str, bill: int
) -> None:
    def app(_: object, start: Any) -> list[bytes]:
        start(f"{status} Moved", [("Location", location)])
        return []

    over_wsgi(quorate.wsgi.RateLimitMiddleware(app, **limits)).post("/a")
    assert counts(fake) == (bill, 1)


@pytest.mark.parametrize("build", [extension, around_flask, around_fastapi, dependency, throttled])
@pytest.mark.parametrize("is_async", [False, True])
def test_closing_refunds_only_unfinished_requests(build: Build, fake: FakeCluster, is_async: bool) -> None:
    client: Any = (fake.async_client if is_async else fake.client)(timeout=20)
    may_end, started = threading.Semaphore(2), []

    def handler() -> str:
        started.append(True)
        return str(may_end.acquire())

    web = build({"client": client, "policy": "monthly", "key": lambda _: "acme"}, handler)
    assert [web.post("/reports/").status_code for _ in range(2)] == [200, 200]
    with ThreadPoolExecutor() as pool:
        try:
            pool.submit(web.post, "/reports/")
            eventually(lambda: len(started) == 3)
            assert billed(fake) == 3
            asyncio.run(client.close()) if is_async else client.close()
            assert billed(fake) == 2
        finally:
            may_end.release()


@pytest.mark.parametrize("build", [extension, around_flask, throttled])
@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt])
def test_worker_that_exits_bills_nothing(
    build: Build, fake: FakeCluster, client: Client, error: type[BaseException]
) -> None:
    def handler() -> None:
        raise error

    with pytest.raises(error):
        build({"client": client, "policy": "monthly", "key": lambda _: "acme", "also": ["two"]}, handler).post(
            "/reports/"
        )
    assert counts(fake) == (0, 1)


def test_rest_framework_does_not_bill_405(fake: FakeCluster, limits: Limits) -> None:
    assert (drf(limits).post("/").status_code, counts(fake)) == (405, (0, 1))


def ending_with(build: Build, limits: Limits, status: int | None, *, keeps: bool = False) -> int:
    """Sends a request whose handler answers `status` or raises, and returns the status that it gets."""
    decisions: list[Any] = []
    limits["client"].on_decision = lambda outcome: decisions.append(outcome.decision)
    response = {throttled: HttpResponse, extension: flask.Response, around_flask: flask.Response}.get(build)

    def handler() -> Any:
        if keeps:
            decisions[-1].keep_charge()
        if status is None:
            raise LookupError
        return fastapi.Response(status_code=status) if response is None else response(status=status)

    web = drf(limits, post=lambda *_: handler()) if build is throttled else build(limits, handler)
    try:
        return web.post("/reports/").status_code
    except LookupError:
        return 500


EVERY = [extension, around_flask, around_fastapi, dependency, throttled]


@pytest.mark.parametrize("build", EVERY)
@pytest.mark.parametrize(
    ("status", "refund_on", "keeps", "bill"),
    [
        (503, (), False, 0),
        (None, (), False, 0),
        (422, (), False, 1),
        (422, [422], False, 0),
        (503, [422], False, 0),
        (503, (), True, 1),
        (None, [500], True, 1),
    ],
)
def test_failure_is_not_billed_and_counts_against_the_rate(
    build: Build, fake: FakeCluster, limits: Limits, status: int | None, refund_on: Any, keeps: bool, bill: int
) -> None:
    assert ending_with(build, {**limits, "refund_on": refund_on}, status, keeps=keeps) == (status or 500)
    assert counts(fake) == (bill, 1)


@pytest.mark.parametrize("build", EVERY)
@pytest.mark.parametrize(("refund_on", "counted"), [((), 1), ([503], 0)])
def test_limiter_without_a_billed_limit_refunds_only_on_request(
    build: Build, fake: FakeCluster, client: Client, refund_on: Any, counted: int
) -> None:
    limits = {"client": client, "policy": "two", "key": lambda _: "acme", "refund_on": refund_on}
    assert (ending_with(build, limits, 503), counts(fake)) == (503, (0, counted))


@pytest.mark.parametrize("build", EVERY)
def test_replay_counts_against_the_rate(build: Build, fake: FakeCluster, client: Client) -> None:
    limits = billing(client, also=["two"])
    assert ([ending_with(build, limits, 200) for _ in range(3)], counts(fake)) == ([200, 200, 429], (1, 2))


@pytest.mark.parametrize("build", [test_web.wsgi, test_web.asgi, test_web.dependency, drf, flask_hook])
@pytest.mark.parametrize(("later", "status"), [({"cost": 3}, 429), ({"key": lambda _: ""}, 400)])
def test_refusal_of_a_later_limiter_is_not_billed(
    build: Build, fake: FakeCluster, limits: Limits, later: Limits, status: int
) -> None:
    assert build(limits, {"client": limits["client"], "policy": "two", **later}).get("/").status_code == status
    assert counts(fake) == (0, 1)
