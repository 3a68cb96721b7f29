"""Helpers that run third-party resolvers with the configuration in docs/dns.md."""

import asyncio
import contextlib
import re
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import dns.asyncquery
import dns.exception
import dns.message
import dns.rcode

from coordd.messages.command import ServiceDefinition
from tests.support.dns_catalog import HandmadeCatalog, node, server
from tests.support.waiting import TIMEOUT_S, eventually
from tests.unit.agent.dns.client import strings
from tests.unit.agent.dns.sockets import HOST

DOCS = Path(__file__).parents[4] / "docs"


def documented_config(program: str, port: int, page: str = "dns.md", containing: str = "") -> str:
    """Return a program's first configuration in the manual that contains a text, with the agent's port replaced."""
    blocks = re.findall(rf"```{program}\n(.*?)```", (DOCS / page).read_text(encoding="utf-8"), re.DOTALL)
    config = next(block for block in blocks if containing in block).replace("ADDRESS", f"{HOST}:8600")
    assert "8600" in config
    return config.replace("8600", str(port))


def dnsmasq_command(port: int, agent: int) -> list[str]:
    options = [f"--{line}" for line in documented_config("dnsmasq", agent).splitlines() if not line.startswith("#")]
    own = ["--keep-in-foreground", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--pid-file", "--user=root"]
    return ["dnsmasq", *own, f"--port={port}", f"--listen-address={HOST}", "--bind-interfaces", *options]


def unbound_command(directory: Path, port: int, agent: int, options: str = "") -> list[str]:
    """Write the configuration, with further `options` for the clause `server`, and return the command."""
    (file := directory / "unbound.conf").write_text(
        f"{documented_config('unbound', agent)}"
        f"server:\n interface: {HOST}\n port: {port}\n do-daemonize: no\n use-syslog: no\n verbosity: 0\n"
        f' chroot: ""\n username: ""\n directory: "{directory}"\n pidfile: ""\n num-threads: 1\n{options}'
        "remote-control:\n control-enable: no\n"
    )
    return ["unbound", "-d", "-c", str(file)]


def coredns_command(directory: Path, port: int, agent: int, page: str = "dns.md") -> list[str]:
    """Write the configuration, and return the command."""
    config = documented_config("coredns", agent, page).replace(":53 ", " ").replace("{", f"{{\nbind {HOST}")
    (file := directory / "Corefile").write_text(config)
    return ["coredns", "-conf", str(file), "-dns.port", str(port)]


def catalog() -> HandmadeCatalog:
    result = HandmadeCatalog()
    result.server_list = (server("s1", "127.0.0.1"),)
    for number in (1, 2):
        host = node(f"h{number}", f"10.0.0.{number}")
        result.add(host, ServiceDefinition(f"web{number}", "web", ("v1.2",), port=8000 + number), "passing")
    return result


@contextlib.asynccontextmanager
async def running(program: str, *arguments: str) -> AsyncIterator[None]:
    path = shutil.which(program) or f"/usr/sbin/{program}"
    process = await asyncio.create_subprocess_exec(path, *arguments)
    try:
        yield
    finally:
        process.terminate()
        await process.wait()


async def reply_with_port(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serve a proxy's HTTP request. The body is the port of this backend."""
    await reader.readuntil(b"\r\n\r\n")
    own = str(writer.get_extra_info("sockname")[1])
    writer.write(f"HTTP/1.0 200 OK\r\nContent-Length: {len(own)}\r\n\r\n{own}".encode())
    writer.close()


async def backend_port(proxy: int) -> str:
    """Send a request to a proxy. Return the port of its backend, the status of an error, or "" if it is down."""
    try:
        reader, writer = await asyncio.open_connection(HOST, proxy)
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        text = (await reader.read()).decode()
        writer.close()
    except OSError:
        return ""
    return text.rpartition("\r\n")[2] if " 200 " in text else text.partition(" ")[2][:3]


async def ask(port: int, name: str, qtype: str, host: str = HOST) -> dns.message.Message:
    """Repeat a query until the response is not SERVFAIL, since the program may still be starting."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with contextlib.suppress(dns.exception.Timeout, OSError):
                query = dns.message.make_query(name, qtype, use_edns=0)
                reply = await dns.asyncquery.udp(query, host, port=port, timeout=1)
                if reply.rcode() != dns.rcode.SERVFAIL:
                    return reply
            await asyncio.sleep(0.05)


async def check_scaling(services: HandmadeCatalog, port: int, host: str = HOST) -> None:
    """Follow a service through no healthy instance, one, many, and none again."""
    addresses = [f"10.0.1.{number}" for number in range(1, 21)]

    async def is_current() -> bool:
        reply = await ask(port, "scaled.service.coord", "A", host)
        answered = {record.address for records in reply.answer for record in records}
        # A resolver that forwards without EDNS gets three addresses.
        return answered <= set(healthy) and len(answered) >= min(3, len(healthy))

    for healthy in ([], addresses[:1], addresses, []):
        for number, address in enumerate(addresses):
            status = "passing" if address in healthy else "critical"
            services.add(node(f"n{number}", address), ServiceDefinition("scaled", "scaled"), status)
        services.on_expiry()
        await eventually(is_current)
        services.remove("scaled")


async def check_names(port: int, host: str = HOST) -> None:
    """Resolve names of every depth, and the targets of SRV records."""

    async def ask_here(name: str, qtype: str) -> dns.message.Message:
        return await ask(port, name, qtype, host)

    addresses = strings((await ask_here("web.service.coord", "A")).answer)
    assert [line.split()[-1] for line in addresses] == ["10.0.0.1", "10.0.0.2"]
    assert (await ask_here("v1.2.web.service.dc1.coord", "A")).answer
    assert (await ask_here("nobody.service.coord", "A")).rcode() == dns.rcode.NXDOMAIN
    srv = await ask_here("_web._tcp.service.coord", "SRV")
    targets = {record.target.to_text(): record.port for record in srv.answer[0]}
    assert targets == {"h1.node.dc1.coord.": 8001, "h2.node.dc1.coord.": 8002}
    for target in targets:
        assert (await ask_here(target, "A")).answer
    assert (await ask_here("0a000001.addr.dc1.coord", "A")).answer
