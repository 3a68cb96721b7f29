"""Consul's session endpoints, and locks on keys."""

import pytest

from coordd.errors import InvalidError
from coordd.messages.command import CheckDefinition, DestroySession, Register
from coordd.messages.query import ListSessions
from coordd_agent.consul.locks.session import MIN_TTL_NS
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cases import for_each
from tests.unit.agent.support.proxy import command_of

SECOND = 10**9


async def test_session_has_consuls_defaults(consul: ConsulApi) -> None:
    session = await consul.session()
    (shown,) = (await consul.get(f"/v1/session/info/{session}")).json
    assert shown | {"CreateIndex": 0, "ModifyIndex": 0} == {
        "ID": session,
        "Name": "",
        "Node": "here",
        "LockDelay": 15 * SECOND,
        "Behavior": "release",
        "TTL": "",
        "NodeChecks": ["serfHealth"],
        "ServiceChecks": None,
        "CreateIndex": 0,
        "ModifyIndex": 0,
    }


@for_each(
    ("given", "shown"),
    [
        ({"LockDelay": "0.001s"}, SECOND // 1000),
        ({"lockdelay": 20}, 20 * SECOND),
        ({"LockDelay": 30 * SECOND}, 30 * SECOND),
        ({"LockDelay": "10m"}, 600 * SECOND),
        ({"LockDelay": 0}, 0),
    ],
)
async def test_lock_delay_is_a_string_or_a_number(consul: ConsulApi, given: dict[str, object], shown: int) -> None:
    session = await consul.session(**given)
    assert (await consul.get(f"/v1/session/info/{session}")).json[0]["LockDelay"] == shown


@pytest.mark.parametrize(
    ("given", "kept"), [("120s", ""), ("24h", "24h"), ("10.5s", "10.5s"), ("1m", "1m"), ("0s", "0s"), ("", "")]
)
async def test_ttl_is_returned_verbatim(consul: ConsulApi, given: str, kept: str) -> None:
    """The state stores the string only if it is not in whole seconds, which is rare."""
    session = await consul.session(TTL=given)
    (stored,) = consul.cluster.state.value(ListSessions()).sessions
    assert stored.ttl == kept
    assert (await consul.get(f"/v1/session/info/{session}")).json[0]["TTL"] == given


async def test_unreadable_command_is_not_retried(consul: ConsulApi) -> None:
    consul.cluster.proxy.on_request = lambda request: (
        InvalidError("unreadable command") if command_of(request) else None
    )
    response = await consul.put("/v1/session/create", {"TTL": "10s"})
    assert (response.status, "unreadable command" in response.text) == (400, True)
    assert len(consul.cluster.proxy.bodies) == 1


@for_each(
    ("given", "checks"),
    [
        ({"NodeChecks": []}, []),
        ({"Checks": []}, []),
        ({"Checks": ["own"]}, ["own", "serfHealth"]),
        ({"NodeChecks": ["own"]}, ["own"]),
        ({"NodeChecks": [], "Checks": ["own"]}, []),
        ({"NodeChecks": ["own"], "Checks": []}, []),
        ({"NodeChecks": ["own"], "Checks": ["serfHealth"]}, ["own"]),
        ({"Checks": None}, []),
        ({"NodeChecks": None}, []),
    ],
)
async def test_session_checks_combine_as_in_consul(
    consul: ConsulApi, given: dict[str, object], checks: list[str]
) -> None:
    consul.cluster.state.done(Register("here", "10.0.0.1", checks=(CheckDefinition("own", "own", "passing"),)))
    session = await consul.session(**given)
    assert (await consul.get(f"/v1/session/info/{session}")).json[0]["NodeChecks"] == checks


@for_each(
    ("given", "status", "text"),
    [
        ({"TTL": "9s"}, 500, f"Invalid Session TTL '9000000000', must be between [{MIN_TTL_NS // SECOND}s=24h0m0s]"),
        ({"TTL": "25h"}, 500, "Invalid Session TTL '90000000000000'"),
        ({"Behavior": "x"}, 400, "Invalid Behavior setting 'x'"),
        ({"Node": "unknown"}, 500, "Missing node registration"),
        ({"Node": "", "Behavior": "x"}, 400, "Must provide Node"),
        ({"NodeChecks": ["none"]}, 500, "Missing check 'none' registration"),
        ([], 400, "Request decode failed"),
    ],
)
async def test_invalid_session_is_refused(consul: ConsulApi, given: object, status: int, text: str) -> None:
    response = await consul.put("/v1/session/create", given)
    assert response.status == status
    assert response.text.startswith(text)


async def test_session_node_name_is_case_insensitive(consul: ConsulApi) -> None:
    session = await consul.session(Node="HERE")
    assert (await consul.get(f"/v1/session/info/{session}")).json[0]["Node"] == "here"


@pytest.mark.parametrize("given", [{"NodeChecks": ["bad"]}, {"Checks": ["bad"], "NodeChecks": ["none"]}])
async def test_session_with_a_critical_check_is_refused(consul: ConsulApi, given: dict[str, object]) -> None:
    consul.cluster.state.done(Register("here", "10.0.0.1", checks=(CheckDefinition("bad", "bad", "critical"),)))
    response = await consul.put("/v1/session/create", given)
    assert (response.status, response.text) == (500, "Check 'bad' is in critical state")


async def test_unknown_session_gets_consuls_responses(consul: ConsulApi) -> None:
    unknown = "11111111-0000-0000-0000-000000000000"
    assert (await consul.get(f"/v1/session/info/{unknown}")).json == []
    assert (await consul.put(f"/v1/session/destroy/{unknown}")).json is True
    response = await consul.put(f"/v1/session/renew/{unknown}")
    assert (response.status, response.text) == (404, f"Session id '{unknown}' not found")
    assert (await consul.put("/v1/session/renew/x")).status == 400


async def test_lock_is_exclusive_and_released_with_its_session(consul: ConsulApi) -> None:
    holder, other = await consul.session(LockDelay=0), await consul.session(LockDelay=0)
    assert (await consul.put(f"/v1/kv/a?acquire={holder}", b"1")).json is True
    assert (await consul.put(f"/v1/kv/a?acquire={other}", b"2")).json is False
    assert (await consul.put(f"/v1/kv/a?release={other}")).json is False
    (pair,) = (await consul.get("/v1/kv/a")).json
    assert (pair["Session"], pair["LockIndex"]) == (holder, 1)
    await consul.put(f"/v1/session/destroy/{holder}")
    (pair,) = (await consul.get("/v1/kv/a")).json
    assert "Session" not in pair
    assert (await consul.put(f"/v1/kv/a?acquire={other}", b"2")).json is True
    assert (await consul.get("/v1/kv/a")).json[0]["LockIndex"] == 2


async def test_lock_delay_blocks_the_next_holder(consul: ConsulApi) -> None:
    holder, other = await consul.session(LockDelay="1m"), await consul.session()
    assert (await consul.put(f"/v1/kv/a?acquire={holder}")).json is True
    await consul.cluster.apply(DestroySession(holder))
    assert (await consul.put(f"/v1/kv/a?acquire={other}")).json is False


async def test_invalid_session_error_has_the_prefix_that_patroni_expects(consul: ConsulApi) -> None:
    response = await consul.put("/v1/kv/a?acquire=11111111-0000-0000-0000-000000000000")
    assert response.status == 500
    assert response.text.startswith("invalid session")


async def test_session_id_must_be_a_uuid(consul: ConsulApi) -> None:
    response = await consul.put("/v1/kv/a?acquire=x")
    assert (response.status, response.text) == (500, "failed session lookup: index error: UUID must be 36 characters")


async def test_sessions_are_listed_for_all_nodes_or_one(consul: ConsulApi) -> None:
    session = await consul.session()
    assert [row["ID"] for row in (await consul.get("/v1/session/list")).json] == [session]
    assert [row["ID"] for row in (await consul.get("/v1/session/node/here")).json] == [session]
    assert (await consul.get("/v1/session/node/other")).json == []


@for_each(
    ("identity", "error"),
    [
        ("1" * 36, ""),
        ("1" * 35, "UUID must be 36 characters"),
        ("1-1-1-1-1-" + "1" * 26, 'UUID should have maximum of 4 "-"; got 5'),
        ("1" * 35 + "-", "Input (without hyphens) must be even length"),
        ("1" * 35 + "x", "Invalid UUID: encoding/hex: invalid byte: U+0078 'x'"),
    ],
)
async def test_malformed_session_id_gets_consuls_error(consul: ConsulApi, identity: str, error: str) -> None:
    response = await consul.get(f"/v1/session/info/{identity}")
    assert (response.status, response.text) == (
        (400, f"failed session lookup: index error: {error}") if error else (200, "[]")
    )
