"""The parts that Django's middleware and REST Framework's throttle share."""

from django.http import HttpRequest, HttpResponse

from ._addresses import Origin, asgi_origin, wsgi_origin
from ._guard import Rejected, combined
from ._late_keys import Context


def context_of(request: HttpRequest) -> Context:
    """Returns the mapping that middleware around Django sees too."""
    return getattr(request, "scope", request.META)


def django_origin(request: HttpRequest) -> Origin:
    peer, forwarded, real_peer = wsgi_origin(request.META)
    if forwarded and real_peer is None and "headers" in (scope := getattr(request, "scope", {})):
        real_peer = asgi_origin(scope)[2]
    return peer, forwarded, real_peer


def response_of(rejected: Rejected) -> HttpResponse:
    return HttpResponse(rejected.body, status=rejected.status, headers=combined(rejected.headers))
