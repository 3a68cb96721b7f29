"""Render a template of Go's language. Pure, apart from the functions that the template calls.

    Evaluation(parse("{{ len .Tags }}"), functions).text()

A `Record` stands for a Go structure, and a dict for a map. A field that a structure lacks is an
error, but a missing key of a map is only an empty value.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from coordd_cli.consul.go_template import (
    Action,
    Block,
    Command,
    Expression,
    Field,
    Name,
    Node,
    Parsed,
    Pipe,
    TemplateCall,
    TemplateError,
    Text,
    Value,
)
from coordd_cli.consul.go_values import Record, Strings, shown

_MAX_STEPS = 1_000_000
"""Maximum total number of loop iterations, so that no template runs forever."""

_Scopes = list[dict[str, Any]]


class _Leave(Exception):  # noqa: N818  # no error
    """Raised by `break` and `continue`."""


@contextmanager
def _at(line: int) -> Iterator[None]:
    """Turn any exception into a TemplateError that names the line."""
    try:
        yield
    except (TemplateError, _Leave):
        raise
    except Exception as error:
        raise TemplateError(f"line {line}: {_describe_error(error)}") from error


def _describe_error(error: Exception) -> str:
    if isinstance(error, RecursionError):
        return "templates include each other endlessly"
    return f"there is no {error}" if isinstance(error, KeyError) else str(error)


class Evaluation:
    """Renders one template with these functions. Raises: TemplateError."""

    def __init__(self, parsed: Parsed, functions: Mapping[str, Callable[..., Any]]) -> None:
        self._parsed = parsed
        self._functions = functions
        self._steps = 0

    def text(self) -> str:
        return self._written(self._parsed.nodes, None)

    def _written(self, nodes: Sequence[Node], dot: Any) -> str:
        out: list[str] = []
        self._nodes(nodes, dot, [{"$": dot}], out)
        return "".join(out)

    def _template(self, name: str, dot: Any = None) -> str:
        if name not in self._parsed.templates:
            raise LookupError(f"there is no template {name}")
        return self._written(self._parsed.templates[name], dot)

    def _nodes(self, nodes: Sequence[Node], dot: Any, scopes: _Scopes, out: list[str]) -> None:
        for node in nodes:
            match node:
                case Text():
                    out.append(node.text)
                case Action():
                    value = self._do(node, dot, scopes)
                    if not node.variables:
                        out.append("<no value>" if value is None else shown(value))
                case TemplateCall(name="break" | "continue"):
                    raise _Leave(node.name)
                case TemplateCall():
                    with _at(node.line):
                        inner = self._pipe(node.pipe, dot, scopes) if node.pipe else None
                        out.append(self._template(node.name, inner))
                case Block():
                    self._block(node, dot, scopes, out)

    def _do(self, action: Action, dot: Any, scopes: _Scopes) -> Any:
        """Return the value of an action. If the action sets a variable, that is done too."""
        with _at(action.line):
            value = self._pipe(action.pipe, dot, scopes)
        for name in action.variables[:1]:
            where = (
                scopes[-1] if action.declares else next((scope for scope in reversed(scopes) if name in scope), None)
            )
            if where is None:
                raise TemplateError(f"line {action.line}: there is no variable {name}")
            where[name] = value
        return value

    def _block(self, node: Block, dot: Any, scopes: _Scopes, out: list[str]) -> None:
        inner = [*scopes, {}]
        if node.kind == "range":
            self._range(node, dot, inner, out)
            return
        value = self._do(node.head, dot, inner)
        chosen, its_dot = (node.body, value if node.kind == "with" else dot) if value else (node.otherwise, dot)
        self._nodes(chosen, its_dot, inner, out)

    def _range(self, node: Block, dot: Any, scopes: _Scopes, out: list[str]) -> None:
        collection = self._do(node.head._replace(variables=()), dot, scopes)
        names = node.head.variables
        with _at(node.head.line):
            items = _items(collection)
        is_empty = True
        for key, value in items:
            is_empty = False
            self._steps += 1
            if self._steps > _MAX_STEPS:
                raise TemplateError(f"line {node.head.line}: the loops have more than {_MAX_STEPS} iterations")
            scope = dict(zip(names, (key, value) if len(names) > 1 else (value,), strict=False))
            try:
                self._nodes(node.body, value, [*scopes, scope], out)
            except _Leave as leave:
                if str(leave) == "break":
                    return
        if is_empty:
            self._nodes(node.otherwise, dot, scopes, out)

    def _pipe(self, pipe: Pipe, dot: Any, scopes: _Scopes) -> Any:
        value: Any = None
        for number, command in enumerate(pipe.commands):
            value = self._command(command, [value] if number else [], dot, scopes)
        return value

    def _command(self, command: Command, piped: list[Any], dot: Any, scopes: _Scopes) -> Any:
        first, *others = command.words
        if isinstance(first, Name) and first.name in ("and", "or"):
            return self._logic(first.name, others, piped, dot, scopes)
        arguments = [self._value(other, dot, scopes) for other in others] + piped
        if isinstance(first, Name) and first.name[0] not in "$.":
            return self._function(first.name)(*arguments)
        value = self._value(first, dot, scopes)
        if callable(value):
            return value(*arguments)
        if arguments:
            raise TypeError(f"{shown(value)[:40]} is not a function")
        return value

    def _logic(self, name: str, words: list[Expression], piped: list[Any], dot: Any, scopes: _Scopes) -> Any:
        """Evaluate `and` or `or`, but only up to the value that decides."""
        value: Any = None
        for word in words:
            value = self._value(word, dot, scopes)
            if bool(value) == (name == "or"):
                return value
        return piped[0] if piped else value

    def _value(self, expression: Expression, dot: Any, scopes: _Scopes) -> Any:
        match expression:
            case Value():
                return expression.value
            case Pipe():
                return self._pipe(expression, dot, scopes)
            case Field():
                return _field(self._value(expression.of, dot, scopes), expression.name)
            case Name(name="."):
                return dot
            case Name(name=name) if name[0] == "$":
                for scope in reversed(scopes):
                    if name in scope:
                        return scope[name]
                raise LookupError(f"there is no variable {name}")
        return self._function(expression.name)()

    def _function(self, name: str) -> Callable[..., Any]:
        return self._template if name == "executeTemplate" else self._functions[name]


def _items(collection: Any) -> Iterator[tuple[Any, Any]]:
    match collection:
        case None:
            return iter(())
        case Mapping():
            return iter(sorted(collection.items()))
        case int() if not isinstance(collection, bool):
            return ((number, number) for number in range(collection))
        case list() | tuple() | range():
            return iter(enumerate(collection))
    raise TypeError(f"{shown(collection)[:40]} is not a list")


def _field(value: Any, name: str) -> Any:
    if value is None:
        return None
    if isinstance(value, Record) and name not in value:
        raise LookupError(f"there is no field {name}; there are {', '.join(value)}")
    if isinstance(value, Strings):
        return value.get(name, "")
    if isinstance(value, Mapping):
        return value.get(name)
    if isinstance(value, tuple | list) and name.startswith("Contains"):
        return _CONTAINS[name](value)
    raise LookupError(f"{shown(value)[:40]} has no field {name}")


_CONTAINS: Mapping[str, Callable[[Sequence[Any]], Callable[..., bool]]] = {
    "Contains": lambda having: lambda item: item in having,
    "ContainsAll": lambda having: lambda wanted: set(wanted) <= set(having),
    "ContainsAny": lambda having: lambda wanted: not set(wanted).isdisjoint(having),
    "ContainsNone": lambda having: lambda wanted: set(wanted).isdisjoint(having),
}
"""Methods of the tags of a service."""
