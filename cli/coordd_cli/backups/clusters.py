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
from coordd_cli.core.call import UsageError
from coordd_cli.core.connect import Link


class Origin(NamedTuple):
    id: str
    """Empty if it is not known."""
    name: str

    def may_be(self, other: Origin) -> bool:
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
    except InvalidError, OSError:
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
    except InvalidError, NotFoundError, OSError:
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
    owners = _owners(backups)
    clusters = sorted({owner for owner in owners.values() if owner is not None})
    chosen = [cluster for cluster in clusters if not named or named in cluster]
    if len(chosen) > 1:
        ambiguity = _ambiguity(clusters, owners)
        if named or link is None:
            raise UsageError(f"{ambiguity}; name one by its id, with --cluster")
        chosen = _connected_among(chosen, link, ambiguity)
    if clusters and not chosen:
        raise NotFoundError(f"there is no backup of cluster {named}, only of {', '.join(map(str, clusters))}")
    return _backups_of(chosen, owners)


def _owners(backups: list[Path]) -> dict[Path, Origin | None]:
    """Return the cluster of each backup, or None if it is unknown. A backup that lacks the id gets that of the only
    cluster with its name."""
    owners = {backup: cluster_of(backup) or _cluster_of_copy(backup) for backup in backups}
    identified = {owner for owner in owners.values() if owner is not None and owner.id and owner.name}
    for backup, owner in owners.items():
        candidates = [origin for origin in identified if owner is not None and origin.may_be(owner)]
        if len(candidates) == 1:
            owners[backup] = candidates[0]
    return owners


def _ambiguity(clusters: list[Origin], owners: dict[Path, Origin | None]) -> str:
    newest = {owner: backup.name for backup, owner in owners.items()}
    choices = ", ".join(f"{cluster} up to {newest[cluster]}" for cluster in clusters)
    return f"these backups belong to several clusters: {choices}"


def _connected_among(clusters: list[Origin], link: Callable[[], Link], ambiguity: str) -> list[Origin]:
    """Return the clusters that may be the one that `link` connects to. Raises: UsageError if there is none."""
    try:
        own = fetch_origin(link())
    except CoorddError as error:
        raise UsageError(f"{ambiguity}; name one with --cluster ({error})") from error
    if matching := [cluster for cluster in clusters if cluster.may_be(own)]:
        return matching
    raise UsageError(f"{ambiguity}, and none belongs to {own}; name one with --cluster")


def _backups_of(chosen: list[Origin], owners: dict[Path, Origin | None]) -> list[Path]:
    """Return the backups of these clusters, and those without an owner, unless a fetched copy has them in the
    directory of another cluster."""
    other_ids = {owner.id for owner in owners.values() if owner is not None and owner.id and owner not in chosen}
    return [
        backup
        for backup, owner in owners.items()
        if (owner in chosen if owner else backup.parent.name not in other_ids)
    ]
