"""Settings of the whole cluster."""

from contextlib import closing

from coordd.messages.autopilot import Autopilot, AutopilotInfo, GetAutopilot, SetAutopilot
from coordd.messages.server_health import GetServerStatuses, ServerStatuses, SetServerStatus
from tests.support.server.builders import sid
from tests.support.server.harness import member
from tests.support.state.harness import StateHarness


def test_out_of_range_autopilot_settings_fail(state: StateHarness) -> None:
    assert "from 0 to 2147483647" in state.failed(SetAutopilot(Autopilot(min_quorum=-1)))
    assert "from 0 to 2147483647" in state.failed(SetAutopilot(Autopilot(max_trailing_logs=1 << 31)))


def test_auto_join_setting_survives_a_client_that_does_not_know_it(state: StateHarness) -> None:
    def admit() -> bool:
        return state.get(AutopilotInfo, GetAutopilot()).admit

    state.run(SetAutopilot(Autopilot()))
    assert not admit()
    state.run(SetAutopilot(Autopilot(), admit=True))
    state.run(SetAutopilot(Autopilot(min_quorum=3)))
    assert admit()
    state.run(SetAutopilot(Autopilot(), admit=False))
    assert not admit()


def test_server_statuses_follow_the_members_and_wake_watchers() -> None:
    a, b = (member(sid(name)) for name in ("s1", "s2"))
    with closing(StateHarness()) as state:
        state.raise_level(14)
        state.configure("c", "test", a)
        state.configure("c", "test", a, b)
        assert state.value(GetServerStatuses()) == ServerStatuses({})
        assert state.ask(GetServerStatuses()).index < state.index
        state.raise_level()
        assert state.value(GetServerStatuses()) == ServerStatuses({a.id: "passing", b.id: "passing"})
        state.done(SetServerStatus(a.id, "warning"))
        state.done(SetServerStatus(b.id, "critical"))
        assert state.value(GetServerStatuses()) == ServerStatuses({a.id: "warning", b.id: "critical"}, state.index)
        assert state.ask(GetServerStatuses()).index == state.index
        state.configure("c", "test", a)
        assert state.ask(GetServerStatuses()).index == state.index
        assert state.get(ServerStatuses, GetServerStatuses()).statuses == {a.id: "warning"}
        state.refused(SetServerStatus(b.id, "passing"))
        state.done(SetServerStatus(a.id, "passing"))
        assert [row[0] for row in state.content()["server_statuses"]] == [a.id]
