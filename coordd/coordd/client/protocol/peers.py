"""A client's record of each server, and of the leader. `servers.py` changes them in response to events."""

import enum
import math
from typing import NamedTuple

import msgspec

from coordd.client.protocol.progress import Report
from coordd.client.protocol.uploads import Uploads


class Origin(enum.IntEnum):
    """How a client learned an address and its key. A higher origin's key is used first."""

    RESOLVED = 1
    """From a seed's host name."""
    REMEMBERED = 2
    """From an earlier list."""
    SEED = 3
    LISTED = 4


class Link(msgspec.Struct, eq=False):
    """The state of the connections to one server. It is replaced when the main connection is lost."""

    is_up: bool = False
    heard_at: float = -math.inf
    """When data last arrived on the main connection."""
    frame_at: float = -math.inf
    """When the last whole frame arrived there."""
    received_bytes: int = 0
    is_slow: bool = False
    """Whether the path through another server is much faster (`paths.py`)."""
    acknowledged: int = 0
    """The highest request id that was answered there. The server has received all earlier requests."""
    ping: int = 0
    """The request id of the last ping on the main connection."""
    pinged_at: float = -math.inf
    uploads: Uploads = msgspec.field(default_factory=Uploads)
    reads_batches: bool | None = None
    """`Servers.write_batches` of the reply with the list, False while that request is open, and otherwise None."""

    report: Report | None = None
    """The last progress report (`probes.py`)."""
    is_foreign: bool = False
    """Whether that report is from another cluster, such as the client's own after a new bootstrap."""
    polled_at: float = -math.inf
    """When the server was last asked for a report."""
    is_probed: bool = False

    urgent_until: float = -math.inf
    """Until when the urgent connection is wanted (`lanes.py`)."""
    is_urgent_up: bool = False
    urgent_heard_at: float = -math.inf
    urgent_pinged_at: float = -math.inf
    urgent_ping: int = 0
    """The request id of the unanswered ping on the urgent connection, or 0."""
    stuck_since: float = math.inf
    """Since when the server has answered pings on the urgent connection while the main one was silent."""


class Peer(msgspec.Struct, eq=False):
    """All that a client knows about one server address."""

    keys: dict[Origin, str] = msgspec.field(default_factory=dict)
    """The server's public key, according to each origin that has this address."""
    other_keys: tuple[str, ...] = ()
    """The keys to try in turn if the server rejects the first one."""
    key_in_use: str = ""
    """The key with which the client last wanted to connect."""
    is_rejecting: bool = False
    """Whether the last handshake has failed."""
    overdue_since: float = math.inf
    """Since when a reply or the connection is overdue. Any sign of life ends that."""
    suspect_until: float = -math.inf
    """Until when other servers are preferred."""
    link: Link = msgspec.field(default_factory=Link)

    @property
    def is_silent(self) -> bool:
        """Return whether the server does not answer although it is connected, perhaps to a port
        forwarder that has lost it."""
        return self.link.is_up and self.overdue_since < math.inf

    @property
    def is_listed(self) -> bool:
        return Origin.LISTED in self.keys


class Leader(NamedTuple):
    """Which server a client believes to lead."""

    address: str = ""
    """The leader's address as the servers name it, or "". It may be unreachable from here."""
    seed: str = ""
    """An unlisted address at which the leader has answered, such as a forwarded port."""
    confirmed: bool = False
    """Whether it has answered as leader."""
    doubted: bool = False
    """Whether it has failed a request since it was last named or heard."""
    is_detoured: bool = False
    """Whether a follower forwards requests to it, because it is unreachable from here."""
    term: int = 0
    """The highest term of a list that named a leader."""
    epoch: int = 0
    """Rises with each new leader. Pending calls are then sent to it."""

    @property
    def reached_at(self) -> str:
        return self.seed or self.address
