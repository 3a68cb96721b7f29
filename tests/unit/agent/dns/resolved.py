"""Check systemd-resolved with the configuration in docs/dns.md.

    unshare --net --mount python -m tests.unit.agent.dns.resolved PROGRAM link|recursor

The name server for outside names belongs to the network link, or is the agent's recursor.

systemd-resolved listens on 127.0.0.53:53, runs as its own user and reads the host's files, so it gets its own network
and mount namespaces. It sends no queries while only the loopback interface is up.
"""

import asyncio
import re
import socket
import subprocess
import sys
from pathlib import Path

import dns.asyncquery
import dns.message

from coordd.messages.command import ServiceDefinition
from coordd_agent.dns.resolver import Resolver
from coordd_agent.dns.server import DnsServer, bind
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import node
from tests.support.waiting import TIMEOUT_S
from tests.unit.agent.dns.programs import DOCS, ask, catalog, check_names, check_scaling, running

STUB, OUTSIDE = "127.0.0.53", "192.0.2.1"
SETUP = """
ip link set lo up
ip link add one type veth peer name two
ip link set one up
ip link set two up
ip address add 192.0.2.1/24 dev one
mount -t tmpfs none /run
mkdir -p /run/systemd/resolved.conf.d
cp /etc/passwd /etc/group /run
getent passwd systemd-resolve || echo "systemd-resolve:x:991:991::/:/bin/false" >> /run/passwd
getent group systemd-resolve || echo "systemd-resolve:x:991:" >> /run/group
echo "nameserver 127.0.0.53" > /run/resolv.conf
mount --bind /run/passwd /etc/passwd
mount --bind /run/group /etc/group
mount --bind /run/resolv.conf /etc/resolv.conf
"""


async def getent(*arguments: str) -> list[str]:
    process = await asyncio.create_subprocess_exec("getent", *arguments, stdout=subprocess.PIPE)
    return (await process.communicate())[0].decode().split()


async def count_instances() -> tuple[int, int]:
    """Return how many addresses of `eight` a program gets, and how many SRV records of `sixty`."""
    query = dns.message.make_query("_sixty._tcp.service.coord", "SRV")
    reply, _ = await dns.asyncquery.udp_with_fallback(query, STUB, TIMEOUT_S)
    return (await getent("ahostsv4", "eight.service.coord")).count("STREAM"), len(reply.answer[0])


async def main(program: str, has_recursor: bool) -> None:
    services, site = catalog(), catalog()
    for name, count in (("eight", 8), ("sixty", 60)):
        for number in range(count):
            services.add(node(f"{name}{number}", f"10.0.{count}.{number}"), ServiceDefinition(name, name), "passing")
    site.add_node(node("printer", "10.9.9.9"))
    outside = Resolver(site, DnsSettings(domain="example.com"))
    resolver = Resolver(services, DnsSettings(recursors=(OUTSIDE,) if has_recursor else ()))
    services.on_expiry = resolver.clear_packet_cache
    async with (
        asyncio.TaskGroup() as group,
        DnsServer(outside, bind(f"{OUTSIDE}:53"), group.create_task),
        DnsServer(resolver, bind("127.0.0.1:8600"), group.create_task),
        running(program),
    ):
        await check_names(53, STUB)
        assert await count_instances() == (8, 60)
        assert (await ask(53, "h1.node.example.com", "A", STUB)).answer
        assert not await getent("hosts", "none.node.example.com")  # waits for the agent's response too
        assert await count_instances() == (8, 60)
        assert await getent("hosts", "10.9.9.9") == ["10.9.9.9", "printer.node.dc1.example.com"]
        await check_scaling(services, 53, STUB)
        assert await getent("hosts", "h1.node.coord") == ["10.0.0.1", "h1.node.coord"]


def set_up(has_recursor: bool) -> None:
    subprocess.run(["sh", "-e", "-c", SETUP], check=True, stdout=subprocess.DEVNULL)
    (config,) = re.findall(r"(?ms)^\[Resolve\]$.*?(?=^EOF$)", (DOCS / "dns.md").read_text(encoding="utf-8"))
    Path("/run/systemd/resolved.conf.d/coord.conf").write_text(config, encoding="utf-8")
    if not has_recursor:  # systemd-networkd publishes a link's name servers in this file
        link = Path(f"/run/systemd/netif/links/{socket.if_nametoindex('one')}")
        link.parent.mkdir(parents=True)
        link.write_text(f"ADMIN_STATE=configured\nOPER_STATE=routable\nDNS={OUTSIDE}\nLLMNR=no\n", encoding="utf-8")


if __name__ == "__main__":
    set_up(sys.argv[2] == "recursor")
    asyncio.run(main(sys.argv[1], sys.argv[2] == "recursor"))
