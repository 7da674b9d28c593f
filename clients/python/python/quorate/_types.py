"""The types of arguments."""

from datetime import timedelta
from typing import Literal, NamedTuple, TypeAlias

Key: TypeAlias = str | int
Seconds: TypeAlias = float | timedelta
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
