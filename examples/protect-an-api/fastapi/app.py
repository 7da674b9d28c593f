import os
from typing import Annotated

import quorate
from fastapi import APIRouter, Depends, FastAPI, HTTPException
from fastapi.middleware.cors import CORSMiddleware
from fastapi.requests import HTTPConnection
from fastapi.security import OAuth2PasswordBearer
from quorate import Limit
from quorate.asgi import RateLimitMiddleware, client_address
from quorate.fastapi import RateLimit
from starlette.types import Scope

PROXIES = os.environ.get("TRUSTED_PROXIES", "10.0.0.0/8").replace(",", " ").split()
USERS = {f"token-{user}": user for user in range(1000)}  # stands in for your database

# The client connects to QUORATE_ENDPOINTS, such as "a:7600,b:7600,c:7600", and closes when the process exits.
limiter = quorate.AsyncClient()
client_ip = client_address(PROXIES)
bearer = OAuth2PasswordBearer(tokenUrl="token", auto_error=False)


async def get_current_user(token: Annotated[str | None, Depends(bearer)]) -> int | None:
    if token is not None and token not in USERS:
        raise HTTPException(401, "Invalid token", {"WWW-Authenticate": "Bearer"})
    return USERS.get(token or "")


User = Annotated[int | None, Depends(get_current_user)]


async def limits(request: HTTPConnection, user: User) -> list[Limit | None]:
    per_user = Limit("per-user", user) if user is not None else None
    searcher = (client_ip(request) or "") if user is None else user  # a request without an address gets 400
    searches = Limit("search", searcher) if request.scope["endpoint"] is search else None
    return [per_user, searches, Limit("global", "everyone")]


api = APIRouter(dependencies=[Depends(RateLimit(limiter, limits=limits))])


@api.get("/items")
async def items() -> list[str]:
    return []


@api.get("/search")
async def search() -> list[str]:
    return []


@api.get("/me")
async def me(user: User) -> dict[str, int]:
    if user is None:
        raise HTTPException(401, "Not authenticated", {"WWW-Authenticate": "Bearer"})
    return {"id": user}


def probe(scope: Scope) -> bool:
    return scope["path"].removeprefix(scope.get("root_path", "")) in ("/health", "/metrics")


app = FastAPI()
app.include_router(api)
app.add_api_route("/health", lambda: "ok")
# Guards every route, and authentication itself. The last middleware is the outermost, so a browser can read a 429.
app.add_middleware(RateLimitMiddleware, limiter, "per-address", if_unchecked=True, trusted_proxies=PROXIES, skip=probe)
app.add_middleware(
    CORSMiddleware,
    allow_origins=["https://app.example.com"],
    allow_headers=["Authorization"],
    expose_headers=["Retry-After", "X-RateLimit-Limit", "X-RateLimit-Remaining", "X-RateLimit-Reset"],
)
