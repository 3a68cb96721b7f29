"""Query a DNS server that is bound to the wildcard address, at several addresses of the host.

    unshare --net python -m tests.unit.agent.dns.any_address

The clients' sockets are connected, so they receive only responses from the address that they queried.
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
from tests.support.dns_catalog import large

ADDRESSES = {"0.0.0.0": ["127.0.0.5", "10.99.0.1"], "::": ["127.0.0.5", "10.99.0.1", "::1", "fd99::1"]}


async def ask(address: str, port: int) -> int:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    loop = asyncio.get_running_loop()
    with socket.socket(family, socket.SOCK_DGRAM) as client:
        client.setblocking(False)
        client.connect((address, port))
        for _ in range(3):  # the later responses come from the packet cache
            client.send(dns.message.make_query("big.service.coord", "A").to_wire())
            async with asyncio.timeout(30):
                answer = dns.message.from_wire(await loop.sock_recv(client, 4096))
    return len(answer.answer[0])


def check_loopback_detection(wildcard: str, address: str) -> None:
    (udp, tcp), family = bind_pair(wildcard, 0, "test"), socket.AF_INET6 if ":" in address else socket.AF_INET
    with udp, tcp, socket.socket(family, socket.SOCK_DGRAM) as client:
        datagrams = Datagrams(udp)
        client.bind((address, 0))
        client.sendto(b"00question", (address, udp.getsockname()[1]))
        assert datagrams.receive() == [b"question"]
        assert datagrams.from_loopback(1) == [address.startswith("127.") or address == "::1"]
        assert datagrams.host(datagrams.sender(0)).removeprefix("::ffff:") == address


async def main() -> None:
    settings = DnsSettings()
    for wildcard, addresses in ADDRESSES.items():
        for address in addresses:
            check_loopback_detection(wildcard, address)
        async with asyncio.TaskGroup() as group:
            sockets = bind_pair(wildcard, 0, "test")
            async with DnsServer(Resolver(large(3), settings), sockets, group.create_task) as server:
                port = int(server.address.rpartition(":")[2])
                assert [await ask(address, port) for address in addresses] == [3] * len(addresses)


if __name__ == "__main__":
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for own in ("10.99.0.1/32", "fd99::1/128"):
        subprocess.run(["ip", "address", "add", own, "dev", "lo", "nodad"], check=True)
    asyncio.run(main())
