"""Identify the cluster that a backup belongs to.

Several clusters may share a backup directory, even if they have the same name. A backup contains
its cluster's id. A backup from an earlier version contains only the name, but the log next to it
has the id.
"""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from coordd.backups.archive_file import Meta, meta_of, read_meta
from coordd.backups.log_file import cluster_in, log_of
from coordd.errors import CoorddError, InvalidError, NotFoundError
from coordd.messages.client import Servers, ServersRequest
from coordd_cli.call import UsageError
from coordd_cli.connect import Link


class Origin(NamedTuple):
    id: str
    """Empty if it is not known."""
    name: str

    def may_be(self, other: "Origin") -> bool:
        if self.id and other.id:
            return self.id == other.id
        return self.name == other.name or not (self.name and other.name)

    def __str__(self) -> str:
        return f"{self.name} ({self.id or 'id unknown'})"


def cluster_of(backup: Path) -> Origin | None:
    """Return the cluster that a backup belongs to, or None if the file can't be read."""
    try:
        with backup.open("rb") as file:
            meta = read_meta(file)
    except (InvalidError, OSError):
        return None
    return Origin(meta.cluster_id or cluster_in(log_of(backup)), meta.cluster)


def _cluster_of_copy(backup: Path) -> Origin | None:
    """Identify an unreadable backup in a fetched copy, where the directory is named after the cluster in its log."""
    cluster_id = cluster_in(log_of(backup))
    return Origin(cluster_id, "") if cluster_id and cluster_id == backup.parent.name else None


def group_in(backup: Path, group: str) -> Meta | None:
    """Return the metadata of a group's archive in a backup, or None if it is missing or
    unreadable."""
    try:
        with backup.open("rb") as file:
            return meta_of(file, group)
    except (InvalidError, NotFoundError, OSError):
        return None


def fetch_origin(link: Link) -> Origin:
    """Ask the servers which cluster they belong to. Raises: CoorddError."""
    servers = link.request(ServersRequest(), Servers)
    return Origin(servers.cluster_id, servers.cluster_name)


def of_one_cluster(backups: list[Path], named: str, link: Callable[[], Link] | None) -> list[Path]:
    """Return the backups of one cluster, plus unreadable backups, which may belong to any cluster.

    `named` is the cluster's name or id. If it is empty and the backups belong to several clusters,
    the cluster that `link` connects to is chosen, if there is a link. Raises: UsageError if the choice
    is ambiguous, NotFoundError if the named cluster has no backup.
    """
    owners = {backup: cluster_of(backup) or _cluster_of_copy(backup) for backup in backups}
    origins = {owner for owner in owners.values() if owner is not None and owner.name}
    for backup, owner in owners.items():  # an unknown id is that of the only cluster with this name
        same = [origin for origin in origins if origin.id and owner is not None and origin.may_be(owner)]
        owners[backup] = same[0] if len(same) == 1 else owner
    clusters = sorted({owner for owner in owners.values() if owner is not None})
    chosen = [cluster for cluster in clusters if not named or named in cluster]
    if len(chosen) > 1:
        newest = {owner: backup.name for backup, owner in owners.items()}
        choices = ", ".join(f"{cluster} up to {newest[cluster]}" for cluster in clusters)
        listed = f"these backups belong to several clusters: {choices}"
        if named or link is None:
            raise UsageError(f"{listed}; name one by its id, with --cluster")
        try:
            own = fetch_origin(link())
        except CoorddError as error:
            raise UsageError(f"{listed}; name one with --cluster ({error})") from error
        chosen = [cluster for cluster in chosen if cluster.may_be(own)]
        if not chosen:
            raise UsageError(f"{listed}, and none belongs to {own}; name one with --cluster")
    if clusters and not chosen:
        raise NotFoundError(f"there is no backup of cluster {named}, only of {', '.join(map(str, clusters))}")
    others = {cluster.id for cluster in clusters if cluster.id and cluster not in chosen}  # a copy's subdirectories
    return [
        backup for backup, owner in owners.items() if (owner in chosen if owner else backup.parent.name not in others)
    ]
