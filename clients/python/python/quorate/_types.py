"""The types of arguments."""

from datetime import date, datetime, timedelta
from typing import Literal, NamedTuple, TypeAlias
from uuid import UUID

Key: TypeAlias = str | int | UUID
Seconds: TypeAlias = float | timedelta
# A string is in RFC 3339, and a number is in Unix seconds.
Instant: TypeAlias = datetime | str | float
Anchor: TypeAlias = date | str | float
Fallback: TypeAlias = Literal["fail_open", "local", "fail_closed"]


class Limit(NamedTuple):
    """One limit of a call on several.

    `limit` needs a policy with `caller_limit = true`, and `window` one with `caller_window = true`.
    """

    policy: str
    key: Key
    cost: int = 1
    limit: int | None = None
    window: Seconds | None = None
