"""Format a plan's changes for review. No I/O."""

import json
import re
from collections import Counter
from collections.abc import Iterator

from coordd_cli.core.documents import Document, text_or_base64
from coordd_cli.core.render import visible
from coordd_cli.keys.sync.matching import BoundedMatcher
from coordd_cli.keys.sync.plan import SyncChange, SyncPlan

_SIGNS = {"create": "+", "update": "~", "delete": "-"}
_MAX_INLINE = 60
_MAX_CHANGED_LINES = 2000
"""A change that adds or removes more lines is shown by its size."""
_MAX_STEPS = 1_000_000
_STEPS_PER_CHARACTER = 2
_MAX_UNCHANGED_CHARACTERS = 200
_CONTEXT_CHARACTERS = 30
_WORD = re.compile(r"\w+|\W")
_LINE = re.compile(r"[^\n]*\n|[^\n]+")


def change_document(change: SyncChange) -> Document:
    old = None if change.old is None else change.old.value
    return {
        "key": change.key,
        "action": change.action,
        **text_or_base64("old", old),
        **text_or_base64("new", change.new),
    }


def change_lines(change: SyncChange) -> Iterator[str]:
    """Yield printable lines: short values inline, other text as a unified diff, the rest by size."""
    yield from _value_lines(change)
    if change.old is not None and change.new is not None and change.flags not in (None, change.old.flags):
        yield f"    flags: {change.old.flags} -> {change.flags}"


def _value_lines(change: SyncChange) -> Iterator[str]:
    old = None if change.old is None else change.old.value
    values = [value for value in (old, change.new) if value is not None]
    heading = f"{_SIGNS[change.action]} {visible(change.key)}"
    sizes = f"{heading}: {' -> '.join(f'({len(value)} bytes)' for value in values)}"
    if not all(map(_is_text, values)):
        yield sizes
    elif all(len(value) <= _MAX_INLINE and b"\n" not in value[:-1] for value in values):
        yield f"{heading}: {' -> '.join(visible(json.dumps(value.decode(), ensure_ascii=False)) for value in values)}"
    else:
        before, after = (_LINE.findall((value or b"").decode()) for value in (old, change.new))
        lines = list(_unified_diff(before, after))
        signs = Counter(line[0] for line in lines)
        if max(signs["-"], signs["+"]) > _MAX_CHANGED_LINES:
            yield sizes
            return
        yield f"{heading}:"
        newline_differs = len({value.endswith(b"\n") for value in values}) > 1
        for line in lines:
            yield "    " + visible(line.removesuffix("\n"))
            if newline_differs and not line.endswith("\n"):
                yield "    \\ No newline at end of value"


def _unified_diff(old: list[str], new: list[str]) -> Iterator[str]:
    for hunk in BoundedMatcher(old, new, _MAX_STEPS).get_grouped_opcodes():
        (_, old_start, _, new_start, _), (_, _, old_end, _, new_end) = hunk[0], hunk[-1]
        yield f"@@ -{_line_range(old_start, old_end)} +{_line_range(new_start, new_end)} @@\n"
        for tag, old_start, old_end, new_start, new_end in hunk:
            removed, added = old[old_start:old_end], new[new_start:new_end]
            if tag == "equal":
                yield from (f" {_shortened(line)}" for line in removed)
                continue
            if len(removed) == len(added):
                pairs = list(map(_shortened_pair, removed, added, strict=True))
                removed, added = [line for line, _ in pairs], [line for _, line in pairs]
            yield from (f"-{line}" for line in removed)
            yield from (f"+{line}" for line in added)


def _line_range(start: int, end: int) -> str:
    return str(end) if end - start == 1 else f"{min(start + 1, end)},{end - start}"


def _shortened_pair(old: str, new: str) -> tuple[str, str]:
    """Shorten the long unchanged parts in both versions of a line."""
    if len(old) <= _MAX_UNCHANGED_CHARACTERS:
        return old, new
    old_words, new_words = _WORD.findall(old), _WORD.findall(new)
    matcher = BoundedMatcher(old_words, new_words, _STEPS_PER_CHARACTER * len(old))
    removed = added = ""
    for tag, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        before, after = "".join(old_words[old_start:old_end]), "".join(new_words[new_start:new_end])
        if tag == "equal":
            before = after = _shortened(before)
        removed += before
        added += after
    return removed, added


def _shortened(unchanged: str) -> str:
    if len(unchanged) <= _MAX_UNCHANGED_CHARACTERS:
        return unchanged
    return f"{unchanged[:_CONTEXT_CHARACTERS]} … {unchanged[-_CONTEXT_CHARACTERS:]}"


def _is_text(value: bytes) -> bool:
    try:
        return "\0" not in value.decode()
    except UnicodeDecodeError:
        return False


def summary(plan: SyncPlan, *, applied: bool) -> str:
    counts = Counter[str](change.action for change in plan.changes)
    parts = [f"{counts[action]} {action}d" if applied else f"{counts[action]} to {action}" for action in _SIGNS]
    return f"{', '.join(parts) if plan.changes else 'no changes'}, {plan.unchanged} unchanged"
