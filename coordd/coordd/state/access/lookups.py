"""Reverse indexes for access control, such as the tokens that link to a policy.

Links are JSON lists in a column, which SQLite can't index. So the connection that applies the log
has a temporary table in memory, which is filled when the file is opened and maintained by triggers.
It follows every rollback, and is not part of the file or its digest.

    owners(rows, TOKENS_BY_POLICY, "web")    # the accessors of the tokens with the policy "web"
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple
from uuid import UUID, uuid5

import msgspec

from coordd.messages.acl import NodeIdentity
from coordd.messages.entry import UNREADABLE
from coordd.state.rows import Rows, to_json
from coordd.state.topics import fold

_POLICY_IDS = UUID("7f1c8c0e-5a0e-4f0e-9d0a-0c6f5a4b1d11")
_strings = msgspec.json.Decoder(tuple[str, ...]).decode
_nodes = msgspec.json.Decoder(tuple[NodeIdentity, ...]).decode


def derived_policy_id(name: str) -> str:
    """Return the id of a policy from feature level 1, which is computed from its name."""
    return str(uuid5(_POLICY_IDS, name))


class Lookup(NamedTuple):
    """Finds the `key` of the rows of `table` by the terms in their `column`."""

    table: str
    key: str
    column: str
    terms: Callable[[str], Iterable[str]]


TOKENS_BY_POLICY = Lookup("tokens", "accessor", "policies", _strings)
TOKENS_BY_ROLE = Lookup("token_details", "accessor", "roles", _strings)
TOKENS_BY_NODE = Lookup("token_details", "accessor", "nodes", lambda text: [fold(each.node) for each in _nodes(text)])
ROLES_BY_POLICY = Lookup("roles", "id", "policies", _strings)
POLICIES_BY_DERIVED_ID = Lookup("policies", "name", "name", lambda name: [derived_policy_id(name)])
_LOOKUPS = (TOKENS_BY_POLICY, TOKENS_BY_ROLE, TOKENS_BY_NODE, ROLES_BY_POLICY, POLICIES_BY_DERIVED_ID)


def create(rows: Rows) -> None:
    """Build the indexes. No other connection may write to the file afterwards."""
    connection = rows.connection
    connection.create_function("acl_terms", 2, _encoded_terms, deterministic=True)
    connection.execute(
        "CREATE TEMP TABLE acl_lookups (lookup, term, owner, PRIMARY KEY (lookup, term, owner)) WITHOUT ROWID"
    )
    for number, (table, key, column, _) in enumerate(_LOOKUPS):
        connection.execute(
            f"INSERT INTO acl_lookups SELECT {number}, value, {table}.{key}"  # noqa: S608  no input
            f" FROM {table}, json_each(acl_terms({number}, {table}.{column}))"
        )
        add = (
            f"INSERT INTO acl_lookups SELECT {number}, value, NEW.{key}"  # noqa: S608
            f" FROM json_each(acl_terms({number}, NEW.{column}));"
        )
        remove = (
            f"DELETE FROM acl_lookups WHERE lookup = {number} AND owner = OLD.{key}"  # noqa: S608
            f" AND term IN (SELECT value FROM json_each(acl_terms({number}, OLD.{column})));"
        )
        for event, body in (("INSERT", add), ("UPDATE", remove + add), ("DELETE", remove)):
            connection.execute(
                f"CREATE TEMP TRIGGER acl_{event}_{number} AFTER {event} ON main.{table} BEGIN {body} END"
            )
    rows.has_acl_lookups = True


def owners(rows: Rows, lookup: Lookup, term: str, limit: int = -1) -> list[str]:
    """Return the keys of the rows that have this term, in order. A connection without the indexes
    scans the table."""
    if not rows.has_acl_lookups:
        stored = rows.look(f"SELECT {lookup.key}, {lookup.column} FROM {lookup.table} ORDER BY 1", ())  # noqa: S608
        return [key for key, column in stored if term in _terms(lookup, column)][: limit if limit >= 0 else None]
    sql = "SELECT owner FROM acl_lookups WHERE lookup = ? AND term = ? ORDER BY owner LIMIT ?"
    return [owner for (owner,) in rows.look(sql, (_LOOKUPS.index(lookup), term.encode().hex(), limit))]


def _terms(lookup: Lookup, column: str) -> set[str]:
    try:
        return set(lookup.terms(column))
    except UNREADABLE:  # earlier versions restored archives without validating them
        return set()


def _encoded_terms(number: int, column: str) -> str:
    """Return a JSON list of hexadecimal terms, because `json_each` truncates a string at a NUL."""
    return to_json([term.encode().hex() for term in _terms(_LOOKUPS[number], column)])
