from typing import Annotated, Any

from fastapi import Body, Depends, FastAPI, Header, HTTPException, Request
from orders import StillRunning, once
from quorate import AsyncClient, Decision, Limit
from quorate.fastapi import RateLimit
from reports import make_report


async def authenticate(authorization: Annotated[str, Header()] = "") -> str:
    """Yours. Here, `Bearer token-acme` is the customer acme."""
    if not authorization.startswith("Bearer token-"):
        raise HTTPException(401)
    return authorization.removeprefix("Bearer token-")


Customer = Annotated[str, Depends(authenticate)]


async def limits(customer: Customer) -> list[Limit]:
    return [Limit("monthly", customer), Limit("burst", customer), Limit("service", "everyone")]


def idempotency_key(request: Request) -> str | None:
    return request.headers.get("idempotency-key")


limiter = AsyncClient()
bill = RateLimit(limiter, limits=limits, request_id=idempotency_key, refund_on=range(400, 600))
app = FastAPI()


@app.post("/reports")
def create_report(
    topic: Annotated[str, Body(embed=True)],
    customer: Customer,
    decision: Annotated[Decision, Depends(bill)],
) -> Any:
    try:
        return once(customer, decision.request_id, lambda: make_report(topic))
    except StillRunning:
        raise HTTPException(409, "This order is still running") from None
