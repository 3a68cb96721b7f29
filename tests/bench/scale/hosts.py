"""The names, tokens and registrations of simulated hosts."""

import hashlib
from collections.abc import Sequence

from coordd.messages import acl
from coordd.messages.command import AgentRun, CheckDefinition, CheckStatus, Register, ServiceDefinition

SHARED_SERVICE = "web"
"""The service with many instances and watchers."""


def name_of(host: int) -> str:
    """Return the host's node name, which is also the secret of its token."""
    return f"host-{host:05}"


def number_of(name: str) -> int:
    return int(name.removeprefix("host-"))


def address_of(host: int) -> str:
    return f"10.1.{host >> 8}.{host & 255}"


def id_of(host: int) -> str:
    return f"00000000-0000-4000-8000-{host:012}"


def is_doomed(host: int) -> bool:
    """Return whether the host belongs to the third of the fleet that a scenario loses."""
    return host % 3 == 1


def agent_token(host: int) -> acl.AclSetToken:
    """Return the token that an agent gets for a join token."""
    grants = acl.Grants(("builtin/agent",), nodes=(acl.NodeIdentity(name_of(host), "dc1"),))
    return acl.AclSetToken(f"token-{host}", hashlib.sha256(name_of(host).encode()).digest(), grants=grants)


def registration(
    host: int, services: Sequence[str], status: CheckStatus = "passing", output_bytes: int = 0
) -> Register:
    """Return the command with which an agent registers services that have one HTTP check each."""
    address = address_of(host)
    output = f"HTTP GET http://{address}:8080/health: 200 OK Output: ok".ljust(output_bytes, ".")
    return Register(
        name_of(host),
        address,
        id_of(host),
        {"consul-network-segment": ""},
        dict.fromkeys(("lan", "wan", "lan_ipv4", "wan_ipv4"), address),
        tuple(ServiceDefinition(name, name, ("v1", "prod"), port=8080) for name in services),
        tuple(
            CheckDefinition(f"service:{name}", f"Service '{name}' check", status, name, output, "", "http", "10s", "5s")
            for name in services
        ),
        run=AgentRun(id_of(host)),
    )
