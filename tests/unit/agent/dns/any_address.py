"""`unshare --net python -m tests.unit.agent.dns.any_address`: asks a server on all addresses at each of several.

Who asks from a loopback address is told from others.

The asking sockets are connected, as most clients' are: an answer from another address never reaches them.
"""

import asyncio
import socket
import subprocess

import dns.asyncquery
import dns.message

from coordd_agent.dns.datagrams import Datagrams
from coordd_agent.dns.resolver import Resolver
from coordd_agent.dns.server import DnsServer, bind_pair
from coordd_agent.settings import DnsSettings
from tests.unit.agent.dns.catalog import large

ADDRESSES = {"0.0.0.0": ["127.0.0.5", "10.99.0.1"], "::": ["127.0.0.5", "10.99.0.1", "::1", "fd99::1"]}


async def ask(asked: str, port: int) -> int:
    family = socket.AF_INET6 if ":" in asked else socket.AF_INET
    loop = asyncio.get_running_loop()
    with socket.socket(family, socket.SOCK_DGRAM) as asker:
        asker.setblocking(False)
        asker.connect((asked, port))
        for _ in range(3):  # built, and then ready-made
            asker.send(dns.message.make_query("big.service.coord", "A").to_wire())
            async with asyncio.timeout(30):
                answer = dns.message.from_wire(await loop.sock_recv(asker, 4096))
    return len(answer.answer[0])


def check_who_is_near(everywhere: str, asked: str) -> None:
    (udp, tcp), family = bind_pair(everywhere, 0, "test"), socket.AF_INET6 if ":" in asked else socket.AF_INET
    with udp, tcp, socket.socket(family, socket.SOCK_DGRAM) as asker:
        datagrams = Datagrams(udp)
        asker.bind((asked, 0))
        asker.sendto(b"00question", (asked, udp.getsockname()[1]))
        assert datagrams.receive() == [b"question"]
        assert datagrams.from_loopback(1) == [asked.startswith("127.") or asked == "::1"]
        assert datagrams.host(datagrams.sender(0)).removeprefix("::ffff:") == asked


async def main() -> None:
    settings = DnsSettings()
    for everywhere, asked in ADDRESSES.items():
        for one in asked:
            check_who_is_near(everywhere, one)
        async with asyncio.TaskGroup() as group:
            sockets = bind_pair(everywhere, 0, "test")
            async with DnsServer(Resolver(large(3), settings), sockets, group.create_task) as server:
                port = int(server.address.rpartition(":")[2])
                assert [await ask(one, port) for one in asked] == [3] * len(asked)


if __name__ == "__main__":
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for own in ("10.99.0.1/32", "fd99::1/128"):
        subprocess.run(["ip", "address", "add", own, "dev", "lo", "nodad"], check=True)
    asyncio.run(main())
