"""The sign-in lockout: counts wrong passwords, and blocks an account that has too many.

    check the account and the address ──► verify the password ──► right: refund the check
                                                              └─► wrong: count a failure, and block at the last one

The check comes first, so parallel guesses cannot exceed the limit. An attempt without a verdict stays counted.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from . import _calls
from ._base import BaseClient
from ._errors import InvalidError, RateLimited, UnavailableError
from ._keys import account_key
from ._log import Warnings
from ._native import Decision
from ._run import Steps, call_function, finish_steps, wait_for_steps
from ._types import Key, Limit, Seconds, is_duration

T = TypeVar("T")


class BaseLockout:
    def __init__(
        self,
        client: BaseClient,
        *,
        account_policy: str = "sign-in-account",
        address_policy: str = "sign-in-address",
        failures_policy: str = "sign-in-failures",
        block_for: Seconds = 3600,
    ) -> None:
        """Validates the settings.

        Args:
            client: The client.
            account_policy: Counts an account's attempts that have failed, or are being verified. It gets the block.
            address_policy: Counts such attempts by address.
            failures_policy: Counts an account's wrong passwords. The one that uses it up starts the block.
            block_for: How long the account is then locked. More than an hour needs the operator role.
        """
        if not (is_duration(block_for) and block_for):
            raise InvalidError(f"block_for must be a number of seconds or a timedelta, above 0, not {block_for!r}")
        self._client, self._block_for = client, block_for
        self._account_policy, self._address_policy = account_policy, address_policy
        self._failures_policy = failures_policy
        self._warn = Warnings().warn

    def _check(self, account: Key, address: str | None) -> Steps[Decision]:
        limits = [Limit(self._account_policy, account_key(account))]
        if address:
            limits.append(Limit(self._address_policy, address))
        decision: Decision = yield _calls.check_all(self._client, limits)
        return decision

    def _refund(self, attempt: Decision) -> Steps[None]:
        with self._recording():
            yield _calls.refund(self._client, attempt)

    def _count_failure(self, account: Key) -> Steps[None]:
        key = account_key(account)
        with self._recording():
            # A fallback would have to invent the count.
            failures: Decision = yield _calls.check(
                self._client, self._failures_policy, key, on_unavailable="fail_closed"
            )
            if failures.remaining == 0 and not any(one.shadow for one in failures.limits):
                yield _calls.block(self._client, self._account_policy, key, self._block_for)

    @contextmanager
    def _recording(self) -> Iterator[None]:
        try:
            yield
        except UnavailableError as error:
            self._warn("cannot record the outcome of a sign-in: %s", error)

    def _attempt(self, account: Key, address: str | None, verify: Callable[[], T | Awaitable[T]]) -> Steps[T]:
        attempt = yield from self._check(account, address)
        if not attempt.allowed:
            raise RateLimited(attempt)
        result = yield from call_function(verify)
        yield from self._refund(attempt) if result else self._count_failure(account)
        return result


class Lockout(BaseLockout):
    """Locks an account after too many wrong passwords.

    user = lockout.attempt(name, address, lambda: find_user(name, password))
    """

    def attempt(self, account: Key, address: str | None, verify: Callable[[], T]) -> T:
        """Calls `verify` if the limits allow an attempt, and returns its result, which is true for a right password.

        Args:
            account: The account's name, normalized as your sign-in does. Pass unknown names too.
            address: The caller's key from `client_address`, or None if the attempt has no address.
            verify: Verifies the password. If it raises, the attempt stays counted, but is no failure.

        Raises:
            RateLimited: The account is locked, or a limit is used up. `verify` was not called.
            UnavailableError: The cluster gave no decision. `verify` was not called.
        """
        return wait_for_steps(self._attempt(account, address, verify))


class AsyncLockout(BaseLockout):
    """A `Lockout` for asyncio."""

    async def attempt(self, account: Key, address: str | None, verify: Callable[[], Awaitable[T] | T]) -> T:
        """Like `Lockout.attempt`. `verify` may be asynchronous."""
        return await finish_steps(self._attempt(account, address, verify))
