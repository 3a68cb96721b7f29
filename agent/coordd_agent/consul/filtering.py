"""Applies `filter=`: removes the items that don't match the expression
(`coordd.expressions.filters`).

Long expressions and regular expressions can be slow for each item. They run in a worker thread
(`SerialWorker`), and fail after one second of CPU time.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from types import UnionType
from typing import Any, NamedTuple, ParamSpec, TypeVar, Union, get_args, get_origin, get_type_hints

from coordd.errors import InvalidError
from coordd.expressions.filters import MAX_LENGTH, compile_expression, load_parser
from coordd.expressions.schema import Flag, Items, Map, Number, Shape, Strings, Text
from coordd.processes.garbage import thread_time_without_gc
from coordd_agent.consul import schemas
from coordd_agent.consul.endpoint import Json, Request
from coordd_agent.httpserver.errors import HttpError

P = ParamSpec("P")
T = TypeVar("T")
_CACHED = 512
_SHORT = 256
"""Length in characters of the longest expression that is evaluated on the event loop."""
MAX_S = 1.0
"""CPU time limit for one document."""


class SerialWorker:
    """Runs slow jobs in a thread, one at a time, so that clients can't occupy more than one CPU."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def run(self, work: Callable[P, T], *given: P.args, **named: P.kwargs) -> T:
        """Run `work` after all earlier jobs, and return its result or raise its exception."""
        async with self._lock:
            return await asyncio.to_thread(work, *given, **named)


def is_slow(request: Request) -> bool:
    """Return whether the request's expression must run in a thread."""
    expression = request.first("filter")
    return len(expression) > _SHORT or "matches" in expression


async def of_request(kind: str, request: Request, aside: SerialWorker) -> Callable[[Json], Json]:
    """Return a function that applies the request's `filter=` to a document. Raises: HttpError."""
    if expression := request.first("filter"):
        await load_parser()
    return await aside.run(compiled, kind, expression) if is_slow(request) else compiled(kind, expression)


def compiled(kind: str, expression: str) -> Callable[[Json], Json]:
    """Return a function that removes non-matching items from a document. Raises: HttpError."""
    if not expression:
        return _everything
    if len(expression) > MAX_LENGTH:
        raise HttpError(400, f"the filter has more than {MAX_LENGTH} characters")
    try:
        return _compile(kind, expression)
    except InvalidError as error:
        raise HttpError(400, f"Failed to create boolean expression evaluator: {error.text}") from error


def _everything(document: Json) -> Json:
    return document


@lru_cache(_CACHED)
def _compile(kind: str, expression: str) -> Callable[[Json], Json]:
    """Raises: InvalidError if the expression is invalid."""
    fields, inside = KINDS[kind]
    test = compile_expression(expression, fields)

    def keep(document: Json) -> Json:
        if inside:
            return {**document, inside: keep_items(document[inside])} if document and document.get(inside) else document
        return keep_items(document)

    def keep_items(items: Json) -> Json:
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

    return keep


# --- fields -------------------------------------------------------------------------------------------------------------


class Kind(NamedTuple):
    fields: Mapping[str, Shape]
    inside: str = ""
    """The field that holds the items, or "" if the document itself is the list or map."""


_NOT_ASKED = frozenset(("CreateIndex", "ModifyIndex", "ExposedPort"))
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
