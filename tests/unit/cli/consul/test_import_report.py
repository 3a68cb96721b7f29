"""The report of `coordctl import consul` names every loss, and claims only what the import wrote."""

import json
import random
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from coordd.access.consul_rules import rules_of
from coordd.access.sealing import first_token
from coordd.errors import ConfigError
from coordd.messages.acl import AclSetPolicy
from coordd.messages.command import Done
from coordd_cli.consul.conversion import DIFFERS, MISSING
from coordd_cli.consul.losses import Loss, possible_losses
from coordd_cli.consul.snapshot_file import from_file
from coordd_cli.consul.source_state import Key, OldState
from coordd_cli.consul.transfer import target, transfer
from coordd_cli.core.connect import Link
from coordd_cli.core.settings import resolve
from coordd_cli.setup import consul_import
from coordd_cli.setup.cluster import create_backup_token, find_token
from tests.unit.cli.consul.recorded import KEY, RECORDED, SERVER, SNAPSHOT, TEAM, WITH_ACL, consul
from tests.unit.cli.consul.reports import DOCUMENTED, HTTPS, converted, report_of
from tests.unit.cli.small_cluster import SmallCluster, coordctl


@pytest.mark.parametrize("server", [True, False])
def test_unknown_setting_is_reported_without_reassurance_in_every_table(server: bool) -> None:
    tables = {name.rsplit(".", depth)[0] for name in DOCUMENTED for depth in range(3)}
    assert {"acl", "acl.tokens", "tls.https", "limits"} <= tables
    for table in sorted(tables - {"server", "watches"}):
        if re.fullmatch(r"ports\.(http|https|dns)", table):
            continue  # the import fails, because a table is not a port
        name = f"{table}.from_the_future"
        remarks = converted({"server": server, name: True}).remarks
        assert [remark for remark in remarks if f"{name}.".startswith(f"{remark.setting}.")], name
        assert not [remark for remark in remarks if "nothing to do" in remark.note], name


def _values(name: str) -> list[Any]:
    if name.startswith("ports."):
        return [-1, 0, 53, 8501]
    if "addr" in name and name != "tagged_addresses":
        return ["0.0.0.0", "10.0.0.7", "unix:///run/c.sock"]
    return [True, False, 3, "5s", "/a", {"a": "5s"}]


def test_every_reported_key_is_written() -> None:
    names = [
        name
        for name in DOCUMENTED
        if name != "watches" and not any(other.startswith(f"{name}.") for other in DOCUMENTED)
    ]
    reported = set()
    for seed in range(300):
        rng = random.Random(seed)
        given = {name: rng.choice(_values(name)) for name in rng.sample(names, rng.choice([2, 20, 100]))}
        servers = rng.choice([(), (("10.0.0.1:8311", KEY),)])
        result = converted(given | {"server": rng.random() < 0.5}, public_key=rng.choice(["", KEY]), servers=servers)
        for remark in result.remarks:
            if remark.part != MISSING and remark.here:
                file, key = remark.here.split(".toml: ")
                table: Any = getattr(result, file)
                for part in key.split("."):
                    assert part in table, (seed, remark)
                    table = table[part]
                reported.add(remark.here)
    assert len(reported) > 40


@pytest.mark.parametrize(
    ("given", "is_required", "warns"),
    [
        ({"verify_incoming": True, "verify_incoming_https": False}, False, True),
        ({"tls.defaults.verify_incoming": True, "verify_incoming_https": False}, False, True),
        ({"tls.defaults.verify_incoming": False, "verify_incoming_https": True}, True, False),
        ({"tls.https.verify_incoming": True, "verify_incoming_https": False}, True, False),
        ({"verify_incoming": False}, False, False),
    ],
)
def test_client_certificates_follow_newer_consul(given: dict[str, bool], is_required: bool, warns: bool) -> None:
    result = converted(HTTPS | given)
    assert ("client_ca_file" in result.agent["http"]["tls"]) == is_required
    assert ["without a certificate" in warning for warning in result.lost_protections] == [True] * warns


@pytest.mark.parametrize("name", ["acl.enable_key_list_policy", "acl_enable_key_list_policy"])
def test_key_list_policy_is_a_lost_protection(name: str) -> None:
    assert ["may also list" in warning for warning in converted({name: True}).lost_protections] == [True]
    assert converted({name: False}).lost_protections == ()


@pytest.mark.parametrize("name", ["http_config.allow_write_http_from", "http_config.block_endpoints"])
def test_restriction_of_the_http_api_is_a_lost_protection(name: str) -> None:
    assert [name in warning for warning in converted({name: ["x"]}).lost_protections] == [True]
    assert converted({name: []}).lost_protections == ()


@pytest.mark.parametrize("name", ["verify_incoming", "verify_incoming_rpc", "tls.internal_rpc.verify_incoming"])
def test_server_that_only_certificates_protect_loses_that_protection(name: str) -> None:
    given = {"server": True, name: True}
    assert ["8311" in warning for warning in converted(given).lost_protections] == [True]
    assert converted(given | {"acl.enabled": True}).lost_protections == ()


def test_dropped_protections_are_not_called_harmless() -> None:
    given = {"auto_encrypt.tls": True, "tls_min_version": "tls13", "acl.down_policy": "deny"}
    assert not [remark for remark in converted(given).remarks if "nothing to do" in remark.note]


def test_shortened_server_name_is_reported() -> None:
    remarks = converted({"server": True, "node_name": "h1.example.test"}).remarks
    assert [remark.part for remark in remarks if "named h1," in remark.note] == [DIFFERS]


def test_null_in_node_meta_is_empty_as_in_consul() -> None:
    assert converted({"node_meta": {"rack": None}}).agent["meta"] == {"rack": ""}


@pytest.fixture(params=["http", "snapshot"])
def in_use(request: pytest.FixtureRequest) -> Iterator[str]:
    """Yield the `--from` of a Consul with maintenance, held keys and changed autopilot settings."""
    if request.param == "snapshot":
        yield str(TEAM / "in-use.snapshot")
        return
    with consul(RECORDED["in use"]) as address:
        yield address


@pytest.mark.processes
def test_state_of_a_cluster_in_use_is_reported(
    in_use: str, server: SmallCluster, environment: dict[str, str], tmp_path: Path
) -> None:
    node = RECORDED["in use"]["catalog/nodes"][1][0]["Node"]
    service = {"id": "w1", "name": "web", "check": {"ttl": "1h"}}
    (tmp_path / "a.json").write_text(json.dumps({"node_name": node, "datacenter": "west", "service": service}))
    report = report_of(environment, *server.option, tmp_path, "--from", in_use, "--dry-run", "--out", tmp_path / "out")
    reasons = {(row["kind"], row["name"]): row["reason"] for row in report["refused"]}
    for name, options in (
        (node, ["--reason", "new disk"]),
        (f"w1 on {node}", ["--service", "w1", "--reason", "deploy"]),
    ):
        command = reasons.pop(("maintenance", name)).partition(f"run on {node}: ")[2]
        assert shlex.split(command) == ["coordctl", "maint", *options, "--enable"]
    autopilot = reasons.pop(("autopilot", "CleanupDeadServers ServerStabilizationTime"))
    assert '{"CleanupDeadServers": false, "ServerStabilizationTime": "1m30s"}' in autopilot
    assert set(reasons) == {("sessions", "all 2")}
    assert {row["name"]: row["kind"] for row in report["held_keys"]} == {
        "leader": "locked keys",
        "workers/1": "ephemeral keys",
    }
    datacenter, check, critical = (row["warning"] for row in report["warnings"])
    assert f"the check drained on {node} is critical" in critical
    assert "datacenter is dc1, but agent.toml has west" in datacenter
    assert "no file defines the check drained" in check


@pytest.mark.processes
def test_key_of_a_hidden_session_may_be_ephemeral(server: SmallCluster, environment: dict[str, str]) -> None:
    """Consul returns an empty list of sessions to a token without session:read."""
    with consul(RECORDED["in use"] | {"session/list": (200, [])}) as address:
        rows = report_of(environment, *server.option, "--from", address, "--dry-run")["held_keys"]
    (reason,) = (row["reason"] for row in rows if row["name"] == "workers/1")
    assert "session:read" in reason
    assert reason.endswith("before a program locks it in coordd, run: coordctl kv delete workers/1")


@pytest.mark.processes
def test_unreadable_autopilot_settings_do_not_fail_the_import(
    server: SmallCluster, environment: dict[str, str]
) -> None:
    with consul(RECORDED["empty"] | {"operator/autopilot/configuration": (403, "Permission denied")}) as address:
        report = report_of(environment, *server.option, "--from", address)
    assert report["refused"] == []
    assert ["autopilot" in row["warning"] for row in report["warnings"]] == [True]


@pytest.mark.processes
def test_repeated_import_lists_what_consul_has_deleted_and_deletes_nothing(
    server: SmallCluster, environment: dict[str, str]
) -> None:
    old = from_file(SNAPSHOT)
    old.keys.append(Key("queue/1", b"", 0))
    old.policies.append({"ID": "p", "Name": "gone", "Description": "", "Rules": ""})
    old.roles.append({"ID": "r", "Name": "gone", "Description": ""})
    old.tokens.append({"AccessorID": "revoked", "SecretID": "s", "Description": ""})
    old.queries.append({"ID": "q", "Name": "gone", "Service": {"Service": "web"}})
    old.nodes[0]["Services"].append({"ID": "gone", "Service": "gone"})
    old.nodes.append({"Node": "gone", "Address": "10.0.0.9", "Services": [], "Checks": []})
    resolved = resolve({"servers": [server.option[1]]}, environment, Path("/none"), Path("/none"))
    assert [change for change in transfer(old, resolved, "", dry_run=False) if change.state == "refused"] == []
    for options in ((), ("--dry-run",)):
        report = report_of(environment, *server.option, "--from", SNAPSHOT, *options)
        assert {(row["kind"], row["name"]) for row in report["only_here"]} == {
            ("keys", "queue/1"),
            ("tokens", "revoked"),
            ("external services", "gone on ext1"),
            *((kind, "gone") for kind in ("policies", "roles", "prepared queries", "external nodes")),
        }


@pytest.mark.processes
def test_repeated_import_detects_demoted_and_recreated_tokens(
    server: SmallCluster, environment: dict[str, str]
) -> None:
    old = from_file(SNAPSHOT)
    management = {"Description": "", "Policies": [{"ID": "00000000-0000-0000-0000-000000000001"}]}
    demoted, recreated = ({"AccessorID": name, "SecretID": name, **management} for name in ("demoted", "recreated"))
    old.tokens += [demoted, recreated]
    resolved = resolve({"servers": [server.option[1]]}, environment, Path("/none"), Path("/none"))

    def differences() -> dict[str, str]:
        outcomes = transfer(old, resolved, "", dry_run=False)
        return {change.name: change.state for change in outcomes if change.state != "the same"}

    assert differences().items() >= {("demoted", "new"), ("recreated", "new")}
    demoted["Policies"], recreated["SecretID"] = [], "another secret"
    assert differences() == {"demoted": "changed", "recreated": "refused"}
    assert differences() == {"recreated": "refused"}


@pytest.mark.processes
@pytest.mark.parametrize(("level", "state"), [("write", "refused"), ("read", "new")])
def test_tokens_and_roles_do_not_get_another_policy_of_the_same_name(
    server: SmallCluster, environment: dict[str, str], level: str, state: str
) -> None:
    rules = 'key_prefix "" {{ policy = "{}" }}'.format
    done = coordctl("acl", "policy", "write", "twin", rules(level), *server.option, environment=environment)
    assert done.returncode == 0, done.stderr
    old = from_file(SNAPSHOT)
    old.policies.append({"ID": "p", "Name": "twin", "Description": "", "Rules": rules("read")})
    linked = {"Description": "", "Policies": [{"ID": "p"}]}
    old.roles.append({"ID": "r", "Name": "role", **linked})
    old.tokens.append({"AccessorID": "direct", "SecretID": "s1", **linked})
    old.tokens.append({"AccessorID": "by-role", "SecretID": "s2", "Description": "", "Roles": [{"ID": "r"}]})
    resolved = resolve({"servers": [server.option[1]]}, environment, Path("/none"), Path("/none"))
    for dry_run in (True, False):
        states = {change.name: change.state for change in transfer(old, resolved, "", dry_run=dry_run)}
        assert [states[name] for name in ("role", "direct", "by-role")] == [state] * 3


@pytest.mark.processes
def test_refusals_are_predicted(server: SmallCluster, environment: dict[str, str]) -> None:
    ((path, policy),) = [
        (path, body) for path, (_, body) in WITH_ACL.items() if "/policy/" in path and body["Name"] == "agent"
    ]
    manager = next(
        body for path, (_, body) in WITH_ACL.items() if "/token/" in path and "Master" in body["Description"]
    )
    with consul(WITH_ACL | {path: (200, policy | {"Rules": "key {"})}) as address:
        for options in (("--dry-run",), ()):
            with_token = environment | {"CONSUL_HTTP_TOKEN": manager["SecretID"]}
            report = report_of(with_token, *server.option, "--from", address, "--accept-loss=objects", *options)
            assert {row["kind"]: row["refused"] for row in report["state"] if row["refused"]} == {
                "policies": 1,
                "tokens": 1,
            }


@pytest.mark.processes
def test_paths_without_settings_are_a_warning(environment: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "web.json").write_text('{"service": {"name": "web"}}')
    (row,) = report_of(environment, tmp_path, "--out", tmp_path / "out", "--server", SERVER)["warnings"]
    assert "no setting of Consul was found" in row["warning"]


@pytest.mark.processes
def test_setting_is_not_reported_as_written_to_a_file_that_is_left_alone(
    environment: dict[str, str], tmp_path: Path
) -> None:
    for datacenter in ("east", "west"):
        (tmp_path / "a.json").write_text(json.dumps({"node_name": "h1", "datacenter": datacenter}))
        rows = report_of(environment, tmp_path, "--out", tmp_path / "out", "--server", SERVER)["settings"]
        assert [row["setting"] for row in rows if row["part"] == MISSING] == ["datacenter"] * (datacenter == "west")


PROBE = "operator/raft/configuration"


def through_client(responses: dict[str, Any], has_acl: bool, probe: tuple[int, Any]) -> dict[str, Any]:
    """Return the responses of a Consul client that lacks `acl.default_policy`, which means "allow"."""
    about = {
        "Config": {"Datacenter": "dc1", "Server": False},
        "DebugConfig": {"ACLsEnabled": has_acl, "ACLDefaultPolicy": "allow"},
    }
    return responses | {"agent/self": (200, about), PROBE: probe}


@pytest.mark.processes
@pytest.mark.parametrize(
    ("probe", "is_open", "is_unknown"),
    [
        ((200, {}), True, False),
        ((403, "rpc error making call: Permission denied"), False, False),
        ((403, "Endpoint is blocked by agent configuration"), False, True),
    ],
)
def test_default_policy_is_that_of_the_servers_and_not_of_a_consul_client(
    server: SmallCluster, environment: dict[str, str], probe: tuple[int, Any], is_open: bool, is_unknown: bool
) -> None:
    (secret,) = (
        body["SecretID"] for path, (_, body) in WITH_ACL.items() if "/token/" in path and "Master" in str(body)
    )
    with consul(through_client(WITH_ACL, True, probe)) as address:
        report = report_of(environment | {"CONSUL_HTTP_TOKEN": secret}, "--from", address, *server.option)
    assert ("default policy is unknown" in str(report["warnings"])) == is_unknown
    assert (coordctl("kv", "put", "a", "x", *server.option, environment=environment).returncode == 0) == is_open


@pytest.mark.parametrize("warnings", [possible_losses, consul_import._warnings], ids=["import consul", "setup import"])
def test_checks_that_need_a_monitor_get_a_warning(warnings: Callable[[OldState], Iterator[str]]) -> None:
    def about(*definitions: Any) -> list[str]:
        nodes = [
            {"Node": f"n{number}", "Services": [], "Checks": [{"CheckID": "c", "Definition": definition}]}
            for number, definition in enumerate(definitions)
        ]
        return [warning for warning in warnings(OldState(nodes=nodes)) if "consul-esm" in warning]

    assert not about(None, {}, {"HTTP": "", "Interval": "0s"})
    assert "the checks of the external node n1, so" in about({}, {"TCP": "h:1"})[0]
    assert "external nodes n0 and 1 more" in about({"HTTP": "http://h/"}, {"TCP": "h:1"})[0]


def test_clients_dry_run_names_its_real_problems(environment: dict[str, str], tmp_path: Path) -> None:
    """No server exists yet. `tmp_path` is private, so the agent's user can't read the files in it."""

    def report(settings: dict[str, Any]) -> dict[str, Any]:
        (tmp_path / "a.json").write_text(json.dumps(settings))
        return report_of(environment, tmp_path, "--out", tmp_path / "out", "--dry-run", "--accept-loss=services")

    assert report({"node_name": "h1"})["leaves_dns"] == []
    assert "cert_file" in str(report({"ports": {"https": 8501}, "auto_encrypt": {"tls": True}})["leaves_dns"])
    for_checks = report({"enable_agent_tls_for_checks": True, "ca_file": str(tmp_path / "a.json")})
    assert [row for row in for_checks["leaves_dns"] if "the user coordd may not" in row["reason"]]
    script = {"name": "a", "args": ["/bin/true"], "interval": "1s"}
    assert "as the user coordd" in str(report({"enable_script_checks": True, "check": script})["warnings"])
    assert "-data-dir" in str(report({"acl": {"enable_token_persistence": True}})["leaves_dns"])


@pytest.mark.processes
def test_overridden_tags_and_ttl_results_are_reported(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path
) -> None:
    responses = RECORDED["in use"]
    healthy = [check for check in responses["health/state/any"][1] if check["Status"] == "passing"]
    service = {"id": "w1", "name": "web", "tags": ["replica"], "enable_tag_override": True, "check": {"ttl": "25h"}}
    (tmp_path / "a.json").write_text(json.dumps({"node_name": healthy[0]["Node"], "service": service}))
    with consul(responses | {"health/state/any": (200, healthy)}) as address:
        arguments = (*server.option, str(tmp_path), "--from", address, "--dry-run", "--out", str(tmp_path / "out"))
        report = report_of(environment, *arguments, "--accept-loss=services")
        assert coordctl("import", "consul", *arguments, environment=environment).returncode == 1
    assert [row["service"] for row in report["leaves_dns"] if "[replica]" in row["reason"]] == ["web"]
    assert "the TTL check service:w1 loses its result" in str(report["warnings"])


@pytest.mark.processes
def test_dry_run_predicts_the_limits_of_keys(server: SmallCluster, environment: dict[str, str]) -> None:
    old = OldState(keys=[Key("a", bytes(512 << 10), 0), Key("b", bytes((512 << 10) + 1), 0)])
    old.keys += [Key("c" * 2048, b"", 0), Key("é" * 1025, b"", 0)]
    resolved = resolve({"servers": [server.option[1]]}, environment, Path("/none"), Path("/none"))
    for dry_run in (True, False):
        assert [change.state for change in transfer(old, resolved, "", dry_run=dry_run)] == ["new", "refused"] * 2


@pytest.mark.processes
def test_objects_of_a_setup_are_no_obstacle(server: SmallCluster, environment: dict[str, str]) -> None:
    server.seed(first_token("root", "secret-of-root", "Initial Management Token"))
    options = {"servers": [server.option[1]], "token": "secret-of-root"}
    resolved, old = resolve(options, environment, Path("/none"), Path("/none")), from_file(SNAPSHOT)
    old.policies.append({"ID": "p", "Name": "backup", "Description": "", "Rules": 'key_prefix "" { policy = "read" }'})
    old.tokens.append({"AccessorID": "reader", "SecretID": "s1", "Description": "", "Policies": [{"ID": "p"}]})
    with closing(Link(resolved)) as link:
        create_backup_token(link, "first")
        for dry_run in (True, False):
            extra: list[Loss] = []
            states = {change.name: change.state for change in transfer(old, resolved, "", dry_run=dry_run, extra=extra)}
            assert (states["backup"], states["reader"]) == ("new", "new")
            assert not [loss for loss in extra if loss.name.startswith("root ")]
        create_backup_token(link, "second")
        assert {find_token(link, secret).policies for secret in ("first", "second")} == {("coordd-backup",)}


@pytest.mark.processes
def test_backup_token_does_not_get_an_operators_policy(server: SmallCluster, environment: dict[str, str]) -> None:
    server.seed(first_token("root", "secret-of-root", "Initial Management Token"))
    options = {"servers": [server.option[1]], "token": "secret-of-root"}
    text = 'key_prefix "backups/" { policy = "write" }'
    with closing(Link(resolve(options, environment, Path("/none"), Path("/none")))) as link:
        link.write(AclSetPolicy("p", "coordd-backup", rules_of(text), text), Done)
        create_backup_token(link, "secret")
        assert find_token(link, "secret").policies == ("backup",)


def test_server_file_with_a_shared_secret_names_no_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_cli.consul.transfer.default_agent_socket", lambda _: tmp_path / "none")
    (tmp_path / "server.toml").write_text('join = ["alpha=10.0.0.1"]')
    with pytest.raises(ConfigError, match="--server"):
        target(resolve({}, {}, Path("/none"), Path("/none")), tmp_path)
