"""A limiter by address is told its proxies, and no server's setting lets a caller choose its key."""

import asyncio
from functools import partial
from typing import Any

import pytest
from django.test import override_settings
from uvicorn.middleware.proxy_headers import ProxyHeadersMiddleware
from werkzeug.middleware.proxy_fix import ProxyFix

import quorate.asgi
import quorate.django
import quorate.fastapi
import quorate.flask
import quorate.wsgi
from quorate import Client, InvalidError
from quorate.testing import FakeCluster
from test_web import over_wsgi

UNLISTED, LOST = "not a trusted proxy", "--no-proxy-headers"
OURS = ["10.0.0.0/8"]


def throttle(*arguments: Any, **options: Any) -> object:
    import quorate.drf

    return quorate.drf.throttle(*arguments, **options)


@pytest.mark.parametrize(
    "make",
    [
        partial(quorate.asgi.RateLimitMiddleware, print),
        partial(quorate.wsgi.RateLimitMiddleware, print),
        quorate.fastapi.RateLimit,
        quorate.flask.RateLimit,
        quorate.django.middleware,
        throttle,
        partial(throttle, key=str),
    ],
)
def test_limiter_by_address_does_not_start_without_its_proxies(client: Client, make: Any) -> None:
    with pytest.raises(InvalidError, match="needs trusted_proxies"):
        make(client, "two")
    for everyone in "0.0.0.0/0", "::/0":
        with pytest.raises(InvalidError, match=everyone):
            make(client, "two", trusted_proxies=[everyone])
    assert make(client, "two", trusted_proxies=[])


def test_throttle_needs_no_proxies_with_a_required_key_or_the_frameworks_none(client: Client) -> None:
    assert throttle(client, "two", key=str, require_key=True)
    with override_settings(REST_FRAMEWORK={"NUM_PROXIES": 0}):
        assert throttle(client, "two")
    with override_settings(REST_FRAMEWORK={"NUM_PROXIES": 1}), pytest.raises(InvalidError, match="trusted_proxies"):
        throttle(client, "two")


@pytest.mark.parametrize("module", [quorate.asgi, quorate.wsgi, quorate.flask, quorate.django])
def test_address_function_needs_its_proxies(module: Any) -> None:
    with pytest.raises(TypeError, match="trusted_proxies"):
        module.client_address()


def phrases(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [next((it for it in (UNLISTED, LOST) if it in message), message) for message in caplog.messages]


@pytest.mark.parametrize(
    ("allowed", "trusted", "forwarded", "result", "logged"),
    [
        ("*", OURS, "192.0.2.1, 203.0.113.5", "203.0.113.5", []),
        ("*", OURS, "localhost, 203.0.113.5, 10.0.0.9", "203.0.113.5", []),
        ("*", OURS, "192.0.2.1:80, 203.0.113.5", 500, [LOST]),
        ("*", OURS, "192.0.2.1:080, 203.0.113.5", 500, [LOST]),
        ("*", [], "203.0.113.5", 500, [LOST]),
        ("*", [], "203.0.113.5:80", 500, [LOST]),
        ("10.0.0.2", OURS, "192.0.2.1, 203.0.113.5:80", "203.0.113.5", []),
        ("10.0.0.2", OURS, "192.0.2.1, 2001:db8::1, 10.0.0.9", "2001:db8::/64", []),
        ("127.0.0.1", OURS, "192.0.2.1, 203.0.113.5", "203.0.113.5", []),
        ("127.0.0.1", ["172.16.0.0/12"], "203.0.113.5", "10.0.0.2", [UNLISTED]),
        # A direct caller pretends that the server has taken it from the header.
        ("127.0.0.1", ["172.16.0.0/12"], "10.0.0.2:4711, 192.0.2.1", 500, [LOST]),
    ],
)
def test_uvicorn_does_not_decide_the_key(
    client: Client, caplog: Any, allowed: str, trusted: list[str], forwarded: str, result: object, logged: list[str]
) -> None:
    results = []

    async def app(scope: Any, *_: object) -> None:
        results.append(scope["quorate.decision"].limits[0].key)

    async def send(message: Any) -> None:
        results.extend([message["status"]] if "status" in message else [])

    limited: Any = quorate.asgi.RateLimitMiddleware(app, client, "two", trusted_proxies=trusted)
    scope: Any = {"type": "http", "client": ("10.0.0.2", 4711), "headers": [(b"x-forwarded-for", forwarded.encode())]}
    asyncio.run(ProxyHeadersMiddleware(limited, allowed)(scope, asyncio.Event().wait, send))
    assert (results, phrases(caplog)) == ([result], logged)


@pytest.mark.parametrize("hops", [1, 2])
@pytest.mark.parametrize(
    ("trusted", "peer", "key", "logged"),
    [
        (OURS, "10.0.0.2", "203.0.113.5", []),
        (OURS, "1.2.3.4", "1.2.3.4", []),
        ([], "1.2.3.4", "1.2.3.4", []),
        ([], "10.0.0.2", "10.0.0.2", [UNLISTED]),
    ],
)
def test_proxy_fix_does_not_decide_the_key(
    caplog: pytest.LogCaptureFixture, hops: int, trusted: list[str], peer: str, key: str, logged: list[str]
) -> None:
    address = quorate.wsgi.client_address(trusted)
    app: Any = ProxyFix(lambda environ, _: address(environ), x_for=hops)
    assert app({"REMOTE_ADDR": peer, "HTTP_X_FORWARDED_FOR": "192.0.2.1, 203.0.113.5"}, None) == key
    assert phrases(caplog) == logged


def test_caller_cannot_pass_for_a_proxy_by_naming_itself(fake: FakeCluster, client: Client) -> None:
    web = over_wsgi(quorate.wsgi.RateLimitMiddleware(pytest.fail, client, "two", trusted_proxies=["172.16.0.0/12"]))
    assert web.get("/", headers={"x-forwarded-for": "10.0.0.1, 192.0.2.1"}).status_code == 500
    assert fake.granted("two", "192.0.2.1") == 0
