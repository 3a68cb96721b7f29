"""Selects the instances that match a prepared query. Used by both servers and agents."""

from collections.abc import Mapping

from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.query import Health, HealthEntry


def select_instances(query: PreparedQuery, health: Health) -> tuple[HealthEntry, ...]:
    return tuple(entry for entry in health.entries if not exclusion_reason(query, entry))


def exclusion_reason(query: PreparedQuery, entry: HealthEntry) -> str:
    """Return why the query excludes this instance, or "" if it matches."""
    excluded = ("warning", "critical") if query.only_passing else ("critical",)
    service = entry.service.service
    for check_info in entry.checks:
        if check_info.check.status in excluded and check_info.check.id not in query.ignore_checks:
            return f"{check_info.check.status}: {check_info.check.id}"
    if not _has_tags(query.tags, service.tags):
        return "has other tags than the query wants"
    if not _has_all(query.node_meta, entry.node.meta):
        return "its node has other metadata than the query wants"
    return "" if _has_all(query.service_meta, service.meta) else "has other metadata than the query wants"


def _has_tags(wanted: tuple[str, ...], tags: tuple[str, ...]) -> bool:
    """Return whether all wanted tags are present and all `!` tags are absent, ignoring case."""
    present = {tag.lower() for tag in tags}
    return all((tag.removeprefix("!").lower() in present) is not tag.startswith("!") for tag in wanted)


def _has_all(wanted: Mapping[str, str], meta: Mapping[str, str]) -> bool:
    return all(meta.get(name) == value for name, value in wanted.items())
