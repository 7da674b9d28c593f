"""Middleware for WSGI applications, such as those of Flask and Django."""

import sys
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any, TypeAlias

from ._addresses import address_key, wsgi_origin
from ._api_keys import wsgi_api_key
from ._bill import Bill
from ._clients import Client
from ._guard import CUSTOMER_LEFT, DECISION, Admitted, Also, Guard, Headers, Limits, Rejected
from ._late_keys import REVIEWS, review
from ._native import Permit
from ._run import wait_for_steps
from ._streams import failing, is_file
from ._types import Key, Seconds
from ._unchecked import MARK, Mark
from ._unhandled import is_unhandled

__all__ = ["RateLimitMiddleware", "api_key", "client_address"]

Environ: TypeAlias = dict[str, Any]
StartResponse: TypeAlias = Callable[..., Any]


def _close(body: Iterable[bytes]) -> None:
    if hasattr(body, "close"):
        body.close()


class _Body:
    """A response body that holds a permit until the server closes it."""

    def __init__(self, body: Iterable[bytes], permit: Permit) -> None:
        self._body, self._permit = body, permit

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._body)

    def close(self) -> None:
        self._permit.discard()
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
            wait_for_steps(self._bill.waive(self._status))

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


def _reject(environ: Environ, start_response: StartResponse, rejected: Rejected, *exception: object) -> list[bytes]:
    headers = [*rejected.headers, ("content-length", str(len(rejected.body)))]
    phrase = "Client Closed Request" if rejected is CUSTOMER_LEFT else HTTPStatus(rejected.status).phrase
    start_response(f"{rejected.status} {phrase}", headers, *exception)
    return [] if environ.get("REQUEST_METHOD") == "HEAD" else [rejected.body]


def _flask_view() -> object:
    flask = sys.modules.get("flask")
    if flask is None or not flask.has_request_context() or flask.request.method == "OPTIONS":
        return None
    return flask.current_app.view_functions.get(flask.request.endpoint)


class _UncheckedResponse:
    """The response to one request under `if_unchecked`. An application may start it while its body is being read."""

    def __init__(self, guard: Guard[Environ], environ: Environ, start_response: StartResponse) -> None:
        self._guard, self._environ, self._start_response = guard, environ, start_response
        self._mark: Mark = environ.setdefault(MARK, Mark())
        self._has_started = False
        self._body: Iterable[bytes] = ()
        self._replacement: list[bytes] | None = None

    def run(self, app: Callable[[Environ, StartResponse], Iterable[bytes]]) -> Iterable[bytes]:
        with self._charging_failures():
            self._body = app(self._environ, self._start)
        return self._body if self._has_started and self._replacement is None else self

    def _check(self, status: int, headers: Headers) -> Headers | Rejected:
        is_due, self._has_started = not (self._has_started or self._guard.lets_response_pass(self._mark)), True
        if not is_due:
            return headers
        return wait_for_steps(self._guard.check_response(self._environ, self._environ, status, headers, _flask_view()))

    @contextmanager
    def _charging_failures(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            self._check(500, [])
            raise

    def _start(self, status: str, headers: Headers, *exception: object) -> Any:
        if self._replacement is None:
            result = self._check(int(status[:3]), headers)
            if not isinstance(result, Rejected):
                return self._start_response(status, result, *exception)
            self._replacement = _reject(self._environ, self._start_response, result, *exception)
        return lambda _: None

    def __iter__(self) -> Iterator[bytes]:
        with self._charging_failures():
            for chunk in self._body if self._replacement is None else ():
                if self._replacement is not None:
                    break
                yield chunk
        yield from self._replacement or ()

    def close(self) -> None:
        _close(self._body)


def api_key(header: str) -> Callable[[Mapping[str, Any]], str | None]:
    """Returns a key function that hashes the API key in `header`, or the bearer token in "authorization".

    It takes a WSGI environment, and returns None if the header is missing, empty or repeated.
    A value with a comma counts as repeated.
    It does not validate the key, so authenticate first, or each made-up key gets a limit of its own.
    """
    return wsgi_api_key(header)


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
        policy: str | Callable[[Environ], str | None] = "",
        *,
        limits: Callable[[Environ], Limits] | None = None,
        if_unchecked: bool = False,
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
        self._app, self._if_unchecked = app, if_unchecked
        self._guard: Guard[Environ] = Guard(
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
        )

    def __call__(self, environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
        if self._if_unchecked:
            return _UncheckedResponse(self._guard, environ, start_response).run(self._app)
        verdict = wait_for_steps(self._guard.admit(environ, environ))
        if isinstance(verdict, Rejected):
            return _reject(environ, start_response, verdict)
        body = self._app(environ, start_response) if verdict is None else self._serve(environ, start_response, verdict)
        if REVIEWS in environ:
            wait_for_steps(review(environ))
        return body

    def _serve(self, environ: Environ, start_response: StartResponse, verdict: Admitted) -> Iterable[bytes]:
        def start_with_headers(status: str, own: Headers, *exception: object) -> Any:
            return start_response(status, verdict.all_headers(int(status[:3]), own), *exception)

        environ[DECISION] = verdict.decision
        try:
            if verdict.bill is None:
                body = self._app(environ, start_with_headers)
            else:
                body = _BilledResponse(verdict.bill, environ, start_with_headers).run(self._app)
        except BaseException:
            verdict.permit.discard()
            raise
        return _as_sized_as(body, _Body(body, verdict.permit)) if verdict.permit.is_held() else body
