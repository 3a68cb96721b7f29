"""nginx reaches all instances of a service through SRV records, with the configuration in docs/dns.md."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from coordd.messages.command import ServiceDefinition
from coordd_agent.settings import DnsSettings
from tests.support.dns_catalog import HandmadeCatalog, node
from tests.support.packages import conda_programs
from tests.support.ports import own_ports
from tests.support.waiting import eventually
from tests.unit.agent.dns.programs import backend_port, documented_config, reply_with_port, running
from tests.unit.agent.dns.sockets import HOST, serving

pytestmark = [pytest.mark.processes, pytest.mark.extended, pytest.mark.needs("micromamba")]

CONFIG = """
daemon off; master_process off; user root; pid nginx.pid; error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    {documented}
}}
"""


@pytest.fixture(scope="module")
def nginx() -> Path:
    """Return an nginx that has `resolve`, which Debian 12's lacks."""
    return conda_programs("nginx", "nginx>=1.27.3").parent / "sbin" / "nginx"


@pytest.mark.parametrize("instances", [8, 60])
async def test_nginx_balances_over_all_instances(nginx: Path, tmp_path: Path, instances: int) -> None:
    (port,) = own_ports(1)
    services, ports = HandmadeCatalog(), []

    async def is_balanced() -> bool:
        """Return whether one round of requests reaches each instance once. Changing subsets would repeat some."""
        return sorted([await backend_port(port) for _ in ports]) == sorted(ports)

    async with AsyncExitStack() as stack:
        for number in range(instances):
            listener = await stack.enter_async_context(await asyncio.start_server(reply_with_port, HOST, 0))
            service = ServiceDefinition("web", "web", port=listener.sockets[0].getsockname()[1])
            services.add(node(f"h{number}", HOST, {"consul-network-segment": ""}), service, "passing")
            ports.append(str(service.port))
        _, agent = await stack.enter_async_context(serving(services, DnsSettings()))
        documented = documented_config("nginx", agent).replace("listen 80;", f"listen {HOST}:{port};")
        (tmp_path / "nginx.conf").write_text(CONFIG.format(documented=documented))
        async with running(str(nginx), "-p", str(tmp_path), "-c", "nginx.conf", "-e", "stderr"):
            await eventually(is_balanced)
