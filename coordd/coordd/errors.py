"""The exceptions that coordd raises. Their messages say what to do. Any other exception is a
bug."""

from typing import ClassVar


class CoorddError(Exception):
    """Base class of all errors that coordd raises on purpose."""

    retryable: ClassVar[bool] = False
    """Whether the error is transient, so that the same request may succeed later. A retry loop
    passes every other error on to its caller."""
    may_have_taken_effect: ClassVar[bool] = False
    """Whether the failed request may have changed the state. Then repeat it only if it is idempotent."""


class ConfigError(CoorddError):
    """A setting is invalid. The message names the file, the key and the allowed values. Daemons
    exit with 2."""


class StorageError(CoorddError):
    """The data directory is unusable. The message names the path. Daemons exit with 3."""


class DamagedError(StorageError):
    """Data on disk differs from what was written. The files are left untouched as evidence."""


class DiskFullError(StorageError):
    """No space is left. The transaction was rolled back, and writes work again once there is space.
    Daemons that can't start exit with 4."""


class UnsupportedError(CoorddError):
    """The log or the state needs a newer version of coordd. Nothing was changed. Daemons exit with 5."""


class InUseError(CoorddError):
    """Another process is using an address or the data directory. Daemons exit with 4."""


class TransportError(CoorddError):
    """A message can't be read, or a socket can't be used."""


class AgentUnreachableError(TransportError):
    """An `HttpClient` can't connect to its agent, or something else answers at that address."""

    retryable = True


class RequestError(CoorddError):
    """A request has failed. `code` is sent over the network, and its meaning never changes."""

    code: ClassVar[str] = "error"

    def __init__(self, text: str = "", hint: str = "", reason: str = "") -> None:
        super().__init__(text or self.code)
        self.text = text or self.code
        self.hint = hint
        """The leader's client address or "" for NotLeaderError; a revision for CompactedError."""
        self.reason = reason
        """A stable name for the cause, such as "STALE_FENCE", or "" if it has none. Compare this and
        not the text, which may be reworded, and may quote keys and names."""


class NotLeaderError(RequestError):
    """This server is not the leader. The request had no effect."""

    code = "not-leader"
    retryable = True


class NoLeaderError(RequestError):
    """The cluster has no leader at the moment. The request had no effect."""

    code = "no-leader"
    retryable = True


class BusyError(RequestError):
    """A limit was reached. The request had no effect. Retry with backoff."""

    code = "busy"
    retryable = True


class DeniedError(RequestError):
    """The token does not allow this request."""

    code = "denied"


class NotFoundError(RequestError):
    """The requested resource does not exist."""

    code = "not-found"


class InvalidError(RequestError):
    """The request is invalid. Retrying will not help."""

    code = "invalid"


class ConflictError(RequestError):
    """A precondition failed, such as a stale fence or a name already in use. Nothing was
    changed."""

    code = "conflict"


class TimedOutError(RequestError):
    """The request timed out. It had no effect."""

    code = "timed-out"
    retryable = True


class NoAnswerError(TimedOutError):
    """The cluster did not respond in time: it is unreachable or overloaded."""


class LockTakenError(TimedOutError):
    """Others held the lock until the wait timed out. With `wait=0`, the error is also a
    ConflictError, and is not `retryable`."""


class LockHeldError(ConflictError, LockTakenError):
    """Others hold the lock, and the caller did not want to wait. Callers catch either base class."""

    retryable = False


class NoJobError(TimedOutError):
    """The wait timed out while the queue was empty."""


class OutcomeUnknownError(RequestError):
    """The request may or may not have taken effect. Read the state before you try again."""

    code = "outcome-unknown"
    retryable = True
    may_have_taken_effect = True


class UnknownClientError(RequestError):
    """The client's registration for write deduplication expired. Unacknowledged writes may or may
    not have taken effect."""

    code = "unknown-client"
    may_have_taken_effect = True


class CompactedError(RequestError):
    """The revision has been compacted. `hint` is the oldest revision that can still be watched."""

    code = "compacted"


class FutureRevisionError(RequestError):
    """The revision is newer than the current revision."""

    code = "future"


class HistoryOffError(RequestError):
    """The cluster keeps no watch history."""

    code = "no-history"


class NoPathError(RequestError):
    """The remote datacenter is not joined or is unreachable. The request had no effect."""

    code = "no-path"


class MovedError(RequestError):
    """The keys have moved to another cluster; clients follow the redirect. The request had no
    effect."""

    code = "moved"


class LockLostError(RequestError):
    """The lock is no longer held, or its session may expire before the next renewal."""

    code = "lock-lost"


class NotRecordedError(RequestError):
    """The work of `run_once` or of a queue's job has succeeded, but that could not be recorded, so
    it may run again. The error is also a LockLostError if the lock was lost."""

    code = "not-recorded"
    may_have_taken_effect = True


class InternalError(RequestError):
    """The program has a bug, which is described in its log. A write may have taken effect, so read
    before you write again."""

    code = "internal"
    may_have_taken_effect = True


_BY_CODE: dict[str, type[RequestError]] = {cls.code: cls for cls in RequestError.__subclasses__()} | {
    TimedOutError.code: NoAnswerError
}
"""The error for each code that a server may send. Clients raise other kinds of TimedOutError."""


def request_error(code: str, text: str, hint: str = "", reason: str = "") -> RequestError:
    """Return the error that a server has sent, or a plain RequestError for a newer server's code."""
    return _BY_CODE.get(code, RequestError)(text, hint, reason)


def reworded[E: CoorddError](error: E, text: str) -> E:
    """Return an error of the same class and with the same reason, but with another text."""
    copy = type(error)(text)
    if isinstance(error, RequestError) and isinstance(copy, RequestError):
        copy.reason = error.reason
    return copy


class InvariantError(CoorddError):
    """An internal invariant is violated. The process must exit before the damage spreads."""


def invariant(condition: bool, text: str, **facts: object) -> None:
    """Raise InvariantError, with `facts` in its message, if `condition` is false. Unlike `assert`,
    this can't be disabled."""
    if not condition:
        shown = ", ".join(f"{key}={value!r}" for key, value in facts.items())
        raise InvariantError(f"{text} ({shown})" if shown else text)
