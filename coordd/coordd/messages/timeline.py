"""What has happened to nodes, services, checks, servers, locks and keys (`state/events`)."""

from typing import Annotated

import msgspec

from coordd.messages.keyspace import SetHistory
from coordd.messages.shapes import CommandOfLevel7, CommandOfLevel9, RecordShape, Row, Wire
from coordd.types import Index, Term

MAX_ROWS = 500


class NoteLeader(CommandOfLevel7, frozen=True, tag="nl"):
    """Say who leads in this term, and what his clock shows. The leader proposes this when its term
    begins, and when its clock has moved away from the replicated time. It has no effect in another
    term."""

    term: Term
    server: str
    ahead: int = 0
    """How far the leader's wall clock is ahead of the replicated time, in nanoseconds."""


class Before(RecordShape, frozen=True):
    """A row of the timeline of another cluster, with the fields of `Happening`."""

    time: Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
    kind: str
    name: str
    what: str
    node: str = ""
    service: str = ""
    text: str = ""


class BringPast(CommandOfLevel9, frozen=True, tag="bp"):
    """Add what had happened before a backup was restored into this new cluster, the oldest first.
    The same rows again change nothing. Permission: acl:write, as for the restore."""

    first: Annotated[int, msgspec.Meta(ge=1, le=1 << 40)]
    """Number of the first row, counted over all commands of one backup."""
    rows: Annotated[tuple[Before, ...], msgspec.Meta(max_length=MAX_ROWS)] = ()
    history: SetHistory | None = None
    """How long the other cluster has kept the changes of keys."""


class ListTimeline(Wire, frozen=True, tag="qtl"):
    """Return what has happened, the newest first. Result: Timeline. At most one of the four fields
    at the beginning can be given."""

    service: str = ""
    """Only what concerns this service: its instances, their checks, and the nodes on which it runs."""
    node: str = ""
    lock: str | None = None
    """Only the holders of locks whose names begin so, also those who gave their lock back."""
    key: str | None = None
    """Only changes of keys that begin so. The cluster must keep a history of keys."""
    after: str = ""
    """The `next` of the page before."""
    limit: int = 100
    """At most so many rows, up to 500."""


class Happening(Row, frozen=True):
    time: int
    """Nanoseconds of the Unix epoch, by the clock of the leader at that time."""
    index: Index
    """That of the log entry; 0 for what a backup has brought from another cluster. For the holder
    of a lock: its fencing token."""
    kind: str
    """node, service, check, server, lock or key."""
    name: str
    what: str
    """What has happened, in a word or two; the new status of a check."""
    node: str = ""
    service: str = ""
    text: str = ""
    """The beginning of a check's output, the reason of a forced release, or who held the lock."""


class Timeline(Wire, frozen=True, tag="rtl"):
    rows: tuple[Happening, ...]
    next: str = ""
    """Where the next page begins; "" after the last one. A page may be empty and yet have a next one."""
    reached: int = 0
    """Everything since this time was looked at; 0 after the last page."""
