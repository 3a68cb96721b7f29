"""Which errors are transient, and how a loop retries them."""

import pytest

from coordd import errors
from coordd.backoff import MAX_RETRY_S, MIN_RETRY_S, RetryPolicy
from coordd.errors import BusyError, ConflictError, CoorddError, NoPathError

ERRORS = [kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, CoorddError)]


def test_errors_are_permanent_unless_listed() -> None:
    assert {kind.__name__ for kind in ERRORS if kind.retryable} == {
        "AgentUnreachableError",
        "BusyError",
        "LockTakenError",
        "NoAnswerError",
        "NoJobError",
        "NoLeaderError",
        "NotLeaderError",
        "OutcomeUnknownError",
        "TimedOutError",
    }
    assert not errors.request_error("code-of-a-newer-server", "").retryable


def test_retry_policy_backs_off_with_jitter_until_reset() -> None:
    retry = RetryPolicy()
    delays = [retry.delay_after(BusyError()) for _ in range(20)]
    assert MIN_RETRY_S / 2 <= delays[0] <= MIN_RETRY_S
    assert all(MAX_RETRY_S / 2 <= delay <= MAX_RETRY_S for delay in delays[5:])
    assert len(set(delays[5:])) > 1
    retry.reset()
    assert retry.delay_after(BusyError()) <= MIN_RETRY_S


def test_retry_policy_raises_permanent_errors() -> None:
    with pytest.raises(NoPathError):
        RetryPolicy().delay_after(NoPathError())
    assert RetryPolicy(NoPathError).delay_after(NoPathError()) > 0
    with pytest.raises(ConflictError):
        RetryPolicy(NoPathError).delay_after(ConflictError())
