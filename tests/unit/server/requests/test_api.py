"""Tests the authorization, validation and replies of every kind of request."""

import json
from collections.abc import Callable, Iterator
from typing import Any, get_args
from unittest.mock import Mock

import msgspec
import pytest

from coordd.errors import DamagedError
from coordd.messages import acl, acl_query, archive, groups, key_quotas, key_versions, keyspace, mirror, two_phase
from coordd.messages import command as c
from coordd.messages import query as q
from coordd.messages.client import (
    AgentBeat,
    Body,
    Credit,
    Error,
    HeartbeatAck,
    Info,
    InfoRequest,
    Keepalive,
    LogRequest,
    LogTail,
    Ok,
    Read,
    ReadResult,
    Renewed,
    RenewSession,
    Request,
    Servers,
    ServersRequest,
    Subscribe,
    Unsubscribe,
    View,
    Write,
    Written,
)
from coordd.messages.codec import MAX_COMMAND_BYTES, MAX_VALUE_BYTES, encode_request
from coordd.messages.command import KvDelete, KvPut
from coordd.messages.coordinate import Coordinate, UpdateCoordinates
from coordd.messages.datacenter import DatacentersRequest, Elsewhere
from coordd.messages.entry import CommandHeader, encode_command
from coordd.messages.keyspace import Choice, KvChange, Put
from coordd.messages.lock import GetLockGraph, ListSessionLocks, LostLock, WantedLock
from coordd.messages.peer import AppendEntries, ReadIndexRequest, ReadIndexResponse
from coordd.messages.renewals import Renewal
from coordd.messages.server_health import GetServerStatuses, SetServerStatus
from coordd.messages.timeline import NoteLeader, NoteLeaderMove, Timeline
from coordd.messages.value_count import MAX_VALUES
from coordd.server.requests.audit import Audit
from coordd.server.requests.writes import RESET_FILE
from coordd.server.runtime.metrics import ServerMetrics
from coordd.state.access import permissions
from coordd.state.locks import holders
from coordd.state.locks.sessions import SessionAlive
from coordd.types import LogSlice
from tests.support.server import harness as support
from tests.support.server.builders import expect, put, write
from tests.support.server.harness import MakeServer, RequestHarness, agreeing_response, code, run_until
from tests.unit.server.acl_setup import NOBODY, ROOT, SECRETS, USER, hashed, secured
from tests.unit.server.requests.examples import BODIES, COMMANDS
from tests.unit.state.example_queries import (
    ACL_QUERIES,
    INTERNAL_QUERIES,
    OPEN_QUERIES,
    QUERIES,
    QUERIES_WITH_PERMISSION,
)

pytestmark = pytest.mark.slow


SUBSCRIBER = b"subscriber"
"""A separate connection, since other tests on the shared server expect theirs to have no subscriptions."""


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RequestHarness]:
    """Yield a secured server for all tests that leave the state unchanged."""
    server = RequestHarness(tmp_path_factory.mktemp("refusing"), 3)
    server.become_leader()
    yield secured(lambda: server)
    server.close()


@pytest.fixture
def guarded(make_server: MakeServer) -> RequestHarness:
    return secured(make_server)


FREE_COMMANDS = {c.AclBootstrap, acl.AclStart, acl.AclEnrol}
"""Commands that need no permission. They work once, and the state machine refuses them afterwards."""
INTERNAL = {
    c.SetNodeStatus,
    c.ExpireSessions,
    c.ExpireKeys,
    keyspace.CapHistoryAllowance,
    c.ExpireClients,
    c.RaiseFeatureLevel,
    acl.AclExpireTokens,
    mirror.CopyKeys,
    NoteLeader,
    NoteLeaderMove,
    SetServerStatus,
    groups.BelongTo,
    groups.EndMove,
    c.PrepareTransaction,
    c.DecideTransaction,
    two_phase.ResolveIntent,
    two_phase.ForgetCommits,
}


def test_examples_cover_every_kind() -> None:
    assert set(COMMANDS) == set(get_args(c.Command))
    assert set(QUERIES) == set(get_args(q.Query))
    assert set(BODIES) == set(get_args(Body))


def state(server: RequestHarness) -> list[bytes]:
    """Return the contents of the state, without its log position."""
    connection = server.node.machine._connection
    tables = [name for (name,) in connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")]
    keep = sorted(name for name in tables if name not in ("meta", "digests", "clients"))
    return [repr(connection.execute(f"SELECT * FROM {name}").fetchall()).encode() for name in keep]


@pytest.mark.parametrize("token", [NOBODY, ""])
@pytest.mark.parametrize("kind", COMMANDS, ids=lambda kind: kind.__name__)
def test_command_without_its_permission_is_denied(shared: RequestHarness, kind: type, token: str) -> None:
    before, last = state(shared), shared.last_index
    body = shared.request(write(COMMANDS[kind]), token=token)
    if kind in FREE_COMMANDS:
        assert code(body) == "Written"
    else:
        assert code(body) == "denied"
        assert shared.last_index == last  # refused before it was proposed
    assert state(shared) == before
    assert not any(secret in repr(body) for secret in SECRETS)


@pytest.mark.parametrize("kind", sorted(INTERNAL, key=str), ids=lambda kind: kind.__name__)
def test_internal_command_is_denied_to_a_management_token(shared: RequestHarness, kind: type) -> None:
    assert code(shared.request(write(COMMANDS[kind]), token=ROOT)) == "denied"


@pytest.mark.parametrize("kind", sorted(set(COMMANDS) - INTERNAL, key=str))
def test_management_token_may_send_every_other_command(guarded: RequestHarness, kind: type) -> None:
    assert code(guarded.request(write(COMMANDS[kind]), token=ROOT)) == "Written"


@pytest.mark.parametrize("consistency", ["default", "consistent", "stale", "subscription"])
@pytest.mark.parametrize("kind", QUERIES, ids=lambda kind: kind.__name__)
def test_query_hides_what_the_token_may_not_read(shared: RequestHarness, kind: type, consistency: Any) -> None:
    request = Subscribe(1, QUERIES[kind]) if consistency == "subscription" else Read(QUERIES[kind], consistency)
    body = shared.request(request, token=NOBODY, connection=SUBSCRIBER)
    if kind in QUERIES_WITH_PERMISSION | INTERNAL_QUERIES:
        assert code(body) == "denied"
    elif kind not in OPEN_QUERIES:
        assert isinstance(body, ReadResult | View)
        if isinstance(body.value, q.Transacted):
            assert body.value.keys == ()
        elif isinstance(body.value, Timeline):
            assert {row.kind for row in body.value.rows} == {"server"}  # changes of leaders are public
        else:
            rows, *more = msgspec.structs.astuple(body.value)
            assert rows == ()
            assert not any(more)
    request = Subscribe(2, QUERIES[kind]) if consistency == "subscription" else request
    whole = shared.request(request, token=ROOT, connection=SUBSCRIBER)
    if kind in INTERNAL_QUERIES:
        assert code(whole) == "denied"
        return
    assert isinstance(whole, ReadResult | View)
    empty = {
        q.ListLocks,
        ListSessionLocks,
        GetLockGraph,
        q.ListChecks,
        mirror.ListCopies,
        mirror.ListAside,
        groups.ListGroups,
        GetServerStatuses,
        key_versions.ListVersions,
        key_versions.ListVersionedPrefixes,
        key_quotas.ListQuotas,
    }
    if kind not in empty | ACL_QUERIES:
        assert msgspec.structs.astuple(whole.value)[0] != ()
    assert not any(secret in repr(reply) for reply in (body, whole) for secret in SECRETS)


@pytest.mark.parametrize("kind", BODIES, ids=lambda kind: kind.__name__)
def test_request_is_authorized(shared: RequestHarness, kind: type) -> None:
    body, expected = BODIES[kind]
    number = shared.send(body, token=NOBODY)
    replies = shared.replies.to(number)
    assert [code(reply) for reply in replies] == ([expected] if expected else [])


@pytest.mark.parametrize("kind", BODIES, ids=lambda kind: kind.__name__)
def test_unknown_token_is_denied_and_never_echoed(shared: RequestHarness, kind: type) -> None:
    guess = "guess-secret-9999"
    number = shared.send(BODIES[kind][0], token=guess)
    free = (Credit, Unsubscribe, Keepalive, ServersRequest, Elsewhere, DatacentersRequest)
    answers = shared.codes(number)
    assert answers == ([BODIES[kind][1]] if BODIES[kind][1] and kind in free else [] if kind is Credit else ["denied"])
    assert guess not in repr(shared.replies.bodies)


def test_denied_write_names_the_missing_permission(guarded: RequestHarness) -> None:
    body = expect(Error, guarded.request(write(c.KvPut("other/a", b"2")), token=USER))
    assert body.text == "permission denied: token with AccessorID 'user' lacks permission 'key:write' on \"other/a\""


def test_narrow_token_is_limited_to_its_rules(guarded: RequestHarness) -> None:
    assert code(guarded.request(write(c.KvPut("mine/b", b"2")), token=USER)) == "Written"
    assert code(guarded.request(AgentBeat("n1"), token=USER)) == "HeartbeatAck"
    assert code(guarded.request(AgentBeat("n2"), token=USER)) == "denied"
    assert code(guarded.request(RenewSession("session1"), token=USER)) == "Renewed"


def test_operator_cannot_choose_the_secret_of_a_group(guarded: RequestHarness) -> None:
    guarded.write_all(
        c.AclPutPolicy("o", '{"operator": "write"}'), c.AclPutToken("o", hashed("operator"), ("o",)), token=ROOT
    )
    assert code(guarded.request(write(groups.AddGroup("tmp", "dc1", "x" * 32)), token="operator")) == "Written"
    (row,) = guarded.node.machine.groups()
    for secret in ("x" * 32, row.secret):
        assert code(guarded.request(Read(q.KvGet("other/a")), token=secret)) == "denied"
        assert code(guarded.request(write(c.KvPut("other/a", b"2")), token=secret)) == "denied"
    assert code(guarded.request(Read(mirror.ReadCopy("other/", mirror.CopiedTo())), token="x" * 32)) == "denied"


def test_server_status_for_etcd_needs_no_permission(guarded: RequestHarness) -> None:
    servers = expect(Servers, guarded.request(ServersRequest(state=True)))
    assert servers.state is not None
    assert (servers.state.applied, servers.state.disk_full) == (guarded.node.machine.applied, False)


@pytest.mark.parametrize("has_lease", [True, False])
def test_transaction_names_its_denied_steps(
    guarded: RequestHarness, has_lease: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guarded.node, "lease_still_valid", lambda: has_lease)
    steps = (c.Step(change=c.KvPut("mine/a", b"2")), c.Step(change=c.KvPut("other/a", b"2")))
    body = expect(Written, guarded.request(write(c.Transaction(steps)), token=USER))
    assert isinstance(body.result, q.Transacted)
    (error,) = body.result.errors
    assert (error.step, error.code) == (1, "denied")
    assert error.text.endswith("""lacks permission 'key:write' on "other/a\"""")
    assert code(guarded.request(write(c.Transaction(steps[:1])), token=USER)) == "Written"
    reply = expect(
        Written, guarded.request(write(c.Transaction((steps[0], c.Step(look=c.Look("key", "other/a"))))), token=USER)
    )
    assert isinstance(reply.result, q.Transacted)
    assert (reply.result.errors, reply.result.keys) == ((), ())


def test_transaction_with_too_many_steps_is_refused_before_authorization(make_server: MakeServer) -> None:
    server, steps = make_server(), (c.Step(),) * 257
    last = server.last_index
    assert code(server.request(write(c.Transaction(steps)))) == "invalid"
    assert code(server.request(Read(q.ReadTransaction(steps)))) == "invalid"
    assert server.last_index == last


def test_only_internal_commands_are_denied_before_acl_bootstrap(server: RequestHarness) -> None:
    assert code(server.request(write(c.KvPut("a", b"1")))) == "Written"
    assert code(server.request(InfoRequest())) == "Info"
    assert code(server.request(write(c.ExpireClients(1, ())))) == "denied"


# --- a state that does not have the token yet ---

NEW = "new-secret-0004"


@pytest.fixture
def lagging(guarded: RequestHarness) -> RequestHarness:
    """Return a secured follower that lacks an entry which its leader has acknowledged."""
    guarded.depose()
    guarded.run()
    return guarded


def answer_read_index(server: RequestHarness) -> None:
    """Answer the server's read index request with an index beyond its log."""
    server.run_once()
    (request,) = server.sent(ReadIndexRequest)
    missing = server.last_index + 1
    response = ReadIndexResponse(request.term, server.peers[0], server.me, request.request, missing)
    server.receive(response)
    server.run()


def catch_up(server: RequestHarness, entry: bytes) -> None:
    """Answer the read index request, and then append the missing entry."""
    answer_read_index(server)
    log, leader, term = server.node.raft.replica.log, server.peers[0], server.node.raft.replica.term
    missing = log.last + 1
    entries = LogSlice(missing, [entry], ((missing, term),))
    server.receive(AppendEntries(term, leader, server.me, 1, log.last, log.term(log.last) or 0, missing, entries))
    server.run()


def new_token() -> bytes:
    return encode_command(CommandHeader(1, 0, 0, 0), c.encode(c.AclPutToken("new", hashed(NEW), ("some",))))


@pytest.mark.parametrize(
    "body",
    [Read(q.KvGet("mine/a"), "consistent"), Read(q.KvGet("mine/a"), "stale"), Subscribe(1, q.KvGet("mine/a"))],
    ids=["consistent", "stale", "subscription"],
)
def test_lagging_server_does_not_deny_an_acknowledged_token(lagging: RequestHarness, body: Body) -> None:
    lines: list[bytes] = []
    lagging.clients.api._audit = Audit(lines.append, reads=True)
    number = lagging.enqueue(body, token=NEW)
    catch_up(lagging, new_token())
    (reply,) = lagging.replies.to(number)
    assert isinstance(reply, ReadResult | View), reply
    assert isinstance(reply.value, q.KvPairs)
    assert reply.value.pairs[0].value == b"1"
    assert [json.loads(line)["accessor"] for line in lines] == ["new"]


@pytest.mark.parametrize("credit", [8, 0])
@pytest.mark.parametrize("kind", [Read, Subscribe])
def test_invalid_token_is_denied_once_that_is_certain(lagging: RequestHarness, kind: type, credit: int) -> None:
    query = q.KvGet("mine/a")
    number = lagging.enqueue(Read(query, "consistent") if kind is Read else Subscribe(1, query, credit), token="guess")
    catch_up(lagging, put("mine/a"))
    assert lagging.codes(number) == ["denied"]
    assert (len(lagging.clients.watches), len(lagging.clients.reads.quota)) == (0, 0)


def test_confirmed_denial_does_not_make_the_next_one_final(lagging: RequestHarness) -> None:
    read = Read(q.KvGet("mine/a"), "stale")
    first = lagging.enqueue(read, token=NEW)
    catch_up(lagging, put("mine/a"))
    second = lagging.enqueue(read, token=NEW)
    catch_up(lagging, new_token())
    assert (lagging.codes(first), lagging.codes(second)) == (["denied"], ["ReadResult"])


def test_default_read_with_a_new_token_is_redirected_to_the_leader(lagging: RequestHarness) -> None:
    assert code(lagging.request(Read(q.KvGet("mine/a")), token=NEW)) == "not-leader"


@pytest.mark.parametrize("body", [Subscribe(1, q.KvGet("mine/a")), AgentBeat("n1")], ids=["subscription", "beat"])
def test_uncertain_token_is_redirected_if_the_state_stays_stale(lagging: RequestHarness, body: Body) -> None:
    number = lagging.enqueue(body, token=NEW, budget_ms=3_600_000)
    answer_read_index(lagging)
    assert lagging.replies.to(number) == []
    term = lagging.node.raft.replica.term
    for _ in range(52):  # the leader is alive, but sends no entries
        lagging.depose(term)
        lagging.advance(0.1)
    assert lagging.codes(number) == ["timed-out"]
    assert (len(lagging.clients.watches), len(lagging.clients.reads.quota)) == (0, 0)


def test_subscriptions_with_unconfirmed_tokens_count_against_the_read_quota(make_server: MakeServer) -> None:
    server = make_server(pending_reads=64)
    server.send(write(c.AclBootstrap("root", hashed(ROOT))))
    server.peers_respond = False
    numbers = [server.enqueue(Subscribe(n, q.KvGet("a")), token=NEW) for n in range(17)]
    server.run()
    assert server.codes(numbers[16]) == ["busy"], "a connection gets a quarter of the quota"
    assert len(server.clients.watches) == 16


def block_without_token(server: RequestHarness, connections: int) -> list[str]:
    """Send one blocking query without a token on each connection, and return the replies' codes."""
    read = Read(q.KvList("x"), "stale", index=1 << 62, wait_ms=600_000)
    numbers = [server.enqueue(read, budget_ms=3_600_000, connection=b"%d" % n) for n in range(connections)]
    server.run()
    return [code(answer) for number in numbers for answer in server.replies.to(number)]


def test_unauthenticated_clients_leave_quota_for_those_with_a_token(make_server: MakeServer) -> None:
    server = make_server(watches=16)
    server.send(write(c.AclBootstrap("root", hashed(ROOT))))
    assert block_without_token(server, 16) == ["busy"] * 12
    assert code(server.request(Subscribe(1, q.KvGet("a")), token=ROOT)) == "View"


def test_without_acls_any_client_may_use_the_free_quota(make_server: MakeServer) -> None:
    assert block_without_token(make_server(watches=16), 16) == []


def test_replaced_unconfirmed_subscription_is_not_authorized(lagging: RequestHarness) -> None:
    number = lagging.enqueue(Subscribe(1, q.KvGet("mine/a")), token=NEW)
    again = lagging.enqueue(Subscribe(1, q.KvGet("mine/a")), token=USER)
    catch_up(lagging, new_token())
    assert lagging.replies.to(number) == []
    assert {code(answer) for answer in lagging.replies.to(again)} == {"View"}
    assert len(lagging.clients.watches) == 1


def test_lagging_server_does_not_deny_a_heartbeat_with_a_new_token(lagging: RequestHarness) -> None:
    lagging.receive_heartbeats(0)
    number = lagging.enqueue(AgentBeat("n1"), token=NEW)
    catch_up(lagging, new_token())
    assert lagging.codes(number) == ["HeartbeatAck"]


@pytest.mark.parametrize("body", [write(c.KvPut("mine/a", b"2")), RenewSession("session1"), Read(q.KvGet("mine/a"))])
def test_leader_without_a_lease_denies_nothing(guarded: RequestHarness, body: Body) -> None:
    guarded.peers_respond = False
    guarded.now += 0.25  # longer than the lease
    number = guarded.send(body, token=NEW)
    assert guarded.replies.to(number) == []
    guarded.depose()
    guarded.run()
    assert guarded.codes(number) == ["no-leader"]


def test_denial_is_withheld_if_the_lease_expired_meanwhile(guarded: RequestHarness) -> None:
    machine = guarded.node.machine
    authorizer = machine.authorizer

    def slow(secret: str) -> object:
        guarded.now += 0.25  # the process was paused
        machine.authorizer = authorizer
        return authorizer(secret)

    machine.authorizer = slow
    number = guarded.enqueue(Read(q.KvGet("mine/a")), token=NEW)
    guarded.clients.receive(guarded.clock)
    assert guarded.replies.to(number) == []
    guarded.run()
    assert guarded.codes(number) == ["denied"]


# --- writes -----------------------------------------------------------------------------------------------------------


def test_write_is_answered_when_applied(server: RequestHarness) -> None:
    number = server.enqueue(write(c.KvPut("a", b"1")))
    server.run_once()
    assert server.replies.to(number) == []
    server.run()
    expect(Written, *server.replies.to(number))


def test_deduplicated_write_takes_effect_once(server: RequestHarness) -> None:
    registered = expect(Written, server.request(write(c.RegisterClient("me"))))
    client = registered.result.index
    bodies = [server.request(write(c.KvPut("a", b"1"), client=client, number=1, lowest=1)) for _ in range(3)]
    assert bodies[0] == bodies[1] == bodies[2]
    assert code(server.request(write(c.RegisterClient(), client=client, number=2, lowest=1))) == "invalid"


@pytest.mark.parametrize("field", ["client", "number", "lowest"])
@pytest.mark.parametrize("number", [-1, -(1 << 63), 1 << 63, (1 << 64) - 1])
def test_out_of_range_numbers_are_refused_without_harm(server: RequestHarness, field: str, number: int) -> None:
    body = server.request(write(c.KvPut("a", b"1"), **{"client": 1, "number": 1, "lowest": 1, field: number}))
    assert code(body) == "invalid"
    assert code(server.request(write(c.KvPut("a", b"1")))) == "Written"


def test_write_past_its_deadline_is_not_proposed(server: RequestHarness) -> None:
    last = server.last_index
    for budget in (0, -5):
        assert code(server.request(write(c.KvPut("a", b"1")), budget_ms=budget)) == "timed-out"
    assert server.last_index == last


def test_unconfirmed_write_has_an_unknown_outcome_at_its_deadline(server: RequestHarness) -> None:
    server.peers_respond = False
    number = server.send(write(c.KvPut("a", b"1")), budget_ms=100)
    assert server.replies.to(number) == []
    server.advance(0.2)
    assert server.codes(number) == ["outcome-unknown"]


def test_write_has_an_unknown_outcome_when_leadership_is_lost(server: RequestHarness) -> None:
    server.peers_respond = False
    number = server.send(write(c.KvPut("a", b"1")))
    server.depose()
    server.run()
    assert server.codes(number) == ["outcome-unknown"]


def test_follower_redirects_to_the_leader(server: RequestHarness) -> None:
    server.depose()
    for body in (write(c.KvPut("a", b"1")), Read(q.KvGet("a")), RenewSession("s"), Keepalive(5)):
        answer = expect(Error, server.request(body))
        assert (answer.code, answer.hint) == ("not-leader", "10.0.0.2:8311")


@pytest.mark.parametrize("command", [b"\xc0", msgspec.msgpack.encode(["zz", 1]), b"\x91\xa2kp", b"\x05"])
def test_unreadable_command_is_refused(make_server: MakeServer, command: bytes) -> None:
    assert code(make_server().request(Write(msgspec.Raw(command)))) == "invalid"


def test_unreadable_archive_rows_take_no_space_in_the_log(guarded: RequestHarness) -> None:
    assert (
        code(guarded.request(write(archive.BeginRestore("r", archive.ArchiveInfo(1, 1, 0, 1, False))), token=ROOT))
        == "Written"
    )
    before = guarded.node.machine.applied
    node = ("n1", "", "10.0.0.1", "no map", "{}", 1, 1)
    body = expect(
        Error,
        guarded.request(write(archive.RestoreRows("r", 0, msgspec.msgpack.encode([["nodes", [node]]]))), token=ROOT),
    )
    assert body.text.startswith("table nodes, row ('n1',): column meta")
    assert guarded.node.machine.applied == before


def test_oversized_command_is_refused_with_the_limit(make_server: MakeServer) -> None:
    body = expect(Error, make_server().request(write(c.KvPut("a", bytes(MAX_COMMAND_BYTES)))))
    assert body.code == "invalid"
    assert str(MAX_COMMAND_BYTES) in body.text


@pytest.mark.parametrize("kind", [q.KvGet, q.KvList, q.NodeCatalog, q.ServiceHealth, q.ListLocks])
@pytest.mark.parametrize("make_body", [Read, lambda query: Subscribe(1, query)], ids=["read", "subscription"])
def test_overlong_name_is_refused(server: RequestHarness, kind: type, make_body: Callable[[q.Query], Body]) -> None:
    """A blocking query for such a name would hold as much memory as the largest request."""
    refused = expect(Error, server.request(make_body(kind("é" * 1025))))
    assert (refused.code, refused.text) == ("invalid", "a name, key or token exceeds the limit of 2048 bytes")
    assert len(server.clients.watches) == 0
    assert code(server.request(make_body(kind("é" * 1024)))) in ("ReadResult", "View")


def test_error_text_is_bounded(server: RequestHarness) -> None:
    assert code(server.request(Read(q.KvGet("a")), token="x" * 2_049)) == "invalid"
    server.send(write(c.AclBootstrap("root", hashed(ROOT))))
    denied = expect(Error, server.request(write(c.KvPut("k" * 60_000, b""))))
    assert denied.code == "denied"
    assert len(denied.text) < 5000


def test_command_that_grows_when_reencoded_has_the_same_limit(guarded: RequestHarness) -> None:
    numbers = [0] * 30_000
    others = [["n" * 60_000, [[], 0, 0, 0]]] * 26
    raw = msgspec.msgpack.encode(["co", [*others, ["n", [numbers, 0, 0, 0]]]])
    assert len(raw) < MAX_COMMAND_BYTES
    body = expect(Error, guarded.request(Write(msgspec.Raw(raw)), token=ROOT))
    assert (body.code, str(MAX_COMMAND_BYTES) in body.text) == ("invalid", True)


def test_largest_command_may_grow_by_the_leaders_additions(guarded: RequestHarness) -> None:
    """The leader adds the owner to a command that creates a session, which may take it over the size limit."""

    def sized(last: int) -> Write:
        values = bytes(MAX_VALUE_BYTES), bytes(MAX_VALUE_BYTES), bytes(100_000), bytes(last)
        puts = (c.Step(change=c.KvPut(f"k{number}", value)) for number, value in enumerate(values))
        return write(c.Transaction((c.Step(change=c.CreateSession("new", "n1", node_checks=())), *puts)))

    longest = sized(500_000 + MAX_COMMAND_BYTES - len(sized(500_000).command))
    assert len(longest.command) == MAX_COMMAND_BYTES
    answer = expect(Written, guarded.request(longest, token=ROOT))
    assert isinstance(answer.result, q.Transacted)
    assert answer.result.errors == ()


def test_login_command_has_the_size_limit_of_commands(guarded: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    command = acl.AclSetToken("a", bytes(MAX_COMMAND_BYTES))
    monkeypatch.setattr("coordd.server.requests.logins.verification.Logins.command", lambda *_: command)
    applied = guarded.node.machine.applied
    assert code(guarded.request(acl_query.Login("none", b"x", "a", b""))) == "invalid"
    assert guarded.node.machine.applied == applied


SMALL = 400_000
MANY: dict[str, Any] = {
    "coordinates": ["w", ["co", [["n1", [[], 0, 0, 0]]] * SMALL]],
    "services": ["w", ["cr", "n1", "", "", {}, {}, [["", ""]] * SMALL]],
    "services in a transaction": ["w", ["tr", [[None, ["cr", "n1", "", "", {}, {}, [["", ""]] * SMALL]]]]],
    "steps": ["r", ["qx", [[]] * SMALL]],
    "sessions": ["sr", "s", [""] * SMALL],
    "unknown fields": ["sv", [0] * SMALL],
}


@pytest.mark.parametrize("body", MANY.values(), ids=MANY)
def test_request_with_too_many_values_is_refused_before_decoding(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch, body: Any
) -> None:
    """Decoding would block the loop for seconds, and the leader would be deposed."""
    monkeypatch.setattr("coordd.server.requests.api.decode_request", None)
    server.inbox.frames.append((b"c", msgspec.msgpack.encode([1, 77, "", 1000, body])))
    server.run()
    answer = expect(Error, *server.replies.to(77))
    assert (answer.code, f"more than {MAX_VALUES} values" in answer.text) == ("invalid", True)


@pytest.mark.parametrize(
    "command",
    [
        UpdateCoordinates((("n1", Coordinate()),) * 1025),
        c.Register("n1", "", services=(c.ServiceDefinition("a", "a"),) * 1025),
        c.Transaction((c.Step(change=c.Register("n1", "", checks=(c.CheckDefinition("a", "a"),) * 205)),) * 5),
    ],
    ids=lambda command: type(command).__name__,
)
def test_command_with_too_many_parts_is_refused_before_lookups(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch, command: c.Command
) -> None:
    monkeypatch.setattr(server.node.machine, "required", None)
    answer = expect(Error, server.request(write(command)))
    assert (answer.code, "more than 1024 services" in answer.text) == ("invalid", True)


def test_largest_registration_of_an_agent_is_accepted(guarded: RequestHarness) -> None:
    """It has an agent's full batch of services, each with far more tags and metadata than usual."""
    meta = {f"key{number}": "value" for number in range(64)}
    services = tuple(
        c.ServiceDefinition(f"web{number}", "web", tuple(f"tag{tag}" for tag in range(256)), meta=meta)
        for number in range(64)
    )
    answer = expect(Written, guarded.request(write(c.Register("n1", "10.0.0.1", services=services)), token=ROOT))
    assert isinstance(answer.result, c.Done), answer


@pytest.mark.parametrize("frame", [b"", b"\x00", b"\xff" * 100])
def test_request_without_a_readable_id_is_dropped(server: RequestHarness, frame: bytes) -> None:
    server.inbox.frames.append((b"c", frame))
    server.run()
    assert server.replies.bodies == []


def test_request_of_another_protocol_version_gets_an_error(server: RequestHarness) -> None:
    server.inbox.frames.append((b"c", encode_request(Request(99, 1, "", 1, Credit(1)))))
    server.run()
    ((_, reply),) = server.replies.bodies
    assert expect(Error, reply).reason == "UNREADABLE_REQUEST"


def test_pending_writes_apply_backpressure(make_server: MakeServer) -> None:
    server = make_server(pending_writes=16)
    server.peers_respond = False
    for _ in range(16):
        server.enqueue(write(c.KvPut("a", b"1")))
    server.run_once()
    assert server.clients.full
    number = server.enqueue(write(c.KvPut("a", b"2")))
    server.run_once()
    assert (len(server.clients.proposals), server.replies.to(number)) == (16, [])
    server.peers_respond = True
    for _ in range(10):
        server.persist()
        server.deliver_peer_responses()
        server.run_once()
    assert server.codes(number) == ["Written"]


def test_stuck_writes_do_not_delay_keepalives(make_server: MakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """The disks of both followers hang. They store nothing but keep their leader, which alone can renew a session."""
    server = make_server(pending_writes=16)
    server.write(c.CreateSession("s", "", ttl_ms=10_000, node_checks=()))
    monkeypatch.setattr(
        support, "agreeing_response", lambda sent: None if isinstance(sent, AppendEntries) else agreeing_response(sent)
    )
    for _ in range(16):
        server.enqueue(write(c.KvPut("a", b"1")))
    server.advance(1.5)
    assert code(server.request(RenewSession("s"))) == "Renewed"
    assert code(server.request(write(c.KvPut("a", b"2")))) == "busy"


# --- renewals and heartbeats ---


def test_session_is_renewed_only_by_a_confirmed_leader(server: RequestHarness) -> None:
    """Without a lease the leader confirms by a heartbeat round, since the lease may be forfeited for the whole term."""
    server.write(c.CreateSession("s", "", ttl_ms=20_000, node_checks=()))
    assert server.request(RenewSession("s")) == Renewed(20_000)
    leading = server.node.raft.replica.leading
    assert leading is not None
    leading.lease_until, leading.lease_forfeited = 0.0, True
    assert server.request(RenewSession("s")) == Renewed(20_000)
    server.peers_respond = False
    number = server.send(RenewSession("s"))
    assert server.replies.to(number) == [], "no peer confirms the leadership"


def test_renewal_reports_a_forced_release(guarded: RequestHarness) -> None:
    for session in ("one", "two"):
        for command in (
            c.CreateSession(session, "", ttl_ms=20_000, node_checks=()),
            c.AcquireLocks(session, (WantedLock(session),)),
            c.ForceLockRelease(session, "it hangs"),
        ):
            assert code(guarded.request(write(command), token=ROOT)) == "Written"
    token = guarded.node.machine.applied
    lost = tuple(LostLock(session, session, token - at, "it hangs") for session, at in (("one", 4), ("two", 1)))
    assert guarded.request(RenewSession("one"), token=ROOT) == Renewed(20_000, lost=lost[:1])
    assert guarded.request(RenewSession("one", ("two",)), token=ROOT) == Renewed(20_000, (), lost)


@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize("kind", ["exclusive", "shared", "key"])
def test_forced_release_lasts_a_full_ttl_while_replicated_time_is_behind(
    server: RequestHarness, kind: str, has_new_leader: bool
) -> None:
    """The time catches up at one percent, which exceeds the holder's margin if the TTL is long."""
    server.wall += 3600
    server.write_all(
        c.CreateSession("old", "", ttl_ms=30_000, node_checks=()),
        c.CreateSession("new", "", ttl_ms=600_000, node_checks=()),
        c.KvPut("l", b"", acquire="old")
        if kind == "key"
        else c.AcquireLocks("old", (WantedLock("l", kind == "shared"),)),
        c.ForceLockRelease("l", "it hangs", of_key=kind == "key"),
    )
    if has_new_leader:
        server.depose()
        server.become_leader()
    server.advance(1.0)

    def gain_s(seconds: float) -> float:
        """Return by how much the replicated time outruns the monotonic clock in this period."""
        start = server.duties.state_time(server.now, server.wall)
        server.advance(seconds)
        return (server.duties.state_time(server.now, server.wall) - start) / 1e9 - seconds

    assert gain_s(27.0) == pytest.approx(0.0, abs=0.001)
    server.advance(3.0)
    assert gain_s(5.0) == pytest.approx(0.05, abs=0.001)


def test_renewal_is_busy_during_a_forced_release(guarded: RequestHarness) -> None:
    """Waiters get the lock one TTL after the release was proposed, however long it takes to apply."""
    guarded.write_all(
        c.CreateSession("s", "", ttl_ms=20_000, node_checks=()), c.AcquireLocks("s", (WantedLock("l"),)), token=ROOT
    )
    forcing = guarded.enqueue(write(c.ForceLockRelease("l", "it hangs")), token=ROOT)
    renewing = guarded.enqueue(RenewSession("s"), token=ROOT)
    guarded.run()
    assert guarded.replies.codes()[-2:] == [(renewing, "busy"), (forcing, "Written")]
    renewed = expect(Renewed, guarded.request(RenewSession("s"), token=ROOT))
    assert [lock.name for lock in renewed.lost] == ["l"]


def test_renewal_is_busy_during_a_second_forced_release(guarded: RequestHarness) -> None:
    """The first forced release times out. Its reply must not end the pause of renewals that the second one needs."""
    guarded.write_all(
        c.CreateSession("s", "", ttl_ms=20_000, node_checks=()), c.AcquireLocks("s", (WantedLock("l"),)), token=ROOT
    )
    late = guarded.enqueue(write(c.ForceLockRelease("other", "it hangs")), token=ROOT, budget_ms=0)
    forcing = guarded.enqueue(write(c.ForceLockRelease("l", "it hangs")), token=ROOT)
    guarded.run_once()
    renewing = guarded.enqueue(RenewSession("s"), token=ROOT)
    guarded.run()
    assert guarded.replies.codes()[-3:] == [(late, "timed-out"), (renewing, "busy"), (forcing, "Written")]


def test_expired_session_is_destroyed_and_not_renewed(server: RequestHarness) -> None:
    server.write(c.CreateSession("s", "", ttl_ms=10_000, node_checks=()))
    server.advance(9.0)
    assert code(server.request(RenewSession("s"))) == "Renewed"
    server.advance(9.5)
    assert code(server.request(RenewSession("s"))) == "Renewed"
    run_until(server, lambda: not server.node.machine.sessions_alive(), 12.0)
    assert code(server.request(RenewSession("s"))) == "not-found"


def test_refused_expiry_is_retried(server: RequestHarness) -> None:
    server.write(c.CreateSession("s", "", ttl_ms=10_000, node_checks=()))
    server.advance(9.0)
    server.node._log_full = True
    server.advance(3.0)
    assert server.node.machine.sessions_alive()
    assert code(server.request(RenewSession("s"))) == "not-found"
    server.node._log_full = False
    run_until(server, lambda: not server.node.machine.sessions_alive(), 2.0)


def test_new_leader_grants_a_full_ttl(server: RequestHarness) -> None:
    server.write(c.CreateSession("s", "", ttl_ms=10_000, node_checks=()))
    server.advance(9.0)
    server.depose()
    server.peers_respond = True
    server.advance(3.0)
    server.become_leader()
    server.advance(6.0)
    assert server.node.machine.sessions_alive()
    run_until(server, lambda: not server.node.machine.sessions_alive(), 8.0)


def test_session_changes_do_not_scan_other_sessions(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    scans: list[tuple[set[str], ...]] = []
    machine = server.node.machine
    genuine = machine.sessions_alive

    def alive(*among: set[str]) -> list[SessionAlive]:
        scans.append(among)
        return genuine(*among)

    monkeypatch.setattr(machine, "sessions_alive", alive)
    for number in range(3):
        server.write(c.CreateSession(f"s{number}", "", ttl_ms=10_000, node_checks=()))
    server.write(c.DestroySession("s1"))
    assert scans == [({"s0"},), ({"s1"},), ({"s2"},), ({"s1"},)]
    assert [code(server.request(RenewSession(f"s{number}"))) for number in range(3)] == [
        "Renewed",
        "not-found",
        "Renewed",
    ]


def test_keepalive_reports_lost_subscriptions(make_server: MakeServer) -> None:
    server = make_server(watch_idle_ms=5_000)
    server.send(Subscribe(1, q.KvGet("a")))
    server.advance(4.0)
    assert server.request(Keepalive()) == Ok()
    server.advance(4.0)
    assert server.request(Keepalive()) == Ok()
    server.advance(6.0)
    assert code(server.request(Keepalive())) == "not-found"


def test_partitioned_server_redirects_its_subscribers(server: RequestHarness) -> None:
    server.send(Subscribe(1, q.KvGet("a")))
    server.depose()
    server.run()
    server.peers_respond = False
    assert server.request(Keepalive()) == Ok()
    server.advance(4.0)
    assert server.request(Keepalive()) == Ok()
    server.advance(2.0)
    assert code(server.request(Keepalive())) == "no-leader"


def test_subscription_is_refused_only_by_a_server_that_never_had_a_state(make_server: MakeServer) -> None:
    joining = make_server(bootstrapped=False)
    assert code(joining.request(Subscribe(1, q.KvGet("a")))) == "no-leader"
    partitioned = make_server()
    partitioned.depose()
    partitioned.run()
    partitioned.peers_respond = False
    partitioned.advance(60.0)
    assert code(partitioned.request(Subscribe(1, q.KvGet("a")))) == "View"


def test_logged_ids_use_the_catalogs_spelling(guarded: RequestHarness) -> None:
    assert code(guarded.request(write(c.Deregister("N1", "WEB1", external=True)), token=ROOT)) == "Written"
    reply = expect(ReadResult, guarded.request(Read(q.ServiceHealth("web")), token=ROOT))
    assert reply.value == q.Health(())


def test_client_registration_expires_without_keepalives(server: RequestHarness) -> None:
    bodies = [server.request(write(c.RegisterClient())) for _ in range(2)]
    kept, _ = (body.result.index for body in bodies if isinstance(body, Written))
    for _ in range(9):
        server.advance(10.0)
        assert server.request(Keepalive(kept)) == Ok()
    assert server.node.machine.clients_alive() == [kept]


def test_heartbeats_make_a_node_passing_and_silence_makes_it_critical(server: RequestHarness) -> None:
    server.write(c.Register("n1", "10.1.1.1"))
    assert isinstance(server.request(AgentBeat("n1")), HeartbeatAck)
    run_until(server, lambda: server.node.machine.nodes_alive() == {"n1": True}, 2.0)
    run_until(server, lambda: server.node.machine.nodes_alive() == {"n1": False}, 7.0)
    assert isinstance(server.request(AgentBeat("n1")), HeartbeatAck)
    run_until(server, lambda: server.node.machine.nodes_alive() == {"n1": True}, 2.0)


def test_server_coordinate_follows_the_round_trips_of_agents(server: RequestHarness) -> None:
    server.write(c.Register("n1", "10.0.0.5"))
    first = expect(HeartbeatAck, server.request(AgentBeat("n1")))
    measured = AgentBeat("n1", coordinate=Coordinate(), measured_server=first.server, round_trip_us=80_000)
    assert expect(HeartbeatAck, server.request(measured)).coordinate != first.coordinate


@pytest.mark.parametrize("servers", [1, 3])
def test_stalled_leader_marks_no_agent_failed(make_server: MakeServer, servers: int) -> None:
    """The leader's host was suspended, so it is still the leader but has received no heartbeats."""
    server = make_server(servers)
    nodes = server.node.machine.nodes_alive
    server.write(c.Register("n1", "10.1.1.1"))
    server.request(AgentBeat("n1"))
    run_until(server, lambda: nodes() == {"n1": True}, 2.0)
    server.now = max(server.now, server.node.next_deadline)
    server.node.tick(server.now)
    server.now += 6.0
    server.deliver_peer_responses()
    server.clients.tick(server.now)
    server.advance(1.0)
    assert nodes() == {"n1": True}
    run_until(server, lambda: nodes() == {"n1": False}, 7.0)


def test_dead_node_that_registers_again_stays_until_its_first_heartbeat(server: RequestHarness) -> None:
    server.write(c.Register("n1", "10.1.1.1"))
    server.request(AgentBeat("n1"))
    nodes = server.node.machine.nodes_alive
    run_until(server, lambda: nodes() == {"n1": True}, 2.0)
    run_until(server, lambda: nodes() == {"n1": False}, 7.0)
    server.advance(99.0)
    server.write(c.Register("n1", "10.1.1.2"))
    server.advance(2.0)
    assert nodes() == {"n1": False}
    server.advance(99.0)
    assert nodes() == {}


def test_node_that_registers_again_during_a_status_update_gets_its_check(server: RequestHarness) -> None:
    nodes = server.node.machine.nodes_alive
    server.write(c.Register("n1", "10.1.1.1"))
    server.request(AgentBeat("n1"))
    server.clients.tick(server.now)  # the leader proposes the passing status
    server.enqueue(write(c.Deregister("n1")))
    server.enqueue(write(c.Register("n1", "10.1.1.1")))
    server.run()
    assert nodes() == {"n1": None}
    for _ in range(6):
        server.request(AgentBeat("n1"))
        server.advance(1.0)
    assert nodes() == {"n1": True}


def test_heartbeats_are_forwarded_to_the_leader_and_not_kept_for_a_later_one(server: RequestHarness) -> None:
    for node in ("n1", "n2"):
        server.write(c.Register(node, "10.1.1.1"))
    server.receive_heartbeats(0)
    server.run()
    server.relay.run_once()
    assert server.links.heartbeats == []
    for node in ("n2", "n1", "n2"):
        assert isinstance(server.request(AgentBeat(node)), HeartbeatAck)
    server.relay.run_once()
    server.relay.run_once()
    assert [(heartbeats.receiver, heartbeats.nodes) for heartbeats in server.links.heartbeats] == [
        (server.peers[0], ("n1", "n2"))
    ]


def test_heartbeats_that_reach_no_leader_are_refused(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """The agent then tries another server."""
    server.write(c.Register("n1", "10.1.1.1"))
    server.receive_heartbeats(0)
    server.run()
    monkeypatch.setattr(server.relay, "_send", lambda beats: False)
    assert isinstance(server.request(AgentBeat("n1")), HeartbeatAck)
    server.relay.run_once()
    assert code(server.request(AgentBeat("n1"))) == "no-leader", "accepted although it can't be forwarded"
    monkeypatch.setattr(server.relay, "_send", lambda beats: True)
    server.relay.run_once()
    assert isinstance(server.request(AgentBeat("n1")), HeartbeatAck)
    monkeypatch.setattr(server.node.raft.replica, "leader", None)
    assert code(server.request(AgentBeat("n1"))) == "no-leader"


@pytest.mark.parametrize("age", [None, 60.0])
def test_stale_server_does_not_report_an_agent_as_unknown(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch, age: float | None
) -> None:
    """Otherwise a server with a replaced disk makes agents register again and again until it has caught up."""
    assert code(server.request(AgentBeat("n1"))) == "not-found"
    monkeypatch.setattr(server.node, "age", lambda now: age)
    assert code(server.request(AgentBeat("n1"))) == "no-leader"


def test_agent_claims_a_node_without_a_run_id(server: RequestHarness) -> None:
    """A node from feature level 1 has no run id. Unless the agent claims it again, a clone of the agent
    could take it over."""
    claim = c.Register("n1", "10.1.1.1", "id-1", run=c.AgentRun("r1"))
    server.write(c.Register("n1", "10.1.1.1", "id-1"))
    assert code(server.request(AgentBeat("n1", "id-1", "r1"))) == "not-found"
    assert isinstance(server.request(AgentBeat("n1")), HeartbeatAck)
    server.write(claim)
    assert isinstance(server.request(AgentBeat("n1", "id-1", "r1")), HeartbeatAck)


def test_heartbeat_counts_only_for_the_agent_that_owns_the_node(server: RequestHarness) -> None:
    assert code(server.request(AgentBeat("n1", "id-1", "r1"))) == "not-found", "the agent would not register it again"
    server.write(c.Register("n1", "10.1.1.1", "id-1", run=c.AgentRun("r1")))
    assert isinstance(server.request(AgentBeat("n1", "id-1", "r1")), HeartbeatAck)
    assert isinstance(server.request(AgentBeat("n1")), HeartbeatAck), "an agent of version 0.1"
    assert code(server.request(AgentBeat("n1", "id-2", "r2"))) == "conflict"
    assert code(server.request(AgentBeat("n1", "id-1", "copy"))) == "conflict"


def test_lock_timeouts_advance_without_other_commands(server: RequestHarness) -> None:
    for session in ("one", "two"):
        server.write(c.CreateSession(session, "", ttl_ms=60_000, lock_delay_ms=2_000, node_checks=()))
    server.write(c.LockAcquire("l", "one"))
    server.write(c.LockAcquire("l", "two", wait_ms=60_000))
    server.write(c.DestroySession("one"))

    def holder() -> str:
        body = expect(ReadResult, server.request(Read(q.ListLocks())))
        assert isinstance(body.value, q.Locks)
        return body.value.locks[0].holder

    assert holder() == ""
    run_until(server, lambda: holder() == "two", 4.0)


def test_expired_lock_delays_are_all_granted_in_batches(server: RequestHarness) -> None:
    rows = server.node.machine._rows
    rows.limits = msgspec.structs.replace(rows.limits, rows_for_one_command=1)
    for session in ("one", "two"):
        server.write(c.CreateSession(session, "", ttl_ms=60_000, lock_delay_ms=2_000, node_checks=()))
    for lock in ("l1", "l2", "l3"):
        server.write(c.LockAcquire(lock, "one"))
        server.write(c.LockAcquire(lock, "two", wait_ms=60_000))
    server.write(c.DestroySession("one"))
    server.advance(4.0)
    body = expect(ReadResult, server.request(Read(q.ListLocks())))
    assert isinstance(body.value, q.Locks)
    assert [lock.holder for lock in body.value.locks] == ["two"] * 3


# --- about the cluster ------------------------------------------------------------------------------------------------


def test_servers_and_info_requests_are_answered(server: RequestHarness) -> None:
    servers, info = server.request(ServersRequest()), server.request(InfoRequest())
    assert isinstance(servers, Servers)
    assert (servers.cluster_id, servers.cluster_name) == ("c1", "test")
    assert [(s.id.partition("#")[0], s.leader, s.voter) for s in servers.servers] == [
        ("s1", True, True),
        ("s2", False, True),
        ("s3", False, True),
    ]
    assert isinstance(info, Info)
    assert info.figures["role"] == "leader"
    assert info.figures["extra"] == 1
    assert [peer.role for peer in info.peers] == ["leader", "voter", "voter"]
    assert isinstance(server.request(LogRequest()), LogTail)


def test_server_with_a_damaged_state_file_still_lists_the_servers(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Servers without a leader send this request to each other."""

    def file_usage(machine: object) -> None:
        raise DamagedError("file is not a database")

    monkeypatch.setattr(type(server.node.machine), "file_usage", file_usage)
    assert len(expect(Servers, server.request(ServersRequest(state=True))).servers) == 3


# --- token expiry and ACL reset ---


def test_expired_token_is_deleted(guarded: RequestHarness) -> None:
    machine = guarded.node.machine
    for name, seconds in (("short", 5), ("long", 500)):
        expires = machine.state_time + seconds * 1_000_000_000
        command = acl.AclSetToken(name, hashed(name), expires=expires)
        assert code(guarded.request(write(command), token=ROOT)) == "Written"
    run_until(guarded, lambda: guarded.node.machine.authorizer("short") is None)
    assert machine.state_time >= expires - 496 * 1_000_000_000
    assert code(guarded.request(InfoRequest(), token="short")) == "denied"
    assert machine.authorizer("long") is not None


def test_acl_reset_needs_the_index_in_a_file_on_the_leader(guarded: RequestHarness) -> None:
    file = guarded.directory / RESET_FILE
    index = guarded.node.machine._rows.acl_enabled
    again = write(acl.AclStart("again", hashed("again"), reset=index))

    def start() -> object:
        return expect(Written, guarded.request(again)).result

    assert f"reset index: {index}" in expect(c.Failure, start()).text
    for content in ("x", str(index - 1), "9" * 40):
        file.write_text(content)
        assert isinstance(start(), c.Failure)
    file.write_text(f"{index}\n")
    assert isinstance(start(), c.Done)
    assert code(guarded.request(InfoRequest(), token="again")) == "Info"
    assert not file.exists(), "the restore of an older backup makes its index valid again"


# --- session ownership ---


def test_session_without_a_node_belongs_to_its_token(guarded: RequestHarness) -> None:
    """A token with permission for one lock must not be able to release all other locks."""
    locker = '{"lock_prefix": {"": "write"}, "session_prefix": {"": "write"}}'
    guarded.write_all(
        c.AclPutPolicy("locker", locker),
        c.AclPutToken("one", hashed("one"), ("locker",)),
        c.AclPutToken("two", hashed("two"), ("locker",)),
        token=ROOT,
    )
    create = c.CreateSession("mine", "", ttl_ms=20_000, node_checks=(), owner="two")  # the leader overwrites the owner
    assert code(guarded.request(write(create), token="one")) == "Written"
    assert code(guarded.request(write(c.LockAcquire("l", "mine")), token="one")) == "Written"
    for request in (
        write(c.DestroySession("mine")),
        write(c.Transaction((c.Step(change=c.DestroySession("mine")),))),
        write(c.LockAcquire("other", "mine")),
        write(c.LockCancel("l", "mine")),
        RenewSession("mine"),
    ):
        body = guarded.request(request, token="two")
        refused = isinstance(body, Written) and isinstance(body.result, q.Transacted) and bool(body.result.errors)
        assert refused or code(body) == "denied", request
    assert code(guarded.request(RenewSession("mine"), token="one")) == "Renewed"
    look = RenewSession("mine", only_look=True)
    assert [code(guarded.request(look, token=token)) for token in ("two", NOBODY)] == ["Renewed", "not-found"]
    create = c.CreateSession("other", "", ttl_ms=20_000, node_checks=())
    assert code(guarded.request(write(create), token="two")) == "Written"
    assert guarded.request(RenewSession("mine", ("other",)), token="one") == Renewed(20_000, ("other",))
    assert guarded.request(RenewSession("mine", ("other",)), token="two") == Renewed(0, ("mine",))
    assert code(guarded.request(write(c.DestroySession("mine")), token=ROOT)) == "Written"


def test_session_of_a_deleted_token_requires_all_permissions_that_it_took(guarded: RequestHarness) -> None:
    rules = {"lock": {"l": "write"}, "key": {"k": "write"}, "session_prefix": {"": "write"}}
    guarded.write_all(
        *(c.AclPutPolicy(name, json.dumps({name: rule})) for name, rule in rules.items()),
        *(c.AclPutToken(token, hashed(token), tuple(rules)) for token in ("old", "new")),
        *(c.AclPutToken(f"no-{name}", hashed(f"no-{name}"), tuple(sorted(rules.keys() - {name}))) for name in rules),
        token=ROOT,
    )
    create = c.CreateSession("mine", "", ttl_ms=20_000, node_checks=())
    guarded.write_all(create, c.LockAcquire("l", "mine"), c.KvPut("k", b"", acquire="mine"), token="old")
    assert code(guarded.request(RenewSession("mine"), token="new")) == "denied"
    guarded.write_all(c.AclDeleteToken("old"), token=ROOT)
    for token in ("old", *(f"no-{name}" for name in rules)):
        for request in (RenewSession("mine"), write(c.DestroySession("mine")), write(c.LockCancel("l", "mine"))):
            assert code(guarded.request(request, token=token)) == "denied", (token, request)
    assert code(guarded.request(RenewSession("mine"), token="new")) == "Renewed"
    assert code(guarded.request(write(c.DestroySession("mine")), token="new")) == "Written"


@pytest.mark.parametrize(("token", "max_reads"), [("new", 2), ("sessions-only", 2), (NOBODY, 0)])
def test_locks_of_a_deleted_token_are_not_read_for_each_part_of_a_request(
    guarded: RequestHarness, monkeypatch: pytest.MonkeyPatch, token: str, max_reads: int
) -> None:
    """A session may have a thousand locks, and a request may name it a thousand times."""
    guarded.write_all(
        c.AclPutPolicy("sessions", '{"session_prefix": {"": "write"}}'),
        c.AclPutPolicy("locks", '{"lock": {"l": "write"}, "key": {"k": "write"}}'),
        *(c.AclPutToken(name, hashed(name), ("sessions", "locks")) for name in ("old", "new")),
        c.AclPutToken("sessions-only", hashed("sessions-only"), ("sessions",)),
        token=ROOT,
    )
    create = c.CreateSession("mine", "", ttl_ms=20_000, node_checks=())
    guarded.write_all(create, c.LockAcquire("l", "mine"), token="old")
    guarded.write_all(c.AclDeleteToken("old"), token=ROOT)
    of_session = Mock(wraps=holders.of_session)
    monkeypatch.setattr(permissions, "lock_holders", Mock(of_session=of_session))
    for request in (
        RenewSession("", batch=(Renewal(token, ("mine",)),) * 10),
        write(KvChange(Choice(success=(Put("k", b"", "mine"),) * 10))),
        write(c.Transaction((c.Step(change=c.DestroySession("mine")),) * 10)),
    ):
        of_session.reset_mock()
        guarded.request(request, token=token)
        assert of_session.call_count <= max_reads, request


@pytest.mark.parametrize(
    "command",
    [c.AclBootstrap("again", bytes(32)), acl.AclStart("again", bytes(32)), acl.AclEnrol("a", bytes(32), "n9")],
)
def test_unauthenticated_clients_cannot_write_to_the_log(guarded: RequestHarness, command: c.Command) -> None:
    last = guarded.last_index
    for client in (0, 77):
        body = expect(
            Written, guarded.request(write(command, client=client, number=1, lowest=1) if client else write(command))
        )
        assert isinstance(body.result, c.Failure)
        assert body.result.code == "denied"
    assert guarded.last_index == last


def test_unauthenticated_destroy_of_no_session_adds_no_log_entry(guarded: RequestHarness) -> None:
    """As in Consul, destroying an unknown session needs no permission. With a token it is logged, since the session's
    creation may still be in flight."""
    last = guarded.last_index
    for token, written in (("", 0), (ROOT, 1)):
        body = expect(Written, guarded.request(write(c.DestroySession("unknown")), token=token))
        assert isinstance(body.result, c.Done)
        assert guarded.last_index == last + written
    guarded.request(write(c.Transaction((c.Step(change=c.DestroySession("unknown")),))))
    assert guarded.last_index == last + 1


def test_log_tail_hides_client_ids(guarded: RequestHarness) -> None:
    client = 1_234_567_890_123
    assert code(guarded.request(write(c.RegisterClient("c", client)), token=ROOT)) == "Written"
    deduplicated = write(c.KvPut("mine/c", b"1"), client=client, number=1, lowest=1)
    assert code(guarded.request(deduplicated, token=ROOT)) == "Written"
    tail = expect(LogTail, guarded.request(LogRequest(), token=ROOT))
    assert "write=1" in repr(tail)
    assert str(client) not in repr(tail)


def test_bytes_in_use_exclude_free_pages(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ServerMetrics, "values", lambda self: {"state_bytes": 1 << 30})
    in_use = []
    for command in (KvPut("large", bytes(500_000)), KvDelete("large")):
        server.write(command)
        server.node.commit_state(server.now)  # buffered rows reach the file only then
        state = expect(Servers, server.request(ServersRequest(state=True))).state
        assert state is not None
        in_use.append(state.bytes_in_use)
    assert in_use[0] - 400_000 > in_use[1] > 0
