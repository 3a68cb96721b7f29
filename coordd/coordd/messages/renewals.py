"""The parts of a batch of session renewals (`client.RenewSession.batch`), and of its reply."""

from coordd import limits
from coordd.messages.lock import LostLock
from coordd.messages.results import SessionInfo
from coordd.messages.shapes import Row

MAX_SESSIONS = limits.RENEWED_SESSIONS.size
"""Maximum sessions per request. Each is looked up in the state."""
GONE, DENIED = 0, -1
"""Values of `RenewalResult.ttls_ms` for a session that was not renewed."""


class Renewal(Row, frozen=True):
    """The sessions that one token renews."""

    token: str
    sessions: tuple[str, ...]
    describe: tuple[str, ...] = ()
    """Those of `sessions` whose details the reply includes."""


class RenewalResult(Row, frozen=True):
    ttls_ms: tuple[int, ...]
    """The TTL of each session, in order. `GONE` if it does not exist, has no TTL or is expiring.
    `DENIED` is not final: the token may be newer than the leader's applied state."""
    lost: tuple[LostLock, ...] = ()
    """Locks that an operator has taken from these sessions."""
    described: tuple[SessionInfo, ...] = ()
    """The sessions of `Renewal.describe` that exist, and that the token may read."""
