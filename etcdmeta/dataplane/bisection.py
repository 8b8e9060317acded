"""`Bisection`: finds the writes that make a batch fail, so that the others can succeed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Generic, TypeVar

T = TypeVar("T")


class Bisection(Generic[T]):
    """Yields rounds, each a list of the parts to try. The caller passes those that fail to `split`.

    The first round has the whole batch, or its halves if it ``has_failed`` already. The search ends after a round in
    which no part was split. It calls nothing itself, so it serves both threads and coroutines.
    """

    def __init__(self, writes: Sequence[T], *, has_failed: bool = False) -> None:
        self._next_round: list[Sequence[T]] = []
        if has_failed:
            self.split(writes)
        else:
            self._next_round.append(writes)

    def __iter__(self) -> Iterator[list[Sequence[T]]]:
        while parts := self._next_round:
            self._next_round = []
            yield parts

    def split(self, part: Sequence[T]) -> None:
        """Adds the halves of a part to the next round, side by side. A single write is not tried again."""
        if middle := len(part) // 2:
            self._next_round += [part[:middle], part[middle:]]
