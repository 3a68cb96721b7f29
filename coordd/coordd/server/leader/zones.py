"""Measures how well voters are spread over zones. A server without a zone counts as a zone of its own."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol

from coordd.types import ServerId

_MIN_ZONES = 3
"""With fewer zones, the loss of one of them always costs the quorum."""


class Placed(Protocol):
    @property
    def id(self) -> ServerId: ...
    @property
    def zone(self) -> str | None: ...


class Spread(NamedTuple):
    """A greater value is a better spread."""

    zones: int
    evenness: int
    """The negated sum of the squared voters per zone. It is 0 with two zones, because an even split
    of the voters would let the loss of either zone cost the quorum."""


def spread(voters: Iterable[Placed]) -> Spread:
    counts = _counts(voters).values()
    return Spread(len(counts), -sum(count**2 for count in counts) if len(counts) >= _MIN_ZONES else 0)


def critical_zones(voters: Sequence[Placed]) -> set[str]:
    """Return the zones whose loss costs the quorum. One or two voters need every server, so they have none."""
    return {zone for zone, count in _counts(voters).items() if 2 * count >= len(voters) > 2}


def zone_warnings(voters: Sequence[Placed], members: Iterable[Placed]) -> list[str]:
    """Return a warning for each critical zone, if the members name enough zones to avoid that."""
    if len({member.zone for member in members if member.zone}) < _MIN_ZONES:
        return []
    counts = _counts(voters)
    return [
        f"zone {zone} has {counts[zone]} of {len(voters)} voters, so its loss would cost the quorum:"
        " run an odd number of voters, and keep a healthy standby in a zone with fewer"
        for zone in sorted(critical_zones(voters))
    ]


def _counts(voters: Iterable[Placed]) -> Counter[str]:
    return Counter(voter.zone or voter.id for voter in voters)
