import os

from django.http import HttpRequest
from quorate import Client, Limit
from quorate.django import client_address, middleware
from quorate.drf import throttle

PROXIES = os.environ.get("TRUSTED_PROXIES", "10.0.0.0/8").replace(",", " ").split()

# Each worker connects to QUORATE_ENDPOINTS, such as "a:7600,b:7600,c:7600".
limiter = Client()
client_ip = client_address(PROXIES)


def limits(request: HttpRequest) -> list[Limit | None]:
    user = request.user.pk
    route = request.resolver_match and request.resolver_match.url_name  # also for /search.json
    per_user = Limit("per-user", user) if user is not None else None
    searches = Limit("search", (client_ip(request) or "") if user is None else user) if route == "search" else None
    return [per_user, searches, Limit("global", "everyone")]


def is_exempt(request: HttpRequest) -> bool:
    return request.path_info in ("/health", "/metrics")


# REST Framework asks its throttle after authentication and permissions.
Throttle = throttle(limiter, limits=limits, skip=is_exempt)
# Checks the views without that throttle, such as the admin's pages and `obtain_auth_token`.
Limits = middleware(limiter, limits=limits, skip=is_exempt)
# Guards every route, and authentication itself.
AddressLimit = middleware(limiter, "per-address", if_unchecked=True, trusted_proxies=PROXIES, skip=is_exempt)
