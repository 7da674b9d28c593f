from typing import Any

from flask import Flask, Request, abort, g, request
from orders import StillRunning, once
from quorate import Client, Limit
from quorate.flask import RateLimit
from reports import make_report

app = Flask(__name__)


@app.before_request
def authenticate() -> None:
    """Yours. Here, `Bearer token-acme` is the customer acme."""
    authorization = request.headers.get("authorization", "")
    if not authorization.startswith("Bearer token-"):
        abort(401)
    g.customer = authorization.removeprefix("Bearer token-")


def limits(request: Request) -> list[Limit]:
    return [Limit("monthly", g.customer), Limit("burst", g.customer), Limit("service", "everyone")]


def idempotency_key(request: Request) -> str | None:
    return request.headers.get("idempotency-key")


limiter = Client()
bill = RateLimit(limiter, limits=limits, request_id=idempotency_key, refund_on=range(400, 600))


@app.post("/reports")
@bill
def create_report() -> Any:
    topic = request.json.get("topic") if isinstance(request.json, dict) else None
    if not isinstance(topic, str):
        abort(422, "Send a topic")
    order = request.environ["quorate.decision"].request_id
    try:
        return once(g.customer, order, lambda: make_report(topic))
    except StillRunning:
        abort(409, "This order is still running")
