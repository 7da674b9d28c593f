from django.http import HttpResponse
from django.urls import path
from rest_framework.decorators import api_view, permission_classes
from rest_framework.permissions import IsAuthenticated
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.urlpatterns import format_suffix_patterns


@api_view()
def items(request: Request) -> Response:
    return Response([])


@api_view()
def search(request: Request, format: str | None = None) -> Response:
    return Response([])


@api_view()
@permission_classes([IsAuthenticated])
def me(request: Request) -> Response:
    return Response({"id": request.user.pk})


urlpatterns = [
    path("items", items),
    *format_suffix_patterns([path("search", search, name="search")]),
    path("me", me),
    path("about", lambda request: HttpResponse("a plain view")),
    path("health", lambda request: HttpResponse("ok")),
]
