"""Exceptions that nobody has foreseen: they fail the request that brings them up, and end no server."""

import msgspec
import pytest

from coordd.errors import InvariantError
from coordd.messages.acl import AclEnrol, AclSetBindingRule, AclSetMethod
from coordd.messages.client import Error, Read, ReadResult, Subscribe, Written
from coordd.messages.command import (
    AgentRun,
    CheckDetails,
    Command,
    CreateSession,
    Done,
    KvPut,
    LaterFields,
    Register,
    ServiceDefinition,
    ServiceDetails,
    Step,
    Transaction,
)
from coordd.messages.event import FireEvent
from coordd.messages.keyspace import LEASE
from coordd.messages.prepared_query import FindPreparedQuery, PreparedQuery, PutPreparedQuery
from coordd.messages.query import KvGet
from coordd.raft.output import LogEvent
from coordd.server.rpc import validation
from coordd.services.service import SERVICE
from coordd.settings.config import Setting
from coordd.state.machine import Machine
from tests.unit.server import builders
from tests.unit.server.builders import expect
from tests.unit.server.support import RequestHarness, run_until

DEEP = "(" * 400 + "a" + ")" * 400
NESTED = '{"a":' + "[" * 60_000


def broken(*given: object) -> None:
    raise RecursionError("planted")


def test_request_that_raises_is_answered_counted_and_logged_once(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    facts: list[LogEvent] = []
    server.node.on_fact = facts.append
    waits = server.send(Read(KvGet("k"), index=server.node.machine.applied, wait_ms=5000))
    with monkeypatch.context() as patch:
        patch.setattr(Machine, "query", broken)
        for body in (
            Read(KvGet("a")),
            Read(KvGet("a"), "stale"),
            Read(KvGet("a"), "consistent"),
            Subscribe(1, KvGet("a")),
        ):
            assert expect(Error, server.request(body)).code == "internal"
        server.write(KvPut("k", b""))
        assert expect(Error, *server.replies.to(waits)).code == "internal"
    assert server.metrics.requests_failed == 5
    told = [fact.values for fact in facts if fact.name == "request failed"]
    assert len(told) == 1
    assert "planted" in str(told[0]["trace"])
    assert isinstance(server.request(Read(KvGet("a"))), ReadResult), "it goes on answering"


def test_a_program_that_contradicts_itself_ends(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server.node.raft, "step", broken)
    with pytest.raises(InvariantError, match="planted"):
        server.send(Read(KvGet("a"), "consistent"))


def test_leader_survives_an_internal_error_in_its_duties(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server.duties, "tick", broken)
    server.advance(0.1)
    assert server.metrics.requests_failed
    assert isinstance(server.request(builders.write(KvPut("k", b""))), Written)


def test_duties_that_failed_while_they_began_begin_again(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else no session of this leader's time in office would ever end."""
    server.write(Register("n", "10.0.0.1"))
    server.write(CreateSession("s", "n", ttl_ms=10_000, node_checks=()))
    machine = server.node.machine
    assert machine.row_counts["sessions"] == 1
    with monkeypatch.context() as patch:
        patch.setattr(type(machine), "sessions_alive", broken)
        server.depose()
        server.become_leader()
        server.advance(0.1)
    assert machine.row_counts["sessions"] == 1
    run_until(server, lambda: machine.row_counts["sessions"] == 0, 30.0)


@pytest.mark.parametrize(
    "command",
    [
        PutPreparedQuery("t", PreparedQuery("web", name="team-", template=True, regexp=DEEP)),
        PutPreparedQuery("t", PreparedQuery("${bogus", name="team-", template=True)),
        AclEnrol("ABC", bytes(32), "n"),
        FireEvent("e", "deploy", node_filter=DEEP),
        FireEvent("e", "deploy", service_filter="a", tag_filter="(?:a{1000}){1000}"),
        AclSetMethod("m", "jwt", config=NESTED),
        AclSetBindingRule("r", "m", "policy", "x", selector=f"value.a matches `{DEEP}`"),
        Register("n", "10.0.0.1", service_details=(ServiceDetails("s", mesh=NESTED[:8000]),)),
        Register("n", "10.0.0.1", later_fields=(LaterFields("service", "s", {"unknown": 5, "zone": 5}),)),
        Register("n", "10.0.0.1", check_details=(CheckDetails("c", NESTED[:8000]),)),
        Register("n", "10.0.0.1", service_details=(ServiceDetails("s", mesh="[]"),)),
        Register("n", "10.0.0.1", check_details=(CheckDetails("c", '{},{"CheckID":"forged"}'),)),
        Transaction((Step(change=Register("n", "10.0.0.1", check_details=(CheckDetails("c", "5"),))),)),
        AclSetMethod("m", "jwt", config="[]"),
        CreateSession(f"{LEASE}not-a-number", "", ttl_ms=10_000, node_checks=()),
    ],
    ids=lambda command: type(command).__name__,
)
def test_what_others_could_not_read_is_not_written(upgraded: RequestHarness, command: Command) -> None:
    last = upgraded.node.raft.replica.log.last
    assert expect(Error, upgraded.request(builders.write(command))).code == "invalid"
    assert upgraded.node.raft.replica.log.last == last


def test_leader_enforces_field_bounds_but_accepts_existing_values_from_agents(
    upgraded: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    bounded = tuple(
        one._replace(setting=Setting(help="a zone", default="", choices=("", "a"))) if one.name == "zone" else one
        for one in SERVICE
    )
    monkeypatch.setitem(validation._TABLES, "service", bounded)

    def register(zone: str, run: AgentRun | None = None) -> str:
        services, fields = (ServiceDefinition("w", "w"),), (LaterFields("service", "w", {"zone": zone}),)
        return type(
            upgraded.request(builders.write(Register("n", "10.0.0.1", services=services, later_fields=fields, run=run)))
        ).__name__

    assert [register("a"), register("b"), register("b", AgentRun("r"))] == ["Written", "Error", "Written"]


def test_a_bad_pattern_in_the_log_ends_no_server_that_meets_it(
    upgraded: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An earlier version has let it in."""
    monkeypatch.setattr("coordd.server.rpc.validation.require_readable", lambda command: None)
    query = PreparedQuery("web", name="team-", template=True, regexp=DEEP)
    written = expect(Written, upgraded.request(builders.write(PutPreparedQuery("t", query))))
    assert isinstance(written.result, Done)
    assert "nests too deeply" in expect(Error, upgraded.request(Read(FindPreparedQuery("team-x")))).text
    method = upgraded.request(builders.write(AclSetMethod("m", "jwt", config=NESTED)))
    assert "JSON object" in msgspec.json.encode(method).decode()
