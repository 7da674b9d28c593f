"""Applications that admit 50 requests per user, for real servers."""

import os

import fastapi
import flask
import flask_limiter
import slowapi
from slowapi.errors import RateLimitExceeded

import quorate.limits  # noqa: F401 (it registers the scheme)

SETTINGS = {"storage_uri": f"quorate://{os.environ['ENDPOINTS']}?timeout=20", "strategy": os.environ["STRATEGY"]}

flask_app = flask.Flask(__name__)
limiter = flask_limiter.Limiter(lambda: flask.request.args["user"], app=flask_app, **SETTINGS)
# With gunicorn's --preload, the workers inherit a client that is connected.
assert limiter.storage.check()


@flask_app.get("/")
@limiter.limit("50/month")
def flask_hello() -> str:
    return "hello"


fastapi_app = fastapi.FastAPI()
fastapi_app.state.limiter = slowapi.Limiter(lambda request: request.query_params["user"], **SETTINGS)
fastapi_app.add_exception_handler(RateLimitExceeded, slowapi._rate_limit_exceeded_handler)


@fastapi_app.get("/")
@fastapi_app.state.limiter.limit("50/month")
async def fastapi_hello(request: fastapi.Request) -> str:
    return "hello"
