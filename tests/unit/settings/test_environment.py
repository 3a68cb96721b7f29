"""Settings from environment variables."""

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from coordd.client import settings as client_settings
from coordd.errors import ConfigError
from coordd.processes.children import unset_environment
from coordd.server.settings import ServerSettings
from coordd.settings.config import describe, from_string, is_table, setting, table
from coordd.settings.environment import AGENT, SERVER, load_settings, unknown_variables
from coordd.transport.security import generate, write_key_file
from coordd_agent.settings import AgentSettings
from tests.unit.settings.examples import CONFIGS

KEY = "replace-by-the-public-key-of-alpha......"
SERVER_VARIABLES = {
    "COORDD_NAME": "s1",
    "COORDD_CLUSTER_NAME": "prod",
    "COORDD_DATA_DIR": "/var/lib/coordd",
    "COORDD_KEY_FILE": "/run/secrets/key",
    "COORDD_RAFT_ADDRESS": "s1:8310",
    "COORDD_CLIENT_ADDRESS": "s1:8311",
    "COORDD_SERVERS": ", ".join(
        f"name=s{n} raft_address=s{n}:8310 client_address=s{n}:8311 public_key={n}{KEY[1:]}" for n in (1, 2, 3)
    ),
}


def server(path: Path | None = None, **variables: str) -> ServerSettings:
    return load_settings(ServerSettings, path, SERVER, variables)


def agent(**variables: str) -> AgentSettings:
    return load_settings(AgentSettings, CONFIGS / "agent.toml", AGENT, variables)


@pytest.mark.parametrize(("cls", "prefix"), [(ServerSettings, SERVER), (AgentSettings, AGENT)])
def test_each_setting_has_a_unique_variable(cls: type, prefix: str) -> None:
    keys = [row.key for row in describe(cls) if "[]" not in row.key]
    assert [name for name, count in Counter(key.replace(".", "_") for key in keys).items() if count > 1] == []


def test_server_needs_no_file() -> None:
    settings = server(**SERVER_VARIABLES)
    assert (settings.name, settings.data_dir) == ("s1", Path("/var/lib/coordd"))
    assert [entry.raft_address for entry in settings.servers] == ["s1:8310", "s2:8310", "s3:8310"]
    assert settings.servers[0].public_key == f"1{KEY[1:]}"


def test_variables_override_the_file() -> None:
    file = CONFIGS / "server.toml"
    settings = server(file, COORDD_RAFT_HEARTBEAT_MS="70", COORDD_ZONE="a", COORDD_LOG_LEVEL="")
    assert (settings.name, settings.zone, settings.log_level) == ("alpha", "a", "info")
    assert (settings.raft.heartbeat_ms, settings.raft.election_ms) == (70, 300)


def test_variables_of_each_type_are_parsed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    settings = agent(
        COORDD_AGENT_SERVERS=f"s1:8311@{KEY}, _coordd._tcp.example.com@{KEY}",
        COORDD_AGENT_META="rack=7, owner=web",
        COORDD_AGENT_DNS_RECURSORS="9.9.9.9, 10.0.0.53",
        COORDD_AGENT_DNS_ALT_DOMAIN='""',
        COORDD_AGENT_DNS_SOA_RETRY_S="5",
        COORDD_AGENT_DNS_SERVICE_TTL="name=web* ttl_s=5",
        COORDD_AGENT_HTTP_UI="true",
        COORDD_AGENT_SYNC_INTERVAL_S="1.5",
        COORDD_AGENT_TOKEN_FILE="agent.token",
    )
    assert [(entry.address, entry.public_key) for entry in settings.servers] == [
        ("s1:8311", KEY),
        ("_coordd._tcp.example.com", KEY),
    ]
    assert settings.meta == {"rack": "7", "owner": "web"}
    assert settings.dns.recursors == ("9.9.9.9", "10.0.0.53")
    assert (settings.dns.alt_domain, settings.dns.soa.retry_s, settings.dns.service_ttl_of("web-1")) == ("", 5, 5)
    assert settings.http is not None
    assert settings.http.ui
    assert settings.sync.interval_s == 1.5
    assert settings.token_file == tmp_path / "agent.token"


def test_home_of_an_unknown_user_is_a_plain_name_as_in_a_file() -> None:
    assert agent(COORDD_AGENT_TOKEN_FILE="~no such user/token").token_file == Path.cwd() / "~no such user/token"


def test_quotes_in_an_env_file_are_not_part_of_the_value(tmp_path: Path) -> None:
    """Docker passes the quotes on, whereas systemd strips them."""
    (tmp_path / "name").write_text('"h1"')
    settings = agent(
        COORDD_AGENT_SERVERS=f"'s1:8311@{KEY}'",
        COORDD_AGENT_REGION='"eu"',
        COORDD_AGENT_DATA_DIR='"/data"',
        COORDD_AGENT_META='"rack=7,owner=web"',
        COORDD_AGENT_ZONE='"a" or "b"',
    )
    assert (settings.region, settings.data_dir, settings.zone) == ("eu", Path("/data"), '"a" or "b"')
    assert settings.meta == {"rack": "7", "owner": "web"}
    environ = {"COORD_SERVERS": f'"s1:8311@{KEY}"', "COORD_TOKEN": "'secret'"}
    assert client_settings.from_environment(environ) == ([("s1:8311", KEY)], "", "secret")


def test_file_suffix_reads_the_value_from_a_file(tmp_path: Path) -> None:
    secret = tmp_path / "name"
    secret.write_text("s1\n")
    variables = {**SERVER_VARIABLES, "COORDD_NAME": "", "COORDD_NAME_FILE": str(secret)}
    assert server(**variables).name == "s1"
    with pytest.raises(ConfigError, match="COORDD_NAME and COORDD_NAME_FILE are both set"):
        server(**{**variables, "COORDD_NAME": "s2"})
    with pytest.raises(ConfigError, match=r"^COORDD_NAME_FILE: /none: can't be read: no such file"):
        server(**{**variables, "COORDD_NAME_FILE": "/none"})
    secret.write_text("s 1")
    with pytest.raises(ConfigError, match=r"^COORDD_NAME_FILE: name = 's 1': must be 1 to 63"):
        server(**variables)


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"COORDD_RAFT_ADDRESS": "s1"}, "COORDD_RAFT_ADDRESS: raft_address = 's1': must be an address and port"),
        ({"COORDD_RAFT_HEARTBEAT_MS": "soon"}, "COORDD_RAFT_HEARTBEAT_MS: raft.heartbeat_ms = 'soon': must be a whole"),
        ({"COORDD_RAFT_ELECTION_MS": "100"}, "COORDD_RAFT_ELECTION_MS: raft.election_ms = 100: must be at least 3"),
        ({"COORDD_SERVERS": "name=s1"}, "COORDD_SERVERS: servers[0].raft_address is missing"),
        ({"COORDD_SERVERS": "s1"}, "COORDD_SERVERS: servers[0].s1 is not a known setting"),
        ({"COORDD_NAME": ""}, "COORDD_NAME is missing: this server's name in the cluster; must be"),
        ({"COORDD_NAME": "s9"}, "COORDD_SERVERS: servers has no entry for this server, whose name is 's9'"),
    ],
)
def test_invalid_variable_is_named_in_the_error(changes: dict[str, str], sentence: str) -> None:
    with pytest.raises(ConfigError) as caught:
        server(**SERVER_VARIABLES | changes)
    assert str(caught.value).startswith(sentence)


def test_variable_in_a_table_overrides_only_one_invalid_line(tmp_path: Path) -> None:
    file = tmp_path / "server.toml"
    file.write_text(
        (CONFIGS / "server.toml").read_text().replace("[raft]", "[raft]\nheartbeat_ms = 1\nelection_ms = 400")
    )
    with pytest.raises(ConfigError, match=re.escape(f"{file}: raft.heartbeat_ms = 1: must be")):
        server(file)
    assert server(file, COORDD_RAFT_HEARTBEAT_MS="50").raft.election_ms == 400


def test_unknown_variables_are_reported_with_the_nearest_known_one() -> None:
    environ = {
        "COORDD_RAFT_ADDR": "s1:8310",
        "COORDD_AGENT_NODE": "h1",
        "COORDD_NAME_FILE": "x",
        # set by Kubernetes for services called coordd and coordd-clients
        "COORDD_PORT": "tcp://10.96.0.9:8311",
        "COORDD_PORT_8311_TCP": "tcp://10.96.0.9:8311",
        "COORDD_PORT_8311_TCP_ADDR": "10.96.0.9",
        "COORDD_PORT_8311_TCP_PORT": "8311",
        "COORDD_PORT_8311_TCP_PROTO": "tcp",
        "COORDD_SERVICE_HOST": "10.96.0.9",
        "COORDD_SERVICE_PORT": "8311",
        "COORDD_SERVICE_PORT_CLIENT": "8311",
        "COORDD_CLIENTS_SERVICE_HOST": "10.96.0.9",
        "COORDD_CLIENTS_PORT_8311_TCP": "tcp://10.96.0.9:8311",
    }
    assert unknown_variables(ServerSettings, SERVER, environ) == [
        "COORDD_RAFT_ADDR is not a known setting; the nearest is COORDD_RAFT_ADDRESS"
    ]
    assert unknown_variables(AgentSettings, AGENT, environ) == []


def test_tables_and_maps_are_parsed_from_strings() -> None:
    @table
    class Row:
        name: str = setting("its name")
        size: int = setting("its size", default=0)

    assert from_string(tuple[Row, ...], "name=a size=3,name=b=c") == [{"name": "a", "size": 3}, {"name": "b=c"}]
    assert from_string(dict[str, str], "a=1,b") == "a=1,b"
    kinds: list[Any] = [Row, Row | None, tuple[Row, ...], Row | tuple[str, ...], str]
    assert [is_table(kind) for kind in kinds] == [True, True, False, False, False]


@pytest.mark.parametrize("separator", [",", ",\n", "\n", "\r\n", " \n\n"])
def test_items_may_be_on_separate_lines(tmp_path: Path, separator: str) -> None:
    key = "a" * 40
    lists = {
        "SERVERS": [f"s1:8311@{key}", f"s2:8311@{key}"],
        "HTTP_HOSTS": ["a.lan", "b.lan"],
        "DNS_SERVICE_TTL": ["name=web ttl_s=5", "ttl_s=10 name=db"],
    }
    for name, items in lists.items():
        (tmp_path / name).write_text(separator.join(items) + "\n")
    settings = load_settings(
        AgentSettings, None, AGENT, {f"{AGENT}{name}_FILE": str(tmp_path / name) for name in lists}
    )
    assert [server.address for server in settings.servers] == ["s1:8311", "s2:8311"]
    assert settings.http is not None
    assert settings.http.hosts == ("a.lan", "b.lan")
    assert [(row.name, row.ttl_s) for row in settings.dns.service_ttl] == [("web", 5), ("db", 10)]


def test_item_may_span_lines() -> None:
    environ = {
        f"{AGENT}SERVERS": f"address=s1:8311\npublic_key={'a' * 40}",
        f"{AGENT}META": "env=A=1\nand more,\nrack=7",
        f"{AGENT}DNS_SERVICE_TTL": "name=web\nttl_s=5,\nname=db\nttl_s=10",
    }
    settings = load_settings(AgentSettings, None, AGENT, environ)
    assert (len(settings.servers), len(settings.dns.service_ttl)) == (1, 2)
    assert settings.meta == {"env": "A=1\nand more", "rack": "7"}


@pytest.mark.parametrize("separator", [",", ",\n", "\n", "\r\n", " \n\n"])
def test_pairs_may_be_on_separate_lines(separator: str) -> None:
    settings = agent(
        COORDD_AGENT_META=separator.join(["rack=7", "owner=web,env=A=1", ""]),
        COORDD_AGENT_TAGGED_ADDRESSES=separator.join(["lan=10.0.0.1", "wan=192.0.2.1"]),
    )
    assert settings.meta == {"rack": "7", "owner": "web", "env": "A=1"}
    assert settings.tagged_addresses == {"lan": "10.0.0.1", "wan": "192.0.2.1"}


def check_server(*options: str, **variables: str) -> tuple[int, str]:
    """Run `coordd --check` with these variables alone."""
    command = [sys.executable, "-c", "from coordd.server.main import main; main()", "--check", *options]
    environ = unset_environment() | variables
    done = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=60, check=False)
    return done.returncode, done.stderr


@pytest.mark.slow
def test_check_flag_validates_variables(tmp_path: Path) -> None:
    key = tmp_path / "server.key"
    write_key_file(key, generate())
    variables = {**SERVER_VARIABLES, "COORDD_KEY_FILE": str(key), "COORDD_DATA_DIR": str(tmp_path / "data")}
    assert check_server(**variables) == (0, "")
    code, stderr = check_server(**variables, COORDD_RAFT_ELECTION="500", COORDD_PORT_8311_TCP="tcp://10.96.0.9:8311")
    assert (code, stderr) == (
        0,
        "note: COORDD_RAFT_ELECTION is not a known setting; the nearest is COORDD_RAFT_ELECTION_MS\n",
    )
    code, stderr = check_server(**variables, COORDD_RAFT_ELECTION_MS="soon")
    assert (code, stderr.partition("=")[0]) == (2, "coordd: COORDD_RAFT_ELECTION_MS: raft.election_ms ")
    code, stderr = check_server()
    assert (code, "--config FILE is needed" in stderr) == (2, True)
