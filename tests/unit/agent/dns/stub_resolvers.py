"""Resolve names with glibc, musl and nginx, and print what they get as JSON.

    unshare --net --mount python -m tests.unit.agent.dns.stub_resolvers DIRECTORY

The C libraries read /etc/resolv.conf and use port 53, so this needs its own network and mount namespaces.
"""

import asyncio
import json
import re
import subprocess
import sys
import tomllib
from collections import Counter
from pathlib import Path

import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

from coordd.messages.command import ServiceDefinition
from coordd_agent.dns.resolver import Resolver
from coordd_agent.dns.server import DnsServer, bind
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import HandmadeCatalog, node
from tests.support.waiting import eventually
from tests.unit.agent.dns.programs import DOCS, running
from tests.unit.agent.dns.sockets import HOST, Zone, answer, name_server, zone_response

FAILS_FOR_AAAA = "ipv4.example."
COMPILERS = {"glibc": "gcc", "musl": "musl-gcc"}
JOIN_SUBNET = """
link add one type veth peer name two
link set one up
link set two up
address add 10.0.1.21/24 dev one
"""
LOOKUP = r"""
#include <netdb.h>
#include <stdio.h>
#include <string.h>

/* Print the first address of each name, or the name of each address. */
int main(int count, char **names) {
    while (*++names) {
        struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *first;
        char text[256];
        int flags = strspn(*names, "0123456789.") == strlen(*names) ? NI_NAMEREQD : NI_NUMERICHOST;
        int error = getaddrinfo(*names, NULL, &hints, &first);
        if (!error) error = getnameinfo(first->ai_addr, first->ai_addrlen, text, sizeof text, NULL, 0, flags);
        puts(!error ? text : error == EAI_AGAIN ? "try again" : "no such host");
    }
}
"""
NGINX = """
daemon off; master_process off; pid nginx.pid; error_log nginx.log;
events {}
http {
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    resolver 127.0.0.1; resolver_timeout 10s;
    server { listen 127.0.0.1:80; location / { proxy_pass http://$arg_name:81; } }
    server { listen 127.0.0.2:81; return 200; }
}
"""


def catalog_and_zone() -> tuple[HandmadeCatalog, Zone]:
    catalog, zone, h1 = HandmadeCatalog(), Zone({"example.com.": ["192.0.2.9"]}), node("h1", "127.0.0.2")
    for name in ("one", "two"):
        for number in range(6):
            catalog.add(h1, ServiceDefinition(f"{name}{number}", name, address=f"10.0.0.{number}"), "passing")
    for number in (22, 35, 70):
        catalog.add(h1, ServiceDefinition(f"near{number}", "near", address=f"10.0.1.{number}"), "passing")
    catalog.add(h1, ServiceDefinition("alias", "alias", address="h1.node.consul"), "passing")
    catalog.add(h1, ServiceDefinition("ipv4", "ipv4", address=FAILS_FOR_AAAA), "passing")
    zone[FAILS_FOR_AAAA] = ["127.0.0.2"]
    for name, links in (("cloud", 5), ("long", 12)):
        hosts = [f"{name}-database-cluster-0123456789.region{number}.example." for number in range(links)]
        zone |= {host: [target] for host, target in zip(hosts, [*hosts[1:], "127.0.0.2"], strict=True)}
        catalog.add(h1, ServiceDefinition(name, name, address=hosts[0]), "passing")
    return catalog, zone


async def look_up(program: Path, *names: str) -> list[str]:
    process = await asyncio.create_subprocess_exec(program, *names, stdout=subprocess.PIPE)
    return (await process.communicate())[0].decode().splitlines()


async def nginx_status(name: str) -> str:
    try:
        reader, writer = await asyncio.open_connection(HOST, 80)
    except OSError:
        return ""
    writer.write(f"GET /?name={name}.service.consul HTTP/1.0\r\n\r\n".encode())
    status = (await reader.readline()).split()[1].decode()
    writer.close()
    return status


async def observe(directory: Path, catalog: HandmadeCatalog, resolver: Resolver) -> dict[str, object]:
    seen: dict[str, object] = {}
    for libc in COMPILERS:
        firsts = await look_up(directory / libc, *["one.service.consul", "two.service.consul"] * 600)
        seen[f"{libc} shares"] = [sorted(Counter(firsts[start::2]).values()) for start in (0, 1)]
        seen[f"{libc} chains"] = await look_up(directory / libc, "cloud.service.consul", "long.service.consul")
        seen[f"{libc} failed AAAA"] = await look_up(directory / libc, "ipv4.service.consul")
    async with running("nginx", "-p", str(directory), "-c", "nginx.conf", "-e", "nginx.log"):
        await eventually(lambda: nginx_status("one.none"))
        seen["nginx"] = [await nginx_status(name) for name in ("alias", "cloud", "long")]
    catalog.old = True
    resolver.clear_packet_cache()
    for libc in COMPILERS:
        seen[f"{libc} reverse"] = await look_up(directory / libc, "192.0.2.9")
        for ndots in (1, 2):
            options = f"search service.consul\noptions ndots:{ndots} timeout:2\n"
            (directory / "resolv.conf").write_text(f"nameserver {HOST}\n{options}")
            seen[f"{libc} ndots:{ndots}"] = await look_up(directory / libc, "example.com", "example.com.")
        (directory / "resolv.conf").write_text(f"nameserver {HOST}\n")
    return seen


async def observe_in_subnet(directory: Path) -> dict[str, object]:
    """Count the addresses that glibc puts first in the instances' subnet, without and with the manual's setting."""
    blocks = re.findall(r"(?s)```toml\n(.*?)```", (DOCS / "dns.md").read_text(encoding="utf-8"))
    (documented,) = (tomllib.loads(block)["dns"] for block in blocks if "a_record_limit" in block)
    seen: dict[str, object] = {}
    for settings in (DnsSettings(), DnsSettings(**documented)):
        resolver = Resolver(catalog_and_zone()[0], settings)
        async with asyncio.TaskGroup() as group, DnsServer(resolver, bind(f"{HOST}:53"), group.create_task):
            firsts = await look_up(directory / "glibc", *["near.service.coord"] * 300)
        seen[f"glibc in the subnet, a_record_limit {settings.a_record_limit}"] = Counter(firsts)
    return seen


async def main(directory: Path) -> None:
    catalog, zone = catalog_and_zone()

    def over_udp(query: dns.message.Message) -> list[bytes]:
        if (str(query.question[0].name), query.question[0].rdtype) == (FAILS_FOR_AAAA, dns.rdatatype.AAAA):
            return [answer(query, 0, dns.rcode.SERVFAIL)]
        if query.question[0].rdtype != dns.rdatatype.PTR:
            return [zone_response(zone, query, over_tcp=False)]
        reply = dns.message.make_response(query)
        reply.answer.append(dns.rrset.from_text(query.question[0].name, 60, "IN", "PTR", "example.com."))
        return [reply.to_wire()]

    async def over_tcp(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        query = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
        reply = zone_response(zone, dns.message.from_wire(query), over_tcp=True)
        writer.write(len(reply).to_bytes(2) + reply)
        writer.close()

    async with name_server(over_udp) as recursor, asyncio.TaskGroup() as group:
        tcp = await asyncio.start_server(over_tcp, HOST, int(recursor.address.partition(":")[2]))
        resolver = Resolver(catalog, DnsSettings(recursors=(recursor.address,), recursor_timeout_ms=60_000))
        async with tcp, DnsServer(resolver, bind(f"{HOST}:53"), group.create_task):
            seen = await observe(directory, catalog, resolver)
    json.dump(seen | await observe_in_subnet(directory), sys.stdout)


def set_up(directory: Path) -> None:
    for name, text in (("lookup.c", LOOKUP), ("nginx.conf", NGINX), ("resolv.conf", f"nameserver {HOST}\n")):
        (directory / name).write_text(text)
    commands = [[compiler, "-o", libc, "lookup.c"] for libc, compiler in COMPILERS.items()]
    for command in (
        *commands,
        ["ip", "link", "set", "lo", "up"],
        ["mount", "--bind", "resolv.conf", "/etc/resolv.conf"],
    ):
        subprocess.run(command, cwd=directory, check=True)
    subprocess.run(["ip", "-batch", "-"], input=JOIN_SUBNET, text=True, check=True)


if __name__ == "__main__":
    set_up(Path(sys.argv[1]))
    asyncio.run(main(Path(sys.argv[1])))
