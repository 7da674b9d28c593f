"""The limiter with `if_unchecked` covers every route and authentication itself, and holds no response back."""

import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from types import ModuleType
from typing import Annotated, Any

import fastapi
import flask
import flask_cors
import httpx
import pytest
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse
from django.test import override_settings
from django.urls import clear_url_caches, path
from fastapi.middleware.cors import CORSMiddleware
from fastapi.testclient import TestClient
from werkzeug.middleware.proxy_fix import ProxyFix

import quorate.asgi
import quorate.django
import quorate.fastapi
import quorate.flask
import quorate.wsgi
from quorate import Client, InvalidError, Limit
from quorate.testing import FakeCluster
from test_authenticated import ADDRESS, PREFLIGHT, statuses
from test_client import eventually
from test_web import asgi, over_wsgi, wsgi

LIMIT, MARGIN = 30, 8
POLICY = f'policy = [{{ name = "address", algorithm = "sliding_log", limit = {LIMIT}, window = "1h" }}]'
GUARD = {"policy": "address", "if_unchecked": True, "trusted_proxies": []}
ORIGIN = PREFLIGHT["origin"]


@dataclass
class Service:
    """What the frameworks share. `/` has a limit of two for each user, and `/unlisted` has only the guard."""

    client: Client
    # The token of each request that has reached authentication.
    tokens: list[str | None] = field(default_factory=list)
    may_authenticate: threading.Event = field(default_factory=threading.Event)
    names_address: bool = False

    def is_wrong(self, token: str | None) -> bool:
        self.tokens.append(token)
        assert self.may_authenticate.wait(30)
        return token == "wrong"

    def limits(self, request: Any) -> list[Limit | None]:
        user = Limit("two", request.headers.get("token", "nobody"))
        return [user, Limit("address", ADDRESS) if self.names_address else None]


def flask_site(service: Service) -> httpx.Client:
    app = flask.Flask(__name__)
    flask_cors.CORS(app, origins=[ORIGIN])
    app.before_request(lambda: ("", 401) if service.is_wrong(flask.request.headers.get("token")) else None)
    app.get("/", endpoint="listed")(quorate.flask.RateLimit(service.client, limits=service.limits)(lambda: "hello"))
    app.post("/unlisted")(lambda: "hello")
    app.wsgi_app = quorate.wsgi.RateLimitMiddleware(ProxyFix(app.wsgi_app), service.client, **GUARD)
    return over_wsgi(app)


def fastapi_site(service: Service) -> httpx.Client:
    def authenticate(token: Annotated[str | None, fastapi.Header()] = None) -> None:
        if service.is_wrong(token):
            raise fastapi.HTTPException(401)

    def limits(request: fastapi.Request) -> list[Limit | None]:
        return service.limits(request)

    app = fastapi.FastAPI(dependencies=[fastapi.Depends(authenticate)])
    limit = quorate.fastapi.RateLimit(service.client, limits=limits)
    app.get("/", dependencies=[fastapi.Depends(limit)])(lambda: "hello")
    app.post("/unlisted")(lambda: "hello")
    app.add_middleware(quorate.asgi.RateLimitMiddleware, client=service.client, **GUARD)
    app.add_middleware(CORSMiddleware, allow_origins=[ORIGIN])
    return TestClient(app, client=(ADDRESS, 4711))


def django_cors(get_response: Any) -> Any:
    """Leaves a preflight to the view."""

    def middleware(request: Any) -> Any:
        response = get_response(request)
        response["access-control-allow-origin"] = ORIGIN
        return response

    return middleware


def django_site(service: Service, handler: Any = WSGIHandler) -> httpx.Client:
    from rest_framework.views import APIView

    from quorate.drf import throttle

    def authenticate(get_response: Any) -> Any:
        return lambda it: HttpResponse(status=401) if service.is_wrong(it.headers.get("token")) else get_response(it)

    listed = type("View", (APIView,), {"get": lambda *_: HttpResponse()}).as_view(
        authentication_classes=[], throttle_classes=[throttle(service.client, limits=service.limits)]
    )
    site = vars(sys.modules["guarded"])
    site.update(cors=django_cors, guard=quorate.django.middleware(service.client, **GUARD), authenticate=authenticate)
    site["urlpatterns"] = [path("", listed), path("unlisted", lambda _: HttpResponse())]
    clear_url_caches()
    with override_settings(MIDDLEWARE=["guarded.cors", "guarded.guard", "guarded.authenticate"]):
        return over_wsgi(handler()) if handler is WSGIHandler else TestClient(handler(), client=(ADDRESS, 4711))


def django_asgi_site(service: Service) -> httpx.Client:
    return django_site(service, ASGIHandler)


@pytest.fixture
def service(fake: FakeCluster, client: Client) -> Service:
    fake.apply(POLICY)
    assert client.peek("address", ADDRESS)
    service = Service(client)
    service.may_authenticate.set()
    return service


@pytest.fixture(params=[flask_site, fastapi_site, django_site, django_asgi_site])
def web(request: pytest.FixtureRequest, service: Service, monkeypatch: pytest.MonkeyPatch) -> Iterator[httpx.Client]:
    monkeypatch.setitem(sys.modules, "guarded", ModuleType("guarded"))
    with override_settings(ROOT_URLCONF="guarded"):
        yield request.param(service)


def at_once(count: int, send: Callable[[], httpx.Response]) -> Counter[int]:
    with ThreadPoolExecutor(count) as pool:
        return Counter(pool.map(lambda _: send().status_code, range(count)))


def used(service: Service) -> int:
    return service.client.peek("address", ADDRESS, 0).used


def test_concurrent_wrong_tokens_get_exactly_the_limit(web: httpx.Client, service: Service) -> None:
    service.may_authenticate.clear()
    with ThreadPoolExecutor(200) as pool:
        answers = [pool.submit(web.get, "/", headers={"token": "wrong"}) for _ in range(200)]
        try:
            eventually(lambda: sum(one.done() for one in answers) + len(service.tokens) == 200)
        finally:
            service.may_authenticate.set()
    # The reservations leave the units of the requests that were deferred.
    assert Counter(one.result().status_code for one in answers) == {401: LIMIT, 429: 200 - LIMIT}
    eventually(lambda: used(service) == LIMIT)
    assert (statuses(web, 1, token="ann"), len(service.tokens)) == ([429], LIMIT)


def test_flood_of_an_unlisted_route_is_limited(web: httpx.Client, service: Service, caplog: Any) -> None:
    served = [web.post("/unlisted").status_code for _ in range(100)].count(200)
    assert (LIMIT <= served <= LIMIT + MARGIN, len(service.tokens)) == (True, served)
    eventually(lambda: used(service) == served)
    assert [one for one in caplog.records if one.name == "quorate"] == []


@pytest.mark.parametrize("names_address", [False, True])
def test_denied_burst_costs_its_address_nothing(web: httpx.Client, service: Service, names_address: bool) -> None:
    service.names_address = names_address
    assert at_once(100, lambda: web.get("/", headers={"token": "ann"})) == {200: 2, 429: 98}
    assert used(service) == 2
    assert (statuses(web, 1, token="bob"), used(service)) == ([200], 3)


def test_signed_in_request_makes_one_check(web: httpx.Client, service: Service) -> None:
    outcomes: list[quorate.Outcome] = []
    service.client.on_decision = outcomes.append
    assert statuses(web, 1, token="ann") == [200]
    assert [[limit.policy for limit in one.decision.limits] for one in outcomes] == [["two", "address"]]


def test_browser_reads_the_denial_of_an_exhausted_address(web: httpx.Client, service: Service) -> None:
    def preflights() -> set[tuple[int, str]]:
        answers = [web.options("/", headers=PREFLIGHT) for _ in range(2 * LIMIT)]
        return {(one.status_code, one.headers["access-control-allow-origin"]) for one in answers}

    assert (preflights(), used(service)) == ({(200, ORIGIN)}, 0)
    assert service.client.check("address", ADDRESS, LIMIT)
    assert statuses(web, 1, token="ann") == [429]
    service.tokens.clear()
    assert preflights() == {(200, ORIGIN)}
    denied = web.get("/", headers={"origin": ORIGIN, "token": "bob"})
    assert (denied.status_code, denied.headers["access-control-allow-origin"]) == (429, ORIGIN)
    assert (service.tokens, used(service)) == ([], LIMIT)


def test_flask_hooks_add_only_cors_headers_and_see_no_credentials(fake: FakeCluster, service: Service) -> None:
    app, seen = flask.Flask(__name__), []
    flask_cors.CORS(app)
    app.after_request(lambda _: flask.g.started_at)

    @app.after_request
    def hook(response: flask.Response) -> flask.Response:
        seen.append((flask.request.authorization, flask.request.args.get("token")))
        response.set_cookie("a", "b")
        return response

    fake.deny("address")
    web = over_wsgi(quorate.wsgi.RateLimitMiddleware(app, fake.client(timeout=20), **GUARD))
    eventually(lambda: web.get("/").status_code == 429)
    seen.clear()
    denied = web.get("/?token=right", headers={"origin": ORIGIN, "authorization": "Bearer right"})
    assert (denied.status_code, denied.headers["access-control-allow-origin"]) == (429, ORIGIN)
    assert ("set-cookie" in denied.headers, seen) == (False, [(None, None)])


def bare_wsgi(client: Client, status: int, headers: dict[str, str], is_lazy: bool = False, **more: Any) -> httpx.Client:
    def lazy(_: object, start: Any) -> Iterator[bytes]:
        body = 1 // (status != 500) * b"goods"
        start(f"{status} Status", list(headers.items()))
        yield body

    app = lazy if is_lazy else lambda *arguments: list(lazy(*arguments))
    return over_wsgi(quorate.wsgi.RateLimitMiddleware(app, client, **GUARD, **more))


def lazy_wsgi(client: Client, status: int, headers: dict[str, str], **more: Any) -> httpx.Client:
    return bare_wsgi(client, status, headers, is_lazy=True, **more)


def bare_asgi(client: Client, status: int, headers: dict[str, str], **more: Any) -> httpx.Client:
    async def app(*arguments: Any) -> None:
        await fastapi.Response(1 // (status != 500) * b"goods", status, headers)(*arguments)

    return TestClient(quorate.asgi.RateLimitMiddleware(app, client, **GUARD, **more), client=(ADDRESS, 1))


bare = pytest.mark.parametrize("build", [bare_wsgi, lazy_wsgi, bare_asgi])
ALLOWED = {"access-control-allow-origin": "*"}


def used_in_the_end(service: Service) -> int:
    """Waits for a later ticket, which an earlier charge in the background would precede."""
    bare_wsgi(service.client, 200, {}, cost=2).get("/")
    eventually(lambda: used(service) >= 2)
    return used(service) - 2


@bare
def test_response_that_does_not_fit_leaves_as_it_is_and_becomes_a_debt(build: Any, service: Service) -> None:
    assert service.client.check("address", ADDRESS, LIMIT)
    web = build(service.client, 200, {"set-cookie": "a=b"})
    first = web.get("/")
    assert (first.status_code, first.text, first.headers["set-cookie"]) == (200, "goods", "a=b")
    eventually(lambda: used(service) == LIMIT + 1)
    assert statuses(web, 1) == [429]


@bare
def test_exception_is_charged(build: Any, service: Service) -> None:
    with pytest.raises(ZeroDivisionError) as _keeps_the_request:
        build(service.client, 500, {}).get("/")
    eventually(lambda: used(service) == 1)


@bare
@pytest.mark.parametrize(
    ("status", "answer", "more", "charged"),
    [(200, ALLOWED, {}, 0), (200, {}, {}, 1), (401, ALLOWED, {}, 1), (200, ALLOWED, {"cookie": "a=b"}, 1)],
)
def test_only_a_real_preflight_that_succeeds_is_free(
    build: Any, service: Service, status: int, answer: Any, more: Any, charged: int
) -> None:
    build(service.client, status, answer).options("/", headers=PREFLIGHT | more)
    assert used_in_the_end(service) == charged


@bare
@pytest.mark.parametrize(("status", "charged"), [(200, 0), (401, 1)])
def test_status_in_refund_on_is_free(build: Any, service: Service, status: int, charged: int) -> None:
    build(service.client, status, {}, refund_on=[200]).get("/")
    assert used_in_the_end(service) == charged


@pytest.mark.parametrize("build", [wsgi, asgi])
@pytest.mark.parametrize(
    ("guard", "inner", "charged"),
    [({}, {"skip": lambda _: True}, 1), ({}, {"key": lambda _: None}, 1), ({"skip": lambda _: True}, {}, 0)],
)
def test_only_the_guards_own_skip_exempts(build: Any, service: Service, guard: Any, inner: Any, charged: int) -> None:
    client = service.client
    build({"client": client, **GUARD, **guard}, {"client": client, "policy": "two", **inner}).get("/")
    assert used_in_the_end(service) == charged


def test_refused_websocket_handshake_counts(service: Service) -> None:
    web: Any = asgi({"client": service.client, **GUARD})
    with pytest.raises(fastapi.WebSocketDisconnect), web.websocket_connect("/nowhere"):
        pytest.fail("the handshake succeeded")
    eventually(lambda: used(service) == 1)


def test_guard_takes_no_request_id(client: Client) -> None:
    with pytest.raises(InvalidError, match="if_unchecked takes no request_id"):
        wsgi({"client": client, **GUARD, "request_id": lambda _: "r"})
