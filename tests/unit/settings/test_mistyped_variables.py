"""A variable that is almost a setting's stops a daemon from starting, and other variables don't."""

import subprocess
from pathlib import Path

import pytest

from coordd.errors import ConfigError
from coordd.processes.children import program, unset_environment
from coordd.server.settings import ServerSettings
from coordd.settings.environment import AGENT, SERVER, load_settings
from coordd_agent.settings import AgentSettings

CONFIGS = Path(__file__).parents[3] / "configs"


def load(prefix: str, environ: dict[str, str]) -> object:
    if prefix == SERVER:
        return load_settings(ServerSettings, CONFIGS / "server.toml", SERVER, environ)
    return load_settings(AgentSettings, CONFIGS / "agent.toml", AGENT, environ)


@pytest.mark.parametrize(
    ("prefix", "name", "meant"),
    [
        (SERVER, "COORDD_INITIAL_ACL_MANAGEMENT_TOKEN", "COORDD_INITIAL_ACL_MANAGEMENT_TOKEN_FILE"),
        (SERVER, "COORDD_INITIAL_ACL_MANAGMENT_TOKEN_FILE", "COORDD_INITIAL_ACL_MANAGEMENT_TOKEN_FILE"),
        (SERVER, "COORDD_RAFT_ADRES", "COORDD_RAFT_ADDRESS"),
        (SERVER, "COORDD_SERVER_FILE", "COORDD_SERVERS_FILE"),
        (SERVER, "COORDD_NAEM", "COORDD_NAME"),
        (SERVER, "COORDD_data_dir", "COORDD_DATA_DIR"),
        (AGENT, "COORDD_AGENT_HTTP_TLS_CLIENTCA_FILE", "COORDD_AGENT_HTTP_TLS_CLIENT_CA_FILE"),
        (AGENT, "COORDD_AGNET_HTTP_TLS_CLIENT_CA_FILE", "COORDD_AGENT_HTTP_TLS_CLIENT_CA_FILE"),
        (AGENT, "COORDD_AGENT_TOKEN", "COORDD_AGENT_TOKEN_FILE"),
    ],
)
def test_mistyped_variable_is_refused(prefix: str, name: str, meant: str) -> None:
    with pytest.raises(ConfigError, match=rf"{name} is not a known setting.* {meant}\b") as refusal:
        load(prefix, {name: "s3cret"})
    assert "s3cret" not in str(refusal.value)
    assert load(prefix, {name: ""}) == load(prefix, {})


@pytest.mark.parametrize("prefix", [SERVER, AGENT])
@pytest.mark.parametrize(
    "name",
    [
        *("COORDD_VERSION", "COORDD_HOME", "COORDD_IMAGE", "COORDD_OPTS", "COORDD_USER", "COORDD_AGENT_VERSION"),
        *("COORDD_PORT", "COORDD_SERVICE_HOST", "COORDD_SERVERS_PORT", "COORDD_AGENT_PORT", "COORDD_AGENT_DNS_PORT"),
        *("COORD_SERVERS", "COORD_DATA_DIR", "COORDD_SETTING_OF_A_LATER_RELEASE", "COORDD_EXEC", "COORDD_EXPORT"),
    ],
)
def test_unrelated_variable_is_ignored(prefix: str, name: str) -> None:
    assert load(prefix, {name: "1"}) == load(prefix, {})


def test_each_daemon_ignores_the_variables_of_the_other() -> None:
    assert load(SERVER, {"COORDD_AGENT_TOKEN": "a"}) == load(SERVER, {})
    assert load(AGENT, {"COORDD_EXPCT": "3", "COORDD_NAME": "s1"}) == load(AGENT, {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("daemon", "file", "name"),
    [("coordd", "server.toml", "COORDD_EXPCT"), ("coordd-agent", "agent.toml", "COORDD_AGENT_SECRET")],
)
def test_check_fails_for_a_mistyped_variable(daemon: str, file: str, name: str) -> None:
    command = [*program(daemon), "--check", "--no-files", "--config", str(CONFIGS / file)]
    done = subprocess.run(command, env=unset_environment() | {name: "a"}, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr.count("is not a known setting")) == (2, 1)
