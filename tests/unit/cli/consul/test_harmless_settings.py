"""A migration warns only of the settings that need action, and counts the others."""

from pathlib import Path
from typing import Any

import pytest

from coordd_cli.consul.config_files import read_directories
from coordd_cli.consul.conversion import MISSING, Converted, HostFacts, convert
from tests.unit.cli.consul.recorded import TEAM
from tests.unit.cli.consul.reports import DOCUMENTED, HTTPS, converted, report_of

GUIDE = """
    datacenter = "dc1", data_dir = "/opt/consul", encrypt = "a2V5", retry_join = ["10.0.0.1"]
    performance { raft_multiplier = 1 }
    acl { enabled = true, default_policy = "deny", enable_token_persistence = true }
    tls {
      defaults { ca_file = "/ca.pem", verify_incoming = true, verify_outgoing = true }
      internal_rpc { verify_server_hostname = true }
    }
"""
GUIDE_SERVER = """
    server = true, bootstrap_expect = 3, bind_addr = "0.0.0.0", client_addr = "0.0.0.0"
    tls { defaults { cert_file = "/a.pem", key_file = "/a.key" } }
    auto_encrypt { allow_tls = true }
    connect { enabled = true }
    ports { grpc_tls = 8503 }
    ui_config { enabled = true }
"""
ANSIBLE = """
    node_name = "h1.example.test", datacenter = "dc1", domain = "consul", data_dir = "/var/consul", ui = true
    performance { leave_drain_time = "5s", raft_multiplier = 1, rpc_hold_timeout = "7s" }
    bind_addr = "10.0.0.5", advertise_addr = "10.0.0.5", advertise_addr_wan = "10.0.0.5", translate_wan_addrs = false
    client_addr = "127.0.0.1"
    addresses { dns = "127.0.0.1", http = "127.0.0.1", https = "127.0.0.1", grpc = "127.0.0.1" }
    ports { dns = 8600, http = 8500, https = -1, serf_lan = 8301, serf_wan = 8302, server = 8300, grpc = -1 }
    raft_protocol = 3, log_level = "INFO", log_file = "/var/log/consul/consul.log", log_rotate_bytes = 0
    log_rotate_duration = "24h", log_rotate_max_files = 0, disable_update_check = false
    enable_script_checks = false, enable_local_script_checks = false
    encrypt = "a2V5", encrypt_verify_incoming = true, encrypt_verify_outgoing = true
    retry_interval = "30s", retry_max = 0, retry_join = ["10.0.0.1"], server = false
"""
ANSIBLE_SERVER = 'server = true, bootstrap = false, retry_interval_wan = "30s", retry_max_wan = 0'
ANSIBLE_SECURED = """
    ca_file = "/ca.pem", cert_file = "/a.pem", key_file = "/a.key", verify_incoming = false, verify_outgoing = true
    verify_incoming_rpc = false, verify_incoming_https = false, verify_server_hostname = false
    tls_min_version = "tls12", tls_prefer_server_cipher_suites = false, auto_encrypt { tls = true }
    primary_datacenter = "dc1"
    acl {
      enabled = true, default_policy = "allow", down_policy = "extend-cache", token_ttl = "30s"
      enable_token_persistence = true, tokens { agent = "secret" }
    }
"""
TEAM_FILES = [file.read_text(encoding="utf-8-sig") for file in sorted((TEAM / "consul.d").glob("[0a]*.json"))]
PERSISTENCE = "acl.enable_token_persistence"
TYPICAL = {
    "guide, client": ([GUIDE, "auto_encrypt { tls = true }"], {PERSISTENCE}),
    "guide, server": ([GUIDE, GUIDE_SERVER], {PERSISTENCE, "connect", "ports.grpc_tls"}),
    "Ansible, client": ([ANSIBLE], set()),
    "Ansible, server": ([ANSIBLE, ANSIBLE_SERVER], set()),
    "Ansible, client with TLS and ACLs": ([ANSIBLE, ANSIBLE_SECURED], {PERSISTENCE}),
    "fixture": (TEAM_FILES, {PERSISTENCE, "leave_on_terminate", "telemetry"}),
}
"""Files in the manner of HashiCorp's deployment guide and of the role ansible-consul, and the settings that matter."""


def warned(result: Converted) -> set[str]:
    return {
        remark.setting
        for remark in result.remarks
        if not remark.is_harmless
        and (remark.part == MISSING or remark.here.startswith("server.toml") or remark.is_adapted)
    }


@pytest.mark.parametrize("name", TYPICAL)
def test_typical_configuration_leaves_the_warnings_that_need_action(name: str) -> None:
    texts, expected = TYPICAL[name]
    settings = read_directories([], overrides=texts).settings
    assert warned(convert(settings, HostFacts("h1", lambda text: text or "10.0.0.5"))) == expected


@pytest.mark.parametrize(
    ("name", "harmless", "harmful", "others"),
    [
        ("ports.grpc", "-1", 8502, {}),
        ("connect", {"enabled": False, "ca_provider": "consul"}, {"enabled": True}, {}),
        (PERSISTENCE, False, True, {}),
        ("acl.enable_key_list_policy", False, True, {}),
        ("acl.down_policy", "extend-cache", "deny", {}),
        ("telemetry", {"disable_hostname": True, "prometheus_retention_time": "0s"}, {"statsd_address": "a:1"}, {}),
        ("http_config", {"block_endpoints": []}, {"block_endpoints": ["/v1/kv"]}, {}),
        ("serf_lan_allowed_cidrs", [], ["10.0.0.0/8"], {}),
        ("tls_min_version", "TLSv1_2", "TLSv1_3", HTTPS),
        ("verify_incoming", False, True, HTTPS | {"verify_incoming_https": False}),
        ("verify_incoming_rpc", False, True, {"server": True}),
        ("primary_datacenter", "west", "east", {"datacenter": "West"}),
        ("bind_addr", "0.0.0.0", "10.0.0.7", {"advertise_addr": "10.0.0.5"}),
        ("addresses.https", "10.0.0.5", "unix:///run/c.sock", {}),
        ("ui_config.content_path", "/ui/", "/consul/", {}),
        ("log_json", False, True, {}),
        ("raft_trailing_logs", 100, 10**9, {"server": True}),
    ],
)
def test_value_decides_whether_a_setting_is_harmless(name: str, harmless: Any, harmful: Any, others: Any) -> None:
    for value, expected in ((harmless, False), (harmful, True)):
        assert (name in warned(converted(others | {name: value}))) == expected, value


@pytest.mark.parametrize(
    ("name", "given"),
    [
        ("from_the_future", {"from_the_future": False}),
        ("limits.from_the_future", {"limits.from_the_future": False}),
        ("watches", {"watches": [{"type": "nodes"}]}),
        ("auto_encrypt", {"auto_encrypt.tls": True, "ports.https": 8501}),
        ("tls_cipher_suites", HTTPS | {"tls_cipher_suites": "a"}),
        ("advertise_addr_ipv6", {"advertise_addr_ipv4": "10.0.0.1", "advertise_addr_ipv6": "fd00::1"}),
        ("addresses.http", {"addresses.http": "unix:///run/c.sock 127.0.0.1"}),
        ("acl.tokens.agent_recovery", {"acl.tokens.agent_recovery": "secret"}),
        ("dns_config.node_ttl", {"dns_config.node_ttl": "soon"}),
    ],
)
def test_loss_is_not_harmless(name: str, given: dict[str, Any]) -> None:
    assert name in warned(converted(given))


def test_overridden_values_and_the_ports_of_the_mesh_are_harmless() -> None:
    ports = {f"ports.{kind}_{end}_port": 21_000 for kind in ("sidecar", "expose") for end in ("min", "max")}
    given = ports | {"tls.https.verify_outgoing": True, "acl_token": "old", "acl.tokens.default": "new"}
    assert warned(converted(given)) == set()
    assert given.keys() <= set(DOCUMENTED)


def test_changed_values_are_marked_but_the_report_keeps_its_columns(
    environment: dict[str, str], tmp_path: Path
) -> None:
    remarks = converted({"datacenter": "eu_west", "node_name": "db_1", "domain": "consul."}).remarks
    assert {remark.setting for remark in remarks if remark.is_adapted} == {"datacenter", "node_name"}
    assert not any(remark.is_adapted for remark in converted({"datacenter": "West", "node_name": "db-1"}).remarks)
    (tmp_path / "a.hcl").write_text('datacenter = "eu_west", data_dir = "/a"')
    rows = report_of(environment, tmp_path, "--dry-run", "--out", tmp_path / "out")["settings"]
    assert [list(row) for row in rows] == [["part", "setting", "here", "note"]] * 2
