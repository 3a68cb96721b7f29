"""Stop the agent's DNS server behind all resolvers of docs/dns.md at once, and measure their recovery.

    unshare --net --mount python -m tests.unit.agent.dns.outage SYSTEMD_RESOLVED DIRECTORY

The seconds go to DIRECTORY/seconds.json, because CoreDNS logs to standard output.

The outage takes real time, because unbound's backoff needs over two minutes to reach the point at which, by default,
it blocks a server for a quarter of an hour.
"""

import asyncio
import contextlib
import json
import sys
import time
from pathlib import Path

import dns.asyncquery
import dns.exception

from coordd_agent.dns.resolver import Resolver
from coordd_agent.dns.server import DnsServer, bind
from coordd_agent.settings import DnsSettings
from tests.unit.agent.dns.programs import (
    catalog,
    check_names,
    coredns_command,
    dnsmasq_command,
    running,
    unbound_command,
)
from tests.unit.agent.dns.resolved import set_up
from tests.unit.agent.dns.sockets import HOST, question

OUTAGE_S = 180
RECOVERY_TIMEOUT_S = 120
QUERY_INTERVAL_S = 0.5
AGENT_PORT = 8600
ADDRESSES = {
    "systemd-resolved": ("127.0.0.53", 53),
    "dnsmasq": (HOST, 5301),
    "unbound": (HOST, 5302),
    "coredns": (HOST, 5303),
}


async def seconds_until_resolved(program: str, timeout_s: float) -> float | None:
    """Query a resolver steadily until it returns an address. Return None if it does not do so in time."""
    (host, port), began = ADDRESSES[program], time.monotonic()
    while time.monotonic() < began + timeout_s:
        with contextlib.suppress(dns.exception.Timeout):
            query = question("web.service.coord")
            if (await dns.asyncquery.udp(query, host, port=port, timeout=QUERY_INTERVAL_S)).answer:
                return round(time.monotonic() - began, 1)
        await asyncio.sleep(QUERY_INTERVAL_S)
    return None


async def query_all(timeout_s: float) -> dict[str, float | None]:
    seconds = await asyncio.gather(*(seconds_until_resolved(program, timeout_s) for program in ADDRESSES))
    return dict(zip(ADDRESSES, seconds, strict=True))


async def main(resolved: str, directory: Path) -> dict[str, dict[str, float | None]]:
    async with (
        asyncio.TaskGroup() as group,
        running(resolved),
        running(*dnsmasq_command(ADDRESSES["dnsmasq"][1], AGENT_PORT)),
        running(*unbound_command(directory, ADDRESSES["unbound"][1], AGENT_PORT)),
        running(*coredns_command(directory, ADDRESSES["coredns"][1], AGENT_PORT)),
    ):

        def agent() -> DnsServer:
            return DnsServer(Resolver(catalog(), DnsSettings()), bind(f"{HOST}:{AGENT_PORT}"), group.create_task)

        async with agent():
            for host, port in ADDRESSES.values():
                await check_names(port, host)
        await asyncio.sleep(2)  # unbound keeps a record with TTL 0 for the rest of the second
        during = await query_all(OUTAGE_S)
        async with agent():
            return {"during": during, "after": await query_all(RECOVERY_TIMEOUT_S)}


if __name__ == "__main__":
    set_up(has_recursor=True)
    seen = asyncio.run(main(sys.argv[1], Path(sys.argv[2])))
    Path(sys.argv[2], "seconds.json").write_text(json.dumps(seen), encoding="utf-8")
