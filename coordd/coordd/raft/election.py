"""Leader election (thesis 3.4), with PreVote (9.6) and leadership transfer (3.10).

With an election timeout of 300 ms and servers s1, s2 and s3, where the leader s1 fails at 0 ms:

1. s2 and s3 each wait a random 300 to 600 ms after the last heartbeat. For the first
   300 ms they also ignore vote requests, so that no server can depose a healthy leader
   (leader stickiness, 4.2.3).
2. At 380 ms the timer of s2 fires. It sends a *pre-vote*: "would you vote for me in term 8?". It
   doesn't change its own term, so a partitioned server is not disruptive when it rejoins.
3. s3 has not heard from a leader for 300 ms, and the log of s2 is up to date, so it grants the
   pre-vote. Two of three servers agree: s2 starts term 8, votes for itself and requests real votes.
4. s3 persists its vote and responds. Once its own vote is durable too, s2 becomes leader.

If s1 accepts no connections, its process has probably exited, and s2 and s3 campaign sooner: see
`_probe_leader`. In a leadership transfer the leader sends `TimeoutNow`, and its successor skips the
pre-vote.

A server whose link has cost it the leadership sits out elections during its backoff (rule 114). It
still votes, and it campaigns if the others fail to elect a leader.
"""

from coordd.messages.peer import RequestVote, TimeoutNow, VoteResponse
from coordd.raft import leadership
from coordd.raft.output import Role
from coordd.raft.quorum import VoteResult, count_votes, has_quorum
from coordd.raft.replica import Replica
from coordd.types import Term

_SLOT_FRACTION = 0.1
"""Typical duration of a campaign, as a fraction of the minimum election timeout. Followers campaign
in successive slots of this length."""
_FIRST_SLOT = 0.5
"""The first follower waits half a slot, because others may have heard from the leader slightly
later."""


def tick(r: Replica, now: float, *, leader_gone: bool = False) -> None:
    """Campaign if the election timer has expired and this server is eligible. Otherwise only forget the leader."""
    if r.leader is not None and now >= r.leader_probe_due:
        _probe_leader(r, now, gone=leader_gone)
    if now < r.election_due:
        return
    r.reset_election(now)
    r.timeouts_without_leader += 1
    if r.role is Role.CANDIDATE and r.persisted < r.sequence:
        return  # no request is out yet: the vote is not durable, and a newer term would only queue after it
    if not _promotable(r):
        if r.leader is not None:
            r.follow(r.term, None, now)
    elif now >= r.sit_out_until:
        _ask_for_pre_votes(r, now)
        _schedule_quick_retry(r, now)


def _probe_leader(r: Replica, now: float, *, gone: bool) -> None:
    """Shorten the election timer if the silent leader accepts no connections.

    The normal timeout must tolerate a slow leader. If the leader's process has exited, followers
    campaign one after another as soon as the lease they granted it expires.
    """
    if gone and not r.leader_gone:
        voters = sorted({server for voters in r.voter_sets for server in voters if server != r.leader})
        position = voters.index(r.me) if r.me in voters else len(voters)
        delay = (_FIRST_SLOT + position + r.rank * len(voters)) * _SLOT_FRACTION * r.settings.election_timeout
        r.election_due = min(r.election_due, now + delay)
    r.leader_gone = gone
    r.leader_probe_due = now + r.settings.heartbeat_interval


def _schedule_quick_retry(r: Replica, now: float) -> None:
    """Set a short random timer after a failed campaign to replace a dead leader. Stickiness has
    expired everywhere, so the timer only has to avoid split votes."""
    if r.leader_gone and r.role in (Role.PRE_CANDIDATE, Role.FOLLOWER):
        # A late leader has announced a timeout that fits only its own link.
        timeout = r.settings.election_timeout if now < r.ignore_leader_until else r.election_timeout
        r.election_due = now + timeout * max(_SLOT_FRACTION, r.rng.random())


def _promotable(r: Replica) -> bool:
    """Return whether this server may campaign.

    It may not if it is a learner (rule 26), has lost acked entries (rule 111), lacks committed
    entries (rule 112), or fails `_may_lead`.
    """
    log_complete = not r.resyncing and r.log.last >= r.freshness.commit
    return (r.is_voter or r.is_leaving) and log_complete and _may_lead(r)


def _may_lead(r: Replica) -> bool:
    """Return whether this server may become leader.

    A server that is installing a snapshot may not. A server that has lost its state may, but only
    after several election timeouts without a leader, since it may have the only complete log. It
    then catches the others up, and transfers leadership to the first one that has a state.
    """
    return not r.installing and (not r.stateless or r.without_leader_for_long)


def _ask_for_pre_votes(r: Replica, now: float) -> None:
    """Request pre-votes for the next term, without changing this server's term (rule 18)."""
    r.transfer_campaign = False  # TimeoutNow is valid for one attempt only
    r.change_role(Role.PRE_CANDIDATE, None)
    r.votes[r.me] = True
    _ask_for_votes(r, r.term + 1, pre=True)
    _decide(r, now)


def _campaign(r: Replica, now: float) -> None:
    r.term += 1
    r.vote = r.me
    pre_votes = r.votes
    r.change_role(Role.CANDIDATE, None)
    r.reset_election(now)
    r.campaign_began = now
    if r.leader_gone and r.last_leader is not None and r.last_leader not in pre_votes:
        r.votes[r.last_leader] = (
            False  # count the dead leader as a rejection unless it responds, to detect a split vote early
        )
    _ask_for_votes(r, r.term, pre=False)


def _ask_for_votes(r: Replica, term: Term, *, pre: bool) -> None:
    """Send RequestVote to all other voters. A real request is sent only once this server's term,
    vote and log are durable (rule 109)."""
    send = r.send if pre else r.send_after_persist
    for server in sorted({server for voters in r.voter_sets for server in voters if server != r.me}):
        send(RequestVote(term, r.me, server, r.log.last, r.log.last_term, pre, r.transfer_campaign))


def own_vote_durable(r: Replica, now: float) -> None:
    """Count this server's vote for itself, once it is durable (rule 2)."""
    if r.persisted >= r.sequence and r.me not in r.votes:
        r.votes[r.me] = True
        _decide(r, now)


def handle_timeout_now(r: Replica, message: TimeoutNow, now: float) -> None:
    """Campaign at once, without pre-votes: the leader has chosen this server as its successor (rule
    88)."""
    if r.role is Role.FOLLOWER and r.leader == message.sender and _promotable(r):
        r.transfer_campaign = True
        _campaign(r, now)


def ignores_vote_requests(r: Replica, message: RequestVote, now: float) -> bool:
    """Return whether leader stickiness makes this server ignore the request, like etcd's `inLease`
    (rule 25).

    A request that is part of a leadership transfer is never ignored (rules 24, 88). Otherwise the
    leader's lease depends on this server not voting for a fixed time, regardless of any terms or
    leaders it learns of meanwhile. After a restart it does not vote for one election timeout,
    because the previous boot may have granted a lease (rule 61). Once the lease has expired,
    stickiness only protects a slow leader, so it is skipped if the leader is unreachable.
    """
    if message.transfer:
        return False
    if now < r.ignore_votes_until or r.role is Role.LEADER:
        return True
    return r.last_leader != message.sender and now < _sticky_until(r)


def _sticky_until(r: Replica) -> float:
    ignore_votes_for = r.promise if r.leader_gone else r.timing.ignore_votes_for
    return r.leader_contact + ignore_votes_for


def handle_request(r: Replica, message: RequestVote, now: float) -> None:
    """Respond to a vote or pre-vote request. The core has already adopted the term of a real
    request.

    A server that has lost acked entries may vote for a candidate that holds all of them: that
    candidate may be the only server that can restore them (rule 111).
    """
    repeated = not message.pre and r.vote == message.sender  # granting the same vote again is safe
    considered = repeated or not ignores_vote_requests(r, message, now)
    eligible = not r.lacks_acknowledged_entries(message.last_index, message.last_term) and considered
    granted = eligible and _may_vote(r, message) and _up_to_date(r, message)
    if not granted:
        reject(r, message)
        return
    if not message.pre:
        r.vote = message.sender
        r.reset_election(now)
    r.send_after_persist(VoteResponse(message.term, r.me, message.sender, True, message.pre, r.absent))


def stop_sitting_out_if_needed(r: Replica, message: RequestVote, now: float) -> None:
    """Campaign as soon as leader stickiness ends, if the candidate needs this server's vote and its
    log is too short to get it. The leader's next heartbeat cancels that."""
    others_suffice = has_quorum(r.voter_sets, lambda server: server != r.me and server not in r.down)
    if now < r.sit_out_until and not others_suffice and not _up_to_date(r, message):
        r.sit_out_until = now
        r.election_due = min(r.election_due, max(now, _sticky_until(r)))


def _may_vote(r: Replica, message: RequestVote) -> bool:
    """Return whether this server can still vote in this term. The same candidate gets the vote
    again, since the response may have been lost (rule 15)."""
    if message.pre and message.term > r.term:
        return True
    return r.vote == message.sender or (r.vote is None and r.leader is None)


def _up_to_date(r: Replica, message: RequestVote) -> bool:
    """Return whether the candidate's log is at least as up to date as this server's (rule 14).

    A log that ends before a known commit index never is: the disk of the candidate, or of one of
    its voters, may have been rolled back (rule 112).
    """
    if message.last_index < r.freshness.commit:
        return False
    return (message.last_term, message.last_index) >= (r.log.last_term, r.log.last)


def reject(r: Replica, message: RequestVote) -> None:
    """Reject the vote request with the current term, so that a stale candidate can catch up (rule
    22)."""
    r.send_after_persist(VoteResponse(r.term, r.me, message.sender, False, message.pre))


def handle_response(r: Replica, message: VoteResponse, now: float) -> None:
    """Count a vote if it belongs to the current campaign. Pre-votes and votes are never mixed (rule
    19)."""
    if r.role is Role.PRE_CANDIDATE and message.granted and not message.pre and r.vote == r.me:
        r.timing.late_vote(now - r.campaign_began)
    expects_pre_vote = {Role.PRE_CANDIDATE: True, Role.CANDIDATE: False}.get(r.role)
    expected_term = r.term + 1 if message.pre and message.granted else r.term
    if expects_pre_vote is None or message.pre is not expects_pre_vote or message.term != expected_term:
        return
    r.votes[message.sender] = message.granted
    r.learn_absent(message.absent)
    _decide(r, now)


def _decide(r: Replica, now: float) -> None:
    result = count_votes(r.voter_sets, r.votes)
    if result is VoteResult.LOST or (result is VoteResult.WON and not _may_lead(r)):
        r.follow(r.term, None, now)
        _schedule_quick_retry(r, now)
    elif result is VoteResult.WON and r.role is Role.PRE_CANDIDATE:
        _campaign(r, now)
    elif result is VoteResult.WON:
        leadership.become_leader(r, now)
