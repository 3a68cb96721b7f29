"""Stores prepared queries, and resolves names to them.

Names are case-insensitive. Lookup is by name, then by id, then by the template with the longest
matching prefix: `geo-db-main` uses `geo-db`, not `geo`. Templates are not validated when stored,
because library versions may disagree about a regular expression.

From feature level 4 on, part of the quota is reserved for management tokens, and other tokens can't
choose an id that could shadow a name.
"""

from uuid import UUID

import msgspec

from coordd.access.authorizer import ALLOW_ALL, Access, Authorizer
from coordd.errors import InvalidError
from coordd.messages import levels
from coordd.messages.command import Done
from coordd.messages.prepared_query import (
    HIDDEN_NEAR,
    OUTLINE,
    DeletePreparedQuery,
    ListPreparedQueries,
    PreparedQueries,
    PreparedQuery,
    PreparedQueryInfo,
    PutPreparedQuery,
)
from coordd.messages.query import Health, ServiceHealth
from coordd.messages.refusals import Busy, Conflict, Denied, Invalid, NotFound, Refused
from coordd.services.query_sizes import size_refusal
from coordd.services.query_templates import render
from coordd.state.access import visible
from coordd.state.limits import check_name, check_text, refuse_for
from coordd.state.rows import Rows, to_json
from coordd.state.schema import PreparedQueryDetailsRow, PreparedQueryOwnerRow, PreparedQueryRow
from coordd.state.topics import fold

_FOR_ONE_TOKEN = 1 / 4
_FOR_ALL_BUT_MANAGEMENT = 15 / 16
_NAMED = "WHERE template = 0 AND name <> '' AND name = ? COLLATE NOCASE"
_ANY_NAMED = "WHERE name <> '' AND name = ? COLLATE NOCASE"
_TEMPLATE = "WHERE template = 1 AND name = ? COLLATE NOCASE"
_TEMPLATE_UP_TO = "WHERE template = 1 AND name <= ? COLLATE NOCASE ORDER BY name COLLATE NOCASE DESC LIMIT 1"

_SERVERS = "consul"
"""This service's instances are the servers, unless others are registered. Only agents know them, so
agents apply the query's filters."""

_CHOICE = ("tags", "only_passing", "node_meta", "service_meta")
"""Fields by which a query filters the instances of its service, apart from their checks."""
_FAILOVER = ("nearest_datacenters", "datacenters")
_EDITABLE = ("name", "session", "near", "ttl", "template", "regexp", "remove_empty_tags")
"""Fields that don't decide which instances a lent token shows. A template can't have a token."""
_definition = msgspec.json.Decoder(PreparedQuery).decode


def put(rows: Rows, command: PutPreparedQuery) -> Done:
    check_name("prepared query id", command.id, strict=True)
    query = command.query
    old = rows.prepared_queries.get(command.id)
    if old is None and not command.create:
        raise Refused(NotFound.UNKNOWN_QUERY, command.id)
    if old is not None and command.create:
        raise Refused(Conflict.QUERY_EXISTS, command.id)
    if old is None and rows.prepared_queries.count >= rows.limits.prepared_queries:
        raise Refused(Busy.TOO_MANY_QUERIES)
    if old is None and command.owner:
        _check_quota(rows, command)
    query = _with_token(rows, command, old)
    _check(rows, query)
    _check_name_is_free(rows, command)
    if (
        old is None
        and rows.feature_level >= levels.PREPARED_QUERY_OWNERS
        and rows.prepared_queries.select(_ANY_NAMED, (command.id,))
    ):
        raise Refused(Conflict.QUERY_ID_IS_NAME, command.id)
    created = old.create_index if old is not None else rows.index
    definition = to_json(query)
    rows.prepared_queries.put(
        PreparedQueryRow(command.id, query.name, query.session, int(query.template), definition, created, rows.index)
    )
    if command.owner:
        rows.prepared_query_owners.put(PreparedQueryOwnerRow(command.id, command.owner))
    if command.as_targets:
        rows.prepared_query_details.put(PreparedQueryDetailsRow(command.id, as_targets=1))
    elif rows.feature_level >= levels.FAILOVER_TARGETS:
        rows.prepared_query_details.delete(command.id)
    rows.touch("prepared-queries")
    return Done(rows.index)


def _check_quota(rows: Rows, command: PutPreparedQuery) -> None:
    """Raises: Refused if a non-management token may not create another query."""
    check_text("owner", command.owner, 128)
    if not _is_uuid(command.id):
        raise Refused(Invalid.QUERY_ID_FORMAT, command.id[:64])
    maximum = rows.limits.prepared_queries
    if rows.prepared_queries.count >= maximum * _FOR_ALL_BUT_MANAGEMENT:
        raise Refused(Busy.QUERIES_RESERVED)
    own = rows.prepared_query_owners.scalar("count(*)", "WHERE accessor = ?", (command.owner,))
    if own >= maximum * _FOR_ONE_TOKEN:
        raise Refused(Busy.QUERY_QUOTA, own)


def _is_uuid(text: str) -> bool:
    try:
        return str(UUID(text)) == text
    except ValueError:
        return False


def _with_token(rows: Rows, command: PutPreparedQuery, old: PreparedQueryRow | None) -> PreparedQuery:
    query = command.query
    if command.secret_hash:
        tokens = rows.tokens.select("WHERE secret_sha256 <> '' AND secret_sha256 = ?", (command.secret_hash.hex(),))
        if not tokens:
            raise Refused(Invalid.UNKNOWN_QUERY_TOKEN)
        query = msgspec.structs.replace(query, token=tokens[0].accessor)
    elif query.token and not _keeps_token(rows, command, old):
        raise Refused(Denied.QUERY_TOKEN_NEEDS_SECRET)
    if query.token and query.template:
        raise Refused(Invalid.TEMPLATE_WITH_TOKEN)
    return query


def _keeps_token(rows: Rows, command: PutPreparedQuery, old: PreparedQueryRow | None) -> bool:
    """Return whether an updated query may keep its token. Unless the caller has a management token,
    the query must still select the same instances, or the token could be used to read others."""
    before = _definition(old.definition) if old is not None else None
    if before is None or before.token != command.query.token:
        return False
    if rows.feature_level < levels.PREPARED_QUERY_OWNERS or not command.owner:
        return True
    if rows.feature_level >= levels.FAILOVER_NEEDS_TOKEN and extends_failover(rows, command):
        return False
    return _selection(before) == _selection(command.query)


def _selection(query: PreparedQuery) -> dict[str, object]:
    """Return the fields that decide which instances the query chooses in one datacenter."""
    fields = msgspec.structs.asdict(query) | {"service": fold(query.service)}
    return {name: value for name, value in fields.items() if name not in (*_EDITABLE, *_FAILOVER)}


def extends_failover(rows: Rows, command: PutPreparedQuery) -> bool:
    """Return whether the command lends a query's token in more datacenters without its secret."""
    old, new = rows.prepared_queries.get(command.id), command.query
    if old is None or not new.token or command.secret_hash:
        return False
    before = _definition(old.definition)
    nearest, nearest_before = new.nearest_datacenters, before.nearest_datacenters
    more_nearest = nearest not in (0, nearest_before) and not 0 < nearest < nearest_before
    return more_nearest or not set(new.datacenters) <= set(before.datacenters)


def _check(rows: Rows, query: PreparedQuery) -> None:
    if not query.name and not query.session and not query.template:
        raise Refused(Invalid.QUERY_WITHOUT_SESSION)
    refuse_for(size_refusal(query))
    if query.session and rows.sessions.get(query.session) is None:
        raise Refused(Invalid.UNKNOWN_QUERY_SESSION, query.session[:64])


def _check_name_is_free(rows: Rows, command: PutPreparedQuery) -> None:
    name = command.query.name
    where = _TEMPLATE if command.query.template else _NAMED
    if any(row.id != command.id for row in rows.prepared_queries.select(where, (name,))):
        if command.query.template:
            raise Refused(Conflict.TEMPLATE_EXISTS, name)
        raise Refused(Conflict.QUERY_NAME_TAKEN, name)
    if rows.prepared_queries.get(fold(name)) is not None:
        raise Refused(Conflict.QUERY_NAME_IS_ID, name)


def delete(rows: Rows, command: DeletePreparedQuery) -> Done:
    """Delete a query. `ok` in the result says that it existed."""
    if rows.prepared_queries.get(command.id) is None:
        return Done(rows.index, ok=False)
    rows.prepared_queries.delete(command.id)
    rows.prepared_query_owners.delete(command.id)
    rows.prepared_query_details.delete(command.id)
    rows.touch("prepared-queries")
    return Done(rows.index)


def delete_of_session(rows: Rows, session: str) -> None:
    if not rows.prepared_queries.count:
        return
    for row in rows.prepared_queries.select("WHERE session <> '' AND session = ? ORDER BY id", (session,)):
        delete(rows, DeletePreparedQuery(row.id))


# --- reads ------------------------------------------------------------------------------------------------------------


def listed(rows: Rows, query: ListPreparedQueries, authorizer: Authorizer, accessor: str) -> PreparedQueries:
    if query.id:
        matches = rows.prepared_queries.select("WHERE id = ?", (query.id,))
    else:
        readable = visible.where(authorizer, "query", "prepared_queries", "name", "id")
        ruled = "" if authorizer.unrestricted else " AND (name <> '' OR template)"
        matches = rows.prepared_queries.select(
            f"WHERE {readable.text}{ruled} ORDER BY create_index, id", readable.values
        )
    return PreparedQueries(tuple(shown(rows, row) for row in matches if may(authorizer, row, "read", by_id=query.id)))


def find(rows: Rows, name: str, authorizer: Authorizer) -> tuple[PreparedQueryInfo, ...]:
    """Return the query for a name, or (). A caller who may not read it gets an outline. Raises:
    InvalidError if a template can't be filled in."""
    matches = rows.prepared_queries.select(_NAMED, (name,))
    if not matches and (known := rows.prepared_queries.get(fold(name))) is not None:
        if known.template:
            raise InvalidError("prepared query templates can only be resolved up by name, not by ID")
        matches = [known]
    matches = matches or _longest_template(rows, name)
    if not matches:
        return ()
    info = shown(rows, matches[0])
    if info.query.template:
        info = msgspec.structs.replace(info, query=render(info.query, name))
    if may(authorizer, matches[0], "read", by_id=name) or rows.feature_level < levels.PREPARED_QUERY_OWNERS:
        return (info,)
    outline = _outline(info.query, authorizer)
    hides_filters = any(getattr(info.query, field) != getattr(outline, field) for field in _CHOICE)
    return (PreparedQueryInfo(name, outline, 0, 0, may_hide_filters=hides_filters or bool(info.query.token)),)


def _longest_template(rows: Rows, name: str) -> list[PreparedQueryRow]:
    """Return the template whose name is the longest prefix of `name`, if any. If the last template
    up to `name` is no prefix, a match must be a prefix of what the two have in common."""
    name = fold(name.partition("\0")[0])
    while matches := rows.prepared_queries.select(_TEMPLATE_UP_TO, (name,)):
        if name.startswith(last := fold(matches[0].name)):
            break
        name = name[: next(at for at, char in enumerate(last) if name[at : at + 1] != char)]
    return matches


def _outline(query: PreparedQuery, authorizer: Authorizer) -> PreparedQuery:
    """Return a redacted query: only fields that its result reveals anyway, or that agents need to
    sort and filter."""
    near = query.near
    if near and not near.startswith("_") and not authorizer.allows("node", near, "read"):
        near = HIDDEN_NEAR if query.token else ""
    outline = PreparedQuery(
        query.service,
        near=near,
        ignore_checks=query.ignore_checks,
        mesh=query.mesh,
        ttl=query.ttl,
        template=query.template,
        token=OUTLINE,
    )
    fails_over = query.datacenters or query.nearest_datacenters
    if fold(query.service) != _SERVERS and not fails_over:
        return outline
    needed = (*_CHOICE, *_FAILOVER) if fails_over else _CHOICE
    return msgspec.structs.replace(outline, **{name: getattr(query, name) for name in needed})


def named(rows: Rows, name: str) -> PreparedQuery | None:
    """Return the whole query for a name or id, whatever the caller may read."""
    try:
        matches = find(rows, name, ALLOW_ALL)
    except InvalidError:
        return None
    return matches[0].query if matches else None


def choosing(rows: Rows, request: ServiceHealth) -> PreparedQuery | None:
    """Return the prepared query that chooses among the requested instances, if there is one."""
    query = named(rows, request.prepared) if request.prepared and not request.address else None
    return query if query is not None and fold(query.service) == fold(request.service) else None


def unselected(health: Health, authorizer: Authorizer) -> Health:
    """Mark instances that no query has chosen, for a caller who may hold the outline of a former query."""
    may_hold_outline = not authorizer.allows_prefix("query", "", "read")
    return msgspec.structs.replace(health, is_unselected=may_hold_outline and bool(health.entries or health.next))


def shown(rows: Rows, row: PreparedQueryRow) -> PreparedQueryInfo:
    details = rows.prepared_query_details.get(row.id) if rows.prepared_query_details.count else None
    as_targets = details is not None and bool(details.as_targets)
    return PreparedQueryInfo(row.id, _definition(row.definition), row.create_index, row.modify_index, as_targets)


def is_ruled(row: PreparedQueryRow) -> bool:
    """Return whether policies apply to the query. They refer to its name."""
    return bool(row.name or row.template)


def may(authorizer: Authorizer, row: PreparedQueryRow, access: Access, *, by_id: str = "") -> bool:
    """Return whether the authorizer allows access to the query. Policies don't apply to an unnamed
    query: only management tokens can list it, but anyone who knows its id may read it."""
    if is_ruled(row):
        return authorizer.allows("query", row.name, access)
    return authorizer.unrestricted or fold(by_id) == row.id
