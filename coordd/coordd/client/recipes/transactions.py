"""Runs a transaction so that it fails as a single write does: only a condition gives a false result."""

from coordd.client import request_types
from coordd.client.recipes.steps import Steps
from coordd.errors import NoAnswerError
from coordd.messages.command import Done, Step
from coordd.messages.query import StepError, Transacted
from coordd.messages.reasons import error_of
from coordd.messages.refusals import Conflict, NotFound

_ATTEMPTS = 3
_CONDITIONS = frozenset(
    reason.name
    for reason in (
        Conflict.DELETE_INDEX_STALE,
        Conflict.INDEX_CHECK_FAILED,
        Conflict.INDEX_CHECK_WITHOUT_OBJECT,
        Conflict.LOCK_DELAYED,
        Conflict.LOCK_HELD,
        Conflict.OBJECT_EXISTS,
        Conflict.OBJECT_MISSING,
        Conflict.SESSION_CHECK_FAILED,
        Conflict.SESSION_CHECK_WITHOUT_KEY,
        Conflict.SET_INDEX_STALE,
        Conflict.UNLOCK_FAILED,
        NotFound.NO_SUCH_OBJECT,
    )
)


class Committed(Done, frozen=True):
    """A transaction took effect, but its steps' results were lost with the first reply."""

    @property
    def errors(self) -> tuple[StepError, ...]:
        """Return no errors, as a successful `Transacted` does."""
        return ()


def transact(steps: tuple[Step, ...], timeout: float | None) -> Steps[Transacted | Committed]:
    """Raises: the error of a stale fence, or of the first failed step unless that is a condition."""
    request = request_types.transact(steps, timeout=timeout)
    for _ in range(_ATTEMPTS):
        result: Transacted | Done = yield request
        if isinstance(result, Transacted):
            if result.errors:
                _raise_unless_condition(result.errors)
            return result
        if result.ok:
            return Committed(result.index)
        # The reply to a retry names no cause. Nothing has changed, so it is safe to run the steps again.
    raise NoAnswerError("the transaction had no effect, and the replies with the cause were lost: try again")


def _raise_unless_condition(errors: tuple[StepError, ...]) -> None:
    # Later steps may fail only because the condition that guards them has failed.
    first = errors[0]
    if first.reason not in _CONDITIONS:
        raise error_of(first)
    for error in errors:
        if error.reason == Conflict.STALE_FENCE.name:
            raise error_of(error)
