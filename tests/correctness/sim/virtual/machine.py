"""The replicated state, watched: the shipped one on a real file."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Self

from coordd.state.machine import Applied, Machine
from coordd.types import Index, Term
from tests.correctness.sim.virtual.condition import Condition

__all__ = ["OnApply", "WatchedMachine"]

OnApply = Callable[[Index, Sequence[tuple[Term, bytes]], Sequence[Applied], int], None]
"""(first index, entries, their results, digest afterwards)."""


class WatchedMachine(Machine):
    """`on_apply` hears of every batch, `on_sync` when the file was synced: with what it holds."""

    on_apply: OnApply
    on_sync: Callable[[Index], None]
    condition: Condition
    _unpublished: tuple[list[tuple[Term, bytes]], list[Applied]] | None = None

    def watched(self, on_apply: OnApply, on_sync: Callable[[Index], None], condition: Condition) -> Self:
        """To be called once, when it was opened."""
        self.on_apply, self.on_sync, self.condition = on_apply, on_sync, condition
        self.space_changed()
        on_sync(self.applied)
        return self

    def space_changed(self) -> None:
        self.condition.limit(self._connection)

    def checkpoint(self) -> bool:
        with self.condition.writing():
            complete = super().checkpoint()
        self.on_sync(self.applied)
        return complete

    def commit(self) -> None:
        with self.condition.writing():
            super().commit()

    def apply(self, first: Index, entries: Iterable[tuple[Term, bytes]], **options: Any) -> list[Applied]:
        taken = list[tuple[Term, bytes]]()

        def noted() -> Iterator[tuple[Term, bytes]]:
            for entry in entries:
                taken.append(entry)
                yield entry

        if options.get("pause"):  # other servers run during its pauses, so the caller limits the disk
            applied = super().apply(first, noted(), **options)
            self._unpublished = taken, applied
            return applied
        with self.condition.writing():
            applied = super().apply(first, noted(), **options)
        self.on_apply(first, taken, applied, self.digest)
        return applied

    def publish(self, first: Index) -> None:
        super().publish(first)
        if self._unpublished is not None:
            (taken, applied), self._unpublished = self._unpublished, None
            self.on_apply(first, taken, applied, self.digest)
