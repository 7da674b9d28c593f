"""A throttle for Django REST Framework."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from django.http import HttpResponse
from django.http.response import HttpResponseBase
from rest_framework.throttling import BaseThrottle

from ._clients import Client
from ._guard import Admitted, Guard, Origin, Rejected, combined, wsgi_origin
from ._run import wait_for_steps
from ._types import Key

# The views read DEFAULT_THROTTLE_CLASSES when they are imported, which imports this module.
if TYPE_CHECKING:
    from rest_framework.request import Request
    from rest_framework.views import APIView

__all__ = ["throttle"]


def _origin(request: "Request") -> Origin:
    return wsgi_origin(request.META)


def _amend_response(view: "APIView", verdict: Admitted | Rejected) -> None:
    """Adds the headers to the view's response, or replaces it. A throttle has no other way to reach it."""
    finalize = view.finalize_response

    def finalize_with_verdict(*arguments: Any, **options: Any) -> HttpResponseBase:
        response: HttpResponseBase = finalize(*arguments, **options)
        if isinstance(verdict, Rejected):
            return HttpResponse(verdict.body, status=verdict.status, headers=dict(verdict.headers))
        verdict.permit.discard()
        for name, value in combined(verdict.rate_limit_headers(response.status_code, response.items())).items():
            response[name] = value
        return response

    # Each request has its own view object.
    view.__dict__["finalize_response"] = finalize_with_verdict
    view.__dict__["_quorate_rejected"] = isinstance(verdict, Rejected)


def throttle(
    client: Client,
    policy: "str | Callable[[Request], str | None]",
    *,
    key: "Callable[[Request], Key | None] | None" = None,
    cost: "int | Callable[[Request], int]" = 1,
    trusted_proxies: Sequence[str] = (),
    headers: Sequence[str] = ("x-ratelimit",),
) -> type[BaseThrottle]:
    """Returns a throttle class that answers denials with 429.

        throttle_classes = [throttle(limiter, "per-user", key=lambda request: request.user.pk)]

    The arguments are those of `quorate.asgi.RateLimitMiddleware`, with functions of DRF's `Request`. A concurrency
    limit is held until the view returns.
    """
    guard: Guard[Request] = Guard(client, policy, key, cost, trusted_proxies, headers, _origin)

    class QuorateThrottle(BaseThrottle):
        def allow_request(self, request: "Request", view: "APIView") -> bool:
            # DRF asks every throttle, but a rejected request must not be charged by the later ones.
            if getattr(view, "_quorate_rejected", False):
                return True
            verdict = wait_for_steps(guard.admit(request))
            if verdict is not None:
                _amend_response(view, verdict)
            return not isinstance(verdict, Rejected)

    return QuorateThrottle
