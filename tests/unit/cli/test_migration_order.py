"""The order in which `setup import` and `setup switch` read and change a host."""

from unittest.mock import MagicMock, Mock

import msgspec
import pytest

from coordd_agent.services import consul_records
from coordd_cli.core.layout import AGENT
from coordd_cli.setup import consul_import, migration, switch
from coordd_cli.setup.migration import MigrationRecord, Process
from coordd_cli.setup.run import Run
from coordd_cli.setup.tickets import AgentTicket

RECORD = MigrationRecord(
    AgentTicket("prod", ("alpha=10.0.0.1",), "key"), Process("consul.service", (), "/"), is_server=True
)


def mock_parts(monkeypatch: pytest.MonkeyPatch, module: object, names: str) -> MagicMock:
    """Replace the module's attributes with the children of one mock, which records the order of their calls."""
    parts = MagicMock()
    for name in names.split():
        monkeypatch.setattr(module, name, getattr(parts, name.removeprefix("_")))
    return parts


def calls(parts: MagicMock, *names: str) -> list[str]:
    return [name for name, _, _ in parts.mock_calls if name in names]


@pytest.mark.parametrize(
    ("action", "expected"),
    [
        ("run", ["prepare.refresh", "await_final", "host.read_facts", "consul_host.kill"]),
        ("resume", ["prepare.refresh", "await_final", "host.read_facts", "consul_host.kill"]),
        ("verify", ["host.read_facts"]),
    ],
)
def test_switch_reads_the_agents_files_after_the_wait(
    monkeypatch: pytest.MonkeyPatch, action: str, expected: list[str]
) -> None:
    parts = mock_parts(monkeypatch, switch, "_decide _await_final _paths_file prepare host consul_host cluster")
    parts.decide.return_value, parts.prepare.refresh.return_value = (action, RECORD), RECORD
    parts.host.read_facts.return_value = Mock(settings={"data_dir": str(AGENT.data_dir)})
    parts.consul_host.config_paths.return_value = []
    monkeypatch.setattr(switch, "is_directory", lambda _: True)
    switch.switch_host(MagicMock(dry_run=False, wait=lambda _, attempt: attempt()))
    assert calls(parts, "prepare.refresh", "await_final", "host.read_facts", "consul_host.kill") == expected


@pytest.mark.parametrize(
    ("action", "stage", "is_running", "is_single", "dry_run", "starts"),
    [
        ("resume", "copied", False, True, False, True),
        ("run", "copied", False, True, False, True),
        ("run", "copied", True, True, False, False),
        ("run", "prepared", False, True, False, False),
        ("resume", "copied", False, False, False, False),
        ("resume", "copied", False, True, True, False),
    ],
)
def test_import_starts_an_interrupted_single_server_before_it_reads_its_files(
    monkeypatch: pytest.MonkeyPatch,
    action: str,
    stage: str,
    *,
    is_running: bool,
    is_single: bool,
    dry_run: bool,
    starts: bool,
) -> None:
    names = "decide secret_of _all_answer _check_and_copy cluster consul_host host migration plan prepare"
    parts = mock_parts(monkeypatch, consul_import, names)
    record = Mock(other_servers={} if is_single else {"beta": "10.0.0.2:8300"})
    parts.migration.read_host.return_value = Mock(root_token="file", files={"file": "token"}), record
    parts.decide.return_value, parts.migration.read_stage.return_value = action, stage
    parts.consul_host.is_running.return_value, parts.check_and_copy.return_value = is_running, None
    consul_import.import_state(Run(Mock(), dry_run=dry_run), lambda: "", drops_auth_methods=False)
    expected = [*(["consul_host.start"] if starts else []), "consul_host.read_consul"]
    assert calls(parts, "consul_host.start", "consul_host.read_consul") == expected


def test_summary_matches_the_agents_output() -> None:
    output = msgspec.json.encode(consul_records.Summary(["web"], ["ping"], []))
    assert msgspec.json.encode(msgspec.json.decode(output, type=migration.Summary)) == output
