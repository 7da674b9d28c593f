"""Middleware for ASGI applications, such as those of Starlette, FastAPI, Quart and Django."""

import sys
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from typing import Any, TypeAlias

from . import _exchange
from ._addresses import address_key, asgi_origin
from ._api_keys import asgi_api_key
from ._clients import AsyncClient, Client
from ._exchange import EXCHANGE, HANDSHAKE_STATUSES, Exchange, decoded, encoded, watching_shutdown
from ._guard import (
    DECISION,
    TRY_AGAIN_LATER,
    Admitted,
    AsyncAlso,
    Callback,
    Guard,
    Limits,
    Rejected,
    can_respond,
    unless_left,
)
from ._hooks import watch_starlette
from ._late_keys import REVIEWS, review
from ._run import finish_steps
from ._types import Key, Seconds
from ._unchecked import MARK, Mark
from ._unhandled import is_unhandled

__all__ = ["RateLimitMiddleware", "api_key", "client_address"]

Scope: TypeAlias = _exchange.Scope
Message: TypeAlias = _exchange.Message
Receive: TypeAlias = _exchange.Receive
Send: TypeAlias = _exchange.Send

# A stream that a rejection has replaced is interrupted after this many messages, because it may never end.
_MAX_DROPPED_MESSAGES = 16


async def _reject(scope: Scope, send: Send, rejected: Rejected) -> None:
    if not can_respond(scope):
        return await send({"type": "websocket.close", "code": TRY_AGAIN_LATER})
    scope[EXCHANGE].is_rejected = True
    prefix = "" if scope["type"] == "http" else "websocket."
    headers = encoded([*rejected.headers, ("content-length", str(len(rejected.body)))])
    await send({"type": f"{prefix}http.response.start", "status": rejected.status, "headers": headers})
    await send({"type": f"{prefix}http.response.body", "body": rejected.body})


def _with_limits(start: Message, verdict: Admitted) -> list[tuple[bytes, bytes]]:
    headers = list(start.get("headers") or ())
    for name, _ in headers:
        if b"ratelimit" in name.lower():
            return encoded(verdict.all_headers(start["status"], decoded({"headers": headers})))
    return headers + encoded(verdict.responder.headers(verdict.decision, start["status"], []))


def _adding_headers(scope: Scope, send: Send, verdict: Admitted) -> Send:
    async def send_with_headers(message: Message) -> None:
        if message["type"] == "http.response.start":
            message = {**message, "headers": _with_limits(message, verdict)}
            bill = verdict.bill
            if bill is not None and bill.is_billed and is_unhandled(scope, message["status"], decoded(message)):
                await finish_steps(bill.waive(message["status"]))
        await send(message)

    return send_with_headers


def api_key(header: str) -> Callable[[Mapping[str, Any]], str | None]:
    """Returns a key function that hashes the API key in `header`, or the bearer token in "authorization".

    It takes a scope or a Starlette `Request`, and returns None if the header is missing, empty or repeated.
    It does not validate the key, so authenticate first, or each made-up key gets a limit of its own.
    """
    return asgi_api_key(header)


def client_address(trusted_proxies: Sequence[str] = ()) -> Callable[[Mapping[str, Any]], str | None]:
    """Returns the default key function, for use in your own `key` or `also`.

    It takes a scope or a Starlette `Request`, and returns the client's IPv4 address or IPv6 /64, or None.
    """
    return address_key(trusted_proxies, asgi_origin)


class RateLimitMiddleware:
    """Checks a limit before each request or WebSocket handshake, and answers denials with 429.

    The application finds the decision in `scope["quorate.decision"]`. A concurrency limit is held until it returns.
    Each function of the scope may be asynchronous. A policy that records usage or spends credits does not count a
    request that a shutdown cancels, nor `OPTIONS` or a redirect for which no handler has run.

    Args:
        app: The application.
        client: The client.
        policy: The policy's name, or a function of the scope that returns it. None exempts a request.
        limits: In place of `policy`, `key`, `cost` and `also`, a function of the scope that returns a list of `Limit`s.
            They are charged together or not at all. An item may be None, and an empty list exempts the request.
        if_unchecked: Whether to let the request pass, and to check it when its response starts, but only if no limiter
            further in has seen it, as when authentication has refused it. An exemption, or a grant under other
            policies, does not count if the status is 401 or 403. A denial replaces a status from 400 up, or any response
            to a GET or HEAD. A CORS preflight that succeeds is not charged.
        skip: A function of the scope that returns whether to pass the request without a check, as for a health probe.
            No other function runs for such a request, and it gets no decision.
        key: A function of the scope that returns the key. None gets 400. The default is the client's IP address.
        cost: The cost, or a function of the scope that returns it.
        also: Further limits, which are charged with the first or not at all. Each is the name of a policy, with the
            same key and cost, a `Limit`, or a function of the scope that returns a `Limit` or None.
        request_id: A function of the scope that returns the request's ID, or None. A repeat is not charged, and
            reaches the application with `decision.replayed`. The application must do its work once for each ID.
            A repeat that ends with a status of 400 or above does not keep the order billed. If the customer has left
            before the application starts, the request is refunded, and the application does not run.
        refund_on: The statuses of responses whose charge is refunded. An exception, a cancellation and a stream that
            fails before its first chunk count as 500, and a refused WebSocket handshake as 403. Nothing is refunded
            after the first chunk, or if the customer has hung up after the application started.
        timeout: How long a request waits for its decision, until the circuit breaker opens. The default is the client's
            timeout, but a request that has an ID and fails closed waits at least 3 seconds.
        trusted_proxies: The networks whose X-Forwarded-For the default key believes, and "unix" for a Unix socket.
        headers: The kinds of rate limit headers: "x-ratelimit", "x-ratelimit-epoch", "draft6", or "draft8" to
            "draft10".
    """

    def __init__(
        self,
        app: Callable[[Scope, Receive, Send], Awaitable[None]],
        client: AsyncClient | Client,
        policy: str | Callback[Scope, str | None] = "",
        *,
        limits: Callback[Scope, Limits] | None = None,
        if_unchecked: bool = False,
        skip: Callback[Scope, bool] | None = None,
        key: Callback[Scope, Key | None] | None = None,
        cost: int | Callback[Scope, int] = 1,
        also: Sequence[AsyncAlso[Scope]] = (),
        request_id: Callback[Scope, Key | None] | None = None,
        refund_on: Container[int] = (),
        timeout: Seconds | None = None,
        trusted_proxies: Sequence[str] = (),
        headers: Sequence[str] = ("x-ratelimit",),
    ) -> None:
        self._app, self._if_unchecked = app, if_unchecked
        self._guard: Guard[Scope] = Guard(
            client,
            asgi_origin,
            policy,
            limits=limits,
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
        if "starlette.applications" in sys.modules:
            watch_starlette()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            return await self._app(scope, watching_shutdown(receive), send)
        exchange = Exchange(scope, receive, send)
        if self._if_unchecked:
            await exchange.run(self._check_afterwards(scope, exchange.receive, exchange.send))
        else:
            await exchange.run(self._check_first(scope, exchange.receive, exchange.send, exchange))

    async def _check_first(self, scope: Scope, receive: Receive, send: Send, exchange: Exchange) -> None:
        verdict = await finish_steps(self._guard.admit(scope, scope))
        if isinstance(verdict, Admitted) and verdict.bill is not None:
            exchange.follow(verdict.bill)
            verdict = await unless_left(verdict, scope)
        if verdict is None:
            await self._app(scope, receive, send)
        elif isinstance(verdict, Rejected):
            return await _reject(scope, send, verdict)
        else:
            scope[DECISION] = verdict.decision
            try:
                await self._app(scope, receive, _adding_headers(scope, send, verdict))
            finally:
                verdict.permit.discard()
        if REVIEWS in scope:
            await finish_steps(review(scope))

    async def _check_afterwards(self, scope: Scope, receive: Receive, send: Send) -> None:
        mark = scope.setdefault(MARK, Mark())
        has_responded = is_replaced = False
        dropped = 0

        async def send_checked(message: Message) -> None:
            nonlocal has_responded, is_replaced, dropped
            if is_replaced:
                dropped += 1
                if dropped > _MAX_DROPPED_MESSAGES:
                    raise ConnectionAbortedError("a rate limit has replaced this response")
                return
            status = None if has_responded else message.get("status") or HANDSHAKE_STATUSES.get(message["type"])
            has_responded = has_responded or status is not None
            if status is None or self._guard.lets_response_pass(mark):
                return await send(message)
            check = self._guard.check_response(scope, scope, status, decoded(message), scope.get("endpoint"))
            result = await finish_steps(check)
            if isinstance(result, Rejected):
                is_replaced = True
                return await _reject(scope, send, result)
            await send({**message, "headers": encoded(result)} if "status" in message else message)

        try:
            await self._app(scope, receive, send_checked)
        except Exception:
            if not has_responded:
                await self._check_silence(scope, send)
            if dropped <= _MAX_DROPPED_MESSAGES:
                raise
        else:
            if not has_responded:
                await self._check_silence(scope, send)

    async def _check_silence(self, scope: Scope, send: Send) -> None:
        """Checks a request that has ended without a response."""
        result = await finish_steps(self._guard.check_response(scope, scope, 500, []))
        # Authentication that raises must not tell a wrong token from a right one.
        if isinstance(result, Rejected) and scope["type"] == "http":
            await _reject(scope, send, result)
