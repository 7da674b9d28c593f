import quorate
from django.contrib.auth.models import User
from django.urls import path
from orders import StillRunning, once, order_id
from quorate import Limit
from quorate.drf import throttle
from reports import make_report
from rest_framework.authentication import TokenAuthentication
from rest_framework.exceptions import AuthenticationFailed
from rest_framework.parsers import JSONParser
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


def order_of(request: Request) -> str | None:
    return order_id(request.method or "", request.get_full_path(), request.headers.get("idempotency-key"), request.body)


limiter = quorate.Client()


class PaidView(APIView):
    authentication_classes = (BearerAuthentication,)
    permission_classes = (IsAuthenticated,)
    parser_classes = (JSONParser,)
    throttle_classes = (throttle(limiter, limits=limits, request_id=order_of, refund_on=range(400, 600)),)


class Reports(PaidView):
    def post(self, request: Request) -> Response:
        topic = request.data.get("topic") if isinstance(request.data, dict) else None
        if not isinstance(topic, str):
            return Response({"detail": "Send a topic"}, 422)
        try:
            return Response(once(request.user.get_username(), order_of(request), lambda: make_report(topic)))
        except StillRunning:
            return Response({"detail": "This order is still running"}, 409)


urlpatterns = [path("reports", Reports.as_view())]
