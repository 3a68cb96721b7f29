"""Applies `filter=`: removes the items that don't match the expression
(`coordd.expressions.filters`).

Long expressions and regular expressions can be slow for each item. They run in a worker thread
(`access/worker.py`), and fail after `limits.FILTER_TIME`.

An endpoint can push the conditions of `required` down to the servers, which then return fewer rows.
The whole filter is still applied to those rows.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from types import UnionType
from typing import Any, NamedTuple, Union, get_args, get_origin, get_type_hints

from coordd import limits
from coordd.errors import InvalidError, NoLeaderError, TimedOutError
from coordd.expressions.filters import compile_expression, load_parser, required_conditions
from coordd.expressions.patterns import search_budget
from coordd.expressions.schema import Condition, Flag, Items, Map, Number, Shape, Strings, Test, Text
from coordd.processes.garbage import thread_time_without_gc
from coordd_agent.consul import schemas
from coordd_agent.consul.endpoint import Json, Request
from coordd_agent.httpserver.errors import HttpError

_SHORT = 256
"""Length in characters of the longest expression that is evaluated on the event loop."""
MAX_S = limits.FILTER_TIME.size / 1000
"""CPU time limit for one document."""


def is_slow(request: Request) -> bool:
    """Return whether the request's expression must run in a thread."""
    expression = request.first("filter")
    return len(expression) > _SHORT or "matches" in expression


async def of_request(kind: str, request: Request) -> Callable[[Json], Json]:
    """Return a function that applies the request's `filter=` to a document. If the filter `is_slow`,
    the function must run in the worker thread. Raises: HttpError, DeniedError, BusyError."""
    expression = request.first("filter")
    _require_length(expression)
    if expression:
        await load_parser()
    if not is_slow(request):
        return compiled(kind, expression)
    budget = request.cluster.budget
    if request.token and not budget.has_share(request.token):
        # This rejects an unknown token, and gives a valid one turns of its own.
        with suppress(NoLeaderError, TimedOutError):
            await request.cluster.authorizer()
    await budget.in_thread(partial(_validate, kind, expression), request.token)
    # Only the cache keeps the compiled filter: thousands of blocking queries may wait, each with its own.
    return lambda document: compiled(kind, expression)(document)


class Required(NamedTuple):
    """The conditions that every item must satisfy to match a filter. A field is a path such as `Node.Meta`."""

    conditions: tuple[Condition, ...] = ()

    def value(self, field: str) -> str:
        """Return the string that a field must equal, or ""."""
        return next((value for *test, value in self.conditions if test == [_path(field), "=="]), "")

    def members(self, field: str) -> set[str]:
        """Return the strings that a list must contain."""
        return {value for *test, value in self.conditions if test == [_path(field), "contains"]}

    def entries(self, field: str) -> dict[str, str]:
        """Return the entries that a map must have."""
        equalities = ((selector, value) for selector, operator, value in self.conditions if operator == "==")
        return {selector[-1]: value for selector, value in equalities if selector[:-1] == _path(field)}


def _path(field: str) -> tuple[str, ...]:
    return tuple(field.split("."))


async def required(request: Request) -> Required:
    """Return the conditions of the request's `filter=`. A long or invalid expression has none."""
    expression = request.first("filter")
    if not expression or len(expression) > _SHORT:
        return Required()
    await load_parser()
    return _required(expression)


@lru_cache(256)
def _required(expression: str) -> Required:
    conditions = required_conditions(expression)
    # Escapes can produce strings that no query can carry, such as lone surrogates.
    return Required(tuple(each for each in conditions if "".join((*each.selector, each.value)).isprintable()))


def _validate(kind: str, expression: str) -> None:
    compiled(kind, expression)


def _require_length(expression: str) -> None:
    if len(expression) > limits.FILTER.size:
        raise HttpError(400, limits.FILTER.too_large)


def compiled(kind: str, expression: str) -> Callable[[Json], Json]:
    """Return a function that removes non-matching items from a document. Raises: HttpError."""
    if not expression:
        return _everything
    _require_length(expression)
    fields, inside = KINDS[kind]
    try:
        test = compile_expression(expression, fields)
    except InvalidError as error:
        raise HttpError(400, f"Failed to create boolean expression evaluator: {error.text}") from error
    keep = partial(_keep_inside, inside, test) if inside else partial(_keep_items, test)
    return partial(_within_search_budget, keep) if "matches" in expression else keep


def _everything(document: Json) -> Json:
    return document


def _within_search_budget(keep: Callable[[Json], Json], document: Json) -> Json:
    """Limit the time inside an item too: one item can have thousands of strings to search."""
    with search_budget(MAX_S):
        return keep(document)


def _keep_inside(field: str, test: Test, document: Json) -> Json:
    return {**document, field: _keep_items(test, document[field])} if document and document.get(field) else document


def _keep_items(test: Test, items: Json) -> Json:
    if isinstance(items, Iterator):
        items = list(items)  # converting them is not the filter's time
    end = thread_time_without_gc() + MAX_S

    def fits(item: Json) -> bool:
        if thread_time_without_gc() > end:
            raise HttpError(400, "the filter takes too long: simplify it, or narrow the query")
        return test(item)

    if isinstance(items, dict):
        return {name: item for name, item in items.items() if fits(item)}
    return [item for item in items if fits(item)] if isinstance(items, list) else items


# --- fields -------------------------------------------------------------------------------------------------------------


class Kind(NamedTuple):
    fields: Mapping[str, Shape]
    inside: str = ""
    """The field that holds the items, or "" if the document itself is the list or map."""


_NOT_ASKED = frozenset(("CreateIndex", "ModifyIndex", "ExposedPort", "Definition"))
_LEAVES: Mapping[Any, Shape] = {str: Text, int: Number, bool: Flag, Sequence[str]: Strings}


def _fields(document: Any) -> dict[str, Shape]:
    """Return the fields of a type in `schemas.py`, except free-form ones."""
    kinds = {name: _plain(kind) for name, kind in get_type_hints(document).items() if name not in _NOT_ASKED}
    return {name: _shape(kind) for name, kind in kinds.items() if Any not in (kind, *get_args(kind))}


def _shape(kind: Any) -> Shape:
    if get_origin(kind) is Mapping:
        return Map(_shape(get_args(kind)[1]))
    if get_origin(kind) is list:
        return Items(_fields(get_args(kind)[0]))
    return _LEAVES.get(kind) or _fields(kind)


def _plain(kind: Any) -> Any:
    """Return the type without None: `str` for `str | None`."""
    return get_args(kind)[0] if get_origin(kind) in (Union, UnionType) else kind


NODE = _fields(schemas.Node)
SERVICE = _fields(schemas.Service)
CHECK = _fields(schemas.Check)
CATALOG_SERVICE = _fields(schemas.CatalogService)
MEMBER: Mapping[str, Shape] = {"Name": Text, "Addr": Text, "Port": Number, "Tags": Map(Text), "Status": Number}

KINDS: Mapping[str, Kind] = {
    "node": Kind(NODE),
    "service": Kind(SERVICE),
    "check": Kind(CHECK),
    "catalog service": Kind(CATALOG_SERVICE),
    "service of a node": Kind(SERVICE, inside="Services"),
    "health entry": Kind({"Node": NODE, "Service": SERVICE, "Checks": Items(CHECK)}),
    "member": Kind(MEMBER),
}
"""The kinds, by their name in `endpoint.Read.filter`."""
