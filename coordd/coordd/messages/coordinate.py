"""Network coordinates (Vivaldi, Dabek et al. 2004): positions whose distances estimate round-trip
times between nodes.

Each node has eight dimensions and a height, which models its access link to the network core. When
node A measures a round trip to B, A moves so that their distance approaches the measured time. The
round trip between any two nodes can then be estimated, even if they have never exchanged a message.
"""

import math
from collections.abc import Callable
from typing import TypeAlias

import msgspec

from coordd.messages.shapes import CommandOfLevel2, Wire

DIMENSIONS = 8
MAX_ERROR = 1.5
MIN_HEIGHT = 10e-6
MAX_ROUND_TRIP = 10.0
"""Seconds. A longer round trip says nothing about the distance."""
_ERROR_WEIGHT = _POSITION_WEIGHT = 0.25
_SMALLEST = 1e-6
_FARTHEST = 1e6

Vector: TypeAlias = tuple[float, ...]


class Coordinate(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A position, in seconds. It is part of commands and replies, so it never gets another field."""

    vector: Vector = (0.0,) * DIMENSIONS
    error: float = MAX_ERROR
    """The relative error of estimates based on this position."""
    adjustment: float = 0.0
    height: float = MIN_HEIGHT


ORIGIN = Coordinate()


class UpdateCoordinates(CommandOfLevel2, frozen=True, tag="co"):
    """Store the positions of these nodes. Unknown nodes are ignored."""

    coordinates: tuple[tuple[str, Coordinate], ...]


class ListCoordinates(Wire, frozen=True, tag="qd"):
    """Return the positions of nodes by name, or of one node. Result: Coordinates."""

    node: str = ""
    prepared: str = ""
    """Instead of `node`: return the positions that this prepared query sorts by, with the permissions of
    its token. Its `near` node has the name that `FindPreparedQuery` shows to the caller, which may be
    `HIDDEN_NEAR`."""


class Coordinates(Wire, frozen=True, tag="ro"):
    nodes: tuple[tuple[str, Coordinate], ...]


def coordinate_problem(one: Coordinate) -> str | None:
    if len(one.vector) != DIMENSIONS:
        return "incompatible coordinate"
    if not all(math.isfinite(value) and abs(value) < _FARTHEST for value in _numbers(one)):
        return "invalid coordinate"
    return None


def _numbers(coordinate: Coordinate) -> Vector:
    return (*coordinate.vector, coordinate.error, coordinate.adjustment, coordinate.height)


def round_trip(one: Coordinate, other: Coordinate) -> float:
    """Return the estimated time of a round trip between two positions, in seconds."""
    plain = math.dist(one.vector, other.vector) + one.height + other.height
    adjusted = plain + one.adjustment + other.adjustment
    return adjusted if adjusted > 0 else plain


def moved(own: Coordinate, other: Coordinate, seconds: float, uniform: Callable[[float, float], float]) -> Coordinate:
    """Return the new position of `own` after a round trip to `other` took `seconds`. `uniform` is a
    random function, which separates two nodes at the same place."""
    if coordinate_problem(other) is not None or not 0 < seconds <= MAX_ROUND_TRIP:
        return own
    distance = math.dist(own.vector, other.vector)
    guessed = distance + own.height + other.height
    weight = own.error / max(own.error + other.error, _SMALLEST)
    off = abs(guessed - seconds) / seconds
    error = off * _ERROR_WEIGHT * weight + own.error * (1 - _ERROR_WEIGHT * weight)
    force = _POSITION_WEIGHT * weight * (seconds - guessed)
    if distance > _SMALLEST:
        direction = tuple((a - b) / distance for a, b in zip(own.vector, other.vector, strict=True))
        height = own.height + (own.height + other.height) * force / distance
    else:
        away = [uniform(-1, 1) for _ in range(DIMENSIONS)]
        length = math.hypot(*away) or 1.0
        direction, height = tuple(value / length for value in away), own.height
    vector = tuple(value + force * along for value, along in zip(own.vector, direction, strict=True))
    new = Coordinate(vector, min(error, MAX_ERROR), own.adjustment, max(height, MIN_HEIGHT))
    return new if coordinate_problem(new) is None else own
