"""Durations in the form of Go and of Consul's API, such as "1h2m" or "300ms", and replicated times."""

import re
import time

_UNITS = {"ns": 1, "us": 10**3, "µs": 10**3, "μs": 10**3, "ms": 10**6, "s": 10**9, "m": 60 * 10**9, "h": 3600 * 10**9}
_PART = re.compile(r"([0-9]+\.?[0-9]*|\.[0-9]+)([^0-9.]*)")
_LONGEST = (1 << 63) - 1


def parse_duration(text: str) -> int:
    """Return the nanoseconds of a duration such as "1h2m", "-1.5h" or "0". Raises: ValueError."""
    sign, rest = (-1, text[1:]) if text.startswith("-") else (1, text.removeprefix("+"))
    if rest == "0":
        return 0
    total, at = 0, 0
    while at < len(rest) and (part := _PART.match(rest, at)):
        whole, _, fraction = part[1].partition(".")
        if not (unit := _UNITS.get(part[2], 0)):
            problem = f'unknown unit "{part[2]}"' if part[2] else "missing unit"
            raise ValueError(f'time: {problem} in duration "{text}"')
        total += int(whole or "0") * unit + int(fraction or "0") * unit // 10 ** len(fraction)
        at = part.end()
    if not rest or at < len(rest) or total > _LONGEST:
        raise ValueError(f'time: invalid duration "{text}"')
    return sign * total


def format_duration(nanoseconds: int) -> str:
    """Return a duration as Go prints it, such as "1m30s", "1.5s", "250ms" or "0s"."""
    if not nanoseconds:
        return "0s"
    sign, rest = ("-", -nanoseconds) if nanoseconds < 0 else ("", nanoseconds)
    for unit, size in (("ns", 1), ("µs", 10**3), ("ms", 10**6)):
        if rest < size * 1000:
            return f"{sign}{_decimal(rest, size)}{unit}"
    minutes, rest = divmod(rest, 60 * 10**9)
    hours, minutes = divmod(minutes, 60)
    shown = f"{hours}h{minutes}m" if hours else f"{minutes}m" if minutes else ""
    return f"{sign}{shown}{_decimal(rest, 10**9)}s"


def _decimal(value: int, size: int) -> str:
    whole, rest = divmod(value, size)
    return f"{whole}.{str(rest).zfill(len(str(size)) - 1).rstrip('0')}" if rest else str(whole)


def moment(nanoseconds: int) -> str:
    """Return a time as text, such as 2026-12-22T14:02:07Z, or "" for 0."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(nanoseconds // 10**9)) if nanoseconds else ""
