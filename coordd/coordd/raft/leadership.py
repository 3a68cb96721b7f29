"""The leader role: heartbeats, CheckQuorum, commitment and leadership transfer.

A new leader immediately appends a no-op, because it may commit entries of earlier terms only
together with one of its own term (thesis 3.6.2). Every heartbeat interval (60 ms) it checks that a
quorum has responded within the election timeout. If not, it steps down, since another server may be
leader by then.

A leadership transfer has three steps: reject new proposals, catch the successor up, and send it
`TimeoutNow`. The transfer is aborted after one election timeout.

All leader-only state is in `Replica.leading`, and is discarded on stepping down.
"""

from collections import defaultdict

from coordd.messages.entry import NOOP_ENTRY
from coordd.messages.peer import TimeoutNow
from coordd.raft import membership, reads, replication, saturation
from coordd.raft.events import Proposed, TransferRequested
from coordd.raft.output import Accepted, ProposalAnswer, Refusal, Role
from coordd.raft.quorum import agreed, has_quorum
from coordd.raft.replica import Leadership, Replica, Transfer
from coordd.types import Index, ServerId

_APPEND_DEADLINE = 10
"""In election timeouts."""


def become_leader(r: Replica, now: float) -> None:
    """Become leader after winning an election, and append a no-op entry (rule 49)."""
    r.change_role(Role.LEADER, r.me)
    leading = Leadership(term_start=r.log.last + 1, housekeeping_due=now + r.settings.heartbeat_interval)
    leading.uncommitted_bytes = r.log.size_between(r.log.commit + 1, r.log.last)
    r.leading = leading
    r.timing.became_leader()
    saturation.became_leader(r, leading, now)
    r.ignore_leader_until = r.sit_out_until = now
    replication.track_members(r, leading, now)
    replication.track_departed(r, leading, now)
    replication.append(r, leading, [NOOP_ENTRY])
    replication.heartbeat(r, leading, now)


def propose(r: Replica, event: Proposed, now: float) -> ProposalAnswer:
    """Append clients' commands, all or none."""
    leading = r.leading
    if leading is None:
        return Refusal.NOT_LEADER
    if leading.transfer is not None:
        return Refusal.TRANSFERRING
    size = sum(map(len, event.entries))
    # Accept an oversized proposal when nothing else is uncommitted, or it would starve (rule 45).
    if leading.uncommitted_bytes and leading.uncommitted_bytes + size > r.settings.max_uncommitted_bytes:
        return Refusal.BUSY
    first = replication.append(r, leading, event.entries)
    if leading.is_cautious and not leading.is_saturated and saturation.has_bulk(leading) and not r.stalled:
        replication.heartbeat(r, leading, now)  # the longer timeout must not queue behind the entries
    return Accepted(first, len(event.entries), r.term)


def tick(r: Replica, leading: Leadership, now: float) -> None:
    """Send a heartbeat if one is due, and do the housekeeping once an interval."""
    if now >= leading.housekeeping_due:
        leading.housekeeping_due = now + r.settings.heartbeat_interval
        _housekeeping(r, leading, now)
    if r.leading is leading and now >= leading.heartbeat_due:
        if r.stalled:
            leading.heartbeat_due = now + r.settings.heartbeat_interval
        else:
            replication.heartbeat(r, leading, now)


def _housekeeping(r: Replica, leading: Leadership, now: float) -> None:
    if not has_quorum(r.voter_sets, lambda server: server == r.me or _active(r, leading, server, now)):
        r.log_event("lost contact with the quorum")
        r.follow(r.term, None, now)
        return
    if leading.transfer is not None and now >= leading.transfer.deadline:
        r.log_event("transfer failed", target=leading.transfer.target)
        leading.transfer = None
    if r.stateless and leading.transfer is None and not _retry_transfer(r, now):
        r.log_event("resigned", successor=None)
        r.timeouts_without_leader = 0
        r.follow(r.term, None, now)
        return
    _forget_departed(r, leading, now)
    _probe_overdue(r, leading, now)
    membership.consider_promotions(r, leading, now)


def _retry_transfer(r: Replica, now: float) -> bool:
    """Retry the transfer if this leader has no state and was elected as a last resort. Return
    whether a transfer is in progress."""
    return r.without_leader_for_long and not isinstance(transfer(r, TransferRequested(), now), Refusal)


def _active(r: Replica, leading: Leadership, server: ServerId, now: float) -> bool:
    progress = leading.peers.get(server)
    return progress is not None and now - progress.contact < r.election_timeout


def _forget_departed(r: Replica, leading: Leadership, now: float) -> None:
    for peer, progress in list(leading.peers.items()):
        since = progress.departing_since
        if since is not None and now - since >= r.settings.departing_timeout:
            del leading.peers[peer]
            r.out.stop_snapshot.append(peer)
            r.out.configuration_changed = True


def _probe_overdue(r: Replica, leading: Leadership, now: float) -> None:
    """Fall back to probing followers that answer heartbeats but not appends (rule 47)."""
    for progress in leading.peers.values():
        if progress.window.overdue(now, _APPEND_DEADLINE * r.election_timeout):
            r.log_event("append overdue", peer=progress.peer, match=progress.match)
            progress.probe()
            progress.probe_sent = True


# --- commitment -------------------------------------------------------------------------------------------------------


def settle(r: Replica, leading: Leadership, now: float) -> None:
    """Advance the commit index and send pending appends. Called at the end of every step on a
    leader."""
    if r.recount:
        advance_commit(r, leading, now)
        if r.leading is not leading:
            return
    if leading.transfer is not None:
        _continue_transfer(r, leading)
    if leading.reads and reads.wants_round(leading) and not r.stalled:
        replication.heartbeat(r, leading, now)
    replication.flush(r, leading, now)


def advance_commit(r: Replica, leading: Leadership, now: float) -> None:
    """Commit the entries that are durable on a quorum, counting only entries of the current term
    (thesis 3.6.2, rule 48).

    The leader's own disk counts like a follower's, and not at all if the leader is not a voter
    (rules 50, 53).
    """
    while r.recount and r.leading is leading:
        r.recount = False
        if r.log.commit == r.log.last:
            continue
        index = agreed(r.voter_sets, _match_indexes(r, leading).__getitem__)
        if index <= r.log.commit or r.log.term(index) != r.term:
            continue
        leading.uncommitted_bytes -= r.log.size_between(r.log.commit + 1, index)
        r.log.commit = index
        if leading.reads:
            reads.committed(r, leading)
        if len(r.voter_sets) > 1:
            membership.finish_joint(r, leading, now)
        if not r.is_voter:
            _resign_if_removed(r, leading, now)


def _match_indexes(r: Replica, leading: Leadership) -> defaultdict[ServerId, Index]:
    """Return each server's durable match index, or 0 for a server that is resyncing (rule 111)."""
    matches = defaultdict(int, {r.me: r.log.durable})
    for peer, progress in leading.peers.items():
        matches[peer] = 0 if progress.resyncing else progress.match
    return matches


def _resign_if_removed(r: Replica, leading: Leadership, now: float) -> None:
    """Step down and pick a successor once the configuration that removes this leader is committed
    (rule 70)."""
    if r.is_voter or r.configuration_index > r.log.commit:
        return
    leading.commit_notice_due = now
    replication.flush(r, leading, now)  # send the commit index to the followers before stepping down
    successor = r.best_successor(r.healthy_voters(leading, now))
    if successor is not None:
        r.send(TimeoutNow(r.term, r.me, successor))
    r.log_event("resigned", successor=successor)
    r.follow(r.term, None, now)


# --- --- leadership transfer ----------------------------------------------------------------------------------------------


def transfer(r: Replica, event: TransferRequested, now: float) -> ServerId | Refusal:
    """Start a leadership transfer to `event.target`, or to the best follower. Proposals are
    rejected meanwhile."""
    leading = r.leading
    if leading is None:
        return Refusal.NOT_LEADER
    if leading.transfer is not None:
        return leading.transfer.target if event.target in (None, leading.transfer.target) else Refusal.TRANSFERRING
    target = event.target or r.best_successor(r.healthy_voters(leading, now))
    if target is None or target == r.me or target not in leading.peers or not all(target in h for h in r.voter_sets):
        return Refusal.NO_TARGET
    leading.transfer = Transfer(target, now + r.election_timeout)
    r.log_event("transfer", target=target)
    return target


def _continue_transfer(r: Replica, leading: Leadership) -> None:
    """Send `TimeoutNow` once the successor's log is complete and durable (rule 87). This forfeits
    the lease for the rest of the term (rule 58)."""
    pending = leading.transfer
    if pending is None or pending.timeout_now_sent or r.configuration_index > r.log.commit:
        return  # the end of a membership change may still have to be appended
    progress = leading.peers.get(pending.target)
    if progress is None or progress.departing_since is not None:
        leading.transfer = None
    elif progress.match == r.log.last and not progress.resyncing and not progress.stateless:
        pending.timeout_now_sent = True
        leading.lease_forfeited = True
        leading.lease_until = 0.0
        r.send(TimeoutNow(r.term, r.me, pending.target))
