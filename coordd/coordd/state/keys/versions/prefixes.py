"""Enables, disables and lists the prefixes whose keys have versions."""

from coordd import limits
from coordd.access.authorizer import Authorizer
from coordd.messages import key_versions as m
from coordd.messages.command import Done
from coordd.messages.refusals import Conflict, Invalid, NotFound, Refused
from coordd.state.keys.versions.schema import VersionedPrefixRow
from coordd.state.keys.versions.store import TOPIC
from coordd.state.rows import Rows

_MIN_KEEP = 2
_MIN_AGE_MS, _MAX_AGE_DAYS = 1_000, 36_500
_MIN_MIB, _MAX_MIB = 4, 1 << 20
"""The minimum holds two of the largest values."""


def enable(rows: Rows, command: m.EnableVersions) -> Done:
    prefix = command.prefix
    if "\0" in prefix or len(prefix.encode()) > rows.limits.key_bytes:
        raise Refused(Invalid.VERSIONED_PREFIX, rows.limits.key_bytes)
    for cluster, moved in rows.places.owners(prefix) if rows.homes.count else ():
        if cluster:
            raise Refused(Conflict.VERSIONS_IN_GROUP, moved[:64], cluster)
    old = rows.versioned_prefixes.get(prefix)
    if old is None and rows.versioned_prefixes.count >= limits.VERSIONED_PREFIXES.size:
        raise Refused(Invalid.TOO_MANY_VERSIONED_PREFIXES, limits.VERSIONED_PREFIXES.size)
    row = old or VersionedPrefixRow(prefix, m.DEFAULT_KEEP, m.DEFAULT_MAX_AGE_MS, m.DEFAULT_MAX_BYTES)
    row = row._replace(
        keep=row.keep if command.keep is None else command.keep,
        max_age_ms=row.max_age_ms if command.max_age_ms is None else command.max_age_ms,
        max_bytes=row.max_bytes if command.max_bytes is None else command.max_bytes,
    )
    if not _MIN_KEEP <= row.keep <= limits.KEY_VERSIONS.size:
        raise Refused(Invalid.VERSION_COUNT_RANGE, row.keep, _MIN_KEEP, limits.KEY_VERSIONS.size)
    if not _MIN_AGE_MS <= row.max_age_ms <= _MAX_AGE_DAYS * m.DAY_MS:
        raise Refused(Invalid.VERSION_AGE_RANGE, _MAX_AGE_DAYS)
    if not _MIN_MIB << 20 <= row.max_bytes <= _MAX_MIB << 20:
        raise Refused(Invalid.VERSION_SIZE_RANGE, _MIN_MIB, _MAX_MIB)
    rows.versioned_prefixes.put(row._replace(enabled=1, disabled_at=0))
    return _changed(rows)


def disable(rows: Rows, command: m.DisableVersions) -> Done:
    if (row := rows.versioned_prefixes.get(command.prefix)) is None:
        raise Refused(NotFound.UNKNOWN_VERSIONED_PREFIX, command.prefix[:64])
    if not row.versions:
        rows.versioned_prefixes.delete(row.prefix)
    elif row.enabled:
        rows.versioned_prefixes.put(row._replace(enabled=0, disabled_at=rows.now))
    return _changed(rows)


def _changed(rows: Rows) -> Done:
    rows.invalidate_prefix_caches()
    rows.touch(TOPIC)
    return Done(rows.index)


def overlapping(rows: Rows, prefix: str) -> list[str]:
    """Return the enabled prefixes that share keys with this one."""
    related = (other for other in rows.versioned if other.startswith(prefix) or prefix.startswith(other))
    return [other for other in related if rows.versioned_prefixes.need(other).enabled]


def of_key(rows: Rows, key: str) -> str | None:
    """Return the longest enabled prefix of a key, or None."""
    matches = filter(key.startswith, rows.versioned)
    return next((prefix for prefix in matches if rows.versioned_prefixes.need(prefix).enabled), None)


def listed(rows: Rows, query: m.ListVersionedPrefixes, authorizer: Authorizer, accessor: str) -> m.VersionedPrefixes:
    return m.VersionedPrefixes(
        tuple(
            m.VersionedPrefix(
                row.prefix, bool(row.enabled), row.keep, row.max_age_ms, row.max_bytes, row.versions, row.bytes
            )
            for row in rows.versioned_prefixes.select("ORDER BY prefix")
            if authorizer.allows_prefix("key", row.prefix, "read")
        )
    )
