"""Records changes of access for the timeline (`timeline.py`), from feature level 18 on.

The rows have a table and a topic of their own. So flapping checks can't push them out, and they
affect no page or index of a token without `acl:read`. They name an object and its author, and hold
no rules or secrets.

A command adds its rows after its last possible refusal. It records a deletion first, because a
token may delete itself.
"""

from coordd.messages import levels
from coordd.state.events import authors
from coordd.state.rows import Rows
from coordd.state.schema import AccessEventRow

TOPIC = "access-events"
_DROPPED_AT_ONCE = 256


def note(rows: Rows, kind: str, name: str, what: str, text: str = "") -> None:
    if rows.feature_level < levels.AUTHORS:
        return
    rows.happened += 1
    position, author = (rows.index, rows.happened, rows.now), authors.of_command(rows)
    rows.access_events.add(AccessEventRow(*position, kind, "", "", name, what, text, rows.author, author))
    drop_old(rows)


def note_write(rows: Rows, kind: str, name: str, old: object, new: object, text: str = "") -> None:
    """Add a row for an object that was written, unless its content is the same. `old` is None for a
    new object. The contents must not include the modify index."""
    if old != new:
        note(rows, kind, name, "created" if old is None else "changed", text)


def renamed(old: str, new: str) -> str:
    """Return the text of a row whose object had the name `old`, or "" for a new object."""
    return f"was {old}" if old not in ("", new) else ""


def drop_old(rows: Rows) -> None:
    if rows.access_events.count >= rows.limits.timeline + _DROPPED_AT_ONCE:
        rows.access_events.remove_first(lambda _: True, rows.access_events.count - rows.limits.timeline)
    rows.touch(TOPIC)
