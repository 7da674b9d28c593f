"""The application with /metrics."""

import metrics
from app import app, limiter
from fastapi import Response
from prometheus_client import CONTENT_TYPE_LATEST

limiter.on_decision = metrics.count
app.add_api_route("/metrics", lambda: Response(metrics.exposition(), media_type=CONTENT_TYPE_LATEST))
