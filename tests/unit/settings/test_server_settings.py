"""The server's example file loads, and contradictory settings are refused."""

import re
import tomllib
from pathlib import Path
from typing import Any

import pytest

from coordd import server
from coordd.errors import ConfigError
from coordd.server.settings import InitialAclSettings, InitialToken, RaftSettings, ServerSettings
from coordd.settings.config import build, describe, load
from coordd.settings.environment import SERVER, load_settings
from tests.unit.settings.examples import EXAMPLE, check_strict, tables


def example() -> dict[str, Any]:
    return tomllib.loads(EXAMPLE.read_text(encoding="utf-8"))


def test_example_loads() -> None:
    settings = load(ServerSettings, EXAMPLE)
    assert settings.raft == RaftSettings()
    assert (settings.raft.heartbeat_ms, settings.raft.election_ms) == (60, 300)
    assert settings.servers[0].client_address == settings.client_advertised


@pytest.mark.parametrize("table", tables(ServerSettings))
def test_unknown_keys_are_refused_in_every_table(table: str) -> None:
    check_strict(example(), ServerSettings, table)


def test_initial_acl_can_be_set_by_variables() -> None:
    environ = {
        "COORDD_INITIAL_ACL_MANAGEMENT_TOKEN_FILE": "/run/m",
        "COORDD_INITIAL_ACL_DEFAULT_POLICY": "allow",
        "COORDD_INITIAL_ACL_TOKENS": "name=a token_file=/a rules_file=/a.hcl, name=b token_file=/b rules_file=/b.hcl",
        "COORDD_AUTO_BOOTSTRAP": "false",
    }
    settings = load_settings(ServerSettings, EXAMPLE, SERVER, environ)
    tokens = tuple(InitialToken(name=n, token_file=Path("/", n), rules_file=Path("/", f"{n}.hcl")) for n in "ab")
    expected = InitialAclSettings(management_token_file=Path("/run/m"), default_policy="allow", tokens=tokens)
    assert (settings.initial_acl, settings.auto_bootstrap) == (expected, False)


def test_every_setting_is_used() -> None:
    package = Path(server.__file__).parents[2]
    source = "\n".join(path.read_text(encoding="utf-8") for path in package.rglob("*.py"))
    leaves = {row.key.rpartition(".")[2] for row in describe(ServerSettings)}
    assert [leaf for leaf in sorted(leaves) if not re.search(rf"\.{leaf}\b", source)] == []


def put(values: dict[str, Any], dotted: str, value: Any) -> None:
    *parents, leaf = dotted.split(".")
    inner: Any = values
    for name in parents:
        inner = inner[int(name)] if name.isdigit() else inner.setdefault(name, {})
    inner[leaf] = value


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"raft.election_ms": 100}, "raft.election_ms = 100: must be at least 3 heartbeats"),
        ({"raft.max_inflight_bytes": 2048}, "raft.max_inflight_bytes = 2048: must be at least max_append_bytes"),
        ({"clients.heartbeat_timeout_ms": 1500}, "clients.heartbeat_timeout_ms = 1500: must be at least 2 heartbeats"),
        ({"servers.0.raft_address": "0.0.0.0:8310"}, "servers[0].raft_address = '0.0.0.0:8310': is a wildcard address"),
        ({"client_advertise": "[::]:8311"}, "client_advertise = '[::]:8311': is a wildcard address"),
        ({"client_address": "10.0.0.1:8310"}, "client_address = '10.0.0.1:8310': must differ from raft_address"),
        ({"name": "beta"}, "servers has no entry for this server, whose name is 'beta'; it has alpha"),
        ({"servers.0.raft_address": "10.0.0.9:1"}, "servers[0].raft_address = '10.0.0.9:1': must be what this server"),
        ({"bootstrap": True, "auto_bootstrap": False}, "bootstrap = True: can't be combined with auto_bootstrap"),
        ({"initial_acl": {"default_policy": "deny"}}, "initial_acl.management_token_file is missing"),
        (
            {
                "initial_acl.management_token_file": "token",
                "initial_acl.tokens": [{"name": "a", "token_file": "t", "rules_file": "r"}] * 2,
            },
            "initial_acl.tokens[1].name = 'a': must differ from that of tokens[0]",
        ),
        ({"servers": []}, "servers is missing: list the servers"),
        ({"join": {"address": "10.0.0.2:8310", "public_key": "x" * 40}}, "join can't be combined with [[servers]]"),
        (
            {"servers": [], "bootstrap": True, "join": {"address": "10.0.0.2:8310", "public_key": "x" * 40}},
            "bootstrap = True: must be false with [join]",
        ),
    ],
)
def test_contradictions_are_refused(changes: dict[str, Any], sentence: str) -> None:
    values = example()
    for dotted, value in changes.items():
        put(values, dotted, value)
    with pytest.raises(ConfigError) as caught:
        build(ServerSettings, values, "server.toml")
    assert str(caught.value).startswith(f"server.toml: {sentence}")


SHARED = {
    "name": "s1",
    "cluster_name": "main",
    "data_dir": "data",
    "raft_address": "0.0.0.0:8310",
    "client_address": "0.0.0.0:8311",
    "join": ["s1", "s2.example.com", "s3=10.0.0.3", "10.0.0.4"],
    "expect": 3,
    "secret_file": "secret",
}


def test_shared_file_derives_names_and_key_file_from_join() -> None:
    settings = build(ServerSettings, SHARED, "server.toml")
    assert settings.expected_names == ("s1", "s2", "s3")
    assert settings.key_file == Path("data/server.key")
    assert settings.member_to_join is None


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"secret_file": None}, "secret_file is missing"),
        ({"secret": "0" * 64}, "secret can't be combined with secret_file"),
        ({"join": None, "expect": None, "servers": example()["servers"]}, "join must name the servers"),
        ({"expect": 5}, "expect = 5: must be at most the number of names in join, which is 4"),
        ({"expect": 4}, "join[3] = '10.0.0.4': must say which server bootstraps the cluster there"),
        ({"join": ["s1", "s2", "s2=s9"]}, "join[2] = 's2=s9': names server s2 a second time"),
        ({"join": ["s 1"]}, "join = ['s 1']: must be a list of strings, each a server's name"),
        ({"servers": example()["servers"]}, "join can't be combined with [[servers]]"),
    ],
)
def test_contradictions_about_the_secret_are_refused(changes: dict[str, Any], sentence: str) -> None:
    values = {key: value for key, value in (SHARED | changes).items() if value is not None}
    with pytest.raises(ConfigError) as caught:
        build(ServerSettings, values, "server.toml")
    assert str(caught.value).startswith(f"server.toml: {sentence}")


@pytest.mark.parametrize("field", ["name", "raft_address", "client_address", "public_key"])
def test_server_entries_must_be_unique(field: str) -> None:
    values = example()
    other = {"name": "b", "raft_address": "10.0.0.2:1", "client_address": "10.0.0.2:2", "public_key": "y" * 40}
    values["servers"].append(other | {field: values["servers"][0][field]})
    with pytest.raises(ConfigError, match=rf"servers\[1\]\.{field} = .*: must differ from that of servers\[0\]"):
        build(ServerSettings, values, "server.toml")


def test_moved_entries_must_have_unique_names() -> None:
    values = example()
    values["moved"] = [
        {"name": "beta", "raft_address": f"10.0.1.{n}:1", "client_address": f"10.0.1.{n}:2"} for n in (1, 2)
    ]
    with pytest.raises(ConfigError, match=r"moved\[1\]\.name = 'beta': must differ from that of moved\[0\]"):
        build(ServerSettings, values, "server.toml")


def test_host_names_are_accepted_wherever_addresses_are() -> None:
    values = example()
    for field, port in (("raft_address", 8310), ("client_address", 8311)):
        values[field] = f"0.0.0.0:{port}"
        values["servers"][0][field] = f"alpha:{port}"
    values["moved"] = [{"name": "beta", "raft_address": "beta.example.com:1", "client_address": "beta.example.com:2"}]
    settings = build(ServerSettings, values, "server.toml")
    assert (settings.raft_advertised, settings.client_advertised) == ("alpha:8310", "alpha:8311")
    values["raft_address"] = "alpha:8310"
    assert build(ServerSettings, values, "server.toml").raft_advertised == "alpha:8310"
    values["raft_advertise"] = "other:8310"
    with pytest.raises(ConfigError, match=r"servers\[0\]\.raft_address = 'alpha:8310': must be what"):
        build(ServerSettings, values, "server.toml")
    del values["servers"], values["raft_advertise"]
    values["join"] = {"address": "_coordd._tcp.example.com", "public_key": "x" * 40}
    assert build(ServerSettings, values | {"client_address": "alpha:8311"}, "server.toml").join is not None


def test_wildcard_address_may_advertise_another() -> None:
    values = example()
    values["raft_address"], values["raft_advertise"] = "0.0.0.0:8310", "10.0.0.1:8310"
    assert build(ServerSettings, values, "server.toml").raft_advertised == "10.0.0.1:8310"


def test_server_name_defaults_to_the_host_name(monkeypatch: pytest.MonkeyPatch) -> None:
    shared = {"cluster_name": "main", "expect": 3, "join": ["s1", "s2", "s3"], "secret_file": "cluster.secret"}
    monkeypatch.setattr("socket.gethostname", lambda: "s2.example.com")
    settings = build(ServerSettings, shared, "server.toml")
    assert (settings.name, settings.raft_address, settings.key_file.name) == ("s2", "0.0.0.0:8310", "server.key")
    monkeypatch.setattr("socket.gethostname", lambda: "my_host")
    with pytest.raises(ConfigError, match=r"name is missing, and the host's name 'my_host' can't take its place"):
        build(ServerSettings, shared, "server.toml")
