"""Middleware for Django's `MIDDLEWARE`, under WSGI or ASGI."""

import asyncio
from collections.abc import Callable, Container, Sequence
from typing import Any

from django.conf import settings
from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.utils.deprecation import MiddlewareMixin

from ._addresses import address_key
from ._api_keys import wsgi_api_key
from ._bill import Bill
from ._clients import Client
from ._django import context_of, django_origin, framework_answers, report_response, response_of, watch_endings
from ._exchange import EXCHANGE
from ._guard import DECISION, Admitted, Also, Guard, Headers, Limits, Rejected, combined
from ._late_keys import REVIEWS, review
from ._run import wait_for_steps
from ._types import Key, Seconds
from ._unchecked import MARK, Mark, is_preflight

__all__ = ["api_key", "client_address", "middleware"]


def api_key(header: str) -> Callable[[HttpRequest], str | None]:
    """Returns a key function that hashes the API key in `header`, or the bearer token in "authorization".

    It takes a request of Django or REST Framework, and returns None if the header is missing, empty or repeated.
    A value with a comma counts as repeated.
    It does not validate the key, so authenticate first, or each made-up key gets a limit of its own.
    """
    key = wsgi_api_key(header)
    return lambda request: key(request.META)


def client_address(trusted_proxies: Sequence[str] = ()) -> Callable[[HttpRequest], str | None]:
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


def _set_headers(response: HttpResponseBase, headers: Headers) -> None:
    for name, value in combined(headers).items():
        response[name] = value


def _after_close(response: HttpResponseBase, action: Callable[[], None]) -> None:
    close = response.close

    def close_and_act() -> None:
        try:
            close()
        finally:
            action()

    vars(response)["close"] = close_and_act


class _BeforeView(MiddlewareMixin):
    """Checks once all middleware has seen the request. Under ASGI, Django runs these methods on a thread."""

    _guard: Guard[HttpRequest]
    _limits: object

    def process_view(self, request: HttpRequest, view: object, *_: object) -> HttpResponseBase | None:
        # A function would do its work for any method, whereas a class may leave OPTIONS to the framework.
        view_class = getattr(view, "view_class", None) or getattr(view, "cls", None)
        is_unhandled = framework_answers(request, view_class) and "options" not in getattr(view, "actions", ())
        if is_unhandled and is_preflight(request.META):
            return None
        if self._limits is not None and _is_throttled_by(view, self._limits):
            return None
        verdict = wait_for_steps(self._guard.admit(request, context_of(request), is_unhandled=is_unhandled))
        if isinstance(verdict, Admitted):
            request.META[DECISION] = verdict.decision
            vars(request).setdefault("_quorate_admitted", {})[self] = verdict
        # Under ASGI, this thread goes on after the request was canceled, but the view will not run.
        if vars(request).get("_quorate_interrupted") and (bill := self._take_bill(request)):
            wait_for_steps(bill.give_up())
        return response_of(request, verdict) if isinstance(verdict, Rejected) else None

    def process_response(self, request: HttpRequest, response: HttpResponseBase) -> HttpResponseBase:
        context = context_of(request)
        # A request that signs its user in has rightly been checked without one.
        if REVIEWS in context and not _may_have_signed_in(request):
            wait_for_steps(review(context))
        context.pop(REVIEWS, None)
        verdict: Admitted | None = vars(request).get("_quorate_admitted", {}).pop(self, None)
        if verdict is None:
            return response
        if response.streaming:
            _after_close(response, verdict.permit.discard)
        else:
            verdict.permit.discard()
        if verdict.bill is not None:
            report_response(request, response, verdict.bill)
        _set_headers(response, verdict.rate_limit_headers(response.status_code, response.items()))
        return response

    def _take_bill(self, request: HttpRequest) -> Bill | None:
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
            bill = self._take_bill(request)
            # Under ASGI, only the exchange can tell a cancellation from a hang-up.
            if bill is not None and (EXCHANGE in context_of(request) or not isinstance(error, asyncio.CancelledError)):
                wait_for_steps(bill.fail(error))
            raise

    async def __acall__(self, request: HttpRequest) -> HttpResponseBase:
        try:
            return await super().__acall__(request)
        except BaseException as error:
            bill = self._take_bill(request)
            vars(request)["_quorate_interrupted"] = True
            if bill is not None and (exchange := context_of(request).get(EXCHANGE)):
                await exchange.fail([bill], error)
            raise


class _IfUnchecked(MiddlewareMixin):
    _guard: Guard[HttpRequest]

    def process_request(self, request: HttpRequest) -> None:
        context_of(request).setdefault(MARK, Mark())

    def process_response(self, request: HttpRequest, response: HttpResponseBase) -> HttpResponseBase:
        context = context_of(request)
        if self._guard.lets_response_pass(context[MARK]):
            return response
        view = request.resolver_match and request.resolver_match.func
        result = wait_for_steps(
            self._guard.check_response(request, context, response.status_code, list(response.items()), view)
        )
        if not isinstance(result, Rejected):
            _set_headers(response, result)
            return response
        replacement = response_of(request, result)
        # Closing a response ends the request, so the replaced one's files must wait for that.
        vars(replacement)["_resource_closers"].extend(vars(response)["_resource_closers"])
        return replacement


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
    request_id: Callable[[HttpRequest], Key | None] | None = None,
    refund_on: Container[int] = (),
    timeout: Seconds | None = None,
    trusted_proxies: Sequence[str] = (),
    headers: Sequence[str] = ("x-ratelimit",),
) -> type[MiddlewareMixin]:
    """Returns a middleware class that answers denials with 429. Assign it to a name, and list that in `MIDDLEWARE`.

    It checks just before the view, so `request.user` is known. It leaves a view of REST Framework to that view's
    `quorate.drf.throttle`, if both have the same `limits`. With `if_unchecked`, list it before authentication.

    The arguments are those of `quorate.asgi.RateLimitMiddleware`, with synchronous functions of the `HttpRequest`. The
    view finds the decision in `request.META["quorate.decision"]`.
    """
    guard: Guard[HttpRequest] = Guard(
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
        has_user_in_context=False,
    )
    base = _IfUnchecked if if_unchecked else _BeforeView
    watch_endings()
    return type("RateLimitMiddleware", (base,), {"_guard": guard, "_limits": staticmethod(limits) if limits else None})
