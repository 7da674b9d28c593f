"""Keeps a rejection out of shared caches, which would serve one caller's 429 to everyone."""

from collections.abc import Iterable

# A CDN obeys these before `Cache-Control`. Vendors put their names in front, as in `Cloudflare-CDN-Cache-Control`.
_CACHE_HEADERS = ("cache-control", "surrogate-control", "x-accel-expires")


def uncached(headers: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Returns a rejection's headers without the rules for caches that the application has added."""
    kept = [(name, value) for name, value in headers if not name.lower().endswith(_CACHE_HEADERS)]
    return [*kept, ("cache-control", "no-store")]
