"""The interface between the change stream and one kind of entries.

A feed reads the current state, and keeps none of its own. The server calls `page` until the cursor
is "", and then `changes`, starting at the lowest position of those pages. Commands are applied
between any two calls, so pages may come from different indexes: the changes make up for that. Each
call must take a few milliseconds at most, and return well below 1 MiB.

Results must omit what the authorizer denies. They are cached, and shared among all tokens that may
see everything (`queries.is_common`).
"""

from typing import Any, NamedTuple, Protocol

from coordd.access.authorizer import Authorizer
from coordd.messages.query import QueryResult
from coordd.state.rows import Rows
from coordd.state.stream.changelog import Position
from coordd.types import Index


class Page(NamedTuple):
    """A part of a snapshot."""

    value: QueryResult
    cursor: str
    """Where the next page begins, or "" after the last one. It never leaves the server."""
    position: Position
    """The page includes all changes up to here."""
    size: int = 0
    """The encoded bytes of the entries."""


class Changes(NamedTuple):
    """The entries that have changed after a position, or the first of them."""

    value: QueryResult
    removed: tuple[str, ...]
    changed: Index
    """The index of the last of these changes, or 0 if there is none that the token may see."""
    position: Position
    more: bool
    size: int = 0
    """The encoded bytes of the entries and the removed keys."""


class Feed(Protocol):
    """Reads the entries of one type of query. A RequestError from a method ends the subscription."""

    def accepts(self, query: Any) -> bool:
        """Return whether this form of the query has deltas. Other forms get whole views."""

    def version(self, rows: Rows, query: Any) -> Index:
        """Return an index that rises whenever `page` or `changes` may return something else."""

    def page(self, rows: Rows, query: Any, authorizer: Authorizer, cursor: str) -> Page:
        """Return the page after a cursor, or the first one if the cursor is empty."""

    def changes(self, rows: Rows, query: Any, authorizer: Authorizer, position: Position) -> Changes | None:
        """Return the changes after a position, or None if they are no longer known."""
