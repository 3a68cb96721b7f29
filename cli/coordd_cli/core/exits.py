"""Exit codes, and the errors that lead to them."""

from enum import IntEnum

from coordd.errors import (
    ConfigError,
    CoorddError,
    DeniedError,
    LockHeldError,
    LockLostError,
    NoLeaderError,
    NotFoundError,
    NotLeaderError,
    NotRecordedError,
    OutcomeUnknownError,
    TimedOutError,
    UnknownClientError,
)


class ExitCode(IntEnum):
    """The exit codes of coordctl. Scripts rely on them."""

    OK = 0
    ERROR = 1
    USAGE = 2
    NOT_FOUND = 3
    DENIED = 4
    NO_LEADER = 5
    LOCK_LOST = 6
    OUTCOME_UNKNOWN = 7
    DIFFERENT = 8
    NOT_NOW = 9
    NO_REDUNDANCY = 10
    NOT_RECORDED = 11
    PROBLEM = 12
    TIMED_OUT = 124


class ConsulDeniedError(DeniedError):
    """Consul has denied a request. The token that was sent is not the one of coordctl's settings."""


_BY_ERROR: dict[type[CoorddError], ExitCode] = {
    NotRecordedError: ExitCode.NOT_RECORDED,  # first, since it may also be a LockLostError or a DeniedError
    ConfigError: ExitCode.USAGE,
    NotFoundError: ExitCode.NOT_FOUND,
    DeniedError: ExitCode.DENIED,
    NoLeaderError: ExitCode.NO_LEADER,
    NotLeaderError: ExitCode.NO_LEADER,
    LockLostError: ExitCode.LOCK_LOST,
    OutcomeUnknownError: ExitCode.OUTCOME_UNKNOWN,
    UnknownClientError: ExitCode.OUTCOME_UNKNOWN,
    LockHeldError: ExitCode.ERROR,  # as in flock; it is a TimedOutError too
    TimedOutError: ExitCode.TIMED_OUT,
}


def exit_code(error: CoorddError) -> ExitCode:
    return next((code for kind, code in _BY_ERROR.items() if isinstance(error, kind)), ExitCode.ERROR)
