"""Parses HCL version 1, the language of Consul's policies and definitions, into dicts and lists.

    service "web" {                    {"service": {"web": {
      port = 80                            "port": 80,
      tags = ["a", "b"]        ->          "tags": ["a", "b"],
    }                                  }}}

The grammar:

    body:   name string* "{" body "}"   a block
            name "=" value              any number of either, optionally separated by commas
    value:  string, number, true, false, null, a word, "[" values "]" or "{" body "}"

Python's HCL libraries parse version 2, which has expressions. They take seconds to load their
grammar or to parse a large policy, which would block the agent's event loop.
"""

import json
import re
import textwrap
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from coordd.settings.confusables import explain_character

_TOKEN = re.compile(
    r"""(?:\s++|\#[^\n]*+|//[^\n]*+|/\*.*?\*/|(?!))*+
    (?: "(?P<text>(?:[^"\\$]++|\\.|\$\{(?:[^{}"]++|"(?:[^"\\]++|\\.|(?!))*+"|(?!))*+\}|\$|(?!))*+)"
    |   <<(?P<trim>-?)(?P<mark>[\w.-]+)[ \t\r]*\n(?P<lines>.*?)^[ \t]*(?P=mark)(?=[ \t\r]*$)
    |   (?P<number>-?(?:0[xX][0-9a-fA-F]+|(?:\d+(?:\.\d+)?|\.\d+)(?:[eE][+-]?\d+)?))(?![\w.])
    |   (?P<word>[^\W\d][\w.-]*)
    |   (?P<sign>[={}\[\],:])
    |   (?P<end>\Z))""",
    re.DOTALL | re.MULTILINE | re.VERBOSE,
)
_ESCAPE = re.compile(r"\\(x[0-9a-fA-F]{2}|[0-3][0-7]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|.)", re.DOTALL)
_ESCAPED = {"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v", "\\": "\\", '"': '"'}
_WORDS = {"true": True, "false": False, "null": None}


def read_hcl(text: str, *, join_lists: bool = False) -> dict[str, Any]:
    """Parse HCL or JSON. Repeated blocks become a list. With `join_lists`, repeated lists in HCL are
    concatenated, as in Consul's configuration files. Raises: ValueError, with line and column."""
    if text.lstrip().startswith("{"):
        written_as_json: dict[str, Any] = read_json(text)
        return written_as_json
    try:
        return _Parser(text, join_lists).body("end")
    except RecursionError as error:
        raise ValueError("it is nested too deeply") from error


def read_json(text: str) -> Any:
    """Parse JSON, merging duplicate keys as `merge_pairs` does. Raises: ValueError,
    RecursionError."""
    try:
        return json.loads(text, object_pairs_hook=merge_pairs, parse_float=_decimal)
    except json.JSONDecodeError as error:
        raise ValueError(f"line {error.lineno}, column {error.colno}: {describe_json_error(error)}") from error


def describe_json_error(error: json.JSONDecodeError) -> str:
    char = error.doc[error.pos : error.pos + 1]
    if not char:
        return "unexpected end of input"
    if error.msg.startswith("Expecting"):
        if char in "}]":
            return f"trailing comma or missing value before {char}"
        if char in "/#":
            return "JSON does not allow comments"
        if char == "'":
            return "JSON strings need double quotes"
    is_open = error.msg.startswith("Unterminated")
    end_of_line = error.doc.find("\n", error.pos)
    if hint := explain_character(error.doc, end_of_line if is_open else error.pos):
        return hint
    return error.msg[0].lower() + error.msg[1:]


def merge_pairs(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Build a dict from pairs, merging dicts with the same key into a list. Raises: ValueError for
    any other duplicate key."""
    by_name: dict[str, list[Any]] = {}
    for name, value in pairs:
        by_name.setdefault(name, []).append(value)
    return {name: values[0] if len(values) == 1 else _objects(name, values) for name, values in by_name.items()}


def _objects(name: str, values: list[Any]) -> list[Any]:
    objects = [item for value in values for item in (value if isinstance(value, list) else [value])]
    if not all(isinstance(item, dict) for item in objects):
        raise ValueError(f"{name} is given twice")
    return objects


class _Token(NamedTuple):
    kind: str
    """One of "text" (a string), "number", "word" and "end", or the punctuation character itself."""
    value: Any
    end: int


def _tokens(text: str) -> Iterator[_Token]:
    """Yield the tokens. The last one has the kind "end", or "" if the remaining input is
    invalid."""
    end = 0
    while matched := _TOKEN.match(text, end):
        end = matched.end()
        match matched.lastgroup:
            case "lines":
                yield _Token("text", textwrap.dedent(matched["lines"]) if matched["trim"] else matched["lines"], end)
            case "text":
                yield _Token("text", _ESCAPE.sub(_unescaped, matched["text"]), end)
            case "number":
                yield _Token("number", _number(matched["number"]), end)
            case "word":
                yield _Token("word", matched["word"], end)
            case "sign":
                yield _Token(matched["sign"], None, end)
            case _:
                yield _Token("end", None, end)
                return
    yield _Token("", None, end)


def _unescaped(matched: re.Match[str]) -> str:
    """Return the character for an escape sequence. An unknown sequence is returned unchanged."""
    escape = matched[1]
    if len(escape) == 1:
        return _ESCAPED.get(escape, matched[0])
    code = int(escape, 8) if escape.isdecimal() else int(escape[1:], 16)
    return "\ufffd" if 0xD800 <= code < 0xE000 or code > 0x10FFFF else chr(code)


def _number(text: str) -> int | float:
    if "x" in text.lower():
        return int(text, 16)
    return int(text) if text.removeprefix("-").isdecimal() else _decimal(text)


def _decimal(text: str) -> int | float:
    """Return a number, as an int if it is whole: Consul accepts `8080.0` for an int too."""
    number = float(text)
    return int(number) if number.is_integer() else number


def _describe_hcl_error(rest: str) -> str:
    """Describe a syntax error. `rest` is the input from the error position on."""
    if not rest.strip():
        return "unexpected end of input"
    if rest[0] == "\n":
        return "unexpected end of line"
    word = rest.split()[0]
    if word[0] == '"':
        return f"unexpected or unterminated string {word}"
    return f"unexpected {word}{': a string needs quotes' if word[0].isalnum() else ''}"


class _Parser:
    """A recursive descent parser that looks one token ahead."""

    def __init__(self, text: str, join_lists: bool) -> None:
        self._text = text
        self._join_lists = join_lists
        self._tokens = _tokens(text)
        self._token = next(self._tokens)
        self._previous_end = 0

    def body(self, closing: str) -> dict[str, Any]:
        assigned: dict[str, Any] = {}
        repeated: dict[str, list[tuple[_Token, Any]]] = {}
        blocks: dict[str, list[Any]] = {}
        while self._token.kind != closing:
            token = self._take("word", "text")
            name = token.value
            if self._token.kind in ("=", ":"):
                self._take()
                if name in assigned:
                    repeated.setdefault(name, []).append((token, self._value()))
                else:
                    assigned[name] = self._value()
            else:
                blocks.setdefault(name, []).append(self._block())
            if self._token.kind == ",":
                self._take()
        for name, later in repeated.items():
            assigned[name] = self._merge(later[0][0], [assigned[name], *(value for _, value in later)])
        if both := sorted(assigned.keys() & blocks.keys()):
            raise ValueError(f"{both[0]} is given as a block and with =: write all as blocks")
        if closing != "end":
            self._take()
        return assigned | {name: bodies if bodies[1:] else bodies[0] for name, bodies in blocks.items()}

    def _merge(self, repetition: _Token, values: list[Any]) -> list[Any]:
        """Merge the values of a repeated name. Raises: ValueError with the line of `repetition`."""
        if self._join_lists and all(isinstance(value, list) for value in values):
            return [item for value in values for item in value]
        try:
            return _objects(repetition.value, values)
        except ValueError as error:
            line = self._text.count("\n", 0, repetition.end) + 1
            raise ValueError(f"line {line}: {error}") from None

    def _block(self) -> dict[str, Any]:
        """Read what follows the name of a block. `a "b" { … }` means `a { b = { … } }`."""
        token = self._take("word", "text", "{")
        return self.body("}") if token.kind == "{" else {token.value: self._block()}

    def _value(self) -> Any:
        token = self._take("text", "number", "word", "[", "{")
        match token.kind:
            case "[":
                return self._list()
            case "{":
                return self.body("}")
            case "word":
                return _WORDS.get(token.value, token.value)
        return token.value

    def _list(self) -> list[Any]:
        items = []
        while self._token.kind != "]":
            items.append(self._value())
            if self._token.kind != "]":
                self._take(",")
        self._take()
        return items

    def _take(self, *wanted: str) -> _Token:
        """Consume and return the next token. Raises: ValueError if its kind is not in `wanted`."""
        token = self._token
        if wanted and token.kind not in wanted:
            rest = self._text[self._previous_end :]
            at = self._previous_end + len(rest) - len(rest.lstrip(" \t\r"))
            line, column = self._text.count("\n", 0, at) + 1, at - self._text.rfind("\n", 0, at)
            raise ValueError(f"line {line}, column {column}: {_describe_hcl_error(self._text[at : at + 80])}")
        self._previous_end = token.end
        if token.kind != "end":
            self._token = next(self._tokens)
        return token
