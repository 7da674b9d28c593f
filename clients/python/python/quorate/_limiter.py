"""The part of the web integrations that no framework affects. It behaves like the Rust client's tower layer."""

import json
from collections.abc import Awaitable, Callable, Container, Hashable, Iterable, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from itertools import chain
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar, cast

from ._addresses import NO_ADDRESS, Origin, address_key
from ._base import BaseClient
from ._bill import BILLS, Bill
from ._errors import CostAboveMaxError, Error, InvalidError, Refusal, UnavailableError
from ._exchange import EXCHANGE, Exchange
from ._keys import bounded
from ._late_keys import REVIEWS, Context, LateKeys
from ._log import Warnings
from ._native import Decision, Permit, Responder
from ._orders import ReadBody, Supplied, bound_id
from ._run import Steps, call_function, finish_steps
from ._streams import hang_up_probe
from ._tickets import TICKETS, OpenTicket, is_preflight
from ._types import Key, Limit, Seconds, is_duration, listed, spec_of

Request = TypeVar("Request")
T = TypeVar("T")
# A function of the request, which may be asynchronous if the framework is.
Callback: TypeAlias = Callable[[Request], T | Awaitable[T]]
Headers: TypeAlias = list[tuple[str, str]]
# A further limit of a request. A policy's name takes the key and the cost of the first limit.
Also: TypeAlias = str | Limit | Callable[[Request], Limit | None]
AsyncAlso: TypeAlias = str | Limit | Callback[Request, Limit | None]
# All limits of a request. None stands for a limit that does not apply.
Limits: TypeAlias = Iterable[Limit | None]

# The name under which the ASGI scope or the WSGI environment has the decision.
DECISION = "quorate.decision"
# The name under which it has the limits that each function `limits` has been granted.
_GRANTED = "quorate.granted"
# The code with which a WebSocket is closed if its handshake cannot get a response.
TRY_AGAIN_LATER = 1013


def _is_rate_limit(header: tuple[str, str]) -> bool:
    return header[0].lower().startswith(("x-ratelimit-", "ratelimit"))


class Admitted(NamedTuple):
    """A request that may proceed. Discard the permit when its response is complete."""

    decision: Decision
    permit: Permit
    responder: Responder
    # None if no ending of the request is free.
    bill: Bill | None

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


# None stands for a request that has had no check.
Verdict: TypeAlias = Admitted | Rejected | None


def _problem(status: int, title: str, detail: str) -> Rejected:
    body = json.dumps({"status": status, "title": title, "detail": detail}).encode()
    return Rejected(status, [("content-type", "application/problem+json"), ("cache-control", "no-store")], body)


# Nobody reads this response, but access logs show it. The status is the one that nginx logs in this case.
CUSTOMER_LEFT = _problem(499, "Client Closed Request", "the request was not served")


def combined(headers: Headers) -> dict[str, str]:
    """Joins repeated headers, for frameworks that keep one value for each name."""
    joined: dict[str, str] = {}
    for name, value in headers:
        joined[name] = f"{joined[name]}, {value}" if name in joined else value
    return joined


def can_respond(scope: Mapping[str, Any]) -> bool:
    """Returns whether the server can answer this request or WebSocket handshake with an HTTP response."""
    return scope["type"] == "http" or "websocket.http.response" in (scope.get("extensions") or {})


def _bounded(limit: Limit) -> Limit:
    key = bounded(limit.key) if isinstance(limit.key, str) else limit.key
    return limit if key is limit.key else limit._replace(key=key)


def _call_each(rules: Sequence[Callback[Request, Limit | None]], request: Request) -> Steps[list[Limit]]:
    limits = []
    for rule in rules:
        if isinstance(one := (yield from call_function(rule, request)), Limit):
            limits.append(one)
    return limits


def _bills(context: Context) -> list[Bill]:
    exchange: Exchange | None = context.get(EXCHANGE)
    return context.setdefault(BILLS, []) if exchange is None else exchange.bills


def _refuse(context: Context, rejected: Rejected) -> Steps[Rejected]:
    """Refunds what earlier limiters have billed."""
    # A review would take the limits that were not granted for ones that were left out.
    context.pop(REVIEWS, None)
    for bill in list(_bills(context)):
        yield from bill.waive()
    return rejected


def _abandon(bill: Bill, permit: Permit, context: Context) -> Steps[Rejected]:
    permit.discard()
    yield from bill.give_up()
    return (yield from _refuse(context, CUSTOMER_LEFT))


async def unless_left(verdict: Admitted, scope: Context) -> Admitted | Rejected:
    """Asks the ASGI server whether the customer of a request with an ID is still there, and otherwise gives it up."""
    bill = verdict.bill
    if bill is None or not bill.has_id or EXCHANGE not in scope:
        return verdict
    try:
        await scope[EXCHANGE].poll()
    except BaseException:
        await finish_steps(_abandon(bill, verdict.permit, scope))
        raise
    return await finish_steps(_abandon(bill, verdict.permit, scope)) if bill.has_left() else verdict


class Limiter(Generic[Request]):
    """Decides requests. `quorate.asgi.RateLimitMiddleware` documents the options."""

    def __init__(
        self,
        client: BaseClient,
        origin: Callable[[Request], Origin],
        policy: str | Callback[Request, str | None],
        *,
        limits: Callback[Request, Limits] | None,
        skip: Callback[Request, bool] | None,
        key: Callback[Request, Key | None] | None,
        cost: int | Callback[Request, int],
        also: Sequence[AsyncAlso[Request]],
        request_id: Callback[Request, Supplied] | None,
        refund_on: Container[int],
        timeout: Seconds | None,
        trusted_proxies: Sequence[str] | None,
        headers: Sequence[str],
        if_unchecked: bool = False,
        falls_back_to_address: bool = False,
        has_user_in_context: bool = True,
    ) -> None:
        self._also: list[AsyncAlso[Request]] = [also] if isinstance(also, str | Limit) or callable(also) else list(also)
        if not all(isinstance(one, str | Limit) or callable(one) for one in self._also):
            raise InvalidError(f"also must list names of policies, Limits, or functions of the request, not {also!r}")
        for name, function in [("limits", limits), ("request_id", request_id), ("skip", skip)]:
            if function is not None and not callable(function):
                raise InvalidError(f"{name} must be a function of the request, not {function!r}")
        if limits is None and policy == "":
            raise InvalidError("pass the name of a policy, or a function as `limits`")
        if limits is not None and (policy != "" or key is not None or cost != 1 or self._also or trusted_proxies):
            raise InvalidError(
                "`limits` returns whole limits, so leave out policy, key, cost, also and trusted_proxies; "
                "`client_address(trusted_proxies)` returns a function for the address"
            )
        if if_unchecked and request_id is not None:
            raise InvalidError("if_unchecked takes no request_id; give that to the limiter after authentication")
        if isinstance(refund_on, str) or not isinstance(refund_on, Container):
            raise InvalidError(f"refund_on must hold statuses, as in [422, 500], not {refund_on!r}")
        if timeout is not None and not is_duration(timeout):
            raise InvalidError(f"timeout must be a number of seconds or a timedelta, at least 0, not {timeout!r}")
        self._timeout = timeout
        self._request_id, self._refund_on, self._skip, self._all = request_id, refund_on, skip, limits
        self._client, self._connection, self._policy, self._cost = client, client._connection, policy, cost
        # Django's middleware and a throttle may share a function, and then count as one limiter.
        self._identity = (id(client), limits if isinstance(limits, Hashable) else id(limits))
        needs_address = limits is None and (key is None or falls_back_to_address)
        self._address = address_key(trusted_proxies if needs_address else trusted_proxies or (), origin)
        self._key, self._falls_back_to_address = key, falls_back_to_address
        self._responder = Responder(client._connection, listed(headers))
        self._warn = Warnings().warn
        self.is_guard = if_unchecked
        self._has_billed_limit = False
        # A second call of a function in `also` needs a reason, because its author expects one call for each request.
        self._late_keys = LateKeys(needs_change=limits is None and has_user_in_context)

    def _log_refusal(self, status: int, policies: Sequence[str], cause: object) -> None:
        names = f" of the policy {' and '.join(policies)}" if policies else ""
        self._warn("a request gets %d without a check%s: %s", status, names, cause, subject=str(status))

    def _missing_key(self, policy: str, advice: str) -> Rejected:
        self._log_refusal(400, [policy], f"it has no key; {advice}")
        return Rejected(*self._responder.missing_key(policy))

    def _failed(self, error: Error, limits: list[Limit]) -> Rejected:
        """Returns the response to an error, or raises one that is the application's."""
        policies = [one.policy for one in limits]
        if isinstance(error, Refusal):
            rejected = _problem(error.status, HTTPStatus(error.status).phrase, error.detail)
        elif error._failure is None or not limits:
            raise error
        else:
            rejected = Rejected(*self._responder.failed(policies, error._failure))
        if not isinstance(error, CostAboveMaxError) and error.kind != "key_reused":
            cause = f"{error}; it has no fallback" if isinstance(error, UnavailableError) else error
            self._log_refusal(rejected.status, policies, cause)
        return rejected

    def _all_limits(self, function: Callback[Request, Limits], request: Request) -> Steps[list[Limit]]:
        result = yield from call_function(function, request)
        is_iterable = isinstance(result, list) or (isinstance(result, Iterable) and not isinstance(result, Limit))
        items: list[object] = list(result) if is_iterable else [result]
        limits = []
        for one in items:
            if isinstance(one, Limit):
                limits.append(one)
            elif one is not None or result is None:
                kinds = ", ".join(type(one).__name__ for one in items[:3])
                raise InvalidError(f"the function `limits` must return a list of Limits, but has returned {kinds}")
        return limits

    def _granted(self, context: Context) -> list[Limit]:
        return cast("list[Limit]", context.setdefault(_GRANTED, {}).setdefault(self._identity, []))

    def _limits(self, request: Request, context: Context) -> Steps[list[Limit] | Rejected]:
        """Returns the limits that the request has yet to pass."""
        if self._skip is not None and (yield from call_function(self._skip, request)):
            return []
        if self._all is not None:
            limits = yield from self._all_limits(self._all, request)
            for limit in limits:
                if limit.key in (None, ""):
                    advice = f"its Limit in `limits` has none; leave such a limit out, or else {NO_ADDRESS}"
                    return self._missing_key(limit.policy, advice)
            granted = self._granted(context)
            if not self.is_guard and self._late_keys.takes_sample():
                self._late_keys.watch(context, chain(limits, granted), partial(self._all_limits, self._all, request))
            return [one for one in map(_bounded, limits) if one not in granted]
        policy = (yield from call_function(self._policy, request)) if callable(self._policy) else self._policy
        if policy is None:
            return []
        key = (yield from call_function(self._key, request)) if self._key else None
        uses_address = self._key is None or (key is None and self._falls_back_to_address)
        if uses_address:
            key = self._address(request)
        if key is None or key == "":
            return self._missing_key(policy, NO_ADDRESS if uses_address else "the function `key` returned none")
        cost = (yield from call_function(self._cost, request)) if callable(self._cost) else self._cost
        first = _bounded(Limit(policy, key, cost))
        limits = [first]
        unused = []
        for rule in self._also:
            one = (yield from call_function(rule, request)) if callable(rule) else rule
            if isinstance(one, str):
                limits.append(Limit(one, first.key, cost))
            elif one is not None:
                if one.key in (None, ""):
                    return self._missing_key(one.policy, "its Limit in `also` has none")
                limits.append(_bounded(one))
            elif callable(rule):
                unused.append(rule)
        if unused and not self.is_guard and self._late_keys.takes_sample():
            self._late_keys.watch(context, limits, partial(_call_each, unused, request))
        return limits

    def _conclude(
        self, decision: Decision, permit: Permit, limits: list[Limit], context: Context
    ) -> Steps[Admitted | Rejected]:
        """Opens the bill of a grant. Gives up a request that can no longer be served."""
        if not decision.allowed:
            return (yield from _refuse(context, Rejected(*self._responder.denied(decision))))
        exchange: Exchange | None = context.get(EXCHANGE)
        if exchange is not None and permit.is_held():
            exchange.permits.append(permit)
        has_id = decision.request_id is not None
        self._has_billed_limit |= decision.is_billed
        # A caller that skips the billed limits, as on a free tier, must not escape the others by failing.
        refund_on = () if self._has_billed_limit and not decision.is_billed else self._refund_on
        # A guard's ticket holds its charge.
        if self.is_guard or not (decision.is_billed or has_id or refund_on != ()):
            return Admitted(decision, permit, self._responder, None)
        has_left = hang_up_probe(context) if exchange is None else exchange.has_left
        bill = Bill(self._connection, decision, limits, has_id=has_id, refund_on=refund_on, has_left=has_left)
        if (has_id and has_left()) or (exchange is not None and exchange.has_failed):
            return (yield from _abandon(bill, permit, context))
        _bills(context).append(bill)
        return Admitted(decision, permit, self._responder, bill)

    def admit(
        self, request: Request, context: Context, read_body: ReadBody, *, is_unhandled: bool = False
    ) -> Steps[Verdict]:
        """Checks the request's limits with those of its tickets, and serves a leaky bucket's delay.

        If it `is_unhandled`, as `OPTIONS` or a redirect that the framework answers, its billed limits and its ID are
        left out.
        """
        limits: list[Limit] = []
        try:
            found = yield from self._limits(request, context)
            if isinstance(found, Rejected):
                return (yield from _refuse(context, found))
            if not (limits := found):
                return None
            specs, tickets = list(map(spec_of, limits)), context.get(TICKETS, ())
            if is_unhandled:
                decision, permit = yield self._connection.admit_unbilled(specs, self._timeout, tickets)
            else:
                supplied = (yield from call_function(self._request_id, request)) if self._request_id else None
                request_id = yield from bound_id(supplied, context, read_body)
                decision, permit = yield self._connection.admit(specs, request_id, self._timeout, tickets)
        except Error as error:
            return (yield from _refuse(context, self._failed(error, limits)))
        if self._all is not None and decision.allowed:
            self._granted(context).extend(limits)
        return (yield from self._conclude(decision, permit, limits, context))

    def guard(self, request: Request, context: Context) -> Steps[tuple[Verdict, OpenTicket | None]]:
        """Gives the request a ticket. There is a verdict only if the request had to be checked first."""
        limits: list[Limit] = []
        verdict: Verdict = None
        try:
            found = yield from self._limits(request, context)
            if isinstance(found, Rejected):
                return (yield from _refuse(context, found)), None
            if not (limits := found):
                return None, None
            specs = list(map(spec_of, limits))
            if (ticket := self._connection.defer(specs, self._timeout)) is None:
                decision, permit, ticket = yield self._connection.enter(specs, self._timeout)
                verdict = yield from self._conclude(decision, permit, limits, context)
        except Error as error:
            return (yield from _refuse(context, self._failed(error, limits))), None
        if ticket is None:
            return verdict, None
        context.setdefault(TICKETS, []).append(ticket)
        return verdict, OpenTicket(ticket, is_preflight(context), self._refund_on)
