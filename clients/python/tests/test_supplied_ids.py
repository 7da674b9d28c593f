"""Different orders never share a grant, whatever IDs a customer chooses."""

import hashlib
import json
import random
import struct

import pytest

from quorate import Client
from quorate._keys import sent_id
from quorate.testing import FakeCluster
from test_repeats import billed, billing
from test_vectors import VECTORS
from test_web import Build, asgi, dependency, drf, wsgi

IDS = json.loads((VECTORS / "request-ids.json").read_text())
PIECES = [
    "a",
    "?",
    "\xe9",
    "\ufffd",
    "\ud800",
    "\udc00",
    "\\ud800",
    "\U00010000",
    "after:",
    "sha256:",
    "0" * 64,
    "x" * 250,
]


def chain(first: str, successors: int) -> list[str]:
    ids = [first]
    for _ in range(successors):
        ids.append("after:" + hashlib.sha256(ids[-1].encode()).hexdigest())
    return ids


def test_ids_are_sent_as_in_the_vectors() -> None:
    for vector in IDS["well_formed"]:
        assert sent_id(vector["supplied"]) == vector["sent"]
    for vector in IDS["ill_formed"]:
        units = vector["supplied_utf16"]
        assert sent_id(struct.pack(f"<{len(units)}H", *units).decode("utf-16-le", "surrogatepass")) == vector["sent"]


@pytest.mark.parametrize("seed", range(3))
def test_different_ids_never_meet_in_a_chain_of_successors(seed: int) -> None:
    rng = random.Random(seed)
    supplied = {"".join(rng.choices(PIECES, k=rng.randint(1, 3))) for _ in range(200)}
    for one in rng.sample(sorted(supplied), 10):
        derived = chain(sent_id(one), 64)
        supplied.update(derived, map(sent_id, derived))
    owners: dict[str, str] = {}
    for one in supplied:
        for link in chain(sent_id(one), 64):
            assert len(link.encode()) <= 255
            assert owners.setdefault(link, one) == one


@pytest.mark.parametrize("build", [wsgi, asgi, dependency, drf])
def test_successors_of_a_refunded_id_are_billed_as_orders(build: Build, fake: FakeCluster, client: Client) -> None:
    invalid = build(billing(client, refund_on=[429]), {"client": client, "policy": "two", "cost": 3})
    assert ([invalid.get("/").status_code for _ in range(10)], billed(fake)) == ([429] * 10, 0)
    ids = iter([*chain("r", 10), "\ud800", "\\ud800"])
    web = build(billing(client, request_id=lambda _: next(ids)))
    assert ([web.get("/").status_code for _ in range(13)], billed(fake)) == ([200] * 13, 13)
