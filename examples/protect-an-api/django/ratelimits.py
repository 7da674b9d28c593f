import os

import quorate
from django.http import HttpRequest
from quorate import Limit
from quorate.django import client_address, middleware
from quorate.drf import throttle

PROXIES = os.environ.get("TRUSTED_PROXIES", "10.0.0.0/8").replace(",", " ").split()

# Each worker connects to QUORATE_ENDPOINTS, such as "a:7600,b:7600,c:7600".
limiter = quorate.Client()
client_ip = client_address(PROXIES)


def limits(request: HttpRequest) -> list[Limit | None]:
    user = request.user.pk
    address = client_ip(request) or ""  # a request without an address gets 400
    route = request.resolver_match and request.resolver_match.url_name  # also for /search.json
    return [
        Limit("per-user", user) if user is not None else None,
        Limit("per-address", address),
        Limit("global", "everyone"),
        Limit("search", address if user is None else user) if route == "search" else None,
    ]


def is_exempt(request: HttpRequest) -> bool:
    return request.path_info in ("/health", "/metrics")


# REST Framework asks its throttle after authentication and permissions.
Throttle = throttle(limiter, limits=limits, skip=is_exempt)
# Checks the views without that throttle, such as the admin's pages and `obtain_auth_token`.
Limits = middleware(limiter, limits=limits, skip=is_exempt)
# Counts what neither sees, such as wrong tokens, against the address.
AddressLimit = middleware(limiter, "per-address", if_unchecked=True, trusted_proxies=PROXIES, skip=is_exempt)
