"""The settings of the core. Times are seconds, sizes are bytes; `server/settings.py` checks the
ranges.

With T = 300 ms as the election timeout, four times follow from it:

- A follower without a leader campaigns after 300 to 600 ms.
- A server that has heard a leader ignores requests for votes for 300 ms.
- Of those, it *promises* 180 ms: it keeps these whatever it learns meanwhile.
- A leader answers reads on its own for 144 ms after a confirmed heartbeat (its lease): 0.8 of the
  promise, because clocks drift.
"""

import msgspec

_PROMISED_SHARE = 0.6
"""A larger share makes fail-over slower. With a smaller one a lease would hardly last until the
next heartbeat."""


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The defaults are for a local network. All servers of a cluster must have the same."""

    heartbeat_interval: float = 0.060
    election_timeout: float = 0.300
    """T. Followers campaign after a time drawn from [T, 2T) without a leader, and ignore requests
    for votes for T."""
    max_election_timeout: float = 3.0
    """T follows what is measured, between the two (`timing.py`). Leases count on the first."""
    lease_duration: float = 0.240
    """How long a leader could answer on its own if all servers promised it T. They promise less,
    and the lease is shorter in proportion. Must be below 0.9 T, because clocks drift."""
    priority: int = 0
    """Servers of higher priority are preferred as leaders (`priority.py`)."""
    priority_hold: float = 10.0
    """A voter of higher priority gets the leadership after it was healthy and caught up for so
    long."""
    notice_delay: float = 0.0
    """How long a follower may wait to hear of a commit, if no append tells it."""
    max_append_entries: int = 1024
    max_append_bytes: int = 1024 * 1024
    min_inflight_messages: int = 2
    """The smallest window: appends to one follower that may wait for an answer (`flow_control.py`)."""
    max_inflight_messages: int = 64
    """The largest window."""
    max_inflight_bytes: int = 16 * 1024 * 1024
    """The bytes that the largest window may hold. A smaller window holds less, in proportion."""
    max_uncommitted_bytes: int = 64 * 1024 * 1024
    """Beyond this, proposals are refused as busy. A larger one is let in when nothing else waits
    (rule 45)."""
    memory_tail_bytes: int = 32 * 1024 * 1024
    """How much of the log stays in memory after it was applied and written."""
    departing_timeout: float = 5.0
    """How long a removed server is told that it was removed."""
    max_reads: int = 100_000
    """Linearizable reads that may wait at once. Others must be asked again."""

    @property
    def promise(self) -> float:
        """Return for how long a server that heard a leader votes for nobody else, whatever it
        learns. Leases count on it (rule 59)."""
        return _PROMISED_SHARE * self.election_timeout
