"""Applies a log entry that exceeds its budget over several loop iterations.

The first attempt has been undone, and the state before it is committed. The entry now runs as a
task on the state's own connection, in one transaction. Meanwhile the server uses a read-only
snapshot from before the entry, like any server that has not applied it yet: stale reads, heartbeats
and renewals are answered, and linearizable reads wait. The entry takes effect at once when it ends.

Whether an entry is applied in this way is a local matter, and can't change its result.
"""

from collections.abc import Callable

from coordd.server.runtime.tasks import Budget, Task
from coordd.state.machine import Applied, Machine, StateView
from coordd.types import Term


class LongEntry:
    """A batch whose last entry is long. Nothing else may use `writer` until `finish` or `cancel`."""

    def __init__(self, writer: Machine, before: StateView, entries: list[tuple[Term, bytes]], budget: Budget) -> None:
        self.writer = writer
        self.entries = entries
        self._before = before
        self._used_before = writer.meter.used
        first = writer.applied + 1

        def apply(pause: Callable[[], bool]) -> list[Applied]:
            return writer.apply(first, entries, budget=budget.slice, pause=pause)

        self._task = Task(apply, budget)

    @property
    def work(self) -> int:
        return self.writer.meter.used - self._used_before

    def resume(self) -> bool:
        """Run the next slice. Return whether `finish` is due."""
        return self._task.resume()

    def finish(self) -> list[Applied]:
        """Close the snapshot, and return the results. Raises: the errors of `Applier.apply`."""
        self._before.close()
        applied = self._task.result()
        self.writer.publish(applied[0].index)
        return applied

    def cancel(self) -> None:
        """Close the snapshot, and roll the batch back unless it is being committed."""
        self._task.cancel()
        self._before.close()
