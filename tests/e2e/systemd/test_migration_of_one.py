"""Migrates a single Consul server without ACLs, with an interruption after each step of each command."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.systemd.consul_site import start_consul
from tests.e2e.systemd.hosts import Container
from tests.e2e.systemd.installed import installed_hosts
from tests.e2e.systemd.setup_guide import result, run_interrupted, state_of
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("mounts", "systemd-nspawn", "ip"),
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("hosts"),
]

PREPARE = "setup cluster prod solo=10.0.0.1 --from-consul"
FLAGS = "-server -bootstrap -bind 10.0.0.1 -datacenter=west -domain=corp -node=solo_1 -enable-script-checks"
API = "127.0.0.1:8500/v1"


@pytest.fixture(scope="module")
def host(programs: Path, consul_package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Container]:
    with installed_hosts(tmp_path_factory.mktemp("one") / "hosts", programs, {"solo": 1}) as hosts:
        host = hosts["solo"]
        (host.root / "etc/consul.d").mkdir()
        settings = {"disable_update_check": True, "acl": {"tokens": {"default": "left-over"}}}
        (host.root / "etc/consul.d/consul.json").write_text(json.dumps(settings))
        start_consul(host, consul_package, f"/etc/consul.d {FLAGS}")
        host.shell("unset CONSUL_HTTP_TOKEN")
        wait_for(lambda: "Success" in host.shell("consul kv put color red || true"), "Consul's leader")
        host.shell(f"""curl -sf -X PUT -d '{{"Name": "api", "Port": 81}}' {API}/agent/service/register""")
        yield host


@pytest.mark.parametrize(
    ("file", "text", "named"),
    [
        ("consul.d/more.json", '{"watches": [{"type": "nodes", "args": ["true"]}]}', "--drop-watches"),
        ("consul.d/more.json", '{"addresses": {"https": "unix:///run/consul.sock"}}', "Unix socket"),
        ("consul.d/more.json", '{"ports": {"dns": 53}}', "CAP_NET_BIND_SERVICE"),
        ("consul.d/more.json", '{"ports": {"https": 8501}, "auto_encrypt": {"tls": true}}', "`ports.https` to -1"),
        (
            "consul.d/more.json",
            '{"check": {"name": "a", "args": ["/var/lib/consul/node-id"], "interval": "1s"}}',
            "node-id",
        ),
        ("../var/lib/consul/services/a", '{"Service": {"Service": "a", "Colour": "red"}}', "Colour"),
        ("systemd/system/bound.service", "[Unit]\nBindsTo=consul.service\n[Service]\nExecStart=sleep 1h", "BindsTo"),
    ],
)
def test_refusal_changes_nothing(host: Container, file: str, text: str, named: str) -> None:
    path, before = host.root / "etc" / file, state_of(host)
    path.write_text(text)
    is_unit = file.endswith(".service")
    try:
        host.shell("systemctl daemon-reload; systemctl start bound" if is_unit else ":")
        assert named in host.shell(f"coordctl {PREPARE} < /dev/null", 1)
    finally:
        path.unlink()
        host.shell("systemctl stop bound; systemctl daemon-reload" if is_unit else ":")
    assert state_of(host) == before


def test_dry_run_changes_nothing(host: Container) -> None:
    before = state_of(host)
    planned = result(host, f"coordctl {PREPARE} --dry-run")
    assert {"/etc/coordd/server.toml", "/etc/coordd/agent.toml"} <= {file["path"] for file in planned["files"]}
    assert state_of(host) == before


def test_each_command_continues_after_an_interruption(host: Container) -> None:
    assert len(run_interrupted(host, PREPARE)) > 10
    assert not result(host, f"coordctl {PREPARE}")["changed"]
    assert not result(host, "coordctl setup switch --back")["abandoned"]
    (host.root / "etc/consul.d/late.json").write_text('{"service": {"name": "late"}}')
    host.shell("consul reload")
    wait_for(lambda: "late" in host.shell("consul catalog services"), "the service in Consul's catalog")
    assert [step for step in run_interrupted(host, "setup import") if "KILL" in step]
    assert host.shell("systemctl show -P MainPID consul coordd-agent").split() == ["0", "0"]
    assert len(run_interrupted(host, "setup switch")) > 3
    for command in ("setup import", "setup switch", "setup agent", PREPARE):
        outcome = result(host, f"coordctl {command}")
        assert (outcome["finished"], outcome["changed"]) == (True, False), command


def test_clients_need_no_token(host: Container) -> None:
    assert host.shell(f"curl -sf '{API}/kv/color?raw&dc=west'; curl -sf -X PUT {API}/kv/new").strip() == "redtrue"
    for name in ("api.service.corp", "late.service.west.corp", "solo-1.node.corp"):
        assert host.shell(f"dig +short -p 8600 @127.0.0.1 {name}").split() == [host.address], name
    assert [node["Node"] for node in json.loads(host.shell(f"curl -sf {API}/catalog/nodes")) if node["ID"]].count(
        "solo-1"
    )
    status = "curl -s -o /dev/null -w '%{http_code}'"
    assert host.shell(f"{status} -H 'X-Consul-Token: left-over' {API}/kv/color").strip() == "403"
    assert host.shell(f"{status} {API}/acl/tokens").strip() == "403"


def test_going_back_continues_after_an_interruption(host: Container) -> None:
    assert len(run_interrupted(host, "setup switch --back")) > 5
    wait_for(lambda: host.shell("consul kv get color || true").strip() == "red", "Consul's key")
    assert "No key" in host.shell("consul kv get new", 1)
    assert set(host.shell("systemctl show -P UnitFileState coordd coordd-agent coordd-backup.timer").split()) == {
        "disabled"
    }
    assert "for good" in host.shell("coordctl setup switch", 1)
