"""A FastAPI dependency that limits single routes or routers."""

import inspect
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Container, MutableMapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Annotated, Any

import fastapi
from fastapi import Depends, HTTPException, Request, Response, WebSocketException
from fastapi.concurrency import run_in_threadpool
from fastapi.exceptions import RequestValidationError
from fastapi.requests import HTTPConnection
from starlette.exceptions import HTTPException as StarletteException
from starlette.exceptions import WebSocketException as StarletteWebSocketException
from starlette.requests import ClientDisconnect

from ._addresses import asgi_origin
from ._bill import FAILED, Bill
from ._clients import AsyncClient, Client
from ._errors import UnsupportedError
from ._exchange import EXCHANGE, HANDSHAKE_STATUSES
from ._hooks import watch_starlette
from ._late_keys import REVIEWS, review
from ._limiter import (
    TRY_AGAIN_LATER,
    Admitted,
    AsyncAlso,
    Callback,
    Limiter,
    Limits,
    Rejected,
    can_respond,
    combined,
    unless_left,
)
from ._native import Decision
from ._orders import Body, Supplied, cut_off, declared_length, is_large_form, parsed, require_space, unseen
from ._run import finish_steps
from ._types import Key, Seconds

__all__ = ["RateLimit"]

# Older versions do not show a dependency when its route ends, so a request that has timed out would stay billed.
_OLDEST_VERSION = (0, 121)
# The name under which the scope has the value of the dependency `limits`, until the limiter takes it.
_LIMITS = "quorate.limits"
# The name under which it lists each `RateLimit` that has admitted the request, with its verdict.
_VERDICTS = "quorate.verdicts"


def _require_version() -> None:
    if tuple(map(int, re.findall(r"\d+", fastapi.__version__)[:2])) < _OLDEST_VERSION:
        oldest = ".".join(map(str, _OLDEST_VERSION))
        raise UnsupportedError(
            f"RateLimit needs FastAPI {oldest} or newer, not {fastapi.__version__}; upgrade FastAPI, or use "
            "quorate.asgi.RateLimitMiddleware",
            "unsupported",
        )


class _Rejection(HTTPException):
    """Has the right status and headers even if its own handler does not run."""

    def __init__(self, rejected: Rejected) -> None:
        super().__init__(rejected.status, json.loads(rejected.body)["detail"])
        self.headers = combined([one for one in rejected.headers if one[0] != "content-type"])
        self.response = Response(rejected.body, rejected.status, combined(rejected.headers))


async def _respond(_: HTTPConnection, rejection: _Rejection) -> Response:
    return rejection.response


def _rejection(scope: MutableMapping[str, Any], rejected: Rejected) -> Exception:
    if not can_respond(scope):
        return WebSocketException(TRY_AGAIN_LATER)
    # Starlette keeps its handlers in the scope. Adding one there saves every application a line of set-up.
    by_class, _ = scope.get("starlette.exception_handlers", ({}, {}))
    by_class.setdefault(_Rejection, _respond)
    if exchange := scope.get(EXCHANGE):
        exchange.is_rejected = True
    # FastAPI drops the headers of earlier dependencies if a later one raises.
    for _, outer in reversed(scope.get(_VERDICTS, ())):
        rejected = rejected._replace(headers=outer.all_headers(rejected.status, rejected.headers))
    return _Rejection(rejected)


def _follow_route(scope: MutableMapping[str, Any], bill: Bill) -> None:
    """Marks the bill as running until the route's function has ended, which is when FastAPI closes this stack."""
    if scope["type"] == "http" and (stack := scope.get("fastapi_function_astack")) is not None:
        bill.is_running = True
        stack.callback(setattr, bill, "is_running", False)


async def _report(scope: MutableMapping[str, Any], bill: Bill, error: BaseException) -> None:
    """Reports an exception of the route. If there is an exchange, that ends the bill when it sees the response."""
    status = error.status_code if isinstance(error, StarletteException) else FAILED
    status = 422 if isinstance(error, RequestValidationError) else status
    status = HANDSHAKE_STATUSES["websocket.close"] if isinstance(error, StarletteWebSocketException) else status
    if exchange := scope.get(EXCHANGE):
        bill.raised = status
        if not isinstance(error, Exception):
            await exchange.fail([bill], error)
    # A WebSocket that was served also ends with an exception.
    elif scope["type"] == "http":
        # The application had started before this limiter was made, so assume FastAPI's own handlers.
        await finish_steps(bill.fail(error) if status == FAILED else bill.respond(status))


@asynccontextmanager
async def _ending(scope: MutableMapping[str, Any], verdict: Admitted | None) -> AsyncIterator[None]:
    """Ends the bill and the permit of a request with its route, and then looks for limits that were left out."""
    bill = None if verdict is None else verdict.bill
    if bill is not None:
        _follow_route(scope, bill)
    try:
        yield
    except BaseException as error:
        if bill is not None:
            await _report(scope, bill, error)
        raise
    finally:
        if verdict is not None:
            verdict.permit.discard()
        if bill is not None and EXCHANGE not in scope:
            bill.keep()
    if REVIEWS in scope:
        await finish_steps(review(scope, scope.get("endpoint")))


async def _read_body(request: HTTPConnection) -> Body:
    """FastAPI has already read the body if the route declares one. Starlette keeps it in these attributes."""
    if not isinstance(request, Request):
        return b""
    if hasattr(request, "_body"):
        return await request.body()
    if request._stream_consumed and request._form is None:
        raise unseen()
    body = bytearray()
    try:
        if request._stream_consumed or is_large_form(request.scope):
            return await run_in_threadpool(parsed, (await request.form()).multi_items())
        require_space(declared_length(request.scope))
        async for chunk in request.stream():
            body += chunk
            require_space(len(body))
    except ClientDisconnect:
        raise cut_off() from None
    if len(body) < declared_length(request.scope):
        raise unseen()
    request._body = bytes(body)
    return request._body


def _signature(limits: Callable[..., object]) -> inspect.Signature:
    """Returns a signature for `RateLimit.__call__` by which FastAPI solves `limits` and its dependencies first."""

    def call(request: HTTPConnection, response: Response, limits: Annotated[Any, Depends(limits)]) -> None: ...

    return inspect.signature(call)


def _without_limits(request: HTTPConnection, response: Response) -> None: ...


def _solved(limits: Callable[..., Any]) -> Callback[Request, Limits]:
    """Returns a function that takes the value of `limits`. A second call repeats `limits` if that needs only the request."""
    annotations = [str(one.annotation) for one in inspect.signature(limits).parameters.values()]
    can_repeat = len(annotations) == 1 and annotations[0].rstrip("'>").endswith(("Request", "HTTPConnection"))

    def take(request: Request) -> Any:
        if _LIMITS in request.scope:
            return request.scope.pop(_LIMITS)
        if not can_repeat:
            return ()
        return limits(request) if inspect.iscoroutinefunction(limits) else run_in_threadpool(limits, request)

    return take


class RateLimit:
    """Checks a limit before the route runs, and answers denials with 429. Its value is the decision, or None if exempt.

        @app.get("/search", dependencies=[Depends(RateLimit(limiter, "per-address"))])

    The arguments are those of `quorate.asgi.RateLimitMiddleware`, with functions of the `Request`, or of the
    `WebSocket` in a handshake. FastAPI adds no headers to a `Response` that the route builds itself. `refund_on`
    applies to the response that the application sends, if you create the `RateLimit` before the application starts.

    The function `limits` is itself a dependency, so it runs after the authentication that it depends on. For the
    request, give it an `HTTPConnection`, which FastAPI also passes in a WebSocket's handshake.

        def limits(user: Annotated[User, Depends(get_current_user)]):
            return [Limit("per-user", user.id), Limit("global", "everyone")]
    """

    def __init__(
        self,
        client: AsyncClient | Client,
        policy: str | Callback[Request, str | None] = "",
        *,
        limits: Callable[..., Limits | Awaitable[Limits]] | None = None,
        skip: Callback[Request, bool] | None = None,
        key: Callback[Request, Key | None] | None = None,
        cost: int | Callback[Request, int] = 1,
        also: Sequence[AsyncAlso[Request]] = (),
        request_id: Callback[Request, Supplied] | None = None,
        refund_on: Container[int] = (),
        timeout: Seconds | None = None,
        trusted_proxies: Sequence[str] | None = None,
        headers: Sequence[str] = ("x-ratelimit",),
    ) -> None:
        _require_version()
        self._limiter: Limiter[Any] = Limiter(
            client,
            asgi_origin,
            policy,
            limits=_solved(limits) if callable(limits) else limits,
            skip=skip,
            key=key,
            cost=cost,
            also=also,
            request_id=request_id,
            refund_on=refund_on,
            timeout=timeout,
            trusted_proxies=trusted_proxies,
            headers=headers,
        )
        watch_starlette()
        self._has_limits = limits is not None
        self.__signature__ = inspect.signature(_without_limits) if limits is None else _signature(limits)

    async def __call__(self, request: HTTPConnection, response: Response, limits: object = None) -> Decision | None:
        scope = request.scope
        # FastAPI calls a dependency again under other scopes.
        earlier: Admitted | None = dict(scope.get(_VERDICTS, ())).get(self)
        if self._has_limits:
            scope[_LIMITS] = limits
        elif earlier is not None:
            return earlier.decision
        verdict = await finish_steps(self._limiter.admit(request, scope, partial(_read_body, request)))
        if isinstance(verdict, Admitted) and verdict.bill is not None:
            verdict = await unless_left(verdict, scope)
        if isinstance(verdict, Rejected):
            raise _rejection(scope, verdict)
        # FastAPI's wrapping of a generator takes longer than the check, so only a request that needs an ending gets one.
        if REVIEWS in scope or (verdict is not None and (verdict.bill is not None or verdict.permit.is_held())):
            await scope["fastapi_inner_astack"].enter_async_context(_ending(scope, verdict))
        if verdict is None:
            return None if earlier is None else earlier.decision
        if response.raw_headers:
            response.headers.update(combined(verdict.rate_limit_headers(200, response.headers.items())))
        else:
            response.raw_headers += verdict.responder.raw_headers(verdict.decision, 200)
        scope.setdefault(_VERDICTS, []).append((self, verdict))
        return verdict.decision
