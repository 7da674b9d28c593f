import os
from dataclasses import dataclass
from typing import Any

import quorate
from flask import Flask, Request, abort
from flask_cors import CORS
from flask_login import LoginManager, UserMixin, current_user, login_required
from quorate import Limit
from quorate.flask import RateLimit, client_address
from quorate.wsgi import RateLimitMiddleware

PROXIES = os.environ.get("TRUSTED_PROXIES", "10.0.0.0/8").replace(",", " ").split()
EXPOSED = ["Retry-After", "X-RateLimit-Limit", "X-RateLimit-Remaining", "X-RateLimit-Reset"]


@dataclass
class User(UserMixin):
    id: int


USERS = {f"token-{number}": User(number) for number in range(1000)}  # stands in for your database

app = Flask(__name__)
CORS(app, origins=["https://app.example.com"], allow_headers=["Authorization"], expose_headers=EXPOSED)
login_manager = LoginManager(app)


@login_manager.request_loader
def load_user(request: Request) -> User | None:
    if request.authorization is None:
        return None
    return USERS.get(request.authorization.token or "") or abort(401)


# Each worker connects to QUORATE_ENDPOINTS, such as "a:7600,b:7600,c:7600".
limiter = quorate.Client()
client_ip = client_address(PROXIES)


def limits(request: Request) -> list[Limit | None]:
    user = current_user.get_id()
    address = client_ip(request) or ""  # a request without an address gets 400
    per_user = Limit("per-user", user) if user is not None else None
    searches = Limit("search", address if user is None else user) if request.endpoint == "search" else None
    return [per_user, searches, Limit("global", "everyone")]


def is_probe(environ: dict[str, Any]) -> bool:
    return environ["PATH_INFO"] in ("/health", "/metrics")


RateLimit(limiter, limits=limits, skip=lambda request: is_probe(request.environ)).init_app(app)
# Guards every route, and authentication itself.
app.wsgi_app = RateLimitMiddleware(  # type: ignore[method-assign]
    app.wsgi_app, limiter, "per-address", if_unchecked=True, trusted_proxies=PROXIES, skip=is_probe
)


@app.get("/items")
def items() -> list[str]:
    return []


@app.get("/search")
def search() -> list[str]:
    return []


@app.get("/me")
@login_required
def me() -> dict[str, int]:
    return {"id": current_user.id}


@app.get("/health")
def health() -> str:
    return "ok"
