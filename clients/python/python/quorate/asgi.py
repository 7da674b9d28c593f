"""Middleware for ASGI applications, such as those of Starlette, FastAPI, Quart and Django."""

from collections.abc import Awaitable, Callable, Container, Mapping, MutableMapping, Sequence
from typing import Any, TypeAlias

from ._clients import AsyncClient, Client
from ._guard import (
    DECISION,
    TRY_AGAIN_LATER,
    AsyncAlso,
    Callback,
    Guard,
    Headers,
    Rejected,
    address_key,
    asgi_origin,
    can_respond,
)
from ._run import finish_steps
from ._types import Key, Seconds

__all__ = ["RateLimitMiddleware", "client_address"]

Scope: TypeAlias = MutableMapping[str, Any]
Message: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[Message]]
Send: TypeAlias = Callable[[Message], Awaitable[None]]


def _encoded(headers: Headers) -> list[tuple[bytes, bytes]]:
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers]


async def _reject(scope: Scope, send: Send, rejected: Rejected) -> None:
    if not can_respond(scope):
        return await send({"type": "websocket.close", "code": TRY_AGAIN_LATER})
    prefix = "" if scope["type"] == "http" else "websocket."
    headers = _encoded([*rejected.headers, ("content-length", str(len(rejected.body)))])
    await send({"type": f"{prefix}http.response.start", "status": rejected.status, "headers": headers})
    await send({"type": f"{prefix}http.response.body", "body": rejected.body})


def client_address(trusted_proxies: Sequence[str] = ()) -> Callable[[Mapping[str, Any]], str | None]:
    """Returns the default key function, for use in your own `key` or `also`.

    It takes a scope or a Starlette `Request`, and returns the client's IPv4 address or IPv6 /64, or None.
    """
    return address_key(trusted_proxies, asgi_origin)


class RateLimitMiddleware:
    """Checks a limit before each request or WebSocket handshake, and answers denials with 429.

    The application finds the decision in `scope["quorate.decision"]`. A concurrency limit is held until it returns.
    Each function of the scope may be asynchronous.

    Args:
        app: The application.
        client: The client.
        policy: The policy's name, or a function of the scope that returns it. None exempts a request.
        skip: A function of the scope that returns whether to pass the request without a check, as for a health probe.
            No other function runs for such a request, and it gets no decision.
        key: A function of the scope that returns the key. None gets 400. The default is the client's IP address.
        cost: The cost, or a function of the scope that returns it.
        also: Further limits, which are charged with the first or not at all. Each is the name of a policy, with the
            same key and cost, a `Limit`, or a function of the scope that returns a `Limit` or None.
        request_id: A function of the scope that returns the request's ID, or None. A repeat is not charged, and
            reaches the application with `decision.replayed`. The application must do its work once for each ID.
        refund_on: The statuses of responses whose charge is refunded. An exception counts as 500.
        timeout: How long a request waits for its decision, until the circuit breaker opens. The default is the client's
            timeout, but a request that has an ID and fails closed waits at least 5 seconds, whatever the breaker does.
        trusted_proxies: The networks whose X-Forwarded-For the default key believes, and "unix" for a Unix socket.
        headers: The kinds of rate limit headers: "x-ratelimit", "x-ratelimit-epoch", "draft6", or "draft8" to
            "draft10".
    """

    def __init__(
        self,
        app: Callable[[Scope, Receive, Send], Awaitable[None]],
        client: AsyncClient | Client,
        policy: str | Callback[Scope, str | None],
        *,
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
        self._app = app
        self._guard: Guard[Scope] = Guard(
            client,
            policy,
            key,
            cost,
            trusted_proxies,
            headers,
            asgi_origin,
            also=also,
            request_id=request_id,
            refund_on=refund_on,
            timeout=timeout,
            skip=skip,
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_request = scope["type"] in ("http", "websocket")
        verdict = await finish_steps(self._guard.admit(scope)) if is_request else None
        if verdict is None:
            return await self._app(scope, receive, send)
        if isinstance(verdict, Rejected):
            return await _reject(scope, send, verdict)

        has_responded = False

        async def send_with_headers(message: Message) -> None:
            nonlocal has_responded
            has_responded = True
            if message["type"].endswith("http.response.start"):
                await finish_steps(self._guard.conclude(verdict, message["status"]))
            if message["type"] == "http.response.start":
                own = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in message.get("headers", ())]
                message = {**message, "headers": _encoded(verdict.all_headers(message["status"], own))}
            await send(message)

        scope[DECISION] = verdict.decision
        try:
            await self._app(scope, receive, send_with_headers)
        except Exception:
            if not has_responded:
                await finish_steps(self._guard.conclude(verdict, 500))
            raise
        finally:
            verdict.permit.discard()
