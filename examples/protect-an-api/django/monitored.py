"""The application with /metrics."""

import metrics
from app import app
from django.http import HttpResponse
from django.urls import get_resolver, path
from prometheus_client import CONTENT_TYPE_LATEST
from ratelimits import limiter

__all__ = ["app"]

limiter.on_decision = metrics.count
route = path("metrics", lambda request: HttpResponse(metrics.exposition(), content_type=CONTENT_TYPE_LATEST))
get_resolver().url_patterns.append(route)
