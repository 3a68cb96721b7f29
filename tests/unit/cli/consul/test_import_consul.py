"""`coordctl import consul`, with the files in `tests/compat/consul_fixtures` and a snapshot of a real Consul 1.8.7."""

import io
import json
import re
import shlex
import tarfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeAlias
from unittest.mock import Mock

import pytest

from coordd.access.builtin import ANONYMOUS_ID
from coordd.client.http_client import Tls
from coordd.errors import ConfigError, ConflictError, DeniedError, TransportError
from coordd.messages.acl import TemplatedPolicy
from coordd.messages.codec import MAX_COMMAND_BYTES
from coordd.messages.command import encode
from coordd.messages.prepared_query import PutPreparedQuery
from coordd.server.settings import ServerSettings
from coordd.settings.config import describe, load
from coordd_agent.services.services_files import read_files
from coordd_agent.settings import AgentSettings
from coordd_cli.consul import snapshot_file
from coordd_cli.consul.config_files import read_directories
from coordd_cli.consul.conversion import DIFFERS, MISSING, TAKEN, HostFacts, convert
from coordd_cli.consul.output_files import next_steps
from coordd_cli.consul.settings import SETTINGS, setting_for
from coordd_cli.consul.snapshot_file import from_file
from coordd_cli.consul.source_permissions import OldPermissions
from coordd_cli.consul.source_state import HIDDEN, Key, OldState, from_http
from coordd_cli.consul.state_changes import KINDS, Present, changes
from coordd_cli.consul.this_host import this_host
from coordd_cli.consul.transfer import transfer
from coordd_cli.core.settings import resolve
from coordd_cli.watching.go.addresses import Interface, find_address
from tests.support.interfaces import run_in_network
from tests.support.policies import hcl_policy
from tests.unit.cli.consul import consul_settings
from tests.unit.cli.consul.recorded import KEY, RECORDED, SERVER, SNAPSHOT, TEAM, WITH_ACL, WITHOUT_ACL, consul
from tests.unit.cli.small_cluster import SmallCluster, coordctl
from tests.unit.cli.support import Cli

DIRECTORIES = [str(TEAM / "consul.d"), str(TEAM / "services")]
LOSE_SERVICES = "--accept-loss=services"
Run: TypeAlias = Callable[..., dict[str, Any]]


@pytest.fixture
def run(environment: dict[str, str]) -> Run:
    def run(*arguments: str, **more: str) -> dict[str, Any]:
        done = coordctl("import", "consul", *arguments, "-o", "json", environment=environment | more)
        assert done.returncode == 0, done.stderr
        report: dict[str, Any] = json.loads(done.stdout)
        return report

    return run


def converted(settings: Mapping[str, Any], **host: Any) -> Any:
    return convert(settings, HostFacts("h1", lambda text: text or "10.0.0.5", **host))


def test_settings_table_matches_the_settings_and_the_manual() -> None:
    files = {"agent": AgentSettings, "server": ServerSettings}
    known = {f"{file}.{row.key}" for file, table in files.items() for row in describe(table)}
    assert {setting.here for setting in SETTINGS if setting.here} - known == {"agent.tagged_addresses.wan"}
    names = [name for setting in SETTINGS for name in setting.names]
    assert len(names) == len(set(names))
    assert all(setting.here or setting.note for setting in SETTINGS)
    assert consul_settings.current() == consul_settings.PAGE.read_text(encoding="utf-8"), (
        "python -m tests.unit.cli.consul.consul_settings writes it"
    )


@pytest.mark.processes
def test_consul_config_directory_becomes_valid_server_and_agent_files(run: Run, tmp_path: Path) -> None:
    report = run(*DIRECTORIES, "--out", str(tmp_path))
    server, agent = load(ServerSettings, tmp_path / "server.toml"), load(AgentSettings, tmp_path / "agent.toml")
    assert (server.name, server.cluster_name, server.log_level, server.bootstrap) == (
        "shop-1",
        "fra1",
        "warning",
        False,
    )
    assert agent.servers[0].public_key == server.servers[0].public_key
    assert agent.meta == {"rack": "r12", "Owner": "shop team"}
    assert agent.dns.domains == ("consul", "coord")
    assert [agent.dns.service_ttl_of(name) for name in ("web", "db")] == [10, 5]
    assert agent.checks.scripts == "files"
    files = read_files(agent.services_dir)
    assert files.errors == {}
    services = {row.definition.id: row for content in files.contents for row in content.services}
    assert set(services) == {"web", "pg-main", "pg-replica", "smtp", "imap", "redis"}
    assert services["redis"].definition.meta == {"note": "für alle"}
    assert services["imap"].definition.tags == ("größer",)
    assert services["pg-main"].definition.tagged_addresses["wan"] == ("203.0.113.7", 15432)
    # Consul registers services of files with the default token, and the node with the agent's.
    assert {name: row.token[-1] for name, row in services.items()} == dict.fromkeys(services, "2") | {"redis": "3"}
    assert agent.token_file is not None
    assert agent.token_file.read_text().strip()[-1] == "1"
    assert agent.token_file.stat().st_mode & 0o777 == 0o600
    assert {row["part"] for row in report["settings"]} == {TAKEN, DIFFERS, MISSING}
    (watch,) = [row["note"] for row in report["settings"] if row["setting"] == "watches"]
    assert "coordctl watch kv 'shop/*' -- /bin/true 'shop changed'" in watch
    assert all(row["note"] for row in report["settings"] if row["part"] == MISSING)


def test_local_programs_get_the_local_address_after_the_import() -> None:
    """Consul's `translate_wan_addrs` applies only to other datacenters, but `dns.wan_addresses` also to the local one."""
    given = {"translate_wan_addrs": True, "advertise_addr": "10.1.0.9", "advertise_addr_wan": "203.0.113.9"}
    conversion = converted(given)
    assert "wan_addresses" not in conversion.agent.get("dns", {})
    assert (conversion.agent["address"], conversion.agent["tagged_addresses"]) == ("10.1.0.9", {"wan": "203.0.113.9"})
    (remark,) = [item for item in conversion.remarks if item.setting == "translate_wan_addrs"]
    assert (remark.part, remark.note[:13]) == (MISSING, "nothing to do")


@pytest.mark.processes
def test_import_is_idempotent_and_keeps_edited_files(run: Run, tmp_path: Path) -> None:
    arguments = (*DIRECTORIES, "--out", str(tmp_path))
    assert {row["state"] for row in run(*arguments)["files"]} == {"written"}
    written = (tmp_path / "agent.toml").read_text()
    assert "literal_deletions" not in written
    of_earlier_release = re.sub(r"(?m)^\[http\]\n(\w.*\n)*", r"\g<0>literal_deletions = true\n", written)
    assert of_earlier_release != written
    for text in written, of_earlier_release:
        (tmp_path / "agent.toml").write_text(text)
        assert {row["state"] for row in run(*arguments)["files"]} == {"unchanged"}
    (tmp_path / "agent.toml").write_text("mine")
    again = {Path(row["file"]).name: row["state"] for row in run(*arguments)["files"]}
    assert again.pop("agent.toml").startswith("left alone")
    assert set(again.values()) == {"unchanged"}
    assert (tmp_path / "agent.toml").read_text() == "mine"


@pytest.mark.processes
def test_dry_run_writes_nothing_and_lists_services_that_would_leave_dns(run: Run, tmp_path: Path) -> None:
    (tmp_path / "web.json").write_text(
        '{"service": {"name": "web", "check": {"args": ["/bin/true"], "interval": "1s"}}}'
    )
    out = tmp_path / "out"
    report = run(str(tmp_path), "--out", str(out), "--dry-run", "--server", SERVER, LOSE_SERVICES)
    assert not out.exists()
    ((service, file, reason),) = [row.values() for row in report["leaves_dns"]]
    assert (service, file) == ("web", "web.json")
    assert "checks.scripts" in reason
    (tmp_path / "more.hcl").write_text("enable_local_script_checks = true")
    assert run(str(tmp_path), "--out", str(out), "--dry-run", "--server", SERVER)["leaves_dns"] == []


@pytest.mark.processes
def test_settings_that_the_agent_would_refuse_are_reported(run: Run, tmp_path: Path) -> None:
    (tmp_path / "web.json").write_text('{"service": {"name": "web", "port": "8080"}}')
    (tmp_path / "tls.hcl").write_text('ports { https = 8501 }\ntls { https { cert_file = "/no/such.pem" } }')
    options = ("--out", str(tmp_path / "out"), "--dry-run", "--server", SERVER)
    reasons = {row["file"]: row["reason"] for row in run(str(tmp_path), *options, LOSE_SERVICES)["leaves_dns"]}
    assert reasons.keys() == {"agent.toml"}
    assert "/no/such.pem" in reasons["agent.toml"]
    (tmp_path / "tls.hcl").unlink()
    ((service, file, reason),) = [row.values() for row in run(str(tmp_path), *options, LOSE_SERVICES)["leaves_dns"]]
    assert (service, file) == ("all of services.d/web.json", "web.json")
    assert 'port = "8080": must be a whole number' in reason


@pytest.mark.processes
def test_check_program_that_the_service_user_cannot_run_is_reported(run: Run, tmp_path: Path) -> None:
    program = tmp_path / "check.sh"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o700)
    check = {"name": "a", "args": [str(program)], "interval": "1s"}
    (tmp_path / "a.json").write_text(
        json.dumps(
            {"enable_script_checks": True, "checks": [check, {"name": "b", "args": ["/no/such"], "interval": "1s"}]}
        )
    )
    rows = run(str(tmp_path), "--out", str(tmp_path / "out"), "--dry-run", "--server", SERVER, LOSE_SERVICES)[
        "leaves_dns"
    ]
    assert [row["service"] for row in rows] == ["all of this host"] * 2
    assert "the user coordd may not" in rows[0]["reason"]
    assert "no such program" in rows[1]["reason"]


@pytest.mark.processes
def test_client_host_needs_the_server_option(run: Run, environment: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_text('node_name = "h1"')
    out = tmp_path / "out"
    done = coordctl("import", "consul", str(tmp_path), "--out", str(out), environment=environment)
    assert (done.returncode, out.exists()) == (2, False)
    assert "--server ADDRESS@KEY" in done.stderr
    (first,) = run(str(tmp_path), "--out", str(out), "--dry-run")["next"]
    assert first["command"] == f"coordctl import consul {tmp_path} --server 'ADDRESS@PUBLIC KEY'"
    (step,) = run(str(tmp_path), "--out", str(out), "--server", SERVER)["next"]
    assert step["command"].endswith("systemctl enable --now coordd-agent")


def test_next_steps_name_this_server() -> None:
    first = converted({"server": True}, public_key=KEY)
    steps = list(next_steps(first.agent, first.server, KEY, [Path("/etc/consul.d")]))
    assert [step.command.split()[0] for step in steps] == ["systemctl", "coordctl", "coordctl", "systemctl", "coordctl"]
    assert [step.where for step in steps] == [*["here"] * 4, "on the other hosts"]
    assert [step.step for step in steps if "stopped" in step.when] == [4]
    assert steps[-1].command == f"coordctl import consul /etc/consul.d --server '10.0.0.5:8311@{KEY}'"
    second = converted({"server": True}, public_key=KEY, servers=(("10.0.0.1:8311", KEY),))
    added = list(next_steps(second.agent, second.server, KEY, []))[1]
    assert added.where == "on a server of the cluster"
    assert f"add-peer h1 --raft 10.0.0.5:8310 --client 10.0.0.5:8311 --public-key '{KEY}'" in added.command


@pytest.mark.parametrize("servers", [(), (("10.0.0.1:8311", KEY),)])
def test_server_behind_nat_advertises_an_address_on_which_it_does_not_listen(servers: Any) -> None:
    host = {"public_key": KEY, "servers": servers, "has_address": lambda address: address == "10.0.0.5"}
    conversion = converted({"server": True, "advertise_addr": "203.0.113.9"}, **host)
    server = conversion.server
    assert (server["raft_address"], server["client_address"]) == ("0.0.0.0:8310", "0.0.0.0:8311")
    assert (server["raft_advertise"], server["client_advertise"]) == ("203.0.113.9:8310", "203.0.113.9:8311")
    steps = str(list(next_steps(conversion.agent, server, KEY, [])))
    assert "203.0.113.9:8311" in steps
    assert "0.0.0.0" not in steps + str(conversion.agent["servers"])
    for same in ({"advertise_addr": "10.0.0.5"}, {"bind_addr": "10.0.0.6"}, {}):
        assert "raft_advertise" not in converted({"server": True, **same}, **host).server


def test_consul_client_becomes_an_agent_and_a_further_server_joins(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"node_name": "h_2", "addresses": {"http": "0.0.0.0 unix:///run/x"}}
    client = converted(settings, servers=(("10.0.0.1:8311", KEY),))
    assert client.server is None
    assert client.agent["servers"] == [{"address": "10.0.0.1:8311", "public_key": KEY}]
    assert client.agent["http"]["address"] == "0.0.0.0:8500"
    notes = {(remark.part, remark.setting): remark.note for remark in client.remarks}
    assert "h-2 here" in notes[DIFFERS, "node_name"]
    assert "names that other hosts use" in notes[DIFFERS, "addresses.http"]
    server = converted({**settings, "server": True}, servers=(("10.0.0.1:8311", KEY),), public_key=KEY).server
    assert server["join"] == {"address": "10.0.0.1:8311", "public_key": KEY}
    assert "bootstrap" not in server


def test_invalid_values_are_reported_and_the_others_imported() -> None:
    conversion = converted(
        {
            "dns_config": {"udp_answer_limit": 50, "node_ttl": "soon", "only_passing": "true"},
            "no_such": 1,
            "advertise_addr": "10.0.0.9",
        }
    )
    assert conversion.agent["dns"]["udp_answer_limit"] == 8
    assert conversion.agent["dns"]["only_passing"] is True
    assert conversion.agent["address"] == "10.0.0.9"
    notes = {remark.setting: (remark.part, remark.note) for remark in conversion.remarks}
    assert notes["dns_config.node_ttl"][0] == notes["no_such"][0] == MISSING
    assert converted({"dns_config": {"soa": {"min_ttl": "30s"}}}).remarks[0].note.endswith("30s is not an integer")
    assert 'invalid duration "soon"' in notes["dns_config.node_ttl"][1]
    assert notes["dns_config.udp_answer_limit"][0] == DIFFERS


@pytest.mark.processes
def test_service_defined_in_two_files_is_reported_with_their_names(run: Run, tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text('{"server": true, "bind_addr": "10.0.0.5"}')
    for name in ("b.json", "c.json"):
        (tmp_path / name).write_text('{"service": {"name": "web"}}')
    (row,) = run(str(tmp_path), "--dry-run", LOSE_SERVICES, "--out", str(tmp_path / "out"))["leaves_dns"]
    assert (row["file"], row["reason"]) == ("c.json", "service web is defined in services.d/b.json too")


def test_empty_settings_count_as_unset() -> None:
    """Configuration management often renders an unset value as "" or null."""
    empty = {
        "node_name": None,
        "datacenter": "",
        "log_level": "",
        "dns_config": {"node_ttl": ""},
        "acl": {"tokens": ""},
    }
    assert converted(empty) == converted({})


def test_connection_limit_of_zero_means_unlimited() -> None:
    for number, here in ((0, 1_000_000), (250.0, 250)):
        conversion = converted({"limits": {"http_max_conns_per_client": number}})
        assert conversion.agent["http"]["connections_per_address"] == here


def test_datacenter_name_is_lowercased() -> None:
    assert converted({"datacenter": "Paris-1"}).agent["dns"]["datacenter"] == "paris-1"


def test_server_settings_are_not_imported_for_a_client() -> None:
    settings = {"log_level": "warn", "node_name": "a"}
    for server, part in ((True, TAKEN), (False, MISSING)):
        parts = {remark.setting: remark.part for remark in converted({**settings, "server": server}).remarks}
        assert (parts["log_level"], parts["node_name"]) == (part, TAKEN)


def test_watch_handler_with_shell_syntax_runs_in_a_shell() -> None:
    lines = ("/bin/handler -v x", "cat >> /tmp/log 2>&1", "echo it's here")
    watches = [{"type": "key", "key": "a", "handler": line} for line in lines]
    commands = [
        item.note.partition(" -- ")[2] for item in converted({"watches": watches}).remarks if item.setting == "watches"
    ]
    assert [shlex.split(item) for item in commands] == [
        ["/bin/handler", "-v", "x"],
        *(["sh", "-c", item] for item in lines[1:]),
    ]


def test_port_that_the_unit_may_not_bind_is_reported() -> None:
    remarks = [remark for remark in converted({"ports": {"dns": 53}}).remarks if "CAP_NET_BIND_SERVICE" in remark.note]
    assert [(remark.part, remark.setting) for remark in remarks] == [(DIFFERS, "ports.dns")]


def test_https_files_are_read_from_old_and_new_settings() -> None:
    files = {"cert_file": "/a.pem", "key_file": "/a.key", "ca_file": "/ca.pem", "verify_incoming": True}
    for tls in ({"tls": {"defaults": files}}, files):
        assert converted({**tls, "ports": {"https": 8501}}).agent["http"]["tls"] == {
            "address": "127.0.0.1:8501",
            "cert_file": "/a.pem",
            "key_file": "/a.key",
            "client_ca_file": "/ca.pem",
        }


@pytest.mark.parametrize(("value", "is_required"), [(1, True), ("T", True), ("yes", True), (False, False), (0, False)])
def test_client_certificates_are_required_unless_verify_incoming_is_off(value: object, is_required: bool) -> None:
    given = {"cert_file": "/a.pem", "key_file": "/a.key", "verify_incoming": value, "ports": {"https": 8501}}
    assert ("client_ca_file" in converted(given).agent["http"]["tls"]) == is_required


def test_sockaddr_templates_select_addresses() -> None:
    known = [Interface("lo", "127.0.0.1"), Interface("eth0", "10.0.0.5"), Interface("wg0", "192.168.7.1")]
    for text, address in {
        "": "10.0.0.5",
        "{{ GetPrivateIP }}": "10.0.0.5",
        '{{ GetInterfaceIP "wg0" }}': "192.168.7.1",
        '{{ GetPrivateInterfaces | include "network" "192.168.0.0/16" | attr "address" }}': "192.168.7.1",
        '{{ GetAllInterfaces | include "name" "^wg" | attr "address" }}': "192.168.7.1",
        '{{ GetPrivateInterfaces | exclude "network" "10.0.0.0/8" | attr "address" }}': "192.168.7.1",
        '{{ GetPrivateInterfaces | include "network" "0.0.0.0/0" | exclude "name" "eth0|lo" | attr "address" }}': "192.168.7.1",
        "{{ GetInterfaceIP `wg0` }}": "192.168.7.1",
        "[fd00::1]": "fd00::1",
    }.items():
        assert find_address(text, known) == address
    docker = [
        Interface("docker0", "172.17.0.1", "255.255.0.0"),
        Interface("eth0", "10.0.0.5", "255.255.255.0", is_default=True),
    ]
    for text, address in {
        "": "10.0.0.5",
        "{{ GetPrivateIP }}": "10.0.0.5",
        '{{ GetAllInterfaces | sort "size" | attr "address" }}': "172.17.0.1",
        '{{ GetDefaultInterfaces | attr "Network" }}': "10.0.0.0",
        '{{ GetAllInterfaces | include "flags" "up" | sort "-name" | limit 1 | join "address" " " }}': "10.0.0.5",
    }.items():
        assert find_address(text, docker) == address
    for text in ("{{ GetPublicIP }}", "{{ Other }}", "host.example"):
        with pytest.raises(ValueError, match=r"address"):
            find_address(text, known)


@pytest.mark.processes
@pytest.mark.needs("mounts", "ip")
def test_sockaddr_templates_select_the_same_real_interfaces_as_consul() -> None:
    """Consul 1.8.7 advertised these addresses in such a network."""
    commands = """
        address add 172.17.0.1/16 dev docker0; link set peer-docker0 down
        address add 169.254.0.9/16 dev eth0; address add 10.1.0.1/24 dev eth0
        address add 10.0.0.5/24 dev eth1; address add 10.9.0.5/16 dev eth1 label eth1:1
        address add 10.2.0.1/24 dev eth2; link set eth2 down
        route add default via 10.0.0.254; route append default via 10.1.0.254
    """
    expected = {
        "{{ GetPrivateIP }}": "10.9.0.5",
        '{{ GetDefaultInterfaces | attr "address" }}': "10.0.0.5",
        '{{ GetInterfaceIP "eth0" }}': "10.1.0.1",
        '{{ GetInterfaceIP "^eth1$" }}': "10.9.0.5",
        '{{ GetPrivateInterfaces | include "name" "docker0" | attr "address" }}': "172.17.0.1",
        '{{ GetAllInterfaces | exclude "flags" "up" | attr "address" }}': "10.2.0.1",
    }
    code = f"""
from coordd_cli.watching.go.addresses import fill_in, interfaces
for template in {list(expected)}:
    print(fill_in(template, list(interfaces())))
"""
    printed = run_in_network(code, ["docker0", "eth0", "eth1", "eth2"], commands)
    assert dict(zip(expected, printed.splitlines(), strict=True)) == expected


def test_client_addr_may_mix_templates_and_addresses() -> None:
    private = "{{ GetPrivateIP }}"

    def listens(client_addr: str) -> Any:
        host = HostFacts("h1", lambda text: "10.0.0.5" if text in ("", private) else text)
        http, dns = (convert({"client_addr": client_addr}, host).agent[key] for key in ("http", "dns"))
        addresses = [http["address"], *http.get("more_addresses", ())]
        assert [dns["address"], *dns.get("more_addresses", ())] == [
            address.replace(":8500", ":8600") for address in addresses
        ]
        return addresses

    assert listens(private) == ["10.0.0.5:8500"]
    assert listens(f"{private} 127.0.0.1") == ["10.0.0.5:8500", "127.0.0.1:8500"]
    assert listens(f"127.0.0.1 {private} 10.0.0.5") == ["127.0.0.1:8500", "10.0.0.5:8500"]
    assert listens("127.0.0.1 0.0.0.0") == ["0.0.0.0:8500"]
    assert listens("unix:///run/consul.sock 127.0.0.2") == ["127.0.0.2:8500"]


def test_address_setting_is_rendered_whole_and_then_split(monkeypatch: pytest.MonkeyPatch) -> None:
    known = [Interface("lo", "127.0.0.1"), Interface("eth0", "10.0.0.1"), Interface("docker0", "172.17.0.1")]
    monkeypatch.setattr("coordd_cli.consul.this_host.interfaces", lambda: [*known, Interface("lo", "::1")])

    def listens(client_addr: str, http: str = "", *, lost: bool = False) -> str:
        result = convert({"client_addr": client_addr, "addresses": {"http": http}}, this_host())
        assert any("can't be imported" in remark.note for remark in result.remarks) == lost
        addresses = [result.agent["http"]["address"], *result.agent["http"].get("more_addresses", ())]
        return " ".join(addresses).replace(":8500", "")

    private, absent = '{{ GetPrivateInterfaces | join "address" " " }}', '{{ GetInterfaceIP "eth9" }}'
    loopback = '{{ GetAllInterfaces | include "flags" "loopback" | join "address" " " }}'
    assert listens(f"{private} {loopback}") == "10.0.0.1 172.17.0.1 127.0.0.1 [::1]"
    assert listens("127.0.0.1", private) == "10.0.0.1 172.17.0.1"
    assert listens('{{ range GetPrivateInterfaces }}{{ attr "address" . }} {{ end }}') == "10.0.0.1 172.17.0.1"
    assert listens(f"{absent} 10.0.0.1") == listens("10.0.0.1", absent) == "10.0.0.1"
    assert listens(absent, lost=True) == "127.0.0.1"
    assert listens("10.0.0.1 {{ Other }}", lost=True) == "10.0.0.1 127.0.0.1"
    for bind_addr in (f'{absent} {{{{ GetInterfaceIP "docker0" }}}}', f'{{{{ GetInterfaceIP "docker0" }}}} {absent}'):
        assert convert({"bind_addr": bind_addr}, this_host()).agent["address"] == "172.17.0.1"
    with pytest.raises(ValueError, match="several addresses"):
        find_address(private, known)


@pytest.mark.parametrize(
    "settings", [{"addresses": {"http": "unix:///run/consul.sock"}}, {"ports": {"http": 0}}, {"ports": {"http": -1}}]
)
def test_disabled_http_port_stays_disabled(settings: dict[str, Any]) -> None:
    for client_addr in ("", "0.0.0.0"):
        assert converted({"client_addr": client_addr, **settings}).agent["http"] == {"address": ""}


@pytest.mark.processes
def test_ca_directory_becomes_a_file(run: Run, tmp_path: Path) -> None:
    directory = tmp_path / "ca"
    directory.mkdir()
    for name in ("b", "a"):
        (directory / f"{name}.pem").write_text(f"-- {name} --\n")
    given = {"server": True, "ca_path": str(directory), "verify_incoming": True, "ports": {"https": 8501}}
    (tmp_path / "a.json").write_text(json.dumps(given))
    run(
        str(tmp_path / "a.json"),
        "--out",
        str(tmp_path / "out"),
        "--address",
        "10.0.0.5",
        LOSE_SERVICES,
        "--accept-loss=protections",
    )
    assert (
        load(AgentSettings, tmp_path / "out" / "agent.toml").http.tls.client_ca_file.read_text() == "-- a --\n-- b --\n"
    )
    assert converted(given).agent["http"]["tls"]["client_ca_file"] == "client-ca.pem"


def test_agent_tls_for_checks_is_converted() -> None:
    tls = {"defaults": {"cert_file": "/a.pem", "key_file": "/a.key"}, "internal_rpc": {"ca_file": "/ca.pem"}}
    assert "checks" not in converted({"tls": tls}).agent
    result = converted({"tls": tls, "enable_agent_tls_for_checks": True})
    assert result.agent["checks"] == {"tls_cert_file": "/a.pem", "tls_key_file": "/a.key", "tls_ca_file": "/ca.pem"}
    assert {remark.setting: remark.here for remark in result.remarks if remark.part == TAKEN} == {
        "enable_agent_tls_for_checks": "agent.toml: checks.tls_cert_file",
        "tls.defaults.cert_file": "agent.toml: checks.tls_cert_file",
        "tls.defaults.key_file": "agent.toml: checks.tls_key_file",
    }
    with_directory = converted({"ca_path": "/cas", "enable_agent_tls_for_checks": True})
    assert with_directory.agent["checks"] == {"tls_ca_file": "checks-ca.pem"}


@pytest.mark.processes
def test_host_without_a_detectable_address_gets_advice(environment: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text('{"server": true, "bind_addr": "no.address"}')
    done = coordctl(
        "import", "consul", str(tmp_path), "--out", str(tmp_path), "--address", "10.0.0.7", environment=environment
    )
    assert (done.returncode, load(AgentSettings, tmp_path / "agent.toml").address) == (0, "10.0.0.7"), done.stderr
    assert "it is not an IP address" in done.stdout
    with pytest.raises(ValueError, match="--address"):
        convert({}, HostFacts("h1", lambda text: find_address(text, [Interface("lo", "127.0.0.1")])))


def test_files_are_read_in_consuls_order_and_merged_by_its_rules(tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_text(
        'node_name = "first"\nretry_join = ["1"]\nports { http = 1 }\nports { dns = 2 }\nwatches { type = "key" }'
    )
    (tmp_path / "b.json").write_text(
        '{"Node_Name": "second", "retry_join": ["2"], "ports": [{"http": 3}], "watches": [{"type": "nodes"}]}'
    )
    (tmp_path / "c.txt").write_text("not read")
    (tmp_path / "inner").mkdir()
    (tmp_path / "inner" / "d.json").write_text("{}")
    config = read_directories([tmp_path])
    assert config.settings == {
        "node_name": "second",
        "retry_join": ["1", "2"],
        "ports": {"http": 3, "dns": 2},
        "watches": [{"type": "key"}, {"type": "nodes"}],
    }
    assert len(config.left_out) == 1
    assert "inner" in config.left_out[0]


@pytest.mark.parametrize(
    ("text", "recursors"),
    [
        ('ui = true\nui = false\nports {\nhttp = 1\nhttp = 2\n}\nrecursors = ["a"]\nrecursors = ["b"]', ["a", "b"]),
        (
            '{"ui": true, "ui": false, "ports": {"dns": 1}, "ports": {"http": 2}, "recursors": ["a"], "recursors": []}',
            [],
        ),
    ],
)
def test_setting_that_a_file_repeats_has_its_last_value(tmp_path: Path, text: str, recursors: list[str]) -> None:
    """Consul 1.8.7 concatenates repeated lists only in HCL."""
    (tmp_path / "a.hcl").write_text(text)
    assert read_directories([tmp_path]).settings == {"ui": False, "ports": {"http": 2}, "recursors": recursors}


@pytest.mark.parametrize(
    ("text", "ports"),
    [
        ('service {\nname = "a"\nport = 1\nport = 2\n}', [2]),
        ('{"service": {"name": "a", "port": 1, "port": 2}}', [2]),
        ('{"service": {"name": "a", "port": 1}, "service": {"name": "b", "port": 2}}', [1, 2]),
    ],
)
def test_agent_can_read_the_copy_of_a_definition_that_repeats_a_name(
    tmp_path: Path, text: str, ports: list[int]
) -> None:
    (definitions,) = read_directories([], overrides=[text]).definitions
    (tmp_path / "a.hcl").write_text(definitions.written(""))
    assert [row.definition.port for content in read_files(tmp_path).contents for row in content.services] == ports


def test_persisted_tokens_override_those_of_the_settings(tmp_path: Path) -> None:
    kept = tmp_path / "acl-tokens.json"
    acl = 'acl { enabled = true, enable_token_persistence = true, tokens { agent = "old", dns = "d" } }'
    (tmp_path / "a.hcl").write_text(f'data_dir = "{tmp_path}"\n{acl}')

    def tokens() -> dict[str, str]:
        secrets: dict[str, str] = converted(read_directories([tmp_path / "a.hcl"]).settings).secrets
        return secrets

    assert tokens() == {"agent.token": "old", "dns.token": "d"}
    kept.write_text('{"agent": "new", "default": "", "replication": "r"}')
    assert tokens() == {"agent.token": "new", "dns.token": "d"}
    kept.write_text("[")
    assert tokens()["agent.token"] == "old"
    assert "acl-tokens.json can't be read" in read_directories([tmp_path / "a.hcl"]).token_errors[0]


def test_unreadable_file_is_reported_with_its_position(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text('{"node_name": }')
    with pytest.raises(ConfigError, match=r"a\.json: .*line 1"):
        read_directories([tmp_path])


@pytest.mark.parametrize(
    "name", ["dns_config.soa.min_ttl", "acl.tokens.agent", "telemetry.statsd_address", "ports.grpc"]
)
def test_setting_is_looked_up_by_its_longest_prefix(name: str) -> None:
    setting = setting_for(name)
    assert setting is not None
    assert any(name == known or name.startswith(f"{known}.") for known in setting.names)


# --- the state ------------------------------------------------------------------------------------------------------------

MANAGEMENT, TEAM_TOKEN = "b3a1f0c2-5d64-4e0f-9c4e-2f1a7d9e6b10", "6f2a1c55-0d3e-4f6b-8a67-90f4f5a1c001"


@pytest.mark.processes
def test_snapshot_import_is_idempotent(run: Run, server: SmallCluster, environment: dict[str, str]) -> None:
    def ask(*arguments: str, token: str = MANAGEMENT) -> str:
        done = coordctl(*server.option, *arguments, environment=environment | {"COORD_TOKEN": token})
        return done.stdout if done.returncode == 0 else done.stderr

    dry = run(*server.option, "--from", str(SNAPSHOT), "--dry-run")
    assert ask("kv", "list", "--keys", token="").split() == ["KEY"]
    first = run(*server.option, "--from", str(SNAPSHOT))
    expected = {"policies": 1, "roles": 1, "tokens": 3, "keys": 4, "external nodes": 1, "prepared queries": 2}
    assert {row["kind"]: row["new"] for row in dry["state"]} == expected
    # The old management token bootstraps access control.
    assert {row["kind"]: row["new"] + row["the same"] for row in first["state"]} == expected
    assert first["refused"] == [{"kind": "sessions", "name": "all 1", "reason": "they are not imported"}]
    assert ask("kv", "get", "app/ü") == "ß"
    assert json.loads(ask("kv", "get", "app/b", "-o", "json"))["flags"] == 7
    (instance,) = json.loads(ask("services", "list", "pg", "-o", "json", token=TEAM_TOKEN))
    assert (instance["node"], instance["port"], instance["status"]) == ("ext1", 5432, "passing")
    again = run(*server.option, "--from", str(SNAPSHOT))
    assert {row["kind"]: row["the same"] for row in again["state"]} == expected
    ask("kv", "put", "app/a", "other")
    assert [row["changed"] for row in run(*server.option, "--from", str(SNAPSHOT))["state"]] == [0, 0, 0, 1, 0, 0]


@pytest.mark.processes
def test_import_is_refused_without_a_permanent_management_token(
    cli: Cli, server: SmallCluster, environment: dict[str, str]
) -> None:
    """An expiring token must not become the bootstrap token, which never expires."""
    old = from_file(SNAPSHOT)
    permissions = OldPermissions(old)
    manager = permissions.manager()
    assert manager is not None
    manager["ExpirationTime"] = "2100-01-01T00:00:00+00:00"
    assert permissions.manager() is permissions.manager(MANAGEMENT) is None
    resolved = resolve({"servers": [server.option[1]]}, environment, Path("/none"), Path("/none"))
    with pytest.raises(ConflictError, match="acl bootstrap"):
        list(transfer(old, resolved, "", dry_run=False))
    done = cli.run("kv", "list", "--keys")
    assert done.stdout.split() == ["KEY"]


@pytest.mark.processes
@pytest.mark.parametrize(("rules", "is_open"), [("key {", False), ('key "secret" { policy = "deny" }', True)])
def test_default_policy_allows_only_after_the_anonymous_token_has_its_policies(
    cli: Cli, server: SmallCluster, environment: dict[str, str], rules: str, is_open: bool
) -> None:
    old = from_file(SNAPSHOT)
    old.acl_default = "allow"
    old.policies.append({"ID": "p", "Name": "no-secrets", "Description": "", "Rules": rules})
    (anonymous,) = (token for token in old.tokens if token["AccessorID"] == ANONYMOUS_ID)
    anonymous["Policies"] = [{"ID": "p"}]
    resolved = resolve({"servers": [server.option[1]]}, environment, Path("/none"), Path("/none"))
    outcomes = transfer(old, resolved, "", dry_run=False)
    next(outcomes)
    assert cli.run("kv", "put", "secret", "x").returncode != 0
    assert any(change.name == "default policy" for change in list(outcomes)) != is_open
    assert cli.run("kv", "put", "secret", "x").returncode != 0
    assert (cli.run("kv", "put", "other", "x").returncode == 0) == is_open
    old.acl_default = "deny"
    assert any(change.name == "default policy" for change in transfer(old, resolved, "", dry_run=False)) == is_open


def test_legacy_token_is_not_imported_without_its_rules_if_the_default_allows() -> None:
    state = OldState(acl_default="allow", tokens=[token(Rules='key "" { policy = "deny" }')])
    assert [change.state for change in changes("tokens", state, Present({}, {}, {}, {}, {}, {}))] == ["refused"]


@pytest.mark.parametrize(
    "permissions",
    [
        {"ServiceIdentities": [{"ServiceName": "web"}]},
        {"NodeIdentities": [{"NodeName": "h1", "Datacenter": "dc1"}]},
        {"TemplatedPolicies": [{"TemplateName": "builtin/dns"}]},
        {"Roles": [{"ID": "r"}]},
        {},
    ],
)
def test_anonymous_token_is_imported_if_it_has_any_permission(permissions: dict[str, Any]) -> None:
    state = OldState(tokens=[{"AccessorID": ANONYMOUS_ID, "SecretID": "anonymous", "Description": "", **permissions}])
    planned = changes("tokens", state, Present({}, {}, {}, {}, {}, {}))
    assert [change.state for change in planned] == ["new"] * bool(permissions)


@pytest.mark.parametrize("spelling", ["name", "Name"])
def test_templated_policy_keeps_its_name(spelling: str) -> None:
    """Consul's JSON has `name`, and the field of its struct is `Name`."""
    templated = {"TemplatedPolicies": [{"TemplateName": "builtin/service", "TemplateVariables": {spelling: "web"}}]}
    role = {"ID": "r", "Name": "r", "Description": "", **templated}
    records = [(snapshot_file._TOKEN, token(**templated)), (snapshot_file._ROLE, role)]
    listed = {"acl/tokens": (200, [token()]), "acl/token/a": (200, token(**templated)), "acl/roles": (200, [role])}
    for state in (snapshot_file._decode_state(SNAPSHOT, Mock(records=lambda: records)), read(WITH_ACL | listed)):
        for kind in ("roles", "tokens"):
            (change,) = changes(kind, state, Present({}, {}, {}, {}, {}, {}))
            assert change.command.grants.templates == (TemplatedPolicy("builtin/service", "web"),)
        assert OldPermissions(state).may_write("s", "service", "web")


def test_snapshot_links_to_deleted_roles_are_omitted_as_in_consuls_api() -> None:
    token = {"Roles": [{"ID": "deleted"}, {"ID": "kept"}]}
    records = [(snapshot_file._TOKEN, token), (snapshot_file._ROLE, {"ID": "kept"})]
    state = snapshot_file._decode_state(SNAPSHOT, Mock(records=lambda: records))
    assert state.tokens[0]["Roles"] == [{"ID": "kept"}]


def test_snapshot_with_only_legacy_tokens_has_access_control() -> None:
    state = OldState()
    snapshot_file._add(4, {"ID": "secret", "Type": "management"}, state, {})
    assert state.has_acl


def test_records_of_cluster_peers_are_skipped() -> None:
    node = {"Datacenter": "dc1", "Node": "far", "Address": "10.9.0.1", "Service": None, "Check": None}
    state, nodes = OldState(), dict[str, Any]()
    snapshot_file._add(0, {**node, "PeerName": "other"}, state, nodes)
    snapshot_file._add(0, {**node, "Node": "own", "PeerName": ""}, state, nodes)
    assert (list(nodes), state.left) == (["own"], {"records of peers": 1})


@pytest.mark.processes
def test_old_token_permissions_show_which_services_would_leave_dns(run: Run, tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(
        json.dumps(
            {
                "node_name": "h1",
                "server": True,
                "acl": {"tokens": {"agent": TEAM_TOKEN}},
                "services": [{"name": "web"}, {"name": "other"}, {"name": "third", "token": MANAGEMENT}],
            }
        )
    )
    # The cluster does not exist yet.
    rows = run(str(tmp_path), "--from", str(SNAPSHOT), "--dry-run", LOSE_SERVICES, "--out", str(tmp_path / "out"))[
        "leaves_dns"
    ]
    assert [row["service"] for row in rows] == ["all of this host", "other"]
    assert "may not register the node h1" in rows[0]["reason"]


@pytest.mark.processes
def test_agent_without_a_token_is_reported(run: Run, tmp_path: Path) -> None:
    """Consul's servers register a client's node, so its agent needs no token."""
    given = {"node_name": "h1", "server": True, "service": {"name": "web", "token": MANAGEMENT}}
    (tmp_path / "a.json").write_text(json.dumps(given))
    (row,) = run(str(tmp_path), "--from", str(SNAPSHOT), "--dry-run", LOSE_SERVICES, "--out", str(tmp_path / "out"))[
        "leaves_dns"
    ]
    assert row["service"] == "all of this host"
    assert "acl.tokens.agent" in row["reason"]


def test_invalid_or_damaged_snapshot_is_refused(tmp_path: Path) -> None:
    (tmp_path / "no").write_text("x")
    with pytest.raises(ConfigError, match="can't be read as a file of `consul snapshot save`"):
        from_file(tmp_path / "no")
    with tarfile.open(tmp_path / "ours", "w:gz") as new:
        for name, content in {"meta.json": b'{"Format": "coordd-1"}', "state.bin": b"", "SHA256SUMS": b""}.items():
            about = tarfile.TarInfo(name)
            about.size = len(content)
            new.addfile(about, io.BytesIO(content))
    with pytest.raises(ConfigError, match="coordctl backup restore"):
        from_file(tmp_path / "ours")
    with tarfile.open(SNAPSHOT) as old, tarfile.open(tmp_path / "changed", "w:gz") as new:
        for member in old:
            content = old.extractfile(member).read()
            if member.name == "state.bin":
                content = content.replace(b"app/a", b"app/x")
            new.addfile(member, io.BytesIO(content))
    with pytest.raises(ConfigError, match="damaged"):
        from_file(tmp_path / "changed")


def token(**more: Any) -> dict[str, Any]:
    return {"AccessorID": "a", "SecretID": "s", "Description": "", **more}


def test_unimportable_records_are_reported_with_a_reason() -> None:
    state = OldState(
        tokens=[token(ExpirationTime="2020-01-01T00:00:00Z"), token(SecretID=HIDDEN), token(AuthMethod="k8s")],
        policies=[{"ID": "p", "Name": "p", "Description": "", "Rules": "key {"}],
        queries=[{"ID": "q", "Name": "q", "Service": {"Service": "web"}, "Token": HIDDEN}],
    )
    present = Present({}, {}, {}, {}, {}, {})
    reasons = [change.reason for kind in KINDS for change in changes(kind, state, present)]
    assert len(reasons) == 5
    assert all(reasons)


@pytest.mark.slow
def test_policy_of_ten_thousand_rules_fits_into_one_command() -> None:
    state = OldState(policies=[{"ID": "p", "Name": "p", "Description": "", "Rules": hcl_policy()}])
    (change,) = [change for kind in KINDS for change in changes(kind, state, Present({}, {}, {}, {}, {}, {}))]
    assert change.command is not None, change.reason
    assert len(encode(change.command)) < MAX_COMMAND_BYTES


def test_query_still_fails_over_to_the_datacenters_of_its_targets() -> None:
    def query(*targets: dict[str, str]) -> dict[str, Any]:
        return {"ID": "q", "Name": "q", "Service": {"Service": "web", "Failover": {"Targets": [*targets]}}}

    state = OldState(queries=[query({"Datacenter": "dc2"}, {"Datacenter": "dc3", "Peer": ""}), query({"Peer": "p"})])
    present = Present({}, {}, {}, {}, {}, {})
    taken, left = (change for kind in KINDS for change in changes(kind, state, present))
    assert isinstance(taken.command, PutPreparedQuery)
    assert taken.command.query.datacenters == ("dc2", "dc3")
    assert taken.command.as_targets
    assert (left.command, "peer" in left.reason) == (None, True)


def read(responses: Mapping[str, Any]) -> OldState:
    with consul(responses) as address:
        return from_http(address, MANAGEMENT, Tls())


def refusals(kind: str, state: OldState) -> list[tuple[str, str]]:
    planned = changes(kind, state, Present({}, {}, {}, {}, {}, {}))
    return [(change.name, change.reason) for change in planned if change.state == "refused"]


@pytest.mark.processes
def test_http_import_reads_keys_and_external_nodes() -> None:
    state = read(WITHOUT_ACL)
    assert state.keys == [Key("a", b"\0\xff", 3), Key("empty", b"", 0)]
    assert not state.has_acl
    ((node),) = state.nodes
    assert (node["Node"], node["NodeMeta"], [each["ID"] for each in node["Services"]]) == ("x/1", {"a": "b"}, ["s"])
    assert read(RECORDED["empty"]) == OldState("dc1", left={"sessions": 0})


@pytest.mark.processes
def test_http_import_reads_policies_and_tokens() -> None:
    state = read(WITH_ACL)
    assert {policy["Name"] for policy in state.policies} == {"global-management", "agent", "auditor"}
    assert (len(state.tokens), state.acl_default, OldPermissions(state).sees_all(MANAGEMENT)) == (4, "deny", True)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("kind", "kinds", "field"), [("token", "tokens", "Description"), ("policy", "policies", "Name")]
)
def test_http_import_skips_what_is_deleted_after_the_listing(kind: str, kinds: str, field: str) -> None:
    (path,) = [path for path, (_, body) in WITH_ACL.items() if f"/{kind}/" in path and body[field] == "agent"]
    state = read(WITH_ACL | {path: RECORDED["deleted"][kind]})
    assert getattr(state, kinds) == [each for each in getattr(read(WITH_ACL), kinds) if each[field] != "agent"]
    with pytest.raises(DeniedError):
        read(WITH_ACL | {path: RECORDED["agent:read"]["acl/policies"]})


@pytest.mark.processes
def test_http_import_fails_if_its_own_token_is_deleted() -> None:
    """Consul's response is the same as for a listed token that is deleted."""
    paths = list(WITH_ACL)
    with pytest.raises(DeniedError, match="ACL not found"):
        read(WITH_ACL | dict.fromkeys(paths[paths.index("acl/tokens") + 1 :], RECORDED["deleted"]["token"]))


@pytest.mark.processes
def test_legacy_token_without_an_accessor_is_reported() -> None:
    """Consul 1.8.7 lists a token so for about a second after `PUT /v1/acl/create`."""
    legacy = {"AccessorID": "", "Description": "legacy", "Local": False, "Legacy": True}
    listed = {"acl/tokens": (200, [legacy, *WITH_ACL["acl/tokens"][1]])}
    state = read(WITH_ACL | listed | {"acl/token/": (400, "Bad request: Missing token ID")})
    assert refusals("tokens", state) == [("legacy", "Consul has not given it an accessor yet: import again")]


@pytest.mark.processes
def test_keys_that_are_not_utf8_are_reported() -> None:
    """Consul's JSON has U+FFFD for each invalid byte, so different keys get the same name."""
    reason = "its name is not valid UTF-8"
    state = read(RECORDED["Latin-1 keys"])
    assert refusals("keys", state) == [("b\ufffdr", reason), ("b\ufffdr", reason), ("m\ufffdde", reason)]
    assert [key.value for key in state.keys if key.name == "b\ufffdr"] == [b"b%EF%BF%BDr"]
    of_snapshot = Key(b"b\xe4r".decode(errors="surrogateescape"), b"", 0)
    assert refusals("keys", OldState(keys=[of_snapshot])) == [("b\ufffdr", reason)]


@pytest.mark.processes
def test_http_import_reports_an_outage_of_consul() -> None:
    """The response is that of a Consul 1.8.7 client without servers."""
    with pytest.raises(TransportError, match=r"answered 500 No known Consul servers$"):
        read(WITHOUT_ACL | {"kv/?recurse": (500, "No known Consul servers")})


@pytest.mark.processes
def test_http_import_fails_if_access_control_is_on_but_its_api_is_missing() -> None:
    with pytest.raises(TransportError, match="acl/policies answered 404"):
        read(WITH_ACL | {"acl/policies": (404, "")})


@pytest.mark.processes
def test_services_registered_over_http_are_reported(run: Run, tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text('{"server": true, "service": {"id": "w1", "name": "web"}}')
    with consul(WITHOUT_ACL) as address:
        rows = run(str(tmp_path), "--from", address, "--dry-run", LOSE_SERVICES, "--out", str(tmp_path / "out"))[
            "leaves_dns"
        ]
    assert [(row["service"], "over HTTP" in row["reason"]) for row in rows] == [("by hand", True)]


@pytest.mark.processes
def test_import_with_a_restricted_token_is_refused(environment: dict[str, str]) -> None:
    """Consul silently omits the records that the token may not read."""
    for permission, reason in (("acl:read", "Consul hides data"), ("agent:read", "refuses /v1/acl/policies")):
        with consul(RECORDED[permission]) as address:
            done = coordctl("import", "consul", "--from", address, "--dry-run", environment=environment)
        assert (done.returncode, reason in done.stderr) == (4, True), done.stderr
