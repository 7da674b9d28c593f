"""Warnings that every request could repeat."""

import logging
import math
import time

# A mistake in the set-up lasts until the next deployment.
SETUP_INTERVAL_SECONDS = 60
# Further subjects share their message's interval.
_MAX_KINDS = 256

logger = logging.getLogger("quorate")


class Warnings:
    """Logs each kind of warning at once, and then at most once per interval. A kind is a format and a subject."""

    def __init__(self, interval_seconds: float = 1) -> None:
        self._interval_seconds = interval_seconds
        self._logged_at: dict[tuple[str, str], float] = {}

    def warn(self, message: str, *arguments: object, subject: str = "", exc_info: bool = False) -> None:
        now, kind = time.monotonic(), (message, subject)
        if kind not in self._logged_at and len(self._logged_at) >= _MAX_KINDS:
            kind = (message, "")
        if now - self._logged_at.get(kind, -math.inf) >= self._interval_seconds:
            self._logged_at[kind] = now
            logger.warning(message, *arguments, exc_info=exc_info)
