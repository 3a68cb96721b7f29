"""The client core recovers from a refused registration, and from a server that goes silent."""

import pytest

from coordd.client.protocol.calls import Call, Policy
from coordd.messages.client import (
    AgentBeat,
    Body,
    Error,
    HeartbeatAck,
    Ok,
    Progress,
    Read,
    Request,
    ServerInfo,
    Servers,
    ServersRequest,
    Subscribe,
    Written,
)
from coordd.messages.codec import decode_request, wrap_for_forwarding
from coordd.messages.command import Done
from coordd.messages.query import KvGet
from coordd.types import ServerId
from tests.unit.client.core_harness import EMPTY_RESULT, PING, PROBE, CoreHarness, put, subscribe

READ = Read(KvGet("k"))
BLOCKING_READ = Read(KvGet("k"), index=5, wait_ms=30_000)
NOT_LEADER = Error("not-leader", "this server does not lead")
INTERNAL = PROBE, PING, ServersRequest(), ServersRequest(watch=True)
DENIED = Error("denied", "ACL token not found", reason="UNKNOWN_TOKEN")


def forward_write(harness: CoreHarness) -> Call:
    return harness.submit(put(), timeout=5, numbered=True, or_once=True)


def with_denied_registration() -> CoreHarness:
    harness = CoreHarness("a")
    call = forward_write(harness)
    harness.reply(*harness.fetch_one(), DENIED)
    harness.reply(*harness.fetch_one(), Written(Done(9)))
    assert call.policy is Policy.ONCE
    return harness


def test_new_token_enables_deduplication_again() -> None:
    harness = with_denied_registration()
    harness.core.token = ""
    assert forward_write(harness).policy is Policy.ONCE, "the token is the same"
    harness.core.token = "enrolled"
    assert forward_write(harness).policy is Policy.NUMBER


def test_denial_of_the_previous_token_does_not_disable_deduplication() -> None:
    harness = CoreHarness("a")
    call = forward_write(harness)
    registration = harness.fetch_one()
    harness.core.token = "enrolled"
    harness.reply(*registration, DENIED)
    harness.registered(77)
    assert (call.policy, call.client) == (Policy.NUMBER, 77)


def test_denied_registration_is_retried_in_case_the_token_was_created_since() -> None:
    harness = with_denied_registration()
    harness.advance(31)
    assert forward_write(harness).policy is Policy.NUMBER


def test_start_and_end_of_writes_without_deduplication_are_logged_once() -> None:
    harness = with_denied_registration()
    harness.advance(31)
    forward_write(harness)
    harness.reply(*harness.fetch_one(), DENIED)
    harness.fetch()
    harness.core.token = "enrolled"
    forward_write(harness)
    harness.registered()
    start, end = harness.core.warnings
    assert "without deduplication" in start
    assert DENIED.text in start
    assert "deduplicated again" in end


class Probed(CoreHarness):
    """A harness in which all servers except `silent` respond to probes."""

    silent = ""

    def listed(self) -> tuple[ServerInfo, ...]:
        known = self.core.servers.known.items()
        return tuple(ServerInfo(ServerId(address), "", address, key, True, False) for address, key in known)

    def fetch(self) -> list[tuple[str, Request]]:
        fresh = [(send.server, decode_request(send.frame)) for send in self.core.take_sends(self.now)]
        for server, request in fresh:
            if request.body == PROBE:
                self.probes.append((server, request))
            if request.body in INTERNAL and server != self.silent:
                is_list = isinstance(request.body, ServersRequest)
                ok = Ok(progress=Progress("id", 0, 1) if request.body == PROBE else None)
                self.reply(server, request, Servers("id", "dc1", self.listed(), 1) if is_list else ok)
        fresh = [(server, request) for server, request in fresh if request.body not in INTERNAL]
        self.sent += fresh
        return fresh


@pytest.mark.parametrize("body", [BLOCKING_READ, wrap_for_forwarding("dc2", BLOCKING_READ)], ids=["local", "remote"])
def test_blocking_read_moves_when_its_server_goes_silent(body: Body) -> None:
    harness = Probed("a", "b")
    call = harness.submit(body, timeout=70, patience=31)
    first, _ = harness.fetch_one()
    harness.advance(10)
    assert len(harness.sent) == 1, "the server answers its probes"
    harness.silent = first
    harness.advance(5)
    (second, request), *others = harness.sent[1:]
    assert (second != first, request.body, others) == (True, body, [])
    harness.advance(17)
    assert len(harness.sent) == 2, "the first attempt was replaced already"
    harness.reply(second, request, EMPTY_RESULT)
    assert harness.done[call] == EMPTY_RESULT


def test_blocking_read_is_not_duplicated_at_the_only_server() -> None:
    harness = Probed("a")
    harness.submit(BLOCKING_READ, timeout=40, patience=31)
    harness.silent = "a"
    harness.advance(30)
    assert len(harness.sent) == 1


def test_subscription_moves_when_its_server_goes_silent() -> None:
    harness = Probed("a", "b")
    harness.silent, _ = subscribe(harness)
    harness.advance(5)
    assert {server for server, request in harness.sent if isinstance(request.body, Subscribe)} == {"a", "b"}


def test_client_that_waits_for_nothing_sends_no_probes() -> None:
    harness = Probed("a", "b")
    harness.submit(BLOCKING_READ, timeout=40, patience=31)
    harness.reply(*harness.fetch_one(), EMPTY_RESULT)
    before = list(harness.probes)
    harness.advance(20)
    assert harness.probes == before


@pytest.mark.parametrize("interval", [1, 8])
def test_agent_heartbeats_replace_probes(interval: int) -> None:
    harness = Probed("a", "b")
    subscribe(harness)
    before = list(harness.probes)
    for _ in range(2):
        harness.submit(AgentBeat("node"))
        harness.reply(*harness.fetch_one(), HeartbeatAck(interval * 1000, progress=Progress("id", 0, 1)))
        harness.advance(interval / 2 + 0.5)
    assert harness.probes == before


@pytest.mark.parametrize("restarts", [False, True])
def test_blocking_read_returns_to_a_leader_that_was_elected_again(restarts: bool) -> None:
    harness = CoreHarness("a", "b")
    harness.submit(READ)
    leader, request = harness.fetch_one()
    harness.reply(leader, request, EMPTY_RESULT)
    harness.submit(BLOCKING_READ, timeout=70, patience=31)
    _, request = harness.fetch_one()
    if restarts:
        harness.core.lost(leader, harness.now)
    else:
        harness.reply(leader, request, NOT_LEADER)
    harness.advance(0.5)
    if restarts:
        harness.core.connected(leader, harness.now)
    assert harness.sent[-1][0] != leader, "the other server has the read now, and never answers"
    harness.core.servers.leader = leader
    harness.submit(READ)
    harness.reply(*harness.fetch_one(), EMPTY_RESULT)
    assert [(server, request.body) for server, request in harness.fetch()] == [(leader, BLOCKING_READ)]


@pytest.mark.parametrize("seed", range(8))
def test_search_for_the_leader_tries_a_silent_server_last(seed: int) -> None:
    harness = CoreHarness("a", "b", "c", seed=seed)
    harness.core.servers.overdue("c", harness.now - 10)
    harness.submit(BLOCKING_READ, timeout=70, patience=31)
    harness.fetch()
    while harness.sent[-1][0] != "c":
        harness.reply(*harness.sent[-1], NOT_LEADER)
        harness.advance(1)
    assert {server for server, _ in harness.sent[:2]} == {"a", "b"}
