"""Renders a prepared query template for the requested name.

With a template `geo-` whose service is `${name.suffix}`, the name `geo-web` gives the service
`web`. Strings may contain `${…}` with one of

    name.full   name.prefix   name.suffix     the requested name; the template's name; the remainder
    match(n)                                  group n of the template's regular expression (0: whole match), or ""
    agent.segment                             always ""
    "text"   12   40 + 2                      constants; numbers can be combined with + - * / %

`$${` is an escape for a literal `${`.

All strings of a query share one budget of terms and of output. The number of terms does not depend
on the name, so a template that was accepted has enough of them for every name.
"""

import re
from collections.abc import Callable

import msgspec

from coordd import limits
from coordd.errors import InvalidError
from coordd.expressions.patterns import compile_pattern
from coordd.messages.prepared_query import PreparedQuery

_TOKEN = re.compile(r'\s*(?:(?P<word>[A-Za-z_][\w.]*)|(?P<number>[0-9]+)|"(?P<text>[^"]*)"|(?P<sign>[^\s]))')
_INTEGER = re.compile("-?[0-9]{1,18}")
_OPERATORS: dict[str, Callable[[int, int], int]] = {
    "+": lambda left, right: left + right,
    "-": lambda left, right: left - right,
    "*": lambda left, right: left * right,
    "/": lambda left, right: (abs(left) // abs(right)) * (1 if left * right >= 0 else -1),
    "%": lambda left, right: abs(left) % abs(right) * (1 if left >= 0 else -1),
}
"""Division rounds towards 0."""
_END = "end of string"


class _OverBudgetError(InvalidError):
    """The query as a whole is too large, so the error names no string."""


class _Budget:
    def __init__(self) -> None:
        self._terms = self._characters = 0

    def charge_term(self) -> None:
        self._terms += 1
        if self._terms > limits.QUERY_TEMPLATE.size:
            raise _OverBudgetError(limits.QUERY_TEMPLATE.too_large)

    def charge_output(self, text: str) -> str:
        self._characters += len(text)
        if self._characters > limits.QUERY_TEMPLATE_OUTPUT.size:
            raise _OverBudgetError(limits.QUERY_TEMPLATE_OUTPUT.too_large)
        return text


def render(query: PreparedQuery, name: str) -> PreparedQuery:
    """Render the template for this name. The query must have passed `query_sizes.size_refusal`, as
    all stored ones have. Raises: InvalidError, which names the invalid string or the limit."""
    if len(name) > limits.QUERY_TEMPLATE_NAME.size:
        raise InvalidError(limits.QUERY_TEMPLATE_NAME.too_large)
    budget = _Budget()
    groups = compile_pattern(query.regexp).groups(name) if query.regexp else ()
    values = {
        "name.full": name,
        "name.prefix": query.name,
        "name.suffix": name[len(query.name) :],
        "agent.segment": "",
    }

    def text(value: str, where: str) -> str:
        if "${" not in value:
            return value
        try:
            return _Interpolator(value, values, groups, budget).render()
        except _OverBudgetError:
            raise
        except InvalidError as error:
            raise InvalidError(f"Bad format '{value}' in Service.{where}: {error.text}") from error

    def strings(templates: tuple[str, ...], where: str) -> tuple[str, ...]:
        return tuple(text(template, f"{where}[{number}]") for number, template in enumerate(templates))

    def table(templates: dict[str, str], where: str) -> dict[str, str]:
        return {key: text(value, f"{where}[{key}]") for key, value in templates.items()}

    tags = strings(query.tags, "Tags")
    return msgspec.structs.replace(
        query,
        service=text(query.service, "Service"),
        tags=tuple(tag for tag in tags if tag) if query.remove_empty_tags else tags,
        near=text(query.near, "Near"),
        ignore_checks=strings(query.ignore_checks, "IgnoreCheckIDs"),
        node_meta=table(query.node_meta, "NodeMeta"),
        service_meta=table(query.service_meta, "ServiceMeta"),
        datacenters=strings(query.datacenters, "Failover.Datacenters"),
    )


class _Interpolator:
    """Interpolates one string, from left to right."""

    def __init__(self, text: str, values: dict[str, str], groups: tuple[str, ...], budget: _Budget) -> None:
        self._text, self._values, self._groups, self._budget = text, values, groups, budget
        self._at = self._calls = 0

    def render(self) -> str:
        parts = []
        while (start := self._text.find("${", self._at)) >= 0:
            if self._text[start - 1 : start] == "$":
                self._budget.charge_term()
                parts.append(self._text[self._at : start - 1] + "${")
                self._at = start + 2
                continue
            parts.append(self._text[self._at : start])
            self._at = start + 2
            parts.append(self._budget.charge_output(self._expression()))
            self._take('"}"', lambda kind, sign: sign == "}")
        return "".join(parts) + self._text[self._at :]

    def _expression(self) -> str:
        """Parse an expression. `*`, `/` and `%` bind tighter than `+` and `-`."""
        start, total = self._at, self._product()
        while sign := self._accept_operator("+-"):
            total = self._evaluate(total, sign, self._product(), start)
        return total

    def _product(self) -> str:
        start, product = self._at, self._value()
        while sign := self._accept_operator("*/%"):
            product = self._evaluate(product, sign, self._value(), start)
        return product

    def _accept_operator(self, signs: str) -> str:
        """Consume and return the next token if it is one of these operators. Otherwise return
        ""."""
        match = _TOKEN.match(self._text, self._at)
        if match is None or match.lastgroup != "sign" or match["sign"] not in signs:
            return ""
        self._at = match.end()
        return match["sign"]

    def _evaluate(self, left: str, sign: str, right: str, start: int) -> str:
        if not (_INTEGER.fullmatch(left) and _INTEGER.fullmatch(right)):
            raise self._error(start, f"{sign} takes numbers")
        if sign in "/%" and not int(right):
            raise self._error(start, "divide by zero")
        return str(_OPERATORS[sign](int(left), int(right)))

    def _value(self) -> str:
        self._budget.charge_term()
        start, minus = self._at, self._accept_operator("-")
        kind, token = self._take("expression", lambda kind, token: kind != "sign")
        value = self._named(token, start) if kind == "word" else token
        return self._evaluate("0", minus, value, start) if minus else value

    def _named(self, name: str, start: int) -> str:
        if self._text[self._at : self._at + 1] == "(":
            self._at += 1
            self._calls += 1
            if self._calls > limits.QUERY_TEMPLATE_CALLS.size:
                raise self._error(start, limits.QUERY_TEMPLATE_CALLS.too_large)
            argument = self._expression()
            self._take('")"', lambda kind, sign: sign == ")")
            return self._call(name, argument, start)
        if name not in self._values:
            raise self._error(start, f"unknown variable accessed: {name}")
        return self._values[name]

    def _call(self, name: str, argument: str, start: int) -> str:
        if name != "match":
            raise self._error(start, f"unknown function called: {name}")
        if not _INTEGER.fullmatch(argument):
            raise self._error(start, "match takes a number")
        number = int(argument)
        return self._groups[number] if 0 <= number < len(self._groups) else ""

    def _take(self, expected: str, fits: Callable[[str, str], bool]) -> tuple[str, str]:
        """Consume the next token, and return its kind and text."""
        match = _TOKEN.match(self._text, self._at)
        kind = (match.lastgroup or "") if match is not None else ""
        token = match[kind] if match is not None else _END
        if match is None or not fits(kind, token):
            shown = token if match is None else f'"{token}"'
            raise self._error(self._at, f"expected {expected} but found {shown}", "parse error at ")
        self._at = match.end()
        return kind, token

    def _error(self, at: int, text: str, before: str = "") -> InvalidError:
        line = self._text.count("\n", 0, at) + 1
        column = at - self._text.rfind("\n", 0, at)
        return InvalidError(f"{before}{line}:{column}: {text}")
