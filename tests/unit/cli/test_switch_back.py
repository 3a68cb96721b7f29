"""`coordctl setup switch --back` disables coordd only if Consul can take over."""

import json
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.errors import ConflictError, TimedOutError
from coordd_cli.setup import cluster, consul_host, switch
from coordd_cli.setup.migration import MigrationRecord, Process
from coordd_cli.setup.run import Run
from coordd_cli.setup.tickets import AgentTicket


def switched_host(directory: Path, monkeypatch: pytest.MonkeyPatch, *, is_server: bool) -> Mock:
    """Replace the host's units with mocks, and return the mock that disables coordd."""
    (directory / "consul.json").write_text('{"bind_addr": "10.0.0.1"}')
    process = Process("consul.service", (f"-config-file={directory}/consul.json",), "/")
    record = MigrationRecord(
        AgentTicket("prod", ("alpha=10.0.0.1",), "key"), process, is_server, data_dir=str(directory)
    )
    monkeypatch.setattr(switch, "_decide", lambda _: ("leave", record))
    monkeypatch.setattr(switch, "_abandon", disable := Mock())
    monkeypatch.setattr(switch, "FOR_PEOPLE_S", 0.0)
    monkeypatch.setattr(cluster, "answers", lambda _: False)
    monkeypatch.setattr(consul_host, "start", Mock())
    monkeypatch.setattr(consul_host, "is_running", lambda _: False)
    return disable


def test_client_keeps_its_agent_while_coordd_has_a_quorum(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disable = switched_host(tmp_path, monkeypatch, is_server=False)
    with monkeypatch.context() as running:
        running.setattr(cluster, "answers", lambda _: True)
        with pytest.raises(TimedOutError, match="still has a quorum"):
            switch.switch_back(Run(Mock()))
    assert not disable.called
    switch.switch_back(Run(Mock()))
    assert disable.called


def test_server_keeps_coordd_if_consul_would_refuse_to_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disable = switched_host(tmp_path, monkeypatch, is_server=True)
    (tmp_path / "server_metadata.json").write_text(json.dumps({"last_seen_unix": int(time.time()) - 8 * 86_400}))
    for dry_run in (True, False):
        with pytest.raises(ConflictError, match="server_rejoin_age_max"):
            switch.switch_back(Run(Mock(), dry_run=dry_run))
    assert not disable.called
    (tmp_path / "consul.json").write_text('{"bind_addr": "10.0.0.1", "server_rejoin_age_max": "720h"}')
    switch.switch_back(Run(Mock()))
    assert disable.called
