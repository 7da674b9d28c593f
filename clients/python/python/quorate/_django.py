"""The parts that Django's middleware and REST Framework's throttle share."""

import io
import sys
from collections.abc import AsyncIterable, AsyncIterator

from django.core.signals import got_request_exception
from django.http import HttpRequest, HttpResponse, StreamingHttpResponse
from django.http.response import HttpResponseBase

from ._addresses import Origin, asgi_origin, wsgi_origin
from ._bill import BILLS, Bill
from ._caching import uncached
from ._exchange import EXCHANGE
from ._hooks import watch_django
from ._late_keys import Context
from ._limiter import Rejected, combined
from ._native import Permit
from ._orders import Body, is_large_form, parsed, read_stream, unseen
from ._run import finish_steps, wait_for_steps
from ._streams import watched
from ._unhandled import NOT_ALLOWED

_BUILT_IN_OPTIONS = ("django.views.generic.base.View.options", "rest_framework.views.APIView.options")


def context_of(request: HttpRequest) -> Context:
    """Returns the mapping that middleware around Django sees too."""
    return getattr(request, "scope", request.META)


def django_origin(request: HttpRequest) -> Origin:
    origin = wsgi_origin(request.META)
    if origin.forwarded_for and "headers" in (scope := getattr(request, "scope", {})):
        served = asgi_origin(scope)
        return origin if served.replaced == "no" else served
    return origin


def read_body(request: HttpRequest) -> Body:
    """Django keeps what it has read in these attributes, and a CSRF check may have parsed a form."""
    read = vars(request)
    if "_body" in read:
        return request.body
    has_started = read.get("_read_started")
    is_form = request.method == "POST" and request.content_type == "multipart/form-data"
    if is_form and ("_files" in read if has_started else is_large_form(request.META)):
        return parsed(request.POST, request.FILES)
    if has_started:
        raise unseen()
    body = read_stream(request.read, request.META)
    # Unlike `request.body`, this leaves Django's own limits to whatever reads the body next.
    read.update(_stream=io.BytesIO(body), _read_started=False)
    return body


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
    if response.status_code == NOT_ALLOWED:
        wait_for_steps(bill.waive())
    wait_for_steps(bill.respond(response.status_code))
    if not (bill.is_open and isinstance(response, StreamingHttpResponse)) or EXCHANGE in context_of(request):
        return
    if getattr(response, "file_to_stream", None) is None:
        chunks = response.streaming_content
        response.streaming_content = (
            _watched_async(chunks, bill) if isinstance(chunks, AsyncIterable) else watched(chunks, bill)
        )


def release_after(response: HttpResponseBase, permit: Permit) -> None:
    """Releases a permit now, or when a stream has ended."""
    if not response.streaming:
        return permit.discard()
    close = response.close

    def close_and_release() -> None:
        try:
            close()
        finally:
            permit.discard()

    vars(response)["close"] = close_and_release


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
