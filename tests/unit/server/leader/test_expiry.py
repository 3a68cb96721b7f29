"""Tests the leader's timers: they may fire late but never early, and a refused command becomes due again."""

import pytest

from coordd.messages.command import Deregister, ExpireClients, ExpireSessions, NodeStatus, SetNodeStatus
from coordd.server.leader.expiry import ClientTimers, HeartbeatTimers, SessionTimers
from coordd.state.locks.sessions import SessionAlive

TERM = 7


def session(name: str, index: int = 1, ttl_ms: int = 10_000) -> SessionAlive:
    return SessionAlive(name, index, ttl_ms)


def statuses(command: SetNodeStatus | None) -> dict[str, str]:
    return {status.node: status.status for status in command.nodes} if command else {}


@pytest.fixture
def timers() -> SessionTimers:
    """Return timers with one session, which starts at time 100."""
    timers = SessionTimers(TERM)
    timers.sync([session("a")], 100.0)
    return timers


# --- sessions ---------------------------------------------------------------------------------------------------------


def test_session_is_due_after_its_ttl_and_not_before() -> None:
    timers = SessionTimers(TERM)
    timers.sync([session("a"), session("b", ttl_ms=20_000)], 100.0)
    assert timers.due(109.999) is None
    assert timers.due(110.0) == ExpireSessions(TERM, (("a", 1),))
    assert timers.due(119.9) is None
    assert timers.due(120.0) == ExpireSessions(TERM, (("b", 1),))


def test_renewal_is_accepted_during_the_grace_period() -> None:
    timers = SessionTimers(TERM)
    timers.sync([SessionAlive("a", 1, 10_000, 10_000)], 100.0)
    assert timers.due(119.9) is None
    assert timers.renew("a", 119.9) == 10_000
    assert timers.due(139.8) is None
    assert timers.due(139.9) == ExpireSessions(TERM, (("a", 1),))


def test_renewal_restarts_the_ttl(timers: SessionTimers) -> None:
    assert timers.renew("a", 109.0) == 10_000
    assert timers.due(118.9) is None
    assert timers.due(119.0) == ExpireSessions(TERM, (("a", 1),))


def test_expiring_session_refuses_renewals_and_is_proposed_once(timers: SessionTimers) -> None:
    assert timers.due(110.0) is not None
    assert timers.renew("a", 110.0) is None
    assert timers.renew("a", 109.9) is None  # received earlier, but handled only now
    assert timers.due(200.0) is None


def test_overdue_session_refuses_renewals_before_its_expiry_is_proposed(timers: SessionTimers) -> None:
    assert timers.renew("a", 110.0) is None


def test_unknown_session_is_not_renewed() -> None:
    assert SessionTimers(TERM).renew("a", 100.0) is None


def test_refused_expiry_is_due_again_at_once_and_never_renewable(timers: SessionTimers) -> None:
    command = timers.due(110.0)
    assert command is not None
    timers.refused(command)
    assert timers.renew("a", 110.0) is None
    assert timers.due(110.0) == command


def test_destroyed_session_is_forgotten(timers: SessionTimers) -> None:
    timers.sync([], 105.0)
    assert timers.renew("a", 105.0) is None
    assert timers.due(110.0) is None


def test_recreated_session_has_its_own_timer() -> None:
    timers = SessionTimers(TERM)
    timers.sync([session("a", 1)], 100.0)
    assert timers.due(110.0) is not None
    timers.sync([session("a", 5)], 110.0)
    assert timers.renew("a", 111.0) == 10_000
    assert timers.due(121.0) == ExpireSessions(TERM, (("a", 5),))


def test_session_seen_again_keeps_its_deadline(timers: SessionTimers) -> None:
    timers.sync([session("a"), session("b")], 105.0)
    assert timers.due(110.0) == ExpireSessions(TERM, (("a", 1),))


def test_sync_touches_only_the_changed_sessions() -> None:
    timers = SessionTimers(TERM)
    timers.sync([session("a"), session("b"), session("c")], 100.0)
    timers.sync([session("b", 5), session("d")], 105.0, {"a", "b", "d", "e"})
    assert timers.renew("a", 106.0) is None
    assert timers.due(110.0) == ExpireSessions(TERM, (("c", 1),))
    assert timers.due(115.0) == ExpireSessions(TERM, (("b", 5), ("d", 1)))


def test_short_lived_sessions_leave_no_state() -> None:
    timers = SessionTimers(TERM)
    for number in range(20_000):
        timers.sync([session(f"s{number}", number, 86_400_000)], 100.0)
    assert len(timers._queue) <= 2_000
    assert timers.due(100.0 + 86_400) == ExpireSessions(TERM, (("s19999", 19_999),))


def test_expiry_command_has_at_most_1000_sessions() -> None:
    timers = SessionTimers(TERM)
    timers.sync([session(f"s{number:04}") for number in range(1500)], 100.0)
    sizes = [len(command.sessions) if (command := timers.due(110.0)) else 0 for _ in range(3)]
    assert sizes == [1000, 500, 0]


# --- client registrations ---


def test_only_silent_clients_expire() -> None:
    timers = ClientTimers(TERM, [1, 2], 60.0, 100.0)
    timers.heard(1, 150.0)
    assert timers.due(159.9) is None
    assert timers.due(160.0) == ExpireClients(TERM, (2,))
    assert timers.due(210.0) == ExpireClients(TERM, (1,))
    assert timers.due(999.0) is None


def test_new_client_expires_without_ever_writing() -> None:
    timers = ClientTimers(TERM, [], 60.0, 100.0)
    timers.sync([5], 110.0)
    timers.sync([5], 150.0)
    assert timers.due(170.0) == ExpireClients(TERM, (5,))


def test_unregistered_client_ids_leave_no_state() -> None:
    timers = ClientTimers(TERM, [1], 60.0, 100.0)
    for made_up in range(2, 1000):
        timers.heard(made_up, 100.0)
    assert len(timers._heard) == 1
    timers.sync([], 100.0)
    assert not timers._heard


def test_refused_clients_are_due_again() -> None:
    timers = ClientTimers(TERM, [1, 2], 60.0, 100.0)
    timers.heard(2, 150.0)
    command = timers.due(160.0)
    assert command == ExpireClients(TERM, (1,))
    timers.refused(command)
    assert timers.due(160.0) == command
    assert timers.due(210.0) == ExpireClients(TERM, (2,))


# --- nodes ------------------------------------------------------------------------------------------------------------


def test_silent_node_turns_critical_once() -> None:
    timers = HeartbeatTimers(TERM, {"a": True, "b": True}, 5.0, 100.0, 50.0)
    timers.heard("a", 53.0)
    assert timers.due(54.9) is None
    assert statuses(timers.due(55.0)) == {"b": "critical"}
    assert timers.due(57.9) is None
    assert statuses(timers.due(58.0)) == {"a": "critical"}


def test_node_without_an_agent_is_left_alone() -> None:
    timers = HeartbeatTimers(TERM, {"a": None}, 5.0, 100.0, 50.0)
    assert timers.due(1000.0) is None
    assert timers.reap(1000.0) == []


def test_heartbeat_makes_a_new_or_critical_node_passing() -> None:
    timers = HeartbeatTimers(TERM, {"new": None, "silent": False}, 5.0, 100.0, 50.0)
    timers.heard("new", 51.0)
    timers.heard("silent", 51.0)
    timers.heard("unknown", 51.0)
    assert statuses(timers.due(51.0)) == {"new": "passing", "silent": "passing"}
    assert timers.due(51.1) is None


def test_node_that_starts_passing_but_sends_no_heartbeat_turns_critical() -> None:
    timers = HeartbeatTimers(TERM, {}, 5.0, 100.0, 50.0)
    timers.sync({"a": True}, 60.0)
    assert timers.due(64.9) is None
    assert statuses(timers.due(65.0)) == {"a": "critical"}


def test_pending_status_change_is_not_undone_by_the_old_state() -> None:
    timers = HeartbeatTimers(TERM, {"a": True}, 5.0, 100.0, 50.0)
    assert statuses(timers.due(55.0)) == {"a": "critical"}
    timers.sync({"a": True, "b": None}, 55.1)
    assert timers.due(56.0) is None
    timers.sync({"a": False, "b": None}, 56.1)
    assert timers.due(57.0) is None
    assert timers.due(90.0) is None
    timers.heard("a", 90.0)
    assert statuses(timers.due(90.0)) == {"a": "passing"}


def test_lost_status_change_is_proposed_again() -> None:
    timers = HeartbeatTimers(TERM, {"a": True}, 5.0, 100.0, 50.0)
    assert statuses(timers.due(55.0)) == {"a": "critical"}
    timers.sync({"a": True}, 61.0)
    assert statuses(timers.due(66.0)) == {"a": "critical"}


def test_refused_status_changes_are_due_again() -> None:
    timers = HeartbeatTimers(TERM, {"dead": True, "back": False}, 5.0, 100.0, 50.0)
    timers.heard("back", 54.0)
    command = timers.due(55.0)
    assert statuses(command) == {"dead": "critical", "back": "passing"}
    assert command is not None
    timers.refused(command)
    assert statuses(timers.due(55.1)) == {"dead": "critical", "back": "passing"}


def test_dead_node_is_reaped_once_and_again_if_refused() -> None:
    timers = HeartbeatTimers(TERM, {"a": True, "b": False}, 5.0, 100.0, 50.0)
    assert statuses(timers.due(55.0)) == {"a": "critical"}
    assert timers.reap(149.9) == []
    assert timers.reap(150.0) == [Deregister("b")]
    assert timers.reap(155.0) == [Deregister("a")]
    assert timers.reap(160.0) == []
    timers.reap_refused(Deregister("a"))
    assert timers.reap(160.0) == [Deregister("a")]


def test_returning_node_is_not_reaped() -> None:
    timers = HeartbeatTimers(TERM, {"a": False}, 5.0, 100.0, 50.0)
    timers.heard("a", 149.0)
    assert timers.reap(151.0) == []


def test_registration_restarts_the_reap_timer() -> None:
    timers = HeartbeatTimers(TERM, {"a": False, "b": True}, 5.0, 100.0, 50.0)
    timers.registered("a", 149.0)
    timers.registered("b", 149.0)
    timers.registered("unknown", 149.0)
    assert timers.reap(248.9) == []
    assert timers.reap(249.0) == [Deregister("a")]


def test_removed_node_is_forgotten() -> None:
    timers = HeartbeatTimers(TERM, {"a": True, "b": False}, 5.0, 100.0, 50.0)
    timers.sync({}, 51.0)
    assert timers.due(60.0) is None
    assert timers.reap(200.0) == []
    assert not timers.names


def test_many_status_changes_are_proposed_in_batches() -> None:
    nodes = {f"n{number}": True for number in range(75)}
    timers = HeartbeatTimers(TERM, dict(nodes), 5.0, 100.0, 50.0)
    first, second = timers.due(55.0), timers.due(55.0)
    assert first is not None
    assert second is not None
    assert [len(first.nodes), len(second.nodes)] == [50, 25]
    assert {status.node for command in (first, second) for status in command.nodes} == set(nodes)
    assert isinstance(first.nodes[0], NodeStatus)


def test_failed_node_is_not_reaped_after_its_check_is_deregistered() -> None:
    timers = HeartbeatTimers(TERM, {"a": False}, 5.0, 100.0, 50.0)
    timers.sync({"a": None}, 60.0)
    assert timers.reap(1000.0) == []
