"""Computes a trial's result from the clients' events, and formats the tables. Nothing here does I/O."""

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from tests.bench.faults.workload import FAILING, HEALTHY

Events = Sequence[Mapping[str, Any]]
"""What `client.py` has printed on one host."""


class Result(NamedTuple):
    """A field is None if the product or the fault has no such figure. Higher is always worse."""

    outage_s: float
    failed_percent: float
    locks_lost: int
    sessions_lost: int | None = None
    instances_lost: int | None = None
    check_delay_s: float | None = None
    burst_mb: float | None = None
    burst_failed: int | None = None

    @property
    def has_losses(self) -> bool:
        return bool(self.locks_lost or self.sessions_lost or self.instances_lost)


_COLUMNS = {
    "outage_s": ("Without writes, s", ".1f"),
    "failed_percent": ("Failed writes, %", ".0f"),
    "locks_lost": ("Locks lost", "d"),
    "sessions_lost": ("Sessions lost", "d"),
    "instances_lost": ("Healthy instances out of DNS", "d"),
    "check_delay_s": ("Check result, s", ".1f"),
}
_BURST_COLUMNS = {"burst_mb": ("MB on the link", ".0f"), "burst_failed": ("Failed requests", "d")}


def successes(events: Events, kind: str) -> Events:
    return [event for event in events if event["event"] == kind and not event["error"]]


def answers(events: Events, service: str) -> Events:
    return [event for event in events if event["event"] == "dns" and event["service"] == service]


def longest_outage(events: Events, start: float, end: float) -> float:
    """Return the longest time between `start` and `end` in which no write was acknowledged."""
    moments = sorted(event["at"] for event in successes(events, "write") if start < event["at"] < end)
    return max(second - first for first, second in pairwise([start, *moments, end]))


def failed_percent(hosts: Iterable[Events], start: float, end: float) -> float:
    """Return the share of failures among the writes that began between `start` and `end`."""
    writes = [event for events in hosts for event in events if event["event"] == "write"]
    errors = [bool(event["error"]) for event in writes if start <= event["start"] < end]
    return 100 * sum(errors) / len(errors)


def missing_instances(hosts: Mapping[str, Events], start: float) -> set[str]:
    """Return the addresses whose healthy instance was missing in an answer on another host. `hosts` is by address."""
    return {
        address
        for watcher, events in hosts.items()
        for answer in answers(events, HEALTHY)
        for address in hosts.keys() - {watcher, *answer["addresses"]}
        if answer["at"] >= start
    }


def check_delay(hosts: Mapping[str, Events]) -> float:
    """Return the longest time from a failed check until another host stopped resolving its instance for good."""
    delays = []
    for owner, events in hosts.items():
        # Consul's agent responds only after it has synced the check, so the request may time out and still count.
        failed_at = next((event["start"] for event in events if event["event"] == "check"), None)
        if failed_at is None:
            return math.inf
        for watcher in hosts.keys() - {owner}:
            gone_at = math.inf
            for answer in answers(hosts[watcher], FAILING):
                gone_at = math.inf if owner in answer["addresses"] else min(gone_at, answer["at"])
            delays.append(gone_at - failed_at)
    return max(delays)


def describe(result: Result) -> str:
    figures = result._asdict().items()
    return ", ".join(f"{name} {round(value, 1)}" for name, value in figures if value is not None)


def tables(results: Mapping[str, Mapping[str, Sequence[Result]]]) -> str:
    """Format the repeats of each fault and product as Markdown. A cell has the worst repeat of each product."""
    products = " / ".join(next(iter(results.values())))
    bursts = {
        fault: row
        for fault, row in results.items()
        if any(result.burst_mb is not None for repeats in row.values() for result in repeats)
    }
    parts = [_table(f"Fault: {products}", _COLUMNS, results)]
    if bursts:
        parts.append(_table(f"Burst: {products}", _BURST_COLUMNS, bursts))
    return "\n\n".join(parts)


def _table(
    title: str, columns: Mapping[str, tuple[str, str]], rows: Mapping[str, Mapping[str, Sequence[Result]]]
) -> str:
    lines = [
        f"| {' | '.join([title, *(heading for heading, _ in columns.values())])} |",
        "|---" * (len(columns) + 1) + "|",
    ]
    for fault, row in rows.items():
        cells = [
            " / ".join(_worst(repeats, field, style) for repeats in row.values())
            for field, (_, style) in columns.items()
        ]
        lines.append(f"| {' | '.join([fault, *cells])} |")
    return "\n".join(lines)


def _worst(repeats: Sequence[Result], field: str, style: str) -> str:
    if not repeats:
        return "error"
    values = [getattr(result, field) for result in repeats]
    if None in values:
        return "-"
    return "never" if max(values) == math.inf else format(max(values), style)
