"""Reads the pause that an upstream asks for, as a duration for `Client.block`."""

import re
import time
from datetime import timezone
from email.utils import parsedate_to_datetime

_SECONDS = re.compile(r"[0-9]+(\.[0-9]*)?|\.[0-9]+")
# `block` refuses a duration of 0.
_SHORTEST_SECONDS = 0.001


def _seconds(text: str, now: float) -> float | None:
    if _SECONDS.fullmatch(text):
        return float(text)
    try:
        date = parsedate_to_datetime(text)
        # One of HTTP's three formats names no zone, and all are in UTC.
        return date.replace(tzinfo=date.tzinfo or timezone.utc).timestamp() - now
    except (ValueError, OverflowError, IndexError):
        return None


def parse_retry_after(
    value: str | bytes | None, *, default: float = 5, maximum: float = 3600, now: float | None = None
) -> float:
    """Returns the seconds that a Retry-After header asks for: at least a millisecond, and at most `maximum`.

    Args:
        value: The header's value: whole or fractional seconds, or an HTTP date.
        default: The seconds to assume if the header is missing or malformed.
        maximum: The longest pause. The default is the longest `block` that needs no operator role.
        now: The Unix time from which a date counts. The default is this machine's time.
    """
    text = value.decode("latin-1") if isinstance(value, bytes) else value or ""
    seconds = _seconds(text.strip(), time.time() if now is None else now)
    return max(_SHORTEST_SECONDS, min(default if seconds is None else seconds, maximum))
