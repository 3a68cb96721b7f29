"""Definitions without an effect fail `reload` and `validate`, while the agent starts and serves."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.messages.check import CheckSpec
from coordd.messages.command import ServiceDefinition
from coordd.messages.local import RegisterService
from tests.support import fork_server
from tests.support.waiting import wait_for
from tests.unit.agent.support.processes import AgentProcess, ServerProcess, new_agent

pytestmark = pytest.mark.processes

WEB = '[[services]]\nname = "web"\n'
SERVICES_DIR = 'services_dir = "services.d"\n'


@pytest.fixture
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    server = ServerProcess(tmp_path_factory.mktemp("server"))
    with server.serving():
        yield server


@pytest.fixture
def agent(tmp_path: Path, server: ServerProcess) -> AgentProcess:
    return new_agent(tmp_path, "h1", server)


def await_problem(agent: AgentProcess, text: str) -> None:
    wait_for(lambda: text in agent.metrics()["problem"])


def validate(agent: AgentProcess) -> str:
    return error_of("validate", str(agent.config))


def reload(agent: AgentProcess) -> str:
    return error_of("--agent", str(agent.socket), "reload")


def error_of(*arguments: str) -> str:
    """Run `coordctl`, and return its standard error if it fails, or ""."""
    done = fork_server.run("coordctl", list(arguments))
    return done.stderr if done.returncode else ""


def test_definitions_without_services_dir_are_an_error(agent: AgentProcess) -> None:
    with_setting, directory = agent.config.read_text(), agent.directory / "services.d"
    agent.config.write_text(with_setting.replace(SERVICES_DIR, ""))
    (directory / "web.toml").write_text(WEB)
    expected = f"{directory}: is not read, because services_dir is not set"
    assert expected in validate(agent)
    assert not error_of("validate", "--no-files", str(agent.config))
    with agent.running():
        await_problem(agent, expected)
        assert expected in reload(agent)
        assert not agent.services()
        agent.config.write_text(with_setting)
        assert not validate(agent)
        assert expected in reload(agent), "the setting needs a restart"
        (directory / "web.toml").rename(directory / "web.toml.disabled")
        assert not reload(agent)
        assert expected not in agent.metrics()["problem"]


def test_another_services_dir_may_be_used(agent: AgentProcess) -> None:
    agent.config.write_text(agent.config.read_text().replace('"services.d"', '"other"'))
    (agent.directory / "other").mkdir()
    (agent.directory / "services.d" / "web.toml").write_text(WEB)
    assert not validate(agent)


@pytest.mark.parametrize(
    ("table", "check_id", "status"), [("checks", "disk", "passing"), ("services.checks", "alive", "critical")]
)
def test_forbidden_script_is_an_error(agent: AgentProcess, table: str, check_id: str, status: str) -> None:
    file = agent.directory / "services.d" / "web.toml"
    file.write_text(f'{WEB}[[{table}]]\nid = "{check_id}"\nname = "n"\nscript = ["false"]\nstatus = "{status}"\n')
    expected = f"{file}: check {check_id} is not run"
    assert expected in validate(agent)
    with agent.running():
        await_problem(agent, expected)
        assert expected in reload(agent)
        assert (agent.services(), agent.checks()[check_id]) == ({"web"}, status)
        agent.config.write_text(agent.config.read_text() + '[checks]\nscripts = "files"\n')
        assert not validate(agent)
        assert expected in reload(agent), "the setting needs a restart"
        file.write_text(WEB)
        assert not reload(agent)
        assert expected not in agent.metrics()["problem"]


def test_requests_script_that_is_forbidden_later_is_a_problem(agent: AgentProcess) -> None:
    spec, settings = CheckSpec(id="alive", script=("false",)), agent.config.read_text()
    agent.config.write_text(settings + '[checks]\nscripts = "all"\n')
    with agent.running():
        agent.ask(RegisterService(ServiceDefinition("web", "web"), (spec,)))
        assert "is not run" not in agent.metrics()["problem"]
    agent.config.write_text(settings + '[checks]\nscripts = "files"\n')
    with agent.running():
        await_problem(agent, "check alive is not run")
        assert not reload(agent), "no file can correct it"


def test_services_dir_of_a_second_agent_is_no_error(agent: AgentProcess) -> None:
    (agent.directory / "second.toml").write_text(agent.config.read_text())
    agent.config.write_text(agent.config.read_text().replace(SERVICES_DIR, ""))
    (agent.directory / "services.d" / "web.toml").write_text(WEB)
    assert not validate(agent)


@pytest.mark.parametrize("block", ["cheks", "health_check"])
def test_misspelled_block_is_an_error(agent: AgentProcess, block: str) -> None:
    file = agent.directory / "services.d" / "web.hcl"
    text = 'service { name = "web" }\nports { dns = 53 }\n%s { id = "alive", service_id = "web", ttl = "10s" }\n'
    file.write_text(text % block)
    expected = f"{file}: {block} is not a known block"
    assert expected in validate(agent)
    assert expected in error_of("validate", str(file))
    with agent.running():
        await_problem(agent, expected)
        assert expected in reload(agent)
        assert agent.services() == {"web"}
        file.write_text(text % "check")
        assert not reload(agent)
        assert expected not in agent.metrics()["problem"]
