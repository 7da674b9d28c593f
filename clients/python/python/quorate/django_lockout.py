"""A Django authentication backend that puts a `quorate.Lockout` around all other backends."""

import hashlib
import inspect
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.contrib.auth import BACKEND_SESSION_KEY, get_user_model, load_backend, user_logged_in
from django.contrib.auth.backends import BaseBackend
from django.core.exceptions import ImproperlyConfigured, PermissionDenied
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.utils.deprecation import MiddlewareMixin
from django.utils.module_loading import import_string
from django.views.decorators.debug import sensitive_variables

from ._django import keep_uncached
from ._errors import InvalidError, RateLimited, UnavailableError
from ._lockout import Lockout
from ._log import Warnings
from ._sign_in import SignIn

__all__ = ["Refusals", "backend"]

# The attribute of a user that has the path of the backend that has accepted its password.
_ACCEPTED_BY = "_quorate_backend"

_warn = Warnings().warn


def _validate_order() -> None:
    paths = settings.AUTHENTICATION_BACKENDS
    for at, path in enumerate(paths):
        listed = import_string(path)
        if not (isinstance(listed, type) and issubclass(listed, _Backend)):
            continue
        if at > 0:
            raise ImproperlyConfigured(f"list {path} first in AUTHENTICATION_BACKENDS, or it locks no account")
        if len(paths) == 1:
            raise ImproperlyConfigured(
                f"{path} verifies no password itself; list your other backends after it in AUTHENTICATION_BACKENDS, "
                "such as django.contrib.auth.backends.ModelBackend"
            )


def _other_backends() -> Iterator[tuple[str, Any]]:
    return ((path, load_backend(path)) for path in settings.AUTHENTICATION_BACKENDS[1:])


def _name_in(credentials: Mapping[str, object]) -> object:
    for field in "username", str(get_user_model().USERNAME_FIELD), "email":
        if credentials.get(field) is not None:
            return credentials[field]
    # Any of the others may be a secret.
    others = sorted((field, repr(value)) for field, value in credentials.items() if field != "password")
    return hashlib.sha256(ascii(others).encode()).hexdigest()


def _ask_others(request: HttpRequest | None, credentials: Mapping[str, object], is_async: bool) -> Any:
    """Returns the user of the first backend that accepts the credentials, by the rules of Django's `authenticate`."""
    for path, other in _other_backends():
        try:
            inspect.signature(other.authenticate).bind(request, **credentials)
        except TypeError:
            continue
        is_awaited = is_async and hasattr(other, "aauthenticate")
        try:
            user = (async_to_sync(other.aauthenticate) if is_awaited else other.authenticate)(request, **credentials)
        except PermissionDenied:
            return None
        if user is not None:
            setattr(user, _ACCEPTED_BY, path)
            return user
    return None


def _record_backend(request: HttpRequest, user: object, **_: object) -> None:
    """Leaves a session to the backend that has accepted its password, so that this one's `get_user` applies."""
    session = getattr(request, "session", {})
    if hasattr(user, _ACCEPTED_BY) and session.get(BACKEND_SESSION_KEY) == settings.AUTHENTICATION_BACKENDS[0]:
        session[BACKEND_SESSION_KEY] = getattr(user, _ACCEPTED_BY)


class _Backend(BaseBackend):
    _lockout: Lockout
    _address: Callable[[HttpRequest], str | None]

    def __init__(self) -> None:
        _validate_order()

    @sensitive_variables()
    def _judge(self, request: HttpRequest | None, credentials: Mapping[str, object], is_async: bool) -> Any:
        if credentials.get("password") is None:
            return None
        sign_in = SignIn(self._lockout, _name_in(credentials), None if request is None else self._address(request))
        user = sign_in.run(lambda: _ask_others(request, credentials, is_async))
        if user is None:
            # Django would otherwise ask the other backends again, without the lockout.
            raise PermissionDenied
        return user

    @sensitive_variables("credentials")
    def authenticate(self, request: HttpRequest | None, **credentials: Any) -> Any:
        return self._judge(request, credentials, is_async=False)

    @sensitive_variables("credentials")
    async def aauthenticate(self, request: HttpRequest | None, **credentials: Any) -> Any:
        return await sync_to_async(self._judge)(request, credentials, is_async=True)

    def get_user(self, user_id: Any) -> Any:
        """Serves a session that names this backend, as after `force_login`, by the first other one that has users."""
        for _, other in _other_backends():
            if getattr(type(other), "get_user", BaseBackend.get_user) is not BaseBackend.get_user:
                return other.get_user(user_id)
        return None


def backend(lockout: Lockout, address: Callable[[HttpRequest], str | None]) -> type[BaseBackend]:
    """Returns a backend class. Assign it to a name, and list that first in `AUTHENTICATION_BACKENDS`.

    It asks the other backends, and counts their verdict for the account that they find. Credentials without a
    `password` pass through uncounted. `authenticate` raises `RateLimited` for a denial, and `UnavailableError` in an
    outage, which `Refusals` answers.

    Args:
        lockout: The lockout.
        address: A function that returns a request's address, such as `quorate.django.client_address(proxies)`.
    """
    if not isinstance(lockout, Lockout):
        raise InvalidError(f"backend takes a quorate.Lockout, not {lockout!r}")
    if not callable(address):
        raise InvalidError(f"address must be a function of the request, such as client_address([]), not {address!r}")
    user_logged_in.connect(_record_backend)
    return type("LockoutBackend", (_Backend,), {"_lockout": lockout, "_address": staticmethod(address)})


class Refusals(MiddlewareMixin):
    """Middleware that answers a view's `RateLimited` with 429, and its `UnavailableError` with 503."""

    def __init__(self, get_response: Any) -> None:
        super().__init__(get_response)
        # Django loads middleware at its start, but backends only at the first sign-in.
        _validate_order()

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        wait: float | None
        if isinstance(error, RateLimited):
            response, wait = JsonResponse({"detail": "Too many attempts."}, status=429), error.decision.retry_after
        elif isinstance(error, UnavailableError):
            _warn("cannot check a sign-in: %s", error)
            response, wait = JsonResponse({"detail": "Try again."}, status=503), 1
        else:
            return None
        if wait is not None:
            response["Retry-After"] = math.ceil(wait)
        keep_uncached(response)
        return response
