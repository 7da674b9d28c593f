"""Middleware for Django's `MIDDLEWARE`, under WSGI or ASGI."""

import asyncio
from collections.abc import Callable, Container, Sequence
from functools import partial
from typing import Any

from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase
from django.utils.deprecation import MiddlewareMixin

from ._addresses import address_key
from ._api_keys import wsgi_api_key
from ._bill import Bill
from ._clients import Client
from ._django import (
    context_of,
    django_origin,
    framework_answers,
    read_body,
    release_after,
    report_response,
    response_of,
    watch_endings,
)
from ._exchange import EXCHANGE
from ._late_keys import REVIEWS, review
from ._limiter import DECISION, Admitted, Also, Limiter, Limits, Rejected, Verdict, combined
from ._orders import Supplied
from ._run import wait_for_steps
from ._tickets import OpenTicket, allows_origin, is_preflight
from ._types import Key, Seconds

__all__ = ["api_key", "client_address", "middleware"]


def api_key(header: str) -> Callable[[HttpRequest], str | None]:
    """Returns a key function that hashes the API key in `header`, or the bearer token in "authorization".

    It takes a request of Django or REST Framework, and returns None if the header is missing, empty or repeated.
    A value with a comma counts as repeated.
    It does not validate the key, so authenticate first, or each made-up key gets a limit of its own.
    """
    key = wsgi_api_key(header)
    return lambda request: key(request.META)


def client_address(trusted_proxies: Sequence[str]) -> Callable[[HttpRequest], str | None]:
    """Returns the default key function, for use in your own `limits`.

    It takes a request of Django or REST Framework, and returns the client's IPv4 address or IPv6 /64, or None.
    """
    return address_key(trusted_proxies, django_origin)


def _is_throttled_by(view: object, limits: object) -> bool:
    """Returns whether REST Framework checks `limits` for this view, after its own authentication."""
    of_class = getattr(getattr(view, "cls", None), "throttle_classes", ())
    throttles = getattr(view, "initkwargs", {}).get("throttle_classes", of_class)
    return isinstance(throttles, Sequence) and any(limits in getattr(one, "_quorate_limits", ()) for one in throttles)


def _may_have_signed_in(request: HttpRequest) -> bool:
    """Returns whether the request has begun a session or changed its key, as `login` does."""
    session = getattr(request, "session", None)
    key = request.COOKIES.get(settings.SESSION_COOKIE_NAME, "")
    return getattr(session, "modified", False) and getattr(session, "session_key", None) != key


def _framework_answers(request: HttpRequest, view: object) -> bool:
    # A function would do its work for any method, whereas a class may leave OPTIONS to the framework.
    view_class = getattr(view, "view_class", None) or getattr(view, "cls", None)
    return framework_answers(request, view_class) and "options" not in getattr(view, "actions", ())


class _Middleware(MiddlewareMixin):
    """Follows a request from its verdict to its end. Under ASGI, Django runs the `process_` methods on a thread."""

    _limiter: Limiter[HttpRequest]

    def _apply(self, request: HttpRequest, verdict: Verdict) -> HttpResponseBase | None:
        if isinstance(verdict, Admitted):
            vars(request).setdefault("_quorate_admitted", {})[self] = verdict
        # Under ASGI, this thread goes on after the request was canceled, but the view will not run.
        if vars(request).get("_quorate_interrupted") and (bill := self._interrupt(request)):
            wait_for_steps(bill.give_up())
        return response_of(request, verdict) if isinstance(verdict, Rejected) else None

    def process_response(self, request: HttpRequest, response: HttpResponseBase) -> HttpResponseBase:
        verdict: Admitted | None = vars(request).get("_quorate_admitted", {}).pop(self, None)
        if verdict is None:
            return response
        release_after(response, verdict.permit)
        if verdict.bill is not None:
            report_response(request, response, verdict.bill)
        for name, value in combined(verdict.rate_limit_headers(response.status_code, response.items())).items():
            response[name] = value
        return response

    def _interrupt(self, request: HttpRequest) -> Bill | None:
        """Ends a request that gets no response, and returns its bill."""
        verdict: Admitted | None = vars(request).get("_quorate_admitted", {}).pop(self, None)
        if verdict is None:
            return None
        verdict.permit.discard()
        return verdict.bill

    def __call__(self, request: HttpRequest) -> Any:
        """Also reports the exceptions for which Django makes no response, such as that of a timeout."""
        try:
            return super().__call__(request)
        except BaseException as error:
            bill = self._interrupt(request)
            # Under ASGI, only the exchange can tell a cancellation from a hang-up.
            if bill is not None and (EXCHANGE in context_of(request) or not isinstance(error, asyncio.CancelledError)):
                wait_for_steps(bill.fail(error))
            raise

    async def __acall__(self, request: HttpRequest) -> HttpResponseBase:
        try:
            return await super().__acall__(request)
        except BaseException as error:
            bill = self._interrupt(request)
            vars(request)["_quorate_interrupted"] = True
            if bill is not None and (exchange := context_of(request).get(EXCHANGE)):
                await exchange.fail([bill], error)
            raise


class _BeforeView(_Middleware):
    """Checks once all middleware has seen the request."""

    _limits: object

    def process_view(self, request: HttpRequest, view: object, *_: object) -> HttpResponseBase | None:
        is_unhandled = _framework_answers(request, view)
        if is_unhandled and is_preflight(request.META):
            return None
        if self._limits is not None and _is_throttled_by(view, self._limits):
            return None
        read = partial(read_body, request)
        verdict = wait_for_steps(self._limiter.admit(request, context_of(request), read, is_unhandled=is_unhandled))
        if isinstance(verdict, Admitted):
            request.META[DECISION] = verdict.decision
        return self._apply(request, verdict)

    def process_response(self, request: HttpRequest, response: HttpResponseBase) -> HttpResponseBase:
        context = context_of(request)
        # A request that signs its user in has rightly been checked without one.
        if REVIEWS in context and not _may_have_signed_in(request):
            wait_for_steps(review(context, request.resolver_match and request.resolver_match.func))
        context.pop(REVIEWS, None)
        return super().process_response(request, response)


class _Guard(_Middleware):
    def process_request(self, request: HttpRequest) -> HttpResponseBase | None:
        verdict, ticket = wait_for_steps(self._limiter.guard(request, context_of(request)))
        vars(request).setdefault("_quorate_tickets", {})[self] = ticket
        if isinstance(verdict, Rejected) and is_preflight(request.META):
            # Middleware further out may add the CORS headers. A browser that gets none sends nothing more.
            return HttpResponse()
        return self._apply(request, verdict)

    def _take_ticket(self, request: HttpRequest) -> OpenTicket | None:
        ticket: OpenTicket | None = vars(request).get("_quorate_tickets", {}).pop(self, None)
        return ticket

    def process_response(self, request: HttpRequest, response: HttpResponseBase) -> HttpResponseBase:
        if (ticket := self._take_ticket(request)) is not None:
            view = request.resolver_match and request.resolver_match.func
            is_answer = ticket.is_preflight and (allows_origin(response.items()) or _framework_answers(request, view))
            ticket.respond(response.status_code, answers_preflight=is_answer)
        return super().process_response(request, response)

    def _interrupt(self, request: HttpRequest) -> Bill | None:
        if (ticket := self._take_ticket(request)) is not None:
            ticket.close()
        return super()._interrupt(request)


def middleware(
    client: Client,
    policy: str | Callable[[HttpRequest], str | None] = "",
    *,
    limits: Callable[[HttpRequest], Limits] | None = None,
    if_unchecked: bool = False,
    skip: Callable[[HttpRequest], bool] | None = None,
    key: Callable[[HttpRequest], Key | None] | None = None,
    cost: int | Callable[[HttpRequest], int] = 1,
    also: Sequence[Also[HttpRequest]] = (),
    request_id: Callable[[HttpRequest], Supplied] | None = None,
    refund_on: Container[int] = (),
    timeout: Seconds | None = None,
    trusted_proxies: Sequence[str] | None = None,
    headers: Sequence[str] = ("x-ratelimit",),
) -> type[MiddlewareMixin]:
    """Returns a middleware class that answers denials with 429. Assign it to a name, and list that in `MIDDLEWARE`.

    It checks just before the view, so `request.user` is known. It leaves a view of REST Framework to that view's
    `quorate.drf.throttle`, if both have the same `limits`. With `if_unchecked`, list it after CORS and before
    authentication.

    The arguments are those of `quorate.asgi.RateLimitMiddleware`, with synchronous functions of the `HttpRequest`. The
    view finds the decision in `request.META["quorate.decision"]`.
    """
    limiter: Limiter[HttpRequest] = Limiter(
        client,
        django_origin,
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
        has_user_in_context=False,
    )
    base = _Guard if if_unchecked else _BeforeView
    watch_endings()
    return type(
        "RateLimitMiddleware", (base,), {"_limiter": limiter, "_limits": staticmethod(limits) if limits else None}
    )
