"""Linearizable reads without log entries: ReadIndex and leader leases (thesis 6.4).

A partitioned leader may not know that it has been deposed. So it confirms its leadership before it
serves a read:

    0 ms   a read arrives. The commit index is 42: the result must reflect all entries up to 42.
    0 ms   heartbeat 9 is sent, after the read arrived
    2 ms   one of two followers responds. With the leader that is a quorum, so there was no newer
           leader at 0 ms, and 42 was the highest commit index anywhere.
    2 ms   once the state has applied entry 42, the driver serves the read.

A heartbeat confirms all reads that arrived before it was sent, and no later ones (rules 54 to 57).
It also gives the leader a *lease*: the followers vote for no other server for a fixed time, during
which the leader can serve reads immediately.
"""

from coordd.messages.peer import ReadIndexRequest, ReadIndexResponse
from coordd.raft.events import ReadRequested
from coordd.raft.output import ReadReady
from coordd.raft.quorum import agreed
from coordd.raft.replica import Leadership, PendingRead, Replica
from coordd.types import Index, ServerId


def request(r: Replica, event: ReadRequested, now: float) -> None:
    """Queue a read on the leader, or forward it to the leader (rule 62)."""
    if r.leading is not None:
        _accept(r, r.leading, PendingRead(event.read, None))
    elif r.leader is not None and len(r.forwarded) < r.settings.max_reads:
        r.forwarded_number += 1
        r.forwarded[r.forwarded_number] = (event.read, now)
        r.send(ReadIndexRequest(r.term, r.me, r.leader, r.forwarded_number))
    else:
        r.out.reads_ready.append(ReadReady(event.read, None))


def handle_request(r: Replica, message: ReadIndexRequest, now: float) -> None:
    read = PendingRead(message.request, message.sender)
    if r.leading is None:
        _answer(r, read, None)
    else:
        _accept(r, r.leading, read)


def handle_response(r: Replica, message: ReadIndexResponse, now: float) -> None:
    forwarded = r.forwarded.pop(message.request, None)
    if forwarded is not None:
        r.out.reads_ready.append(ReadReady(forwarded[0], message.index))


def expire_forwarded(r: Replica, now: float) -> None:
    """Fail forwarded reads that got no response within an election timeout, so that callers
    retry."""
    for request_number, (read, since) in list(r.forwarded.items()):
        if now < since + r.election_timeout:
            break
        del r.forwarded[request_number]
        r.out.reads_ready.append(ReadReady(read, None))


def _accept(r: Replica, leading: Leadership, read: PendingRead) -> None:
    if len(leading.reads) >= r.settings.max_reads:
        _answer(r, read, None)
        return
    if r.log.commit >= leading.term_start:
        read.index = r.log.commit
    leading.reads.append(read)


def committed(r: Replica, leading: Leadership) -> None:
    """Assign the read index to pending reads, now that the leader has committed in its term."""
    for read in reversed(leading.reads):
        if read.index:
            break
        read.index = r.log.commit


def wants_round(leading: Leadership) -> bool:
    """Return whether reads wait for a heartbeat that has not been sent yet."""
    return bool(leading.reads) and leading.reads[0].index > 0 and leading.reads[0].round == 0


def round_begun(r: Replica, leading: Leadership, now: float) -> None:
    """Attach all reads that have a read index to the heartbeat round that was just sent."""
    for read in reversed(leading.reads):
        if read.round:
            break
        if read.index:
            read.round = leading.round
    round_answered(r, leading, now)


def round_answered(r: Replica, leading: Leadership, now: float) -> None:
    """Answer reads and extend the lease, if a majority has answered a newer heartbeat."""

    def answered(server: ServerId) -> int:
        if server == r.me:
            return leading.round
        progress = leading.peers.get(server)
        return progress.acked_round if progress else 0

    confirmed = agreed(r.voter_sets, answered)
    if confirmed <= leading.confirmed_round:
        return
    leading.confirmed_round = confirmed
    sent = leading.round_sent[confirmed]
    leading.confirmed_at = sent
    r.timing.confirmed(now - sent, now)
    leading.round_sent = {number: at for number, at in leading.round_sent.items() if number > confirmed}
    if not leading.lease_forfeited:
        leading.lease_until = sent + r.settings.lease_duration * _lease_fraction(r, leading, confirmed)
    _release(r, leading)


def _lease_fraction(r: Replica, leading: Leadership, confirmed: int) -> float:
    """Return the fraction of the configured lease that is safe. Settings may differ between servers
    during a rollout, so the shortest grant counts (rule 59)."""
    floor = r.settings.election_timeout
    promises = [p.promise for p in leading.peers.values() if p.acked_round >= confirmed]
    return min([floor, *promises]) / floor


def _release(r: Replica, leading: Leadership) -> None:
    done = 0
    for read in leading.reads:
        if not 0 < read.round <= leading.confirmed_round:
            break
        done += 1
        _answer(r, read, read.index)
    del leading.reads[:done]


def _answer(r: Replica, read: PendingRead, index: int | None) -> None:
    if read.requester is None:
        r.out.reads_ready.append(ReadReady(read.read, index))
    else:
        r.send(ReadIndexResponse(r.term, r.me, read.requester, read.read, index))


def lease_valid(r: Replica, now: float) -> bool:
    """Return whether this leader may serve reads locally. Check again *after* reading the value
    (rule 60).

    The value must come from a state that has applied the commit index as of the read's arrival. The
    lease starts when a confirmed heartbeat was sent, and is forfeited for the rest of the term once
    `TimeoutNow` is sent (rules 58, 59).
    """
    leading = r.leading
    return (
        leading is not None
        and r.log.commit >= leading.term_start
        and leading.transfer is None
        and not leading.lease_forfeited
        and now < leading.lease_until
    )


def vouched(r: Replica, now: float) -> tuple[Index, float]:
    """Return (commit index, time) such that no entry committed anywhere before that time has a
    higher index (rule 63).

    A leader derives this from its lease or its last confirmed heartbeat, a follower from the
    leader's heartbeats. The index is 0 if unknown.
    """
    leading = r.leading
    if leading is None or r.log.commit < leading.term_start:
        return r.freshness.commit, r.freshness.at
    if lease_valid(r, now):
        return r.log.commit, now
    return r.log.commit, leading.confirmed_at
