"""Tests the expiry of client registrations, and each token's quota of clients, sessions and events."""

import pytest

from coordd.errors import BusyError
from coordd.messages import command as c
from coordd.messages.client import Error, Keepalive, Ok, Renewed, RenewSession, Written
from coordd.server.leader.token_quotas import EventShares, Shares
from coordd.state.limits import Limits
from tests.support.server.builders import expect, write
from tests.support.server.harness import RequestHarness, code, run_until
from tests.unit.server.acl_setup import hashed


def register(server: RequestHarness) -> int:
    return expect(Written, server.request(write(c.RegisterClient()))).result.index


def test_client_that_leaves_is_forgotten(server: RequestHarness) -> None:
    stays, leaves = register(server), register(server)
    assert server.request(Keepalive(leaves, leaving=True)) == Ok()
    assert server.request(Keepalive(12345, leaving=True)) == Ok()
    run_until(server, lambda: server.node.machine.clients_alive() == [stays], 1.0)


@pytest.mark.slow
def test_silent_clients_expire_sooner_near_the_limit(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = server.duties._settings
    object.__setattr__(settings, "expiry_s", 3600)
    few = register(server)
    server.advance(100.0)
    machine = server.node.machine
    assert machine.clients_alive() == [few]
    monkeypatch.setattr(machine._rows, "limits", Limits(clients=3))
    server.advance(100.0)
    assert machine.clients_alive() == []


def test_no_token_takes_the_whole_quota() -> None:
    shares: Shares[int] = Shares(64, "clients")
    for client in range(1, 17):
        shares.take([client], "greedy", client)
    with pytest.raises(BusyError, match="with this token"):
        shares.take([17], "greedy", 17)
    shares.take([16], "greedy", 17)  # a retry
    shares.take([18], "modest", 17)
    shares.left(3)
    shares.take([17], "greedy", 17)
    shares.sync(range(10))
    shares.take([19], "greedy", 10)
    with pytest.raises(BusyError, match="too many"):
        shares.take([20], "modest", 60)


def test_quota_counts_proposals_that_are_not_yet_applied() -> None:
    shares: Shares[str] = Shares(16, "sessions")
    for accessor, maximum in (("a", 4), ("b", 4), ("c", 4), ("d", 3)):
        with pytest.raises(BusyError):
            shares.take([f"{accessor}{number}" for number in range(maximum + 1)], accessor, 0)
        shares.take([f"{accessor}{number}" for number in range(maximum)], accessor, 0)
    with pytest.raises(BusyError, match="too many"):
        shares.take(["e"], "e", 0)


ROOT, GREEDY, MODEST, OPERATOR = "root-secret", "greedy-secret", "modest-secret", "operator-secret"


def test_no_token_takes_all_sessions(single: RequestHarness) -> None:
    """The quota covers transactions and sessions on nodes. Destroyed sessions free it, and operators have a reserve."""
    single.duties._session_shares = Shares(16, "sessions")
    sessions = '"session_prefix": {"": "write"}'
    single.write_all(
        c.AclBootstrap("root", hashed(ROOT)),
        c.AclPutPolicy("sessions", f"{{{sessions}}}"),
        c.AclPutPolicy("operator", f'{{{sessions}, "operator": "write"}}'),
        c.AclPutToken("greedy", hashed(GREEDY), ("sessions",)),
        c.AclPutToken("modest", hashed(MODEST), ("sessions",)),
        c.AclPutToken("operator", hashed(OPERATOR), ("operator",)),
        c.Register("n1", "10.0.0.1"),
        token=ROOT,
    )

    def create(token: str, *names: str, node: str = "") -> bool:
        creations = [c.CreateSession(name, node, ttl_ms=10_000, node_checks=()) for name in names]
        command = (
            creations[0]
            if len(creations) == 1
            else c.Transaction(tuple(c.Step(change=creation) for creation in creations))
        )
        body = single.request(write(command), token=token)
        assert isinstance(body, Written) or (isinstance(body, Error) and body.code == "busy"), body
        return isinstance(body, Written)

    assert create(GREEDY, "g1", "g2", "g3")
    assert not create(GREEDY, "g4", "g5", node="n1")
    assert create(GREEDY, "g4", node="n1")
    assert not create(GREEDY, "g5")
    assert create(MODEST, "m1")
    single.request(write(c.DestroySession("g4")), token=GREEDY)
    assert create(GREEDY, "g5")
    assert create(OPERATOR, *(f"o{number}" for number in range(10)))
    assert not create(MODEST, "m2")
    assert create(OPERATOR, "o10")


def test_new_leader_knows_the_owners_of_sessions(single: RequestHarness) -> None:
    single.request(write(c.AclBootstrap("root", hashed(ROOT))))
    single.request(write(c.CreateSession("s1", "", ttl_ms=10_000, node_checks=())), token=ROOT)
    single.duties._start_term(single.now, single.wall)
    assert list(single.duties._session_shares._owners.values()) == ["root"]


def test_duplicate_write_gets_its_result_despite_a_full_quota(server: RequestHarness) -> None:
    server.duties._session_shares = Shares(16, "sessions")
    server.write_all(
        c.AclBootstrap("root", hashed(ROOT)),
        c.AclPutPolicy("sessions", '{"session_prefix": {"": "write"}}'),
        c.AclPutToken("greedy", hashed(GREEDY), ("sessions",)),
        token=ROOT,
    )
    registered = expect(Written, server.request(write(c.RegisterClient()), token=GREEDY))
    client = registered.result.index
    for number in (1, 2, 3, 4, 1):
        command = c.CreateSession(f"g{number}", "", ttl_ms=10_000, node_checks=())
        expect(Written, server.request(write(command, client=client, number=number, lowest=1), token=GREEDY))
        if number == 4:
            server.duties._session_shares.left("g1")
            server.duties._session_shares.take(["other"], "greedy", 4)


def test_no_token_replaces_all_events_at_once() -> None:
    shares = EventShares(16)
    for number in range(4):
        shares.take("greedy", number)
    with pytest.raises(BusyError, match="4 events in 10 s"):
        shares.take("greedy", 9.9)
    shares.take("modest", 9.9)
    shares.take("greedy", 10.0)
    with pytest.raises(BusyError):
        shares.take("greedy", 10.5)


def test_node_cannot_hold_more_than_can_be_removed_with_it(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a node could never leave the catalog."""
    monkeypatch.setattr(server.node.machine._rows, "limits", Limits(rows_for_one_command=5))
    server.write_all(
        c.AclBootstrap("root", hashed(ROOT)),
        c.AclPutPolicy("web", '{"service": {"web": "write"}, "session": {"n1": "write"}}'),
        c.AclPutToken("greedy", hashed(GREEDY), ("web",)),
        c.Register("n1", "10.0.0.1"),
        token=ROOT,
    )

    def register(*ids: str) -> str:
        services = tuple(c.ServiceDefinition(id, "web", port=len(ids)) for id in ids)
        return type(
            server.request(write(c.Register("n1", "", services=services, skip_node_update=True)), token=GREEDY)
        ).__name__

    session = c.CreateSession("s", "n1", node_checks=())
    assert register("w1", "w2", "w3") == "Written"
    assert register("w4", "w5", "w6") == "Error"
    assert register("w4", "w5") == register("w3", "w4", "w5") == "Written"
    assert "as can be removed with it" in expect(Error, server.request(write(session), token=GREEDY)).text
    for number in range(9):  # the sessions of locks have no node
        assert isinstance(
            server.request(write(c.CreateSession(f"lock{number}", "", ttl_ms=9_000, node_checks=())), token=ROOT),
            Written,
        )
        assert not server.node.machine.node_limit_error([c.CreateSession("next", "", ttl_ms=9_000, node_checks=())])
    own = c.Register("n1", "", services=(c.ServiceDefinition("w6", "web"),), skip_node_update=True, run=c.AgentRun("r"))
    assert not server.node.machine.node_limit_error([own])
    assert server.request(write(c.Deregister("n1")), token=ROOT) == Written(c.Done(server.node.machine.applied))


def with_two_teams(server: RequestHarness) -> None:
    """Register the node n1, and the tokens shop and pay. Each token's secret is its accessor."""
    server.write_all(
        c.AclBootstrap("root", hashed(ROOT)),
        c.AclPutPolicy("own", '{"session": {"@own": "write"}}'),
        *(c.AclPutToken(team, hashed(team), ("own",)) for team in ("shop", "pay")),
        *(c.Register(node, "10.0.0.1") for node in ("n1", "n2")),
        token=ROOT,
    )


def create_sessions(server: RequestHarness, team: str, count: int, node: str = "n1") -> str:
    """Create sessions in one command, and return the error, or ""."""
    sessions = [c.CreateSession(f"{server.last_index}-{number}", node, node_checks=()) for number in range(count)]
    command = sessions[0] if count == 1 else c.Transaction(tuple(c.Step(change=session) for session in sessions))
    reply = server.request(write(command), token=team)
    assert code(reply) in ("Written", "invalid"), reply
    return reply.text if isinstance(reply, Error) else ""


@pytest.mark.slow
def test_leaked_sessions_leave_room_for_other_tokens(server: RequestHarness) -> None:
    with_two_teams(server)
    assert not any(create_sessions(server, "shop", 50) for _ in range(140)), "one token may have 7,000 sessions"
    assert not any(create_sessions(server, "shop", 50) for _ in range(9))
    assert "this token has 7450 sessions on node 'n1'" in create_sessions(server, "shop", 51)
    assert not create_sessions(server, "shop", 50)
    assert "at most 64 once a node has 7500 services, checks and sessions" in create_sessions(server, "shop", 1)
    assert not create_sessions(server, "shop", 1, "n2")
    assert not create_sessions(server, "pay", 60, "n2")
    assert not create_sessions(server, "pay", 60)
    assert "this token has 60 sessions" in create_sessions(server, "pay", 5)
    assert not create_sessions(server, "pay", 4)
    assert "this token has 64 sessions" in create_sessions(server, "pay", 1)


def test_transaction_cannot_take_a_node_past_its_limit(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    with_two_teams(server)
    monkeypatch.setattr(server.node.machine._rows, "limits", Limits(rows_for_one_command=8))
    assert not create_sessions(server, "shop", 5)
    assert "can be removed with it, which is 8" in create_sessions(server, "pay", 4)
    assert not create_sessions(server, "pay", 3)


def test_sessions_are_renewed_together(server: RequestHarness) -> None:
    for name in ("s1", "s2", "s3"):
        server.write(c.CreateSession(name, "", ttl_ms=10_000, node_checks=()))
    for _ in range(3):
        server.advance(6.0)
        assert server.request(RenewSession("s1", ("gone", "s2"))) == Renewed(10_000, ("gone",))
    assert [session.id for session in server.node.machine.sessions_alive()] == ["s1", "s2"]
    assert server.request(RenewSession("gone", ("s2",))) == Renewed(0, ("gone",))
