"""A throttle for Django REST Framework."""

import contextlib
import functools
import importlib
import inspect
import json
from collections.abc import Callable, Container, Sequence
from typing import TYPE_CHECKING, Any

from django.http.response import HttpResponseBase
from rest_framework.exceptions import APIException, Throttled
from rest_framework.settings import api_settings
from rest_framework.throttling import BaseThrottle

from ._bill import Bill
from ._clients import Client
from ._django import (
    context_of,
    django_origin,
    framework_answers,
    keep_uncached,
    read_body,
    release_after,
    report_response,
    response_of,
    watch_endings,
)
from ._limiter import DECISION, Admitted, Also, Limiter, Limits, Rejected, combined
from ._orders import Body, Supplied, is_large_form, parsed
from ._run import wait_for_steps
from ._tickets import is_preflight
from ._types import Key, Seconds

# The views read DEFAULT_THROTTLE_CLASSES when they are imported, which imports this module.
if TYPE_CHECKING:
    from rest_framework.request import Request
    from rest_framework.views import APIView

__all__ = ["throttle"]


def _formats_errors(view: "APIView") -> bool:
    """Returns whether the application has its own format for the errors of this view."""
    views = importlib.import_module("rest_framework.views")
    is_inherited = (getattr(type(view), it) is getattr(views.APIView, it) for it in ("throttled", "handle_exception"))
    return view.get_exception_handler() is not views.exception_handler or not all(is_inherited)


class _Failure(APIException):
    """A rejection that is no denial, for the application's exception handler."""

    def __init__(self, rejected: Rejected) -> None:
        super().__init__(json.loads(rejected.body)["detail"], "rate_limit_failed")
        self.status_code = rejected.status


def _read_body(request: "Request") -> Body:
    """The CSRF check of `SessionAuthentication` makes REST Framework parse any body, which consumes it."""
    plain, read = request._request, vars(request)
    # A class stands for what REST Framework has not loaded yet.
    has_parsed = read["_stream"] is plain and not isinstance(read["_full_data"], type)
    if vars(plain).get("_read_started"):
        return parsed(request.data) if has_parsed and "_body" not in vars(plain) else read_body(plain)
    return parsed(request.data) if is_large_form(request.META) else read_body(plain)


def _with_missing_headers(response: HttpResponseBase, rejected: Rejected) -> HttpResponseBase:
    for name, value in combined(rejected.headers).items():
        if name != "content-type":
            response.setdefault(name, value)
    keep_uncached(response)
    return response


def _report_interruptions(view: "APIView", bill: Bill) -> None:
    """Reports the exceptions of the view's method that REST Framework does not handle, such as a worker's timeout."""
    name = str(view.request.method).lower()
    method = getattr(view, name, None) if name in view.http_method_names else None
    if method is None or inspect.iscoroutinefunction(method):
        return

    @functools.wraps(method)
    def reporting(*arguments: Any, **options: Any) -> Any:
        try:
            return method(*arguments, **options)
        except BaseException as error:
            if not isinstance(error, Exception):
                wait_for_steps(bill.fail(error))
            raise

    view.__dict__[name] = reporting


def _amend_response(view: "APIView", verdict: Admitted | Rejected) -> None:
    """Adds the headers to the view's response, or replaces it. A throttle has no other way to reach it."""
    handle, finalize = view.handle_exception, view.finalize_response

    def handle_with_verdict(error: Exception) -> HttpResponseBase:
        if isinstance(verdict, Admitted):
            # If no handler takes the exception, there is no response to finalize.
            verdict.permit.discard()
            try:
                return handle(error)
            except Exception:
                if verdict.bill is not None:
                    wait_for_steps(verdict.bill.fail(error))
                raise
        if _formats_errors(view):
            with contextlib.suppress(Throttled, _Failure):
                # Earlier throttles append to these headers when the response is finalized.
                return _with_missing_headers(handle(error), verdict)
        return response_of(view.request, verdict)

    def finalize_with_verdict(*arguments: Any, **options: Any) -> HttpResponseBase:
        response: HttpResponseBase = finalize(*arguments, **options)
        if isinstance(verdict, Rejected):
            return _with_missing_headers(response, verdict)
        release_after(response, verdict.permit)
        if verdict.bill is not None:
            report_response(view.request, response, verdict.bill)
        # An exception handler may give a later throttle's denial any status.
        status = 429 if getattr(view, "_quorate_denied", False) else response.status_code
        for name, value in combined(verdict.rate_limit_headers(status, response.items())).items():
            response[name] = value
        return response

    # Each request has its own view object.
    view.__dict__.update(handle_exception=handle_with_verdict, finalize_response=finalize_with_verdict)
    view.__dict__["_quorate_rejected"] = isinstance(verdict, Rejected)
    view.__dict__["_quorate_denied"] = isinstance(verdict, Rejected) and verdict.status == 429


def throttle(
    client: Client,
    policy: "str | Callable[[Request], str | None]" = "",
    *,
    limits: "Callable[[Request], Limits] | None" = None,
    skip: "Callable[[Request], bool] | None" = None,
    key: "Callable[[Request], Key | None] | None" = None,
    cost: "int | Callable[[Request], int]" = 1,
    also: "Sequence[Also[Request]]" = (),
    request_id: "Callable[[Request], Supplied] | None" = None,
    refund_on: Container[int] = (),
    timeout: Seconds | None = None,
    trusted_proxies: Sequence[str] | None = None,
    headers: Sequence[str] = ("x-ratelimit",),
    require_key: bool = False,
) -> type[BaseThrottle]:
    """Returns a throttle class that answers denials with 429.

        throttle_classes = [throttle(limiter, "per-user", key=lambda request: request.user.pk)]

    The arguments are those of `quorate.asgi.RateLimitMiddleware`, with functions of DRF's `Request`. If `key` returns
    None, as for an anonymous user, the client's address is the key; with `require_key`, the request gets 400.
    So it needs `trusted_proxies`, `require_key`, or REST Framework's `NUM_PROXIES = 0`.
    The view finds the decision in `request.META["quorate.decision"]`. A concurrency limit is held until the response ends.
    With `limits`, a CORS preflight is not charged, unless the view has its own `options`.
    """
    if limits is None and trusted_proxies is None and api_settings.NUM_PROXIES == 0:
        trusted_proxies = ()
    limiter: Limiter[Request] = Limiter(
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
        falls_back_to_address=not require_key,
    )
    watch_endings()

    class QuorateThrottle(BaseThrottle):
        _wait: float | None = None
        # `quorate.django.middleware` leaves a view to a throttle that has the same function.
        _quorate_limits = (limits,)

        def allow_request(self, request: "Request", view: "APIView") -> bool:
            # DRF asks every throttle, but a rejected request must not be charged by the later ones.
            if getattr(view, "_quorate_rejected", False):
                return True
            is_unhandled = framework_answers(request, view)
            if limits is not None and is_unhandled and is_preflight(request.META):
                return True
            read = functools.partial(_read_body, request)
            verdict = wait_for_steps(limiter.admit(request, context_of(request), read, is_unhandled=is_unhandled))
            if verdict is not None:
                _amend_response(view, verdict)
            if isinstance(verdict, Admitted):
                request.META[DECISION] = verdict.decision
                if verdict.bill is not None:
                    _report_interruptions(view, verdict.bill)
            if not isinstance(verdict, Rejected):
                return True
            if verdict.status != 429:
                raise _Failure(verdict)
            self._wait = json.loads(verdict.body).get("retry_after_seconds")
            return False

        def wait(self) -> float | None:
            return self._wait

    return QuorateThrottle
