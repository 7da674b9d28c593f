"""The Django application, with ways to fail."""

import json

import django_app  # This configures Django for the imports below.

# isort: split
from django.http import HttpResponse, StreamingHttpResponse
from django.http.response import HttpResponseBase
from django.urls import path
from django_views import PaidView, limiter, urlpatterns
from gate import chunks, play_under_wsgi, with_timeout
from quorate.drf import throttle
from rest_framework.exceptions import APIException
from rest_framework.request import Request

Bare = throttle(
    limiter,
    "monthly",
    key=lambda request: request.user.get_username(),
    require_key=True,
    cost=lambda request: int(request.headers.get("x-cost", "1")),
    request_id=lambda request: request.headers.get("idempotency-key"),
)


class Endings(PaidView):
    def post(self, request: Request) -> HttpResponseBase:
        step, rest = play_under_wsgi(json.loads(request.body)["topic"], request.META, limiter.refund)
        if step.startswith("raise "):
            error = APIException()
            error.status_code = int(step.removeprefix("raise "))
            raise error
        return StreamingHttpResponse(chunks(rest)) if step == "stream" else HttpResponse(status=int(step))


urlpatterns += [path("endings", Endings.as_view()), path("bare", Endings.as_view(throttle_classes=[Bare]))]
app = with_timeout(django_app.app)
