"""Parses the general parameters of reads: blocking, consistency and cache."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from coordd.messages.client import Consistency
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.services.consul_json import JsonError, parse_duration, parse_int

DEFAULT_WAIT_S, LONGEST_WAIT_S = 300.0, 600.0
_HIGHEST_INDEX, _MAX_UINT64 = (1 << 63) - 1, (1 << 64) - 1
_DIGITS = 20

Parameters = Mapping[str, Sequence[str]]


@dataclass(frozen=True, slots=True)
class ReadOptions:
    consistency: Consistency = "default"
    max_stale_ms: int = 0
    index: int = 0
    """If it is above 0, the read waits until the data has a higher index."""
    wait_s: float = DEFAULT_WAIT_S
    cached: bool = False
    max_age_s: float = math.inf
    """The maximum age of a cached response."""


DEFAULT_READ = ReadOptions()


def read_options(parameters: Parameters, cache_control: str = "") -> ReadOptions:
    """Parse the read options. Raises: HttpError for the first invalid parameter, in Consul's
    order."""
    if not parameters.keys() & _READING:
        if cache_control:
            cache_age(cache_control)
        return DEFAULT_READ
    level, max_stale_ms = consistency(parameters)
    max_age_s = cache_age(cache_control) if cache_control else math.inf
    index, wait_s = waiting(parameters)
    return ReadOptions(level, max_stale_ms, index, wait_s, "cached" in parameters, max_age_s)


def consistency(parameters: Parameters) -> tuple[Consistency, int]:
    """Return the consistency level and the maximum staleness in ms (0 for unlimited). Raises:
    HttpError."""
    max_stale = _first(parameters, "max_stale")
    max_stale_s = _duration(parameters, "max_stale", f'Invalid max_stale value "{max_stale}"')
    stale, consistent = "stale" in parameters or max_stale_s > 0, "consistent" in parameters
    for is_set, name in ((stale, "stale"), ("cached" in parameters, "cached")):
        if is_set and consistent:
            raise HttpError(400, f"Cannot specify ?{name} with ?consistent, conflicting semantics.")
    return "stale" if stale else "consistent" if consistent else "default", int(max_stale_s * 1000)


def waiting(parameters: Parameters) -> tuple[int, float]:
    """Return the index to wait for, and how many seconds to wait at most. Raises: HttpError."""
    wait_s = _duration(parameters, "wait", "Invalid wait time")
    index = _first(parameters, "index")
    if index and not (index.isascii() and index.isdigit() and int(index[: _DIGITS + 1]) <= _MAX_UINT64):
        raise HttpError(400, "Invalid index")
    return min(int(index or 0), _HIGHEST_INDEX), min(wait_s, LONGEST_WAIT_S) if wait_s else DEFAULT_WAIT_S


def cache_age(header: str) -> float:
    """Return the maximum age of a cached response in seconds. Raises: HttpError."""
    max_age_s = math.inf
    for part in header.split(","):
        name, equals, value = part.strip().lower().partition("=")
        if name == "must-revalidate" and not equals:
            max_age_s = 0.0
        elif name in ("max-age", "stale-if-error") and equals:
            try:
                seconds = parse_int(value)
            except JsonError as error:
                raise HttpError(400, "Invalid Cache-Control header.") from error
            if name == "max-age" and seconds >= 0:
                max_age_s = min(max_age_s, float(seconds))
    return max_age_s


_READING = frozenset(("index", "wait", "stale", "consistent", "max_stale", "cached"))


def _first(parameters: Parameters, name: str) -> str:
    return parameters.get(name, ("",))[0]


def _duration(parameters: Parameters, name: str, complaint: str) -> float:
    """Return seconds, or 0 for a missing or negative duration, as in Consul. Raises: HttpError."""
    if not (text := _first(parameters, name)):
        return 0.0
    try:
        return max(parse_duration(text), 0) / 1e9
    except JsonError as error:
        raise HttpError(400, complaint) from error
