"""Limits around an application's own authentication, in the set-ups that the applications of tests/apps do not have."""

import asyncio
import itertools
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import timedelta
from pathlib import Path
from types import ModuleType
from typing import Annotated, Any

import fastapi
import flask
import flask_httpauth
import flask_jwt_extended as jwt
import flask_login
import httpx
import pytest
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse, StreamingHttpResponse
from django.test import override_settings
from django.urls import clear_url_caches, path
from fastapi.testclient import TestClient
from starlette.testclient import WebSocketDenialResponse

import quorate.asgi
import quorate.django
import quorate.fastapi
import quorate.flask
import quorate.wsgi
from quorate import Client, InvalidError, Limit
from quorate.testing import FakeCluster
from test_client import eventually
from test_web import asgi, dependency, drf, over_wsgi, wsgi

ADDRESS = "10.0.0.1"
PREFLIGHT = {"origin": "https://app.example.com", "access-control-request-method": "GET"}
LATE_KEY = "only after the check"
OUTER = {"policy": "two", "if_unchecked": True}


def statuses(web: httpx.Client, count: int, url: str = "/", **headers: str) -> list[int]:
    return [web.get(url, headers=headers).status_code for _ in range(count)]


def per_user(user: object) -> list[Limit | None]:
    return [Limit("monthly", "everyone"), None if user is None else Limit("two", str(user))]


def flask_hook(*limits: dict[str, Any]) -> httpx.Client:
    app = flask.Flask(__name__)
    app.testing = True
    app.get("/")(lambda: "hello")
    for limit in limits:
        quorate.flask.RateLimit(**limit).init_app(app)
    return over_wsgi(app)


def sign_in(get_response: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def middleware(request: Any) -> Any:
        request.user = request.headers.get("user")
        return HttpResponse(status=401) if request.user == "wrong" else get_response(request)

    return middleware


@pytest.fixture(params=["wsgi", "asgi"])
def django_site(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Any]]:
    """Builds a site from middleware, outermost first."""
    site: Any = ModuleType("django_site")
    monkeypatch.setitem(sys.modules, site.__name__, site)

    def build(*middleware: object, view: Callable[..., Any] = lambda _: HttpResponse()) -> httpx.Client:
        site.urlpatterns = [path("", view)]
        clear_url_caches()
        vars(site).update({f"m{at}": one for at, one in enumerate(middleware)})
        with override_settings(MIDDLEWARE=[f"django_site.m{at}" for at in range(len(middleware))]):
            if request.param == "wsgi":
                return over_wsgi(WSGIHandler())
            return TestClient(ASGIHandler(), client=(ADDRESS, 4711))

    with override_settings(ROOT_URLCONF=site):
        yield build


@pytest.mark.parametrize("build", [wsgi, asgi, dependency, drf, flask_hook])
def test_limits_come_from_one_function(build: Any, fake: FakeCluster, client: Client) -> None:
    def web(*limits: object) -> httpx.Client:
        def function(_: fastapi.Request) -> Any:
            return list(limits)

        return build({"client": client, "limits": function})

    assert statuses(web(Limit("monthly", 0, 7), None, Limit("two", "k" * 5000)), 3) == [200, 200, 429]
    assert fake.remaining("monthly", 0) == 4986
    assert statuses(web(), 1) + statuses(web(Limit("two", "")), 1) == [200, 400]
    with pytest.raises(InvalidError, match="must return a list of Limits, but has returned str"):
        web("two").get("/")


@pytest.mark.parametrize(
    "settings", [{}, {"limits": []}, {"limits": list, "policy": "two"}, {"limits": list, "trusted_proxies": ["::1"]}]
)
def test_limits_exclude_the_options_of_a_single_policy(client: Client, settings: dict[str, Any]) -> None:
    with pytest.raises(InvalidError, match="limits"):
        quorate.flask.RateLimit(client, **settings)


def test_fastapi_limits_get_a_user_that_is_looked_up_once(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    lookups = []

    def get_current_user(user: Annotated[str, fastapi.Header()]) -> str:
        lookups.append(user)
        return user

    def limits(user: Annotated[str, fastapi.Depends(get_current_user)]) -> list[Limit | None]:
        return per_user(user)

    app = fastapi.FastAPI(dependencies=[fastapi.Depends(quorate.fastapi.RateLimit(client, limits=limits))])
    app.get("/", dependencies=[fastapi.Depends(get_current_user)])(lambda: "hello")
    assert statuses(TestClient(app), 3, user="ann") == [200, 200, 429]
    assert (lookups, caplog.text) == (["ann"] * 3, "")
    assert [one["name"] for one in app.openapi()["paths"]["/"]["get"]["parameters"]] == ["user"]


def test_flask_check_follows_every_before_request(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    app, shop = flask.Flask(__name__), flask.Blueprint("shop", __name__)
    quorate.flask.RateLimit(client, limits=lambda _: per_user(flask.g.get("user"))).init_app(app)
    shop.before_request(lambda: setattr(flask.g, "user", "ann"))
    shop.get("/")(lambda: "hello")
    app.register_blueprint(shop)
    assert (statuses(over_wsgi(app), 3), caplog.text) == ([200, 200, 429], "")


@pytest.mark.parametrize("is_decorated", [True, False])
def test_flask_view_that_authenticates_in_a_decorator_is_limited_or_warns(
    fake: FakeCluster, client: Client, caplog: pytest.LogCaptureFixture, is_decorated: bool
) -> None:
    app, auth = flask.Flask(__name__), flask_httpauth.HTTPTokenAuth()
    auth.verify_token(lambda token: token == "right" and "ann")
    limit = quorate.flask.RateLimit(client, limits=lambda _: per_user(auth.current_user()))
    limit.init_app(app)
    app.get("/")(auth.login_required(limit(lambda: "hello") if is_decorated else lambda: "hello"))
    app.wsgi_app = quorate.wsgi.RateLimitMiddleware(app.wsgi_app, client, **OUTER)
    assert statuses(over_wsgi(app), 3, authorization="Bearer right") == [200, 200, 429 if is_decorated else 200]
    assert (caplog.text.count(LATE_KEY), fake.remaining("monthly", "everyone")) == (
        not is_decorated,
        4997 + is_decorated,
    )
    assert statuses(over_wsgi(app), 3, authorization="Bearer wrong") == [401, 401, 429]


def test_flask_limits_can_verify_a_jwt(fake: FakeCluster, client: Client, caplog: pytest.LogCaptureFixture) -> None:
    manual: dict[str, Any] = {}
    listings = (Path(__file__).parents[3] / "docs/client/python.md").read_text().split("```python")
    exec(next(one for one in listings if "def jwt_user" in one).partition("```")[0], manual)  # noqa: S102

    app = flask.Flask(__name__)
    app.secret_key = "s" * 32
    jwt.JWTManager(app)
    quorate.flask.RateLimit(client, limits=lambda _: per_user(manual["jwt_user"]())).init_app(app)
    app.get("/", endpoint="items")(jwt.jwt_required()(lambda: "hello"))
    app.get("/refresh", endpoint="refresh")(jwt.jwt_required(refresh=True)(lambda: "hello"))
    app.get("/login")(lambda: "hello")
    app.wsgi_app = quorate.wsgi.RateLimitMiddleware(app.wsgi_app, client, "monthly", if_unchecked=True)
    with app.app_context():
        access, refresh = f"Bearer {jwt.create_access_token('ann')}", f"Bearer {jwt.create_refresh_token('bob')}"
        expired = f"Bearer {jwt.create_access_token('eve', expires_delta=timedelta(hours=-1))}"
    web = over_wsgi(app)
    assert statuses(web, 3, authorization=access) == [200, 200, 429]
    assert statuses(web, 1, authorization=refresh) + statuses(web, 2, "/refresh", authorization=refresh) == [
        422,
        200,
        429,
    ]
    assert statuses(web, 1, "/login", authorization=expired) + statuses(web, 1, authorization=expired) == [200, 401]
    assert statuses(web, 1, authorization="Bearer wrong") + [web.options("/").status_code] == [422, 200]
    # `monthly` is billed, so it has not counted the OPTIONS request.
    assert (fake.remaining("monthly", "everyone"), caplog.text) == (4993, "")


def test_signing_in_is_no_late_key(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    app, user = flask.Flask(__name__), type("User", (flask_login.UserMixin,), {"id": 7})()
    app.secret_key = "secret"
    flask_login.LoginManager(app).user_loader(lambda _: user)
    quorate.flask.RateLimit(client, limits=lambda _: per_user(flask_login.current_user.get_id())).init_app(app)
    app.get("/")(lambda: str(flask_login.login_user(user)))
    assert (statuses(over_wsgi(app), 4), caplog.text) == ([200, 200, 200, 429], "")


@pytest.mark.parametrize("is_testing", [True, False])
def test_flask_refunds_and_releases_a_failed_request(fake: FakeCluster, client: Client, is_testing: bool) -> None:
    app = flask.Flask(__name__)
    app.testing = is_testing
    quorate.flask.RateLimit(client, "monthly", also=["jobs"], refund_on=[500]).init_app(app)
    app.get("/")(lambda: 1 / 0)
    if is_testing:
        with pytest.raises(ZeroDivisionError) as _keeps_the_request:
            over_wsgi(app).get("/")
    else:
        assert statuses(over_wsgi(app), 1) == [500]
    assert (fake.granted("monthly", ADDRESS), fake.remaining("monthly", ADDRESS)) == (1, 5000)
    eventually(lambda: fake.remaining("jobs", ADDRESS) == 1)


def test_drf_response_that_cannot_be_rendered_is_not_billed(
    django_site: Any, fake: FakeCluster, client: Client
) -> None:
    from rest_framework.response import Response
    from rest_framework.views import APIView

    from quorate.drf import throttle

    class View(APIView):
        authentication_classes = ()
        throttle_classes = (throttle(client, "monthly", refund_on=[500]),)

        def get(self, _: object) -> Response:
            return Response(object())

    assert django_site(view=View.as_view()).get("/").status_code == 500
    assert (fake.granted("monthly", ADDRESS), fake.remaining("monthly", ADDRESS)) == (1, 5000)


def test_django_view_is_limited_by_user_and_a_refusal_by_address(
    django_site: Any, fake: FakeCluster, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    inner = quorate.django.middleware(client, limits=lambda request: per_user(request.user))
    web = django_site(quorate.django.middleware(client, **OUTER), inner, sign_in)
    assert web.get("/", headers={"user": "ann"}).headers["x-ratelimit-remaining"] == "1"
    assert (statuses(web, 2, user="ann"), fake.granted("two", ADDRESS)) == ([200, 429], 0)
    assert statuses(web, 1, user="wrong") + statuses(web, 2, "/nowhere") == [401, 404, 429]
    assert [one for one in caplog.records if one.name == "quorate"] == []


@pytest.mark.parametrize("is_throttled", [True, False])
def test_django_leaves_a_view_to_its_throttle_or_warns(
    django_site: Any, fake: FakeCluster, client: Client, caplog: pytest.LogCaptureFixture, is_throttled: bool
) -> None:
    from rest_framework.views import APIView

    from quorate.drf import throttle

    def limits(request: Any) -> list[Limit | None]:
        return per_user(request.user)

    token = type("Token", (), {"authenticate": lambda *_: ("ann", None)})
    view = type("View", (APIView,), {"get": lambda *_: HttpResponse()}).as_view(
        authentication_classes=[token], throttle_classes=[throttle(client, limits=limits)] * is_throttled
    )
    web = django_site(sign_in, quorate.django.middleware(client, limits=limits), view=view)
    assert statuses(web, 3) == [200, 200, 429 if is_throttled else 200]
    assert (caplog.text.count(LATE_KEY), fake.remaining("monthly", "everyone")) == (
        not is_throttled,
        4997 + is_throttled,
    )
    assert (web.options("/", headers=PREFLIGHT).status_code, fake.remaining("monthly", "everyone")) == (
        200,
        4997 + is_throttled,
    )


def test_django_function_does_no_free_work_for_a_preflight(django_site: Any, client: Client) -> None:
    web = django_site(quorate.django.middleware(client, "two"))
    assert [web.options("/", headers=PREFLIGHT).status_code for _ in range(3)] == [200, 200, 429]


@pytest.mark.filterwarnings("ignore:StreamingHttpResponse must consume")
def test_django_holds_a_permit_while_it_streams(django_site: Any, fake: FakeCluster, client: Client) -> None:
    chunks = (str(fake.remaining("jobs", ADDRESS)) for _ in range(1))
    web = django_site(quorate.django.middleware(client, "jobs"), view=lambda _: StreamingHttpResponse(chunks))
    assert web.get("/").text == "0"
    eventually(lambda: fake.remaining("jobs", ADDRESS) == 1)


HEADERS = [("location", "/home"), ("set-cookie", "a=b"), ("access-control-allow-origin", "*")]


def bare_wsgi(client: Client, status: int, is_lazy: bool = False) -> httpx.Client:
    def lazy(_: object, start: Any) -> Iterator[bytes]:
        start(f"{status} Status", HEADERS)
        yield 1 // (status != 500) * b"secret"

    app = lazy if is_lazy else lambda *arguments: list(lazy(*arguments))
    return over_wsgi(quorate.wsgi.RateLimitMiddleware(app, client, **OUTER))


def lazy_wsgi(client: Client, status: int) -> httpx.Client:
    return bare_wsgi(client, status, is_lazy=True)


def bare_asgi(client: Client, status: int) -> httpx.Client:
    async def app(*arguments: Any) -> None:
        await fastapi.Response(1 // (status != 500) * b"secret", status, dict(HEADERS))(*arguments)

    return TestClient(
        quorate.asgi.RateLimitMiddleware(app, client, **OUTER), client=(ADDRESS, 1), follow_redirects=False
    )


bare = pytest.mark.parametrize("build", [bare_wsgi, lazy_wsgi, bare_asgi])


@bare
@pytest.mark.parametrize(
    ("method", "status", "third"),
    [
        ("GET", 200, 429),
        ("GET", 302, 429),
        ("POST", 401, 429),
        ("POST", 302, 302),
        ("POST", 201, 201),
        ("POST", 503, 429),
    ],
)
def test_unchecked_response_is_replaced_unless_work_may_be_done(
    build: Any,
    fake: FakeCluster,
    client: Client,
    caplog: pytest.LogCaptureFixture,
    method: str,
    status: int,
    third: int,
) -> None:
    responses = [build(client, status).request(method, "/") for _ in range(3)]
    assert ([one.status_code for one in responses], fake.granted("two", ADDRESS)) == ([status, status, third], 2)
    assert caplog.text.count("served without a check") == (third < 400)
    last = responses[2]
    assert ["secret" in last.text, "location" in last.headers, "set-cookie" in last.headers] == [third != 429] * 3
    assert last.headers["access-control-allow-origin"] == "*"


@bare
def test_unchecked_exception_is_charged(build: Any, fake: FakeCluster, client: Client) -> None:
    with pytest.raises(ZeroDivisionError):
        build(client, 500).get("/")
    assert fake.granted("two", ADDRESS) == 1


def test_authentication_that_raises_is_limited_like_a_refusal(client: Client) -> None:
    app = fastapi.FastAPI()
    app.get("/")(lambda: 1 / 0)
    app.add_middleware(quorate.asgi.RateLimitMiddleware, client=client, **OUTER)
    assert statuses(TestClient(app, client=(ADDRESS, 1), raise_server_exceptions=False), 3) == [500, 500, 429]


@pytest.mark.parametrize(("status", "third"), [(200, 200), (404, 404), (401, 429)])
def test_exemption_before_authentication_frees_no_refusal(client: Client, status: int, third: int) -> None:
    app = quorate.asgi.RateLimitMiddleware(fastapi.Response(None, status), client, "monthly", skip=lambda _: True)
    web = TestClient(quorate.asgi.RateLimitMiddleware(app, client, **OUTER), client=(ADDRESS, 1))
    assert statuses(web, 3) == [status, status, third]


@bare
@pytest.mark.parametrize(("status", "more", "charged"), [(200, {}, 0), (401, {}, 1), (200, {"cookie": "a=b"}, 1)])
def test_only_a_real_preflight_that_succeeds_is_free(
    build: Any, fake: FakeCluster, client: Client, status: int, more: dict[str, str], charged: int
) -> None:
    build(client, status).options("/", headers=PREFLIGHT | more)
    assert fake.granted("two", ADDRESS) == charged


def test_endless_stream_ends_once_it_is_replaced(fake: FakeCluster, client: Client) -> None:
    async def events() -> AsyncIterator[str]:
        for number in itertools.count():
            yield str(number)

    fake.deny("two")
    web: Any = asgi({"client": client, **OUTER})
    web.app.get("/events")(lambda: fastapi.responses.StreamingResponse(events()))
    assert statuses(web, 1, "/events") == [429]


def test_refused_websocket_handshake_counts_against_the_address(fake: FakeCluster, client: Client) -> None:
    web: Any = asgi({"client": client, **OUTER, "cost": 2})
    with pytest.raises(fastapi.WebSocketDisconnect), web.websocket_connect("/nowhere"):
        pytest.fail("the handshake succeeded")
    with pytest.raises(WebSocketDenialResponse) as denial, web.websocket_connect("/nowhere"):
        pytest.fail("the handshake succeeded")
    assert (denial.value.status_code, fake.granted("two", ADDRESS)) == (429, 2)


@pytest.mark.parametrize("build", [wsgi, asgi])
def test_route_without_a_limiter_warns_once(build: Any, client: Client, caplog: pytest.LogCaptureFixture) -> None:
    web = build({"client": client, "policy": "monthly", "if_unchecked": True})
    assert (statuses(web, 1, "/redoc"), caplog.text) == ([200 if build is asgi else 404], "")
    assert (statuses(web, 3), caplog.text.count("served without a check")) == ([200] * 3, 1)


@pytest.mark.parametrize("is_late", [True, False])
def test_function_in_also_is_called_again_only_if_the_request_has_gained_something(
    client: Client, caplog: pytest.LogCaptureFixture, is_late: bool
) -> None:
    calls = []

    async def also(scope: Any) -> Limit | None:
        calls.append(await asyncio.sleep(0))
        return per_user(scope.get("state", {}).get("user"))[1]

    def signed_in(request: fastapi.Request) -> None:
        if is_late:
            request.state.user = "ann"

    web: Any = asgi({"client": client, "policy": "monthly", "also": [also]})
    web.app.get("/orders", dependencies=[fastapi.Depends(signed_in)])(lambda: "hello")
    assert statuses(web, 3, "/orders") == [200] * 3
    assert (len(calls), caplog.text.count(LATE_KEY)) == (6 if is_late else 3, is_late)


def test_fastapi_warns_of_a_user_that_a_later_dependency_sets(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    def limits(request: fastapi.Request) -> list[Limit | None]:
        return per_user(getattr(request.state, "user", None))[1:]

    def signed_in(request: fastapi.Request) -> None:
        request.state.user = "ann"

    web: Any = dependency({"client": client, "limits": limits})
    web.app.get("/orders", dependencies=[fastapi.Depends(signed_in)])(lambda: "hello")
    assert (statuses(web, 3), caplog.text) == ([200] * 3, "")
    assert (statuses(web, 3, "/orders"), caplog.text.count(LATE_KEY)) == ([200] * 3, 1)


def test_failure_of_a_second_call_is_ignored(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    results = [[Limit("two", "k")]]
    assert (statuses(wsgi({"client": client, "limits": lambda _: results.pop()}), 1), caplog.text) == ([200], "")
