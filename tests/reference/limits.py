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
[etcd's API](etcd.md#limits) and [Raft groups](groups.md#differences-for-clients) have further limits."""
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
        columns = {
            "Input": [row.subject for row in rows.values()],
            "Maximum": [row.amount for row in rows.values()],
            "Nesting": [f"{row.depth} levels" if row.depth else "" for row in rows.values()],
            "Setting": [row.setting and f"`{row.setting}`" for row in rows.values()],
            "Note": [row.note for row in rows.values()],
        }
        filled = {name: cells for name, cells in columns.items() if any(cells)}
        yield f"## {title}"
        yield markdown.table(list(filled), zip(*filled.values(), strict=True))
