"""The bootstrap protocol: Paxos-like agreement on a cluster's initial configuration. Pure
functions; `participant.py` applies them.

All bootstrapping servers know each other's names. The server whose name sorts first is the
*proposer*. They exchange these messages:

    proposer                                each other server
    promises ballot 1
    Prepare 1 ────────────────────────────► promises ballot 1
                    ◄────────────────────── Promise 1, with its id, key, addresses and terms
    commits a configuration of all servers
    Commit 1 ─────────────────────────────► commits the same configuration

A server has *committed* a configuration once that is on its disk. It then belongs to that cluster
permanently.

The same servers must never bootstrap two clusters, despite crashes and duplicated, lost or delayed
messages (rule 77). These rules ensure it:

1. The proposer needs promises from *all* other servers, for one ballot.
2. A promise is durable before it is sent, and only a higher ballot replaces it.
3. A server commits a configuration only if it has promised exactly that ballot.
4. Only one configuration is sent per ballot.

The configuration travels with the log entries that follow it. They set the lowest feature level in
the servers' `Terms`, and the access control, which must be the same in all terms.

If the proposer loses its disk, it returns as a new incarnation under the old name, so there may
have been two proposers. If one discovers a cluster that the other bootstrapped, it creates none,
and forwards that cluster's configuration to the servers still waiting for it.

`tests/unit/server/bootstrap/search.py` runs these functions through every order of events.
"""

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from coordd.messages.bootstrap import AlreadyMember, Ballot, BallotRejected, Promise, Terms
from coordd.storage.bootstrap import BootstrapRecord
from coordd.types import Configuration, Member, ServerId


class InitialLog(NamedTuple):
    """The value on which the servers agree."""

    configuration: Configuration
    entries: tuple[bytes, ...] = ()


def prepare(record: BootstrapRecord, proposer: ServerId, heard: Ballot) -> BootstrapRecord:
    """Return the proposer's record with a new ballot, higher than any it has used or seen
    (`heard`)."""
    return replace(record, promised=(max(record.promised[0], heard[0]) + 1, proposer))


def handle_prepare(
    record: BootstrapRecord, me: Member, cluster_id: str, ballot: Ballot, terms: Terms
) -> tuple[BootstrapRecord, Promise | AlreadyMember | BallotRejected]:
    """Handle a `Prepare`. The returned record must be durable before the response is sent.
    `cluster_id` is this server's cluster, possibly known only from a leader, or ""."""
    if cluster_id:
        return record, AlreadyMember(ballot, me.id, cluster_id, record.configuration, record.entries)
    if ballot < record.promised:
        return record, BallotRejected(record.promised, me.id)
    return replace(record, promised=ballot), Promise(ballot, me, terms)


def conclude(
    record: BootstrapRecord,
    me: Promise | None,
    answers: Mapping[str, Promise | AlreadyMember],
    others: Collection[str],
    create: Callable[[tuple[Member, ...], int], InitialLog],
) -> InitialLog | None:
    """Return the value that the proposer may send under its latest ballot, or None if there is none
    yet.

    `me` is the proposer's own promise, or None if it must not create a cluster. `answers` holds the
    responses to that ballot by server name. `create` builds a new cluster from its members and
    feature level. The proposer must persist the result (`commit`) before sending it, unless it
    describes a cluster without this proposer.
    """
    own = record.configuration
    members = [a for a in answers.values() if isinstance(a, AlreadyMember)]
    foreign = [a for a in members if own is None or a.cluster_id != own.cluster_id]
    if foreign:
        return None if own else next((InitialLog(a.configuration, a.entries) for a in foreign if a.configuration), None)
    if not all(name in answers for name in others):
        return None
    if own is not None:
        return InitialLog(own, record.entries)
    promises = [a for a in answers.values() if isinstance(a, Promise)]
    if me is None or any(promise.terms.acl != me.terms.acl for promise in promises):
        return None
    promises = sorted([me, *promises], key=lambda promise: promise.member.id)
    return create(tuple(promise.member for promise in promises), min(promise.terms.level for promise in promises))


def commit(record: BootstrapRecord, me: ServerId, ballot: Ballot, value: InitialLog) -> BootstrapRecord | None:
    """Return the record with this value committed, or None if the server must not commit it."""
    own, (configuration, entries) = record.configuration, value
    if ballot != record.promised or configuration.member(me) is None or (own is not None and own != configuration):
        return None
    return replace(record, configuration=configuration, told=ballot, entries=entries)
