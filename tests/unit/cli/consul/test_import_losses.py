"""A migration refuses a loss before any change, unless the operator accepts it."""

import json
import os
import shlex
import tomllib
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from coordd_cli.setup import prepare
from coordd_cli.setup.behaviour import Observed
from coordd_cli.setup.run import Run
from tests.unit.cli.consul.recorded import SERVER, WITH_ACL, WITHOUT_ACL, consul
from tests.unit.cli.consul.reports import converted, report_of
from tests.unit.cli.small_cluster import SmallCluster, coordctl

pytestmark = pytest.mark.processes

MANAGER = next(body for path, (_, body) in WITH_ACL.items() if "/token/" in path and "Master" in body["Description"])
AGENT_TOKEN = next(path for path, (_, body) in WITH_ACL.items() if "/token/" in path and "'agent'" in str(body))
AGENT_POLICY = next(path for path, (_, body) in WITH_ACL.items() if "/policy/" in path and body["Name"] == "agent")
PROTECTIONS = [
    {"http_config": {"allow_write_http_from": ["127.0.0.0/8"]}},
    {"http_config": {"block_endpoints": ["/v1/kv"]}},
    {"acl": {"enabled": True, "enable_key_list_policy": True}},
    {"verify_incoming_rpc": True},
]


@pytest.fixture
def as_manager(environment: dict[str, str]) -> dict[str, str]:
    return environment | {"CONSUL_HTTP_TOKEN": MANAGER["SecretID"]}


def server_files(directory: Path, settings: dict[str, Any]) -> tuple[str, ...]:
    """Write the settings of a Consul server, and return the arguments that import them into `directory`/out."""
    (directory / "consul.d").mkdir(exist_ok=True)
    (directory / "consul.d/a.json").write_text(json.dumps({"server": True, "bind_addr": "10.0.0.5", **settings}))
    return str(directory / "consul.d"), "--out", str(directory / "out")


@pytest.mark.parametrize(
    ("settings", "kind"),
    [
        *((settings, "protections") for settings in PROTECTIONS),
        ({"check": {"name": "a", "args": ["/bin/true"], "interval": "1s"}}, "services"),
    ],
)
def test_loss_in_the_files_is_refused_before_any_file_is_written(
    environment: dict[str, str], tmp_path: Path, settings: dict[str, Any], kind: str
) -> None:
    arguments = server_files(tmp_path, settings)
    done = coordctl("import", "consul", *arguments, "--accept-loss", "objects", environment=environment)
    assert (done.returncode, f"--accept-loss {kind}" in done.stderr) == (1, True), done.stderr
    assert not (tmp_path / "out").exists()
    report_of(environment, *arguments, "--accept-loss", kind)
    assert (tmp_path / "out/server.key").exists()


@pytest.mark.parametrize("settings", PROTECTIONS)
def test_only_the_first_preparation_refuses_a_lost_protection(settings: dict[str, Any]) -> None:
    old: Any = SimpleNamespace(converted=converted({"server": True, **settings}), data_dir=Path("/data"))

    def counts(*accepted: str, is_new: bool) -> list[int]:
        run, record = Run(Mock(), accepted_losses=accepted), Mock(is_first=False)
        losses = prepare._losses(run, record, old, Observed(), old.converted.agent, (), is_new=is_new)
        return [len(texts) for texts in losses]

    assert counts(is_new=True) == [1, 0]
    assert counts("protections", is_new=True) == counts(is_new=False) == [0, 1]


def test_unknown_kind_of_loss_is_a_usage_error(environment: dict[str, str], tmp_path: Path) -> None:
    done = coordctl("import", "consul", *server_files(tmp_path, {}), "--accept-loss", "all", environment=environment)
    assert (done.returncode, "objects, protections, services" in done.stderr) == (2, True)


@pytest.mark.parametrize(
    ("loss", "kind"), [("policy", "objects"), ("auth method", "objects"), ("key list policy", "protections")]
)
def test_loss_in_the_state_is_refused_before_anything_is_imported(
    server: SmallCluster, environment: dict[str, str], as_manager: dict[str, str], loss: str, kind: str
) -> None:
    about = WITH_ACL["agent/self"][1]
    changed = {
        "auth method": {"acl/auth-methods": (200, [{"Name": "nomad-workloads", "Type": "jwt"}])},
        "policy": {AGENT_POLICY: (200, WITH_ACL[AGENT_POLICY][1] | {"Rules": "key {"})},
        "key list policy": {
            "agent/self": (200, about | {"DebugConfig": about["DebugConfig"] | {"ACLEnableKeyListPolicy": True}})
        },
    }
    with consul(WITH_ACL | changed[loss]) as address:
        for options in (("--dry-run",), ("--strict",), ()):
            done = coordctl("import", "consul", "--from", address, *server.option, *options, environment=as_manager)
            assert (done.returncode, f"--accept-loss {kind}" in done.stderr) == (1, True), done.stderr
        assert json.loads(coordctl("kv", "list", "-o", "json", *server.option, environment=environment).stdout) == []
        report_of(as_manager, "--from", address, *server.option, "--accept-loss", kind)
    assert json.loads(coordctl("kv", "list", "-o", "json", *server.option, environment=as_manager).stdout)


def test_expired_token_is_no_loss(server: SmallCluster, as_manager: dict[str, str]) -> None:
    expired = WITH_ACL[AGENT_TOKEN][1] | {"ExpirationTime": "2020-01-01T00:00:00Z"}
    with consul(WITH_ACL | {AGENT_TOKEN: (200, expired)}) as address:
        assert "it has expired" in str(report_of(as_manager, "--from", address, *server.option, "--strict")["refused"])


def test_consul_client_that_hides_the_acls_of_its_servers_is_refused(
    server: SmallCluster, environment: dict[str, str]
) -> None:
    about = {"Config": {"Datacenter": "dc1", "Server": False}, "DebugConfig": {"ACLsEnabled": False}}
    responses = WITHOUT_ACL | {"agent/self": (200, about)}
    with consul(responses | {"operator/raft/configuration": (403, "rpc error making call: ACL not found")}) as address:
        done = coordctl("import", "consul", "--from", address, *server.option, environment=environment)
    assert (done.returncode, "from a Consul server" in done.stderr) == (4, True), done.stderr
    with consul(responses | {"operator/raft/configuration": (200, {})}) as address:
        report = report_of(environment, "--from", address, *server.option)
    assert [row["kind"] for row in report["state"] if row["the same"]] == []


def test_unreadable_token_file_is_an_error(server: SmallCluster, environment: dict[str, str], tmp_path: Path) -> None:
    variables = environment | {"COORD_TOKEN": "ours", "CONSUL_HTTP_TOKEN_FILE": str(tmp_path / "missing")}
    with consul(WITHOUT_ACL) as address:
        done = coordctl("import", "consul", "--from", address, "--dry-run", *server.option, environment=variables)
    assert (done.returncode, "(CONSUL_HTTP_TOKEN_FILE) can't be read" in done.stderr) == (2, True), done.stderr


def test_unreadable_saved_tokens_are_a_loss(environment: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "acl-tokens.json").write_text("{")
    arguments = server_files(tmp_path, {"data_dir": str(tmp_path), "acl": {"enable_token_persistence": True}})
    done = coordctl("import", "consul", *arguments, environment=environment)
    assert (done.returncode, "acl-tokens.json can't be read" in done.stdout) == (1, True), done.stderr


@pytest.mark.parametrize(("datacenters", "may_read"), [(None, True), (["elsewhere"], False)])
def test_nomad_client_keeps_its_permission_to_read_keys(
    server: SmallCluster,
    environment: dict[str, str],
    as_manager: dict[str, str],
    datacenters: list[str] | None,
    may_read: bool,
) -> None:
    template = {"TemplateName": "builtin/nomad-client", "Datacenters": datacenters}
    token = WITH_ACL[AGENT_TOKEN][1] | {"Policies": None, "TemplatedPolicies": [template]}
    with consul(WITH_ACL | {AGENT_TOKEN: (200, token)}) as address:
        report_of(as_manager, "--from", address, *server.option)
        repeated = report_of(as_manager, "--from", address, *server.option)
    assert ([row for row in repeated["state"] if row["new"] or row["changed"]], repeated["only_here"]) == ([], [])
    coordctl("kv", "put", "nomad/a", "1", *server.option, environment=as_manager)
    as_nomad = environment | {"COORD_TOKEN": token["SecretID"]}
    assert coordctl("kv", "get", "nomad/a", *server.option, environment=as_nomad).returncode == (0 if may_read else 4)
    assert coordctl("kv", "put", "nomad/a", "2", *server.option, environment=as_nomad).returncode == 4


def test_first_server_is_bootstrapped_by_a_command(environment: dict[str, str], tmp_path: Path) -> None:
    report = report_of(environment, *server_files(tmp_path, {"acl": {"enabled": True}}))
    written = tomllib.loads((tmp_path / "out/server.toml").read_text())
    assert not written.keys() & {"bootstrap", "auto_bootstrap", "upgrade_hold"}
    commands = [row["command"] for row in report["next"]]
    own = f"10.0.0.5:8311@{written['servers'][0]['public_key']}"
    bootstrap = commands[commands.index("systemctl enable --now coordd") + 1]
    assert shlex.split(bootstrap)[1:] == [
        "operator",
        "raft",
        "bootstrap",
        "--server",
        own,
        "--token-file",
        "~/root.token",
    ]


def test_list_of_consuls_paths_is_as_new_as_the_converted_services(environment: dict[str, str], tmp_path: Path) -> None:
    (old := tmp_path / "consul.d").mkdir()
    listed = tmp_path / "out/consul-paths"

    def is_renewed(port: int) -> bool:
        (old / "web.json").write_text(json.dumps({"service": {"name": "web", "port": port}}))
        report_of(environment, os.path.relpath(old), "--out", tmp_path / "out", "--server", SERVER)
        modified = listed.stat().st_mtime
        os.utime(listed, (0, 0))
        return modified > 0

    assert [is_renewed(port) for port in (80, 80, 81)] == [True, True, False]
    assert listed.read_text().splitlines()[1:] == [str(old)]
