"""Tokens stored in prepared queries, expired tokens, and the lookup of deduplicated results."""

import json
from typing import Any

import pytest
from msgspec.structs import replace

from coordd.messages import levels
from coordd.messages.acl import AclSetToken, Grants
from coordd.messages.command import AclBootstrap, AclPutPolicy, Done, Register, RegisterClient, ServiceDefinition
from coordd.messages.coordinate import Coordinate, ListCoordinates, UpdateCoordinates
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.query import ServiceHealth
from coordd.state.access.permissions import ACL_WRITE
from tests.support.state.harness import StateHarness, hashed, with_rules

SECRET_HASH = hashed("lent")
RULES = '{"service": {"web": "read"}}'
EXPIRES = 5_000_000_000
QUERY = PreparedQuery("web", "q", datacenters=("dc2",), token="lent")
EXTENDED: tuple[dict[str, Any], ...] = (
    {"datacenters": ("dc2", "dc3")},
    {"nearest_datacenters": 1},
    {"nearest_datacenters": -1},
)


def lend(state: StateHarness, level: int) -> None:
    state.raise_level(level)
    state.done(AclBootstrap("root", bytes(32)))
    state.done(AclPutPolicy("web", RULES))
    state.done(AclSetToken("lent", SECRET_HASH, grants=Grants(("web",)), expires=EXPIRES))
    state.done(PutPreparedQuery("id", QUERY, secret_hash=SECRET_HASH))


def edit(**fields: Any) -> PutPreparedQuery:
    return PutPreparedQuery("id", replace(QUERY, **fields), create=False, owner="editor")


@pytest.mark.parametrize("fields", EXTENDED, ids=str)
def test_editor_needs_the_secret_to_extend_failover(state: StateHarness, fields: dict[str, Any]) -> None:
    lend(state, 11)
    assert "requires that token's secret" in state.failed(edit(**fields), "denied")
    state.done(replace(edit(**fields), secret_hash=SECRET_HASH))
    state.done(edit(datacenters=()))


@pytest.mark.parametrize("fields", EXTENDED, ids=str)
def test_below_level_11_the_leader_denies_extending_failover(state: StateHarness, fields: dict[str, Any]) -> None:
    lend(state, 10)
    assert ACL_WRITE.permission in state.machine.required(edit(**fields))
    assert ACL_WRITE.permission not in state.machine.required(edit(ttl="1s"))
    state.done(edit(**fields))  # an entry of an earlier version keeps its effect


def test_token_counts_as_deleted_from_its_expiry_on(state: StateHarness) -> None:
    lend(state, 11)
    machine, query = state.machine, ServiceHealth("web", prepared="id")
    assert not machine.has_expired("lent", EXPIRES - 1)
    assert machine.failing_over(query, "dc2", EXPIRES - 1) == QUERY
    assert machine.has_expired("lent", EXPIRES)
    assert machine.failing_over(query, "dc2", EXPIRES) is None
    assert machine.expiring_tokens(0, EXPIRES)
    assert not machine.expiring_tokens(EXPIRES, 1 << 64)


@pytest.mark.parametrize(
    ("readable", "fields", "date", "expected"),
    [
        pytest.param("web1 web2 edge db1", {}, 0, {"web1": "web1", "web2": "web2", "_near": "edge"}, id="all"),
        pytest.param("web1", {}, 0, {"web1": "web1"}, id="one instance"),
        pytest.param("edge", {}, 0, {}, id="no instance"),
        pytest.param("web1 edge", {}, EXPIRES, {}, id="expired token"),
        pytest.param("web1 edge", {"near": ""}, 0, {}, id="unsorted"),
        pytest.param("web1 edge", {"token": ""}, 0, {}, id="no token"),
        pytest.param("web1 edge", {"name": "other"}, 0, {}, id="unknown query"),
    ],
)
def test_query_reveals_only_positions_that_it_sorts_by_and_its_token_may_read(
    state: StateHarness, readable: str, fields: dict[str, Any], date: int, expected: dict[str, str]
) -> None:
    lend(state, levels.SUPPORTED)
    positions = {node: Coordinate(height=number) for number, node in enumerate(("web1", "web2", "db1", "edge"), 1)}
    for node in positions:
        state.done(Register(node, "10.0.0.1", services=(ServiceDefinition(node, node.rstrip("12")),)))
    state.done(UpdateCoordinates(tuple(positions.items())))
    rules = {"service": {"web": "read"}, "node": dict.fromkeys(readable.split(), "read")}
    state.done(AclPutPolicy("web", json.dumps(rules)))
    query = replace(QUERY, **{"name": "nearest", "near": "edge"} | fields)
    state.done(PutPreparedQuery("id2", query, secret_hash=SECRET_HASH if query.token else b""))
    result = state.machine.query(ListCoordinates(prepared="nearest"), with_rules("{}"), date=date).value
    assert dict(result.nodes) == {name: positions[node] for name, node in expected.items()}


def test_rules_of_a_token_are_found_by_its_accessor(state: StateHarness) -> None:
    lend(state, 11)
    assert state.machine.rules_of("lent").rules == (RULES,)
    assert state.machine.rules_of("").rules == ()


def test_result_of_a_write_is_kept_by_client_and_number(state: StateHarness) -> None:
    state.done(RegisterClient("agent", 7))
    state.run(AclBootstrap("root", bytes(32)), 7, 1)
    clients = state.machine.clients
    assert [clients.result_of(*write) for write in ((7, 1), (7, 2), (8, 1))] == [Done(2), None, None]
