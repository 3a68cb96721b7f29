"""Settings of the whole cluster."""

from coordd.messages.autopilot import Autopilot, AutopilotInfo, GetAutopilot, SetAutopilot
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
