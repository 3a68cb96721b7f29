"""Other clusters with this cluster's name, whose servers have been in contact lately. No I/O.

Either cluster may have the only copy of the data, and no server can know which. So both report the
same facts, and an operator decides. A cluster's id contains the time of its bootstrap.
"""

import uuid
from typing import NamedTuple

from coordd.types import Index

HOW_TO_DECIDE = (
    "keep all data directories, because either cluster may have the only copy; compare the ids, ages and indexes that"
    " the servers of both log: a second bootstrap is younger and has a low index, and a recovered cluster is younger"
    " and continues the old index; once you have chosen a cluster, a server of the other can join it with an additional,"
    " new data_dir"
)
_FORGET_S = 60.0
_MAX_CLUSTERS = 8
_UUID_VERSION = "8"
"""The version of a UUID with a custom layout. Earlier releases generate version 4."""
_UNITS = (("days", 86_400), ("h", 3_600), ("min", 60))


def new_cluster_id(wall: float) -> str:
    """Return 32 hex digits, of which the last ten are the Unix time `wall` in seconds."""
    digits = uuid.uuid4().hex
    return f"{digits[:12]}{_UUID_VERSION}{digits[13:22]}{max(0, int(wall)):010x}"


def describe_age(cluster_id: str, wall: float) -> str:
    if len(cluster_id) != 32 or cluster_id[12] != _UUID_VERSION or cluster_id.strip("0123456789abcdef"):
        return "bootstrapped by an earlier version"
    seconds = max(0, int(wall) - int(cluster_id[22:], 16))
    unit, length = next((entry for entry in _UNITS if seconds >= 2 * entry[1]), ("s", 1))
    return f"{seconds // length} {unit} old"


class Sighting(NamedTuple):
    server: str
    """The name of the server that was last in contact, or its address if the name is unknown."""
    last_index: Index
    """The highest index that the cluster's servers have reported, or 0."""
    at: float


class ForeignClusters:
    def __init__(self) -> None:
        self._sightings: dict[str, Sighting] = {}

    def __len__(self) -> int:
        return len(self._sightings)

    def record(self, own_id: str, cluster_id: str, sighting: Sighting) -> None:
        """Record contact with a server, if it and this one belong to different clusters."""
        if not own_id or cluster_id in ("", own_id):
            return
        known = self._sightings.get(cluster_id)
        if known is not None and known.last_index > sighting.last_index:
            self._sightings[cluster_id] = sighting._replace(last_index=known.last_index)
        elif known is not None or len(self._sightings) < _MAX_CLUSTERS:
            self._sightings[cluster_id] = sighting

    def expire(self, now: float) -> None:
        self._sightings = {key: seen for key, seen in self._sightings.items() if now - seen.at < _FORGET_S}

    def reports(self, name: str, own_id: str, own_index: Index, wall: float) -> dict[str, str]:
        """Return a comparison with each other cluster, by its id."""
        return {
            cluster_id: (
                f"two clusters are named {name}: this one is {own_id} ({describe_age(own_id, wall)}, index {own_index}),"
                f" and server {seen.server} belongs to {cluster_id} ({describe_age(cluster_id, wall)}, index"
                f" {seen.last_index or 'unknown'}); {HOW_TO_DECIDE}"
            )
            for cluster_id, seen in self._sightings.items()
        }
