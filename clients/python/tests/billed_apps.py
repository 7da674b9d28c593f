"""Applications whose requests end in every way, behind each integration, for real servers.

A path is /INTEGRATION/ENDING. The header `customer` is the key. The keys CUSTOMER:started and CUSTOMER:done count
the handlers that have started and the requests that are over.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import django
import fastapi
import flask
from django.conf import settings
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse, StreamingHttpResponse
from django.urls import path
from django.utils.decorators import async_only_middleware
from fastapi.responses import Response, StreamingResponse
from werkzeug.wsgi import ClosingIterator

import quorate.asgi
import quorate.django
import quorate.fastapi
import quorate.flask
import quorate.wsgi

settings.configure(ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, REST_FRAMEWORK={"UNAUTHENTICATED_USER": None})
django.setup()
client = quorate.Client(os.environ["ENDPOINTS"], timeout=20)


def header(request: Any, name: str) -> Any:
    if not isinstance(request, dict):
        return request.headers.get(name)
    return fastapi.Request(request).headers.get(name) if "type" in request else request.get(f"HTTP_{name.upper()}")


def count(request: Any, event: str) -> None:
    client.check("monthly", f"{header(request, 'customer')}:{event}")


LIMITS: dict[str, Any] = {
    "client": client,
    "policy": "monthly",
    "key": lambda request: header(request, "customer"),
    "also": [lambda request: header(request, "paced") and quorate.Limit("paced", header(request, "customer"))],
    "request_id": lambda request: header(request, "order"),
    "refund_on": [422],
}


def has_left(request: Any) -> bool:
    return bool(client.peek("monthly", f"{header(request, 'customer')}:left", 0).used)


def chunks(ending: str) -> Iterator[bytes]:
    yield from {"stream-fails-at-once": [], "stream-fails-after-nothing": [b""]}.get(ending, [b"goods"])
    if ending != "stream":
        raise LookupError("the model is down")


async def async_chunks(ending: str) -> AsyncIterator[bytes]:
    for chunk in chunks(ending):
        yield chunk


def work(request: Any, ending: str, read: Callable[[], bytes]) -> tuple[int, bytes | Iterator[bytes]]:
    count(request, "started")
    if ending == "echo":
        return 200, read()
    if ending.startswith("stream"):
        return 200, chunks(ending)
    if ending == "times-out":
        import gevent

        with gevent.Timeout(0):
            gevent.sleep(60)
    if ending == "worker-times-out":
        time.sleep(60)
    while ending.endswith("after-hang-up") and not has_left(request):
        time.sleep(0.01)
    if ending.startswith("raises"):
        raise LookupError("the model is down")
    return int(ending[:3]), b"goods"


async def async_work(request: Any, ending: str, body: bytes) -> tuple[int, Any]:
    if ending in ("times-out", "times-out-inside", "waits"):
        count(request, "started")
        await asyncio.sleep(60)
    status, content = await asyncio.to_thread(work, request, ending, lambda: body)
    return status, content if isinstance(content, bytes) else async_chunks(ending)


def plain_wsgi(environ: dict[str, Any], start: Any) -> Any:
    length = int(environ.get("CONTENT_LENGTH") or 0)
    status, content = work(environ, environ["PATH_INFO"].split("/")[2], lambda: environ["wsgi.input"].read(length))
    start(f"{status} Status", [])
    return [content] if isinstance(content, bytes) else content


flask_app = flask.Flask(__name__)
quorate.flask.RateLimit(**LIMITS).init_app(flask_app)


@flask_app.post("/flask/<ending>")
def flask_view(ending: str) -> flask.Response:
    status, content = work(flask.request, ending, flask.request.get_data)
    return flask.Response(content, status)


def django_response(status: int, content: Any) -> Any:
    return (HttpResponse if isinstance(content, bytes) else StreamingHttpResponse)(content, status=status)


def django_view(request: Any, ending: str) -> Any:
    return django_response(*work(request, ending, request.read))


async def async_django_view(request: Any, ending: str) -> Any:
    return django_response(*await async_work(request, ending, request.read()))


def drf_view() -> Any:
    from rest_framework.views import APIView

    from quorate.drf import throttle

    class View(APIView):
        authentication_classes = ()
        throttle_classes = (throttle(**LIMITS, require_key=True),)

        def post(self, request: Any, ending: str) -> Any:
            return django_view(request, ending)

    return View.as_view()


urlpatterns = [
    path("django/<ending>", django_view),
    path("django-async/<ending>", async_django_view),
    path("drf/<ending>", drf_view()),
]
DjangoLimits = quorate.django.middleware(**LIMITS)


async def until_timeout(request: Any, work: Any, event: str = "started") -> bool:
    """Runs `work`, and cancels it once the request has reached `event`. Returns whether it was canceled."""
    task, key = asyncio.ensure_future(work), f"{header(request, 'customer')}:{event}".removesuffix(":charged")
    while not (task.done() or client.peek("monthly", key, 0).used):
        await asyncio.sleep(0.01)
    task.cancel()
    await asyncio.wait([task])
    return task.cancelled()


@async_only_middleware
def django_timeout(get_response: Any) -> Any:
    async def middleware(request: Any) -> Any:
        if not request.path.endswith("times-out-inside"):
            return await get_response(request)
        await until_timeout(request, get_response(request), "charged" if header(request, "paced") else "started")
        return HttpResponse(status=504)

    return middleware


def django_site(handler: Any, *middleware: str) -> Any:
    settings.MIDDLEWARE = [f"{__name__}.{name}" for name in middleware]
    return handler()


def fastapi_site(*dependencies: Any, has_middleware: bool = False, has_layer: bool = False) -> fastapi.FastAPI:
    app = fastapi.FastAPI(dependencies=dependencies)

    @app.post("/{_}/{ending}")
    async def view(request: fastapi.Request, ending: str) -> Response:
        if ending == "uploads":
            count(request, "started")
        status, content = await async_work(request, ending, await request.body())
        return (Response if isinstance(content, bytes) else StreamingResponse)(content, status)

    if has_middleware:
        app.add_middleware(quorate.asgi.RateLimitMiddleware, **LIMITS)
    if has_layer:
        app.middleware("http")(lambda request, call_next: call_next(request))
    return app


WSGI = {
    "wsgi": quorate.wsgi.RateLimitMiddleware(plain_wsgi, **LIMITS),
    "flask": flask_app,
    "django": django_site(WSGIHandler, "DjangoLimits"),
    "drf": django_site(WSGIHandler),
}
ASGI = {
    "asgi": quorate.asgi.RateLimitMiddleware(fastapi_site(), **LIMITS),
    "asgi-around-layer": quorate.asgi.RateLimitMiddleware(fastapi_site(has_layer=True), **LIMITS),
    "asgi-in-layer": fastapi_site(has_middleware=True, has_layer=True),
    "dependency": fastapi_site(fastapi.Depends(quorate.fastapi.RateLimit(**LIMITS))),
    "dependency-in-layer": fastapi_site(fastapi.Depends(quorate.fastapi.RateLimit(**LIMITS)), has_layer=True),
    "django-async": django_site(ASGIHandler, "django_timeout", "DjangoLimits"),
    "drf": django_site(ASGIHandler),
}


def wsgi(environ: dict[str, Any], start: Any) -> Any:
    try:
        body = WSGI[environ["PATH_INFO"].split("/")[1]](environ, start)
    except BaseException:
        count(environ, "done")
        raise
    return ClosingIterator(body, lambda: count(environ, "done"))


async def asgi(scope: dict[str, Any], receive: Any, send: Any) -> None:
    request = ASGI[scope["path"].split("/")[1]](scope, receive, send)
    try:
        if not scope["path"].endswith("/times-out"):
            await request
        elif await until_timeout(scope, request):
            await Response(status_code=504)(scope, receive, send)
    finally:
        count(scope, "done")


async def asgi_with_lifespan(scope: dict[str, Any], receive: Any, send: Any) -> None:
    await ASGI[os.environ["SITE"]](scope, receive, send)
