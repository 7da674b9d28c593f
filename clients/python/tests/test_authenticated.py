"""Limits around an application's own authentication, in the set-ups that the applications of tests/apps do not have."""

import asyncio
import sys
from collections.abc import Callable, Iterator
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

import quorate.asgi
import quorate.django
import quorate.fastapi
import quorate.flask
import quorate.wsgi
from quorate import Client, InvalidError, Limit
from quorate.testing import FakeCluster
from test_client import eventually
from test_web import asgi, dependency, direct, drf, over_wsgi, wsgi

ADDRESS = "10.0.0.1"
PREFLIGHT = {"origin": "https://app.example.com", "access-control-request-method": "GET"}
LATE_KEY = "only after the check"
OUTER = {"policy": "two", "if_unchecked": True, "trusted_proxies": []}


def statuses(web: httpx.Client, count: int, url: str = "/", **headers: str) -> list[int]:
    return [web.get(url, headers=headers).status_code for _ in range(count)]


def per_user(user: object) -> list[Limit | None]:
    return [Limit("monthly", "everyone"), None if user is None else Limit("two", str(user))]


def flask_hook(*limits: dict[str, Any]) -> httpx.Client:
    app = flask.Flask(__name__)
    app.testing = True
    app.get("/")(lambda: "hello")
    for limit in limits:
        quorate.flask.RateLimit(**direct(limit)).init_app(app)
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
    assert statuses(over_wsgi(app), 3, authorization="Bearer right") == [200, 200, 429 if is_decorated else 200]
    assert (caplog.text.count(LATE_KEY), fake.remaining("monthly", "everyone")) == (
        not is_decorated,
        4997 + is_decorated,
    )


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
    quorate.flask.RateLimit(client, "monthly", also=["jobs"], trusted_proxies=[]).init_app(app)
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
        throttle_classes = (throttle(client, "monthly", trusted_proxies=[]),)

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
    assert statuses(web, 1, user="wrong") + statuses(web, 1, "/nowhere") == [401, 429]
    assert (fake.granted("two", "ann"), fake.granted("two", ADDRESS)) == (1, 2)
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
    view = type("Orders", (APIView,), {"__module__": "shop", "get": lambda *_: HttpResponse()}).as_view(
        authentication_classes=[token], throttle_classes=[throttle(client, limits=limits)] * is_throttled
    )
    web = django_site(sign_in, quorate.django.middleware(client, limits=limits), view=view)
    assert statuses(web, 3) == [200, 200, 429 if is_throttled else 200]
    assert (caplog.text.count(LATE_KEY), fake.remaining("monthly", "everyone")) == (
        not is_throttled,
        4997 + is_throttled,
    )
    assert ("a request for shop.Orders that" in caplog.text) is not is_throttled
    assert (web.options("/", headers=PREFLIGHT).status_code, fake.remaining("monthly", "everyone")) == (
        200,
        4997 + is_throttled,
    )


def test_django_function_does_no_free_work_for_a_preflight(django_site: Any, client: Client) -> None:
    web = django_site(quorate.django.middleware(client, "two", trusted_proxies=[]))
    assert [web.options("/", headers=PREFLIGHT).status_code for _ in range(3)] == [200, 200, 429]


@pytest.mark.filterwarnings("ignore:StreamingHttpResponse must consume")
def test_django_holds_a_permit_while_it_streams(django_site: Any, fake: FakeCluster, client: Client) -> None:
    chunks = (str(fake.remaining("jobs", ADDRESS)) for _ in range(1))
    web = django_site(
        quorate.django.middleware(client, "jobs", trusted_proxies=[]), view=lambda _: StreamingHttpResponse(chunks)
    )
    assert web.get("/").text == "0"
    eventually(lambda: fake.remaining("jobs", ADDRESS) == 1)


@pytest.mark.filterwarnings("ignore:StreamingHttpResponse must consume")
def test_drf_holds_a_permit_while_it_streams(django_site: Any, fake: FakeCluster, client: Client) -> None:
    from rest_framework.views import APIView

    from quorate.drf import throttle

    chunks = (str(client.permit("jobs", ADDRESS, wait=0.2).allowed) for _ in range(1))
    view = type("View", (APIView,), {"get": lambda *_: StreamingHttpResponse(chunks)}).as_view(
        authentication_classes=[], throttle_classes=[throttle(client, "jobs", trusted_proxies=[])]
    )
    assert django_site(view=view).get("/").text == "False"
    eventually(lambda: fake.remaining("jobs", ADDRESS) == 1)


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
