"""Adds a view without a throttle to the Django application in the working directory, and prints how often it has run.

Usage: django_plain_view.py ADDRESS REQUESTS
"""

import importlib
import sys
from typing import Any

sys.path.insert(0, ".")
importlib.import_module("app")
http, test, urls, views = map(importlib.import_module, ["django.http", "django.test", "django.urls", "views"])
runs: list[Any] = []


def view(request: Any) -> Any:
    runs.append(request)
    return http.HttpResponse()


views.urlpatterns.append(urls.path("counted", view))
client = test.Client(REMOTE_ADDR=sys.argv[1], HTTP_HOST="localhost")
for _ in range(int(sys.argv[2])):
    client.get("/counted")
print(len(runs))
