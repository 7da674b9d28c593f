from django.contrib.auth.models import User
from django.urls import path
from orders import StillRunning, once
from quorate import Client, Limit
from quorate.drf import throttle
from reports import make_report
from rest_framework.authentication import TokenAuthentication
from rest_framework.exceptions import AuthenticationFailed
from rest_framework.permissions import IsAuthenticated
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.views import APIView


class BearerAuthentication(TokenAuthentication):
    """Yours. Here, `Bearer token-acme` is the customer acme."""

    keyword = "Bearer"

    def authenticate_credentials(self, key: str) -> tuple[User, str]:
        if not key.startswith("token-"):
            raise AuthenticationFailed
        return User(username=key.removeprefix("token-")), key


def limits(request: Request) -> list[Limit]:
    customer = request.user.get_username()
    return [Limit("monthly", customer), Limit("burst", customer), Limit("service", "everyone")]


def idempotency_key(request: Request) -> str | None:
    return request.headers.get("idempotency-key")


limiter = Client()


class PaidView(APIView):
    authentication_classes = (BearerAuthentication,)
    permission_classes = (IsAuthenticated,)
    throttle_classes = (throttle(limiter, limits=limits, request_id=idempotency_key, refund_on=range(400, 600)),)


class Reports(PaidView):
    def post(self, request: Request) -> Response:
        topic = request.data.get("topic") if isinstance(request.data, dict) else None
        if not isinstance(topic, str):
            return Response({"detail": "Send a topic"}, 422)
        order = request.META["quorate.decision"].request_id
        try:
            return Response(once(request.user.get_username(), order, lambda: make_report(topic)))
        except StillRunning:
            return Response({"detail": "This order is still running"}, 409)


urlpatterns = [path("reports", Reports.as_view())]
