"""Warnings that an outage could repeat for every request."""

import logging
import math
import time

_INTERVAL_SECONDS = 1


class Warnings:
    """Logs at most one warning a second."""

    def __init__(self) -> None:
        self._logged_at = -math.inf

    def warn(self, message: str, *arguments: object) -> None:
        if time.monotonic() - self._logged_at >= _INTERVAL_SECONDS:
            self._logged_at = time.monotonic()
            logging.getLogger("quorate").warning(message, *arguments)
