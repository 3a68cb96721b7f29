"""The files that `coordctl setup` writes on a host, and the facts that it reads from them.

This module is in `core/` because `coordctl validate` and saved logins also recognize these files.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple

USER = "coordd"
ETC = Path("/etc/coordd")
SECRET, MANAGEMENT_TOKEN, CLUSTER_ID = ETC / "cluster.secret", ETC / "management.token", ETC / "cluster-id"
BACKUP_TOKEN, BACKUP_ENV, BACKUPS = ETC / "backup.token", ETC / "backup.env", Path("/var/lib/coordd-backups")
PENDING_TOKEN = ETC / "backup.token.pending"
"""Becomes `backup.token` once the cluster knows it. Tokens are created only while it exists."""
RESTORED = ETC / "restored-from"
"""The options of this host's restore. A second line has the new cluster's id once its data is built."""
RESTORE_TICKET = ETC / "restore.ticket"
"""Exists until this server has added itself to the restored cluster."""
JOIN_TOKEN, SERVICES = ETC / "join.token", ETC / "services.d"
DNS_PORT = 8600
FROM_CONSUL = "--from-consul"
"""The options in `restored-from` on the first server of a migration, whose data is built like that of a restore."""
HEADER = "# Written by `coordctl setup`, which never changes this file again."


class Daemon(NamedTuple):
    name: str
    """The program and its unit."""
    config: Path
    data_dir: Path
    ports: tuple[int, ...]
    files: tuple[Path, ...]
    """The other files that a setup may write to /etc/coordd."""


SERVER = Daemon(
    name="coordd",
    config=ETC / "server.toml",
    data_dir=Path("/var/lib/coordd"),
    ports=(8310, 8311),
    files=(SECRET, MANAGEMENT_TOKEN, CLUSTER_ID, PENDING_TOKEN, BACKUP_TOKEN, BACKUP_ENV, RESTORED, RESTORE_TICKET),
)
AGENT = Daemon(
    name="coordd-agent",
    config=ETC / "agent.toml",
    data_dir=Path("/var/lib/coordd-agent"),
    ports=(8500, DNS_PORT),
    files=(JOIN_TOKEN,),
)


class File(NamedTuple):
    path: Path
    text: str
    mode: int = 0o644
    owner: str = "root"
    group: str = "root"

    @property
    def is_secret(self) -> bool:
        return self.mode == 0o600


class Markers(NamedTuple):
    """What a migration from Consul has left on a host."""

    progress: Literal["", "prepared", "switched", "abandoned"] = ""
    """From the host's record, or "" if it has none."""
    has_agent_file: bool = False
    blocks_agent: bool = False
    blocks_consul: bool = False


NO_MARKERS = Markers()


@dataclass(frozen=True)
class Facts:
    """What a host has for one daemon."""

    daemon: Daemon
    host_name: str
    root_token: Path
    root_settings: Path
    files: Mapping[Path, str]
    """The content of each of the daemon's and root's files that exists."""
    settings: Mapping[str, Any]
    """The daemon's file, which its reader has accepted. Empty if there is none."""
    secret: str
    """The cluster's secret that the settings lead to, or ""."""
    has_data: bool
    address: str = ""
    """The IP address that a server advertises by default."""
    server_id: str = ""
    """The name and incarnation in the data directory, or ""."""
    joined: str = ""
    """The id of the cluster to which the data directory belongs, or ""."""
    markers: Markers = NO_MARKERS

    @property
    def name(self) -> str:
        return str(self.settings.get("name") or self.host_name)

    @property
    def recorded_id(self) -> str:
        """Return the id of the cluster for which a setup has finished here, or ""."""
        return self.files.get(CLUSTER_ID, "").strip()

    @property
    def is_from_setup(self) -> bool:
        return HEADER in self.files.get(self.daemon.config, "")

    @property
    def began_migration(self) -> bool:
        return self.files.get(RESTORED, "").partition("\n")[0] == FROM_CONSUL

    @property
    def is_unfinished(self) -> bool:
        return self.daemon is SERVER and self.is_from_setup and CLUSTER_ID not in self.files

    @property
    def may_be_abandoned(self) -> bool:
        """Return whether the server's own files show that it has never joined a cluster."""
        return self.is_unfinished and not self.joined and bool(self.server_id or not self.has_data)
