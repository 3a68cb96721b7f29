"""Tests an agent that is not root on a disk that root fills, and both daemons on a read-only disk."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.errors import RequestError
from coordd.messages.command import ServiceDefinition
from coordd.messages.local import RegisterService
from tests.e2e.disks.unprivileged import as_nobody, data_disk, fill
from tests.support.agents import AgentProcess, coordctl
from tests.support.cluster import ServerCluster
from tests.support.launchers import python_command
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.needs("mounts", "mkfs.ext4", "setpriv")


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[AgentProcess]:
    """Yield a running agent whose registrations take several blocks."""
    with ServerCluster(tmp_path / "cluster", 1) as cluster:
        cluster.bootstrap()
        with AgentProcess(cluster, "h1") as agent, data_disk(agent, 16):
            agent.start(as_nobody(agent.command))
            for name in ("web", "db", "cache"):
                agent.ask(RegisterService(ServiceDefinition(name, name, meta={f"m{n}": "x" * 500 for n in range(10)})))
            yield agent


def restart(agent: AgentProcess) -> None:
    agent.kill()
    agent.start(as_nobody(agent.command))


def is_saved(agent: AgentProcess, *arguments: str) -> bool:
    result = coordctl(agent.cluster, "services", *arguments, agent=agent)
    assert result.returncode == 0, result.stderr
    return "not saved" not in result.stderr


@pytest.mark.gate
def test_full_disk_refuses_registrations_but_saves_withdrawals_and_runs(agent: AgentProcess) -> None:
    """Nodes never fail here, so a run gets the node only if its predecessor has recorded itself."""
    for arguments in (("deregister", "web"), ("maintenance", "on", "db"), ("deregister", "cache")):
        ballast = fill(agent)
        with pytest.raises(RequestError, match=f"the disk of {agent.data} on this host is full"):
            agent.ask(RegisterService(ServiceDefinition("new", "new")))
        assert is_saved(agent, *arguments)
        before = agent.services()
        restart(agent)
        assert agent.services() == before
    assert set(before) == {"db"}
    ballast.unlink()
    agent.register("new")
    restart(agent)
    assert set(agent.services()) == {"db", "new"}


def test_unsaved_withdrawal_warns_until_there_is_space(agent: AgentProcess) -> None:
    fill(agent)  # first, so that the agent can't allocate another spare
    (agent.data / "services.json.spare").unlink()
    ballast = fill(agent)
    assert not is_saved(agent, "deregister", "web")
    for _ in range(2):
        assert not is_saved(agent, "maintenance", "on", "db")
    ballast.unlink()
    wait_for(lambda: is_saved(agent, "maintenance", "on", "db"), "the warning to end")
    restart(agent)
    assert set(agent.services()) == {"db", "cache"}


@pytest.mark.parametrize("mode", [0o700, 0o755])
def test_read_only_data_directory_names_the_setting_of_systemd(tmp_path: Path, mode: int) -> None:
    with ServerCluster(tmp_path / "cluster", 1) as cluster:
        for program in (cluster.servers[0], AgentProcess(cluster, "h1")):
            with data_disk(program, 40):
                program.data.chmod(mode)
                subprocess.run(["mount", "-o", "remount,bind,ro", program.data], check=True)
                options = ["--config", str(program.config)]
                command = python_command(program.command, options, [as_nobody(program.command)])
                result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
                assert (result.returncode, "ReadWritePaths=" in result.stderr) == (3, True), result.stderr
