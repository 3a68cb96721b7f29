"""Values that a Jinja template may test and replace, but not print.

An unset environment variable is a tainted empty string. Operators, filters and methods that build
a string from it pass the taint on. Printing a tainted value fails, and so does looking it up:

    {{ env("PORT") or 80 }}              80
    {{ "user:" ~ env("PASSWORD") }}      UnsetVariableError

The `value` of a key that is not UTF-8 acts as `none` in conditions, and is undefined otherwise.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import wraps
from typing import Any, NoReturn

import jinja2
from jinja2 import nodes
from jinja2.compiler import Frame
from jinja2.filters import make_attrgetter, sync_do_join
from jinja2.runtime import Context, markup_join, str_join
from jinja2.visitor import NodeTransformer

from coordd_cli.watching.template_errors import UnsetVariableError

_STRING_FILTERS = (
    *("capitalize", "center", "e", "escape", "forceescape", "format", "indent", "lower", "pprint", "replace", "safe"),
    *("string", "striptags", "title", "tojson", "trim", "truncate", "upper", "urlencode", "urlize", "wordwrap"),
)
"""The filters, apart from `join`, whose result contains the text of their arguments."""


class Tainted(str):
    """A string that lacks the value of the unset environment variable `variable`."""

    __slots__ = ("variable",)
    variable: str

    @classmethod
    def of(cls, text: str, variable: str) -> Tainted:
        tainted = cls(text)
        tainted.variable = variable
        return tainted

    def __getitem__(self, key: Any) -> str:
        return Tainted.of(super().__getitem__(key), self.variable)


class _TaintedInt(int):
    variable: str


class _TaintedFloat(float):
    variable: str


class _BinaryValue(jinja2.StrictUndefined):
    __slots__ = ()

    def __bool__(self) -> bool:  # type: ignore[override]
        return False

    def __eq__(self, other: object) -> bool:  # type: ignore[override]
        return _is_none(other)

    def __ne__(self, other: object) -> bool:  # type: ignore[override]
        return not _is_none(other)

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(None)

    def __repr__(self) -> NoReturn:
        self._fail_with_undefined_error()


class BinaryPair(dict[str, Any]):
    """A listed key that is not UTF-8. The whole pair can be printed, because it has `value_base64`."""

    def __getitem__(self, name: str) -> Any:
        if name == "value":
            return _BinaryValue(f"the value of key {self['key']!r} is not UTF-8: use `value_base64`")
        return super().__getitem__(name)

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self else default  # dict.get bypasses __getitem__


def guard_output(environment: jinja2.Environment) -> None:
    """Make the environment track tainted strings, and refuse to print them."""

    class Generator(environment.code_generator_class):  # type: ignore[name-defined,misc]
        def visit_Template(self, node: nodes.Template, frame: Frame | None = None) -> None:  # noqa: N802
            super().visit_Template(_Operators().visit(node), frame)

    environment.code_generator_class = Generator
    environment.context_class = _Context
    environment.finalize = require_untainted
    filters = environment.filters
    filters |= {name: _propagating(filters[name]) for name in _STRING_FILTERS}
    filters |= {"int": _numeric(filters["int"], _TaintedInt), "float": _numeric(filters["float"], _TaintedFloat)}
    filters |= {"join": _join, "default": _default, "d": _default, "_untainted": _untainted}
    filters |= {name: _propagating(function) for name, function in _OPERATORS.items()}
    environment.policies["json.dumps_kwargs"] = environment.policies["json.dumps_kwargs"] | {"default": _not_json}
    environment.tests |= {"none": _is_none, "defined": _is_defined, "undefined": lambda value: not _is_defined(value)}


def _unset_variable(values: Iterable[object]) -> str | None:
    """Return the variable of a tainted value among the values, or in their lists and maps."""
    pending, seen = list(values), set()
    while pending:
        if isinstance(value := pending.pop(), Tainted | _TaintedInt | _TaintedFloat):
            return value.variable
        if isinstance(value, list | tuple | dict) and id(value) not in seen:
            seen.add(id(value))
            pending += (*value, *value.values()) if isinstance(value, dict) else value
    return None


def _derived(result: Any, arguments: Iterable[object], options: Mapping[str, object]) -> Any:
    """Return a result, tainted if it is a string and an argument is tainted."""
    variable = _unset_variable((*arguments, *options.values())) if isinstance(result, str) else None
    return result if variable is None else Tainted.of(result, variable)


def _propagating(function: Callable[..., Any]) -> Callable[..., Any]:
    return wraps(function)(lambda *arguments, **options: _derived(function(*arguments, **options), arguments, options))


def _numeric(convert: Callable[..., Any], kind: type[_TaintedInt | _TaintedFloat]) -> Callable[..., Any]:
    """Make the filter `int` or `float` pass the taint on, unless the template gives it a default."""

    def converted(value: object, *arguments: object, **options: object) -> Any:
        number = convert(value, *arguments, **options)
        if isinstance(value, Tainted) and not arguments and "default" not in options:
            number = kind(number)
            number.variable = value.variable
        return number

    return converted


def require_untainted(value: object) -> object:
    """Return the value. Raises: UnsetVariableError."""
    if (variable := _unset_variable((value,))) is not None:
        raise UnsetVariableError(
            f'the environment variable {variable} is not set: set it, or give a default, as in env("{variable}", "")'
        )
    return value


def _not_json(value: object) -> NoReturn:
    raise TypeError(f"{value!r} can't be converted to JSON")  # a binary value raises its own error


def _untainted(value: object) -> object:
    return str(value) if isinstance(value, Tainted) else value


def _is_none(value: object) -> bool:
    return value is None or isinstance(value, _BinaryValue)


def _is_defined(value: object) -> bool:
    return bool(value) if isinstance(value, Tainted) else not isinstance(value, jinja2.Undefined)


def _default(value: object, default_value: object = "", boolean: bool = False) -> object:
    return value if _is_defined(value) and (not boolean or value) else default_value


@jinja2.pass_eval_context
def _join(context: nodes.EvalContext, value: Iterable[Any], d: str = "", attribute: Any = None) -> Any:
    items = list(value if attribute is None else map(make_attrgetter(context.environment, attribute), value))
    return _derived(sync_do_join(context, items, d), (*items, d), {})


@jinja2.pass_eval_context
def _concat(context: nodes.EvalContext, *parts: object) -> str:
    return markup_join(parts) if context.autoescape else str_join(parts)


class _Context(Context):
    def call(self, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        """Call a function. A method of a string passes the taint on."""
        if not isinstance(receiver := getattr(function, "__self__", None), str):
            return super().call(function, *arguments, **options)
        arguments = tuple(list(each) if isinstance(each, Iterator) else each for each in arguments)
        # Jinja adds the variables of the enclosing loop and block to the options.
        given = {name: value for name, value in options.items() if name not in ("_loop_vars", "_block_vars")}
        result = super().call(function, *arguments, **options)
        if isinstance(result, list | tuple) and isinstance(receiver, Tainted):  # of `split` or `partition`
            return type(result)(Tainted.of(part, receiver.variable) for part in result)
        return _derived(result, (receiver, *arguments), given)


_OPERATORS: Mapping[str, Callable[..., Any]] = {
    "_concat": _concat,
    "_add": lambda left, right: left + right,
    "_modulo": lambda left, right: left % right,
}


class _Operators(NodeTransformer):
    """Replaces the operators that build strings by filters."""

    def generic_visit(self, node: nodes.Node, *args: Any, **kwargs: Any) -> nodes.Node:
        def call(name: str, first: nodes.Expr, *rest: nodes.Expr) -> nodes.Filter:
            return nodes.Filter(first, name, [*rest], [], None, None, lineno=node.lineno, environment=node.environment)

        node = super().generic_visit(node)
        if isinstance(node, nodes.Concat):
            return call("_concat", *node.nodes)
        if isinstance(node, nodes.Add | nodes.Mod):
            return call("_add" if isinstance(node, nodes.Add) else "_modulo", node.left, node.right)
        if isinstance(node, nodes.And):  # `env("DEBUG") and "--debug"` only tests the variable
            node.left = call("_untainted", node.left)
        return node
