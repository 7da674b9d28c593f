"""Sends requests from loopback addresses, which stand for callers and proxies."""

import contextlib
import http.client
import itertools
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TypeVar

from processes import HOST, TIMEOUT_SECONDS

Item = TypeVar("Item")
Result = TypeVar("Result")

# The only proxy that the applications list.
PROXY = "127.9.9.9"
ORIGIN = "https://app.example.com"
PREFLIGHT = {
    "Origin": ORIGIN,
    "Access-Control-Request-Method": "GET",
    "Access-Control-Request-Headers": "authorization",
}

_addresses = itertools.count(1)
_users = itertools.count()


def new_address(network: str = "127.1") -> str:
    """Returns an address in the given /16 that no other test has."""
    high, low = divmod(next(_addresses), 250)
    return f"{network}.{high}.{low + 1}"


def new_user() -> int:
    """Returns a user that no other test of the same cluster has. The applications know the users up to 999."""
    return next(_users) % 999 + 1


@dataclass(frozen=True)
class Answer:
    status: int
    headers: http.client.HTTPMessage
    body: str


def send(
    port: int,
    method: str,
    path: str,
    headers: Mapping[str, str] | None = None,
    *,
    source: str = HOST,
    body: str | None = None,
) -> Answer:
    connection = http.client.HTTPConnection(HOST, port, timeout=TIMEOUT_SECONDS, source_address=(source, 0))
    with contextlib.closing(connection):
        connection.request(method, path, body, dict(headers or {}))
        response = connection.getresponse()
        return Answer(response.status, response.headers, response.read().decode())


def at_once(call: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
    listed = list(items)
    with ThreadPoolExecutor(max(len(listed), 1)) as pool:
        return list(pool.map(call, listed))
