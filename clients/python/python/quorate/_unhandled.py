"""Tells middleware around an application which `OPTIONS` requests, 405s and redirects were answered without a handler.

Those are free of billed limits. A handler's own redirect may be the work that is sold, so without evidence it is billed.
"""

import sys
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import unquote, urlsplit

from ._tickets import method_of

NOT_ALLOWED = 405
_REDIRECTS = (301, 302, 303, 307, 308)
# Frameworks add a slash or switch to HTTPS with these. A handler ends a form's submission with one of the others.
_CANONICAL_REDIRECTS = (301, 307, 308)


def flask_answers(request: Any) -> bool:
    """Returns whether Flask answers `request` by itself, because it is `OPTIONS`, or its router redirects or sends 405."""
    if request.routing_exception is not None:
        status = getattr(request.routing_exception, "code", None)
        return request.method == "OPTIONS" or status in (*_REDIRECTS, NOT_ALLOWED)
    return request.method == "OPTIONS" and getattr(request.url_rule, "provide_automatic_options", False)


def _is_own_url(context: Mapping[str, Any], location: str) -> bool:
    """Returns whether `location` differs from the request's URL at most in its scheme and a trailing slash."""
    if "REQUEST_METHOD" in context:
        host, query = context.get("HTTP_HOST"), context.get("QUERY_STRING", "")
        path, encoding = context.get("SCRIPT_NAME", "") + context.get("PATH_INFO", ""), "latin-1"
    else:
        host, query = dict(context["headers"]).get(b"host", b"").decode("latin-1"), context.get("query_string", b"")
        path, encoding = context["path"], "utf-8"
    try:
        target = urlsplit(location)
    except ValueError:
        return False
    has_same_path = unquote(target.path, encoding).rstrip("/") == path.rstrip("/")
    return target.netloc in ("", host) and has_same_path and unquote(target.query) == unquote(query)


def is_unhandled(context: Mapping[str, Any], status: int, headers: Iterable[tuple[str, str]]) -> bool:
    """Returns whether the response that starts is 405, or one to `OPTIONS` or a redirect without a handler."""
    if status == NOT_ALLOWED:
        return True
    is_options = method_of(context) == "OPTIONS"
    if not (is_options or status in _REDIRECTS):
        return False
    flask = sys.modules.get("flask")
    if flask is not None and flask.has_request_context():
        return flask_answers(flask.request)
    # Starlette's router notes the handler, or a mounted application until that has found one.
    if "endpoint" in context and not hasattr(context["endpoint"], "routes"):
        return False
    if is_options and hasattr(context.get("app"), "routes"):
        return True
    locations = [value for name, value in headers if name.lower() == "location"]
    return status in _CANONICAL_REDIRECTS and any(_is_own_url(context, one) for one in locations)
