"""Format a plan's changes for review. No I/O."""

import difflib
import json
import re
from collections import Counter
from collections.abc import Iterator
from itertools import islice

from coordd_cli.documents import Document, text_or_base64
from coordd_cli.render import visible
from coordd_cli.sync.plan import Change, Plan

_SIGNS = {"create": "+", "update": "~", "delete": "-"}
_MAX_INLINE = 60
_MAX_DIFF_LINES = 2000
"""Longer values are shown by their size, because difflib takes at least quadratic time."""
_LINE = re.compile(r"[^\n]*\n|[^\n]+")


def change_document(change: Change) -> Document:
    old = None if change.old is None else change.old.value
    return {
        "key": change.key,
        "action": change.action,
        **text_or_base64("old", old),
        **text_or_base64("new", change.new),
    }


def change_lines(change: Change) -> Iterator[str]:
    """Yield printable lines: short values inline, other text as a unified diff, the rest by size."""
    yield from _value_lines(change)
    if change.old is not None and change.new is not None and change.flags not in (None, change.old.flags):
        yield f"    flags: {change.old.flags} -> {change.flags}"


def _value_lines(change: Change) -> Iterator[str]:
    old = None if change.old is None else change.old.value
    values = [value for value in (old, change.new) if value is not None]
    heading = f"{_SIGNS[change.action]} {visible(change.key)}"
    if not all(map(_is_diffable, values)):
        yield f"{heading}: {' -> '.join(f'({len(value)} bytes)' for value in values)}"
    elif all(len(value) <= _MAX_INLINE and b"\n" not in value[:-1] for value in values):
        yield f"{heading}: {' -> '.join(visible(json.dumps(value.decode(), ensure_ascii=False)) for value in values)}"
    else:
        yield f"{heading}:"
        before, after = (_LINE.findall((value or b"").decode()) for value in (old, change.new))
        newline_differs = len({value.endswith(b"\n") for value in values}) > 1
        for line in islice(difflib.unified_diff(before, after), 2, None):  # without the file names
            yield "    " + visible(line.removesuffix("\n"))
            if newline_differs and not line.endswith("\n"):
                yield "    \\ No newline at end of value"


def _is_diffable(value: bytes) -> bool:
    try:
        return "\0" not in value.decode() and value.count(b"\n") <= _MAX_DIFF_LINES
    except UnicodeDecodeError:
        return False


def summary(plan: Plan, *, applied: bool) -> str:
    counts = Counter[str](change.action for change in plan.changes)
    parts = [f"{counts[action]} {action}d" if applied else f"{counts[action]} to {action}" for action in _SIGNS]
    return f"{', '.join(parts) if plan.changes else 'no changes'}, {plan.unchanged} unchanged"
