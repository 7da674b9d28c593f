"""Set-ups that stray from the recipes: each request is charged once, and a mistake is loud."""

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import fastapi
import flask
import flask_httpauth
import flask_restful
import pytest
from django.contrib.sessions.middleware import SessionMiddleware
from django.http import HttpResponse
from django.test import override_settings
from django.views import View
from fastapi.requests import HTTPConnection
from fastapi.testclient import TestClient
from flask.views import MethodView
from starlette.testclient import WebSocketDenialResponse

import quorate.asgi
import quorate.django
import quorate.fastapi
import quorate.flask
import quorate.wsgi
from quorate import Client, InvalidError, Limit
from quorate.testing import FakeCluster
from test_authenticated import ADDRESS, LATE_KEY, OUTER, PREFLIGHT, django_site, per_user, sign_in, statuses
from test_client import eventually
from test_web import asgi, dependency, drf, over_wsgi, wsgi

__all__ = ["django_site"]

Log = pytest.LogCaptureFixture


def by_address(_: HTTPConnection) -> list[Limit]:
    return [Limit("two", ADDRESS)]


@pytest.mark.parametrize("build", [wsgi, asgi])
def test_limits_that_return_none_fail_and_leave_the_outer_limit_on(
    build: Any, fake: FakeCluster, client: Client
) -> None:
    web = build({"client": client, **OUTER}, {"client": client, "limits": lambda _: None})
    with pytest.raises(InvalidError, match="has returned NoneType"):
        web.get("/")
    eventually(lambda: fake.granted("two", ADDRESS) == 1)


def preflights(web: Any, url: str = "/") -> list[int]:
    return [web.options(url, headers=PREFLIGHT).status_code for _ in range(3)]


def test_preflight_is_charged_if_a_view_runs(client: Client, django_site: Any) -> None:
    def limit() -> dict[str, Any]:
        client.reset("two", ADDRESS)
        return {"client": client, "limits": by_address}

    free, charged, own = [200] * 3, [200, 200, 429], {"options": lambda *_: HttpResponse()}
    app = flask.Flask(__name__)
    app.get("/", endpoint="automatic")(lambda: "hello")
    app.route("/own", methods=["OPTIONS"])(lambda: "work")
    quorate.flask.RateLimit(**limit()).init_app(app)
    assert (preflights(over_wsgi(app)), preflights(over_wsgi(app), "/own")) == (free, charged)
    web: Any = dependency(limit())
    web.app.options("/")(lambda: "work")
    assert preflights(web) == charged
    for members, expected in [({}, free), (own, charged)]:
        assert preflights(drf(limit(), **members)) == expected
        view = type("Page", (View,), members).as_view()
        assert preflights(django_site(quorate.django.middleware(**limit()), view=view)) == expected


@pytest.mark.parametrize("is_limited", [True, False])
def test_websocket_is_limited_once(client: Client, is_limited: bool) -> None:
    async def chat(socket: fastapi.WebSocket) -> None:
        await socket.accept()
        await socket.close()

    bearer = fastapi.security.OAuth2PasswordBearer("token", auto_error=False)

    def limits(request: HTTPConnection, _: Annotated[str | None, fastapi.Depends(bearer)]) -> list[Limit]:
        return [Limit("two", quorate.asgi.client_address([])(request))]

    web: Any = asgi({"client": client, **OUTER})
    limit = fastapi.Depends(quorate.fastapi.RateLimit(client, limits=limits))
    web.app.websocket("/chat", dependencies=[limit] * is_limited)(chat)
    for _ in range(2):
        with web.websocket_connect("/chat") as socket:
            assert socket.receive()["type"] == "websocket.close"
    with pytest.raises(WebSocketDenialResponse), web.websocket_connect("/chat"):
        pytest.fail("the handshake succeeded")


@pytest.mark.parametrize("has_function", [False, True])
def test_dependency_with_scopes_checks_once(client: Client, has_function: bool) -> None:
    rule: dict[str, Any] = {"limits": by_address} if has_function else {"policy": "two", "trusted_proxies": []}
    limit = quorate.fastapi.RateLimit(client, **rule)

    def route(decision: Annotated[Any, fastapi.Security(limit, scopes=["read"])]) -> int:
        return decision.remaining

    app = fastapi.FastAPI(dependencies=[fastapi.Depends(limit)])
    app.get("/")(route)
    assert [TestClient(app).get("/").json() for _ in range(2)] == [1, 0]


def test_django_view_that_calls_a_throttled_view_pays_each_limit_once(
    django_site: Any, fake: FakeCluster, client: Client, caplog: Log
) -> None:
    from rest_framework.views import APIView

    from quorate.drf import throttle

    def limits(request: Any) -> list[Limit | None]:
        return per_user(request.user)

    token = type("Token", (), {"authenticate": lambda *_: ("ann", None)})
    inner = type("View", (APIView,), {"get": lambda *_: HttpResponse()}).as_view(
        authentication_classes=[token], throttle_classes=[throttle(client, limits=limits)]
    )
    web = django_site(sign_in, quorate.django.middleware(client, limits=limits), view=lambda request: inner(request))
    assert statuses(web, 3) == [200, 200, 429]
    assert (fake.remaining("monthly", "everyone"), caplog.text.count(LATE_KEY)) == (4998, 0)


def test_django_denies_head_without_a_body(django_site: Any, fake: FakeCluster, client: Client) -> None:
    fake.deny("two")
    limits = [quorate.django.middleware(client, "two", if_unchecked=one, trusted_proxies=[]) for one in (True, False)]
    for web in [*map(django_site, limits), drf({"client": client, "policy": "two"})]:
        eventually(lambda web=web: web.get("/").status_code == 429)
        head, length = web.head("/"), len(web.get("/").content)
        assert (head.status_code, head.content, head.headers["content-length"]) == (429, b"", str(length))


@pytest.mark.parametrize("url", ["/method", "/listed", "/by-method"])
@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_flask_check_moves_to_the_method_of_a_class(client: Client, caplog: Log, url: str, method: str) -> None:
    app, auth = flask.Flask(__name__), flask_httpauth.HTTPTokenAuth()
    auth.verify_token(lambda _: "ann")
    limit = quorate.flask.RateLimit(client, limits=lambda _: per_user(auth.current_user()))
    limit.init_app(app)
    page = type("Page", (MethodView,), {"get": auth.login_required(limit(lambda _: "hello"))})
    app.add_url_rule("/method", view_func=page.as_view("page"))
    api, both = flask_restful.Api(app), [limit, auth.login_required]
    for name, listed in [("listed", both), ("by-method", {method.lower(): both})]:
        members = {"get": lambda _: "hello", "method_decorators": listed}
        api.add_resource(type(name, (flask_restful.Resource,), members), f"/{name}")
    responses = [over_wsgi(app).request(method, url, headers={"authorization": "Bearer t"}) for _ in range(3)]
    assert ([one.status_code for one in responses], caplog.text) == ([200, 200, 429], "")


def test_flask_decorator_checks_wherever_it_stands(fake: FakeCluster, client: Client, caplog: Log) -> None:
    app = flask.Flask(__name__)
    limit = quorate.flask.RateLimit(client, "two", key=lambda request: request.path)
    second = quorate.flask.RateLimit(client, "monthly", key=lambda request: request.path)
    app.get("/below", endpoint="below")(limit(lambda: "hello"))
    limit(app.get("/above", endpoint="above")(lambda: "hello"))
    limit(second(flask_httpauth.HTTPTokenAuth().login_required(app.get("/far-above")(lambda: "hello"))))
    for path in "/below", "/above", "/far-above":
        assert statuses(over_wsgi(app), 3, path) == [200, 200, 429]
    assert (fake.granted("monthly", "/far-above"), caplog.text) == (2, "")


def test_old_fastapi_is_refused(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fastapi, "__version__", "0.120.4")
    with pytest.raises(quorate.UnsupportedError, match="needs FastAPI 0.121 or newer, not 0.120.4"):
        quorate.fastapi.RateLimit(client, "two")


def test_flask_exempts_static_files_and_refuses_a_blueprint(client: Client, caplog: Log, tmp_path: Path) -> None:
    (tmp_path / "a.css").touch()
    app = flask.Flask(__name__, "/static", tmp_path)
    shop: Any = flask.Blueprint("shop", __name__, tmp_path, "/shop")
    app.register_blueprint(shop)
    limit = quorate.flask.RateLimit(client, "two", trusted_proxies=[])
    limit.init_app(app)
    assert statuses(over_wsgi(app), 3, "/static/a.css") + statuses(over_wsgi(app), 3, "/shop/a.css") == [200] * 6
    assert caplog.text == ""
    with pytest.raises(InvalidError, match="not a Blueprint"):
        limit.init_app(shop)


def test_late_key_shows_although_each_flask_view_changes_the_session(client: Client, caplog: Log) -> None:
    app, visits = flask.Flask(__name__), itertools.count()
    app.secret_key = "secret"
    quorate.flask.RateLimit(client, limits=lambda _: per_user(flask.g.get("user"))).init_app(app)

    @app.get("/")
    def view() -> str:
        flask.g.user, flask.session["visits"] = "ann", next(visits)
        return "hello"

    web = over_wsgi(app)
    assert [(web.get("/").status_code, caplog.text.count(LATE_KEY)) for _ in range(2)] == [(200, 0), (200, 1)]


@pytest.fixture
def sessions() -> Iterator[None]:
    with override_settings(SESSION_ENGINE="django.contrib.sessions.backends.cache"):
        yield


@pytest.mark.usefixtures("sessions")
@pytest.mark.parametrize("signs_in", [True, False])
def test_django_tells_a_late_key_from_signing_in(django_site: Any, client: Client, caplog: Log, signs_in: bool) -> None:
    def view(request: Any) -> HttpResponse:
        request.user = request.session["seen"] = "ann"
        if signs_in:
            request.session.cycle_key()
        return HttpResponse()

    limit = quorate.django.middleware(client, limits=lambda request: per_user(request.user))
    web = django_site(SessionMiddleware, sign_in, limit, view=view)
    assert (statuses(web, 3), caplog.text.count(LATE_KEY)) == ([200] * 3, not signs_in)
