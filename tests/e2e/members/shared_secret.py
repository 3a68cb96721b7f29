"""Configures servers to bootstrap from a shared secret, and reads the outcome from their logs."""

from pathlib import Path

from coordd.transport.security import ClusterSecret
from tests.support.cluster import ServerCluster
from tests.support.ports import own_ports

TOKEN = "the-management-token"


def initial_acl(directory: Path) -> dict[str, Path]:
    """Write `TOKEN` to a file, and return the table `[initial_acl]`."""
    (path := directory / "management.token").write_text(TOKEN)
    return {"management_token_file": path}


def share_secret(cluster: ServerCluster, expect: int = 3, **settings: object) -> tuple[list[str], ClusterSecret]:
    """Give all servers the same settings apart from their addresses, and return the `join` list and the secret.

    The servers bootstrap by themselves, unless `settings` has another `auto_bootstrap`. None omits a setting.
    """
    ports = own_ports(len(cluster.servers))
    names = [f"{server.name}=127.0.0.1:{port}" for server, port in zip(cluster.servers, ports, strict=True)]
    secret, text = cluster.directory / "secret", ClusterSecret.generate()
    secret.write_text(text)
    for server, port in zip(cluster.servers, ports, strict=True):
        own = {"secret_file": secret, "expect": expect, "join": names, "meeting_address": f"127.0.0.1:{port}"}
        values = own | {"auto_bootstrap": True, "bootstrap_wait_ms": 0} | cluster.settings | settings
        server.configure("test", {key: value for key, value in values.items() if value is not None})
    return names, ClusterSecret(text)


def bootstrapped_ids(cluster: ServerCluster) -> set[str]:
    """Return the ids of all clusters that the servers have bootstrapped."""
    lines = [line for server in cluster.servers for line in server.log.splitlines() if "event=bootstrapped" in line]
    return {word for line in lines for word in line.split() if word.startswith("cluster=")}


def all_know_a_leader(cluster: ServerCluster) -> bool:
    return all("event=leader" in server.log or "leader=s" in server.log for server in cluster.servers)
