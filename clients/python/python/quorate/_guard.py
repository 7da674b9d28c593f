"""The part of the web integrations that no framework affects. It behaves like the Rust client's tower layer."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar

from ._addresses import NO_ADDRESS, Addresses
from ._base import BaseClient
from ._errors import CostAboveMaxError, Error
from ._keys import bounded
from ._log import Warnings
from ._native import Decision, Permit, Responder, sleep
from ._run import Steps
from ._types import Key

Request = TypeVar("Request")
Headers: TypeAlias = list[tuple[str, str]]
# The address of a request's peer, and its X-Forwarded-For headers.
Origin: TypeAlias = tuple[str, list[str]]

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
        """Returns the rate limit headers for a response that has `present`. Of nested limits, the tightest shows."""
        return self.responder.headers(self.decision, status, [one for one in present if _is_rate_limit(one)])

    def all_headers(self, status: int, present: Headers) -> Headers:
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


class Guard(Generic[Request]):
    def __init__(
        self,
        client: BaseClient,
        policy: str | Callable[[Request], str | None],
        key: Callable[[Request], Key | None] | None,
        cost: int | Callable[[Request], int],
        trusted_proxies: Sequence[str],
        headers: Sequence[str],
        origin: Callable[[Request], Origin],
        falls_back_to_address: bool = False,
    ) -> None:
        addresses = Addresses(_listed(trusted_proxies))
        self._client, self._policy, self._cost = client, policy, cost
        self._address: Callable[[Request], str | None] = lambda request: addresses.key(*origin(request))
        self._key, self._falls_back_to_address = key, falls_back_to_address
        self._responder = Responder(client._connection, _listed(headers))
        self._warn = Warnings().warn

    def admit(self, request: Request) -> Steps[Admitted | Rejected | None]:
        """Checks the request's limit, and serves a leaky bucket's delay. Returns None if the request has no policy."""
        policy = self._policy(request) if callable(self._policy) else self._policy
        if policy is None:
            return None
        key = self._key(request) if self._key else None
        uses_address = self._key is None or (key is None and self._falls_back_to_address)
        if uses_address:
            key = self._address(request)
        if key is None or key == "":
            advice = NO_ADDRESS if uses_address else "the function `key` returned none"
            self._warn("a request has no key for the policy %s, so it gets 400: %s", policy, advice)
            return Rejected(*self._responder.missing_key(policy))
        cost = self._cost(request) if callable(self._cost) else self._cost
        limit = (policy, bounded(key) if isinstance(key, str) else key, cost, None, None, None, False)
        try:
            decision, permit = yield self._client._connection.permit((limit,), None, None, None)
        except Error as error:
            if error._failure is None:
                raise
            if not isinstance(error, CostAboveMaxError):
                self._warn("cannot check the policy %s: %s", policy, error)
            return Rejected(*self._responder.failed(policy, error._failure))
        if decision.degraded and decision.cause:
            self._warn("the policy %s is decided by its fallback: %s", policy, decision.cause)
        if not decision.allowed:
            return Rejected(*self._responder.denied(decision))
        if decision.delay:
            yield sleep(decision.delay)
        return Admitted(decision, permit, self._responder)
