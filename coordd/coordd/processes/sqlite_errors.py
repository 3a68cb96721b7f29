"""Classifies SQLite's errors, for the Raft log and the state file alike."""

from enum import Enum, auto


class Failure(Enum):
    FULL = auto()
    CORRUPT = auto()
    BUSY = auto()
    CANT_OPEN = auto()
    """SQLite gives no reason. For an existing file of this user, the file descriptors are exhausted."""
    DENIED = auto()
    READ_ONLY = auto()
    NO_MEMORY = auto()
    UNREADABLE = auto()
    IO = auto()
    """Any other I/O error. SQLite reports an exceeded disk quota in this way too."""
    BAD_STATEMENT = auto()
    INTERRUPTED = auto()
    OTHER = auto()
    NOT_SQLITE = auto()
    """The error has no result code. Python's `sqlite3` module raises such errors too."""


_FAILURES = {
    "SQLITE_FULL": Failure.FULL,
    "SQLITE_IOERR_SHMSIZE": Failure.FULL,  # no room for the index of a write-ahead log, which is never synced
    "SQLITE_CORRUPT": Failure.CORRUPT,
    "SQLITE_NOTADB": Failure.CORRUPT,
    "SQLITE_BUSY": Failure.BUSY,
    "SQLITE_LOCKED": Failure.BUSY,
    "SQLITE_PROTOCOL": Failure.BUSY,
    "SQLITE_CANTOPEN": Failure.CANT_OPEN,
    "SQLITE_PERM": Failure.DENIED,
    "SQLITE_READONLY": Failure.READ_ONLY,
    "SQLITE_NOMEM": Failure.NO_MEMORY,
    "SQLITE_IOERR_NOMEM": Failure.NO_MEMORY,
    "SQLITE_IOERR_READ": Failure.UNREADABLE,
    "SQLITE_IOERR": Failure.IO,
    "SQLITE_ERROR": Failure.BAD_STATEMENT,
    "SQLITE_INTERRUPT": Failure.INTERRUPTED,
}


def classify(error: BaseException | None) -> Failure:
    """Return the kind of failure. An extended result code without a row counts as its primary code."""
    name: str = getattr(error, "sqlite_errorname", "")
    if not name:
        return Failure.NOT_SQLITE
    primary = "_".join(name.split("_")[:2])
    return _FAILURES.get(name) or _FAILURES.get(primary, Failure.OTHER)
