"""dnsmasq, Unbound, systemd-resolved, HAProxy, glibc, musl and nginx work as docs/dns.md describes."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import dns.asyncquery
import dns.exception
import dns.message
import dns.rcode
import pytest

from coordd.messages.command import ServiceDefinition
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import HandmadeCatalog, node
from tests.support.mounts import OWN_MOUNTS
from tests.support.ports import own_ports
from tests.support.runner.needs import RESOLVED
from tests.support.waiting import TIMEOUT_S, eventually
from tests.unit.agent.dns.client import strings
from tests.unit.agent.dns.programs import (
    ask,
    backend_port,
    catalog,
    check_names,
    check_scaling,
    dnsmasq_command,
    documented_config,
    reply_with_port,
    running,
    unbound_command,
)
from tests.unit.agent.dns.sockets import HOST, serving

pytestmark = pytest.mark.processes


@pytest.mark.needs("root", "dnsmasq")
async def test_dnsmasq() -> None:
    (port,) = own_ports(1)
    services = catalog()
    async with (
        serving(services, DnsSettings()) as (_, agent),
        running(
            *dnsmasq_command(port, agent), f"--{documented_config('dnsmasq', agent, containing='rev-server').strip()}"
        ),
    ):
        await check_names(port)
        await check_scaling(services, port)
        reverse = await ask(port, "1.0.0.10.in-addr.arpa", "PTR")
        assert strings(reverse.answer)[0].endswith("PTR h1.node.dc1.coord.")


@pytest.mark.needs("unbound")
@pytest.mark.parametrize("as_consul", [False, True])
async def test_unbound_with_qname_minimisation(tmp_path: Path, as_consul: bool) -> None:
    (port,) = own_ports(1)
    settings = DnsSettings(nxdomain_above_names=("coord",) if as_consul else ())
    services, host = catalog(), node("h3", "h2.node.coord", tagged={"lan_ipv4": "10.0.0.3"})
    services.add(host, ServiceDefinition("db1", "db", ("v1",), address="10.0.0.3"), "passing")
    services.add(host, ServiceDefinition("db2", "db", ("v1",), address="h2.node.coord"), "passing")
    services.add(host, ServiceDefinition("cache", "cache"), "passing")
    services.add(host, ServiceDefinition("alias", "alias", address="db.service.dc1.coord"), "passing")
    services.add(host, ServiceDefinition("dangling", "dangling", address="nothing.service.coord"), "passing")
    async with serving(services, settings) as (_, agent):
        strict = " qname-minimisation: yes\n qname-minimisation-strict: yes\n"
        async with running(*unbound_command(tmp_path, port, agent, strict)):
            if as_consul:
                assert (await ask(port, "web.service.coord", "A")).rcode() == dns.rcode.NXDOMAIN
                return
            await check_names(port)
            await check_scaling(services, port)
            for name in (
                "db.service",
                "v1.db.service",
                "_db._tcp.service",
                "cache.service",
                "alias.service",
                "h3.node",
            ):
                await ask(port, f"{name}.coord", "AAAA")  # a CNAME would be cached for all types
                reply = await ask(port, f"{name}.coord", "A")
                assert [record.address for record in reply.answer[-1]] == ["10.0.0.3"], name
            assert (await ask(agent, "dangling.service.coord", "A")).rcode() == dns.rcode.NOERROR
            assert (await ask(port, "dangling.service.coord", "A")).rcode() == dns.rcode.NXDOMAIN


@pytest.mark.needs("mounts", "ip", "systemd-resolved")
@pytest.mark.parametrize("outside", ["link", "recursor"])
def test_systemd_resolved(outside: str) -> None:
    command = [
        *OWN_MOUNTS,
        "--net",
        sys.executable,
        "-m",
        "tests.unit.agent.dns.resolved",
        next(filter(os.path.exists, RESOLVED)),
        outside,
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.needs("mounts", "ip", "gcc", "musl-gcc", "nginx")
def test_glibc_musl_and_nginx(tmp_path: Path) -> None:
    command = [*OWN_MOUNTS, "--net", sys.executable, "-m", "tests.unit.agent.dns.stub_resolvers", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout)
    for libc in ("glibc", "musl"):
        assert all(len(shares) == 6 and shares[0] >= 90 for shares in seen[f"{libc} shares"])
        assert seen[f"{libc} chains"] == ["127.0.0.2"] * 2
        assert seen[f"{libc} failed AAAA"] == ["127.0.0.2"]
        assert seen[f"{libc} reverse"] == ["example.com"]
        assert seen[f"{libc} ndots:1"] == ["192.0.2.9"] * 2
    # The client is 10.0.1.21/24, and has the longest prefix in common with 10.0.1.22.
    assert seen["glibc in the subnet, a_record_limit 0"] == {"10.0.1.22": 300}
    limited = seen["glibc in the subnet, a_record_limit 1"]
    assert len(limited) == 3
    assert min(limited.values()) >= 90
    assert seen["nginx"] == ["200"] * 3
    # Without servers, the search domain gives SERVFAIL, which ends musl's search.
    assert (seen["glibc ndots:2"], seen["musl ndots:2"]) == (["192.0.2.9"] * 2, ["try again", "192.0.2.9"])


@pytest.mark.needs("haproxy")
async def test_haproxy_follows_a_service(tmp_path: Path) -> None:
    """HAProxy starts without instances, balances over all, even on one host, and drops the deregistered ones."""
    (port,) = own_ports(1)
    services, listeners = HandmadeCatalog(), [await asyncio.start_server(reply_with_port, HOST, 0) for _ in range(10)]
    ports = [listener.sockets[0].getsockname()[1] for listener in listeners]

    def register(*instances: int) -> None:
        for number in instances:
            service = ServiceDefinition(f"web{number}", "web", port=number)
            services.add(node("h1", HOST, {"consul-network-segment": ""}), service, "passing")

    async def await_ports(expected: set[str]) -> None:
        async def is_balanced() -> bool:
            return {await backend_port(port) for _ in range(2 * len(ports))} == expected

        await eventually(is_balanced, timeout_s=2 * TIMEOUT_S)

    async with serving(services, DnsSettings()) as (agent, agent_port):
        file = tmp_path / "haproxy.cfg"
        file.write_text(
            "defaults\n mode http\n timeout connect 1s\n timeout client 5s\n timeout server 5s\n"
            f"frontend front\n bind {HOST}:{port}\n default_backend web\n{documented_config('haproxy', agent_port)}"
        )
        async with running("haproxy", "-db", "-f", str(file)):
            await await_ports({"503"})
            register(*ports)
            agent._resolver.clear_packet_cache()
            await await_ports(set(map(str, ports)))
            services.remove("web")
            register(ports[0])
            agent._resolver.clear_packet_cache()
            await await_ports({str(ports[0])})
            services.remove("web")
            agent._resolver.clear_packet_cache()
            await await_ports({"503"})
    for listener in listeners:
        listener.close()
