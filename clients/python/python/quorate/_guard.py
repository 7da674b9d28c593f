"""The part of the web integrations that no framework affects. It behaves like the Rust client's tower layer."""

import inspect
import math
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar, cast
from uuid import UUID

from ._addresses import NO_ADDRESS, Addresses
from ._base import BaseClient
from ._errors import CostAboveMaxError, Error, InvalidError
from ._keys import REQUEST_ID_BYTES, bounded
from ._log import Warnings
from ._native import Decision, Permit, Responder
from ._run import Steps
from ._types import Key, Limit, Seconds, spec_of

Request = TypeVar("Request")
T = TypeVar("T")
# A function of the request, which may be asynchronous if the framework is.
Callback: TypeAlias = Callable[[Request], T | Awaitable[T]]
Headers: TypeAlias = list[tuple[str, str]]
# The address of a request's peer, and its X-Forwarded-For headers.
Origin: TypeAlias = tuple[str, list[str]]
# A further limit of a request. A policy's name takes the key and the cost of the first limit.
Also: TypeAlias = str | Limit | Callable[[Request], Limit | None]
AsyncAlso: TypeAlias = str | Limit | Callback[Request, Limit | None]

# The name under which the ASGI scope or the WSGI environment has the decision.
DECISION = "quorate.decision"
# The code with which a WebSocket is closed if its handshake cannot get a response.
TRY_AGAIN_LATER = 1013


def _is_rate_limit(header: tuple[str, str]) -> bool:
    return header[0].lower().startswith(("x-ratelimit-", "ratelimit"))


class Admitted(NamedTuple):
    """A request that may proceed. Discard the permit when its response is complete."""

    decision: Decision
    permit: Permit
    responder: Responder

    def rate_limit_headers(self, status: int, present: Iterable[tuple[str, str]]) -> Headers:
        """Returns the rate limit headers for a response that has `present`.

        Of nested limits, the tightest shows. On a tie, the one in `present` stays.
        """
        return self.responder.headers(self.decision, status, [one for one in present if _is_rate_limit(one)])

    def all_headers(self, status: int, present: Headers) -> Headers:
        """Returns all headers of a response that has `present` from the application and from inner limits."""
        return [one for one in present if not _is_rate_limit(one)] + self.rate_limit_headers(status, present)


class Rejected(NamedTuple):
    """The response to send in place of the application's."""

    status: int
    headers: Headers
    body: bytes


def combined(headers: Headers) -> dict[str, str]:
    """Joins repeated headers, for frameworks that keep one value for each name."""
    return {name: ", ".join(value for other, value in headers if other == name) for name, _ in headers}


def can_respond(scope: Mapping[str, Any]) -> bool:
    """Returns whether the server can answer this request or WebSocket handshake with an HTTP response."""
    return scope["type"] == "http" or "websocket.http.response" in (scope.get("extensions") or {})


def asgi_origin(scope: Mapping[str, Any]) -> Origin:
    forwarded = [value.decode("latin-1") for name, value in scope["headers"] if name == b"x-forwarded-for"]
    return (scope.get("client") or [""])[0], forwarded


def wsgi_origin(environ: Mapping[str, Any]) -> Origin:
    forwarded = environ.get("HTTP_X_FORWARDED_FOR")
    return environ.get("REMOTE_ADDR") or "", [] if forwarded is None else [forwarded]


def _listed(names: Iterable[str]) -> list[str]:
    return [names] if isinstance(names, str) else list(names)


def _bounded(key: Key) -> Key:
    return bounded(key) if isinstance(key, str) else key


def _is_duration(value: object) -> bool:
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    return isinstance(seconds, int | float) and 0 <= seconds < math.inf


def address_key(trusted_proxies: Sequence[str], origin: Callable[[Request], Origin]) -> Callable[[Request], str | None]:
    """Returns the default key function."""
    addresses = Addresses(_listed(trusted_proxies))
    return lambda request: addresses.key(*origin(request))


def _call(function: Callback[Request, T], request: Request) -> Steps[T]:
    result = function(request)
    return cast("T", (yield result) if inspect.isawaitable(result) else result)


class Guard(Generic[Request]):
    def __init__(
        self,
        client: BaseClient,
        policy: str | Callback[Request, str | None],
        key: Callback[Request, Key | None] | None,
        cost: int | Callback[Request, int],
        trusted_proxies: Sequence[str],
        headers: Sequence[str],
        origin: Callable[[Request], Origin],
        *,
        also: Sequence[AsyncAlso[Request]],
        request_id: Callback[Request, Key | None] | None,
        refund_on: Container[int],
        timeout: Seconds | None,
        skip: Callback[Request, bool] | None = None,
        falls_back_to_address: bool = False,
    ) -> None:
        self._also: list[AsyncAlso[Request]] = [also] if isinstance(also, str | Limit) or callable(also) else list(also)
        if not all(isinstance(one, str | Limit) or callable(one) for one in self._also):
            raise InvalidError(f"also must list names of policies, Limits, or functions of the request, not {also!r}")
        for name, function in [("request_id", request_id), ("skip", skip)]:
            if function is not None and not callable(function):
                raise InvalidError(f"{name} must be a function of the request, not {function!r}")
        if isinstance(refund_on, str) or not isinstance(refund_on, Container):
            raise InvalidError(f"refund_on must hold statuses, as in [422, 500], not {refund_on!r}")
        if timeout is not None and not _is_duration(timeout):
            raise InvalidError(f"timeout must be a number of seconds or a timedelta, at least 0, not {timeout!r}")
        self._timeout = timeout
        self._request_id, self._refund_on, self._skip = request_id, refund_on, skip
        self._client, self._policy, self._cost = client, policy, cost
        self._address = address_key(trusted_proxies, origin)
        self._key, self._falls_back_to_address = key, falls_back_to_address
        self._responder = Responder(client._connection, _listed(headers))
        self._warn = Warnings().warn

    def _missing_key(self, policy: str, advice: str) -> Rejected:
        self._warn("a request has no key for the policy %s, so it gets 400: %s", policy, advice)
        return Rejected(*self._responder.missing_key(policy))

    def _limits(self, request: Request) -> Steps[list[Limit] | Rejected | None]:
        if self._skip is not None and (yield from _call(self._skip, request)):
            return None
        policy = (yield from _call(self._policy, request)) if callable(self._policy) else self._policy
        if policy is None:
            return None
        key = (yield from _call(self._key, request)) if self._key else None
        uses_address = self._key is None or (key is None and self._falls_back_to_address)
        if uses_address:
            key = self._address(request)
        if key is None or key == "":
            return self._missing_key(policy, NO_ADDRESS if uses_address else "the function `key` returned none")
        cost = (yield from _call(self._cost, request)) if callable(self._cost) else self._cost
        first = Limit(policy, _bounded(key), cost)
        limits = [first]
        for rule in self._also:
            one = (yield from _call(rule, request)) if callable(rule) else rule
            if isinstance(one, str):
                limits.append(Limit(one, first.key, cost))
            elif one is not None:
                if one.key in (None, ""):
                    return self._missing_key(one.policy, "its Limit in `also` has none")
                limits.append(one._replace(key=_bounded(one.key)))
        return limits

    def _id(self, request: Request) -> Steps[str | None]:
        value = (yield from _call(self._request_id, request)) if self._request_id else None
        if value is None or value == "":
            return None
        if isinstance(value, bool) or not isinstance(value, str | int | UUID):
            raise InvalidError(f"the function `request_id` must return a str, an int, a UUID or None, not {value!r}")
        return bounded(str(value).encode(errors="backslashreplace").decode(), REQUEST_ID_BYTES)

    def admit(self, request: Request) -> Steps[Admitted | Rejected | None]:
        """Checks the request's limits, and serves a leaky bucket's delay. Returns None if the request is exempt."""
        limits = yield from self._limits(request)
        if not isinstance(limits, list):
            return limits
        policies = [one.policy for one in limits]
        policy = " and ".join(policies)
        try:
            request_id = yield from self._id(request)
            specs = [spec_of(one) for one in limits]
            decision, permit = yield self._client._connection.admit(specs, request_id, self._timeout)
        except Error as error:
            if error._failure is None:
                raise
            if not isinstance(error, CostAboveMaxError):
                self._warn("cannot check the policy %s: %s", policy, error)
            return Rejected(*self._responder.failed(policies, error._failure))
        if decision.degraded and decision.cause:
            self._warn("the policy %s is decided by its fallback: %s", policy, decision.cause)
        if not decision.allowed:
            return Rejected(*self._responder.denied(decision))
        return Admitted(decision, permit, self._responder)

    def conclude(self, admitted: Admitted, status: int) -> Steps[None]:
        """Refunds the request if its status is not billed. Run it before responding, so that a retry is charged anew.

        The charge of a request ID stays if another request with that ID was served, or is still running.
        """
        if status not in self._refund_on:
            return
        try:
            yield self._client._connection.refund(admitted.decision, None)
        except Error as error:
            self._warn("a request with status %d may stay charged: %s", status, error)
