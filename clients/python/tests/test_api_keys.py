"""`api_key` hashes a secret as the Rust client does, in each integration."""

import hashlib
from collections.abc import Callable
from typing import Any

import fastapi
import flask
import pytest
from django.http import HttpRequest

import quorate.asgi
import quorate.django
import quorate.flask
import quorate.wsgi
from quorate import InvalidError


def digest(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()[:32]


def keys(header: str, values: list[bytes]) -> set[str | None]:
    scope = {"type": "http", "headers": [(header.lower().encode(), value) for value in values]}
    environ = {"HTTP_" + header.upper().replace("-", "_"): b",".join(values).decode("latin-1")} if values else {}
    request = HttpRequest()
    request.META = environ
    return {
        quorate.asgi.api_key(header)(scope),
        quorate.asgi.api_key(header)(fastapi.Request(scope)),
        quorate.wsgi.api_key(header)(environ),
        quorate.flask.api_key(header)(flask.Request(environ)),
        quorate.django.api_key(header)(request),
    }


@pytest.mark.parametrize(
    ("header", "values", "key"),
    [
        ("X-API-Key", [b"abc"], "ba7816bf8f01cfea414140de5dae2223"),
        ("x-api-key", [b" abc\t"], digest("abc")),
        ("x-api-key", ["\u00e9".encode()], digest("\u00e9")),
        ("x-api-key", [b"Bearer abc"], digest("Bearer abc")),
        ("x-api-key", [], None),
        ("x-api-key", [b" "], None),
        ("x-api-key", [b"\xff"], None),
        ("x-api-key", [b"abc", b"abc"], None),
        ("x-api-key", [b"abc", b""], None),
        ("Authorization", [b"Bearer abc"], digest("abc")),
        ("authorization", [b"bEARER\t abc "], digest("abc")),
        ("authorization", [b"Bearer "], None),
        ("authorization", [b"Basic abc"], None),
        ("authorization", [b"Bearer abc", b"Bearer other"], None),
    ],
)
def test_key_is_the_hash_of_a_single_value(header: str, values: list[bytes], key: str | None) -> None:
    assert keys(header, values) == {key}


@pytest.mark.parametrize("api_key", [quorate.asgi.api_key, quorate.wsgi.api_key])
def test_bad_header_name_is_refused(api_key: Callable[[str], Any]) -> None:
    with pytest.raises(InvalidError, match="not a valid header name"):
        api_key("x api key")
