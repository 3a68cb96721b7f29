"""Archives of the replicated state: how they are read, and how they are restored through the log.

    SaveRequest()              -> StatePortion(save="x", ...)
    SaveRequest("x", 1)        -> StatePortion, until `data` is empty

    BeginRestore, RestoreRows, RestoreRows, ..., FinishRestore

A portion is a few rows of several tables, in the same form in the archive and in `RestoreRows`. So
no program between the two servers needs to know the tables.
"""

from typing import Annotated, Any, TypeAlias

from coordd.messages.shapes import CommandOfLevel2, Row, Wire
from coordd.messages.versioned_fields import since
from coordd.types import Index, Term

Portion: TypeAlias = tuple[tuple[str, tuple[tuple[Any, ...], ...]], ...]
"""Names of tables, each with rows of texts, integers and bytes."""


class ArchiveInfo(Row, frozen=True):
    index: Index
    """The archive holds the state after this entry."""
    term: Term
    time: int
    """When the last change was made, in nanoseconds since 1970, by the leader's clock. If another
    server gives this, by the replicated clock."""
    feature_level: int
    access_control: bool
    """Whether ACLs were enabled. Only then are tokens, policies and roles restored."""
    cluster: str = ""
    """Name of the cluster."""
    cluster_id: Annotated[str, since(7, dispensable=True)] = ""
    """Given when the archive is restored, because passwords in an archive of an earlier feature
    level are salted with it."""


class SaveRequest(Wire, frozen=True, tag="ss"):
    """Return the first portion of the present state, or a later portion of the same state.
    Permission: acl:write. Reply: StatePortion, or Error `not-found` if this server no longer keeps
    that state. Begin anew then."""

    save: str = ""
    """Taken from the first reply; "" to begin."""
    number: int = 0
    """Number of the portion, from 0. The last one may be requested again."""
    stale: bool = False
    """Any server may answer, from a state that may be old."""
    whole: bool = False
    """Include the tables that are not restored, at the end, so that the log can be applied."""


class StatePortion(Wire, frozen=True, tag="sp"):
    save: str
    data: bytes
    """A `Portion`, or b"" if there are no more."""
    info: ArchiveInfo
    other: bool = False
    """Whether the portion is of a table that is not restored."""
    cluster_id: str = ""


class FollowLog(Wire, frozen=True, tag="fl"):
    """Return the committed entries after one that the client has. They hold secrets, so this needs
    acl:write. Reply: LogPiece, without entries if there are none yet. Error `not-found` if the log
    begins later, `conflict` if another entry is at that index."""

    after: Index
    after_term: Term


class LogPiece(Wire, frozen=True, tag="lp"):
    cluster: str
    """Id of the cluster."""
    entries: tuple[tuple[Term, bytes], ...]
    lag: int
    """How many nanoseconds the replicated time is behind the leader's clock."""


class BeginRestore(CommandOfLevel2, frozen=True, tag="rb"):
    """Begin to restore an archive. Nothing may be left of an earlier restore."""

    id: str
    """Drawn by the client."""
    info: ArchiveInfo


class RestoreRows(CommandOfLevel2, frozen=True, tag="rr"):
    """Store one portion, in order. It is invisible until the restore is finished."""

    id: str
    number: int
    data: bytes


class FinishRestore(CommandOfLevel2, frozen=True, tag="rf"):
    """Replace the present state with all portions at once."""

    id: str
    portions: int


class ClearRestore(CommandOfLevel2, frozen=True, tag="ra"):
    """End the present restore, and delete some of its rows. `Done.ok` tells that there are more."""

    only: str | None = None
    """Do nothing if a restore with another id is running; "": if any is."""
