"""Switch access control on for `coordctl dev --acl`, before the first request, and give the agent a
token."""

import secrets
import time
import uuid
from pathlib import Path

from coordd.access.builtin import AGENT
from coordd.access.sealing import first_token, hash_of
from coordd.client import Client, request_types
from coordd.errors import ConfigError, CoorddError, DeniedError
from coordd.messages.acl import AclConfigure, AclSetToken, Grants, NodeIdentity
from coordd.messages.command import Command
from coordd.processes.children import READY_S
from coordd.processes.file_access import exists
from coordd_cli.core.files import write_new

RETRY_S = 0.05


def agent_token_file(directory: Path) -> Path:
    return directory / "agent.token"


def dns_token_file(directory: Path) -> Path:
    """Return the agent's token file for DNS. It is empty: DNS shows what is public."""
    return directory / "dns.token"


def management_token_file(directory: Path) -> Path:
    """Return the file with the token for the printed sample commands."""
    return directory / "management.token"


def lacks_dns_token(directory: Path) -> bool:
    file = dns_token_file(directory)
    return exists(file) and not file.stat().st_size


def locked_out(directory: Path) -> ConfigError:
    """Return the error for a cluster that was started without --acl, and in which `acl bootstrap`
    was run."""
    return ConfigError(
        f"access control is on in {directory}, and its agent has no token: start it once with --acl and a management token"
        " (--token-file FILE, or COORD_TOKEN), which makes one"
    )


def begin(directory: Path, servers: list[str], node: str, datacenter: str, management: str, token: str) -> None:
    """Enable ACLs and create the agent's token, unless the directory already has one.
    Raises: CoorddError.

    `management` is the secret of the first management token; if it is empty, `acl bootstrap`
    creates that token. `token` is the caller's, for a cluster that already has ACLs enabled.
    """
    file = agent_token_file(directory)
    if exists(file):
        return
    secret = secrets.token_urlsafe(24)
    permissions = Grants((AGENT,), nodes=(NodeIdentity(node, datacenter),))
    commands: list[Command] = [
        AclSetToken(str(uuid.uuid4()), hash_of(secret), f"The agent of node {node}", grants=permissions, method=AGENT),
        first_token(str(uuid.uuid4()), management, "Initial Management Token") if management else AclConfigure("deny"),
    ]
    with Client(servers, token=token, timeout=READY_S, name="coordctl dev") as client:
        try:
            for command in commands:
                _write(client, command)
        except DeniedError as error:
            raise locked_out(directory) from error
    dns_token_file(directory).touch(0o600)
    if management and not exists(saved := management_token_file(directory)):
        write_new(saved, f"{management}\n".encode())
    write_new(file, f"{secret}\n".encode())


def _write(client: Client, command: Command) -> None:
    """Write a command, and try again until the cluster is ready. A new cluster reaches the feature
    level of these commands a moment after its start."""
    until = time.monotonic() + READY_S
    while True:
        try:
            client.ask(request_types.write(command))
            return
        except DeniedError:
            raise
        except CoorddError:
            if time.monotonic() > until:
                raise
            time.sleep(RETRY_S)
