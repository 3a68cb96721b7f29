"""CoreDNS works as docs/dns.md and docs/kubernetes.md describe."""

from pathlib import Path

import pytest

from coordd_agent.settings import DnsSettings
from tests.support.ports import own_ports
from tests.unit.agent.dns.programs import catalog, check_names, check_scaling, coredns_command, running
from tests.unit.agent.dns.sockets import serving

pytestmark = [pytest.mark.processes, pytest.mark.extended, pytest.mark.needs("coredns")]


@pytest.mark.parametrize("page", ["dns.md", "kubernetes.md"])
async def test_coredns(tmp_path: Path, page: str) -> None:
    (port,) = own_ports(1)
    services = catalog()
    async with serving(services, DnsSettings()) as (_, agent), running(*coredns_command(tmp_path, port, agent, page)):
        await check_names(port)
        await check_scaling(services, port)
