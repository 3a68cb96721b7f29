"""Sessions and the locks on keys, as Consul's clients use them."""

import pytest

from coordd.messages.command import CheckDefinition, DestroySession, Register
from coordd.messages.query import ListSessions
from coordd_agent.consul.locks.session import MIN_TTL_NS
from tests.unit.agent.consul.served import Served
from tests.unit.agent.support.proxy import reject_commands_above

SECOND = 10**9


async def test_what_is_left_out_has_consuls_defaults(served: Served) -> None:
    session = await served.session()
    (shown,) = (await served.get(f"/v1/session/info/{session}")).json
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


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ({"LockDelay": "0.001s"}, SECOND // 1000),
        ({"lockdelay": 20}, 20 * SECOND),
        ({"LockDelay": 30 * SECOND}, 30 * SECOND),
        ({"LockDelay": "10m"}, 600 * SECOND),
        ({"LockDelay": 0}, 0),
    ],
)
async def test_a_lock_delay_is_text_or_a_number(served: Served, given: dict[str, object], shown: int) -> None:
    session = await served.session(**given)
    assert (await served.get(f"/v1/session/info/{session}")).json[0]["LockDelay"] == shown


@pytest.mark.parametrize(
    ("given", "kept"), [("120s", ""), ("24h", "24h"), ("10.5s", "10.5s"), ("1m", "1m"), ("0s", "0s"), ("", "")]
)
async def test_a_ttl_is_shown_as_it_was_given(served: Served, given: str, kept: str) -> None:
    """The state keeps the text only of those that are not written in seconds, as nearly all are."""
    session = await served.session(TTL=given)
    (found,) = served.cluster.world.value(ListSessions()).sessions  # type: ignore[union-attr]
    assert found.ttl == kept
    assert (await served.get(f"/v1/session/info/{session}")).json[0]["TTL"] == given


async def test_servers_of_level_2_make_a_session_without_the_text_of_its_ttl(served: Served) -> None:
    """Agents may be upgraded before the servers."""
    served.cluster.proxy.on_request = reject_commands_above(2)
    session = await served.session(TTL="24h", Name="long")
    (shown,) = (await served.get(f"/v1/session/info/{session}")).json
    assert (shown["TTL"], shown["Name"]) == ("86400s", "long")


async def test_a_command_that_no_version_reads_is_sent_once(served: Served) -> None:
    served.cluster.proxy.on_request = reject_commands_above(0)
    got = await served.put("/v1/session/create", {"TTL": "10s"})
    assert (got.status, "unreadable command" in got.text) == (400, True)
    assert len(served.cluster.proxy.bodies) == 1


@pytest.mark.parametrize(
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
async def test_a_session_names_its_checks(served: Served, given: dict[str, object], checks: list[str]) -> None:
    served.cluster.world.done(Register("here", "10.0.0.1", checks=(CheckDefinition("own", "own", "passing"),)))
    session = await served.session(**given)
    assert (await served.get(f"/v1/session/info/{session}")).json[0]["NodeChecks"] == checks


@pytest.mark.parametrize(
    ("given", "status", "text"),
    [
        ({"TTL": "9s"}, 500, f"Invalid Session TTL '9000000000', must be between [{MIN_TTL_NS // SECOND}s=24h0m0s]"),
        ({"TTL": "25h"}, 500, "Invalid Session TTL '90000000000000'"),
        ({"Behavior": "x"}, 400, "Invalid Behavior setting 'x'"),
        ({"Node": "nobody"}, 500, "Missing node registration"),
        ({"Node": "", "Behavior": "x"}, 400, "Must provide Node"),
        ({"NodeChecks": ["none"]}, 500, "Missing check 'none' registration"),
        ([], 400, "Request decode failed"),
    ],
)
async def test_what_can_not_be_created(served: Served, given: object, status: int, text: str) -> None:
    got = await served.put("/v1/session/create", given)
    assert got.status == status
    assert got.text.startswith(text)


async def test_a_node_is_found_by_any_spelling_of_its_name(served: Served) -> None:
    session = await served.session(Node="HERE")
    assert (await served.get(f"/v1/session/info/{session}")).json[0]["Node"] == "here"


@pytest.mark.parametrize("given", [{"NodeChecks": ["bad"]}, {"Checks": ["bad"], "NodeChecks": ["none"]}])
async def test_a_critical_check_holds_no_session(served: Served, given: dict[str, object]) -> None:
    """It is found first among those under the old name."""
    served.cluster.world.done(Register("here", "10.0.0.1", checks=(CheckDefinition("bad", "bad", "critical"),)))
    got = await served.put("/v1/session/create", given)
    assert (got.status, got.text) == (500, "Check 'bad' is in critical state")


async def test_an_unknown_session(served: Served) -> None:
    unknown = "11111111-0000-0000-0000-000000000000"
    assert (await served.get(f"/v1/session/info/{unknown}")).json == []
    assert (await served.put(f"/v1/session/destroy/{unknown}")).json is True
    got = await served.put(f"/v1/session/renew/{unknown}")
    assert (got.status, got.text) == (404, f"Session id '{unknown}' not found")
    assert (await served.put("/v1/session/renew/x")).status == 400


async def test_a_key_is_locked_by_one_session_and_freed_with_it(served: Served) -> None:
    one, other = await served.session(LockDelay=0), await served.session(LockDelay=0)
    assert (await served.put(f"/v1/kv/a?acquire={one}", b"1")).json is True
    assert (await served.put(f"/v1/kv/a?acquire={other}", b"2")).json is False
    assert (await served.put(f"/v1/kv/a?release={other}")).json is False
    (pair,) = (await served.get("/v1/kv/a")).json
    assert (pair["Session"], pair["LockIndex"]) == (one, 1)
    await served.put(f"/v1/session/destroy/{one}")
    (pair,) = (await served.get("/v1/kv/a")).json
    assert "Session" not in pair
    assert (await served.put(f"/v1/kv/a?acquire={other}", b"2")).json is True
    assert (await served.get("/v1/kv/a")).json[0]["LockIndex"] == 2


async def test_a_lost_lock_can_not_be_taken_before_its_delay(served: Served) -> None:
    one, other = await served.session(LockDelay="1m"), await served.session()
    assert (await served.put(f"/v1/kv/a?acquire={one}")).json is True
    await served.cluster.apply(DestroySession(one))
    assert (await served.put(f"/v1/kv/a?acquire={other}")).json is False


async def test_the_text_for_an_invalid_session_begins_as_patroni_expects(served: Served) -> None:
    got = await served.put("/v1/kv/a?acquire=11111111-0000-0000-0000-000000000000")
    assert got.status == 500
    assert got.text.startswith("invalid session")


async def test_session_id_must_be_a_uuid(served: Served) -> None:
    got = await served.put("/v1/kv/a?acquire=x")
    assert (got.status, got.text) == (500, "failed session lookup: index error: UUID must be 36 characters")


async def test_lists_are_of_all_nodes_or_one(served: Served) -> None:
    session = await served.session()
    assert [one["ID"] for one in (await served.get("/v1/session/list")).json] == [session]
    assert [one["ID"] for one in (await served.get("/v1/session/node/here")).json] == [session]
    assert (await served.get("/v1/session/node/other")).json == []


@pytest.mark.parametrize(
    ("identity", "fault"),
    [
        ("1" * 36, ""),
        ("1" * 35, "UUID must be 36 characters"),
        ("1-1-1-1-1-" + "1" * 26, 'UUID should have maximum of 4 "-"; got 5'),
        ("1" * 35 + "-", "Input (without hyphens) must be even length"),
        ("1" * 35 + "x", "Invalid UUID: encoding/hex: invalid byte: U+0078 'x'"),
    ],
)
async def test_the_form_of_a_sessions_id(served: Served, identity: str, fault: str) -> None:
    got = await served.get(f"/v1/session/info/{identity}")
    assert (got.status, got.text) == ((400, f"failed session lookup: index error: {fault}") if fault else (200, "[]"))
