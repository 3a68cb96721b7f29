"""Messages of the Paxos-like protocol that bootstraps a cluster (`server/bootstrap/protocol.py`).

    s1 -> s2, s3:   Prepare(ballot 1)    promise to follow this ballot
    s2, s3 -> s1:   Promise(ballot 1)    promised; here is my membership data
    s1 -> s2, s3:   Commit(ballot 1)     the cluster has this configuration

Any message may be lost.
"""

from typing import Literal, TypeAlias

import msgspec

from coordd.messages.levels import FIRST
from coordd.types import Configuration, Member, ServerId

Ballot: TypeAlias = tuple[int, ServerId]
"""The number of a bootstrap attempt, and its proposer. The higher ballot wins."""
NO_BALLOT: Ballot = (0, ServerId(""))

UNREACHABLE = "the leader can't connect to"
"""Begins the leader's warning about a new learner that receives no data, for which `add-peer` fails."""

Initiator: TypeAlias = Literal["settings", "operator", "force"]
"""What has started a bootstrap: a server's settings, an operator, or an operator with `--force`."""
AclDigests: TypeAlias = tuple[tuple[str, str], ...]
"""The name and a digest of each setting in `[initial_acl]`, or () without that table."""


class Terms(msgspec.Struct, frozen=True, array_like=True):
    """The conditions under which a server takes part in a bootstrap."""

    level: int = FIRST
    """The highest feature level at which the cluster may start."""
    acl: AclDigests = ()
    """Must be the same on all initial servers."""


class Prepare(msgspec.Struct, frozen=True, array_like=True, tag="fa"):
    """Asks a server to promise to follow the proposer's ballot."""

    ballot: Ballot
    cluster_name: str
    names: tuple[str, ...]
    """Sorted names of the initial members."""
    acl: AclDigests = ()
    initiator: Initiator = "settings"


class BootstrapRequested(msgspec.Struct, frozen=True, array_like=True, tag="fw"):
    """Tells the proposer that the sender was asked to bootstrap. Unless an operator has asked, the
    proposer replies only if it can't proceed."""

    sender: ServerId
    initiator: Initiator = "settings"


class Pending(msgspec.Struct, frozen=True, array_like=True, tag="fp"):
    """Reply to an operator's `BootstrapRequested`: these servers have not promised yet."""

    sender: ServerId
    missing: tuple[str, ...]


class Promise(msgspec.Struct, frozen=True, array_like=True, tag="ff"):
    """Reply to `Prepare`: the sender belongs to no cluster and promises to follow this ballot."""

    ballot: Ballot
    member: Member
    """The sender, as it should appear in the configuration."""
    terms: Terms = Terms()


class AlreadyMember(msgspec.Struct, frozen=True, array_like=True, tag="fb"):
    """Reply to `Prepare` or `Commit`: the sender already belongs to a cluster."""

    ballot: Ballot
    sender: ServerId
    cluster_id: str
    configuration: Configuration | None
    """That cluster's initial configuration, if the sender took part in its bootstrap."""
    entries: tuple[bytes, ...] = ()
    """As in `Commit`."""


class BallotRejected(msgspec.Struct, frozen=True, array_like=True, tag="fo"):
    """Reply to `Prepare` or `Commit`: the sender has promised to follow this other ballot."""

    ballot: Ballot
    sender: ServerId


class Refused(msgspec.Struct, frozen=True, array_like=True, tag="fr"):
    """Reply to `Prepare` or `Commit`: an operator must intervene first."""

    sender: ServerId
    reason: str


class Commit(msgspec.Struct, frozen=True, array_like=True, tag="fd"):
    """Delivers the initial configuration to a server that has promised to follow this ballot."""

    ballot: Ballot
    configuration: Configuration
    entries: tuple[bytes, ...] = ()
    """The log entries after the configuration, which set the feature level and access control."""


class JoinRequest(msgspec.Struct, frozen=True, array_like=True, tag="fh"):
    """Sent by a server that hears from no leader, perhaps because its disk is empty or its address
    changed. The reply is the server list, as for a client's `ServersRequest`."""

    member: Member
    """The sender, as it would appear in a configuration."""
    cluster_id: str
    """Empty if the sender belongs to no cluster."""
    boot: int
    """The sender's boot counter."""
    level: int
    """The highest feature level that the sender supports."""


class JoinRejected(msgspec.Struct, frozen=True, array_like=True, tag="fu"):
    """Second reply to `JoinRequest`: why the cluster does not admit the sender, and what to do."""

    reason: str


BootstrapReply: TypeAlias = Promise | AlreadyMember | BallotRejected | Refused | Pending
BootstrapMessage: TypeAlias = Prepare | Commit | BootstrapRequested


class BootstrapEnvelope(msgspec.Struct, frozen=True, array_like=True, tag="fn"):
    """Carries these messages over the Raft port, between servers that know each other's keys."""

    sender: ServerId
    message: BootstrapMessage | BootstrapReply
