"""Parses the general parameters of reads: blocking, consistency and cache. Checks those of coordd's own writes."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from coordd.messages.client import Consistency
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.services.consul_json import JsonError, parse_duration, parse_int

DEFAULT_WAIT_S, MAX_WAIT_S = 300.0, 600.0
_HIGHEST_INDEX, _MAX_UINT64 = (1 << 63) - 1, (1 << 64) - 1
_DIGITS = 20

Parameters = Mapping[str, Sequence[str]]


@dataclass(frozen=True, slots=True)
class CacheControl:
    """The directives of a request's `Cache-Control` header."""

    max_age_s: float = math.inf
    """0 for `must-revalidate`."""
    stale_if_error_s: float = 0.0

    def requires_revalidation(self, age_s: float) -> bool:
        return age_s > self.max_age_s or not self.max_age_s

    def allows_stale(self, age_s: float) -> bool:
        """Return whether a result of this age may be served if its revalidation fails."""
        return bool(self.stale_if_error_s) and age_s <= self.stale_if_error_s


@dataclass(frozen=True, slots=True)
class ReadOptions:
    consistency: Consistency = "default"
    max_stale_ms: int = 0
    index: int = 0
    """If it is above 0, the read waits until the data has a higher index."""
    wait_s: float = DEFAULT_WAIT_S
    cache: CacheControl | None = None
    """None unless the request has `cached`."""


DEFAULT_READ = ReadOptions()


def require_declared(parameters: Parameters, declared: Collection[str]) -> None:
    """Raise HttpError for a parameter that is unknown or repeated. A write that ignored it could do
    more than its caller meant."""
    for name, values in parameters.items():
        if name not in declared and name not in _COMMON:
            raise HttpError(400, f"Unknown parameter {name[:64]!a}: this request takes {', '.join(declared) or 'none'}")
        if len(values) > 1:
            raise HttpError(400, f"Repeated parameter {name!a}: give it once")


def read_options(parameters: Parameters, cache_header: str = "") -> ReadOptions:
    """Parse the read options. Raises: HttpError for the first invalid parameter, in Consul's
    order."""
    if not parameters.keys() & _READING:
        if cache_header:
            cache_control(cache_header)
        return DEFAULT_READ
    level, max_stale_ms = consistency(parameters)
    control = cache_control(cache_header)
    index, wait_s = waiting(parameters)
    return ReadOptions(level, max_stale_ms, index, wait_s, control if "cached" in parameters else None)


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
    if index and not (index.isascii() and index.isdigit() and parse_digits(index) <= _MAX_UINT64):
        raise HttpError(400, "Invalid index")
    return min(parse_digits(index), _HIGHEST_INDEX), min(wait_s, MAX_WAIT_S) if wait_s else DEFAULT_WAIT_S


def parse_digits(digits: str) -> int:
    """Parse ASCII digits of any length. A number that exceeds 64 bits is truncated, but still exceeds them."""
    return int(digits.lstrip("0")[: _DIGITS + 1] or 0)


def cache_control(header: str) -> CacheControl:
    """Parse a `Cache-Control` header, whose directives are separated by commas. Raises: HttpError."""
    max_age_s, stale_if_error_s = math.inf, 0.0
    for part in header.split(","):
        name, equals, value = part.strip().lower().partition("=")
        if name == "must-revalidate" and not equals:
            max_age_s = 0.0
        elif name in ("max-age", "stale-if-error") and equals:
            try:
                seconds = parse_int(value)
            except JsonError as error:
                raise HttpError(400, "Invalid Cache-Control header.") from error
            if seconds < 0:
                continue
            if name == "max-age":
                max_age_s = min(max_age_s, float(seconds))
            else:
                stale_if_error_s = float(seconds)
    return CacheControl(max_age_s, stale_if_error_s)


_COMMON = frozenset(("dc", "datacenter", "token", "pretty", "ns", "partition"))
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
