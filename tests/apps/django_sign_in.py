"""Signs in to a Django site that has the recipe's backend after those in the arguments, and prints the statuses as JSON."""

# The type checker's environment has no Django.
# mypy: disable-error-code="import-not-found"

import base64
import json
import sys

import django
import quorate
from django.conf import settings

settings.configure(
    ALLOWED_HOSTS=["testserver"],
    AUTHENTICATION_BACKENDS=[*sys.argv[1:], "signin.Backend"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "rest_framework.authtoken"],
    MIDDLEWARE=["signin.Refusals"],
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    REST_FRAMEWORK={"DEFAULT_AUTHENTICATION_CLASSES": ["rest_framework.authentication.BasicAuthentication"]},
    ROOT_URLCONF=__name__,
    SECRET_KEY="a test",
)
django.setup()

# These need the settings.
from django.contrib.auth import aauthenticate
from django.contrib.auth.models import User
from django.core.management import call_command
from django.http import HttpRequest, HttpResponse
from django.test import Client
from django.urls import path
from processes import HOST, free_port
from rest_framework.authtoken.views import obtain_auth_token
from views import me


async def sign_in_async(request: HttpRequest) -> HttpResponse:
    return HttpResponse(status=200 if await aauthenticate(request, username="kim", password="right") else 401)


urlpatterns = [path("me", me), path("token", obtain_auth_token), path("async", sign_in_async)]
web = Client()


def basic(password: str, name: str = "kim") -> int:
    credentials = base64.b64encode(f"{name}:{password}".encode()).decode()
    return int(web.get("/me", headers={"Authorization": f"Basic {credentials}"}).status_code)


def token(password: str) -> int:
    return int(web.post("/token", {"username": "kim", "password": password}).status_code)


call_command("migrate", verbosity=0)
User.objects.create_user("kim", password="right")
# Like a database whose collation ignores accents.
find_user = User.objects.get_by_natural_key
User._default_manager.get_by_natural_key = lambda name: find_user(name.replace("\u00ed", "i"))
seen = {
    "right": [way("right") for way in (basic, token) * 6],
    "odd names": [basic("wrong", name) for name in ("", "\U0001f600" * 3000, "a\nb")],
    "wrong": [way("wrong") for way in (basic, token, basic, token, basic)],
    "locked": [basic("right"), token("right"), web.get("/async").status_code, basic("wrong", "KIM")],
    "another spelling": basic("right", "k\u00edm"),
    "hours to wait": round(int(web.get("/async")["Retry-After"]) / 3600),
}
vars(sys.modules["signin"])["limiter"] = quorate.Client(f"{HOST}:{free_port()}", timeout=0.05, connect_timeout=0.05)
print(json.dumps(seen | {"outage": [basic("right"), token("right")]}))
