"""Limits on the values and the output of templates, in Go's language and in Jinja."""

import io
from typing import Any

from coordd import limits
from coordd.limits.nesting import LimitError, check_depth

CONTAINERS = (dict, list, tuple, range)
ITEM_BYTES = 16
"""What an item of a list or map adds to the size of a value."""


def require_size(size: int) -> None:
    if size > limits.TEMPLATE_VALUE.size:
        raise LimitError(limits.TEMPLATE_VALUE.too_large)


def require_printable(value: Any) -> None:
    """Check the depth and the total size of a value. It may contain another one many times, or
    even itself. Raises: LimitError."""
    size, pending = 0, [(value, 1)]
    while pending:
        value, depth = pending.pop()
        check_depth(depth, limits.TEMPLATE_VALUE)
        items = (*value, *value.values()) if isinstance(value, dict) else value
        # Deep items count more, because they are indented.
        require_size(size := size + len(items[: limits.TEMPLATE_VALUE.size]) * max(ITEM_BYTES, 2 * depth))
        for item in () if isinstance(items, range) else items:
            if isinstance(item, str):
                size += len(item)
            elif isinstance(item, int):
                size += item.bit_length() // 4
            elif isinstance(item, CONTAINERS):
                pending.append((item, depth + 1))
    require_size(size)


class Output:
    """The text of a rendering. Raises: LimitError."""

    def __init__(self, outer: Output | None = None) -> None:
        """Start an empty output. The text so far of an enclosing output counts toward the limit."""
        self._text = io.StringIO(newline="\n")
        self._size: int = outer._size if outer else 0

    def append(self, text: str) -> None:
        self._size += len(text)
        if self._size > limits.TEMPLATE_OUTPUT.size:
            raise LimitError(limits.TEMPLATE_OUTPUT.too_large)
        self._text.write(text)

    def text(self) -> str:
        return self._text.getvalue()
