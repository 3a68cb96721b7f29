"""The production state machine on a real file, with hooks for the checkers and for disk faults."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, Self

from coordd.state.machine import Applied, Machine
from coordd.types import Index, Term
from tests.correctness.sim.virtual.disk_health import DiskHealth

OnApply = Callable[[Index, Sequence[tuple[Term, bytes]], Sequence[Applied], int], None]
"""Receives a batch's first index, entries and results, and the state's digest after it."""


class WatchedMachine(Machine):
    """Calls `on_apply` after each batch, and `on_sync` with the applied index after each sync."""

    on_apply: OnApply
    on_sync: Callable[[Index], None]
    health: DiskHealth
    _unpublished: tuple[list[tuple[Term, bytes]], list[Applied]] | None = None

    def watched(self, on_apply: OnApply, on_sync: Callable[[Index], None], health: DiskHealth) -> Self:
        """Install the hooks. Call this once, after opening."""
        self.on_apply, self.on_sync, self.health = on_apply, on_sync, health
        self.space_changed()
        on_sync(self.applied)
        return self

    def space_changed(self) -> None:
        self.health.limit(self._connection)

    @contextmanager
    def _without_page_limit(self) -> Iterator[None]:
        """Lift the page limit, which unlike a full disk also applies to pages in memory."""
        with self.meter.unlimited():
            (limit,) = self._connection.execute("PRAGMA max_page_count").fetchone()
            self.health.lift_limit(self._connection)
            yield
            self._connection.execute(f"PRAGMA max_page_count = {limit}")

    @contextmanager
    def _deferred_flush(self) -> Iterator[None]:
        with nullcontext() if self._is_applying else self._without_page_limit(), super()._deferred_flush():
            yield

    def _roll_back(self, before: int) -> None:
        with self._without_page_limit():
            super()._roll_back(before)

    def checkpoint(self) -> bool:
        with self.health.writing():
            complete = super().checkpoint()
        self.on_sync(self.applied)
        return complete

    def commit(self) -> None:
        with self.health.writing():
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
        with self.health.writing():
            applied = super().apply(first, noted(), **options)
        self.on_apply(first, taken, applied, self.digest)
        return applied

    def publish(self, first: Index) -> None:
        super().publish(first)
        if self._unpublished is not None:
            (taken, applied), self._unpublished = self._unpublished, None
            self.on_apply(first, taken, applied, self.digest)
