"""The size thresholds at which the state machine switches algorithms, and lowered values for the growth test.

A shortcut for small states can hide linear work, so the growth test runs on both sides of each threshold.
"""

import ast
from pathlib import Path
from types import ModuleType

import coordd.state
from coordd.state import leader_queries, pages
from coordd.state.events import access_events, timeline, wall_clock
from coordd.state.file import row_cache, tables
from coordd.state.keys import kv, mvcc, mvcc_reads, read_ahead, retention
from coordd.state.limits import Limits
from coordd.state.services import catalog

LOWERED: dict[ModuleType, dict[str, int]] = {
    access_events: {"_DROPPED_AT_ONCE": 1},
    kv: {"_FLUSH_KEYS": 1},
    leader_queries: {"_MAX_COUNTED": 4},
    mvcc: {"MIN_BYTES": 1},
    mvcc_reads: {"_FEW_EVENTS": 0, "_MAX_EVENTS": 4, "_SEARCHED_AT_ONCE": 8, "_UNCACHED_KEYS": 0},
    pages: {"MAX_ROWS": 8, "MAX_KEYS": 8, "MAX_LOCKS": 8},
    read_ahead: {"CACHED_ROWS": 16},
    retention: {"MIN_BYTES": 1},
    row_cache: {"CACHED_ROWS": 16},
    tables: {"_FEW_ROWS": 0},
    timeline: {"_DROPPED_AT_ONCE": 1, "_KEYS_SEARCHED": 8, "_MAX_SCANNED": 8},
    wall_clock: {"_MAX_ROWS": 4, "_DROPPED_AT_ONCE": 1},
}


def lowered_limits(size: int) -> Limits:
    """Return limits that the whole population of this size exceeds, but none of its objects."""
    return Limits(
        rows_for_one_command=catalog.MAX_PARTS + 16,
        keys_deleted_at_once=2 * size,
        portion=4,
        topics=1,
        deleted_bytes=1,
        held_by_one_session=16,
        lock_holders=4,
        events=4,
        timeline=8,
    )


CROSSED = {
    "events/access_events.py:drop_old",
    "events/timeline.py:_drop_old",
    "events/wall_clock.py:note",
    "file/tables.py:access_path",
    "keys/kv.py:check_held",
    "keys/read_ahead.py:entries",
    "locks/holders.py:end",
    "locks/locks.py:_take",
    "machine/applier.py:_command",
    "services/catalog.py:node_limit_error",
}
"""Functions that compare the size of a table with a threshold which is lowered above."""
EXEMPT = {
    "access/acl.py:policies_with_id": "it compares two tables, and the population is on the slow side",
    "file/queue_table.py:remove_first": "below the threshold it only flushes first, and the rows are the same",
    "keys/deleted_ranges.py:add": "a merge reads the whole table, which it keeps below the limit",
    **dict.fromkeys(
        (
            "datacenters/datacenters.py:invite",
            "datacenters/datacenters.py:require_joinable",
            "datacenters/mirror.py:_require_room",
            "dedup.py:register",
            "groups.py:move",
            "keys/commits.py:decide",
            "keys/commits.py:pause",
            "keys/intents.py:prepare",
            "keys/quotas.py:require_restorable",
            "keys/quotas.py:set_limit",
            "keys/versions/prefixes.py:enable",
            "locks/sessions.py:create",
            "services/prepared_queries.py:put",
            "services/prepared_queries.py:_check_quota",
        ),
        "above the threshold the command is refused",
    ),
}


def functions_with_thresholds() -> set[str]:
    """Return the functions of the state that compare a table's size with anything but zero."""
    root = Path(coordd.state.__file__).parent
    return {
        f"{path.relative_to(root)}:{function.name}"
        for path in root.rglob("*.py")
        for function in ast.walk(ast.parse(path.read_text()))
        if isinstance(function, ast.FunctionDef)
        and any(_is_threshold(node) for node in ast.walk(function) if isinstance(node, ast.Compare))
    }


def _is_threshold(comparison: ast.Compare) -> bool:
    if not isinstance(comparison.ops[0], ast.Lt | ast.LtE | ast.Gt | ast.GtE) or ast.unparse(comparison).endswith(" 0"):
        return False
    nodes = list(ast.walk(comparison))
    called = [node.func for node in nodes if isinstance(node, ast.Call)]
    return any(isinstance(node, ast.Attribute) and node.attr == "count" and node not in called for node in nodes)
