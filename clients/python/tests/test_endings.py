"""The endings of a request that only one integration or protocol has."""

import asyncio
import contextlib
import io
import sys
from collections.abc import Iterator
from typing import Any
from wsgiref.util import FileWrapper

import fastapi
import flask
import pytest
from fastapi.exceptions import RequestValidationError
from fastapi.testclient import TestClient
from starlette.background import BackgroundTask

import quorate.asgi
import quorate.fastapi
import quorate.flask
import quorate.wsgi
from quorate import Client
from quorate.testing import FakeCluster
from test_client import eventually
from test_repeats import billed, billing, with_digest
from test_web import Build, Limits, asgi, dependency, drf, over_wsgi, wsgi

START = {"type": "http.response.start", "status": 200}
EVERY = [wsgi, asgi, dependency, drf]


def limited(build: Build, limits: Limits) -> Any:
    """Returns a FastAPI application with the middleware or the dependency."""
    return build(limits).app


async def ignore(_: object) -> None:
    pass


@pytest.mark.parametrize("build", EVERY)
def test_replay_that_fails_does_not_keep_the_order_billed(build: Build, fake: FakeCluster, client: Client) -> None:
    """The handler refunds only if its decision is no replay, and there is no `refund_on`."""
    repeat = build(billing(fake.client(timeout=20)), {"client": client, "policy": "two", "cost": 3})
    seen = []

    def first(environ: dict[str, Any], start: Any) -> list[bytes]:
        seen.append((repeat.get("/").status_code, billed(fake)))
        client.refund(environ["quorate.decision"])
        start("500 Failed", [])
        return []

    assert over_wsgi(quorate.wsgi.RateLimitMiddleware(first, **billing(client))).get("/").status_code == 500
    assert (seen, billed(fake)) == ([(429, 1)], 0)


@pytest.mark.parametrize("build", EVERY)
@pytest.mark.parametrize(("first_cost", "bill"), [(1, 1), (3, 0)])
def test_replay_that_fails_leaves_a_served_request_billed(
    build: Build, fake: FakeCluster, client: Client, first_cost: int, bill: int
) -> None:
    costs = iter([first_cost, 3, 3])
    web = build(billing(client), {"client": client, "policy": "two", "cost": lambda _: next(costs)})
    assert ([web.get("/").status_code for _ in range(3)][1:], billed(fake)) == ([429, 429], bill)


@pytest.mark.parametrize("build", EVERY)
@pytest.mark.parametrize("refund_on", [[], [429]])
def test_id_with_other_content_gets_422(build: Build, client: Client, refund_on: list[int]) -> None:
    costs = iter([9, 2])
    limits = billing(client, cost=lambda _: next(costs), refund_on=refund_on)
    web = build(limits, {"client": client, "policy": "two", "cost": 3})
    assert [web.get("/").status_code for _ in range(2)] == [429, 422]


@pytest.mark.parametrize("build", [asgi, dependency])
@pytest.mark.parametrize(
    ("path", "status", "bill"),
    [
        ("/background", 200, 1),
        ("/background-of-nothing", 204, 1),
        ("/handled/200", 200, 1),
        ("/handled/409", 409, 1),
        ("/handled/422", 422, 0),
        ("/handled/text", 422, 0),
        ("/returned", 500, 0),
        ("/crash", 400, 0),
    ],
)
def test_fastapi_bills_by_the_response(
    build: Build, fake: FakeCluster, client: Client, path: str, status: int, bill: int
) -> None:
    app = limited(build, billing(client, refund_on=[422, 500]))
    app.add_exception_handler(KeyError, lambda _, error: fastapi.Response(status_code=error.args[0]))
    app.add_exception_handler(Exception, lambda *_: fastapi.Response(status_code=400))
    app.get("/returned")(lambda: fastapi.Response(status_code=500))
    app.get("/crash")(lambda: 1 / 0)

    @app.get("/background")
    @app.get("/background-of-nothing", status_code=204)
    def background(tasks: fastapi.BackgroundTasks) -> None:
        tasks.add_task(lambda: 1 / 0)

    @app.get("/handled/{status}")
    def handled(status: int) -> None:
        raise KeyError(status)

    # Only the dependency sees the exception behind a handled error.
    due = 0 if build is dependency and path == "/handled/409" else bill
    assert (TestClient(app, raise_server_exceptions=False).get(path).status_code, billed(fake)) == (status, due)


def test_dependency_refunds_a_failed_validation_whatever_error_its_handler_sends(
    fake: FakeCluster, client: Client
) -> None:
    app = limited(dependency, billing(client, refund_on=[422]))
    app.add_exception_handler(RequestValidationError, lambda *_: fastapi.Response(status_code=400))

    @app.get("/pages/{number}")
    def page(number: int) -> None: ...

    assert (TestClient(app).get("/pages/text").status_code, billed(fake)) == (400, 0)


@pytest.mark.parametrize(("status", "bill"), [(404, 1), (410, 1), (409, 0)])
def test_replay_that_finds_nothing_is_billed_if_refund_on_says_so(
    fake: FakeCluster, client: Client, status: int, bill: int
) -> None:
    def handler(environ: dict[str, Any], start: Any) -> list[bytes]:
        is_replay = environ["quorate.decision"].replayed
        assert is_replay or web.get("/").status_code == status
        start(f"{status if is_replay else 500} Failed", [])
        return []

    web = over_wsgi(quorate.wsgi.RateLimitMiddleware(handler, **billing(client, refund_on=[500])))
    assert (web.get("/").status_code, billed(fake)) == (500, bill)


@pytest.mark.parametrize("build", [asgi, dependency])
def test_timeout_that_lets_the_route_go_on_counts_as_500(build: Build, fake: FakeCluster, client: Client) -> None:
    app = limited(build, billing(client, refund_on=[500]))
    started, timed_out = asyncio.Event(), asyncio.Event()

    @app.get("/slow")
    async def slow() -> str:
        started.set()
        await timed_out.wait()
        return "too late"

    async def let_route_end() -> None:
        timed_out.set()

    @app.middleware("http")
    async def time_out(request: fastapi.Request, call_next: Any) -> fastapi.Response:
        waiting = asyncio.create_task(call_next(request))
        await started.wait()
        waiting.cancel()
        return fastapi.Response(status_code=504, background=BackgroundTask(let_route_end))

    assert (TestClient(app).get("/slow").status_code, billed(fake)) == (504, 0)


def test_dependency_that_is_made_after_the_start_refunds_exceptions(fake: FakeCluster, client: Client) -> None:
    app = fastapi.FastAPI(dependencies=[fastapi.Depends(quorate.fastapi.RateLimit(**billing(client, refund_on=[500])))])
    app.get("/")(lambda: 1 / 0)
    app.middleware_stack = stack = app.build_middleware_stack()
    stack.app = stack.app.app
    assert TestClient(app, raise_server_exceptions=False).get("/").status_code == 500
    assert (fake.granted("monthly", "acme"), billed(fake)) == (1, 0)


@pytest.mark.parametrize("build", [asgi, dependency])
@pytest.mark.parametrize(
    ("ending", "refund_on", "bill"),
    [
        ("refused", 403, 0),
        ("refused", 500, 1),
        ("raised", 403, 0),
        ("raised", 500, 1),
        ("failed", 500, 0),
        ("accepted", 500, 1),
    ],
)
def test_websocket_is_billed_by_its_handshake(
    build: Build, fake: FakeCluster, client: Client, ending: str, refund_on: int, bill: int
) -> None:
    app = limited(build, billing(client, refund_on=[refund_on]))

    @app.websocket("/")
    async def talk(socket: fastapi.WebSocket) -> None:
        if ending == "refused":
            return await socket.close()
        if ending == "raised":
            raise fastapi.WebSocketException(1008)
        if ending == "accepted":
            await socket.accept()
        raise LookupError

    with pytest.raises((LookupError, fastapi.WebSocketDisconnect)), TestClient(app).websocket_connect("/") as socket:
        socket.receive_text()
    assert (fake.granted("monthly", "acme"), billed(fake)) == (1, bill)


@pytest.mark.parametrize("has_left", [False, True])
def test_canceled_handler_is_billed_only_after_a_hang_up(fake: FakeCluster, client: Client, has_left: bool) -> None:
    async def run() -> None:
        messages: asyncio.Queue[Any] = asyncio.Queue()

        async def handler(*_: object) -> None:
            if has_left:
                messages.put_nowait({"type": "http.disconnect"})
            request.cancel()
            await asyncio.Event().wait()

        app: Any = quorate.asgi.RateLimitMiddleware(handler, **billing(client, request_id=with_digest, refund_on=[500]))
        request = asyncio.create_task(app({"type": "http"}, messages.get, None))
        await asyncio.wait([request])
        assert (request.cancelled(), len(asyncio.all_tasks())) == (True, 1)

    asyncio.run(run())
    assert billed(fake) == has_left


@pytest.mark.parametrize("turns", range(5))
def test_cancellation_during_the_refunds_loses_none(fake: FakeCluster, client: Client, turns: int) -> None:
    async def run() -> None:
        failed = asyncio.Event()

        async def handler(_: object, __: object, send: Any) -> None:
            failed.set()
            await send({**START, "status": 422})

        app: Any = quorate.asgi.RateLimitMiddleware(handler, client, "two", key=lambda _: "acme", refund_on=[422])
        app = quorate.asgi.RateLimitMiddleware(app, **billing(client, request_id=with_digest, refund_on=[422, 500]))
        request = asyncio.create_task(app({"type": "http"}, asyncio.Event().wait, ignore))
        await failed.wait()
        for _ in range(turns):
            await asyncio.sleep(0)
        request.cancel()
        await asyncio.wait([request])

    asyncio.run(run())
    eventually(lambda: fake.remaining("two", "acme") == 2)
    eventually(lambda: billed(fake) == 0)


def test_cancellation_just_before_the_handler_is_refunded(fake: FakeCluster, client: Client) -> None:
    async def run() -> None:
        async def receive() -> None:
            request.cancel()
            await asyncio.Event().wait()

        app: Any = quorate.asgi.RateLimitMiddleware(pytest.fail, **billing(client, request_id=with_digest))
        request = asyncio.create_task(app({"type": "http"}, receive, None))
        await asyncio.wait([request])

    asyncio.run(run())
    assert (fake.granted("monthly", "acme"), billed(fake)) == (1, 0)


@pytest.mark.parametrize(("size", "read_early"), [(1, 16), (40_000, 2)])
def test_looking_for_a_disconnect_keeps_little_of_a_body(client: Client, size: int, read_early: int) -> None:
    sent = [{"type": "http.request", "body": bytes([at]) * size, "more_body": True} for at in range(50)]
    unread, seen = sent.copy(), []

    async def receive() -> Any:
        return unread.pop(0)

    async def handler(_: object, receive: Any, __: object) -> None:
        seen.extend([len(sent) - len(unread), [await receive() for _ in sent]])

    asyncio.run(
        quorate.asgi.RateLimitMiddleware(handler, **billing(client, request_id=with_digest))(
            {"type": "http"}, receive, ignore
        )
    )
    assert seen == [read_early, sent]


@pytest.mark.parametrize(("method", "bill"), [("GET", 0), ("HEAD", 1)])
def test_headers_are_the_whole_response_to_head(fake: FakeCluster, client: Client, method: str, bill: int) -> None:
    async def handler(_: object, __: object, send: Any) -> None:
        await send(START)
        raise LookupError

    app: Any = quorate.asgi.RateLimitMiddleware(handler, **billing(client, request_id=with_digest, refund_on=[500]))
    with pytest.raises(LookupError):
        asyncio.run(app({"type": "http", "method": method}, asyncio.Event().wait, ignore))
    assert billed(fake) == bill


def writes_and_fails(start: Any) -> Any:
    start("200 OK", [])(b"goods")
    raise LookupError


def writes_nothing_and_fails(start: Any) -> Any:
    start("200 OK", [])(b"")
    raise LookupError


def replaces(first: str, second: str, *early: bytes) -> Any:
    def handler(start: Any) -> Iterator[bytes]:
        start(first, [])
        yield from early
        start(second, [], sys.exc_info())
        yield b"page"

    return handler


@pytest.mark.parametrize(
    ("handler", "bill"),
    [
        (writes_and_fails, 1),
        (writes_nothing_and_fails, 0),
        (replaces("200 OK", "500 Failed"), 0),
        (replaces("200 OK", "500 Failed", b""), 0),
        (replaces("200 OK", "500 Failed", b"goods"), 1),
        (replaces("500 Failed", "200 OK"), 1),
        (lambda _: sys.exit(1), 0),
    ],
)
def test_wsgi_status_is_final_at_the_first_chunk(fake: FakeCluster, client: Client, handler: Any, bill: int) -> None:
    app = quorate.wsgi.RateLimitMiddleware(lambda _, start: handler(start), **billing(client, refund_on=[500]))
    with contextlib.suppress(LookupError, SystemExit):
        list(app({}, lambda *_: len))
    assert (fake.granted("monthly", "acme"), billed(fake)) == (1, bill)


def test_wsgi_body_keeps_its_file_its_length_and_its_close(fake: FakeCluster, client: Client) -> None:
    class Pages(dict[bytes, int]):
        close = dict.clear

    def serve(body: Any) -> Any:
        app = quorate.wsgi.RateLimitMiddleware(
            lambda _, start: start("200 OK", []) and body, **billing(client, refund_on=[500])
        )
        return app({"wsgi.file_wrapper": FileWrapper}, lambda *_: len)

    file, pages = FileWrapper(io.BytesIO(b"goods")), Pages({b"goods": 1})
    unread = serve(pages)
    assert len(unread) == 1
    unread.close()
    assert (pages, billed(fake), serve(file)) == ({}, 1, file)


@pytest.mark.parametrize(("own", "final", "bill"), [(200, 500, 0), (500, 200, 1)])
def test_flask_bills_by_the_status_after_all_hooks(
    fake: FakeCluster, client: Client, own: int, final: int, bill: int
) -> None:
    app = flask.Flask(__name__)
    quorate.flask.RateLimit(**billing(client, refund_on=[500])).init_app(app)
    app.get("/")(lambda: ("goods", own))
    app.after_request(lambda _: flask.Response(status=final))
    assert (over_wsgi(app).get("/").status_code, billed(fake)) == (final, bill)


def test_flask_refunds_a_response_whose_headers_the_server_refuses(fake: FakeCluster, client: Client) -> None:
    app = flask.Flask(__name__)
    quorate.flask.RateLimit(**billing(client, refund_on=[500])).init_app(app)
    app.get("/")(lambda: "goods")
    with pytest.raises(ZeroDivisionError):
        over_wsgi(lambda environ, _: app(environ, lambda *_: 1 / 0)).get("/")
    assert billed(fake) == 0


def test_status_of_flasks_error_page_counts_too(fake: FakeCluster, client: Client) -> None:
    app = flask.Flask(__name__)
    quorate.flask.RateLimit(**billing(client, refund_on=[503])).init_app(app)
    app.get("/")(lambda: 1 / 0)
    app.errorhandler(500)(lambda _: ("later", 503))
    assert (over_wsgi(app).get("/").status_code, billed(fake)) == (503, 0)


def test_refund_that_fails_warns_and_lets_the_response_pass(
    fake: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    client = fake.client()

    def handler(_: object, start: Any) -> list[bytes]:
        fake.set_unavailable()
        start("500 Failed", [])
        return [b"sorry"]

    app = quorate.wsgi.RateLimitMiddleware(handler, **billing(client, refund_on=[500]))
    assert over_wsgi(app).get("/").text == "sorry"
    assert "may stay charged with 1 under monthly for the key acme" in caplog.text
