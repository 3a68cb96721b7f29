"""`coordctl import consul` names each field that it drops."""

import json
from pathlib import Path
from typing import Any

import pytest

from coordd.messages.command import Register
from coordd_cli.consul.conversion import MISSING, Converted, HostFacts, convert
from coordd_cli.consul.dropped_fields import dropped_fields
from coordd_cli.consul.snapshot_file import from_file
from coordd_cli.consul.source_state import OldState
from coordd_cli.consul.state_changes import Present, changes
from tests.unit.cli.small_cluster import coordctl

FIXTURES = Path(__file__).parents[3] / "compat" / "consul_fixtures"
WATCH = {"type": "service", "service": "redis", "args": ["/bin/update"]}


def find_address(text: str) -> str:
    if "Public" in text:
        raise ValueError("no interface of this host has such an address")
    return "10.0.0.5" if not text or "{{" in text else text


def converted(settings: dict[str, Any]) -> Converted:
    return convert(settings, HostFacts("h1", find_address))


@pytest.mark.parametrize(
    ("settings", "dropped"),
    [
        ({"watches": [WATCH | {"passingonly": False, "handler_type": "script"}]}, ""),
        (
            {"watches": [WATCH, WATCH | {"tag": "a", "passingonly": True, "datacenter": "dc2", "token": "s3cret"}]},
            "watches[1].tag watches[1].passingonly watches[1].datacenter watches[1].token",
        ),
        (
            {
                "watches": [
                    {
                        "type": "checks",
                        "state": "critical",
                        "handler_type": "http",
                        "http_handler_config": {"path": "s3cret"},
                    }
                ]
            },
            "watches[0].state watches[0].handler_type watches[0].http_handler_config",
        ),
        ({"bind_addr": "10.0.0.1", "advertise_addr": "10.0.0.1", "ports": {"https": -1}}, ""),
        ({"bind_addr": "10.0.0.1", "advertise_addr": "10.0.0.2"}, "bind_addr"),
        ({"advertise_addr_ipv4": "10.0.0.1", "advertise_addr_ipv6": "fd00::1"}, "advertise_addr_ipv6"),
        ({"recursors": ["10.0.0.1"], "recursor": "10.0.0.2"}, "recursor"),
        ({"acl_token": "s3cret", "acl": {"tokens": {"default": "other"}}}, "acl_token"),
        ({"cert_file": "a.pem", "key_file": "b.pem"}, "cert_file key_file"),
        ({"cert_file": "a.pem", "key_file": "b.pem", "ports": {"https": 8501}}, ""),
        ({"addresses": {"http": "unix:///run/c.sock 127.0.0.1"}}, "addresses.http"),
        (
            {"audit": {"enabled": True, "sink": {"a": {"path": "/a", "rotate_bytes": 1}, "b": {"path": "/b"}}}},
            "audit.sink.a.rotate_bytes audit.sink.b.path",
        ),
    ],
)
def test_dropped_settings_are_named_without_their_secrets(settings: dict[str, Any], dropped: str) -> None:
    remarks = converted(settings).remarks
    assert [remark.setting for remark in remarks if remark.note.startswith("dropped: ")] == dropped.split()
    assert "s3cret" not in str(remarks)


def test_watch_handler_is_told_of_the_other_input_format() -> None:
    notes = {remark.setting: remark.note for remark in converted({"watches": [WATCH]}).remarks}
    assert "coordctl's JSON" in notes["watches[0]"]


def test_dns_and_service_tokens_are_imported_without_an_agent_token() -> None:
    result = converted({"acl": {"tokens": {"dns": "d", "config_file_service_registration": "s"}}})
    assert (result.secrets, result.service_token) == ({"dns.token": "d"}, "s")
    assert (result.agent["dns"]["token_file"], "token_file" in result.agent) == ("dns.token", False)


def test_recursor_templates_are_resolved() -> None:
    result = converted({"recursors": ["{{GetPrivateIP}}", "{{ GetPrivateIP }}:5353", "{{GetPublicIP}}", "9.9.9.9:53"]})
    assert result.agent["dns"]["recursors"] == ["10.0.0.5", "10.0.0.5:5353", "9.9.9.9:53"]
    assert any(remark.part == MISSING and "GetPublicIP" in remark.note for remark in result.remarks)


@pytest.mark.processes
def test_dropped_fields_of_definitions_are_reported(tmp_path: Path, environment: dict[str, str]) -> None:
    (tmp_path / "a.hcl").write_text(
        'server = true\nacl_agent_token = "t"\nservices {\n name = "a"\n tags = ["x"]\n tags = ["y"]\n socket_path = "/s"\n'
        " connect { sidecar_service {} }\n}"
    )
    options = ("--out", str(tmp_path / "out"), "--address", "10.0.0.5", "-o", "json")
    report = json.loads(coordctl("import", "consul", str(tmp_path), *options, environment=environment).stdout)
    assert [row["warning"] for row in report["warnings"]] == [
        "services.d/a.json: services[0]: ignoring socket_path",
        "service a is registered without its Connect settings: coordd has no service mesh",
    ]
    assert json.loads((tmp_path / "out/services.d/a.json").read_text())["services"][0]["tags"] == ["x", "y"]


def test_dropped_fields_of_the_state_are_named() -> None:
    service = {"ID": "s", "Service": "s", "Kind": "mesh-gateway", "Proxy": {"Expose": {}}, "Namespace": "default"}
    state = OldState(
        policies=[{"ID": "p", "Name": "p", "Rules": 'namespace "a" {}\nacl = "read"', "Hash": "x"}],
        tokens=[
            {"AccessorID": name, "SecretID": "s", "Rules": 'acl = "read"', "Type": kind}
            for name, kind in (("a", "client"), ("b", "management"))
        ],
        nodes=[{"Node": "n", "Services": [service], "Checks": [{"CheckID": "c", "ExposedPort": 1}]}],
        queries=[{"ID": "q", "Name": "", "Service": {"Service": "s", "Namespace": "team"}}],
    )
    assert [tuple(row) for row in dropped_fields(state)] == [
        ("tokens", "Rules", ["a", "b"]),
        ("external nodes", "Services.Kind", ["n"]),
        ("external nodes", "Checks.ExposedPort", ["n"]),
        ("prepared queries", "Service.Namespace", ["q"]),
        ("tokens", "Type", ["b"]),
        ("policies", "Rules: namespace", ["p"]),
    ]


def test_bookkeeping_of_a_real_snapshot_is_not_reported() -> None:
    (snapshot,) = FIXTURES.glob("*.snap")
    assert dropped_fields(from_file(snapshot)) == []


@pytest.mark.parametrize("field", ["Namespace", "Partition"])
@pytest.mark.parametrize("kind", ["policies", "roles", "tokens"])
def test_permissions_of_another_tenant_are_refused(kind: str, field: str) -> None:
    common = {"ID": "i", "Name": "n", "Description": "", "Rules": "", "AccessorID": "a", "SecretID": "s"}
    documents: Any = {kind: [{**common, field: tenant} for tenant in ("team", "default", "")]}
    outcomes = list(changes(kind, OldState(**documents), Present({}, {}, {}, {}, {}, {})))
    assert [change.state for change in outcomes] == ["refused", "new", "new"]
    assert f"{field.lower()} 'team'" in outcomes[0].reason


def test_named_ports_are_imported_and_invalid_ones_reported() -> None:
    ports = [{"Name": "metrics", "Port": 90}, {"Name": "http", "Port": 80, "Default": True}]
    service = {"ID": "web", "Service": "web", "Port": 0, "Ports": ports}
    old = OldState(nodes=[{"Node": "n", "Address": "10.0.0.1", "Services": [service], "Checks": []}])
    assert dropped_fields(old) == []
    ports.append({"Name": "a b", "Port": 1})
    assert dropped_fields(old) == [("external nodes", "Services.Ports", ["n"])]
    (change,) = changes("external nodes", old, Present({}, {}, {}, {}, {}, {}))
    assert isinstance(change.command, Register)
    assert change.command.services[0].port == 80
    assert change.command.later_fields[0].values == {"ports": ("metrics=90", "http=80=default")}
