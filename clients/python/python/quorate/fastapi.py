"""A FastAPI dependency that limits single routes or routers."""

import json
from collections.abc import AsyncIterator, Container, Sequence
from typing import cast

from fastapi import HTTPException, Request, Response, WebSocketException
from fastapi.exceptions import RequestValidationError
from fastapi.requests import HTTPConnection
from starlette.exceptions import HTTPException as StarletteException

from ._clients import AsyncClient, Client
from ._guard import TRY_AGAIN_LATER, Admitted, AsyncAlso, Callback, Guard, Rejected, asgi_origin, can_respond, combined
from ._native import Decision
from ._run import finish_steps
from ._types import Key, Seconds

__all__ = ["RateLimit"]


class _Rejection(HTTPException):
    """Has the right status and headers even if its own handler does not run."""

    def __init__(self, rejected: Rejected) -> None:
        super().__init__(rejected.status, json.loads(rejected.body)["detail"])
        self._describe(rejected)

    def _describe(self, rejected: Rejected) -> None:
        self._rejected = rejected
        self.headers = combined([one for one in rejected.headers if one[0] != "content-type"])
        self.response = Response(rejected.body, rejected.status, combined(rejected.headers))

    def add_outer(self, outer: Admitted) -> None:
        """Adds the headers of an earlier dependency, which FastAPI drops if a later one raises."""
        self._describe(self._rejected._replace(headers=outer.all_headers(self.status_code, self._rejected.headers)))


async def _respond(_: HTTPConnection, rejection: _Rejection) -> Response:
    return rejection.response


def _status(error: Exception) -> int:
    """Returns the status with which FastAPI's own handlers answer `error`."""
    if isinstance(error, RequestValidationError):
        return 422
    return error.status_code if isinstance(error, StarletteException) else 500


class RateLimit:
    """Checks a limit before the route runs, and answers denials with 429. Its value is the decision, or None if exempt.

        @app.get("/search", dependencies=[Depends(RateLimit(limiter, "per-address"))])

    The arguments are those of `quorate.asgi.RateLimitMiddleware`, with functions of the `Request`, or of the
    `WebSocket` in a handshake. FastAPI adds no headers to a `Response` that the route builds itself. A dependency
    does not see the response, so `refund_on` applies only to exceptions, such as that of a failed validation.
    """

    def __init__(
        self,
        client: AsyncClient | Client,
        policy: str | Callback[Request, str | None],
        *,
        skip: Callback[Request, bool] | None = None,
        key: Callback[Request, Key | None] | None = None,
        cost: int | Callback[Request, int] = 1,
        also: Sequence[AsyncAlso[Request]] = (),
        request_id: Callback[Request, Key | None] | None = None,
        refund_on: Container[int] = (),
        timeout: Seconds | None = None,
        trusted_proxies: Sequence[str] = (),
        headers: Sequence[str] = ("x-ratelimit",),
    ) -> None:
        self._guard: Guard[Request] = Guard(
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

    async def __call__(self, request: HTTPConnection, response: Response) -> AsyncIterator[Decision | None]:
        verdict = await finish_steps(self._guard.admit(cast("Request", request)))
        if verdict is None:
            yield None
        elif isinstance(verdict, Rejected) and not can_respond(request.scope):
            raise WebSocketException(TRY_AGAIN_LATER)
        elif isinstance(verdict, Rejected):
            # Starlette keeps its handlers in the scope. Adding one there saves every application a line of set-up.
            by_class, _ = request.scope.get("starlette.exception_handlers", ({}, {}))
            by_class.setdefault(_Rejection, _respond)
            raise _Rejection(verdict)
        else:
            response.headers.update(combined(verdict.rate_limit_headers(200, response.headers.items())))
            try:
                yield verdict.decision
            except Exception as error:
                if isinstance(error, _Rejection):
                    error.add_outer(verdict)
                # A WebSocket that was served also ends with an exception.
                if request.scope["type"] == "http":
                    await finish_steps(self._guard.conclude(verdict, _status(error)))
                raise
            finally:
                verdict.permit.discard()
