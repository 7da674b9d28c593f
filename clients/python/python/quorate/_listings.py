"""Iterators that fetch a page at a time."""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Iterator
from typing import TypeAlias, TypeVar

from ._native import Call
from ._run import finish, wait

T = TypeVar("T")
# Takes the token of a page, and returns that page's items, the next token and the number of closing windows.
Pages: TypeAlias = Callable[[str | None], Call[tuple[list[T], str | None, int]]]


class Listing(Iterator[T]):
    """The items of all pages. `closing` counts the windows that the pages so far have left out as not yet final."""

    def __init__(self, pages: Pages[T]) -> None:
        self.closing = 0
        self._items = self._fetch(pages)

    def _fetch(self, pages: Pages[T]) -> Generator[T, None, None]:
        token = None
        while True:
            items, token, closing = wait(pages(token))
            self.closing += closing
            yield from items
            if token is None:
                return

    def __next__(self) -> T:
        return next(self._items)

    def close(self) -> None:
        """Ends the iteration."""
        self._items.close()


class AsyncListing(AsyncIterator[T]):
    """A `Listing` for asyncio."""

    def __init__(self, pages: Pages[T]) -> None:
        self.closing = 0
        self._items = self._fetch(pages)

    async def _fetch(self, pages: Pages[T]) -> AsyncGenerator[T, None]:
        token = None
        while True:
            items, token, closing = await finish(pages(token))
            self.closing += closing
            for item in items:
                yield item
            if token is None:
                return

    async def __anext__(self) -> T:
        return await anext(self._items)

    async def aclose(self) -> None:
        """Ends the iteration."""
        await self._items.aclose()
