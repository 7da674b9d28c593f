"""Different orders never share a grant, whatever IDs a customer chooses. Each handler still gets its whole body."""

import hashlib
import re
from collections.abc import Callable
from typing import Annotated, Any, TypeAlias

import fastapi
import flask
import httpx
import pytest
from django.core.handlers.wsgi import WSGIRequest
from django.http import HttpResponse
from fastapi.testclient import TestClient

import quorate.asgi
import quorate.django
import quorate.fastapi
import quorate.flask
import quorate.wsgi
from quorate import Client, InvalidError, Order
from quorate._orders import MAX_BODY_BYTES
from quorate.testing import FakeCluster
from test_authenticated import django_site
from test_repeats import billed, billing
from test_web import Limits, drf, over_wsgi

__all__ = ["django_site"]

# Builds a site that answers with the digest of the body, or of the form's `file`. Before the limiter, it may "parse" the
# body, or "consume" it as a stream.
Site: TypeAlias = Callable[..., httpx.Client]
METHODS = ["POST", "PUT"]


def digest(body: bytes) -> str:
    return hashlib.sha256(body).hexdigest()


def flask_app(early: str) -> flask.Flask:
    app, request = flask.Flask(__name__), flask.request

    @app.before_request
    def read_early() -> None:
        _ = request.form if early == "parse" else early == "consume" and request.stream.read()

    @app.route("/<_>", methods=METHODS)
    def view(_: str) -> str:
        return digest(request.files["file"].read() if "multipart" in request.mimetype else request.get_data())

    return app


def fastapi_app(early: str, *limiters: Any) -> fastapi.FastAPI:
    async def read_early(request: fastapi.Request) -> None:
        _ = await request.form() if early == "parse" else early == "consume" and [it async for it in request.stream()]

    app = fastapi.FastAPI(dependencies=[fastapi.Depends(one) for one in (read_early, *limiters)])

    @app.api_route("/{_}", methods=METHODS, response_class=fastapi.responses.PlainTextResponse)
    async def view(request: fastapi.Request) -> str:
        is_form = "multipart" in request.headers.get("content-type", "")
        return digest(await ((await request.form())["file"].read() if is_form else request.body()))

    return app


def wsgi(limits: Limits) -> httpx.Client:
    return over_wsgi(quorate.wsgi.RateLimitMiddleware(flask_app(""), **limits))


def asgi(limits: Limits) -> httpx.Client:
    return TestClient(quorate.asgi.RateLimitMiddleware(fastapi_app(""), **limits))


def extension(limits: Limits, early: str = "") -> httpx.Client:
    app = flask_app(early)
    quorate.flask.RateLimit(**limits).init_app(app)
    return over_wsgi(app)


def dependency(limits: Limits, early: str = "") -> httpx.Client:
    return TestClient(fastapi_app(early, quorate.fastapi.RateLimit(**limits)))


def django_view(request: Any) -> HttpResponse:
    return HttpResponse(digest(request.FILES["file"].read() if "multipart" in request.content_type else request.body))


def middleware(limits: Limits, early: str = "") -> httpx.Client:
    limiter = quorate.django.middleware(**limits)(django_view)

    def app(environ: dict[str, Any], start: Any) -> list[bytes]:
        request = WSGIRequest(environ)
        _ = request.POST if early == "parse" else early == "consume" and request.read()
        response = limiter.process_view(request, django_view) or django_view(request)
        start(f"{limiter.process_response(request, response).status_code} Status", [])
        return [response.content]

    return over_wsgi(app)


def throttled(limits: Limits, early: str = "") -> httpx.Client:
    def authenticate(_: object, request: Any) -> None:
        _ = request.data if early == "parse" else early == "consume" and request.stream.read()

    def view(_: object, request: Any) -> HttpResponse:
        return django_view(request)

    return drf(limits, perform_authentication=authenticate, post=view, put=view)


FRAMEWORKS = [extension, dependency, middleware, throttled]
every_site = pytest.mark.parametrize("site", [wsgi, asgi, *FRAMEWORKS])


def upload(web: httpx.Client, content: bytes, name: str = "a.txt", *topics: str) -> None:
    """Each call has a new boundary."""
    response = web.post("/a", data={"topic": [*topics, "last"]}, files={"file": (name, content)})
    assert (response.status_code, response.text) == (200, digest(content))


@every_site
def test_id_is_bound_to_the_method_the_target_and_the_body(site: Site, fake: FakeCluster, client: Client) -> None:
    web = site(billing(client))
    orders = [("POST", "/a", b"1"), ("PUT", "/a", b"1"), ("POST", "/b", b"1"), ("POST", "/a?b", b"1")]
    orders += [("POST", "/a%3Fb", b"1"), ("POST", "/a", b"2"), ("POST", "/a", b"")]
    for method, url, body in orders * 2:
        assert web.request(method, url, content=body).text == digest(body)
    assert billed(fake) == len(orders)


@pytest.mark.parametrize(
    ("site", "early"), [(wsgi, []), (asgi, []), *((one, [early]) for one in FRAMEWORKS for early in ("", "parse"))]
)
def test_form_is_bound_with_its_files(site: Site, early: list[str], fake: FakeCluster, client: Client) -> None:
    web = site(billing(client), *early)
    for order in [(b"cat",), (b"dog",), (b"cat", "b.txt"), (b"cat", "a.txt", "first")] * 2:
        upload(web, *order)
    assert billed(fake) == 4


@pytest.mark.parametrize("site", FRAMEWORKS)
def test_framework_parses_a_form_that_is_too_large_to_buffer(site: Site, fake: FakeCluster, client: Client) -> None:
    web = site(billing(client))
    for end in b"a", b"b", b"a":
        upload(web, bytes(MAX_BODY_BYTES) + end)
    assert billed(fake) == 2


@every_site
def test_body_beyond_the_buffer_gets_413_unless_it_has_a_digest_or_no_id(
    site: Site, fake: FakeCluster, client: Client, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate._orders.MAX_BODY_BYTES", 4)
    ids = iter(["r", "r", None, Order(None, ""), Order("r", "one"), Order("r", "one"), Order("r", b"two")])
    web = site(billing(client, request_id=lambda _: next(ids)))
    assert (web.post("/a", content=b"12345").status_code, billed(fake), "quorate.Order" in caplog.text) == (
        413,
        0,
        True,
    )
    assert web.post("/a", content=b"1234").text == digest(b"1234")
    assert ([web.post("/a", content=b"12345").text for _ in range(5)], billed(fake)) == ([digest(b"12345")] * 5, 5)


@pytest.mark.parametrize("site", [asgi, dependency])
def test_body_without_a_length_is_bounded_too(site: Site, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate._orders.MAX_BODY_BYTES", 4)
    web = site(billing(client))
    assert [web.post("/a", content=iter([b"123", end])).status_code for end in (b"4", b"45")] == [200, 413]


@pytest.mark.parametrize("site", FRAMEWORKS)
def test_consumed_body_is_refused_uncharged(
    site: Site, fake: FakeCluster, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    response = site(billing(client, also=["two"]), "consume").post("/a", json={"topic": "sales"})
    assert (response.status_code, "quorate.Order" in caplog.text) == (500, True)
    assert (fake.granted("monthly", "acme"), fake.granted("two", "acme")) == (0, 0)


@pytest.mark.parametrize("site", [wsgi, extension, middleware, throttled])
def test_body_that_breaks_off_is_refused_uncharged(site: Site, fake: FakeCluster, client: Client) -> None:
    response = site(billing(client)).post("/a", content=b"half", headers={"content-length": "8"})
    assert (response.status_code, fake.granted("monthly", "acme")) == (400, 0)


@pytest.mark.parametrize("is_json", [True, False])
@pytest.mark.parametrize("parses", [True, False])
def test_order_passes_the_csrf_check_of_a_session(
    django_site: Any, fake: FakeCluster, client: Client, is_json: bool, parses: bool
) -> None:
    from rest_framework.authentication import SessionAuthentication
    from rest_framework.views import APIView

    from quorate.drf import throttle

    class Session(SessionAuthentication):
        def authenticate(self, request: Any) -> tuple[str, None]:
            # Up to version 3.16, the CSRF check parses any body.
            _ = parses and request.data
            self.enforce_csrf(request)
            return "acme", None

    view = type("View", (APIView,), {"post": lambda _, request: HttpResponse(request.data["topic"])}).as_view(
        authentication_classes=[Session], throttle_classes=[throttle(**billing(client), require_key=True)]
    )
    web, token = django_site(view=view), "a" * 32
    for topic in "a", "b", "a":
        body = {"json" if is_json else "data": {"topic": topic}}
        assert web.post("/", headers={"x-csrftoken": token, "cookie": f"csrftoken={token}"}, **body).text == topic
    assert billed(fake) == 2


def test_fastapi_route_that_declares_a_file_reads_its_id(fake: FakeCluster, client: Client) -> None:
    app, bill = fastapi.FastAPI(), quorate.fastapi.RateLimit(**billing(client))

    @app.post("/")
    async def view(file: fastapi.UploadFile, decision: Annotated[Any, fastapi.Depends(bill)]) -> Any:
        return await file.read(), decision.replayed, decision.request_id

    first, other, repeat = (TestClient(app).post("/", files={"file": one}).json() for one in (b"cat", b"dog", b"cat"))
    assert (first[:2], other[:2], repeat) == (["cat", False], ["dog", False], ["cat", True, first[2]])
    assert (re.fullmatch("order:[0-9a-f]{64}", first[2]) is not None, other[2] != first[2]) == (True, True)


def test_mounts_of_one_application_have_their_own_orders(fake: FakeCluster, client: Client) -> None:
    app = quorate.wsgi.RateLimitMiddleware(flask_app(""), **billing(client))
    for prefix in "/a", "/b":
        over_wsgi(lambda environ, start, prefix=prefix: app(environ | {"SCRIPT_NAME": prefix}, start)).post("/x")
        TestClient(asgi(billing(client)).app, root_path=prefix).post("/y")
    assert billed(fake) == 4


def test_no_supplied_id_names_another_order(fake: FakeCluster, client: Client) -> None:
    def app(environ: dict[str, Any], start: Any) -> list[bytes]:
        ids.append(environ["quorate.decision"].request_id)
        start("200 OK", [])
        return []

    ids = ["\ud800", "\\ud800", "\ufffd", "\xed\xa0\x80"]
    web = over_wsgi(quorate.wsgi.RateLimitMiddleware(app, **billing(client, request_id=lambda _: ids.pop(0))))
    assert ([web.get("/").status_code for _ in range(12)], billed(fake)) == ([200] * 12, 12)


@pytest.mark.parametrize("supplied", [True, ("r", "digest"), Order("r", None)])
def test_id_of_another_type_fails(client: Client, supplied: object) -> None:
    with pytest.raises(InvalidError, match="Order"):
        wsgi(billing(client, request_id=lambda _: supplied)).post("/a")
