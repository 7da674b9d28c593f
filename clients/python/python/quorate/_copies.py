"""Lets results leave their process, as from a worker of a pool or of Celery."""

import copyreg
from types import GetSetDescriptorType
from typing import Any


class Copy:
    """An unpickled result. It has the original's attributes and truth value, but cannot be passed to a call."""

    def __init__(self, text: str, is_true: bool, attributes: dict[str, Any]) -> None:
        self.__dict__.update(attributes)
        self._text, self._is_true = text, is_true

    def __bool__(self) -> bool:
        return self._is_true

    def __repr__(self) -> str:
        return self._text


def _reduce(result: object) -> tuple[Any, ...]:
    names = [name for name, member in vars(type(result)).items() if isinstance(member, GetSetDescriptorType)]
    return Copy, (repr(result), bool(result), {name: getattr(result, name) for name in names})


def pickle_as_copies(*classes: type) -> None:
    for one in classes:
        copyreg.pickle(one, _reduce)
