"""A table that grows only after its last key, and shrinks only at its first: the watch history."""

from collections.abc import Callable

from coordd.state.file.stored_table import MODULUS, SqlValue
from coordd.state.file.tables import Table


class QueueTable[Row: tuple[SqlValue, ...]](Table[Row]):
    """Callers change it only with `add`, `add_all`, `remove_first` and `clear`, and don't use `group`.

    So the buffered changes are always new rows that follow all stored ones. Most rows are not read
    until they are removed, so writing a row does not cache it.
    """

    def flush(self, *, evict: bool = False) -> None:
        super().flush(evict=True)

    def remove_first(self, goes: Callable[[Row], bool], maximum: int) -> None:
        """Delete the rows with one statement. Flush only if the file has fewer than `maximum` rows."""
        if self.count - len(self.changed) < maximum:
            self.flush()
        if not (hashes := self._first_hashes(goes, maximum)):
            return
        self._prepare_change()
        self._touched[self] = None
        self._note_written(hashes)
        self._uncache(hashes)
        if self._deltas is not None:
            self._deltas += [(key, -hashed) for key, hashed in hashes.items()]
        self.count -= len(hashes)
        self.digest = (self.digest - sum(hashes.values())) % MODULUS
        last = next(reversed(hashes))
        where = f"({self.key_columns}) <= ({', '.join('?' * len(last))})"
        self._undo.write(f"DELETE FROM {self.name} WHERE {where}", last)  # noqa: S608
