"""The reference of the tables that `coordctl sql` reads."""

from coordd.inspection import HIDDEN, HIDDEN_IN
from coordd.state.schema import TABLES
from tests.reference import markdown

_INTRODUCTION = """\
[`coordctl sql`](../cluster.md#inspect-the-state) runs a `SELECT` in SQLite's dialect on a server's replicated
state. It needs permission to read the server's files, and no token."""
EXAMPLES = {
    "the largest values": "SELECT key, length(value) AS bytes FROM kv ORDER BY bytes DESC LIMIT 10",
    "keys whose value names a host": "SELECT key FROM kv WHERE CAST(value AS TEXT) LIKE '%db1%'",
    "instances with a tag": "SELECT node, name, port FROM services, json_each(tags) WHERE value = 'v2'",
    "failing checks": "SELECT node, service_id, output FROM checks WHERE status = 'critical'",
    "holders of locks": "SELECT name, token, user FROM lock_grants WHERE ended = 0",
    "who changed a key": "SELECT datetime(time / 1e9, 'unixepoch') AS utc, author FROM key_versions WHERE key = 'app/db'",
}
_CONVENTIONS = """\
- **Bold** columns identify a row. Columns in *italics* hold secrets, and are always null.
- Values of keys are blobs. Lists and maps are JSON text. An empty string is a missing value.
- Indexes are Raft indexes. Times are nanoseconds of the cluster's own clock, but Unix nanoseconds in
  `key_versions` and `version_epochs`.
- Rows have no order without `ORDER BY`.
- If a result has more than 1,000 rows, the command prints that many and exits with 1. With
  `--rows N`, it prints up to N rows and exits with 0. With `--csv`, it prints all rows by default.
- A table rounds floating-point numbers to six digits. CSV and JSON have all digits.
- CSV puts an apostrophe before a text that a spreadsheet would run as a formula, such as `=a` or
  `@a`. Use `-o json` for the exact values.
- A later version may add tables, but never changes a table's columns. Tables named `restored_…` are
  the work area of a restore.
- With `--log`, the view `log` has the Raft log: `idx`, `term`, `kind` and `text`."""
SECTIONS = {
    "Keys": {
        "kv": "key",
        "key_versions": "[version](../key-versions.md) of a key",
        "versioned_prefixes": "prefix that keeps versions",
        "key_quotas": "[storage quota](quotas.md), with its usage",
        "key_events": "recent change for watches, with the key as it was before",
    },
    "Catalog": {
        "nodes": "node",
        "services": "service instance",
        "checks": "health check, with its last result",
        "check_details": "check that has a stored definition",
        "check_times": "check, with the time of its last change of status",
        "later_fields": "node, service or check that has extension fields, such as `zone`",
        "prepared_queries": "prepared query",
        "events": "recent user event",
        "timeline": "entry of [the timeline](../cluster.md#timeline)",
        "timeline_authors": "entry of the timeline that a token caused",
    },
    "Sessions and locks": {
        "sessions": "session or etcd lease",
        "locks": "lock that is held, waited for or in its lock delay",
        "lock_grants": "present or recent holder of a lock",
        "lock_waiters": "waiter at a lock",
    },
    "Access control": {
        "tokens": "token",
        "token_details": "token, with its identities, roles and expiry",
        "policies": "policy",
        "policy_details": "policy, with its id and its text as written",
        "roles": "role",
        "auth_methods": "auth method",
        "binding_rules": "binding rule",
        "access_events": "change of access in the timeline",
    },
}
"""What one row of each table stands for."""


def page() -> str:
    examples = "\n".join(f'# {purpose}\ncoordctl sql "{query}"' for purpose, query in EXAMPLES.items())
    parts = [_INTRODUCTION, f"```sh\n{examples}\n```", _CONVENTIONS]
    for title, tables in SECTIONS.items():
        rows = [(f"`{name}`", meaning, _columns(name)) for name, meaning in tables.items()]
        parts += [f"## {title}", markdown.table(["Table", "One row for each", "Columns"], rows)]
    others = [(f"`{name}`", _columns(name)) for name in sorted(set(TABLES).difference(*SECTIONS.values()))]
    parts += ["## Internal tables", markdown.table(["Table", "Columns"], others)]
    return markdown.page("SQL tables", parts)


def _columns(table: str) -> str:
    row, facts = TABLES[table]
    cells = []
    for position, name in enumerate(row._fields):
        emphasis = "__" * (position < facts.key) + "_" * (name in HIDDEN or (table, name) in HIDDEN_IN)
        cells.append(f"{emphasis}`{name}`{emphasis}")
    return ", ".join(cells)
