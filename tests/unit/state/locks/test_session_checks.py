"""Checks of type `session` pass while a session of their name lives on their node."""

from pathlib import Path

import pytest

from coordd.messages import command as c
from coordd.messages import query as q
from tests.support.state.exported import archive, restore
from tests.support.state.harness import StateHarness


def add_check(
    state: StateHarness, check: str, session_name: str, *, node: str = "n", status: c.CheckStatus = "critical"
) -> None:
    definition = c.CheckDefinition(check, check, status, type="session")
    details = c.CheckDetails(check, f'{{"SessionName":"{session_name}"}}')
    later = (c.LaterFields("check", check, {"kept": 1}),)
    state.done(c.Register(node, "10.0.0.1", checks=(definition,), check_details=(details,), later_fields=later))


@pytest.fixture
def state(state: StateHarness) -> StateHarness:
    state.raise_level()
    return state


def statuses(state: StateHarness) -> dict[str, str]:
    return {f"{info.node}/{info.check.id}": info.check.status for info in state.get(q.Checks, q.ListChecks()).checks}


def test_only_checks_with_the_name_and_node_of_the_session_follow_it(state: StateHarness) -> None:
    add_check(state, "own", "job")
    add_check(state, "other", "another")
    add_check(state, "own", "job", node="m")
    state.done(c.CreateSession("s", "n", "job", node_checks=("own",)))
    assert statuses(state) == {"n/own": "passing", "n/other": "critical", "m/own": "critical"}
    (check,) = state.get(q.Checks, q.ListChecks(status="passing")).checks
    assert (check.definition, check.later) == ('{"SessionName":"job"}', {"kept": 1})
    state.done(c.DestroySession("s"))
    assert set(statuses(state).values()) == {"critical"}


@pytest.mark.parametrize("definition", ["", "{", "[]", '{"SessionName":1}'])
def test_check_without_a_readable_session_name_is_unchanged(state: StateHarness, definition: str) -> None:
    add_check(state, "other", "another")
    check = c.CheckDefinition("c", "c", "critical", type="session")
    state.done(c.Register("n", "10.0.0.1", checks=(check,), check_details=(c.CheckDetails("c", definition),)))
    state.done(c.CreateSession("s", "n", "job", node_checks=()))
    assert statuses(state)["n/c"] == "critical"


def test_session_checks_are_ordinary_below_level_11() -> None:
    state = StateHarness(level=10)
    add_check(state, "c", "job")
    assert "critical" in state.failed(c.CreateSession("s", "n", "job", node_checks=("c",)))
    state.done(c.CreateSession("s", "n", "job", node_checks=()))
    assert statuses(state) == {"n/c": "critical"}


def test_chain_of_sessions_bound_to_each_others_checks_ends(state: StateHarness) -> None:
    for number in range(5):
        add_check(state, f"c{number}", f"job{number}")
        state.done(c.CreateSession(f"s{number}", "n", f"job{number}", node_checks=(f"c{max(0, number - 1)}",)))
    state.done(c.CreateSession("unbound", "n", node_checks=()))
    state.done(c.DestroySession("s0"))
    assert [session.id for session in state.get(q.Sessions, q.ListSessions()).sessions] == ["unbound"]
    assert set(statuses(state).values()) == {"critical"}


def test_removing_the_node_leaves_no_check_or_session(state: StateHarness) -> None:
    add_check(state, "c", "job")
    state.done(c.CreateSession("s", "n", "job", node_checks=()))
    state.done(c.CreateSession("t", "n", node_checks=("c",)))
    state.done(c.Deregister("n"))
    assert (statuses(state), state.get(q.Sessions, q.ListSessions()).sessions) == ({}, ())


def test_restored_session_check_is_critical_because_sessions_are_not_restored(tmp_path: Path) -> None:
    state = StateHarness(str(tmp_path / "state.db"))
    state.raise_level()
    add_check(state, "unnamed", "", status="passing")
    add_check(state, "c", "job")
    state.done(c.CreateSession("s", "n", "job", node_checks=()))
    restore(state, *archive(state))
    assert statuses(state) == {"n/c": "critical", "n/unnamed": "passing"}


def test_session_bound_to_two_failing_session_checks_ends_once(state: StateHarness) -> None:
    created = {}
    for name in "ab":
        add_check(state, name, name)
        created[name] = state.done(c.CreateSession(name, "n", name, node_checks=())).index
    state.done(c.CreateSession("bound", "n", node_checks=("a", "b")))
    state.done(c.ExpireSessions(1, tuple(created.items())))
    assert state.get(q.Sessions, q.ListSessions()).sessions == ()


def test_critical_session_check_is_not_written_again(state: StateHarness) -> None:
    add_check(state, "c", "job")
    for session in "st":
        state.done(c.CreateSession(session, "n", "job", node_checks=()))
    failed_at = state.done(c.DestroySession("s")).index
    state.done(c.DestroySession("t"))
    (check,) = state.get(q.Checks, q.ListChecks()).checks
    assert (check.check.status, check.modify_index) == ("critical", failed_at)


@pytest.mark.parametrize(("checks", "bystanders"), [(100, 0), (50, 100)])
def test_scans_for_session_checks_count_towards_the_work_of_a_command(
    state: StateHarness, checks: int, bystanders: int
) -> None:
    for number in range(checks):
        add_check(state, f"c{number}", f"job{number}")
    for number in range(bystanders):
        state.done(c.CreateSession(f"other{number}", "n", node_checks=()))
    created = [(f"s{n}", state.done(c.CreateSession(f"s{n}", "n", f"job{n}", node_checks=())).index) for n in range(50)]
    state.done(c.ExpireSessions(1, tuple(created)))
    assert len(state.get(q.Sessions, q.ListSessions()).sessions) > bystanders
    for _ in created:
        state.tick()
    assert len(state.get(q.Sessions, q.ListSessions()).sessions) == bystanders
    assert set(statuses(state).values()) == {"critical"}
