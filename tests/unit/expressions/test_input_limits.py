"""Input at and beyond each limit on filters, regular expressions, events and prepared queries."""

import itertools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import MagicMock, patch

import pytest

from coordd import limits
from coordd.errors import InvalidError
from coordd.expressions.patterns import compile_pattern
from coordd.limits.limit import Limit
from coordd.messages.event import FireEvent
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.refusals import Refused
from coordd.server.rpc.validation import require_readable
from coordd.services.query_templates import render
from coordd.state.events import events
from coordd_agent.consul.filtering import compiled
from coordd_agent.httpserver.errors import HttpError
from tests.support.costs import DEEP, LARGE, memory_cap


class Case(NamedTuple):
    limit: Limit
    excess: str
    send: Callable[[int], object]
    """Gives the product an input that grows with the number."""
    accepted: int
    refused: int
    error: str = ""
    """If it is not the limit's own."""


def filter_nodes(expression: str) -> object:
    return compiled("node", expression)([{"Node": "web"}])


def filter_checks(count: int) -> object:
    """Filter one item, whose searches each take 1 ms. On a real clock, a stall could exceed their own limit."""
    entry = {"Checks": [{"Output": "a"}] * count}
    with patch("coordd.expressions.patterns.time", SimpleNamespace(thread_time=itertools.count(0, 0.001).__next__)):
        return compiled("health entry", r"Checks.Output matches `\w+\s\d`")([entry])


def put_query(**fields: Any) -> None:
    require_readable(PutPreparedQuery("id", PreparedQuery("web", "q", template=True, **fields)))


def store_event(**fields: Any) -> None:
    """Run the state's checks of an event, on rows that accept anything."""
    rows = MagicMock()
    rows.events.count, rows.limits.events = 0, 1
    events.fire(rows, FireEvent("id", "e", **fields))


CASES = (
    Case(limits.FILTER, LARGE, lambda n: filter_nodes("Node == a".ljust(n)), 8192, 8193),
    Case(limits.FILTER, DEEP, lambda n: filter_nodes("not " * n + "Node == a"), 64, 65),
    Case(limits.FILTER_PATTERNS, LARGE, lambda n: filter_nodes(" or ".join(["Node matches `a{999}`"] * n)), 32, 33),
    Case(limits.FILTER_TIME, LARGE, filter_checks, 900, 1100, "matching takes too long"),
    Case(limits.PATTERN, LARGE, lambda n: compile_pattern("a" * n), 1024, 1025),
    Case(limits.PATTERN, DEEP, lambda n: compile_pattern("(" * n + ")" * n), 31, 32, "nests too deeply"),
    Case(limits.PATTERN_REPEAT, LARGE, lambda n: compile_pattern(f"a{{{n}}}"), 1000, 1001, "invalid repeat count"),
    Case(limits.PATTERN_ATOMS, LARGE, lambda n: compile_pattern("a{0,512}" * n), 8, 9, "invalid repeat count"),
    Case(limits.COMPILED_PATTERN, LARGE, lambda n: compile_pattern("(?:" * n + "ab" + ")+" * n), 10, 31),
    Case(limits.COMPILED_PATTERN, LARGE, lambda n: compile_pattern("[" + r"\W" * n + "]{500}"), 1, 500),
    Case(
        limits.PATTERN_SEARCH_TIME,
        LARGE,
        lambda n: compile_pattern("^(a|aa)+$").matches("a" * n + "b"),
        5,
        100,
        "the regular expression takes too long",
    ),
    Case(limits.EVENT_PATTERNS, LARGE, lambda n: require_readable(FireEvent("id", "e", b"", *[r"\w{999}"] * n)), 2, 3),
    Case(limits.EVENT, LARGE, lambda n: store_event(payload=bytes(n - 1)), 512, 513, "at most 512 bytes"),
    Case(limits.EVENT_FILTER, LARGE, lambda n: store_event(tag_filter="a" * n), 1024, 1025, "than 1024 characters"),
    Case(
        limits.PREPARED_QUERY_LIST, LARGE, lambda n: put_query(tags=("${match(1)}",) * n), 128, 129, "most 128 values"
    ),
    Case(limits.PREPARED_QUERY_STRING, LARGE, lambda n: put_query(near="a" * n), 1024, 1025, "than 1024 characters"),
    Case(limits.QUERY_TEMPLATE, LARGE, lambda n: put_query(tags=("${1+1+1+1}" * 4,) * n), 64, 65),
    Case(limits.QUERY_TEMPLATE, LARGE, lambda n: put_query(tags=("$${" * 16,) * n), 64, 65),
    Case(
        limits.QUERY_TEMPLATE_CALLS,
        LARGE,
        lambda n: render(PreparedQuery("${" + "match(" * n + "0" + ")" * n + "}", regexp="0"), "0"),
        100,
        101,
    ),
    Case(limits.QUERY_TEMPLATE_NAME, LARGE, lambda n: render(PreparedQuery("${name.full}"), "a" * n), 512, 513),
    Case(
        limits.QUERY_TEMPLATE_OUTPUT,
        LARGE,
        lambda n: render(PreparedQuery("web", tags=("${name.full}" * 2,) * n), "a" * 512),
        64,
        65,
    ),
)


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.limit.subject}-{case.excess}")
def test_input_beyond_a_limit_is_refused(case: Case) -> None:
    with memory_cap():
        case.send(case.accepted)
        with pytest.raises((InvalidError, HttpError, Refused)) as raised:
            case.send(case.refused)
    text = str(raised.value) if isinstance(raised.value, Refused) else getattr(raised.value, "text", "")
    assert (case.error or (case.limit.too_deep if case.excess == DEEP else case.limit.too_large)) in text
