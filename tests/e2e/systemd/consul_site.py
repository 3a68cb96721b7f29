"""A real Consul 1.8.7 under systemd, with ACLs, for the tests of a migration."""

import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.compat.clients.example_site import MANAGEMENT
from tests.e2e.systemd import consul_workload
from tests.e2e.systemd.guide import SERVERS
from tests.e2e.systemd.hosts import Container
from tests.support.waiting import wait_for

CONSUL = """
dpkg-deb --fsys-tarfile /srv/consul.deb | tar --extract --directory / --keep-directory-symlink --exclude './etc/*'
useradd --system --home-dir /var/lib/consul consul
chown consul /var/lib/consul
echo 'DAEMON_ARGS="-data-dir=/var/lib/consul -config-dir={directory}"' > /etc/default/consul
systemctl daemon-reload
systemctl enable --now consul
"""
"""Installs the package's programs and unit without its scripts, which depend on unrelated packages."""


AGENT_TOKEN, PROGRAM_TOKEN = "0b9c7a52-3f1e-4d68-9a40-5c2e8d7f6a01", "0b9c7a52-3f1e-4d68-9a40-5c2e8d7f6a02"
RULES = {
    AGENT_TOKEN: 'node_prefix "" { policy = "write" } service_prefix "" { policy = "write" }',
    PROGRAM_TOKEN: 'key_prefix "app" { policy = "write" } session_prefix "" { policy = "write" }'
    ' agent_prefix "" { policy = "read" }',
}
BUSY, HEALTHY, DRAINED = ("gamma", "h1"), "beta", "h1"
"""The hosts with the workload, and the hosts of the two instances of `web`."""
SYNC_S = 180.0
"""Consul's agents may cache an unknown token, and then wait for their next anti-entropy."""


def start_consul(host: Container, package: Path, directory: str) -> None:
    shutil.copyfile(package, host.root / "srv" / "consul.deb")
    host.shell(CONSUL.format(directory=directory))
    host.shell(f"export CONSUL_HTTP_TOKEN={MANAGEMENT[0][1]}")


def start_consul_cluster(
    hosts: Mapping[str, Container], package: Path, more: Mapping[str, Mapping[str, Any]] = {}
) -> None:
    """`more` has further settings, by host."""
    for name, host in hosts.items():
        tokens = {"default": AGENT_TOKEN} | ({"master": MANAGEMENT[0][1]} if name in SERVERS else {})
        settings = {
            "bind_addr": host.address,
            "retry_join": [hosts[server].address for server in SERVERS],
            "retry_interval": "1s",
            "disable_update_check": True,
            "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
            **({"server": True, "bootstrap_expect": len(SERVERS)} if name in SERVERS else {}),
            **({"service": {"name": "web", "port": 8080}} if name in (HEALTHY, DRAINED) else {}),
            **more.get(name, {}),
        }
        (host.root / "etc/consul.d").mkdir()
        (host.root / "etc/consul.d/consul.json").write_text(json.dumps(settings))
        start_consul(host, package, "/etc/consul.d")
    for host in hosts.values():
        wait_for(lambda host=host: "global-management" in host.shell("consul acl policy list || true"), "Consul's ACLs")
    for number, (secret, rules) in enumerate(RULES.items()):
        create = f"consul acl token create -policy-name p{number} -secret {secret}"
        wait_for(
            lambda number=number, rules=rules: (
                "ID:" in hosts["alpha"].shell(f"consul acl policy create -name p{number} -rules '{rules}' || true")
            ),
            "Consul to leave its legacy ACL mode",
        )
        hosts["alpha"].shell(create)
    hosts[DRAINED].shell("consul maint -enable -service web")
    wait_for(
        lambda: "_service_maintenance:web" in get(hosts["alpha"], "health/checks/web"),
        "the maintenance",
        timeout_s=SYNC_S,
    )


def get(host: Container, path: str) -> str:
    """Return the body of a response from the host's agent, or a blank line after an error."""
    return host.shell(f'curl -sf -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" "127.0.0.1:8500/v1/{path}" || true')


def consul_has_quorum(hosts: Mapping[str, Container]) -> bool:
    return any(":8300" in get(hosts[name], "operator/raft/configuration?consistent") for name in reversed(SERVERS))


def wait_for_workload(hosts: Mapping[str, Container]) -> None:
    """Wait until both hosts have written a key, held the lock and resolved the healthy instance once more."""

    def progress(host: Container) -> tuple[int, int, int]:
        resolved = sum(hosts[HEALTHY].address in answer.split() for answer in consul_workload.dns_answers(host))
        return len(consul_workload.acknowledged_keys(host)), len(consul_workload.grants(host)), resolved

    for host in (hosts[name] for name in BUSY):
        before = progress(host)
        wait_for(
            lambda host=host, before=before: all(new > old for new, old in zip(progress(host), before, strict=True)),
            f"progress on {host.name} beyond {before}",
            timeout_s=SYNC_S,
        )
