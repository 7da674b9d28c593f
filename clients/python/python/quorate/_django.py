"""The parts that Django's middleware and REST Framework's throttle share."""

from django.http import HttpRequest, HttpResponse

from ._addresses import Origin, asgi_origin, wsgi_origin
from ._guard import Rejected, combined
from ._late_keys import Context
from ._unchecked import is_preflight

_BUILT_IN_OPTIONS = ("django.views.generic.base.View.options", "rest_framework.views.APIView.options")


def context_of(request: HttpRequest) -> Context:
    """Returns the mapping that middleware around Django sees too."""
    return getattr(request, "scope", request.META)


def django_origin(request: HttpRequest) -> Origin:
    peer, forwarded, real_peer = wsgi_origin(request.META)
    if forwarded and real_peer is None and "headers" in (scope := getattr(request, "scope", {})):
        real_peer = asgi_origin(scope)[2]
    return peer, forwarded, real_peer


def is_free_preflight(request: HttpRequest, view: object) -> bool:
    """Returns whether the request is a CORS preflight that a view, or its class, leaves to the framework."""
    if not is_preflight(request.META):
        return False
    handler = getattr(view, "options", None)
    return f"{getattr(handler, '__module__', '')}.{getattr(handler, '__qualname__', '')}" in _BUILT_IN_OPTIONS


def response_of(request: HttpRequest, rejected: Rejected) -> HttpResponse:
    response = HttpResponse(rejected.body, status=rejected.status, headers=combined(rejected.headers))
    if request.method == "HEAD":
        response.content, response["content-length"] = b"", len(rejected.body)
    return response
