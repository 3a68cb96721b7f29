"""Distances between hosts, by region and zone or by network coordinate."""

import math
from collections.abc import Callable, Mapping
from typing import NamedTuple

from coordd.messages.command import FieldValue
from coordd.messages.coordinate import Coordinate, round_trip
from coordd.services.service import EXTENSION_FIELDS
from coordd_agent.settings import AgentSettings


class Location(NamedTuple):
    node: str = ""
    zone: str = ""
    region: str = ""


UNKNOWN = Location()


def local_location(node: str, settings: AgentSettings, zone_key: str) -> Location:
    """Return this host's location. If no zone is configured, it comes from the metadata key
    `zone_key`."""
    return Location(node, settings.zone or settings.meta.get(zone_key, ""), settings.region)


def distance(here: Location, later: Mapping[str, FieldValue], node_zone: str = "") -> int:
    """Return 0 for a service in this host's zone, 1 for one in its region, and 2 otherwise. `later`
    holds the service's extension fields, whose zone defaults to `node_zone`. Zones with the same
    name in different regions are distinct."""
    region, zone = later.get("region", ""), later.get("zone", node_zone)
    if here.zone and zone == here.zone and (not region or not here.region or region == here.region):
        return 0
    return 1 if here.region and region == here.region else 2


def rtt_from(node: str, coordinates: Mapping[str, Coordinate], *, itself_first: bool = True) -> Callable[[str], float]:
    """Return a function that estimates the round-trip time in seconds from `node` to another node,
    or infinity if a coordinate is unknown. `coordinates` is keyed by lowercase node name. With
    `itself_first`, `node` sorts before all others, even without a coordinate."""
    here = coordinates.get(node.lower())

    def seconds(other: str) -> float:
        if itself_first and other.lower() == node.lower():
            return -1.0
        coordinate = coordinates.get(other.lower())
        return math.inf if here is None or coordinate is None else round_trip(here, coordinate)

    return seconds


def inherited(settings: AgentSettings) -> dict[str, FieldValue]:
    """Return this host's region and zone, for services that set neither. A service that sets one
    inherits nothing, because another region has none of this host's zones."""
    values = {field.name: getattr(settings, field.name) for field in EXTENSION_FIELDS if field.from_agent}
    return {name: value for name, value in values.items() if value}
