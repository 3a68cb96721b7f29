"""Raft groups: additional clusters on the same servers, each owning some key prefixes.

    AddGroup("metrics", …)             each server starts a member of the group metrics
    FollowKeys("metrics/", "main")     sent to the group: it mirrors the keys (`mirror.py`)
    MoveKeys("metrics/", "metrics")    sent to the root cluster, which stops serving the keys.
                                       The group catches up, and then owns them

The shard map assigns each prefix an *owner*, and `shard_map.py` routes requests by it. A cluster
rejects requests for keys that it does not own with `moved`. Clients then fetch the shard map
(`ListGroups`) and retry at the owner. Services, sessions, locks and tokens stay in the root
cluster.
"""

from typing import Annotated

from coordd.messages.datacenter import ServerElsewhere
from coordd.messages.shapes import SECRET, CommandOfLevel8, Row, Wire
from coordd.types import Index


class AddGroup(CommandOfLevel8, frozen=True, tag="ga"):
    """Start a Raft group with a member on every server. Permission: operator:write. Idempotent."""

    name: str
    known_as: str
    """The name of this cluster."""
    secret: str
    """The secret with which the group's servers join, and the two clusters mirror each other's
    keys. The leader generates it, and ignores the client's value."""
    leader: str = ""
    """The name of the server that should lead the group; "" for any."""


class RemoveGroup(CommandOfLevel8, frozen=True, tag="gr"):
    """Stop a group and delete its files. Rejected while it owns keys. Permission:
    operator:write."""

    name: str
    lost: bool = False
    """Remove a permanently lost group even if it owns keys. They revert to the root cluster, to the
    extent that it still has them. This also needs key:write for them."""


class MoveKeys(CommandOfLevel8, frozen=True, tag="gm"):
    """Transfer a prefix to a cluster that mirrors it: a group or, from a group, the root cluster.
    The target becomes the owner once it has caught up. Permission: operator:write, and key:write
    for the prefix.

    Nothing is lost if either side is temporarily down. A move can't be cancelled, but the keys can
    be moved again.
    """

    prefix: str
    to: str


class EndMove(CommandOfLevel8, frozen=True, tag="ge"):
    """Finish an incoming move, once the source has deleted its keys. The leader proposes this. The
    keys can then be moved again."""

    prefix: str


class BelongTo(CommandOfLevel8, frozen=True, tag="gb"):
    """Register this cluster as a Raft group of a root cluster. The group's leader proposes this."""

    name: str
    """The name of the root cluster."""
    cluster_id: str
    servers: tuple[ServerElsewhere, ...]
    known_as: str
    """The name of the group."""
    token: Annotated[str, SECRET]


class ListGroups(Wire, frozen=True, tag="qgl"):
    """Return the groups and the shard map. Result: `Groups`. No permission is needed."""


class PrefixOwner(Row, frozen=True):
    """An entry of the shard map. The longest matching prefix wins."""

    prefix: str
    cluster: str
    """The group, or "" for the cluster that answers."""
    stage: int = 0
    """Progress of the move. 0: the target is catching up, and the keys are unavailable. 1: the
    target owns them. 2: the source has also deleted them."""


class GroupInfo(Row, frozen=True):
    name: str
    number: int
    """The group's ports are offset from the root cluster's by ten times this number."""
    cluster_id: str
    """Empty until the group has been bootstrapped and reached."""
    servers: tuple[ServerElsewhere, ...]
    leader: str
    """The server that should lead it, or ""."""
    create_index: Index


class Groups(Wire, frozen=True, tag="rgl"):
    groups: tuple[GroupInfo, ...]
    homes: tuple[PrefixOwner, ...]
