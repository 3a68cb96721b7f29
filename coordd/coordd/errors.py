"""All errors that coordd raises. Their texts say what to do. Any other exception is a bug."""

from typing import ClassVar


class CoorddError(Exception):
    """Base class of all errors that coordd raises on purpose."""


class ConfigError(CoorddError):
    """A setting is wrong. The text names the file, the key and the allowed values. Daemons exit with 2."""


class StorageError(CoorddError):
    """The data folder can't be used. The text names the path. Daemons exit with 3."""


class DamagedError(StorageError):
    """Data on disk differs from what was written. The files are left untouched as evidence."""


class DiskFullError(StorageError):
    """No space is left. The transaction was rolled back, and writes work again once there is space."""


class UnsupportedError(CoorddError):
    """The log or the state needs a newer version of coordd. Nothing was changed. Daemons exit with 5."""


class InUseError(CoorddError):
    """An address or a data folder belongs to another process. Daemons exit with 4."""


class TransportError(CoorddError):
    """A message can't be read, or a socket can't be used."""


class RequestError(CoorddError):
    """A request has failed. `code` is sent over the network, and its meaning never changes."""

    code: ClassVar[str] = "error"

    def __init__(self, text: str = "", hint: str = "") -> None:
        super().__init__(text or self.code)
        self.text = text or self.code
        self.hint = hint
        """The leader's client address or "" for NotLeaderError; a revision for CompactedError."""


class NotLeaderError(RequestError):
    """This server does not lead. The request had no effect."""

    code = "not-leader"


class NoLeaderError(RequestError):
    """The cluster has no leader at the moment. The request had no effect."""

    code = "no-leader"


class BusyError(RequestError):
    """A limit is reached. The request had no effect. Try again after a pause."""

    code = "busy"


class DeniedError(RequestError):
    """The token does not allow this request."""

    code = "denied"


class NotFoundError(RequestError):
    """The thing that the request names does not exist."""

    code = "not-found"


class InvalidError(RequestError):
    """The request itself is wrong. Trying again will not help."""

    code = "invalid"


class ConflictError(RequestError):
    """A condition did not hold, such as a fence or a name that is in use. Nothing was changed."""

    code = "conflict"


class TimedOutError(RequestError):
    """The request has waited in vain. It had no effect."""

    code = "timed-out"


class NoAnswerError(TimedOutError):
    """The cluster has not answered in time. It can't be reached, or has too much to do."""


class LockTakenError(TimedOutError):
    """Others have held the lock during the whole wait."""


class NoJobError(TimedOutError):
    """The queue has been empty during the whole wait."""


class OutcomeUnknownError(RequestError):
    """The request may or may not have taken effect. Read the state before you try again."""

    code = "outcome-unknown"


class UnknownClientError(RequestError):
    """The registration that numbers this client's writes has expired. Writes without a reply may or
    may not have taken effect."""

    code = "unknown-client"


class CompactedError(RequestError):
    """The history of keys no longer has this revision. `hint` is the oldest revision from which
    changes can be followed."""

    code = "compacted"


class FutureRevisionError(RequestError):
    """This revision is not reached yet."""

    code = "future"


class HistoryOffError(RequestError):
    """The cluster keeps no history of keys."""

    code = "no-history"


class NoPathError(RequestError):
    """No datacenter of this name is joined or can be reached now. The request had no effect."""

    code = "no-path"


class MovedError(RequestError):
    """These keys live in another cluster, where clients follow them. The request had no effect."""

    code = "moved"


class LockLostError(RequestError):
    """The lock is no longer held, or its session may expire before the next renewal."""

    code = "lock-lost"


class InternalError(RequestError):
    """The program has a bug, which is described in its log. A write may have taken effect, so read
    before you write again."""

    code = "internal"


_BY_CODE: dict[str, type[RequestError]] = {cls.code: cls for cls in RequestError.__subclasses__()} | {
    TimedOutError.code: NoAnswerError
}
"""The error for each code that a server may send. Clients raise other kinds of TimedOutError."""


def request_error(code: str, text: str, hint: str = "") -> RequestError:
    """Return the error that a server has sent, or a plain RequestError for a newer server's code."""
    return _BY_CODE.get(code, RequestError)(text, hint)


class InvariantError(CoorddError):
    """The program contradicts itself. The process must end, or the damage could spread."""


def invariant(condition: bool, text: str, **facts: object) -> None:
    """Check a condition that must always hold. Unlike `assert`, the check can't be switched off.
    Raises: InvariantError with the facts in its text."""
    if not condition:
        shown = ", ".join(f"{key}={value!r}" for key, value in facts.items())
        raise InvariantError(f"{text} ({shown})" if shown else text)
