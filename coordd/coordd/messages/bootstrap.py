"""Messages between servers without a cluster that found one (`server/bootstrap/protocol.py`).

    s1 -> s2, s3:   Ask(ballot 1)      promise to follow this ballot
    s2, s3 -> s1:   Free(ballot 1)     promised; here is my membership data
    s1 -> s2, s3:   Found(ballot 1)    the cluster has this configuration

Any message may be lost.
"""

from typing import TypeAlias

import msgspec

from coordd.types import Configuration, Member, ServerId

Ballot: TypeAlias = tuple[int, ServerId]
"""Number of an attempt to found a cluster, and its founder. The greater of two ballots wins."""
NO_BALLOT: Ballot = (0, ServerId(""))


class Ask(msgspec.Struct, frozen=True, array_like=True, tag="fa"):
    """Founder to another server: promise to follow this ballot."""

    ballot: Ballot
    cluster_name: str
    names: tuple[str, ...]
    """Sorted names of the servers that are to found the cluster together."""


class Wanted(msgspec.Struct, frozen=True, array_like=True, tag="fw"):
    """To the founder: somebody told the sender to found the cluster. Only obstacles are answered."""

    sender: ServerId


class Free(msgspec.Struct, frozen=True, array_like=True, tag="ff"):
    """Answer to `Ask`: the sender belongs to no cluster and promises to follow this ballot."""

    ballot: Ballot
    member: Member
    """The sender, as it should appear in the configuration."""


class Belongs(msgspec.Struct, frozen=True, array_like=True, tag="fb"):
    """Answer to `Ask` or `Found`: the sender belongs to a cluster."""

    ballot: Ballot
    sender: ServerId
    cluster_id: str
    configuration: Configuration | None
    """The configuration with which that cluster was founded, if the sender took part."""


class Overtaken(msgspec.Struct, frozen=True, array_like=True, tag="fo"):
    """Answer to `Ask` or `Found`: the sender has promised to follow this other ballot."""

    ballot: Ballot
    sender: ServerId


class Refused(msgspec.Struct, frozen=True, array_like=True, tag="fr"):
    """Answer to `Ask` or `Found`: an operator must do something first."""

    sender: ServerId
    reason: str


class Found(msgspec.Struct, frozen=True, array_like=True, tag="fd"):
    """To a server that has promised to follow this ballot: this is the cluster's configuration."""

    ballot: Ballot
    configuration: Configuration


class Here(msgspec.Struct, frozen=True, array_like=True, tag="fh"):
    """From a server that hears no leader. Its disk may be empty, or its address may have changed.
    The answer is the list of the cluster's servers, as for a client's `ServersRequest`."""

    member: Member
    """The sender, as it would appear in a configuration."""
    cluster_id: str
    """Empty if the sender belongs to no cluster."""
    boot: int
    """Number of the sender's last start."""
    level: int
    """The highest feature level that the sender supports."""


class Outside(msgspec.Struct, frozen=True, array_like=True, tag="fu"):
    """Second answer to `Here`: why the cluster does not admit the sender, and what to do."""

    reason: str


FoundingAnswer: TypeAlias = Free | Belongs | Overtaken | Refused
FoundingQuestion: TypeAlias = Ask | Found | Wanted


class FoundingNote(msgspec.Struct, frozen=True, array_like=True, tag="fn"):
    """Carries these messages over the Raft port, between servers that know each other's keys."""

    sender: ServerId
    message: FoundingQuestion | FoundingAnswer
