"""A billed limit does not count `OPTIONS` or a redirect without a handler, nor a request that a shutdown cuts short."""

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
from quorate import Client
from quorate.testing import FakeCluster
from test_authenticated import django_site
from test_client import eventually
from test_repeats import billed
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
