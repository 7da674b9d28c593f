"""Middleware for WSGI applications, such as those of Flask and Django."""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence, Sized
from http import HTTPStatus
from typing import Any, TypeAlias, cast

from ._clients import Client
from ._guard import DECISION, Also, Guard, Headers, Rejected, address_key, wsgi_origin
from ._native import Permit
from ._run import wait_for_steps
from ._types import Key, Seconds

__all__ = ["RateLimitMiddleware", "client_address"]

Environ: TypeAlias = dict[str, Any]
StartResponse: TypeAlias = Callable[..., Any]


class _Body:
    """A response body that holds a permit until the server closes it."""

    def __init__(self, body: Iterable[bytes], permit: Permit) -> None:
        self._body, self._permit = body, permit

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._body)

    def close(self) -> None:
        self._permit.discard()
        if hasattr(self._body, "close"):
            self._body.close()


class _SizedBody(_Body):
    """A body with the length from which servers derive a Content-Length."""

    def __len__(self) -> int:
        return len(cast("Sized", self._body))


def client_address(trusted_proxies: Sequence[str] = ()) -> Callable[[Mapping[str, Any]], str | None]:
    """Returns the default key function, for use in your own `key` or `also`.

    It takes a WSGI environment, and returns the client's IPv4 address or IPv6 /64, or None.
    """
    return address_key(trusted_proxies, wsgi_origin)


class RateLimitMiddleware:
    """Checks a limit before each request, and answers denials with 429.

    The application finds the decision in `environ["quorate.decision"]`. A concurrency limit is held until the response
    is sent. The arguments are those of `quorate.asgi.RateLimitMiddleware`, with synchronous functions of the WSGI
    environment.
    """

    def __init__(
        self,
        app: Callable[[Environ, StartResponse], Iterable[bytes]],
        client: Client,
        policy: str | Callable[[Environ], str | None],
        *,
        skip: Callable[[Environ], bool] | None = None,
        key: Callable[[Environ], Key | None] | None = None,
        cost: int | Callable[[Environ], int] = 1,
        also: Sequence[Also[Environ]] = (),
        request_id: Callable[[Environ], Key | None] | None = None,
        refund_on: Container[int] = (),
        timeout: Seconds | None = None,
        trusted_proxies: Sequence[str] = (),
        headers: Sequence[str] = ("x-ratelimit",),
    ) -> None:
        self._app = app
        self._guard: Guard[Environ] = Guard(
            client,
            policy,
            key,
            cost,
            trusted_proxies,
            headers,
            wsgi_origin,
            also=also,
            request_id=request_id,
            refund_on=refund_on,
            timeout=timeout,
            skip=skip,
        )

    def __call__(self, environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
        verdict = wait_for_steps(self._guard.admit(environ))
        if verdict is None:
            return self._app(environ, start_response)
        if isinstance(verdict, Rejected):
            headers = [*verdict.headers, ("content-length", str(len(verdict.body)))]
            start_response(f"{verdict.status} {HTTPStatus(verdict.status).phrase}", headers)
            return [] if environ.get("REQUEST_METHOD") == "HEAD" else [verdict.body]

        def start_with_headers(status: str, own: Headers, *exception: object) -> Any:
            wait_for_steps(self._guard.conclude(verdict, int(status[:3])))
            return start_response(status, verdict.all_headers(int(status[:3]), own), *exception)

        environ[DECISION] = verdict.decision
        try:
            body = self._app(environ, start_with_headers)
        except BaseException as error:
            verdict.permit.discard()
            if isinstance(error, Exception):
                wait_for_steps(self._guard.conclude(verdict, 500))
            raise
        if not verdict.permit.is_held():
            return body
        return (_SizedBody if isinstance(body, Sized) else _Body)(body, verdict.permit)
