"""Reports which tokens a command affects, so that caches and watches of other tokens are left alone.

The reports are topics in `rows.changes` that are not stored (`topics.py`), so they need no feature
level. Too many affected tokens are reported as `ALL_TOKENS`.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, islice

from coordd.access.builtin import ANONYMOUS
from coordd.access.token_changes import RecentChanges
from coordd.state.access.lookups import ROLES_BY_POLICY, TOKENS_BY_POLICY, TOKENS_BY_ROLE, owners
from coordd.state.access.schema import TokenRow
from coordd.state.file.indexes import LENT_TOKEN
from coordd.state.limits import MAX_TIME
from coordd.state.rows import Rows
from coordd.state.topics import ACCESSOR, ALL_TOKENS, PERMISSIONS, TOKEN, Topic

_MAX_TOKENS = 256
_LENT: Topic = ("prepared-queries",)
"""A prepared query may run with a token other than its caller's."""


def all_tokens(rows: Rows) -> None:
    rows.changes.update((ALL_TOKENS, PERMISSIONS))


def token(rows: Rows, old: TokenRow | None, new: TokenRow | None) -> None:
    """Report that a token is created, changed or deleted."""
    if new is not None:
        rows.changes.add((TOKEN, new.secret_sha256))
        if new.accessor == ANONYMOUS:  # requests use it even before it is stored
            old = old or new
        if old is None and _is_lent(rows, new.accessor):
            rows.changes.add(_LENT)
    if old is not None:
        rows.changes.update(_topics(rows, old))


def policy(rows: Rows, name: str) -> None:
    """Report the tokens that link to a policy, directly or through a role."""
    roles = owners(rows, ROLES_BY_POLICY, name, _MAX_TOKENS + 1)
    if len(roles) > _MAX_TOKENS:
        all_tokens(rows)
        return
    indirect = (owners(rows, TOKENS_BY_ROLE, role_id, _MAX_TOKENS + 1) for role_id in roles)
    direct = owners(rows, TOKENS_BY_POLICY, name, _MAX_TOKENS + 1)
    rows.changes.update(_topics_of_all(rows, chain(direct, chain.from_iterable(indirect))))


def role(rows: Rows, role_id: str) -> None:
    """Report the tokens that link to a role."""
    rows.changes.update(_topics_of_all(rows, owners(rows, TOKENS_BY_ROLE, role_id, _MAX_TOKENS + 1)))


def record(rows: Rows) -> None:
    """Add the tokens that the applied batch has affected to the list for agents."""
    if ALL_TOKENS in rows.changes:
        rows.token_changes = RecentChanges(rows.index)
    elif PERMISSIONS in rows.changes:
        rows.token_changes.record(rows.index, (topic[1] for topic in rows.changes if topic[0] == ACCESSOR))


def expiring(rows: Rows, after: int, until: int) -> set[Topic]:
    """Return the topics of the tokens whose expiry is in this period, given in Unix nanoseconds.
    Agents are notified later, when the leader deletes the tokens."""
    # The partial index requires the last term. SQLite begins its scan at the first lower bound.
    tail = "WHERE expires > ? AND expires <= ? AND expires > 0 LIMIT ?"
    values = min(after, MAX_TIME), min(until, MAX_TIME), _MAX_TOKENS + 1
    return _topics_of_all(rows, map(str, rows.token_details.column("accessor", tail, values))) - {PERMISSIONS}


def _topics_of_all(rows: Rows, accessors: Iterable[str]) -> set[Topic]:
    affected = list(islice(accessors, _MAX_TOKENS + 1))
    if len(affected) > _MAX_TOKENS:
        return {ALL_TOKENS, PERMISSIONS}
    return {topic for row in filter(None, map(rows.tokens.get, affected)) for topic in _topics(rows, row)}


def _topics(rows: Rows, row: TokenRow) -> Iterator[Topic]:
    yield from ((TOKEN, "" if row.accessor == ANONYMOUS else row.secret_sha256), (ACCESSOR, row.accessor), PERMISSIONS)
    if _is_lent(rows, row.accessor):
        yield _LENT


def _is_lent(rows: Rows, accessor: str) -> bool:
    return rows.prepared_queries.scalar("count(*)", f"WHERE {LENT_TOKEN} = ?", (accessor,)) > 0
