"""The reference of limits."""

import inspect
import re
from collections.abc import Iterator

from coordd import limits
from coordd.limits.limit import Limit
from tests.reference import markdown

_INTRODUCTION = """\
Input that exceeds a limit is refused with an error, and changes nothing. Agents and servers check a
request's size first, then its token, and only then compile or render what it contains. Most limits are
fixed. [Quotas](../../SECURITY.md#quotas) divide concurrent requests and memory among callers, and
[etcd's API](etcd.md#limits) and [Raft groups](groups.md#differences-for-clients) have further limits.
*Levels* are levels of nesting.

A node has at most 10,000 services, checks and sessions together. Once it has 7,500, a token that already
has 64 sessions on that node can't create another one there, so that one program's leaked sessions don't
stop other programs. Both errors have the HTTP status 400. The node's own agent may still register
services and checks, and tokens with `operator:write` are exempt. See
[leaked sessions](locks.md#leaked-sessions)."""
_HEADING = re.compile(r"^# --- (.+?) -+$", re.MULTILINE)
_ROW = re.compile(r"^(\w+) = Limit\(", re.MULTILINE)


def sections() -> dict[str, dict[str, Limit]]:
    """Return the table's rows by their names, under the headings in its source."""
    _, *parts = _HEADING.split(inspect.getsource(limits))
    return {
        title: {name: getattr(limits, name) for name in _ROW.findall(text)}
        for title, text in zip(parts[::2], parts[1::2], strict=True)
    }


def page() -> str:
    return markdown.page("Limits", [_INTRODUCTION, *_sections()])


def _sections() -> Iterator[str]:
    for title, rows in sections().items():
        by_subject: dict[str, list[Limit]] = {}
        for row in rows.values():
            by_subject.setdefault(row.subject, []).append(row)
        yield f"## {title}"
        yield markdown.table(("Input", "Maximum", "Note"), map(_row, by_subject.values()))


def _row(rows: list[Limit]) -> tuple[str, str, str]:
    """Return one row for all limits of an input. If there are several, a note names the limit that it explains."""
    amounts = [row.amount for row in rows] + [f"{row.depth} levels" for row in rows if row.depth]
    notes = [f"{row.amount}: {row.note}" if rows[1:] else row.note for row in rows if row.note]
    settings = [f"`{row.setting}`" for row in rows if row.setting]
    notes += [f"Set by {' and '.join(settings)}."] if settings else []
    return rows[0].subject, "; ".join(amounts), " ".join(notes)
