"""Chooses instances for a prepared query, in servers and agents alike."""

from collections.abc import Mapping

from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.query import Health, HealthEntry


def chosen(query: PreparedQuery, health: Health) -> tuple[HealthEntry, ...]:
    return tuple(entry for entry in health.entries if not fault(query, entry))


def fault(query: PreparedQuery, entry: HealthEntry) -> str:
    """Return why the query does not choose this instance, or "" if it does."""
    refused = ("warning", "critical") if query.only_passing else ("critical",)
    service = entry.service.service
    for one in entry.checks:
        if one.check.status in refused and one.check.id not in query.ignore_checks:
            return f"{one.check.status}: {one.check.id}"
    if not _has_tags(query.tags, service.tags):
        return "has other tags than the query wants"
    if not _has_all(query.node_meta, entry.node.meta):
        return "its node has other metadata than the query wants"
    return "" if _has_all(query.service_meta, service.meta) else "has other metadata than the query wants"


def _has_tags(wanted: tuple[str, ...], tags: tuple[str, ...]) -> bool:
    """Return whether the tags are as wanted. Upper and lower case don't matter."""
    there = {tag.lower() for tag in tags}
    return all((tag.removeprefix("!").lower() in there) is not tag.startswith("!") for tag in wanted)


def _has_all(wanted: Mapping[str, str], meta: Mapping[str, str]) -> bool:
    return all(meta.get(name) == value for name, value in wanted.items())
