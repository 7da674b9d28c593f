"""A rejection loses the rules for caches that the application adds to every response."""

from typing import Any

import flask
import httpx
import pytest
from django.http import HttpResponse

import quorate.django
import quorate.flask
from quorate import Client
from test_authenticated import django_site
from test_web import asgi, dependency, drf, over_wsgi

__all__ = ["django_site"]

CACHED = {"cache-control": "public", "cdn-cache-control": "max-age=600", "surrogate-control": "max-age=600"}


def cached(response: Any) -> Any:
    for name, value in CACHED.items():
        response.headers[name] = value
    return response


def assert_only_grants_are_cached(web: httpx.Client) -> None:
    responses = [web.get("/") for _ in range(3)]
    seen = [(one.status_code, {name: one.headers[name] for name in CACHED if name in one.headers}) for one in responses]
    assert seen == [(200, CACHED), (200, CACHED), (429, {"cache-control": "no-store"})]


def test_flask(client: Client) -> None:
    app = flask.Flask(__name__)
    app.get("/")(lambda: "hello")
    app.after_request(cached)
    quorate.flask.RateLimit(client, "two", trusted_proxies=[]).init_app(app)
    assert_only_grants_are_cached(over_wsgi(app))


@pytest.mark.parametrize("build", [asgi, dependency])
def test_fastapi(client: Client, build: Any) -> None:
    async def layer(request: object, call_next: Any) -> Any:
        return cached(await call_next(request))

    web = build({"client": client, "policy": "two"})
    web.app.middleware("http")(layer)
    assert_only_grants_are_cached(web)


def test_django(client: Client, django_site: Any) -> None:
    def layer(get_response: Any) -> Any:
        return lambda request: cached(get_response(request))

    assert_only_grants_are_cached(django_site(layer, quorate.django.middleware(client, "two", trusted_proxies=[])))


def test_rest_framework(client: Client) -> None:
    members = {"default_response_headers": property(lambda _: dict(CACHED)), "get": lambda *_: HttpResponse()}
    assert_only_grants_are_cached(drf({"client": client, "policy": "two"}, **members))
