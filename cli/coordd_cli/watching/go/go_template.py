"""Parse Go's template language, in which the files of consul-template are written. Pure functions.

    {{ range $i, $s := service "web" }}{{ if gt $i 0 }}, {{ end }}{{ $s.Address | toUpper }}{{ end }}

`parse` returns a tree of nodes: this template is a `Block` of kind `range`, which contains another
`Block` and an `Action`. `go_evaluation.py` renders the tree.
"""

import re
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from typing import Any, NamedTuple, TypeAlias

from coordd import limits
from coordd.errors import CoorddError
from coordd_cli.watching.go.go_values import to_text

_ACTION = re.compile(
    r"""\{\{ (?P<trim>-(?=\s))? (?> \s*+/\*.*?\*/ | (?!\s*+/\*) )
    (?P<code>(?: "(?:[^"\\]|\\.)*" | `[^`]*` | '(?:[^'\\]|\\.)+' | (?!\s-\}\}|\}\})[^"`'])*+)
    (?P<after>\s-)? \}\}""",
    re.DOTALL | re.VERBOSE,
)
_TOKEN = re.compile(
    r"""\s*(?: (?P<text>"(?:[^"\\]|\\.)*"|`[^`]*`|'(?:[^'\\]|\\.)+')
    |   (?P<number>[+-]?\.?\d(?:(?<=[eE])[+-]|[\w.])*)
    |   (?P<field>\.[^\W\d]\w*)
    |   (?P<variable>\$\w*)
    |   (?P<word>[^\W\d]\w*)
    |   (?P<sign>:=|[.=|(),]))""",
    re.VERBOSE,
)


class TemplateError(CoorddError):
    """The template can't be parsed or rendered."""


class Token(NamedTuple):
    kind: str
    value: str
    spaced: bool
    """Whether there is white space before it."""


# --- the tree -------------------------------------------------------------------------------------------------------------


class Text(NamedTuple):
    text: str


class Value(NamedTuple):
    value: Any


class Name(NamedTuple):
    """A function, a variable such as `$s`, or "." for the present value."""

    name: str


class Field(NamedTuple):
    """A field of another value, such as `.Address` of `$s` in `$s.Address`."""

    of: Expression
    name: str


class Command(NamedTuple):
    """A value, or a function with its arguments."""

    words: tuple[Expression, ...]


class Pipe(NamedTuple):
    """Commands separated by `|`. Each gets the result of the one before as its last argument."""

    commands: tuple[Command, ...]


class Action(NamedTuple):
    """Prints a value, or sets variables to it."""

    line: int
    variables: tuple[str, ...]
    declares: bool
    pipe: Pipe


class Block(NamedTuple):
    kind: str
    """`if`, `with` or `range`."""
    head: Action
    body: tuple[Node, ...]
    otherwise: tuple[Node, ...]


class TemplateCall(NamedTuple):
    """Inserts a template that was defined by `define` or `block`, or leaves a loop."""

    line: int
    name: str
    """The name of a template, or `break` or `continue`."""
    pipe: Pipe | None


Expression: TypeAlias = Value | Name | Field | Pipe
Node: TypeAlias = Text | Action | Block | TemplateCall


class Parsed(NamedTuple):
    nodes: tuple[Node, ...]
    templates: Mapping[str, tuple[Node, ...]]
    functions: Mapping[str, int]
    """The functions that the template uses, each with the line of its first use."""


# --- reading --------------------------------------------------------------------------------------------------------------


def parse(text: str) -> Parsed:
    """Parse a template. Raises: TemplateError that names the line."""
    return _Parser(text).whole()


class _Parser:
    def __init__(self, text: str) -> None:
        self._pieces = list(_pieces(text))
        self._at = 0
        self._templates: dict[str, tuple[Node, ...]] = {}
        self._functions: dict[str, int] = {}
        self._loops = 0
        """The current loop nesting depth."""
        self._line = 1
        self._tokens: deque[Token] = deque()
        self._depth = 0
        """The number of open blocks and parentheses."""

    def whole(self) -> Parsed:
        nodes, end = self._body()
        if end:
            raise self._error(f"{{{{ {end} }}}} closes nothing")
        return Parsed(nodes, self._templates, self._functions)

    def _error(self, what: str) -> TemplateError:
        return TemplateError(f"line {self._line}: {what}")

    @contextmanager
    def _nested(self) -> Iterator[None]:
        self._depth += 1
        if self._depth > limits.TEMPLATE.depth:
            raise self._error(limits.TEMPLATE.too_deep)
        yield
        self._depth -= 1

    def _body(self) -> tuple[tuple[Node, ...], str]:
        """Parse up to the `end` or `else` that closes this part. Returns the nodes and that word.
        In `else if …`, the rest is still to be parsed."""
        nodes: list[Node] = []
        while self._at < len(self._pieces):
            self._line, code, text = self._pieces[self._at]
            self._at += 1
            if code is None:
                nodes.append(Text(text))
                continue
            self._tokens = self._split(code)
            if self._tokens and self._tokens[0].value in ("end", "else"):
                return tuple(nodes), self._take().value
            if self._tokens:
                nodes += self._action()
        return tuple(nodes), ""

    def _action(self) -> list[Node]:
        line, first = self._line, self._tokens[0].value
        if first in ("if", "with", "range"):
            self._take()
            with self._nested():
                return [self._block(first)]
        if first in ("define", "block"):
            self._take()
            name = str(_literal(self._take().value))
            pipe = self._pipe() if first == "block" else None
            loops, self._loops = self._loops, 0
            with self._nested():
                body, end = self._body()
            self._loops = loops
            if end != "end":
                raise self._error(f"{{{{ {first} }}}} has no end")
            self._templates[name] = body
            return [TemplateCall(line, name, pipe)] if first == "block" else []
        if first in ("template", "break", "continue"):
            self._take()
            if first != "template" and not self._loops:
                raise self._error(f"{{{{ {first} }}}} is outside a loop")
            name = str(_literal(self._take().value)) if first == "template" else first
            return [TemplateCall(line, name, self._pipe() if self._tokens else None)]
        action = self._statement()
        self._require_end()
        return [action]

    def _block(self, kind: str) -> Block:
        """Parse a block. Each `else if` becomes a block in `otherwise`, but is no level of nesting."""
        branches: list[tuple[str, Action, tuple[Node, ...]]] = []
        while True:
            head = self._statement()
            self._require_end()
            self._loops += kind == "range"
            body, end = self._body()
            self._loops -= kind == "range"
            branches.append((kind, head, body))
            if end != "else" or not self._tokens:
                break
            following = self._take().value
            if following not in ("if", "with") or kind == "range":
                raise self._error(f"{following} can't follow else here")
            kind = following
        otherwise: tuple[Node, ...] = ()
        if end == "else":
            otherwise, end = self._body()
        if end != "end":
            self._line = head.line
            raise self._error(f"{{{{ {kind} }}}} has no end")
        block = Block(kind, head, body, otherwise)
        for kind, head, body in reversed(branches[:-1]):
            block = Block(kind, head, body, (block,))
        return block

    def _statement(self) -> Action:
        """Parse `$a, $b := pipe`, `$a = pipe`, or only a pipe."""
        variables: list[str] = []
        signs = [token.value for token in islice(self._tokens, 4)]
        sign = next((sign for sign in (":=", "=") if sign in signs), "")
        while sign and self._tokens[0].value != sign:
            token = self._take()
            if token.kind == "variable":
                variables.append(token.value)
            elif token.value != ",":
                raise self._error(f"{token.value} can't be set")
        if sign:
            self._take()
        return Action(self._line, tuple(variables), sign == ":=", self._pipe())

    def _pipe(self) -> Pipe:
        commands = [self._command()]
        while self._tokens and self._tokens[0].value == "|":
            self._take()
            commands.append(self._command())
        return Pipe(tuple(commands))

    def _command(self) -> Command:
        words: list[Expression] = []
        while self._tokens and self._tokens[0].value not in ("|", ")"):
            words.append(self._operand())
        if not words:
            raise self._error("a value is missing")
        return Command(tuple(words))

    def _operand(self) -> Expression:
        token = self._take()
        operand: Expression
        if token.value == "(":
            with self._nested():
                operand = self._pipe()
            if not self._tokens or self._take().value != ")":
                raise self._error("a bracket is not closed")
        elif token.kind in ("text", "number") or token.value in _CONSTANTS:
            operand = Value(_literal(token.value))
        elif token.kind == "field":
            operand = Field(Name("."), token.value[1:])
        elif token.kind in ("variable", "word") or token.value == ".":
            operand = Name(token.value)
            if token.kind == "word":
                self._functions.setdefault(token.value, self._line)
        else:
            raise self._error(f"{token.value} is not allowed here")
        while self._tokens and self._tokens[0].kind == "field" and not self._tokens[0].spaced:
            operand = Field(operand, self._take().value[1:])
        return operand

    def _take(self) -> Token:
        if not self._tokens:
            raise self._error("something is missing")
        return self._tokens.popleft()

    def _require_end(self) -> None:
        if self._tokens:
            raise self._error(f"{self._tokens[0].value} is not allowed here")

    def _split(self, code: str) -> deque[Token]:
        tokens, at = deque[Token](), 0
        code = code.rstrip()
        while at < len(code):
            matched = _TOKEN.match(code, at)
            if matched is None:
                raise self._error(f"{code[at:].strip()[:20]} can't be read")
            value = matched[0].strip()
            tokens.append(Token(str(matched.lastgroup), value, matched[0][0].isspace()))
            at = matched.end()
        return tokens


def _pieces(text: str) -> Iterator[tuple[int, str | None, str]]:
    """Split a template into literal text and actions. Yield the line number, the action's code or
    None, and the text. A dash, as in `{{- name -}}`, trims the white space on that side."""
    at, line, trims = 0, 1, False
    for action in _actions(text):
        before = text[at : action.start()]
        action_line = line + before.count("\n")
        before = before.lstrip(_SPACE) if trims else before
        yield line, None, before.rstrip(_SPACE) if action["trim"] else before
        yield action_line, action["code"], ""
        at, line, trims = action.end(), action_line + action[0].count("\n"), bool(action["after"])
    if (start := text.find("{{", at)) >= 0:
        raise TemplateError(f"line {text.count(chr(10), 0, start) + 1}: an action is not closed")
    yield line, None, text[at:].lstrip(_SPACE) if trims else text[at:]


def _actions(text: str) -> Iterator[re.Match[str]]:
    """Yield the actions. A `{{` with an unmatched quote before a later action is literal text."""
    at = unclosed = 0
    while unclosed <= _MAX_UNCLOSED and (start := text.find("{{", at)) >= 0:
        if action := _ACTION.match(text, start):
            yield action
            at = action.end()
        else:
            at, unclosed = start + 1, unclosed + 1


_MAX_UNCLOSED = 8
"""Each unclosed `{{` can cost a scan of the rest of the template."""
_SPACE = " \t\r\n"
_CONSTANTS = {"true": True, "false": False, "nil": None}
_ESCAPE = re.compile(r"\\(?:x([0-9a-fA-F]{2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|([0-3][0-7]{2})|(.))", re.DOTALL)
_CONTROLS = {
    "a": "\a",
    "b": "\b",
    "f": "\f",
    "n": "\n",
    "r": "\r",
    "t": "\t",
    "v": "\v",
    "\\": "\\",
    '"': '"',
    "'": "'",
}


def _literal(text: str) -> Any:
    if text in _CONSTANTS:
        return _CONSTANTS[text]
    if text[0] == "`":
        return text[1:-1]
    try:
        if text[0] not in "\"'":
            return _number(text.replace("_", ""))
        content = to_text(_ESCAPE.sub(_unescaped, text[1:-1]).encode(errors="surrogateescape"))
        return ord(content) if text[0] == "'" else content
    except (ValueError, TypeError, OverflowError) as error:
        raise TemplateError(f"{text} is not a valid literal") from error


def _number(text: str) -> int | float:
    if len(text) > limits.NUMBER.size:
        raise TemplateError(limits.NUMBER.too_large)
    if re.fullmatch("[+-]?0[0-7]+", text):
        return int(text, 8)
    try:
        return int(text, 0)
    except ValueError:
        return float(text)


def _unescaped(match: re.Match[str]) -> str:
    """Return what an escape stands for. `\\xc3` is one byte of perhaps several in a character."""
    byte, short, long, octal, sign = match.groups()
    if sign:
        return _CONTROLS.get(sign, match[0])
    if short or long:
        return chr(int(short or long, 16))
    code = int(byte, 16) if byte else int(octal, 8)
    return chr(code if code < 128 else 0xDC00 + code)
