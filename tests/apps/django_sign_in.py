"""Signs in to a Django site that has the backends in the arguments, and prints the statuses as JSON."""

# The type checker's environment has no Django.
# mypy: disable-error-code="import-not-found, misc"

import base64
import json
import sys
from typing import Any

import django
import quorate
from django.conf import settings

settings.configure(
    ALLOWED_HOSTS=["testserver"],
    AUTHENTICATION_BACKENDS=sys.argv[1:],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "rest_framework.authtoken"],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware", "quorate.django_lockout.Refusals"],
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    REST_FRAMEWORK={"DEFAULT_AUTHENTICATION_CLASSES": ["rest_framework.authentication.BasicAuthentication"]},
    ROOT_URLCONF=__name__,
    SECRET_KEY="a test",
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
)
django.setup()

# These need the settings.
from asgiref.sync import sync_to_async
from django.contrib import auth
from django.contrib.auth import BACKEND_SESSION_KEY, authenticate, get_user, login, user_login_failed
from django.contrib.auth.backends import BaseBackend, ModelBackend
from django.contrib.auth.models import User
from django.core.management import call_command
from django.http import HttpRequest, HttpResponse
from django.test import Client
from django.urls import path
from processes import HOST, free_port
from quorate.django import client_address
from quorate.django_lockout import backend
from rest_framework.authtoken.views import obtain_auth_token
from views import me

# Django 4.2 has no function for this.
aauthenticate = getattr(auth, "aauthenticate", sync_to_async(authenticate))


class ByEmail(ModelBackend):
    def authenticate(self, request: HttpRequest, username: str, password: str) -> Any:
        return next((user for user in User.objects.filter(email=username) if user.check_password(password)), None)

    async def aauthenticate(self, request: HttpRequest, username: str, password: str) -> Any:
        user = await User.objects.filter(email=username).afirst()
        return user if user and await user.acheck_password(password) else None


class ByDirectory(BaseBackend):
    """Like LDAP, it shows its account only after a right password."""

    def authenticate(self, request: HttpRequest, username: str, password: str) -> Any:
        return User.objects.get(username="lee") if (username, password) == ("corp/lee", "right") else None


class ByTicket(BaseBackend):
    def authenticate(self, request: HttpRequest, ticket: str) -> Any:
        return User.objects.get(username=ticket)


def sign_in(request: HttpRequest) -> HttpResponse:
    if user := authenticate(request, **json.loads(request.body)):
        login(request, user)
    return HttpResponse(status=200 if user else 401)


async def sign_in_async(request: HttpRequest) -> HttpResponse:
    credentials = json.loads(request.body) if request.body else {"username": "kim", "password": "right"}
    return HttpResponse(status=200 if await aauthenticate(request, **credentials) else 401)


def session(request: HttpRequest) -> HttpResponse:
    return HttpResponse(json.dumps([request.session[BACKEND_SESSION_KEY], get_user(request).get_username()]))


urlpatterns = [
    path("me", me),
    path("token", obtain_auth_token),
    path("sync", sign_in),
    path("async", sign_in_async),
    path("session", session),
]
web = Client()


def basic(password: str, name: str = "kim") -> int:
    credentials = base64.b64encode(f"{name}:{password}".encode()).decode()
    return int(web.get("/me", headers={"Authorization": f"Basic {credentials}"}).status_code)


def token(password: str) -> int:
    return int(web.post("/token", {"username": "kim", "password": password}).status_code)


def post(view: str, username: object, password: str) -> int:
    return int(web.post(f"/{view}", {"username": username, "password": password}, "application/json").status_code)


def sessions() -> list[object]:
    post("sync", "eve@example.org", "right")
    signed_in = json.loads(web.get("/session").content)
    web.force_login(User.objects.get(username="eve"))
    return [signed_in, json.loads(web.get("/session").content)]


def signals_of_a_failure() -> int:
    signals = []
    user_login_failed.connect(lambda **signal: signals.append(signal), weak=False)
    post("sync", "eve", "wrong")
    return len(signals)


call_command("migrate", verbosity=0)
for name in "kim", "ann", "lee", "eve":
    User.objects.create_user(name, f"{name}@example.org", "right")
VIEWS, ANN = ("sync", "async"), ("ann", "ann@example.org")
# Like a database whose collation ignores accents.
find_user = User.objects.get_by_natural_key
User._default_manager.get_by_natural_key = lambda name: find_user(str(name).replace("\u00ed", "i"))
seen = {
    "right": [way("right") for way in (basic, token) * 6],
    "odd names": [basic("wrong", name) for name in ("", "\U0001f600" * 3000, "a\nb")],
    "wrong": [way("wrong") for way in (basic, token, basic, token, basic)],
    "locked": [basic("right"), token("right"), web.get("/async").status_code, basic("wrong", "KIM")],
    "another spelling": basic("right", "k\u00edm"),
    "hours to wait": round(int(web.get("/async")["Retry-After"]) / 3600),
    "a number": [post("sync", 4711, "wrong") for _ in range(6)],
    "right by email": [post(view, ANN[1], "right") for view in VIEWS * 6],
    "wrong by name and email": [post(view, name, "wrong") for view in VIEWS for name in ANN]
    + [post("sync", ANN[1], "wrong")],
    "locked by email": [post(view, ANN[1], password) for view in VIEWS for password in ("right", "wrong")],
    "right in a directory": [post(view, "corp/lee", "right") for view in VIEWS * 3],
    "locked in a directory": [post("sync", "lee", "wrong") for _ in range(6)] + [post("sync", "corp/lee", "right")],
    "without a password": web.post("/sync", {"ticket": "kim"}, "application/json").status_code,
    "sessions": sessions(),
    "signals of one failure": signals_of_a_failure(),
}
unreachable = quorate.Client(f"{HOST}:{free_port()}", timeout=0.05, connect_timeout=0.05)
vars(sys.modules["signin"])["Backend"] = backend(quorate.Lockout(unreachable), client_address([]))
print(json.dumps(seen | {"outage": [basic("right"), token("right")]}))
