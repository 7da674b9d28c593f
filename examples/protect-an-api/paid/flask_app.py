from typing import Any

import quorate
from flask import Flask, Request, abort, g, request
from orders import StillRunning, once, order_id
from quorate import Limit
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


def order_of(request: Request) -> str | None:
    target = request.url.removeprefix(request.host_url.removesuffix("/"))
    body = request.get_data()
    if len(body) < (request.content_length or 0):
        raise RuntimeError("`request.form` has consumed the body; call `request.get_data()` before that")
    return order_id(request.method, target, request.headers.get("idempotency-key"), body)


limiter = quorate.Client()
bill = RateLimit(limiter, limits=limits, request_id=order_of, refund_on=range(400, 600))


@app.post("/reports")
@bill
def create_report() -> Any:
    topic = request.json.get("topic") if isinstance(request.json, dict) else None
    if not isinstance(topic, str):
        abort(422, "Send a topic")
    try:
        return once(g.customer, order_of(request), lambda: make_report(topic))
    except StillRunning:
        abort(409, "This order is still running")
