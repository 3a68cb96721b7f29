"""Keeps a leader whose link is saturated by its own appends from being replaced again and again
(rule 115).

Heartbeats queue behind appends. At 10 Mbit/s, 1 MiB for each of two followers takes 1.7 s, so the
followers elect another leader before any round trip is measured. That leader gets the same writes,
and would fail in the same way.

So a leader is cautious if a link may have cost a predecessor the leadership. While its uncommitted
entries then exceed 32 KiB for all followers together, it counts as *saturated*:

- It announces the maximum election timeout, ahead of the entries.
- Its appends are small, so that responses keep arriving.
- Its followers don't replace it for being late, and placement does not move it.

Other leaders do none of this, because it slows failover after a freeze.
"""

from coordd.raft.replica import MIN_BACKOFF_S, Leadership, Replica

BULK_BYTES = 32 * 1024
_HOLD_TIMEOUTS = 2
"""In maximum election timeouts: how long queued appends may take to drain."""


def became_leader(r: Replica, leading: Leadership, now: float) -> None:
    """Wait for the predecessor to report on its link, unless it has exited or handed over."""
    has_exited = r.leader_gone and now >= r.ignore_leader_until
    if not has_exited and not r.transfer_campaign:
        leading.predecessor_due = now + _HOLD_TIMEOUTS * r.settings.max_election_timeout


def has_bulk(leading: Leadership) -> bool:
    """Return whether the uncommitted entries may delay heartbeats. The uplink carries a copy for each follower."""
    return leading.uncommitted_bytes * len(leading.peers) > BULK_BYTES


def update(r: Replica, leading: Leadership, now: float) -> None:
    """Decide whether the leader is cautious and saturated. Call this before each heartbeat."""
    # Caution outlasts its cause only while heartbeats wait long enough to cause an election without it.
    leading.is_cautious = leading.is_saturated and now - leading.confirmed_at > r.settings.election_timeout
    for peer, progress in leading.peers.items():
        is_awaited = peer == r.last_leader and not progress.acked_round and now < leading.predecessor_due
        if is_awaited or (progress.is_backing_off and now - progress.contact < MIN_BACKOFF_S):
            leading.is_cautious = True
    if leading.is_cautious and has_bulk(leading):
        leading.saturated_until = now + _HOLD_TIMEOUTS * r.settings.max_election_timeout
    leading.is_saturated = now < leading.saturated_until
    r.append_bytes = r.settings.max_append_bytes
    if leading.is_saturated:
        r.append_bytes = min(r.append_bytes, BULK_BYTES)
