"""The recipe prints the files that the other tests run. With QUORATE_BLESS=1, the test updates its listings."""

import os
import re

import pytest
from frameworks import EXAMPLES
from processes import ROOT

LISTING = re.compile(r"(```(?:toml|python|js|ts|rust)\n)(.*?)```", re.DOTALL)
# Each page's listings, in order.
LISTINGS = {
    "protect-an-api.md": ["policies.toml", "fastapi/app.py", "express/app.js", "axum/app.rs"],
    "more-frameworks.md": [
        "flask/app.py",
        "django/ratelimits.py",
        "django/settings.py",
        "fastify/app.js",
        "nestjs/app.ts",
        "hono/app.js",
    ],
    "paid-routes.md": [
        "paid/policies.toml",
        "paid/orders.py",
        "paid/fastapi_app.py",
        "paid/django_views.py",
        "paid/orders.js",
        "paid/express.js",
        "paid/axum/orders.rs",
        "paid/axum/app.rs",
    ],
}


@pytest.mark.parametrize("page", LISTINGS)
def test_page_prints_the_files_word_for_word(page: str) -> None:
    path = ROOT / "docs/recipes" / page
    files = [(EXAMPLES / name).read_text() for name in LISTINGS[page]]
    if os.environ.get("QUORATE_BLESS"):
        remaining = iter(files)
        path.write_text(LISTING.sub(lambda found: f"{found[1]}{next(remaining)}```", path.read_text()))
    assert [code for _, code in LISTING.findall(path.read_text())] == files
