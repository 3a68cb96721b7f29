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
grammar or to parse a large policy. This parser takes linear time for any input.
"""

import json
import re
import textwrap
from collections.abc import Callable, Container, Iterable
from typing import Any, NamedTuple

from coordd import limits
from coordd.limits.limit import Limit
from coordd.settings.confusables import explain_character

_TOKEN = re.compile(
    r"""(?:\s++|\#[^\n]*+|//[^\n]*+|/\*.*?\*/)*+
    (?: "(?P<text>(?:[^"\\$]++|\\.|\$(?!\{))*+)(?:"|(?=\$\{))
    |   <<(?P<trim>-?)(?P<mark>[\w.-]+)[ \t\r]*\n(?P<lines>.*?)^[ \t]*(?P=mark)(?=[ \t\r]*$)
    |   (?P<number>-?(?:0[xX][0-9a-fA-F]++|(?:\d++(?:\.\d++)?|\.\d++)(?:[eE][+-]?\d++)?))(?![\w.])
    |   (?P<word>[^\W\d][\w.-]*)
    |   (?P<sign>[={}\[\],:])
    |   (?P<end>\Z))""",
    re.DOTALL | re.MULTILINE | re.VERBOSE,
)
_REST_OF_STRING = re.compile(r'(?:[^"\\$]++|\\.|\$(?!\{))*+', re.DOTALL)
_INTERPOLATION = re.compile(r'\$\{(?:[^{}"]++|"(?:[^"\\]++|\\.)*+"?)*+', re.DOTALL)
"""Matches `${…` up to its closing brace. Quotes in it don't end the string around it."""
_SIMPLE_BLOCK = re.compile(r'\s*+([a-z_]++)\s*+"([^"\\$]*+)"\s*+\{\s*+([a-z_]++)\s*+=\s*+"([^"\\$]*+)"\s*+\}(?:\s*+,)?')
"""The usual shape of a rule, which is read in one step: `key "a" { policy = "read" }`."""
_ESCAPE = re.compile(r"\\(x[0-9a-fA-F]{2}|[0-3][0-7]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|.)", re.DOTALL)
_ESCAPED = {"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v", "\\": "\\", '"': '"'}
_WORDS = {"true": True, "false": False, "null": None}


class Repeated(list[str]):
    """The strings that were assigned to one name, in their order."""


def read_hcl(
    text: str,
    *,
    join_lists: bool = False,
    symbols: Limit | None = None,
    repeatable: Container[str] = (),
    last_wins: bool = False,
) -> dict[str, Any]:
    """Parse HCL or JSON. Repeated blocks become a list. With `join_lists`, repeated lists in HCL are
    concatenated, as in Consul's configuration files. `symbols` limits the number of tokens in HCL.
    In HCL, a name in `repeatable` may have several strings, which become `Repeated`. With `last_wins`,
    a repeated name has its last value, except for lists and blocks in HCL. Raises: ValueError, with line and column."""
    if text.lstrip().startswith("{"):
        written_as_json: dict[str, Any] = read_json(text, dict if last_wins else None)
        return written_as_json
    return _Parser(text, join_lists, symbols, repeatable, last_wins).body("end")


def read_json(text: str, merge: Callable[[list[tuple[str, Any]]], dict[str, Any]] | None = None) -> Any:
    """Parse JSON. `merge` builds each object, by default as `merge_pairs` does. Raises: ValueError."""
    try:
        document = json.loads(text, object_pairs_hook=merge or merge_pairs, parse_float=_number, parse_int=_number)
    except json.JSONDecodeError as error:
        raise ValueError(f"line {error.lineno}, column {error.colno}: {describe_json_error(error)}") from error
    except RecursionError:
        raise ValueError(limits.HCL_NUMBER.too_deep) from None
    values = [document]
    for _ in range(limits.HCL_NUMBER.depth):
        containers = (value for value in values if isinstance(value, dict | list))
        values = [item for value in containers for item in (value.values() if isinstance(value, dict) else value)]
    if any(isinstance(value, dict | list) for value in values):
        raise ValueError(limits.HCL_NUMBER.too_deep)
    return document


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
        raise ValueError(f"{_shown(name)} is given twice")
    return objects


class _Token(NamedTuple):
    kind: str
    """One of "text" (a string), "number", "word" and "end", or the punctuation character itself."""
    value: Any
    end: int


class _Lexer:
    def __init__(self, text: str) -> None:
        self._text = text
        self._rescans_left = 2 * len(text) + 4096
        """Characters that may be read in vain, in search of the brace that closes a `${`."""

    def token_at(self, position: int) -> _Token:
        """Return the next token. Its kind is "" if the input is invalid. Raises: ValueError."""
        if (matched := _TOKEN.match(self._text, position)) is None:
            return _Token("", None, position)
        end = matched.end()
        match matched.lastgroup:
            case "lines":
                return _Token("text", textwrap.dedent(matched["lines"]) if matched["trim"] else matched["lines"], end)
            case "text":
                if (quote := self._closing_quote(matched.end("text"))) is None:
                    return _Token("", None, position)
                return _Token("text", _ESCAPE.sub(_unescaped, self._text[matched.start("text") : quote]), quote + 1)
            case "number":
                return _Token("number", _number(matched["number"]), end)
            case "word":
                return _Token("word", matched["word"], end)
            case "sign":
                return _Token(matched["sign"], None, end)
        return _Token("end", None, end)

    def _closing_quote(self, position: int) -> int | None:
        """Return the position of the quote that ends a string, or None. An unclosed `${` is plain text."""
        text = self._text
        while interpolation := _INTERPOLATION.match(text, position):
            if text.startswith("}", interpolation.end()):
                position = interpolation.end() + 1
            else:
                self._rescans_left -= interpolation.end() - position
                if self._rescans_left < 0:
                    raise ValueError("too many ${ are not closed")
                position += 1
            if rest := _REST_OF_STRING.match(text, position):
                position = rest.end()
        return position if text.startswith('"', position) else None


def _unescaped(matched: re.Match[str]) -> str:
    """Return the character for an escape sequence. An unknown sequence is returned unchanged."""
    escape = matched[1]
    if len(escape) == 1:
        return _ESCAPED.get(escape, matched[0])
    code = int(escape, 8) if escape.isdecimal() else int(escape[1:], 16)
    return "\ufffd" if 0xD800 <= code < 0xE000 or code > 0x10FFFF else chr(code)


def _shown(name: str) -> str:
    """Return a name as one short line."""
    return name if len(name) <= 80 and name.isprintable() else ascii(name[:80])


def _number(text: str) -> int | float:
    if len(text) > limits.HCL_NUMBER.size:
        raise ValueError(limits.HCL_NUMBER.too_large)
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
        return f"unexpected or unterminated string {_shown(word)}"
    return f"unexpected {_shown(word)}{': a string needs quotes' if word[0].isalnum() else ''}"


class _Parser:
    """A recursive descent parser that looks one token ahead."""

    def __init__(
        self, text: str, join_lists: bool, symbols: Limit | None, repeatable: Container[str], last_wins: bool
    ) -> None:
        self._repeatable, self._last_wins = repeatable, last_wins
        self._text = text
        self._join_lists = join_lists
        self._symbols, self._count = symbols, 0
        self._lexer = _Lexer(text)
        self._advance(0)

    def body(self, closing: str, depth: int = 1) -> dict[str, Any]:
        self._check_depth(depth)
        assigned: dict[str, Any] = {}
        repeated: dict[str, list[tuple[_Token, Any]]] = {}
        blocks: dict[str, list[Any]] = {}
        while self._token.kind != closing:
            if self._simple_blocks(blocks, depth):
                continue
            token = self._take("word", "text")
            name = token.value
            if self._token.kind in ("=", ":"):
                self._take()
                if name in assigned:
                    repeated.setdefault(name, []).append((token, self._value(depth + 1)))
                else:
                    assigned[name] = self._value(depth + 1)
            else:
                blocks.setdefault(name, []).append(self._block(depth + 1))
            if self._token.kind == ",":
                self._take()
        for name, later in repeated.items():
            assigned[name] = self._merge(later[0][0], [assigned[name], *(value for _, value in later)])
        if both := sorted(assigned.keys() & blocks.keys()):
            raise ValueError(f"{_shown(both[0])} is given as a block and with =: write all as blocks")
        if closing != "end":
            self._take()
        return assigned | {name: bodies if bodies[1:] else bodies[0] for name, bodies in blocks.items()}

    def _simple_blocks(self, blocks: dict[str, list[Any]], depth: int) -> bool:
        """Consume the blocks of the usual shape that follow, and return whether there were any."""
        position, is_shallow = self._previous_end, depth + 2 <= limits.HCL_NUMBER.depth
        while is_shallow and (matched := _SIMPLE_BLOCK.match(self._text, position)):
            name, label, field, value = matched.groups()
            blocks.setdefault(name, []).append({label: {field: value}})
            position = matched.end()
            self._spend(7)
        if position == self._previous_end:
            return False
        self._advance(position)
        if self._token.kind == "," and self._text[position - 1] != ",":  # after a comment
            self._take()
        return True

    def _merge(self, repetition: _Token, values: list[Any]) -> Any:
        """Merge the values of a repeated name. Raises: ValueError with the line of `repetition`."""
        if repetition.value in self._repeatable and all(isinstance(value, str) for value in values):
            return Repeated(values)
        if self._last_wins and not any(isinstance(value, dict | list) for value in values):
            return values[-1]
        if self._join_lists and all(isinstance(value, list) for value in values):
            return [item for value in values for item in value]
        try:
            return _objects(repetition.value, values)
        except ValueError as error:
            raise ValueError(f"line {self._line(repetition.end)}: {error}") from None

    def _block(self, depth: int) -> dict[str, Any]:
        """Read what follows the name of a block. `a "b" { … }` means `a { b = { … } }`."""
        self._check_depth(depth)
        token = self._take("word", "text", "{")
        return self.body("}", depth) if token.kind == "{" else {token.value: self._block(depth + 1)}

    def _value(self, depth: int) -> Any:
        token = self._take("text", "number", "word", "[", "{")
        match token.kind:
            case "[":
                return self._list(depth)
            case "{":
                return self.body("}", depth)
            case "word":
                return _WORDS.get(token.value, token.value)
        return token.value

    def _list(self, depth: int) -> list[Any]:
        self._check_depth(depth)
        items = []
        while self._token.kind != "]":
            items.append(self._value(depth + 1))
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
            line, column = self._line(at), at - self._text.rfind("\n", 0, at)
            raise ValueError(f"line {line}, column {column}: {_describe_hcl_error(self._text[at : at + 80])}")
        self._spend(1)
        self._advance(token.end)
        return token

    def _spend(self, count: int) -> None:
        self._count += count
        if self._symbols is not None and self._count > self._symbols.size:
            raise ValueError(self._symbols.too_large)

    def _advance(self, position: int) -> None:
        self._previous_end = position
        try:
            self._token = self._lexer.token_at(position)
        except ValueError as error:
            raise ValueError(f"line {self._line(position)}: {error}") from None

    def _check_depth(self, depth: int) -> None:
        if depth > limits.HCL_NUMBER.depth:
            raise ValueError(f"line {self._line(self._previous_end)}: {limits.HCL_NUMBER.too_deep}")

    def _line(self, position: int) -> int:
        return self._text.count("\n", 0, position) + 1
