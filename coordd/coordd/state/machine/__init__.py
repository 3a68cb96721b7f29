"""The replicated state machine: one SQLite file, changed only by applying the log.

    machine = Machine.open("state.db")
    machine.apply(machine.applied + 1, [(term, entry), …])
    machine.query(query, authorizer)

A function names the part that it needs:

- `StateView` (`view.py`) reads. A snapshot is only a view, so it can't write.
- `Applier` (`applier.py`) is the view that also applies entries, commits them and undoes them.
- `StateFile` (`file/state_file.py`) opens, verifies and checkpoints the file, and returns free pages.
"""

from collections.abc import Callable
from typing import Self

from coordd.state.file.connections import closed_on_error
from coordd.state.file.state_file import PAGE_CACHE_MIB, StateFile, examine
from coordd.state.file.tables import OnCommit
from coordd.state.limits import Limits
from coordd.state.machine.applier import Applied, Applier
from coordd.state.machine.view import QueryAnswer, StateView

__all__ = ["PAGE_CACHE_MIB", "Applied", "Applier", "Machine", "QueryAnswer", "StateFile", "StateView", "examine"]


class Machine(Applier):
    """An applier together with its file."""

    def __init__(self, file: StateFile, path: str) -> None:
        """Take over an open file. Use `open` instead."""
        self.file = file
        with closed_on_error(path, file.rows.connection):
            super().__init__(file.rows)

    @classmethod
    def open(
        cls, path: str, *, limits: Limits | None = None, examined: bool = False, cache_mib: int = PAGE_CACHE_MIB
    ) -> Self:
        """Open a state file and verify it, or create one. `path` may be ":memory:".

        With `examined` the file may be changed before it is verified, because `open_as_it_is` has
        just checked it, or it was received whole.

        Raises: DamagedError if the rows are not those that were written, DiskFullError,
        StorageError if the file can't be used, UnsupportedError if a newer version has written it.
        """
        if not examined and (ready := cls.open_as_it_is(path, limits=limits, cache_mib=cache_mib)):
            return ready
        return cls(StateFile.open(path, limits, cache_mib), path)

    @classmethod
    def open_as_it_is(cls, path: str, *, limits: Limits | None = None, cache_mib: int = PAGE_CACHE_MIB) -> Self | None:
        """Open and verify a state file without changing anything on the disk. Raises the errors of
        `open`. Returns None if there is no state yet, or if `open` has to change the file first."""
        file = StateFile.open_as_it_is(path, limits, cache_mib)
        return cls(file, path) if file is not None else None

    def verify(self) -> bool:
        return self.file.verify()

    def checkpoint(self) -> bool:
        """Commit, and then call `StateFile.checkpoint`."""
        self.commit()
        return self.file.checkpoint()

    def release_pages(self, size: int, enough: Callable[[], bool]) -> None:
        """Commit, and then call `StateFile.release_pages`."""
        self.commit()
        self.file.release_pages(size, enough)

    def observe(self, table: str, on_commit: OnCommit | None) -> None:
        """Call `Table.observe` on the table with this name."""
        next(each for each in self._rows.tables if each.name == table).observe(on_commit)

    def close(self) -> None:
        self._commands.close()
        self.file.close()
