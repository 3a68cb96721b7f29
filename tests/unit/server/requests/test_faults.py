"""Tests that an unexpected exception fails only its request, and not the server."""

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
from coordd.state.machine import StateView
from tests.support.server import builders
from tests.support.server.builders import expect
from tests.support.server.harness import RequestHarness, run_until

DEEP = "(" * 400 + "a" + ")" * 400
NESTED = '{"a":' + "[" * 60_000


def broken(*given: object) -> None:
    raise RecursionError("planted")


def test_request_that_raises_is_answered_counted_and_logged_once(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    events: list[LogEvent] = []
    server.node.on_event = events.append
    waits = server.send(Read(KvGet("k"), index=server.node.machine.applied, wait_ms=5000))
    with monkeypatch.context() as patch:
        patch.setattr(StateView, "query", broken)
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
    failures = [event.values for event in events if event.name == "request failed"]
    assert len(failures) == 1
    assert "planted" in str(failures[0]["trace"])
    assert isinstance(server.request(Read(KvGet("a"))), ReadResult), "the server keeps responding"


def test_exception_in_the_raft_core_is_fatal(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_failed_start_of_leader_duties_is_retried(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise no session would expire during this leader's term."""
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


@pytest.mark.slow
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
def test_command_that_readers_could_not_parse_is_refused(single: RequestHarness, command: Command) -> None:
    last = single.last_index
    assert expect(Error, single.request(builders.write(command))).code == "invalid"
    assert single.last_index == last


def test_leader_enforces_field_bounds_but_accepts_existing_values_from_agents(
    single: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    bounded = tuple(
        field._replace(setting=Setting(help="a zone", default="", choices=("", "a"))) if field.name == "zone" else field
        for field in SERVICE
    )
    monkeypatch.setitem(validation._TABLES, "service", bounded)

    def register(zone: str, run: AgentRun | None = None) -> str:
        services, fields = (ServiceDefinition("w", "w"),), (LaterFields("service", "w", {"zone": zone}),)
        return type(
            single.request(builders.write(Register("n", "10.0.0.1", services=services, later_fields=fields, run=run)))
        ).__name__

    assert [register("a"), register("b"), register("b", AgentRun("r"))] == ["Written", "Error", "Written"]


def test_invalid_pattern_in_the_log_fails_only_its_query(
    single: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An earlier version accepted such patterns."""
    monkeypatch.setattr("coordd.server.rpc.validation.require_readable", lambda command: None)
    monkeypatch.setattr("coordd.server.requests.logins.verification.Logins.check_method", lambda *arguments: True)
    query = PreparedQuery("web", name="team-", template=True, regexp=DEEP)
    written = expect(Written, single.request(builders.write(PutPreparedQuery("t", query))))
    assert isinstance(written.result, Done)
    assert "nests too deeply" in expect(Error, single.request(Read(FindPreparedQuery("team-x")))).text
    method = single.request(builders.write(AclSetMethod("m", "jwt", config=NESTED)))
    assert "JSON object" in msgspec.json.encode(method).decode()
