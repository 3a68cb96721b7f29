"""`changes_only_status` finds the registrations that servers with full disks accept."""

from typing import Any

import pytest
from msgspec.structs import replace

from coordd.messages.command import (
    AgentRun,
    CheckDefinition,
    CheckDetails,
    KvPut,
    LaterFields,
    Register,
    ServiceDefinition,
)
from tests.support.state.harness import StateHarness

STORED = CheckDefinition("c", "c", "passing", output="stored")
FAILED = replace(STORED, status="critical")
COMMAND = Register("n", "10.0.0.1", checks=(FAILED,), skip_node_update=True, check_details=(CheckDetails("c", "{}"),))
OTHER_CHANGES: dict[str, dict[str, Any]] = {
    "nothing": {"checks": (STORED,)},
    "output": {"checks": (replace(FAILED, output="other"),)},
    "new check": {"checks": (FAILED, replace(FAILED, id="new"))},
    "removed check": {"removed_checks": ("c",)},
    "service": {"services": (ServiceDefinition("s", "s"),)},
    "details": {"check_details": ()},
    "extension field": {"later_fields": (LaterFields("check", "c", {"x": "y"}),)},
    "address": {"skip_node_update": False, "address": "10.0.0.2"},
    "owner": {"run": AgentRun("new")},
    "new node": {"node": "new"},
}


@pytest.mark.parametrize("other", OTHER_CHANGES)
def test_change_of_status_counts_only_without_other_changes(state: StateHarness, other: str) -> None:
    state.done(replace(COMMAND, checks=(STORED,)))
    assert state.machine.changes_only_status(COMMAND)
    assert not state.machine.changes_only_status(replace(COMMAND, **OTHER_CHANGES[other]))
    assert not state.machine.changes_only_status(KvPut("a", b""))
