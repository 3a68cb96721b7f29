"""The parser for `filters.py`. It is imported lazily, because loading takes 0.1 s and few processes
need it."""

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

from lark import Lark, Transformer, v_args
from lark.exceptions import UnexpectedInput, UnexpectedToken, VisitError

from coordd import limits
from coordd.errors import InvalidError
from coordd.expressions.patterns import CompileBudget
from coordd.expressions.schema import Condition, Flag, Items, Leaf, Map, Number, Shape, Strings, Test, Text

_ESCAPED = re.compile(
    r"""([^\\]|\\([abfnrtv\\"]|x[0-9a-fA-F]{2}|[0-3][0-7]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}))*+""", re.DOTALL
)
"""Matches a string that uses only Go's escapes. Python would accept others too."""

_MISSING = object()

_GRAMMAR = r"""
?start: any
?any: all ("or" all)*
?all: one ("and" one)*
?one: "not" one -> negated
    | "(" any ")"
    | selector OPERATOR value -> match
    | selector EMPTY -> empty
    | value MEMBER selector -> member
selector: NAME ("." NAME | "[" TEXT "]")*
value: selector | NUMBER | TEXT
OPERATOR: "==" | "!=" | /(not\s+)?(contains|matches)\b/
EMPTY: /is\s+(not\s+)?empty\b/
MEMBER: /(not\s+)?in\b/
NAME: /[a-zA-Z][a-zA-Z0-9_\/]*/
NUMBER: /-?(0|[1-9][0-9]*)(\.[0-9]+)?/
TEXT: /"(\\.|[^"\\])*"|`[^`]*`/
%ignore /\s+/
"""


class _Part(NamedTuple):
    depth: int
    make: Callable[[Shape, CompileBudget], Test]
    """Builds the predicate for a shape."""
    required: tuple[Condition, ...] = ()


class _FilterError(Exception):
    """The expression parses, but is semantically invalid."""


def parse(expression: str, shape: Shape) -> tuple[Test, int]:
    """Return an expression's predicate, and the bytes of its regular expressions. Raises: InvalidError."""
    budget = CompileBudget(limits.FILTER_PATTERNS)
    try:
        part: Any = _PARSER.parse(expression)
        test: Test = part.make(shape, budget)
    except UnexpectedInput as error:
        raise InvalidError(_where(error, expression)) from error
    except VisitError as error:
        raise InvalidError(_encodable(error.orig_exc)) from error
    except _FilterError as error:
        raise InvalidError(_encodable(error)) from error
    return test, budget.memory


def parse_conditions(expression: str) -> tuple[Condition, ...]:
    """Implement `filters.required_conditions`."""
    try:
        part: Any = _PARSER.parse(expression)
    except UnexpectedInput, VisitError, _FilterError:
        return ()
    return tuple(part.required)


def _encodable(error: Exception) -> str:
    """Return an error's text. It may quote a literal whose escapes have become lone surrogates."""
    return str(error).encode(errors="backslashreplace").decode()


def _where(error: UnexpectedInput, expression: str) -> str:
    ended = isinstance(error, UnexpectedToken) and error.token.type == "$END"
    position: Any = error.pos_in_stream  # lark declares this as None
    at = len(expression) if ended or position is None else position
    line = expression.count("\n", 0, at) + 1
    column = at - expression.rfind("\n", 0, at)
    return f"{line}:{column} ({at}): no match found"


# --- from the tree to tests -------------------------------------------------------------------------------------------


@v_args(inline=True)
class _Builder(Transformer[Any, Any]):
    """Turns grammar rules into predicates. The parser calls it as it reduces each rule, so deep
    expressions need no deep recursion."""

    def any(self, *parts: _Part) -> _Part:
        return _joined(parts, any)

    def all(self, *parts: _Part) -> _Part:
        return _joined(parts, all)._replace(required=tuple(condition for part in parts for condition in part.required))

    def negated(self, part: _Part) -> _Part:
        def make(shape: Shape, budget: CompileBudget) -> Test:
            test = part.make(shape, budget)
            return lambda item: not test(item)

        return _deeper(part.depth, make)

    def selector(self, *names: str) -> tuple[str, ...]:
        return tuple(map(_text, names))

    def value(self, node: Any) -> str:
        return ".".join(node) if isinstance(node, tuple) else _text(node)

    def match(self, selector: tuple[str, ...], operator: str, value: str) -> _Part:
        *negation, name = operator.split()
        negative = bool(negation) or name == "!="
        verb = {"==": "Equal", "!=": "Equal", "contains": "In", "matches": "Matches"}[name]
        return _matching(selector, verb, value, negative=negative)

    def empty(self, selector: tuple[str, ...], operator: str) -> _Part:
        return _matching(selector, "Is Empty", "", negative="not" in operator.split())

    def member(self, value: str, operator: str, selector: tuple[str, ...]) -> _Part:
        return _matching(selector, "In", value, negative="not" in operator.split())


def _text(token: str) -> str:
    if token[0] == "`":
        return token[1:-1]
    if token[0] != '"':
        return str(token)
    if not _ESCAPED.fullmatch(token, 1, len(token) - 1):
        raise _FilterError("invalid string literal")
    try:
        return token[1:-1].encode("latin-1", "backslashreplace").decode("unicode_escape")
    except UnicodeDecodeError as error:
        raise _FilterError("invalid string literal") from error


def _deeper(depth: int, make: Callable[[Shape, CompileBudget], Test]) -> _Part:
    if depth >= limits.FILTER.depth:
        raise _FilterError(limits.FILTER.too_deep)
    return _Part(depth + 1, make)


def _joined(parts: tuple[_Part, ...], join: Callable[[Any], bool]) -> _Part:
    def make(shape: Shape, budget: CompileBudget) -> Test:
        tests = [part.make(shape, budget) for part in parts]
        return lambda item: join(test(item) for test in tests)

    return _deeper(max(part.depth for part in parts), make)


# --- one comparison ---------------------------------------------------------------------------------------------------


class _Match(NamedTuple):
    selector: tuple[str, ...]
    verb: str
    value: str
    negative: bool

    def __str__(self) -> str:
        return ".".join(self.selector)


def _matching(selector: tuple[str, ...], verb: str, value: str, *, negative: bool) -> _Part:
    match = _Match(selector, verb, value, negative)
    is_required = verb in ("Equal", "In") and not negative
    required = (Condition(selector, "==" if verb == "Equal" else "contains", value),) if is_required else ()
    return _Part(0, lambda shape, budget: _reach(match, shape, selector, budget), required)


def _reach(match: _Match, shape: Shape, names: tuple[str, ...], budget: CompileBudget) -> Test:
    """Return the predicate for the field at the path `names`. Raises: _FilterError."""
    if not names:
        return _leaf(match, shape, budget)
    name, rest = names[0], names[1:]
    if isinstance(shape, Items):
        inner = _reach(match, shape.of, names, budget)
        return lambda items: any(map(inner, items or ()))
    if isinstance(shape, Map):
        inner = _reach(match, shape.of, rest, budget)
        # A missing key equals nothing and is empty.
        absent = match.negative != (match.verb == "Is Empty") or (match.verb == "Matches" and shape.missing_key_matches)

        def test(item: Any) -> bool:
            value = item.get(name, _MISSING) if item or isinstance(item, dict) else _MISSING
            return absent if value is _MISSING else inner(value)

        return test
    if isinstance(shape, Mapping) and name in shape:
        inner = _reach(match, shape[name], rest, budget)
        return lambda item: inner(item.get(name) if item else None)
    raise _FilterError(f'Selector "{match}" is not valid')


def _leaf(match: _Match, shape: Shape, budget: CompileBudget) -> Test:
    if isinstance(shape, Mapping):
        raise _FilterError(f'Selector "{match}" is not valid')
    operation = shape if isinstance(shape, Leaf) else type(shape), match.verb
    make = partial(_pattern, budget) if operation == (Text, "Matches") else _LEAVES.get(operation)
    if make is None:
        verb = match.verb
        if match.negative:
            verb = "Is Not Empty" if verb == "Is Empty" else f"Not {verb}"
        raise _FilterError(f'Invalid match operator "{verb}" for selector "{match}"')
    try:
        test = make(match.value)
    except ValueError as error:
        raise _FilterError(f'Failed to coerce value "{match.value}" for selector "{match}": {error}') from error
    return (lambda value: not test(value)) if match.negative else test


def _same_text(value: str) -> Test:
    return lambda actual: (actual or "") == value


def _part_of(value: str) -> Test:
    return lambda actual: value in (actual or "")


def _one_of(value: str) -> Test:
    return lambda actual: value in (actual or ())


def _is_empty(value: str) -> Test:
    return lambda actual: not actual


def _same_number(value: str) -> Test:
    try:
        number = int(value, 0)
    except ValueError as error:
        raise ValueError(f'strconv.ParseInt: parsing "{value}": invalid syntax') from error
    if not -(1 << 63) <= number < 1 << 63:
        raise ValueError(f'strconv.ParseInt: parsing "{value}": value out of range')
    return lambda actual: (actual or 0) == number


def _same_flag(value: str) -> Test:
    flag = {"1": True, "t": True, "true": True, "0": False, "f": False, "false": False}.get(value.lower())
    if flag is None:
        raise ValueError(f'strconv.ParseBool: parsing "{value}": invalid syntax')
    return lambda actual: bool(actual) is flag


def _pattern(budget: CompileBudget, value: str) -> Test:
    try:
        pattern = budget.compile(value)
    except InvalidError as error:
        raise _FilterError(f'Failed to compile regular expression "{value}": {error.text}') from error
    return lambda actual: pattern.matches(actual or "")


_LEAVES: dict[tuple[Any, str], Callable[[str], Test]] = {
    (Text, "Equal"): _same_text,
    (Text, "In"): _part_of,
    (Text, "Is Empty"): _is_empty,
    (Number, "Equal"): _same_number,
    (Flag, "Equal"): _same_flag,
    (Strings, "In"): _one_of,
    (Strings, "Is Empty"): _is_empty,
    (Map, "In"): _one_of,
    (Map, "Is Empty"): _is_empty,
    (Items, "Is Empty"): _is_empty,
}

_PARSER = Lark(_GRAMMAR, parser="lalr", transformer=_Builder(), maybe_placeholders=False)
