"""Binds a supplied request ID to its request's method, target and body, so that different orders never share a grant."""

import hashlib
import json
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple, TypeAlias, cast
from urllib.parse import quote
from uuid import UUID

from ._errors import InvalidError, Refusal
from ._native import order_id
from ._run import Steps, call_function
from ._tickets import method_of
from ._types import Key

MAX_BODY_BYTES = 8 << 20
_CHUNK_BYTES = 1 << 16
_DIGEST_ADVICE = "let `request_id` return quorate.Order(id, body_digest)"


class Order(NamedTuple):
    """A request's ID, with the application's own digest of its body. The limiter then does not read the body.

    The digest must cover all that the route reads from the body. The route must verify one that the caller has sent.
    """

    id: Key | None
    body_digest: str | bytes


class Parsed(NamedTuple):
    """A body that the framework has consumed, in a form that is the same for each retry."""

    canonical: bytes


# The result of the function `request_id`.
Supplied: TypeAlias = Key | Order | None
Body: TypeAlias = bytes | Parsed
# Returns the body of one request, and leaves it readable for the application. Raises `Refusal` if it cannot.
ReadBody: TypeAlias = Callable[[], Body | Awaitable[Body]]


def unseen() -> Refusal:
    cause = f"the application has consumed the body, so the request ID cannot cover it; {_DIGEST_ADVICE}"
    return Refusal(500, cause)


def cut_off() -> Refusal:
    return Refusal(400, "the body has ended early", detail="the body is incomplete")


def require_space(size: int) -> None:
    if size > MAX_BODY_BYTES:
        detail = f"the body of a request with an ID can have at most {MAX_BODY_BYTES} bytes"
        raise Refusal(413, f"{detail}; to accept more, {_DIGEST_ADVICE}", detail=detail)


def _header(context: Mapping[str, Any], name: str) -> str:
    """Returns Content-Type or Content-Length from an ASGI scope or a WSGI environment."""
    if "REQUEST_METHOD" in context:
        return str(context.get(name.upper().replace("-", "_")) or "")
    return ",".join(value.decode("latin-1") for one, value in context.get("headers", ()) if one == name.encode())


def declared_length(context: Mapping[str, Any]) -> int:
    try:
        return max(int(_header(context, "content-length")), 0)
    except ValueError:
        return 0


def is_large_form(context: Mapping[str, Any]) -> bool:
    """Returns whether the body is too large to buffer, but the framework can parse it into temporary files."""
    is_form = _header(context, "content-type").lower().startswith("multipart/form-data")
    return is_form and declared_length(context) > MAX_BODY_BYTES


def read_stream(read: Callable[[int], bytes], context: Mapping[str, Any]) -> bytes:
    """Reads the declared length of a body, or up to its end if it has none."""
    declared = declared_length(context)
    require_space(declared)
    body, wanted = bytearray(), declared or MAX_BODY_BYTES + 1
    while len(body) < wanted and (chunk := read(min(wanted - len(body), _CHUNK_BYTES))):
        body += chunk
    require_space(len(body))
    if len(body) < declared:
        raise cut_off() if body else unseen()
    return bytes(body)


def _describe(value: Any) -> object:
    """Returns JSON for bytes, or for an uploaded file of Starlette, Werkzeug or Django."""
    if isinstance(value, bytes):
        return {"bytes": hashlib.sha256(value).hexdigest()}
    file = getattr(value, "stream", None) or getattr(value, "file", None)
    if file is None or file.closed:
        raise unseen()
    position, digest = file.tell(), hashlib.sha256()
    file.seek(0)
    while chunk := file.read(_CHUNK_BYTES):
        digest.update(chunk)
    file.seek(position)
    name = value.filename if hasattr(value, "filename") else value.name
    return {"name": name, "type": value.content_type, "file": digest.hexdigest()}


def parsed(*parts: Any) -> Parsed:
    """Takes parsed JSON, or the fields and files of a form."""
    # A form's `items` has only one value of each name.
    values = [(type(one).__name__, list(one.lists()) if hasattr(one, "lists") else one) for one in parts]
    return Parsed(json.dumps(values, default=_describe).encode())


def _target(context: Mapping[str, Any]) -> bytes:
    if "REQUEST_METHOD" in context:
        path = quote(context.get("SCRIPT_NAME", "") + context.get("PATH_INFO", ""), errors="surrogatepass").encode()
        query = context.get("QUERY_STRING", "").encode(errors="surrogatepass")
    else:
        path = context.get("raw_path") or quote(context.get("path", "")).encode()
        prefix = quote(context.get("root_path", "")).encode()
        path, query = prefix + path.removeprefix(prefix), context.get("query_string", b"")
    return bytes(path + b"?" + query if query else path)


def bound_id(supplied: object, context: Mapping[str, Any], read_body: ReadBody) -> Steps[str | None]:
    """Returns the ID to send, or None if the request has none."""
    name = supplied.id if isinstance(supplied, Order) else supplied
    if name is None or name == "":
        return None
    if isinstance(name, bool) or not isinstance(name, str | int | UUID):
        raise InvalidError(f"`request_id` must return a str, an int, a UUID, an Order or None, not {supplied!r}")
    body: Body
    if not isinstance(supplied, Order):
        body = cast("Body", (yield from call_function(read_body)))
    elif isinstance(digest := supplied.body_digest, str | bytes):
        body = parsed("digest", digest)
    else:
        raise InvalidError(f"the body_digest of an Order must be a str or bytes, not {digest!r}")
    # The native module takes no lone surrogate.
    text = str(name).encode(errors="surrogatepass").decode("latin-1")
    if isinstance(body, Parsed):
        # No method has a space, so no raw body can pass for a parsed one.
        return order_id(text, f"{method_of(context)} parsed", _target(context), "", body.canonical)
    return order_id(text, method_of(context), _target(context), _header(context, "content-type"), body)
