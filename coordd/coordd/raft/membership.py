"""Membership changes by joint consensus (thesis 4).

To replace s3 with s4 among the voters s1, s2 and s3:

1. s4 joins as a learner. It receives the log but does not vote, so the quorum is unaffected.
2. Once s4 has caught up, the leader appends a *joint* configuration: incoming voters s1, s2 and s4,
   outgoing voters s1, s2 and s3. While it is in effect, every election and commit needs a majority
   of both sets, so two disjoint quorums can never exist.
3. Once that is committed, the current leader appends the final configuration: s1, s2, s4 (rule 67).

Every change of voters uses joint consensus, even for a single server. A removed voter is a learner
during step 2 (rule 69). Only one change runs at a time, and none starts before the leader has
committed an entry in its term (rule 65).

With the setting `demotes_before_removal`, s3 remains a *departing* learner after step 3, until a
forced change removes it.
"""

from collections.abc import Collection

import msgspec

from coordd.messages.entry import encode_configuration
from coordd.raft import replication
from coordd.raft.events import (
    AddServer,
    Bootstrapped,
    Change,
    ChangeKey,
    ChangeRequested,
    MoveServer,
    PromoteServer,
    RemoveServers,
    ReplaceVoter,
)
from coordd.raft.output import Accepted, Refusal
from coordd.raft.progress import ProgressState
from coordd.raft.quorum import has_quorum
from coordd.raft.replica import Leadership, Replica
from coordd.types import Configuration, Member, ServerId

# --- the next configuration, pure -------------------------------------------------------------------------------------


def changed(configuration: Configuration, change: Change) -> Configuration | Refusal:
    """Return the first configuration of this change, or the reason for rejecting it."""
    match change:
        case AddServer(member=member, replaces=replaces):
            return _with_learner(configuration, member, replaces)
        case RemoveServers(servers=servers, successors=successors):
            return _without(configuration, servers, successors)
        case MoveServer():
            return _with_addresses(configuration, change)
        case ChangeKey():
            return _with_keys(configuration, change)
        case ReplaceVoter():
            return _with_standby(configuration, change)
        case PromoteServer(server=server):  # pragma: no branch - mypy proves that there is no other kind
            return _marked_for_promotion(configuration, server)


def _marked_for_promotion(configuration: Configuration, server: ServerId) -> Configuration | Refusal:
    member = configuration.member(server)
    if member is None:
        return Refusal.UNKNOWN_SERVER
    if member.voter:
        return Refusal.ALREADY_MEMBER
    replaces = _replaced_by(configuration, member, member)
    return _replacing(configuration, msgspec.structs.replace(member, promote=True, replaces=replaces))


def _replaced_by(configuration: Configuration, learner: Member, successor: Member) -> ServerId | None:
    """Return the voter that leaves when `successor` becomes a voter, given that it is `learner` or replaces it.

    A permanent learner stores a voter too, but was never to take its place. That voter leaves only
    if the two could not both be members.
    """
    voter = configuration.member(learner.replaces) if learner.replaces else None
    is_twin = voter is not None and (
        voter.name == successor.name
        or not {voter.raft_address, voter.client_address}.isdisjoint((successor.raft_address, successor.client_address))
    )
    return learner.replaces if learner.promote or is_twin else None


def _with_standby(configuration: Configuration, change: ReplaceVoter) -> Configuration | Refusal:
    old, new = configuration.member(change.voter), configuration.member(change.standby)
    if old is None or not old.voter:
        return Refusal.UNKNOWN_SERVER
    if new is None or not new.standby:
        return Refusal.NO_STANDBY
    joint = _begin_joint(configuration, [new.id], ())
    return _replacing(joint, msgspec.structs.replace(old, voter=False, standby=True))


def _with_addresses(configuration: Configuration, change: MoveServer) -> Configuration | Refusal:
    member = configuration.member(change.server)
    if member is None:
        return Refusal.UNKNOWN_SERVER
    addresses = {"raft_address": change.raft_address, "client_address": change.client_address}
    return _replacing(configuration, msgspec.structs.replace(member, **addresses))


def _with_keys(configuration: Configuration, change: ChangeKey) -> Configuration | Refusal:
    member = configuration.member(change.server)
    if member is None:
        return Refusal.UNKNOWN_SERVER
    next_key = change.next_key or msgspec.UNSET
    return _replacing(configuration, msgspec.structs.replace(member, public_key=change.public_key, next_key=next_key))


def _with_learner(configuration: Configuration, member: Member, replaces: ServerId | None) -> Configuration | Refusal:
    old = configuration.member(replaces) if replaces else None
    replaced_voter = None
    if old is not None and not old.is_departing:
        replaced_voter = old.id if old.voter else _replaced_by(configuration, old, member)
    if replaced_voter == member.id:
        replaced_voter = None  # the voter rejoins in place of its own replacement
    departing = {old.id, replaced_voter} if old else set()
    if any(m.id == member.id or (m.name == member.name and m.id not in departing) for m in configuration.members):
        return Refusal.ALREADY_MEMBER
    if replaces and old is None:
        return Refusal.UNKNOWN_SERVER
    learner = msgspec.structs.replace(member, voter=False, replaces=replaced_voter)
    remaining = [m for m in configuration.members if old is None or old.voter or m.id != old.id]
    return _with_members(configuration, [*remaining, learner])


def _without(
    configuration: Configuration, servers: Collection[ServerId], successors: Collection[ServerId]
) -> Configuration | Refusal:
    if any(configuration.member(server) is None for server in servers):
        return Refusal.UNKNOWN_SERVER
    if not {*successors} <= {m.id for m in configuration.members if m.standby}:
        return Refusal.NO_STANDBY
    new = _begin_joint(configuration, successors, servers)
    if not new.voters:
        return Refusal.LAST_VOTER
    return new if new.voters != configuration.voters else end_joint(new)


def begin_promotion(configuration: Configuration, learners: Collection[ServerId]) -> Configuration:
    """Return the joint configuration that promotes these learners and removes the members they
    replace."""
    replaced = [m.replaces for m in configuration.members if m.id in learners and m.replaces]
    return _begin_joint(configuration, learners, replaced)


def _begin_joint(
    configuration: Configuration, joining: Collection[ServerId], leaving: Collection[ServerId]
) -> Configuration:
    """Return the joint configuration for a change of voters.

    A server that is both joining and leaving is removed: it rejoined as a learner, and its
    replacement is ready.
    """
    members = tuple(
        msgspec.structs.replace(m, voter=False)
        if m.id in leaving
        else msgspec.structs.replace(m, voter=True, promote=False, replaces=None, standby=msgspec.UNSET)
        if m.id in joining
        else m
        for m in configuration.members
    )
    gone = tuple(m.id for m in members if m.id in leaving)
    return msgspec.structs.replace(configuration, members=members, outgoing=configuration.voters, leaving=gone)


def keep_departing(old: Configuration, new: Configuration) -> Configuration:
    """Return `new` with the servers that it removes from `old` as departing learners. A server
    whose name, key or Raft address another member has taken can't stay."""
    staying = [m for m in new.members if m.id not in new.leaving]
    taken = {label for m in staying for label in (m.name, m.public_key, m.raft_address)}
    kept = {
        m.id: msgspec.structs.replace(m, voter=False, promote=False, replaces=m.id, standby=msgspec.UNSET)
        for m in old.members
        if taken.isdisjoint((m.name, m.public_key, m.raft_address))
    }
    members = [*(m for m in new.members if m.id not in kept), *kept.values()]
    leaving = tuple(server for server in new.leaving if server not in kept)
    return msgspec.structs.replace(_with_members(new, members), leaving=leaving)


def end_joint(configuration: Configuration) -> Configuration:
    members = [m for m in configuration.members if m.id not in configuration.leaving]
    return msgspec.structs.replace(_with_members(configuration, members), outgoing=(), leaving=())


def _replacing(configuration: Configuration, member: Member) -> Configuration:
    return _with_members(configuration, [member if m.id == member.id else m for m in configuration.members])


def _with_members(configuration: Configuration, members: list[Member]) -> Configuration:
    return msgspec.structs.replace(configuration, members=tuple(sorted(members, key=lambda m: m.id)))


# --- the leader's part ------------------------------------------------------------------------------------------------


def bootstrap(r: Replica, event: Bootstrapped, now: float) -> Accepted | Refusal:
    """Append the initial configuration and commands in term 1. Runs on every bootstrapping server.

    An empty server gets a configuration only here or from a leader (rule 77). It may already have
    seen that leader's term.
    """
    if r.log.last or r.vote is not None or r.resyncing or r.installing:
        return Refusal.HAS_LOG
    r.term = max(r.term, 1)
    first = r.log.append(1, [encode_configuration(event.configuration), *event.entries])
    r.push_configuration(first, event.configuration)
    if event.campaigns:
        r.election_due = now
    r.log_event("bootstrapped", cluster=event.configuration.cluster_id)
    return Accepted(first, 1, r.term)


def request(r: Replica, event: ChangeRequested, now: float) -> Accepted | Refusal:
    """Start a membership change requested by an operator, or return the reason for rejecting it."""
    leading, configuration = r.leading, r.configuration
    if leading is None or configuration is None:
        return Refusal.NOT_LEADER
    refusal = _change_blocker(r, leading, configuration)
    if refusal is not None:
        return refusal
    new = changed(configuration, event.change)
    if isinstance(new, Refusal):
        return new
    if isinstance(event.change, ReplaceVoter) and event.change.standby not in _ready_to_vote(r, leading, now):
        return Refusal.NO_STANDBY
    if isinstance(event.change, RemoveServers) and not {*event.change.successors} <= _ready_to_vote(r, leading, now):
        return Refusal.NO_STANDBY
    moved = event.change.server if isinstance(event.change, MoveServer) else None
    affects_quorum = new.voters != configuration.voters or moved in new.voters
    if not event.force and affects_quorum:
        if not _healthy_quorum(r, leading, new, now, moved):
            return Refusal.UNHEARD if _health_unknown(r, leading, new, now) else Refusal.WOULD_LOSE_QUORUM
        receiving = [progress.peer for progress in leading.peers.values() if progress.state is ProgressState.SNAPSHOT]
        if not _keeps_space(r, leading, new, now, excluded=receiving):
            return Refusal.AWAITS_SNAPSHOT
    if r.settings.demotes_before_removal and not event.force:
        new = keep_departing(configuration, new)
    return _append(r, leading, new, now)


def _change_blocker(r: Replica, leading: Leadership, configuration: Configuration) -> Refusal | None:
    if leading.transfer is not None:
        return Refusal.TRANSFERRING
    if r.log.commit < leading.term_start:
        return Refusal.NOT_READY
    if r.configuration_index > r.log.commit or configuration.joint:
        return Refusal.CHANGE_PENDING
    return None


def _healthy_quorum(
    r: Replica, leading: Leadership, new: Configuration, now: float, moved: ServerId | None = None
) -> bool:
    """Return whether the healthy servers are a quorum of the new voters.

    `moved` does not count, since its new address may be mistyped, unless it is the only voter. At
    least one healthy voter must have a state, or none could lead.
    """
    if new.voters == (moved,):
        return True
    healthy = [s for s in new.voters if s != moved and (s == r.me or _responsive(r, leading, s, now))]
    return (
        has_quorum((new.voters,), healthy.__contains__)
        and any(s == r.me or not leading.peers[s].stateless for s in healthy)
        and _keeps_space(r, leading, new, now)
    )


def _keeps_space(
    r: Replica, leading: Leadership, new: Configuration, now: float, excluded: Collection[ServerId] = ()
) -> bool:
    """Return False if the change would lose a quorum of servers with free disk space, not counting
    `excluded`. If there is no such quorum now, the change is allowed, since it may restore one."""

    def takes_writes(server: ServerId) -> bool:
        if server in excluded:
            return False
        return server == r.me or (_responsive(r, leading, server, now) and not leading.peers[server].full)

    return has_quorum((new.voters,), takes_writes) or not has_quorum(r.voter_sets, takes_writes)


def _responsive(r: Replica, leading: Leadership, server: ServerId, now: float) -> bool:
    progress = leading.peers.get(server)
    if progress is None or progress.resyncing:
        return False
    return progress.boot != 0 and now - progress.contact < r.election_timeout


def _ready_to_vote(r: Replica, leading: Leadership, now: float) -> set[ServerId]:
    """Return the followers that are ready to become voters: responsive, caught up, and with a
    state."""
    ready = [progress.peer for progress in leading.peers.values() if progress.caught_up and not progress.stateless]
    return {server for server in ready if _responsive(r, leading, server, now)}


def _health_unknown(r: Replica, leading: Leadership, new: Configuration, now: float) -> bool:
    """Return whether a voter has not yet had time to respond to this leader, so that its health is
    still unknown."""
    tracked = [leading.peers[voter] for voter in new.voters if voter != r.me]
    return any(progress.boot == 0 and now - progress.contact < r.election_timeout for progress in tracked)


def _append(r: Replica, leading: Leadership, new: Configuration, now: float) -> Accepted:
    first = replication.append(r, leading, [encode_configuration(new)])
    replication.track_members(r, leading, now)
    r.log_event("configuration", index=first, voters=new.voters, outgoing=new.outgoing)
    return Accepted(first, 1, r.term)


def finish_joint(r: Replica, leading: Leadership, now: float) -> None:
    """Append the final configuration once the joint one is committed."""
    configuration = r.configuration
    if configuration is not None and r.configuration_index <= r.log.commit:
        _append(r, leading, end_joint(configuration), now)


def consider_promotions(r: Replica, leading: Leadership, now: float) -> None:
    """Promote all caught-up learners, unless the new configuration would lack a healthy quorum
    (rule 71).

    Slower learners are not waited for. All ready ones are promoted together, because each healthy
    voter makes the quorum safer.
    """
    configuration = r.configuration
    if configuration is None or _change_blocker(r, leading, configuration) is not None:
        return
    eligible = _ready_to_vote(r, leading, now)
    ready = [m.id for m in configuration.members if m.promote and m.id in eligible]
    if not ready:
        return
    new = begin_promotion(configuration, ready)
    if _healthy_quorum(r, leading, new, now):
        _append(r, leading, keep_departing(configuration, new) if r.settings.demotes_before_removal else new, now)
