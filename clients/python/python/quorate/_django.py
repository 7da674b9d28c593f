"""The parts that Django's middleware and REST Framework's throttle share."""

import sys
from collections.abc import AsyncIterable, AsyncIterator

from django.core.signals import got_request_exception
from django.http import HttpRequest, HttpResponse, StreamingHttpResponse
from django.http.response import HttpResponseBase

from ._addresses import Origin, asgi_origin, wsgi_origin
from ._bill import BILLS, Bill
from ._caching import uncached
from ._exchange import EXCHANGE
from ._guard import Rejected, combined
from ._hooks import watch_django
from ._late_keys import Context
from ._run import finish_steps, wait_for_steps
from ._streams import watched
from ._unhandled import is_unsupported_options

_BUILT_IN_OPTIONS = ("django.views.generic.base.View.options", "rest_framework.views.APIView.options")


def context_of(request: HttpRequest) -> Context:
    """Returns the mapping that middleware around Django sees too."""
    return getattr(request, "scope", request.META)


def django_origin(request: HttpRequest) -> Origin:
    peer, forwarded, real_peer = wsgi_origin(request.META)
    if forwarded and real_peer is None and "headers" in (scope := getattr(request, "scope", {})):
        real_peer = asgi_origin(scope)[2]
    return peer, forwarded, real_peer


def framework_answers(request: HttpRequest, view: object) -> bool:
    """Returns whether the request is `OPTIONS`, and a view or its class leaves that to the framework."""
    if request.method != "OPTIONS":
        return False
    handler = getattr(view, "options", None)
    return f"{getattr(handler, '__module__', '')}.{getattr(handler, '__qualname__', '')}" in _BUILT_IN_OPTIONS


def watch_endings() -> None:
    """Makes the endings that a limiter does not see reach its bills, such as a failure of a renderer."""
    watch_django()
    got_request_exception.connect(_report_exception)


def _report_exception(request: HttpRequest | None = None, **_: object) -> None:
    for bill in () if request is None else context_of(request).get(BILLS, ()):
        wait_for_steps(bill.fail(sys.exc_info()[1]))


async def _watched_async(chunks: AsyncIterable[bytes], bill: Bill) -> AsyncIterator[bytes]:
    try:
        async for chunk in chunks:
            if chunk:
                bill.keep()
            yield chunk
    # Without an exchange, a cancellation may be a hang-up.
    except Exception as error:
        await finish_steps(bill.fail(error))
        raise


def report_response(request: HttpRequest, response: HttpResponseBase, bill: Bill) -> None:
    """Reports the status, and watches a stream unless an exchange does."""
    if is_unsupported_options(request.META, response.status_code):
        wait_for_steps(bill.waive(response.status_code))
    wait_for_steps(bill.respond(response.status_code))
    if not (bill.is_open and isinstance(response, StreamingHttpResponse)) or EXCHANGE in context_of(request):
        return
    if getattr(response, "file_to_stream", None) is None:
        chunks = response.streaming_content
        response.streaming_content = (
            _watched_async(chunks, bill) if isinstance(chunks, AsyncIterable) else watched(chunks, bill)
        )


def keep_uncached(response: HttpResponseBase) -> None:
    """Keeps a rejection out of caches, whatever middleware adds to it. Django's handlers send what `items` returns."""
    headers = response.headers
    vars(response)["items"] = lambda: uncached(headers.items())


def response_of(request: HttpRequest, rejected: Rejected) -> HttpResponse:
    response = HttpResponse(rejected.body, status=rejected.status, headers=combined(rejected.headers))
    if request.method == "HEAD":
        response.content, response["content-length"] = b"", len(rejected.body)
    keep_uncached(response)
    return response
