"""Render a template of Go's language. Pure, apart from the functions that the template calls.

    Evaluation(parse("{{ len .Tags }}"), functions).text()

A `GoStruct` stands for a Go structure, and a dict for a map. A field that a structure lacks is an
error, but a missing key of a map is only an empty value.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from coordd import limits
from coordd.limits.nesting import LimitError
from coordd_cli.watching.go.go_limits import Calls
from coordd_cli.watching.go.go_template import (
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
from coordd_cli.watching.go.go_values import GoStruct, HealthChecks, ServiceStruct, Strings, shown, sorted_by_key
from coordd_cli.watching.template_limits import Output

_Scopes = list[dict[str, Any]]


class _Leave(Exception):  # noqa: N818  # no error
    """Raised by `break` and `continue`."""


@contextmanager
def _at(line: int) -> Iterator[None]:
    """Turn any exception into a TemplateError that names the line."""
    try:
        yield
    except TemplateError, _Leave:
        raise
    except Exception as error:
        raise TemplateError(f"line {line}: {_describe_error(error)}") from error


def _describe_error(error: Exception) -> str:
    if isinstance(error, RecursionError):
        return "nesting is too deep: templates include each other endlessly, or a value contains itself"
    if isinstance(error, MemoryError):
        return "out of memory"
    return f"there is no {error}" if isinstance(error, KeyError) else str(error)


class Evaluation:
    """Renders one template with these functions. Raises: TemplateError."""

    def __init__(self, parsed: Parsed, functions: Mapping[str, Callable[..., Any]]) -> None:
        self._parsed = parsed
        self._functions = functions
        self._calls = Calls()
        self._output: Output | None = None
        self._iterations = self._template_calls = 0

    def text(self) -> str:
        try:
            return self._written(self._parsed.nodes, None)
        except (LimitError, RecursionError) as error:
            raise TemplateError(_describe_error(error)) from error

    def _written(self, nodes: Sequence[Node], dot: Any) -> str:
        outer = self._output
        self._output = out = Output(outer)
        self._nodes(nodes, dot, [{"$": dot}], out)
        self._output = outer
        return out.text()

    def _template(self, name: str, dot: Any = None) -> str:
        return self._written(self._called(name), dot)

    def _called(self, name: str) -> Sequence[Node]:
        """Count the call of a template, and return its nodes."""
        if name not in self._parsed.templates:
            raise LookupError(f"there is no template {name}")
        self._template_calls += 1
        if self._template_calls > limits.TEMPLATE_CALLS.size:
            raise LimitError(limits.TEMPLATE_CALLS.too_large)
        return self._parsed.templates[name]

    def _nodes(self, nodes: Sequence[Node], dot: Any, scopes: _Scopes, out: Output) -> None:
        for node in nodes:
            match node:
                case Text():
                    out.append(node.text)
                case Action():
                    value = self._do(node, dot, scopes)
                    if not node.variables:
                        out.append(_printed(value, node.line))
                case TemplateCall(name="break" | "continue"):
                    raise _Leave(node.name)
                case TemplateCall():
                    with _at(node.line):
                        inner = self._pipe(node.pipe, dot, scopes) if node.pipe else None
                        self._nodes(self._called(node.name), inner, [{"$": inner}], out)
                case Block():
                    self._block(node, dot, scopes, out)

    def _do(self, action: Action, dot: Any, scopes: _Scopes) -> Any:
        """Return the value of an action. If the action sets a variable, that is done too."""
        try:
            value = self._pipe(action.pipe, dot, scopes)
        except Exception:
            with _at(action.line):  # entering it for each action would take longer than most actions
                raise
        for name in action.variables[:1]:
            where = (
                scopes[-1] if action.declares else next((scope for scope in reversed(scopes) if name in scope), None)
            )
            if where is None:
                raise TemplateError(f"line {action.line}: there is no variable {name}")
            where[name] = value
        return value

    def _block(self, node: Block, dot: Any, scopes: _Scopes, out: Output) -> None:
        inner = [*scopes, {}]
        if node.kind == "range":
            self._range(node, dot, inner, out)
            return
        while not (value := self._do(node.head, dot, inner)) and (following := _else_if(node)):
            node = following
        chosen, its_dot = (node.body, value if node.kind == "with" else dot) if value else (node.otherwise, dot)
        self._nodes(chosen, its_dot, inner, out)

    def _range(self, node: Block, dot: Any, scopes: _Scopes, out: Output) -> None:
        collection = self._do(node.head._replace(variables=()), dot, scopes)
        names = node.head.variables
        with _at(node.head.line):
            items = _items(collection)
        is_empty = True
        for key, value in items:
            is_empty = False
            self._iterations += 1
            if self._iterations > limits.TEMPLATE_ITERATIONS.size:
                raise TemplateError(f"line {node.head.line}: {limits.TEMPLATE_ITERATIONS.too_large}")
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
            return self._calls.call(first.name, self._function(first.name), arguments)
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


def _printed(value: Any, line: int) -> str:
    try:
        return "<no value>" if value is None else shown(value)
    except Exception:
        with _at(line):
            raise


def _else_if(block: Block) -> Block | None:
    """Return the next branch of a chain of `else if` or `else with`."""
    match block.otherwise:
        case (Block(kind="if" | "with") as following,):
            return following
    return None


def _items(collection: Any) -> Iterator[tuple[Any, Any]]:
    match collection:
        case None:
            return iter(())
        case Mapping():
            return iter(sorted_by_key(collection.items()))
        case int() if not isinstance(collection, bool):
            return ((number, number) for number in range(collection))
        case list() | tuple() | range():
            return iter(enumerate(collection))
    raise TypeError(f"{shown(collection)[:40]} is not a list")


def _field(value: Any, name: str) -> Any:
    if value is None:
        return None
    if name == "Ports" and isinstance(value, ServiceStruct):
        return value.get(name, [])
    if isinstance(value, GoStruct) and name not in value:
        raise LookupError(f"there is no field {name}; there are {', '.join(value)}")
    if isinstance(value, Strings):
        return value.get(name, "")
    if isinstance(value, Mapping):
        return value.get(name)
    if isinstance(value, HealthChecks) and name == "AggregatedStatus":
        return value.aggregated_status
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
