"""One sign-in under Django, and the accounts whose passwords it tries.

A backend that refuses a password does not tell which account it has found, as by an email address. So the user model's
`check_password` is wrapped, and checks that account's limit first. Until then, the supplied name stands for the account.
"""

import functools
import unicodedata
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from asgiref.sync import sync_to_async
from django.contrib.auth import get_user_model

from ._errors import RateLimited
from ._lockout import Lockout
from ._native import Decision
from ._run import wait_for_steps

_current: ContextVar["SignIn | None"] = ContextVar("quorate.sign_in", default=None)


def _normalized(name: object) -> str:
    return unicodedata.normalize("NFKC", str(name)).strip().casefold()


class SignIn:
    def __init__(self, lockout: Lockout, name: object, address: str | None) -> None:
        self._lockout, self._name, self._address = lockout, _normalized(name), address
        # The granted attempt of each account.
        self._attempts: dict[str, Decision] = {}
        self._has_found_account = False
        self._denial: Decision | None = None

    def _check(self, account: str) -> bool:
        # The address pays once for a sign-in.
        attempt = wait_for_steps(self._lockout._check(account, None if self._attempts else self._address))
        if attempt.allowed:
            self._attempts[account] = attempt
        else:
            self._denial = attempt
        return attempt.allowed

    def may_try(self, user: Any) -> bool:
        """Returns whether a backend may verify the password of `user`."""
        # Backends hash with an unsaved user, so that an unknown name takes as long as a known one.
        if user._state.adding:
            return True
        account = _normalized(user.get_username())
        if not self._has_found_account and account != self._name:
            wait_for_steps(self._lockout._refund(self._attempts.pop(self._name)))
        self._has_found_account = True
        return account in self._attempts or self._check(account)

    def run(self, authenticate: Callable[[], Any]) -> Any:
        """Returns the user that `authenticate` finds, or None for a failure. Raises `RateLimited` for a denial."""
        _watch_passwords(get_user_model())
        user = None
        if self._check(self._name):
            token = _current.set(self)
            try:
                user = authenticate()
            finally:
                _current.reset(token)
        if user is not None and self._admit(_normalized(user.get_username())):
            self._count_failures()
            return user
        self._count_failures()
        # If only a right password has led to a locked account, a denial would show that it was right.
        if user is None and self._denial is not None:
            raise RateLimited(self._denial)
        return None

    def _admit(self, account: str) -> bool:
        """Refunds the attempts that a right password for `account` has used. Returns false if the account is locked."""
        if account not in self._attempts and not self._check(account):
            return False
        for one in {account} if self._has_found_account else {account, self._name}:
            wait_for_steps(self._lockout._refund(self._attempts.pop(one)))
        return True

    def _count_failures(self) -> None:
        for account in self._attempts:
            wait_for_steps(self._lockout._count_failure(account))


@functools.cache
def _watch_passwords(model: Any) -> None:
    """Wraps the methods that verify a password. Outside of a sign-in, they work as before."""
    check, async_check = model.check_password, getattr(model, "acheck_password", None)

    @functools.wraps(check)
    def check_password(user: Any, *arguments: Any, **options: Any) -> Any:
        sign_in = _current.get()
        return (sign_in is None or sign_in.may_try(user)) and check(user, *arguments, **options)

    model.check_password = check_password
    if async_check is None:
        return

    @functools.wraps(async_check)
    async def acheck_password(user: Any, *arguments: Any, **options: Any) -> Any:
        sign_in = _current.get()
        may_try = sign_in is None or await sync_to_async(sign_in.may_try)(user)
        return may_try and await async_check(user, *arguments, **options)

    model.acheck_password = acheck_password
