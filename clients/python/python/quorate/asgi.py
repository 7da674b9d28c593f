"""Middleware for ASGI applications, such as those of Starlette, FastAPI, Quart and Django."""

import sys
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from typing import Any, TypeAlias

from . import _exchange
from ._addresses import address_key, asgi_origin
from ._api_keys import asgi_api_key
from ._clients import AsyncClient, Client
from ._exchange import EXCHANGE, HANDSHAKE_STATUSES, Exchange, decoded, encoded, is_watched, watching_shutdown
from ._hooks import watch_starlette
from ._late_keys import REVIEWS, review
from ._limiter import (
    DECISION,
    TRY_AGAIN_LATER,
    Admitted,
    AsyncAlso,
    Callback,
    Limiter,
    Limits,
    Rejected,
    Verdict,
    can_respond,
    unless_left,
)
from ._orders import Supplied, cut_off, declared_length, require_space
from ._run import finish_steps
from ._tickets import OpenTicket, allows_origin
from ._types import Key, Seconds
from ._unhandled import is_unhandled

__all__ = ["RateLimitMiddleware", "api_key", "client_address"]

Scope: TypeAlias = _exchange.Scope
Message: TypeAlias = _exchange.Message
Receive: TypeAlias = _exchange.Receive
Send: TypeAlias = _exchange.Send


class _Replay:
    """Reads a request's body ahead of the application, whose `receive` then gets it again."""

    def __init__(self, scope: Scope, receive: Receive) -> None:
        self._scope, self._receive = scope, receive
        self.receive = receive

    async def read(self) -> bytes:
        if self._scope["type"] != "http":
            return b""
        require_space(declared_length(self._scope))
        body, has_more = bytearray(), True
        while has_more:
            message = await self._receive()
            if message["type"] != "http.request":
                raise cut_off()
            body += message.get("body", b"")
            require_space(len(body))
            has_more = message.get("more_body", False)
        whole = bytes(body)
        unread: list[Message] = [{"type": "http.request", "body": whole, "more_body": False}]

        async def receive_again() -> Message:
            return unread.pop() if unread else await self._receive()

        self.receive = receive_again
        return whole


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
    return headers + verdict.responder.raw_headers(verdict.decision, start["status"])


def _adding_headers(scope: Scope, send: Send, verdict: Admitted) -> Send:
    async def send_with_headers(message: Message) -> None:
        if message["type"] == "http.response.start":
            message = {**message, "headers": _with_limits(message, verdict)}
            bill = verdict.bill
            if bill is not None and bill.is_billed and is_unhandled(scope, message["status"], decoded(message)):
                await finish_steps(bill.waive())
        await send(message)

    return send_with_headers


def _ending(ticket: OpenTicket, send: Send) -> Send:
    async def end_and_send(message: Message) -> None:
        if status := message.get("status") or HANDSHAKE_STATUSES.get(message["type"]):
            if ticket.is_preflight:
                # Headers may be any iterable, and are read again.
                message = {**message, "headers": list(message.get("headers") or ())}
            ticket.respond(status, answers_preflight=ticket.is_preflight and allows_origin(decoded(message)))
        await send(message)

    return end_and_send


def api_key(header: str) -> Callable[[Mapping[str, Any]], str | None]:
    """Returns a key function that hashes the API key in `header`, or the bearer token in "authorization".

    It takes a scope or a Starlette `Request`, and returns None if the header is missing, empty or repeated.
    It does not validate the key, so authenticate first, or each made-up key gets a limit of its own.
    """
    return asgi_api_key(header)


def client_address(trusted_proxies: Sequence[str]) -> Callable[[Mapping[str, Any]], str | None]:
    """Returns the default key function, for use in your own `key` or `also`.

    It takes a scope or a Starlette `Request`, and returns the client's IPv4 address or IPv6 /64, or None.
    """
    return address_key(trusted_proxies, asgi_origin)


class RateLimitMiddleware:
    """Checks a limit before each request or WebSocket handshake, and answers denials with 429.

    The application finds the decision in `scope["quorate.decision"]`. A concurrency limit is held until the response
    ends. Each function of the scope may be asynchronous.

    A limit is billed if its policy records usage or spends credits. It does not count a status from 500 up, an
    exception, a shutdown, a later limiter's refusal, or `OPTIONS`, 405 or a redirect without a handler, unless the
    application calls `decision.keep_charge()`. The request's other limits still count those.

    Args:
        app: The application.
        client: The client.
        policy: The policy's name, or a function of the scope that returns it. None exempts a request.
        limits: In place of `policy`, `key`, `cost` and `also`, a function of the scope that returns a list of `Limit`s.
            They are charged together or not at all. An item may be None, and an empty list exempts the request.
        if_unchecked: Whether this is the guard, which stands before authentication. It refuses a key that is over its
            limit before anything runs, give or take 8 requests for each process. Its limits join the check of the first
            later limiter, and cost nothing if that denies the request. A CORS preflight that succeeds is free.
        skip: A function of the scope that returns whether to pass the request without a check, as for a health probe.
            No other function runs for such a request, and it gets no decision.
        key: A function of the scope that returns the key. None gets 400. The default is the client's IP address.
        cost: The cost, or a function of the scope that returns it.
        also: Further limits, which are charged with the first or not at all. Each is the name of a policy, with the
            same key and cost, a `Limit`, or a function of the scope that returns a `Limit` or None.
        request_id: A function of the scope that returns the request's ID, an `Order`, or None. The limiter binds the ID
            to the method, the target and the body, which it buffers up to 8 MiB. A repeat is not billed, and reaches the
            application with `decision.replayed`. The application must do its work once for each `decision.request_id`.
            A repeat that ends with a status of 400 or above does not keep the order billed. If the customer has left
            before the application starts, the request is refunded, and the application does not run.
        refund_on: Further statuses that refund the billed limits, or all limits if none is billed. An exception, a
            cancellation and a stream that fails before its first chunk count as 500, and a refused WebSocket handshake
            as 403. Nothing is refunded after the first chunk, or if the customer has hung up after the application
            started.
        timeout: How long a request waits for its decision, until the circuit breaker opens. The default is the client's
            timeout, but a request that has an ID and fails closed waits at least 3 seconds.
        trusted_proxies: The networks whose X-Forwarded-For the default key believes, and "unix" for a Unix socket.
            The default key requires it. Pass [] if callers connect directly.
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
        request_id: Callback[Scope, Supplied] | None = None,
        refund_on: Container[int] = (),
        timeout: Seconds | None = None,
        trusted_proxies: Sequence[str] | None = None,
        headers: Sequence[str] = ("x-ratelimit",),
    ) -> None:
        self._app = app
        self._limiter: Limiter[Scope] = Limiter(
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
            if_unchecked=if_unchecked,
        )
        if "starlette.applications" in sys.modules:
            watch_starlette()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            return await self._app(scope, watching_shutdown(receive), send)
        # A guard has no bills, so it needs no exchange within another.
        if self._limiter.is_guard and is_watched(scope):
            return await self._guard(scope, receive, send)
        exchange = Exchange(scope, receive, send)
        is_guard = self._limiter.is_guard
        await exchange.run(
            self._guard(scope, exchange.receive, exchange.send) if is_guard else self._check(scope, exchange)
        )

    async def _guard(self, scope: Scope, receive: Receive, send: Send) -> None:
        verdict, ticket = await finish_steps(self._limiter.guard(scope, scope))
        send = send if ticket is None else _ending(ticket, send)
        try:
            await (self._app(scope, receive, send) if verdict is None else self._serve(scope, receive, send, verdict))
        finally:
            if ticket is not None:
                ticket.close()

    async def _check(self, scope: Scope, exchange: Exchange) -> None:
        replay = _Replay(scope, exchange.receive)
        verdict = await finish_steps(self._limiter.admit(scope, scope, replay.read))
        if isinstance(verdict, Admitted):
            scope[DECISION] = verdict.decision
            if verdict.bill is not None:
                exchange.follow(verdict.bill)
                verdict = await unless_left(verdict, scope)
        await self._serve(scope, replay.receive, exchange.send, verdict)
        if REVIEWS in scope:
            await finish_steps(review(scope, scope.get("endpoint")))

    async def _serve(self, scope: Scope, receive: Receive, send: Send, verdict: Verdict) -> None:
        if verdict is None:
            await self._app(scope, receive, send)
        elif isinstance(verdict, Rejected):
            await _reject(scope, send, verdict)
        else:
            try:
                await self._app(scope, receive, _adding_headers(scope, send, verdict))
            finally:
                verdict.permit.discard()
