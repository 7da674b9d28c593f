"""The two clients."""

from collections.abc import AsyncIterator, Iterator
from functools import partial
from typing import TYPE_CHECKING

from . import _calls, _sync
from ._base import BaseClient
from ._grants import AsyncPermit, AsyncReservation, Permit, Reservation, blocking_grant, pending_grant
from ._listings import AsyncListing, Listing
from ._native import Assignment, KeyCredits, Subscription, Usage
from ._run import awaitable, blocking, finish

if TYPE_CHECKING:
    from typing_extensions import Self


class Client(BaseClient):
    """A client of a Quorate cluster. Create one when the program starts, and share it between threads.

    Calls release the GIL, and concurrent ones are batched. The client may be created before a fork: each process gets
    its own connections.
    """

    check = blocking(_calls.check)
    check_all = blocking(_calls.check_all)
    peek = blocking(_calls.peek)
    acquire = blocking(_calls.acquire)
    acquire_all = blocking(_calls.acquire_all)
    reserve = blocking_grant(_calls.reserve, Reservation)
    reserve_all = blocking_grant(_calls.reserve_all, Reservation)
    permit = blocking_grant(_calls.permit, Permit)
    permit_all = blocking_grant(_calls.permit_all, Permit)
    settle = blocking(_calls.settle)
    refund = blocking(_calls.refund)
    adjust = blocking(_calls.adjust)
    block = blocking(_calls.block)
    unblock = blocking(_calls.unblock)
    reset = blocking(_calls.reset)
    reset_outcome = blocking(_calls.reset_outcome)
    assign_plan = blocking(_calls.assign_plan)
    unassign_plan = blocking(_calls.unassign_plan)
    unassign_plan_outcome = blocking(_calls.unassign_plan_outcome)
    unschedule_plan = blocking(_calls.unschedule_plan)
    plan_revision = blocking(_calls.plan_revision)
    sync_plan = _sync.sync_plan
    plans = blocking(_calls.plans)
    usage = blocking(_calls.usage)
    add_credits = blocking(_calls.add_credits)
    void_credits = blocking(_calls.void_credits)
    credits = blocking(_calls.credits)
    set_override = blocking(_calls.set_override)
    remove_override = blocking(_calls.remove_override)
    overrides = blocking(_calls.overrides)
    explain = blocking(_calls.explain)
    erase = blocking(_calls.erase)

    def plan_members(self, plan: str | None = None) -> Iterator[Assignment]:
        """Yields the assignments of one plan or of all, a page at a time."""
        return Listing(partial(self._connection.billing().members, plan))

    def plan_subscriptions(self, plan: str | None = None) -> Iterator[Subscription]:
        """Like `plan_members`, and also yields the keys that are only scheduled to get the plan."""
        return Listing(partial(self._connection.billing().subscriptions, plan))

    def list_usage(
        self, policy: str, *, ended: bool = False, over_percent: float | None = None, plan: str | None = None
    ) -> Listing[Usage]:
        """Yields the running or the `ended` windows of every key, a page at a time."""
        return Listing(partial(self._connection.billing().list_usage, policy, ended, over_percent, plan))

    def list_credits(self, policy: str, *, below: int | None = None, lots: bool = False) -> Iterator[KeyCredits]:
        """Yields the balances of the keys that have a lot or a debt, or only those `below` a number.

        With `lots`, each key has its lots too.
        """
        return Listing(partial(self._connection.billing().list_credits, policy, below, lots))

    def close(self) -> None:
        """Disconnects, as the program's exit does.

        First it refunds middleware's unfinished billed requests, returns unused leases, and settles reservations without
        a handle.
        """
        self._close()

    def __enter__(self) -> "Self":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class AsyncClient(BaseClient):
    """A `Client` for asyncio. It belongs to no event loop, so it can be created at import time."""

    check = awaitable(_calls.check)
    check_all = awaitable(_calls.check_all)
    peek = awaitable(_calls.peek)
    acquire = awaitable(_calls.acquire)
    acquire_all = awaitable(_calls.acquire_all)
    reserve = pending_grant(_calls.reserve, AsyncReservation)
    reserve_all = pending_grant(_calls.reserve_all, AsyncReservation)
    permit = pending_grant(_calls.permit, AsyncPermit)
    permit_all = pending_grant(_calls.permit_all, AsyncPermit)
    settle = awaitable(_calls.settle)
    refund = awaitable(_calls.refund)
    adjust = awaitable(_calls.adjust)
    block = awaitable(_calls.block)
    unblock = awaitable(_calls.unblock)
    reset = awaitable(_calls.reset)
    reset_outcome = awaitable(_calls.reset_outcome)
    assign_plan = awaitable(_calls.assign_plan)
    unassign_plan = awaitable(_calls.unassign_plan)
    unassign_plan_outcome = awaitable(_calls.unassign_plan_outcome)
    unschedule_plan = awaitable(_calls.unschedule_plan)
    plan_revision = awaitable(_calls.plan_revision)
    sync_plan = _sync.async_sync_plan
    plans = awaitable(_calls.plans)
    usage = awaitable(_calls.usage)
    add_credits = awaitable(_calls.add_credits)
    void_credits = awaitable(_calls.void_credits)
    credits = awaitable(_calls.credits)
    set_override = awaitable(_calls.set_override)
    remove_override = awaitable(_calls.remove_override)
    overrides = awaitable(_calls.overrides)
    explain = awaitable(_calls.explain)
    erase = awaitable(_calls.erase)

    def plan_members(self, plan: str | None = None) -> AsyncIterator[Assignment]:
        """Yields the assignments of one plan or of all, a page at a time."""
        return AsyncListing(partial(self._connection.billing().members, plan))

    def plan_subscriptions(self, plan: str | None = None) -> AsyncIterator[Subscription]:
        """Like `plan_members`, and also yields the keys that are only scheduled to get the plan."""
        return AsyncListing(partial(self._connection.billing().subscriptions, plan))

    def list_usage(
        self, policy: str, *, ended: bool = False, over_percent: float | None = None, plan: str | None = None
    ) -> AsyncListing[Usage]:
        """Yields the running or the `ended` windows of every key, a page at a time."""
        return AsyncListing(partial(self._connection.billing().list_usage, policy, ended, over_percent, plan))

    def list_credits(self, policy: str, *, below: int | None = None, lots: bool = False) -> AsyncIterator[KeyCredits]:
        """Yields the balances of the keys that have a lot or a debt, or only those `below` a number.

        With `lots`, each key has its lots too.
        """
        return AsyncListing(partial(self._connection.billing().list_credits, policy, below, lots))

    async def close(self) -> None:
        """Disconnects, as the program's exit does.

        First it refunds middleware's unfinished billed requests, returns unused leases, and settles reservations without
        a handle.
        """
        if call := self._start_closing():
            await finish(call)

    async def __aenter__(self) -> "Self":
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()
