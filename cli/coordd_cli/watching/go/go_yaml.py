"""Serialize plain data as YAML, like consul-template's `toYAML`. Pure functions.

A string is quoted only if necessary. It gets double quotes if it could be read as a number, boolean
or null, or has unprintable characters, and single quotes otherwise. A multi-line string becomes a
block scalar.
"""

import base64
import re
from collections.abc import Iterator, Mapping
from typing import Any

from coordd_cli.watching.go.go_values import shown, sorted_by_key, to_bytes, translated

_OF_ANOTHER_KIND = re.compile(
    r"""~|null|Null|NULL|[yYnN]|yes|Yes|YES|no|No|NO|true|True|TRUE|false|False|FALSE|on|On|ON|off|Off|OFF
    |\.(nan|NaN|NAN)|[-+]?\.(inf|Inf|INF)
    |[-+]?(0x[0-9a-fA-F_]+|0b[01_]+|0o[0-7_]+|[0-9][0-9_]*+\.?[0-9_]*([eE][-+]?[0-9]+)?|\.[0-9_]+([eE][-+]?[0-9]+)?)
    |[-+]?[0-9][0-9_]*(:[0-5]?[0-9])+(\.[0-9_]*)?
    |[0-9]{4}-[0-9]{1,2}-[0-9]{1,2}([Tt\ ][0-9:.]+(Z|[-+][0-9:]+)?)?|""",
    re.VERBOSE,
)
_PLAIN = re.compile(
    r"(?!---|\.\.\.)(?![-?:]( |$))[^\s#,\[\]{}&*!|>'\"%@`]((?<! )#(?!$)|(?<! )#$|:(?! |$)|[^#:])*(?<! )"
)
_ODD = re.compile("[^ -~\x85\xa0-\ud7ff\ue000-\ufefe\uff00-\ufffd\U00010000-\U0010ffff]")
_LINES = re.compile("[\x85\u2028\u2029]")
_ESCAPES = {
    **{
        "\0": r"\0",
        "\a": r"\a",
        "\b": r"\b",
        "\t": r"\t",
        "\n": r"\n",
        "\v": r"\v",
        "\f": r"\f",
        "\r": r"\r",
        "\x1b": r"\e",
    },
    **{'"': r"\"", "\\": r"\\", "\u2028": r"\L", "\u2029": r"\P"},
}


_WIDTH = 80


def to_yaml(value: Any) -> str:
    return "\n".join(_lines(value, ""))


def _lines(value: Any, indent: str) -> Iterator[str]:
    """Yield the lines of a value. The first one has no indent, because it follows a key or a dash."""
    if isinstance(value, Mapping) and value:
        items = value.items() if type(value) is not dict else sorted_by_key(value.items())
        for number, (key, inner) in enumerate(items):
            start = f"{indent if number else ''}{_quoted(shown(key))}:"
            if inner and isinstance(inner, Mapping | list | tuple | range):
                below = indent if not isinstance(inner, Mapping) else indent + "  "
                first, *others = _lines(inner, below)
                yield start
                yield below + first
            else:
                first, *others = _folded(
                    _lines(inner, indent + "  "), inner, indent + "  ", len(indent) * (not number) + len(start)
                )
                yield f"{start} {first}"
            yield from others
    elif isinstance(value, list | tuple | range) and value:
        for number, inner in enumerate(value):
            first, *others = _folded(_lines(inner, indent + "  "), inner, indent + "  ", len(indent) + 1)
            yield f"{indent if number else ''}- {first}"
            yield from others
    elif isinstance(value, str):
        yield from _text(value, indent)
    elif value is None:
        yield "null"
    else:
        yield "{}" if isinstance(value, Mapping) else shown(value)


def _folded(lines: Iterator[str], value: Any, indent: str, column: int) -> Iterator[str]:
    """Wrap a long string after the words that reach column 80, starting at `column`."""
    first = next(lines)
    if not isinstance(value, str) or first[0] == "|":
        yield first
        yield from lines
        return
    line, before, column = "", "", column + 1
    inside = range(2, len(first) - 2) if first[0] in "'\"" else range(1, len(first))
    for at, sign in enumerate(first):
        following = first[at + 1 : at + 2]
        if sign == " " != before and column > _WIDTH and at in inside and (following != " " or first[0] == '"'):
            yield line
            line = indent + "\\" * (following == " ")
            column = len(line)
        else:
            line += sign
            column += 1
        before = sign
    yield line


def _text(text: str, indent: str) -> Iterator[str]:
    whole = text.rstrip("\n")
    if "\n" not in text or not whole or _ODD.search(whole.replace("\n", "")) or re.search(r" (\n|$)|^[ \n]", text):
        yield _quoted(text)
        return
    ends = len(text) - len(whole)
    yield "|" + ("-" if not ends else "+" if ends > 1 else "")
    for line in whole.split("\n") + [""] * (ends - 1):
        yield line and f"{indent or '  '}{line}"


def _quoted(text: str) -> str:
    if any(0xD800 <= ord(sign) < 0xE000 for sign in text):
        return f"!!binary {base64.b64encode(to_bytes(text)).decode()}"
    is_odd = _ODD.search(text) is not None
    if not is_odd and not _OF_ANOTHER_KIND.fullmatch(text):
        return text if _PLAIN.fullmatch(text) and not _LINES.search(text) else "'" + text.replace("'", "''") + "'"
    return f'"{translated(text, _escaped)}"'


def _escaped(sign: str) -> str:
    if sign in _ESCAPES:
        return _ESCAPES[sign]
    code = ord(sign)
    return sign if not _ODD.search(sign) else f"\\x{code:02X}" if code < 256 else f"\\u{code:04X}"
