"""The part of the web integrations that no framework affects. It behaves like the Rust client's tower layer."""

import json
from collections.abc import Awaitable, Callable, Container, Hashable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar, cast
from uuid import UUID

from ._addresses import NO_ADDRESS, Origin, address_key
from ._base import BaseClient
from ._bill import BILLS, Bill
from ._caching import uncached
from ._errors import CostAboveMaxError, Error, InvalidError, UnavailableError
from ._exchange import EXCHANGE, Exchange
from ._keys import bounded, sent_id
from ._late_keys import REVIEWS, Context, LateKeys
from ._log import SETUP_INTERVAL_SECONDS, Warnings
from ._native import Decision, Permit, Responder
from ._run import Steps, call_function, finish_steps
from ._streams import hang_up_probe
from ._types import Key, Limit, Seconds, is_duration, listed, spec_of
from ._unchecked import MARK, Mark, cors_headers, is_preflight, is_replaceable, mark_exempt, mark_rejected
from ._unhandled import is_unhandled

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
_FRAMEWORKS = ("django", "fastapi", "flask", "rest_framework", "starlette")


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

    def in_place_of(self, headers: Headers) -> "Rejected":
        """Returns the rejection that replaces a response with `headers`."""
        return self._replace(headers=self.headers + cors_headers(headers))


# Nobody reads this response, but access logs show it. The status is the one that nginx logs in this case.
CUSTOMER_LEFT = Rejected(
    499,
    [("content-type", "application/problem+json"), ("cache-control", "no-store")],
    json.dumps({"status": 499, "title": "Client Closed Request", "detail": "the request was not served"}).encode(),
)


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


def own_name(handler: object) -> str | None:
    """Returns the name of a route's handler, unless it is the framework's, as for static files or an API's manual."""
    handler = getattr(handler, "view_class", handler)
    module = str(getattr(handler, "__module__", None))
    if handler is None or module.partition(".")[0] in _FRAMEWORKS:
        return None
    return f"{module}.{getattr(handler, '__qualname__', type(handler).__qualname__)}"


def _call_each(rules: Sequence[Callback[Request, Limit | None]], request: Request) -> Steps[list[Limit]]:
    limits = []
    for rule in rules:
        if isinstance(one := (yield from call_function(rule, request)), Limit):
            limits.append(one)
    return limits


def _abandon(bill: Bill, permit: Permit, context: Context) -> Steps[Rejected]:
    permit.discard()
    mark_rejected(context)
    context.pop(REVIEWS, None)
    yield from bill.give_up()
    return CUSTOMER_LEFT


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


class Guard(Generic[Request]):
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
        request_id: Callback[Request, Key | None] | None,
        refund_on: Container[int],
        timeout: Seconds | None,
        trusted_proxies: Sequence[str],
        headers: Sequence[str],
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
        if isinstance(refund_on, str) or not isinstance(refund_on, Container):
            raise InvalidError(f"refund_on must hold statuses, as in [422, 500], not {refund_on!r}")
        if timeout is not None and not is_duration(timeout):
            raise InvalidError(f"timeout must be a number of seconds or a timedelta, at least 0, not {timeout!r}")
        self._timeout = timeout
        self._request_id, self._refund_on, self._skip, self._all = request_id, refund_on, skip, limits
        self._refunds_by_status = refund_on != ()
        self._client, self._connection, self._policy, self._cost = client, client._connection, policy, cost
        self._fixed_policy = policy if limits is None and isinstance(policy, str) else None
        # Django's middleware and a throttle may share a function, and then count as one limiter.
        self._identity = (id(client), limits if isinstance(limits, Hashable) else id(limits))
        self._address = address_key(trusted_proxies, origin)
        self._key, self._falls_back_to_address = key, falls_back_to_address
        self._responder = Responder(client._connection, listed(headers))
        self._warn = Warnings().warn
        self.warn_of_setup = Warnings(SETUP_INTERVAL_SECONDS).warn
        # A second call of a function in `also` needs a reason, because its author expects one call for each request.
        self._late_keys = LateKeys(needs_change=limits is None and has_user_in_context)

    def _missing_key(self, policy: str, advice: str) -> Rejected:
        self._warn("a request has no key for the policy %s, so it gets 400: %s", policy, advice)
        return Rejected(*self._responder.missing_key(policy))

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

    def _limits(self, request: Request, context: Context) -> Steps[list[Limit] | Rejected | None]:
        """Returns the limits that the request has yet to pass, or None if it is exempt."""
        if self._skip is not None and (yield from call_function(self._skip, request)):
            return None
        if self._all is not None:
            limits = yield from self._all_limits(self._all, request)
            for limit in limits:
                if limit.key in (None, ""):
                    advice = f"its Limit in `limits` has none; leave such a limit out, or else {NO_ADDRESS}"
                    return self._missing_key(limit.policy, advice)
            granted = self._granted(context)
            if self._late_keys.takes_sample():
                self._late_keys.watch(context, chain(limits, granted), partial(self._all_limits, self._all, request))
            return [one for one in map(_bounded, limits) if one not in granted] if limits else None
        policy = (yield from call_function(self._policy, request)) if callable(self._policy) else self._policy
        if policy is None:
            return None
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
        if unused and self._late_keys.takes_sample():
            self._late_keys.watch(context, limits, partial(_call_each, unused, request))
        return limits

    def _id(self, function: Callback[Request, Key | None], request: Request) -> Steps[str | None]:
        value = yield from call_function(function, request)
        if value is None or value == "":
            return None
        if isinstance(value, bool) or not isinstance(value, str | int | UUID):
            raise InvalidError(f"the function `request_id` must return a str, an int, a UUID or None, not {value!r}")
        return sent_id(str(value))

    def _decide(self, limits: list[Limit], request_id: str | None) -> Steps[tuple[Decision, Permit]]:
        result: tuple[Decision, Permit] = yield self._connection.admit(
            list(map(spec_of, limits)), request_id, self._timeout
        )
        return result

    def _unbilled(self, limits: list[Limit]) -> list[Limit]:
        return [one for one in limits if not self._connection.is_billed(one.policy)]

    def _decide_unbilled(self, limits: list[Limit]) -> Steps[tuple[Decision, Permit] | None]:
        """Checks the limits that are not billed. Returns None if there are none."""
        while limits := self._unbilled(limits):
            decision, permit = yield from self._decide(limits, None)
            # The client may have learned only during the check that a limit is billed.
            if self._unbilled(limits) == limits:
                return decision, permit
            permit.discard()
            if decision.allowed:
                yield self._connection.refund(decision, None)
        return None

    def _bill(self, decision: Decision, limits: list[Limit], has_id: bool, context: Context) -> Bill | None:
        """Returns the bill of a grant, or None if no ending of the request is free."""
        unbilled = self._unbilled(limits)
        is_billed = len(unbilled) < len(limits)
        if not (is_billed or has_id or self._refunds_by_status):
            return None
        return Bill(
            self._connection,
            decision,
            is_billed=is_billed,
            unbilled=list(map(spec_of, unbilled)),
            has_id=has_id,
            refund_on=self._refund_on,
            has_left=context[EXCHANGE].has_left if EXCHANGE in context else hang_up_probe(context),
            warn=self._warn,
        )

    def admit(
        self, request: Request, context: Context, *, has_run: bool = False, is_unhandled: bool = False
    ) -> Steps[Admitted | Rejected | None]:
        """Checks the request's limits, and serves a leaky bucket's delay. Returns None if there is none to check.

        Unless its handler `has_run`, a request that can no longer be served is given up. If it `is_unhandled`, as
        `OPTIONS` or a redirect that the framework answers, its billed limits and its ID are left out.
        """
        # If a function raises, as authentication may, the request is still unchecked.
        limits = yield from self._limits(request, context)
        if limits is None:
            mark_exempt(context)
            return None
        if isinstance(limits, Rejected):
            mark_rejected(context)
            return limits
        if not limits:
            return None
        request_id = None
        try:
            if self._request_id and not is_unhandled:
                request_id = yield from self._id(self._request_id, request)
            result = yield from self._decide_unbilled(limits) if is_unhandled else self._decide(limits, request_id)
        except Error as error:
            if error._failure is None:
                raise
            policies = [one.policy for one in limits]
            if isinstance(error, UnavailableError):
                self._warn("cannot check the policy %s: %s; it has no fallback", " and ".join(policies), error)
            elif not isinstance(error, CostAboveMaxError) and error.kind != "key_reused":
                self._warn("cannot check the policy %s: %s", " and ".join(policies), error)
            mark_rejected(context)
            return Rejected(*self._responder.failed(policies, error._failure))
        if result is None:
            mark_exempt(context)
            return None
        decision, permit = result
        if not decision.allowed:
            mark_rejected(context, decision)
            # A review would take the limits that were not granted for ones that were left out.
            context.pop(REVIEWS, None)
            return Rejected(*self._responder.denied(decision))
        bill = self._bill(decision, self._unbilled(limits) if is_unhandled else limits, request_id is not None, context)
        if bill is not None:
            exchange: Exchange | None = context.get(EXCHANGE)
            if not has_run and ((bill.has_id and bill.has_left()) or (exchange is not None and exchange.has_failed)):
                return (yield from _abandon(bill, permit, context))
            (context.setdefault(BILLS, []) if exchange is None else exchange.bills).append(bill)
        if MARK in context:
            context[MARK].granted += tuple([one.policy for one in limits])
        if self._all is not None:
            self._granted(context).extend(limits)
        return Admitted(decision, permit, self._responder, bill)

    def _has_part_in(self, denial: Decision) -> bool:
        """Returns whether this guard's policy, if it has a fixed one, is among those that have denied."""
        policy = self._fixed_policy
        return policy is None or any(one.policy == policy and not one.allowed for one in denial.limits)

    def _has_seen(self, mark: Mark) -> bool:
        policy = self._fixed_policy
        return mark.is_rejected or (bool(mark.granted) if policy is None else policy in mark.granted)

    def lets_response_pass(self, mark: Mark) -> bool:
        """Returns whether `check_response` has nothing to do, whatever the response is."""
        return mark.denial is None and self._has_seen(mark)

    def check_response(
        self, request: Request, context: Context, status: int, headers: Headers, handler: object = None
    ) -> Steps[Headers | Rejected]:
        """Checks a request as its response starts, unless a limiter has seen it. `handler` is the route's, if known.

        Returns the headers to send in place of `headers`, or a whole other response.
        """
        mark: Mark = context[MARK]
        if self._has_seen(mark):
            # Layers in between add their own headers to a denial, which would show that the token was right.
            if status != 429 or mark.denial is None:
                return headers
            if self._has_part_in(mark.denial):
                return Rejected(*self._responder.denied(mark.denial)).in_place_of(headers)
            return uncached(headers)
        # This includes the 101 of a WebSocket.
        is_served = status < 300
        if is_served and is_preflight(context):
            return headers
        if (mark.granted or mark.is_exempt) and status not in (401, 403):
            is_suspect = is_served and not mark.is_exempt
            if is_suspect and not (self._skip is not None and (yield from call_function(self._skip, request))):
                self.warn_of_setup(
                    "a request was served without a check of the policy %s, so a right token passes where a wrong one "
                    "gets 429; add that policy to the limiter that has checked %s",
                    self._fixed_policy,
                    " and ".join(mark.granted),
                )
            return headers
        verdict = yield from self.admit(
            request, context, has_run=True, is_unhandled=is_unhandled(context, status, headers)
        )
        if verdict is None:
            return headers
        is_kept = isinstance(verdict, Rejected) and not is_replaceable(context, status)
        name = own_name(handler)
        if (is_served and name) or is_kept:
            self.warn_of_setup(
                "a request for %s was served without a check before its handler; give the route a limiter, or "
                "exempt it with `skip`",
                name or "a route",
            )
        if isinstance(verdict, Admitted):
            verdict.permit.discard()
            if verdict.bill is not None:
                yield from verdict.bill.respond(status)
            return verdict.all_headers(status, headers)
        return headers if is_kept else verdict.in_place_of(headers)
