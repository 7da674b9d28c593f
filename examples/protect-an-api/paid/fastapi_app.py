from typing import Annotated, Any

import quorate
from fastapi import Body, Depends, FastAPI, Header, HTTPException, Request
from orders import StillRunning, once, order_id
from quorate import Limit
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


async def order_of(request: Request) -> str | None:
    target = (request.scope["raw_path"] + b"?" + request.scope["query_string"]).decode("latin-1").removesuffix("?")
    return order_id(request.method, target, request.headers.get("idempotency-key"), await request.body())


limiter = quorate.AsyncClient()
bill = RateLimit(limiter, limits=limits, request_id=order_of, refund_on=range(400, 600))
app = FastAPI()


@app.post("/reports", dependencies=[Depends(bill)])
def create_report(
    topic: Annotated[str, Body(embed=True)],
    customer: Customer,
    order: Annotated[str | None, Depends(order_of)],
) -> Any:
    try:
        return once(customer, order, lambda: make_report(topic))
    except StillRunning:
        raise HTTPException(409, "This order is still running") from None
