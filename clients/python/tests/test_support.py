"""Explanations, overrides and erasure, on the fake cluster."""

import asyncio
import pickle
from datetime import datetime, timezone

import pytest

from quorate import NeedsForceError, NotFoundError
from quorate.testing import FakeCluster


def test_own_override_applies_at_once_and_is_explained(fake: FakeCluster) -> None:
    client = fake.client(timeout=20)
    assert [client.check("two", "acme").allowed for _ in range(3)] == [True, True, False]
    client.set_override("two", "acme", limit=3, ttl=7200, reason="launch")
    assert client.check("two", "acme").allowed
    (listed,) = client.overrides()
    assert (listed.policy, listed.key, listed.until) == ("two", "acme", datetime(2027, 1, 15, 10, tzinfo=timezone.utc))
    (report,) = pickle.loads(pickle.dumps(client.explain("acme"))).policies
    assert (report.policy, report.limit, report.used, report.retry_after) == ("two", 3, 3, 3600)
    assert (report.reason, client.explain("unused", "two").policies[0].reason) == ("limit", None)
    assert repr(report.key_override) == repr(listed)
    assert (client.overrides("monthly"), client.explain("acme", "off").policies[0].limit) == ([], None)
    with pytest.raises(NotFoundError):
        client.explain("acme", "missing")


def test_erasing_totals_needs_force_and_lifts_a_cached_denial(fake: FakeCluster) -> None:
    async def run() -> None:
        client = fake.async_client(timeout=20)
        await client.assign_plan("acme", "pro")
        await client.check("monthly", "acme", 90_000)
        with pytest.raises(NeedsForceError):
            await client.erase("acme")
        preview = await client.erase("acme", force=True, dry_run=True)
        assert (preview.plan, preview.needs_force) == ("pro", True)
        assert [(one.policy, one.totals, one.used) for one in preview.policies] == [("monthly", 1, 90_000)]
        assert not await client.check("monthly", "acme")
        assert repr(await client.erase("acme", force=True)) == repr(preview)
        assert (await client.explain("acme")).policies == []
        assert (await client.check("monthly", "acme")).remaining == 4999

    asyncio.run(run())
