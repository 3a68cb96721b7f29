"""The expression language of `?filter=`."""

import contextlib
import itertools
import threading
import time
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd import limits
from coordd.errors import InvalidError
from coordd.messages.command import Register, ServiceDefinition
from coordd_agent.consul import filtering
from coordd_agent.consul.endpoint import Json
from coordd_agent.consul.filtering import compiled
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.services.registrations import register
from tests.unit.agent.consul.served import ConsulApi

NODES: Json = [
    {"Node": "web-1", "Meta": {"rack": "r1"}, "TaggedAddresses": None},
    {"Node": "web-2", "Meta": {"rack": "r2", "odd key": 'a"b'}},
    {"Node": "db", "Meta": None},
]
ENTRIES: Json = [
    {"Service": {"Port": 80, "Tags": ["v1"]}, "Checks": [{"Status": "critical"}, {"Status": "passing"}]},
    {"Service": {"Tags": [], "EnableTagOverride": True}, "Checks": []},
]


@pytest.mark.parametrize(
    ("expression", "left"),
    [
        ("Node == db", [2]),
        ('Node == "db"', [2]),
        ("Node != `db`", [0, 1]),
        ("Node matches `^web-[0-9]$`", [0, 1]),
        ("Node not matches `1`", [1, 2]),
        ("web in Node", [0, 1]),
        ("web not in Node", [2]),
        ("Node contains web", [0, 1]),
        ("Node not contains web", [2]),
        ("Meta.rack == r1", [0]),
        ("Meta.rack != r1", [1, 2]),
        ("Meta.rack is empty", [2]),
        ("Meta.rack is not empty", [0, 1]),
        ("Meta is empty", [2]),
        ("rack in Meta", [0, 1]),
        (r'Meta["odd key"] == "a\"b"', [1]),
        ("Node == db or Node contains web and Meta.rack == r2", [1, 2]),
        ("(Node == db or Node contains web) and Meta.rack == r2", [1]),
        ("not Node == db and not (Meta.rack == r1)", [1]),
        ("  Node\n ==\tdb ", [2]),
        ("ID is empty", [0, 1, 2]),
    ],
)
def test_filter_selects_matching_nodes(expression: str, left: list[int]) -> None:
    assert compiled("node", expression)(NODES) == [NODES[number] for number in left]


@pytest.mark.parametrize(
    ("expression", "left"),
    [
        ("Checks.Status == critical", [0]),
        ("Checks.Status != critical", [0]),
        ("Checks is empty", [1]),
        ("v1 in Service.Tags", [0]),
        ('"" in Service.Tags', []),
        ('"" in Node.Meta', []),
        ("Service.Port == 80", [0]),
        ("Service.Port == `0x50`", [0]),
        ("Service.Port != 80", [1]),
        ("Service.EnableTagOverride == true", [1]),
    ],
)
def test_filter_matches_lists_numbers_and_booleans(expression: str, left: list[int]) -> None:
    assert compiled("health entry", expression)(ENTRIES) == [ENTRIES[number] for number in left]


def test_filter_applies_to_map_values_and_nested_maps() -> None:
    services = {"a": {"Service": "web"}, "b": {"Service": "db"}}
    assert compiled("service", "Service == db")(services) == {"b": {"Service": "db"}}
    document = {"Node": {}, "Services": services}
    assert compiled("service of a node", "Service == db")(document) == {
        "Node": {},
        "Services": {"b": {"Service": "db"}},
    }
    assert compiled("service of a node", "Service == db")(None) is None


@pytest.mark.parametrize(
    ("expression", "reason"),
    [
        ("Node", "1:5 (4): no match found"),
        ("Node ==", "1:8 (7): no match found"),
        ("Node == a b", "no match found"),
        ("(Node == a", "no match found"),
        ('Node == "a', "no match found"),
        ("Bogus == 1", 'Selector "Bogus" is not valid'),
        ("Node.Name == 1", 'Selector "Node.Name" is not valid'),
        ("Meta == 1", 'Invalid match operator "Equal" for selector "Meta"'),
        ("Meta not matches x", 'Invalid match operator "Not Matches" for selector "Meta"'),
        ('Node == "\\="', "invalid string literal"),
        ('Node matches "["', 'Failed to compile regular expression "["'),
        ("not " * (limits.FILTER.depth + 1) + "Node == a", "levels"),
        ("(" * 5000 + "Node == a" + ")" * 3000, "levels|no match"),
    ],
)
def test_invalid_filter_is_refused(expression: str, reason: str) -> None:
    with pytest.raises(HttpError) as raised:
        compiled("node", expression)
    assert raised.value.status == 400
    assert raised.value.text.startswith("Failed to create boolean expression evaluator: ")
    assert any(part in raised.value.text for part in reason.split("|"))


@pytest.mark.parametrize(
    ("selector", "value", "reason"),
    [
        ("Service.Port", "http", 'strconv.ParseInt: parsing "http": invalid syntax'),
        ("Service.Port", str(1 << 63), f'strconv.ParseInt: parsing "{1 << 63}": value out of range'),
        ("Service.EnableTagOverride", "yes", 'strconv.ParseBool: parsing "yes": invalid syntax'),
    ],
)
def test_type_error_names_its_selector(selector: str, value: str, reason: str) -> None:
    with pytest.raises(HttpError) as raised:
        compiled("health entry", f"{selector} == {value}")
    assert raised.value.text.endswith(f': Failed to coerce value "{value}" for selector "{selector}": {reason}')


def test_filter_length_and_run_time_are_limited() -> None:
    with pytest.raises(HttpError, match="characters"):
        compiled("node", "x" * (limits.FILTER.size + 1))
    began = time.thread_time()
    with pytest.raises(InvalidError, match="takes too long"):
        compiled("node", "Node matches `^(a+)+$`")([{"Node": "a" * 4000 + "b"}])
    assert time.thread_time() - began < 1


@pytest.mark.parametrize(
    "terms",
    [
        [f'Node == "web-{number}"' for number in range(2, 102)],
        [rf"Node matches `(?i)^\bweb-{number}(\.[a-z]+)?$`" for number in range(2, 52)],
        [f"ID matches `^{number}[0-9a-f]{{8}}(-[0-9a-f]{{4}}){{3}}-[0-9a-f]{{12}}$`" for number in range(50)]
        + ["Node == `web-2`"],
    ],
    ids=["equal", "matches", "uuid"],
)
def test_long_ordinary_filter_is_accepted(terms: list[str]) -> None:
    assert compiled("node", " or ".join(terms))(NODES) == [NODES[1]]


def test_time_limit_excludes_the_conversion_of_items(monkeypatch: pytest.MonkeyPatch) -> None:
    converted: list[Json] = []

    def convert(node: Json) -> Json:
        converted.append(node)
        return node

    monkeypatch.setattr(filtering, "thread_time_without_gc", lambda: len(converted) * filtering.MAX_S)
    assert compiled("node", "Node matches web")(map(convert, NODES)) == NODES[:2]


@given(st.text('Node=!()not andor"`.[]ab1\\ ', max_size=60))
def test_any_string_is_compiled_or_refused(expression: str) -> None:
    with contextlib.suppress(HttpError):
        compiled("node", expression)(NODES)


@pytest.mark.parametrize("path", ["/v1/catalog/nodes", "/v1/agent/services", "/v1/catalog/services"])
@pytest.mark.usefixtures("real_io")
async def test_slow_filter_runs_in_a_thread(consul: ConsulApi, path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A long filter runs in a thread, with a limit on its CPU time."""
    threads = set[int]()
    await consul.agent.local.change(lambda known: register(known, ServiceDefinition("web", "web"), ()))
    await consul.cluster.apply(Register("n1", "10.0.0.1", services=(ServiceDefinition("web", "web"),)))
    name = "Service" if path.startswith("/v1/agent") else "Node"
    expression = quote(" or ".join([f"{name} == web"] * 200 + [f"{name} != x"]))

    def thread_time() -> float:
        threads.add(threading.get_ident())
        return 0.0

    monkeypatch.setattr(filtering, "thread_time_without_gc", thread_time)
    response = await consul.get(f"{path}?filter={expression}")
    assert (response.status, bool(response.json)) == (200, True)
    assert threads
    assert threading.get_ident() not in threads
    monkeypatch.setattr(filtering, "thread_time_without_gc", itertools.count(0, 2).__next__)
    response = await consul.get(f"{path}?filter={expression}+")  # not the cached response
    assert (response.status, "takes too long" in response.text) == (400, True)
