"""Groups: other clusters on the same servers, each with prefixes of its own.

    AddGroup("metrics", …)             each server runs another one beside itself: the group metrics
    FollowKeys("metrics/", "main")     asked of the group: it copies the keys (`mirror.py`)
    MoveKeys("metrics/", "metrics")    asked here: from now on the keys are not read or written here.
                                       The group copies what is left, and is in charge then

The *home* of a prefix is the cluster in which its keys live, and `shard_map.py` decides where a request
belongs. A cluster refuses a request for keys that live elsewhere with `moved`. Clients then ask for
the homes (`ListGroups`), and go there. Services, sessions, locks and tokens stay in the first
cluster.
"""

from coordd.messages.datacenter import ServerElsewhere
from coordd.messages.shapes import CommandOfLevel8, Row, Wire
from coordd.types import Index


class AddGroup(CommandOfLevel8, frozen=True, tag="ga"):
    """Let each server run another one beside itself. Permission: operator:write. The same command
    again changes nothing."""

    name: str
    known_as: str
    """The name of this cluster."""
    secret: str
    """The group's servers find each other by it, and the two clusters copy keys from each other
    with it. The leader draws it: what a client sends counts only for one of an earlier version."""
    leader: str = ""
    """The name of the server that should lead the group; "" for any."""


class RemoveGroup(CommandOfLevel8, frozen=True, tag="gr"):
    """End a group and delete its files. Refused while keys live there. Permission: operator:write."""

    name: str
    lost: bool = False
    """Do so even then, because the group is lost for good. Its keys live in the first cluster
    again, as far as that still has them. This also needs key:write for them."""


class MoveKeys(CommandOfLevel8, frozen=True, tag="gm"):
    """Hand all keys with a prefix over to a cluster that copies them: a group or, in a group, the
    first cluster. That one is in charge as soon as it has copied everything. Permission:
    operator:write, and key:write for the prefix.

    Nothing is lost if one of them is away in between. It can't be taken back, but the keys can be
    moved again.
    """

    prefix: str
    to: str


class EndMove(CommandOfLevel8, frozen=True, tag="ge"):
    """Forget where keys came from that live here now, because nothing is left of them there. The
    leader proposes this, and the keys can be moved again."""

    prefix: str


class BelongTo(CommandOfLevel8, frozen=True, tag="gb"):
    """Be a group of another cluster. A group's leader proposes this."""

    name: str
    """The name of the first cluster."""
    cluster_id: str
    servers: tuple[ServerElsewhere, ...]
    known_as: str
    """The name of the group."""
    token: str


class ListGroups(Wire, frozen=True, tag="qgl"):
    """Return the groups, and where keys live. Result: `Groups`. No permission is needed."""


class Home(Row, frozen=True):
    """Of several homes that hold a key the longest prefix counts."""

    prefix: str
    cluster: str
    """The group, or "" for the cluster that answers."""
    stage: int = 0
    """How far the keys have moved there. 0: the last ones are still copied, and nobody can use
    them. 1: they live there. 2: and nothing is left of them here."""


class GroupInfo(Row, frozen=True):
    name: str
    number: int
    """Its servers listen at ports that are ten times this above those of the first cluster."""
    cluster_id: str
    """Empty until the group was founded and reached."""
    servers: tuple[ServerElsewhere, ...]
    leader: str
    """The server that should lead it, or ""."""
    create_index: Index


class Groups(Wire, frozen=True, tag="rgl"):
    groups: tuple[GroupInfo, ...]
    homes: tuple[Home, ...]
