"""Middleware for WSGI applications, such as those of Flask and Django."""

import io
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence, Sized
from functools import partial
from http import HTTPStatus
from typing import Any, TypeAlias

from ._addresses import address_key, wsgi_origin
from ._api_keys import wsgi_api_key
from ._bill import Bill
from ._clients import Client
from ._flask_cors import flask_behind, with_cors
from ._late_keys import REVIEWS, review
from ._limiter import CUSTOMER_LEFT, DECISION, Admitted, Also, Headers, Limiter, Limits, Rejected
from ._orders import Supplied, declared_length, read_stream
from ._run import wait_for_steps
from ._streams import failing, is_file
from ._tickets import OpenTicket, allows_origin
from ._types import Key, Seconds
from ._unhandled import is_unhandled

__all__ = ["RateLimitMiddleware", "api_key", "client_address"]

Environ: TypeAlias = dict[str, Any]
StartResponse: TypeAlias = Callable[..., Any]


def _close(body: Iterable[bytes]) -> None:
    if hasattr(body, "close"):
        body.close()


class _Body:
    """A response body that holds a permit or a ticket until it ends, or the server closes it."""

    def __init__(self, body: Iterable[bytes], release: Callable[[], None]) -> None:
        self._body, self._release = body, release

    def __iter__(self) -> Iterator[bytes]:
        try:
            # `yield from` would close the body a second time.
            for chunk in self._body:  # noqa: UP028
                yield chunk
        finally:
            self._release()

    def close(self) -> None:
        self._release()
        _close(self._body)


class _SizedBody:
    """A body with the length of the one that it wraps, from which servers derive a Content-Length."""

    def __init__(self, body: Iterable[bytes], original: Sized) -> None:
        self._body, self._original = body, original

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._body)

    def __len__(self) -> int:
        return len(self._original)

    def close(self) -> None:
        _close(self._body)


def _as_sized_as(original: Iterable[bytes], wrapper: Iterable[bytes]) -> Iterable[bytes]:
    return _SizedBody(wrapper, original) if isinstance(original, Sized) else wrapper


class _BilledResponse:
    """The response to a request that has a bill. An application may replace its status until the first chunk."""

    def __init__(self, bill: Bill, environ: Environ, start_response: StartResponse) -> None:
        self._bill, self._environ, self._start_response = bill, environ, start_response
        self._status: int | None = None
        self._body: Iterable[bytes] = ()

    def run(self, app: Callable[[Environ, StartResponse], Iterable[bytes]]) -> Iterable[bytes]:
        with failing(self._bill):
            self._body = app(self._environ, self._start)
        if isinstance(self._body, list | tuple) or is_file(self._body, self._environ):
            self._end()
        elif self._status is not None:
            wait_for_steps(self._bill.respond(self._status))
        return _as_sized_as(self._body, self) if self._bill.is_open else self._body

    def _end(self) -> None:
        if self._bill.is_open:
            wait_for_steps(self._bill.fail() if self._status is None else self._bill.respond(self._status))
            self._bill.keep()

    def _start(self, status: str, headers: Headers, *exception: object) -> Callable[[bytes], object]:
        write = self._start_response(status, headers, *exception)
        self._status = int(status[:3])
        if self._bill.is_billed and is_unhandled(self._environ, self._status, headers):
            wait_for_steps(self._bill.waive())

        def write_chunk(chunk: bytes) -> object:
            if chunk:
                self._end()
            return write(chunk)

        return write_chunk

    def __iter__(self) -> Iterator[bytes]:
        with failing(self._bill):
            for chunk in self._body:
                if chunk:
                    self._end()
                yield chunk
        self._end()

    def close(self) -> None:
        try:
            if self._status is not None:
                self._end()
        finally:
            _close(self._body)


def _reject(environ: Environ, start_response: StartResponse, rejected: Rejected) -> list[bytes]:
    headers = [*rejected.headers, ("content-length", str(len(rejected.body)))]
    phrase = "Client Closed Request" if rejected is CUSTOMER_LEFT else HTTPStatus(rejected.status).phrase
    start_response(f"{rejected.status} {phrase}", headers)
    return [] if environ.get("REQUEST_METHOD") == "HEAD" else [rejected.body]


def _with_ticket(
    ticket: OpenTicket, serve: Callable[[StartResponse], Iterable[bytes]], start_response: StartResponse
) -> Iterable[bytes]:
    """Ends the ticket when the response starts, which an application may leave until its body is read."""
    has_started = False

    def end_and_start(status: str, headers: Headers, *exception: object) -> Any:
        nonlocal has_started
        has_started = True
        ticket.respond(int(status[:3]), answers_preflight=ticket.is_preflight and allows_origin(headers))
        return start_response(status, headers, *exception)

    try:
        body = serve(end_and_start)
    except BaseException:
        ticket.close()
        raise
    return body if has_started else _Body(body, ticket.close)


def _read_body(environ: Environ) -> bytes:
    # Without a length, a read may block forever, unless the server ends the stream.
    has_body = declared_length(environ) or environ.get("wsgi.input_terminated")
    body = read_stream(environ["wsgi.input"].read, environ) if has_body else b""
    environ["wsgi.input"] = io.BytesIO(body)
    return body


def api_key(header: str) -> Callable[[Mapping[str, Any]], str | None]:
    """Returns a key function that hashes the API key in `header`, or the bearer token in "authorization".

    It takes a WSGI environment, and returns None if the header is missing, empty or repeated.
    A value with a comma counts as repeated.
    It does not validate the key, so authenticate first, or each made-up key gets a limit of its own.
    """
    return wsgi_api_key(header)


def client_address(trusted_proxies: Sequence[str]) -> Callable[[Mapping[str, Any]], str | None]:
    """Returns the default key function, for use in your own `key` or `also`.

    It takes a WSGI environment, and returns the client's IPv4 address or IPv6 /64, or None.
    """
    return address_key(trusted_proxies, wsgi_origin)


class RateLimitMiddleware:
    """Checks a limit before each request, and answers denials with 429.

    The application finds the decision in `environ["quorate.decision"]`. A concurrency limit is held until the response
    is sent. The arguments are those of `quorate.asgi.RateLimitMiddleware`, with synchronous functions of the WSGI
    environment. Around Flask, a guard's rejection gets the CORS headers of the `after_request` functions.
    """

    def __init__(
        self,
        app: Callable[[Environ, StartResponse], Iterable[bytes]],
        client: Client,
        policy: str | Callable[[Environ], str | None] = "",
        *,
        limits: Callable[[Environ], Limits] | None = None,
        if_unchecked: bool = False,
        skip: Callable[[Environ], bool] | None = None,
        key: Callable[[Environ], Key | None] | None = None,
        cost: int | Callable[[Environ], int] = 1,
        also: Sequence[Also[Environ]] = (),
        request_id: Callable[[Environ], Supplied] | None = None,
        refund_on: Container[int] = (),
        timeout: Seconds | None = None,
        trusted_proxies: Sequence[str] | None = None,
        headers: Sequence[str] = ("x-ratelimit",),
    ) -> None:
        self._app, self._flask = app, flask_behind(app) if if_unchecked else None
        self._limiter: Limiter[Environ] = Limiter(
            client,
            wsgi_origin,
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

    def __call__(self, environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
        if self._limiter.is_guard:
            return self._guard(environ, start_response)
        verdict = wait_for_steps(self._limiter.admit(environ, environ, partial(_read_body, environ)))
        if isinstance(verdict, Rejected):
            return _reject(environ, start_response, verdict)
        if verdict is not None:
            environ[DECISION] = verdict.decision
        body = self._serve(environ, start_response, verdict)
        if REVIEWS in environ:
            wait_for_steps(review(environ))
        return body

    def _guard(self, environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
        verdict, ticket = wait_for_steps(self._limiter.guard(environ, environ))
        if isinstance(verdict, Rejected):
            rejected = verdict if self._flask is None else with_cors(self._flask, environ, verdict)
            return _reject(environ, start_response, rejected)
        if ticket is None:
            return self._serve(environ, start_response, verdict)
        return _with_ticket(ticket, partial(self._serve, environ, verdict=verdict), start_response)

    def _serve(self, environ: Environ, start_response: StartResponse, verdict: Admitted | None) -> Iterable[bytes]:
        if verdict is None:
            return self._app(environ, start_response)

        def start_with_headers(status: str, own: Headers, *exception: object) -> Any:
            return start_response(status, verdict.all_headers(int(status[:3]), own), *exception)

        try:
            if verdict.bill is None:
                body = self._app(environ, start_with_headers)
            else:
                body = _BilledResponse(verdict.bill, environ, start_with_headers).run(self._app)
        except BaseException:
            verdict.permit.discard()
            raise
        return _as_sized_as(body, _Body(body, verdict.permit.discard)) if verdict.permit.is_held() else body
