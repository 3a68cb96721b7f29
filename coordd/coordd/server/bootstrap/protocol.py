"""How servers agree on the cluster that they found together. Pure functions; `participant.py`
applies them, and others send the messages.

All founding servers know each other's names. The server with the first name is the *founder* and
asks the others:

    founder                            each other server
    promises itself to ballot 1
    Ask 1 ───────────────────────────► promises itself to ballot 1
          ◄─────────────────────────── Free 1, with its identity, key and addresses
    acts on a configuration of all
    Found 1 ─────────────────────────► acts on the same configuration

A server *acts* on a configuration once it is on its disk. From then on the server belongs to that
cluster for ever.

The same servers must never found two clusters, whatever crashes, or is repeated, lost or late (rule
77). These rules ensure it:

1. The founder needs the promises of *all* others, under one ballot.
2. A promise is on disk before it is given, and only a higher ballot replaces it.
3. A server acts on a configuration only if it has promised itself to that very ballot.
4. Under one ballot only one configuration is told.

If the founder loses its disk, it comes back with a new identity under the old name. So there may
have been two founders. If one of them finds a cluster that the other has founded, it founds none.
It tells that cluster's configuration to the servers that still wait for it.

`tests/unit/server/bootstrap/search.py` runs these functions through every order of events.
"""

from collections.abc import Callable, Collection, Mapping

from msgspec.structs import replace

from coordd.messages.bootstrap import Ballot, Belongs, Free, Overtaken
from coordd.storage.bootstrap import BootstrapRecord
from coordd.types import Configuration, Member, ServerId


def ask(record: BootstrapRecord, founder: ServerId, heard: Ballot) -> BootstrapRecord:
    """Promise the founder to a new ballot, higher than any that it has used or `heard` of."""
    return replace(record, promised=(max(record.promised[0], heard[0]) + 1, founder))


def answer(
    record: BootstrapRecord, me: Member, cluster_id: str, ballot: Ballot
) -> tuple[BootstrapRecord, Free | Belongs | Overtaken]:
    """Answer `Ask`. The returned record must be on disk before the answer is sent. `cluster_id` is
    the cluster that this server belongs to, perhaps only by the word of a leader, or ""."""
    if cluster_id:
        return record, Belongs(ballot, me.id, cluster_id, record.configuration)
    if ballot < record.promised:
        return record, Overtaken(record.promised, me.id)
    return replace(record, promised=ballot), Free(ballot, me)


def conclude(
    record: BootstrapRecord,
    me: Member,
    answers: Mapping[str, Free | Belongs],
    others: Collection[str],
    found: Callable[[tuple[Member, ...]], Configuration],
) -> Configuration | None:
    """Return the configuration that the founder may tell under its newest ballot, or None if there
    is none yet. `answers` holds the answers to that ballot by the servers' names. `found` makes the
    configuration of a new cluster. The founder must have the result on disk (`act`) before it tells
    anybody, unless it is that of a cluster without this founder."""
    own = record.configuration
    members = [a for a in answers.values() if isinstance(a, Belongs)]
    remote = [a for a in members if own is None or a.cluster_id != own.cluster_id]
    if remote:
        return None if own else next((a.configuration for a in remote if a.configuration), None)
    if not all(name in answers for name in others):
        return None
    if own is not None:
        return own
    free = [me, *(a.member for a in answers.values() if isinstance(a, Free))]
    return found(tuple(sorted(free, key=lambda member: member.id)))


def act(record: BootstrapRecord, me: ServerId, ballot: Ballot, configuration: Configuration) -> BootstrapRecord | None:
    """Return the record of a server that acts on this configuration, or None if it must not."""
    own = record.configuration
    if ballot != record.promised or configuration.member(me) is None or (own is not None and own != configuration):
        return None
    return replace(record, configuration=configuration, told=ballot)
