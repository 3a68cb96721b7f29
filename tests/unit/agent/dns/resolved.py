"""Check systemd-resolved with the configuration in docs/dns.md.

    unshare --net --mount python -m tests.unit.agent.dns.resolved PROGRAM

It listens on 127.0.0.53:53, runs as its own user and reads the host's files, so it gets its own network and mount
namespaces. It sends no queries while only the loopback interface is up.
"""

import asyncio
import re
import subprocess
import sys
from pathlib import Path

from coordd_agent.dns.resolver import Resolver
from coordd_agent.dns.server import DnsServer, bind
from coordd_agent.settings import DnsSettings
from tests.unit.agent.dns.programs import DOCS, ask, catalog, check_names, check_scaling, running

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


async def main(program: str) -> None:
    services, outside = catalog(), Resolver(catalog(), DnsSettings(domain="example.com"))
    resolver = Resolver(services, DnsSettings(recursors=("127.0.0.2:53",)))
    services.on_expiry = resolver.clear_packet_cache
    async with (
        asyncio.TaskGroup() as group,
        DnsServer(outside, bind("127.0.0.2:53"), group.create_task),
        DnsServer(resolver, bind("127.0.0.1:8600"), group.create_task),
        running(program),
    ):
        assert (await ask(53, "h1.node.example.com", "A", "127.0.0.53")).answer
        await check_names(53, "127.0.0.53")
        await check_scaling(services, 53, "127.0.0.53")
        getent = await asyncio.create_subprocess_exec("getent", "hosts", "h1.node.coord", stdout=subprocess.PIPE)
        output, _ = await getent.communicate()
        assert output.split() == [b"10.0.0.1", b"h1.node.coord"]


def set_up() -> None:
    subprocess.run(["sh", "-e", "-c", SETUP], check=True, stdout=subprocess.DEVNULL)
    (config,) = re.findall(r"(?ms)^\[Resolve\]$.*?(?=^EOF$)", (DOCS / "dns.md").read_text(encoding="utf-8"))
    Path("/run/systemd/resolved.conf.d/coord.conf").write_text(config, encoding="utf-8")


if __name__ == "__main__":
    set_up()
    asyncio.run(main(sys.argv[1]))
