"""A Flask extension that checks limits after the application's authentication."""

import functools
import inspect
import io
import sys
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Any, TypeVar, cast
from weakref import WeakKeyDictionary

import flask
from flask import Flask, Request, Response, request
from werkzeug.wsgi import ClosingIterator

from ._addresses import Origin, address_key, wsgi_origin
from ._api_keys import wsgi_api_key
from ._caching import uncached
from ._clients import Client
from ._errors import InvalidError
from ._late_keys import REVIEWS, review
from ._limiter import DECISION, Admitted, Also, Limiter, Limits, Rejected, combined
from ._orders import Body, Supplied, is_large_form, parsed, read_stream, unseen
from ._run import wait_for_steps
from ._streams import is_file, watched
from ._tickets import TICKETS, is_preflight
from ._types import Key, Seconds
from ._unhandled import flask_answers

__all__ = ["RateLimit", "api_key", "client_address"]

View = TypeVar("View", bound=Callable[..., Any])

_FORMS = ("application/x-www-form-urlencoded", "multipart/form-data")
# The name under which the environment has the verdict of each `RateLimit` that has seen the request.
_VERDICTS = "quorate.verdicts"
# The attribute that lists the `RateLimit`s that decorate a view. `functools.wraps` copies it to outer decorators.
_DECORATORS = "_quorate_limits"
# The `RateLimit`s that stand above each function, innermost first. A route that leads straight to one bypasses them.
_WRAPPED: "WeakKeyDictionary[object, list[RateLimit]]" = WeakKeyDictionary()


def _origin(request: Request) -> Origin:
    return wsgi_origin(request.environ)


def api_key(header: str) -> Callable[[Request], str | None]:
    """Returns a key function that hashes the API key in `header`, or the bearer token in "authorization".

    It takes Flask's `request`, and returns None if the header is missing, empty or repeated.
    A value with a comma counts as repeated.
    It does not validate the key, so authenticate first, or each made-up key gets a limit of its own.
    """
    key = wsgi_api_key(header)
    return lambda request: key(request.environ)


def client_address(trusted_proxies: Sequence[str]) -> Callable[[Request], str | None]:
    """Returns the default key function, for use in your own `limits`.

    It takes Flask's `request`, and returns the client's IPv4 address or IPv6 /64, or None.
    """
    return address_key(trusted_proxies, _origin)


def _decorators(view: object) -> list[object]:
    """Returns the decorators that are known to run for this request: those of the view, or of its class's method."""
    found = list(getattr(view, _DECORATORS, ()))
    if view_class := getattr(view, "view_class", None):
        name = request.method.lower()
        method = getattr(view_class, name, None) or (name == "head" and getattr(view_class, "get", None))
        # Flask-RESTful applies these during each request.
        listed = getattr(view_class, "method_decorators", ())
        found += [*getattr(method, _DECORATORS, ()), *(listed.get(name, ()) if isinstance(listed, Mapping) else listed)]
    return found


def _read_body() -> Body:
    """Werkzeug keeps what it has read in these attributes, and a hook such as a CSRF check may have parsed a form."""
    read = vars(request)
    if read.get("_cached_data") is not None:
        return request.get_data()
    if ("form" in read and request.mimetype in _FORMS) or is_large_form(request.environ):
        return parsed(request.form, request.files)
    was_touched = "stream" in read
    body = read_stream(request.stream.read, request.environ)
    if was_touched and not body and "transfer-encoding" in request.headers:
        raise unseen()
    read["stream"] = io.BytesIO(body)
    return body


def _session_entries() -> set[str]:
    return {name for name, value in flask.session.items() if value is not None}


class RateLimit:
    """Checks limits before a view runs, and answers denials with 429. A CORS preflight that Flask answers is free.

    After `init_app`, it checks each request once all `before_request` functions have run, whenever they were added.
    If a decorator authenticates a view, put this object below it, and the check moves there:

        @app.get("/orders")
        @auth.login_required
        @limit
        def orders(): ...

    The arguments are those of `quorate.asgi.RateLimitMiddleware`, with synchronous functions of the `Request`. The view
    finds the decision in `request.environ["quorate.decision"]`. A concurrency limit is held until the view or its stream ends.
    """

    def __init__(
        self,
        client: Client,
        policy: str | Callable[[Request], str | None] = "",
        *,
        limits: Callable[[Request], Limits] | None = None,
        skip: Callable[[Request], bool] | None = None,
        key: Callable[[Request], Key | None] | None = None,
        cost: int | Callable[[Request], int] = 1,
        also: Sequence[Also[Request]] = (),
        request_id: Callable[[Request], Supplied] | None = None,
        refund_on: Container[int] = (),
        timeout: Seconds | None = None,
        trusted_proxies: Sequence[str] | None = None,
        headers: Sequence[str] = ("x-ratelimit",),
    ) -> None:
        self._limiter: Limiter[Request] = Limiter(
            client,
            _origin,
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
        # In debug mode and in tests, an exception gets no response.
        flask.got_request_exception.connect(_end_failed_request)
        flask.request_started.connect(_restore_decorators)
        flask.request_finished.connect(_keep_rejection_uncached)
        flask.request_finished.connect(_report_response)
        # Flask sends no other signal for a `BaseException`, such as that of a worker's timeout.
        flask.request_tearing_down.connect(_end_failed_request)

    def init_app(self, app: Flask) -> None:
        """Checks every request of `app`, except those for static files."""
        if not isinstance(app, Flask):
            raise InvalidError(
                f"init_app takes a Flask application, not a {type(app).__name__}; to limit a blueprint, look at "
                "`request.blueprint` in the function `limits` or `skip`"
            )
        preprocess = app.preprocess_request

        def preprocess_and_check(*context: Any) -> object:
            early_response = preprocess(*context)
            if early_response is not None:
                return early_response
            # A request without a route is left to the guard, if there is one.
            if request.routing_exception is not None and TICKETS in request.environ:
                return None
            view = app.view_functions.get(request.endpoint or "")
            if (request.endpoint or "").rpartition(".")[2] == "static" and str(view.__module__).startswith("flask."):
                return None
            if request.method == "OPTIONS" and getattr(request.url_rule, "provide_automatic_options", False):
                return None if is_preflight(request.environ) else self._check()
            return None if self in _decorators(view) else self._check()

        # Flask has no hook between the last `before_request` function of a blueprint and the view.
        vars(app)["preprocess_request"] = preprocess_and_check

    def __call__(self, view: View) -> View:
        """Checks the requests of `view` here, after the decorators above have run."""
        inner: object = view
        while inspect.isfunction(inner):
            if self not in (limits := _WRAPPED.setdefault(inner, [])):
                limits.append(self)
            inner = getattr(inner, "__wrapped__", None)
        return self._wrap(view)

    def _wrap(self, view: View) -> View:
        @functools.wraps(view)
        def limited(*arguments: Any, **options: Any) -> object:
            rejection = self._check()
            return flask.current_app.ensure_sync(view)(*arguments, **options) if rejection is None else rejection

        setattr(limited, _DECORATORS, (*getattr(view, _DECORATORS, ()), self))
        return cast("View", limited)

    def _check(self) -> Response | None:
        environ = request.environ
        verdicts = environ.setdefault(_VERDICTS, {})
        if self in verdicts:
            return None
        verdict = verdicts[self] = wait_for_steps(
            self._limiter.admit(request, environ, _read_body, is_unhandled=flask_answers(request))
        )
        if isinstance(verdict, Rejected):
            return flask.current_app.response_class(verdict.body, verdict.status, verdict.headers)
        if verdict is not None:
            environ[DECISION] = verdict.decision
        entries = _session_entries() if REVIEWS in environ else set()
        flask.after_this_request(functools.partial(self._finish, verdict, entries))
        return None

    def _finish(self, verdict: Admitted | None, session_entries: set[str], response: Response) -> Response:
        # A request that signs its user in adds to the session, and has rightly been checked without a user.
        if REVIEWS in request.environ and _session_entries() <= session_entries:
            wait_for_steps(review(request.environ, flask.current_app.view_functions.get(request.endpoint or "")))
        request.environ.pop(REVIEWS, None)
        if verdict is None:
            return response
        if response.is_streamed and not response.direct_passthrough:
            response.call_on_close(verdict.permit.discard)
        else:
            verdict.permit.discard()
        response.headers.update(combined(verdict.rate_limit_headers(response.status_code, response.headers.items())))
        return response


def _restore_decorators(app: Flask, **_: object) -> None:
    """Gives a route the `RateLimit`s that stand above its decorator, which has registered the view without them."""
    endpoint = request.endpoint or ""
    view = app.view_functions.get(endpoint)
    if inspect.isfunction(view) and view in _WRAPPED:
        limited: Callable[..., Any] = view
        for limit in _WRAPPED[view]:
            limited = limit._wrap(limited)
        app.view_functions[endpoint] = limited


def _keep_rejection_uncached(_: Flask, response: Response, **__: object) -> None:
    if any(isinstance(one, Rejected) for one in request.environ.get(_VERDICTS, {}).values()):
        headers = uncached(response.headers.items())
        response.headers.clear()
        response.headers.extend(headers)


def _admitted() -> list[Admitted]:
    return [one for one in request.environ.get(_VERDICTS, {}).values() if isinstance(one, Admitted)]


def _report_response(_: Flask, response: Response, **__: object) -> None:
    """Reports the response as all `after_request` functions have left it."""
    for verdict in _admitted():
        if (bill := verdict.bill) is None:
            continue
        wait_for_steps(bill.respond(response.status_code))
        body = response.response
        # Such a bill stays open until the teardown, because the server may still refuse a header.
        if not (bill.is_open and response.is_streamed) or is_file(body, request.environ):
            continue
        response.response = ClosingIterator(watched(cast("Iterable[bytes]", body), bill), getattr(body, "close", None))


def _error_of_server() -> BaseException | None:
    """Returns the exception of `start_response`, which Flask does not pass to a teardown."""
    _, error, traceback = sys.exc_info()
    return error if traceback is not None and traceback.tb_frame.f_code.co_name == "wsgi_app" else None


def _end_failed_request(
    _: Flask, exception: BaseException | None = None, exc: BaseException | None = None, **__: object
) -> None:
    if (error := next((one for one in (exception, exc, _error_of_server()) if one is not None), None)) is None:
        return
    for verdict in _admitted():
        verdict.permit.discard()
        if verdict.bill is not None:
            wait_for_steps(verdict.bill.fail(error))
