"""Selects the instances that match a prepared query. Used by both servers and agents."""

from collections.abc import Mapping
from typing import TypeGuard

from msgspec.structs import replace

from coordd.messages.prepared_query import OUTLINE, PreparedQuery, PreparedQueryInfo
from coordd.messages.query import Health, HealthEntry, ServiceHealth


def select_instances(query: PreparedQuery, health: Health) -> tuple[HealthEntry, ...]:
    selector = Selector(query)
    return tuple(entry for entry in health.entries if not selector.exclusion_reason(entry))


class Selector:
    """A query's rules as sets, so that the cost for an instance doesn't grow with the query's lists."""

    def __init__(self, query: PreparedQuery) -> None:
        self._query = query
        self._excluded = ("warning", "critical") if query.only_passing else ("critical",)
        self._ignored = frozenset(query.ignore_checks)
        self._required = {tag.lower() for tag in query.tags if not tag.startswith("!")}
        self._forbidden = {tag[1:].lower() for tag in query.tags if tag.startswith("!")}

    def exclusion_reason(self, entry: HealthEntry) -> str:
        """Return why the query excludes this instance, or "" if it matches."""
        for check_info in entry.checks:
            if check_info.check.status in self._excluded and check_info.check.id not in self._ignored:
                return f"{check_info.check.status}: {check_info.check.id}"
        return self.mismatch(entry)

    def mismatch(self, entry: HealthEntry) -> str:
        """Like `exclusion_reason`, but consider only tags and metadata."""
        query, service = self._query, entry.service.service
        tags = {tag.lower() for tag in service.tags}
        if not (self._required <= tags and self._forbidden.isdisjoint(tags)):
            return "has other tags than the query wants"
        if not _has_all(query.node_meta, entry.node.meta):
            return "its node has other metadata than the query wants"
        return "" if _has_all(query.service_meta, service.meta) else "has other metadata than the query wants"


def is_plain_lookup(query: object) -> TypeGuard[ServiceHealth]:
    """Return whether the query selects instances by nothing but their service's name and the caller's token."""
    return isinstance(query, ServiceHealth) and not (query.mesh or query.address or query.prepared)


def lacks_filters(prepared: PreparedQueryInfo, result: object) -> bool:
    """Return whether nobody has applied an outline's hidden filters to these instances. The query has
    then changed between the two reads, and the caller must repeat them."""
    has_hidden_filters = prepared.query.token == OUTLINE and prepared.may_hide_filters
    return has_hidden_filters and isinstance(result, Health) and result.is_unselected


def has_other_filters(prepared: PreparedQueryInfo, result: object) -> bool:
    """Return whether the servers have selected only instances that this version of the query excludes.
    As with `lacks_filters`, the caller must repeat both reads."""
    entries = result.entries if prepared.query.token and isinstance(result, Health) else ()
    return bool(entries) and all(map(Selector(prepared.query).mismatch, entries))


def limit_to_selection(corrected: Health, selected: Health) -> tuple[Health, bool]:
    """Keep the instances that are known to pass a query's hidden filters: those that the servers have
    `selected`, with the same tags and metadata. Also return whether a change has left one in doubt."""
    before = {_identity(entry): entry.service.service for entry in selected.entries}
    kept, has_doubt = [], False
    for entry in corrected.entries:
        if (old := before.get(_identity(entry))) is None:
            continue
        new = entry.service.service
        if set(new.tags) == set(old.tags) and new.meta == old.meta:
            kept.append(entry)
        else:
            has_doubt = True
    return replace(corrected, entries=tuple(kept)), has_doubt


def _identity(entry: HealthEntry) -> tuple[str, str]:
    return entry.node.node, entry.service.service.id


def _has_all(wanted: Mapping[str, str], meta: Mapping[str, str]) -> bool:
    return all(meta.get(name) == value for name, value in wanted.items())
