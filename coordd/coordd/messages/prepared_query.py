"""Prepared queries: stored rules for choosing instances of a service, which are run by name.

A *template* answers to every name that begins with its own, and its texts may refer to that name
(`query_templates.py`). For example, a template `geo-` can answer to `geo-web` and `geo-db`.

To run a query takes two requests: `FindPreparedQuery` returns the query, and `ServiceHealth` the
instances from which it chooses (`query_selection.py`). Anybody who knows the name of a query may run
it, but only those with the right to read it see its rules. Others get an outline, and the servers
choose the instances for them.
"""

from typing import Annotated

from coordd.messages.shapes import CommandOfLevel2, RecordShape, Row, Wire
from coordd.messages.versioned_fields import since
from coordd.types import Index

OUTLINE = "hidden"
"""Stands in place of a token's accessor, so that agents leave the choice to the servers."""


class PreparedQuery(RecordShape, frozen=True):
    """The rules of a query, as in Consul's API."""

    service: str
    name: str = ""
    """If empty, the query can only be run by its id."""
    session: str = ""
    """The query is deleted when this session ends."""
    tags: tuple[str, ...] = ()
    """An instance must have all of these tags, and none of those with a `!` before them."""
    only_passing: bool = False
    """Leave out instances with a warning too."""
    near: str = ""
    """A node, `_agent` or `_ip`: sort instances by their distance to it."""
    ignore_checks: tuple[str, ...] = ()
    """Ids of checks that don't count."""
    node_meta: dict[str, str] = {}
    service_meta: dict[str, str] = {}
    mesh: bool = False
    """Choose instances that stand in for the service in a service mesh."""
    nearest_datacenters: int = 0
    datacenters: tuple[str, ...] = ()
    """Where to look if there is no instance in this datacenter."""
    ttl: str = ""
    """TTL of DNS answers, such as "10s"; "" for that of the service."""
    template: bool = False
    regexp: str = ""
    """The groups of this regular expression are the values of `${match(n)}` in a template."""
    remove_empty_tags: bool = False
    """Ignore tags that are empty after the template was filled in."""
    token: str = ""
    """Accessor of the token whose rights apply when instances are chosen; "" for the caller's. Set
    by the state. In an outline this is `OUTLINE`."""


class PutPreparedQuery(CommandOfLevel2, frozen=True, tag="pp"):
    """Create a query, or replace the one with this id."""

    id: str
    """A UUID, drawn by the client. Management tokens may choose a text that is no query's name."""
    query: PreparedQuery
    create: bool = True
    """If false, the query must exist already."""
    secret_hash: bytes = b""
    """SHA-256 of the secret of the token that the query gets. Only somebody who knows the secret
    may lend the rights of that token."""
    owner: Annotated[str, since(4, dispensable=True)] = ""
    """Accessor of the token that creates the query, set by the leader; "" for a management token.
    The number of queries is limited for each token."""


class DeletePreparedQuery(CommandOfLevel2, frozen=True, tag="pd"):
    id: str


class ListPreparedQueries(Wire, frozen=True, tag="qb"):
    """Return stored queries by name and id, or only the one with this id. Result: PreparedQueries.
    A query without a name is shown to anybody who gives its id."""

    id: str = ""


class FindPreparedQuery(Wire, frozen=True, tag="qf"):
    """Return the query that answers to a name or id, with its template filled in. Result:
    PreparedQueries with one query or none.

    This needs no permission. Callers without the right to read the query get an outline. In the
    next request, `ServiceHealth.prepared` must then be the id from this result.
    """

    name: str


class PreparedQueryInfo(Row, frozen=True):
    id: str
    query: PreparedQuery
    create_index: Index
    modify_index: Index


class PreparedQueries(Wire, frozen=True, tag="rb"):
    queries: tuple[PreparedQueryInfo, ...]
