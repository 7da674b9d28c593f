"""Lets a browser read a guard's rejection, although the guard stands outside Flask and its CORS extension."""

import io
import sys
from contextlib import suppress
from typing import Any

from ._limiter import Rejected
from ._tickets import allows_origin, is_preflight

_KEPT_VARIABLES = ("HTTP_HOST", "HTTP_ORIGIN", "HTTP_ACCESS_CONTROL_")
_KEPT_HEADERS = ("access-control-", "vary")
_MAX_LAYERS = 16


def flask_behind(app: object) -> Any:
    """Returns the Flask application that a WSGI application leads to, or None."""
    flask = sys.modules.get("flask")
    for _ in range(_MAX_LAYERS if flask else 0):
        if flask and isinstance(app, flask.Flask):
            return app
        app = next((getattr(app, name) for name in ("__self__", "app", "_app", "wsgi_app") if hasattr(app, name)), None)
    return None


def with_cors(app: Any, environ: dict[str, Any], rejected: Rejected) -> Rejected:
    """Adds the CORS headers of the `after_request` functions. A preflight that they allow gets 200 instead.

    They see no credentials and no body, so the result cannot tell a right token from a wrong one.
    """
    if "HTTP_ORIGIN" not in environ:
        return rejected
    bare = {name: one for name, one in environ.items() if name.startswith(_KEPT_VARIABLES) or name[:5] != "HTTP_"}
    bare |= {"QUERY_STRING": "", "CONTENT_LENGTH": "0", "wsgi.input": io.BytesIO()}
    headers = []
    # Any hook may rely on a `before_request` function, and none has run.
    with suppress(Exception), app.request_context(bare) as context:
        response = app.response_class(status=rejected.status)
        for scope in (*context.request.blueprints, None):
            for hook in reversed(app.after_request_funcs.get(scope, ())):
                with suppress(Exception):
                    response = app.ensure_sync(hook)(response)
        headers = [(name, value) for name, value in response.headers if name.lower().startswith(_KEPT_HEADERS)]
    if is_preflight(environ) and allows_origin(headers):
        return Rejected(200, headers, b"")
    return rejected._replace(headers=rejected.headers + headers)
