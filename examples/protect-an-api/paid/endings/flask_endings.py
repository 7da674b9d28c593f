"""The Flask application, with ways to fail."""

import flask_app
from flask import Response, abort, g, request
from flask_app import bill, limiter
from gate import chunks, play_under_wsgi, with_timeout
from quorate.flask import RateLimit

bare = RateLimit(
    limiter,
    "monthly",
    key=lambda _: str(g.customer),
    cost=lambda request: int(request.headers.get("x-cost", "1")),
    request_id=lambda request: request.headers.get("idempotency-key"),
)


def play() -> Response:
    step, rest = play_under_wsgi(request.get_json()["topic"], request.environ, limiter.refund)
    if step.startswith("raise "):
        abort(int(step.removeprefix("raise ")))
    return Response(chunks(rest)) if step == "stream" else Response(status=int(step))


flask_app.app.add_url_rule("/endings", "endings", bill(play), methods=["POST"])
flask_app.app.add_url_rule("/bare", "bare", bare(play), methods=["POST"])
app = with_timeout(flask_app.app)
