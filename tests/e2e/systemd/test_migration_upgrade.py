"""Migrates a Consul server with the last release, and upgrades the result as docs/upgrade.md says for pip."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compat.clients.example_site import MANAGEMENT
from tests.e2e.systemd import installed
from tests.e2e.systemd.consul_site import AGENT_TOKEN, PROGRAM_TOKEN, RULES, SYNC_S, start_consul
from tests.e2e.systemd.hosts import Container
from tests.e2e.systemd.setup_guide import run, ticket_in
from tests.support.released import LAST_RELEASE
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("mounts", "systemd-nspawn", "ip", "dig", "history"),
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("hosts"),
]

REQUESTS = ("GET kv/app/a", "PUT kv/app/a", "GET kv/secret", "PUT kv/secret", "GET acl/tokens", "GET agent/self")


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with installed.programs(tmp_path_factory.mktemp("released") / "installed", LAST_RELEASE) as layer:
        yield layer


def resolve(host: Container, name: str) -> list[str]:
    return host.shell(f"dig +short +tries=1 -p 8600 @127.0.0.1 {name}.service.consul || true").split()


def start_site(server: Container, clients: list[Container], package: Path) -> None:
    """Start Consul with ACLs and a protection that coordd lacks. Each host has a service with the host's name."""
    for host in (server, *clients):
        tokens = {"default": AGENT_TOKEN, "master": MANAGEMENT[0][1]}
        settings = {
            "bind_addr": host.address,
            "disable_update_check": True,
            "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
            "http_config": {"allow_write_http_from": ["127.0.0.0/8"]},
            "service": {"name": host.name, "check": {"tcp": "127.0.0.1:8500", "interval": "1s"}},
            **({"server": True, "bootstrap": True} if host is server else {"retry_join": [server.address]}),
        }
        (host.root / "etc/consul.d").mkdir()
        (host.root / "etc/consul.d/consul.json").write_text(json.dumps(settings | {"retry_interval": "1s"}))
        start_consul(host, package, "/etc/consul.d")
    for number, (secret, rules) in enumerate(RULES.items()):
        create = f"consul acl policy create -name p{number} -rules '{rules}' || true"
        wait_for(lambda create=create: "ID:" in server.shell(create), "Consul's ACLs")
        server.shell(f"consul acl token create -policy-name p{number} -secret {secret}")
    server.shell("consul kv put app/a 1; consul kv put secret 1")
    for host in (server, *clients):
        wait_for(lambda host=host: resolve(server, host.name) == [host.address], host.name, timeout_s=SYNC_S)


def statuses(host: Container) -> dict[tuple[str, str], str]:
    """Return the HTTP status of each request with each token."""
    curl = "curl -s -o /dev/null -w '%{{http_code}}' -H 'X-Consul-Token: {}' -X {} 127.0.0.1:8500/v1/{}"
    return {
        (token, request): host.shell(curl.format(token, *request.split())).strip()
        for token in ("", "anonymous", AGENT_TOKEN, PROGRAM_TOKEN, MANAGEMENT[0][1])
        for request in REQUESTS
    }


def install_new_version(host: Container) -> None:
    installed.prepare_upgrade(host)
    host.shell(f"{installed.SWITCH.strip()} || false")


def upgrade(host: Container) -> None:
    """Upgrade a single server and its agent, and require the same permissions and services after each restart."""
    wait_for(lambda: resolve(host, host.name) == [host.address], "the service")
    before, version = statuses(host), host.shell("coordctl info version")
    assert {"200", "403"} == set(before.values())
    (host.root / "etc/consul.d/late.json").write_text('{"service": {"name": "late"}}')
    host.shell("coordctl backup save ~/before-upgrade.snap")
    install_new_version(host)
    for unit in ("coordd", "coordd-agent"):
        host.shell(f"coordctl validate && systemctl restart {unit} || false")
        assert resolve(host, host.name) == [host.address], unit
        wait_for(lambda: statuses(host) == before, f"the same permissions after the restart of {unit}")
    host.shell("coordctl operator upgrade finalize")
    assert host.shell("coordctl info version") != version
    assert (statuses(host), resolve(host, host.name)) == (before, [host.address])
    assert host.shell("systemctl show -P NRestarts coordd coordd-agent").split() == ["0", "0"]


def test_cluster_from_setup_is_upgraded(released: Path, consul_package: Path, tmp_path: Path) -> None:
    """The client is only prepared by the last release, and switches after its upgrade."""
    with installed.installed_hosts(tmp_path / "hosts", released, {"solo": 1, "h1": 21}) as hosts:
        solo, h1 = hosts.values()
        start_site(solo, [h1], consul_package)
        printed = run(solo, "coordctl setup cluster prod solo=10.0.0.1 --from-consul")
        run(h1, "coordctl setup agent", ticket_in(printed, "agent"))
        run(solo, "coordctl setup import")
        install_new_version(h1)
        assert "allow_write_http_from" in run(h1, "coordctl setup switch")
        run(solo, "coordctl setup switch")
        upgrade(solo)
        assert resolve(solo, "h1") == [h1.address]
        assert "/etc/consul.d" in solo.shell("coordctl reload", 1)
        solo.shell("mv /etc/consul.d/late.json /etc/coordd/services.d; touch /etc/coordd/consul-paths; coordctl reload")
        wait_for(lambda: resolve(h1, "late") == [solo.address], "the moved service")


def test_cluster_from_an_import_is_upgraded(released: Path, consul_package: Path, tmp_path: Path) -> None:
    """The operator runs the commands that the last release's import prints."""
    with installed.installed_hosts(tmp_path / "hosts", released, {"solo": 1}) as hosts:
        solo = hosts["solo"]
        start_site(solo, [], consul_package)
        for step in json.loads(solo.shell("coordctl import consul /etc/consul.d -o json 2>/dev/null"))["next"]:
            if step["where"] == "here":
                solo.shell(f"{step['command']} || false")
        upgrade(solo)
