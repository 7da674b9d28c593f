"""Warnings that every request could repeat."""

import logging
import math
import time

# A mistake in the set-up lasts until the next deployment.
SETUP_INTERVAL_SECONDS = 60

logger = logging.getLogger("quorate")


class Warnings:
    """Logs each kind of warning at once, and then at most once per interval. The format string is the kind."""

    def __init__(self, interval_seconds: float = 1) -> None:
        self._interval_seconds = interval_seconds
        self._logged_at: dict[str, float] = {}

    def warn(self, message: str, *arguments: object, exc_info: bool = False) -> None:
        now = time.monotonic()
        if now - self._logged_at.get(message, -math.inf) >= self._interval_seconds:
            self._logged_at[message] = now
            logger.warning(message, *arguments, exc_info=exc_info)
