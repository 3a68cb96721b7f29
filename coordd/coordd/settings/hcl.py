"""Reads HCL, the language in which Consul's users write policies and definitions (version 1), into
dicts and lists.

    service "web" {                    {"service": {"web": {
      port = 80                            "port": 80,
      tags = ["a", "b"]        ->          "tags": ["a", "b"],
    }                                  }}}

The grammar:

    body:   name text* "{" body "}"   a block
            name "=" value            several of both, with or without commas between them
    value:  text, number, true, false, null, a word, "[" values "]" or "{" body "}"

The Python libraries for HCL read version 2, which has expressions. Their grammar takes seconds to
load, and a large policy takes seconds to parse. An agent would answer nobody meanwhile.
"""

import json
import re
import textwrap
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from coordd.settings.confusables import character_fault

_TOKEN = re.compile(
    r"""(?:\s++|\#[^\n]*+|//[^\n]*+|/\*.*?\*/)*+
    (?: "(?P<text>(?:[^"\\$]++|\\.|\$\{(?:[^{}"]++|"(?:[^"\\]++|\\.)*+")*+\}|\$)*+)"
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


def read_hcl(text: str) -> dict[str, Any]:
    """Return the content of an HCL text, which may also be JSON. Several blocks with the same name
    become a list. Raises: ValueError, which names line and column."""
    if text.lstrip().startswith("{"):
        written_as_json: dict[str, Any] = read_json(text)
        return written_as_json
    try:
        return _Reader(text).body("end")
    except RecursionError as error:
        raise ValueError("it is nested too deeply") from error


def read_json(text: str) -> Any:
    """Return the content of a JSON text, in which names may be given twice as in `collected`.
    Raises: ValueError, RecursionError."""
    try:
        return json.loads(text, object_pairs_hook=collected, parse_float=_decimal)
    except json.JSONDecodeError as error:
        raise ValueError(f"line {error.lineno}, column {error.colno}: {_json_fault(error)}") from error


def _json_fault(error: json.JSONDecodeError) -> str:
    """Describe an error to the user who has written the text."""
    sign = error.doc[error.pos : error.pos + 1]
    if not sign:
        return "the text ends too early"
    if error.msg.startswith("Expecting"):
        if sign in "}]":
            return f"there is a comma too many before {sign}, or a value is missing"
        if sign in "/#":
            return "JSON has no comments"
        if sign == "'":
            return 'texts stand in double quotes: "'
    is_open = error.msg.startswith("Unterminated")
    end_of_line = error.doc.find("\n", error.pos)
    if fault := character_fault(error.doc, end_of_line if is_open else error.pos):
        return fault
    return error.msg[0].lower() + error.msg[1:]


def collected(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Make a dict of names and values. Dicts with the same name become a list. Raises: ValueError
    if any other value is given twice."""
    found: dict[str, list[Any]] = {}
    for name, value in pairs:
        found.setdefault(name, []).append(value)
    return {name: values[0] if len(values) == 1 else _objects(name, values) for name, values in found.items()}


def _objects(name: str, values: list[Any]) -> list[Any]:
    found = [one for value in values for one in (value if isinstance(value, list) else [value])]
    if not all(isinstance(one, dict) for one in found):
        raise ValueError(f"{name} is given twice")
    return found


class _Token(NamedTuple):
    kind: str
    """ "text", "number", "word", "end", or the sign itself."""
    value: Any
    end: int


def _tokens(text: str) -> Iterator[_Token]:
    """Yield the tokens of a text. The last one has the kind "end", or "" if the rest can't be read."""
    end = 0
    while found := _TOKEN.match(text, end):
        end = found.end()
        match found.lastgroup:
            case "lines":
                yield _Token("text", textwrap.dedent(found["lines"]) if found["trim"] else found["lines"], end)
            case "text":
                yield _Token("text", _ESCAPE.sub(_unescaped, found["text"]), end)
            case "number":
                yield _Token("number", _number(found["number"]), end)
            case "word":
                yield _Token("word", found["word"], end)
            case "sign":
                yield _Token(found["sign"], None, end)
            case _:
                yield _Token("end", None, end)
                return
    yield _Token("", None, end)


def _unescaped(found: re.Match[str]) -> str:
    """Return the character for an escape. Anything that is no escape stays as it is."""
    escape = found[1]
    if len(escape) == 1:
        return _ESCAPED.get(escape, found[0])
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


def _hcl_fault(rest: str) -> str:
    """Describe an error. `rest` begins with what can't be read."""
    if not rest.strip():
        return "the text ends too early"
    if rest[0] == "\n":
        return "something is missing at the end of this line"
    word = rest.split()[0]
    if word[0] == '"':
        return f"{word} can't stand here, or its quotes are not closed"
    return f"{word} can't stand here{': a text needs quotes' if word[0].isalnum() else ''}"


class _Reader:
    """A recursive descent parser that looks one token ahead."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._tokens = _tokens(text)
        self._token = next(self._tokens)
        self._behind = 0
        """Where the token before the present one ends."""

    def body(self, closing: str) -> dict[str, Any]:
        values: list[tuple[str, Any]] = []
        blocks: dict[str, list[Any]] = {}
        while self._token.kind != closing:
            name = self._take("word", "text").value
            if self._token.kind in ("=", ":"):
                self._take()
                values.append((name, self._value()))
            else:
                blocks.setdefault(name, []).append(self._block())
            if self._token.kind == ",":
                self._take()
        given = collected(values)
        if both := sorted(given.keys() & blocks.keys()):
            raise ValueError(f"{both[0]} is given as a block and with =: write all as blocks")
        if closing != "end":
            self._take()
        return given | {name: several if several[1:] else several[0] for name, several in blocks.items()}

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
        found = []
        while self._token.kind != "]":
            found.append(self._value())
            if self._token.kind != "]":
                self._take(",")
        self._take()
        return found

    def _take(self, *wanted: str) -> _Token:
        """Return the next token. Raises: ValueError if it is not of a wanted kind."""
        token = self._token
        if wanted and token.kind not in wanted:
            rest = self._text[self._behind :]
            at = self._behind + len(rest) - len(rest.lstrip(" \t\r"))
            line, column = self._text.count("\n", 0, at) + 1, at - self._text.rfind("\n", 0, at)
            raise ValueError(f"line {line}, column {column}: {_hcl_fault(self._text[at : at + 80])}")
        self._behind = token.end
        if token.kind != "end":
            self._token = next(self._tokens)
        return token
