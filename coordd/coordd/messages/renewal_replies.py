"""Converts the result of a batch to the reply that a `RenewSession` without a batch gets."""

from coordd.errors import NotFoundError
from coordd.messages.client import Renewed
from coordd.messages.renewals import GONE, RenewalResult


def reply_of(sessions: tuple[str, ...], result: RenewalResult) -> Renewed | NotFoundError:
    """Return the reply for these sessions. A denied session counts as gone."""
    first_ms = max(GONE, result.ttls_ms[0])
    if len(sessions) == 1:
        return Renewed(first_ms, lost=result.lost) if first_ms else not_renewable(sessions[0])
    gone = tuple(session for session, ttl_ms in zip(sessions, result.ttls_ms, strict=True) if ttl_ms <= GONE)
    return Renewed(first_ms, gone, result.lost)


def not_renewable(session: str) -> NotFoundError:
    return NotFoundError(f"session {session} does not exist, has no TTL, or is expiring")
