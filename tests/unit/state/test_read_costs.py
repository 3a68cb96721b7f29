"""Counts a server's work for everyday reads of a large state."""

from functools import partial
from unittest.mock import Mock

import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.messages import command as c
from coordd.messages import query as q
from coordd.messages.pages import joined
from coordd.state import pages, queries
from tests.support.state.harness import StateHarness, with_rules

SOME_SERVICES = with_rules('{"node_prefix": {"": "read"}, "service_prefix": {"s": "read"}}')


@pytest.mark.parametrize("authorizer", [ALLOW_ALL, SOME_SERVICES], ids=["unrestricted", "restricted"])
def test_view_of_a_node_for_dns_costs_nothing_for_its_services(state: StateHarness, authorizer: Authorizer) -> None:
    """Each change of any check on the node reads this view again."""
    view, steps = q.NodeCatalog("N1", brief_checks=True, without_services=True), []
    state.raise_level()
    state.node("n1")
    for numbers in (range(10), range(10, 100)):
        for name in (f"s{number}" for number in numbers):
            check = c.CheckDefinition(name, name, "passing", name)
            state.done(c.Register("n1", "10.0.0.1", services=(c.ServiceDefinition(name, name),), checks=(check,)))
        [entry] = state.get(q.Catalog, view, authorizer).entries
        assert [info.check.id for info in entry.checks] == ["serfHealth"]
        steps.append(state.sqlite_steps(partial(state.ask, view, authorizer)))
    assert steps[0] == steps[1]


@pytest.mark.parametrize("rack", ["r7", "r\t7"])
def test_services_on_nodes_with_metadata_decode_only_those_nodes(
    state: StateHarness, monkeypatch: pytest.MonkeyPatch, rack: str
) -> None:
    for number in range(20):
        meta, service = {"rack": rack[:-1] + str(number), "os": "linux"}, c.ServiceDefinition("id", f"s{number}")
        state.done(c.Register(f"n{number}", "10.0.0.1", meta=meta, services=(service,)))
    query = q.ListServices(node_meta=(("rack", rack), ("os", "linux")))
    assert state.get(q.ServiceNames, query, with_rules('{"service_prefix": {"s": "read"}}')).services == (("s7", ()),)
    assert not state.get(q.ServiceNames, q.ListServices(node_meta=(("rack", rack), ("os", "bsd")))).services
    monkeypatch.setattr(queries, "from_json", decode := Mock(wraps=queries.from_json))
    assert state.get(q.ServiceNames, query).services == (("s7", ()),)
    assert decode.call_count == 1 + (1 if rack.isprintable() else 20)  # the tags, and the metadata


def test_page_of_names_is_measured_at_once(state: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    keys = tuple(f"k{number:02}" for number in range(30))
    for key in keys:
        state.done(c.KvPut(key, b""))
    monkeypatch.setattr(pages, "MAX_KEYS", 20)
    monkeypatch.setattr(pages, "_encode", encode := Mock(wraps=pages._encode))
    assert state.value(q.KvList("", keys_only=True, after="")) == q.Keys(keys[:20], "k19")
    assert state.value(q.KvList("", keys_only=True, after="k19")) == q.Keys(keys[20:])
    assert encode.call_count == 2
    monkeypatch.setattr(pages, "MAX_BYTES", 12)
    assert state.value(q.KvList("", keys_only=True, after="")) == q.Keys(keys[:3], "k02")


def test_joining_pages_of_names_hashes_none() -> None:
    class Unhashable(str):
        __slots__ = ()
        __hash__ = None  # type: ignore[assignment]

    listed = [q.Keys(tuple(map(Unhashable, names.split()))) for names in ("a b/", "", "b/", "b/ c", "d")]
    assert joined(listed) == q.Keys(("a", "b/", "c", "d"))
