"""API keys as the keys of limits. They are hashed like those of the Rust client, so the cluster sees no secret."""

import hashlib
import re
from collections.abc import Callable, Mapping
from typing import Any

from ._errors import InvalidError

_DIGEST_BYTES = 16
_HEADER_NAME = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_BEARER = re.compile(r"bearer[ \t](.*)", re.ASCII | re.IGNORECASE | re.DOTALL)


def _name(header: str) -> str:
    if not (isinstance(header, str) and _HEADER_NAME.fullmatch(header)):
        raise InvalidError(f"{header!r} is not a valid header name; use letters, digits and dashes")
    return header.lower()


def _digest(name: str, value: bytes) -> str | None:
    try:
        secret = value.decode().strip()
    except UnicodeDecodeError:
        return None
    if name == "authorization":
        bearer = _BEARER.fullmatch(secret)
        secret = bearer[1].strip() if bearer else ""
    return hashlib.sha256(secret.encode()).digest()[:_DIGEST_BYTES].hex() if secret else None


def asgi_api_key(header: str) -> Callable[[Mapping[str, Any]], str | None]:
    name = _name(header)
    wanted = name.encode()

    def key(scope: Mapping[str, Any]) -> str | None:
        values = [value for one, value in scope["headers"] if one.lower() == wanted]
        return _digest(name, values[0]) if len(values) == 1 else None

    return key


def wsgi_api_key(header: str) -> Callable[[Mapping[str, Any]], str | None]:
    name = _name(header)
    variable = "HTTP_" + name.upper().replace("-", "_")

    def key(environ: Mapping[str, Any]) -> str | None:
        value: str = environ.get(variable, "")
        # The server joins the values of a repeated header with commas.
        return None if "," in value else _digest(name, value.encode("latin-1", "replace"))

    return key
