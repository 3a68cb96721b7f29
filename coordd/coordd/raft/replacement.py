"""Followers replace a leader whose link is bad (rule 113).

Election timers don't notice such a leader: its messages still trickle in, and it announces a longer
timeout the worse its link is (`timing.py`). Nor can it step down in time, because its last messages
may be queued for seconds. So the followers decide. The uplink of s1 becomes congested at 0 ms:

     400 ms   s2 and s3 find the echoes in the heartbeats of s1 late (`lateness.py`)
    1300 ms   the lateness has lasted, and each sends `LeaderPoll` to the other every 60 ms
    1420 ms   s3 has agreed three times within a millisecond. So s2 and s3 are a quorum with a better
              link. s2 sends `ReplaceLeader`, and both drop all messages of s1.
    1650 ms   their lease grants have expired, and they elect a leader as if s1 had exited

Nothing happens if only a minority finds the leader late, or if the network is slow for all.

To the rest of the algorithm a replacement is only message loss and an unreachable leader, so safety
does not depend on it. The replaced leader backs off (`replica.py`, rule 114).
"""

import math

from coordd.messages.peer import LeaderPoll, LeaderPollResponse, ReplaceLeader
from coordd.raft.quorum import has_quorum
from coordd.raft.replica import Replica
from coordd.types import ServerId

_IGNORE_TIMEOUTS = 4
"""Minimum election timeouts after which the followers return to the leader, if none was elected."""


def tick(r: Replica, now: float) -> None:
    """Take a sample if the leader's echo is late, and poll the other followers if that lasts."""
    lateness = r.lateness
    if r.leader is None or now < lateness.due:
        return
    if lateness.term != r.term:
        lateness.due = math.inf  # until this leader's first heartbeat
        return
    lateness.sample(r.log.appended_bytes, now)
    if r.is_voter and _wants_replacement(r, now):
        for server in _other_followers(r):
            r.send(LeaderPoll(r.term, r.me, server, now))


def _wants_replacement(r: Replica, now: float) -> bool:
    """Return whether the leader is late or lost, and this server could take over."""
    is_late = r.leader is None or (r.lateness.term == r.term and now < r.lateness.lasts_until)
    is_able = not (r.resyncing or r.stateless or r.installing)
    return is_late and is_able and not r.lateness.is_damped(r.term, now)


def _other_followers(r: Replica) -> list[ServerId]:
    return sorted({server for voters in r.voter_sets for server in voters if server not in (r.me, r.leader)})


def handle_poll(r: Replica, message: LeaderPoll, now: float) -> None:
    if _wants_replacement(r, now):
        r.send(LeaderPollResponse(r.term, r.me, message.sender, message.sent_at))


def handle_poll_response(r: Replica, message: LeaderPollResponse, now: float) -> None:
    """Replace the leader once a quorum without it agrees."""
    leader = r.leader
    if leader is None or not _wants_replacement(r, now):
        return
    r.lateness.answered(message.sender, now - message.sent_at, now)
    if has_quorum(r.voter_sets, lambda server: server == r.me or r.lateness.agrees(server, now)):
        for server in _other_followers(r):
            r.send(ReplaceLeader(r.term, r.me, server, leader))
        ignore_leader(r, leader, now)


def handle_replace(r: Replica, message: ReplaceLeader, now: float) -> None:
    if now >= r.ignore_leader_until:
        ignore_leader(r, message.leader, now)


def ignore_leader(r: Replica, leader: ServerId, now: float) -> None:
    """Drop the leader's messages for a while. The lease that it was granted still holds (rule 59)."""
    r.ignored_leader, r.ignore_leader_until = leader, now + _IGNORE_TIMEOUTS * r.settings.election_timeout
    r.lateness.replaced(r.term, now)
    r.log_event("replacing a leader with a bad link", leader=leader)
