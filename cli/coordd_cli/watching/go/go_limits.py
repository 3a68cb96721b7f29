"""Bounds the values that the functions of a Go template build.

Most functions return at most a few times the size of their arguments, so `Calls.call` checks the
arguments and the result. The others have an entry in `_RESULT_SIZES`, which predicts the size
before the function runs. Functions that write a nested value call `require_printable`.
"""

import os
import re
from collections.abc import Callable, Mapping
from typing import Any

from coordd import limits
from coordd.limits.limit import MIB
from coordd.limits.nesting import LimitError, check_number
from coordd.processes.resource_usage import memory_bytes
from coordd_cli.watching.go.sprig_functions import pattern
from coordd_cli.watching.template_limits import CONTAINERS, ITEM_BYTES, require_printable, require_size

_SCALARS = frozenset((str, int, float, bool))
_MAP_BYTES = 256
_BYTES_BETWEEN_CHECKS = 4 * MIB
_MIN_RESULT_BYTES = MIB // 16
"""A short list may hold large values that are new."""


class Calls:
    """Calls the functions of one rendering. Raises: LimitError."""

    def __init__(self) -> None:
        self._unchecked = 0
        self._resident = _resident_bytes()

    def call(self, name: str, function: Callable[..., Any], arguments: list[Any]) -> Any:
        size = 0
        for argument in arguments:
            size += len(argument) if type(argument) is str else _size(argument)
        require_size(size)
        if predict := _RESULT_SIZES.get(name):
            require_size(_predicted(predict, arguments))
        result = function(*arguments)
        if isinstance(result, int):
            check_number(result)
        elif not isinstance(result, range):  # a loop may leave a long range with `break`
            require_size(result_size := len(result) if type(result) is str else _size(result))
            self._unchecked += size + result_size + _MIN_RESULT_BYTES
            if self._unchecked > _BYTES_BETWEEN_CHECKS:
                self._check_memory()
        return result

    def _check_memory(self) -> None:
        """Measure the process. Sizes don't add up, because most values are freed soon."""
        self._unchecked = 0
        if _resident_bytes() - self._resident > limits.TEMPLATE_MEMORY.size:
            raise LimitError(limits.TEMPLATE_MEMORY.too_large)


def _resident_bytes() -> int:
    try:
        return memory_bytes()[1]
    except OSError:  # a chroot without /proc
        return 0


def _size(value: Any) -> int:
    """Return the size of a value, without the values in it."""
    if isinstance(value, str):
        return len(value)
    if not isinstance(value, CONTAINERS):
        return 0
    if isinstance(value, range):
        value = value[: limits.TEMPLATE_VALUE.size]  # `len` fails beyond 63 bits
    return ITEM_BYTES * len(value)


def _predicted(predict: Callable[..., int], arguments: list[Any]) -> int:
    try:
        return int(predict(*arguments))
    except TypeError, AttributeError:  # the function itself reports wrong arguments
        return 0


def _repeated(first: Any, second: Any) -> int:
    """Python multiplies in either order, and lists too."""
    return max(
        _size(first) * second if isinstance(second, int) else 0, _size(second) * first if isinstance(first, int) else 0
    )


def _indented(by: Any, text: Any) -> int:
    """Predict the size for any type of text, because the function builds the spaces before it fails."""
    lines = text.count("\n") + 1 if isinstance(text, str) else 1
    return _size(text) + by * lines if isinstance(by, int) else 0


def _replaced(old: str, new: str, text: str) -> int:
    return len(text) + text.count(old) * (len(new) - len(old))


def _regex_replaced(regex: str, new: str, text: str) -> int:
    """Predict the size if each `$` inserts the whole match. Return 0 if even the worst case fits."""
    inserted = (1 + new.count("$")) * len(text)
    if inserted + len(new) * (len(text) + 1) <= limits.TEMPLATE_VALUE.size:
        return 0
    matches = pattern(regex).find_all(text)
    return len(text) + len(new) * len(matches) + new.count("$") * sum(map(len, matches))


def _joined(between: str, values: Any) -> int:
    require_printable(values if isinstance(values, CONTAINERS) else ())
    return len(between) * len(values)


def _split(between: str, *others: Any) -> int:
    return ITEM_BYTES * int(others[-1].count(between)) if others else 0


def _parsed(text: str) -> int:
    return ITEM_BYTES * sum(map(text.count, ",[{"))


def _expanded(text: str) -> int:
    return sum(len(os.environ.get(match[1], "")) for match in re.finditer(r"\$\{?(\w+)", text))


def _exploded(values: Mapping[str, Any]) -> int:
    return _MAP_BYTES * sum(key.count("/") for key in values)


def _nested(*values: Any) -> int:
    """Lists that share their items are small, but take exponential time to compare or write."""
    if not _SCALARS.issuperset(map(type, values)):
        require_printable(values)
    return 0


_RESULT_SIZES: Mapping[str, Callable[..., int]] = {
    "sprig_repeat": _repeated,
    "sprig_expandenv": _expanded,
    "sprig_dict": lambda *pairs: _nested(*pairs[::2]),
    "explodeMap": _exploded,
    **dict.fromkeys(("indent", "sprig_indent", "sprig_nindent"), _indented),
    **dict.fromkeys(("replaceAll", "sprig_replace"), _replaced),
    "regexReplaceAll": _regex_replaced,
    **{
        f"sprig_{name}{suffix}": lambda regex, text, new: _regex_replaced(regex, new, text)
        for name in ("regexReplaceAll", "mustRegexReplaceAll")
        for suffix in ("", "Literal")
    },
    **dict.fromkeys(("join", "sprig_join"), _joined),
    **dict.fromkeys(("split", "splitToMap", "sprig_split", "sprig_splitn", "sprig_splitList"), _split),
    **dict.fromkeys(("parseJSON", "sprig_fromJson", "sprig_mustFromJson"), _parsed),
    **dict.fromkeys(("print", "println", "html", "js", "urlquery", "toYAML", "toTOML"), _nested),
    **dict.fromkeys(("sprig_cat", "sprig_quote", "sprig_squote", "sprig_toStrings", "sprig_sortAlpha"), _nested),
    **dict.fromkeys(("lt", "le", "gt", "ge", "sprig_deepEqual", "sprig_uniq", "sprig_mustUniq"), _nested),
}
