"""The application with /metrics."""

import metrics
from app import app, limiter
from prometheus_client import CONTENT_TYPE_LATEST

limiter.on_decision = metrics.count
app.add_url_rule("/metrics", "metrics", lambda: (metrics.exposition(), {"Content-Type": CONTENT_TYPE_LATEST}))
