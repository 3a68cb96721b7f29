"""The contract of `messages/key_versions.py` and of retention, on plain lists.

The model sees a key only before and after a whole entry, and keeps no counters.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from coordd.messages import key_versions as m
from coordd.types import Index

NS_PER_MS = 1_000_000


class Content(NamedTuple):
    value: bytes
    flags: int


class Pair(NamedTuple):
    content: Content
    modify_index: Index
    session: str = ""
    is_ephemeral: bool = False
    lock_index: int = 0


def content_of(pair: Pair | None) -> Content | None:
    return pair.content if pair else None


class Change(NamedTuple):
    first_entry: Index
    entry: Index
    accessor: str = ""
    author: str = ""
    applied_at: int = 0
    """Unix time in nanoseconds."""


@dataclass(eq=False)
class Version:
    key: str
    change: Change
    action: m.Action
    content: Content | None
    prefix: str
    since: int
    """The replicated time at which the version was written or replaced."""
    is_latest: bool = False
    replaced: Version | None = None
    was_ephemeral: bool = False
    is_kept: bool = True

    @property
    def is_current(self) -> bool:
        return self.is_latest and self.content is not None

    @property
    def size(self) -> int:
        """The contract leaves the overhead open, so this follows the product."""
        value = self.content.value if self.content else b""
        return 256 + 4 * len(self.key.encode()) + len(self.change.author) + len(value)


@dataclass
class Retention:
    keep: int = m.DEFAULT_KEEP
    max_age_ms: int = m.DEFAULT_MAX_AGE_MS
    max_bytes: int = m.DEFAULT_MAX_BYTES
    disabled_at: int | None = None


class Model:
    def __init__(self, counts: Counter[str]) -> None:
        self.now = 0
        """The replicated time of the last entry."""
        self.pairs: dict[str, Pair] = {}
        self.prefixes: dict[str, Retention] = {}
        self.history = defaultdict[str, list[Version]](list)
        """Each key's versions, oldest first."""
        self.lost = defaultdict[Index, list[str]](list)
        """The keys whose version was dropped, by the index of the change."""
        self._counts = counts

    def versions(self) -> list[Version]:
        return [version for versions in self.history.values() for version in versions]

    def versions_of(self, prefix: str) -> list[Version]:
        """Return the versions to which the retention of this prefix applies."""
        return [version for version in self.versions() if version.prefix == prefix]

    def prefix_of(self, key: str) -> str | None:
        enabled = (prefix for prefix, retention in self.prefixes.items() if retention.disabled_at is None)
        return max(filter(key.startswith, enabled), key=len, default=None)

    def enable(self, command: m.EnableVersions) -> None:
        old = self.prefixes.get(command.prefix, Retention())
        self.prefixes[command.prefix] = Retention(
            command.keep or old.keep, command.max_age_ms or old.max_age_ms, command.max_bytes or old.max_bytes
        )
        self._trim_to_size("lowered size")

    def disable(self, prefix: str) -> None:
        self.prefixes[prefix] = replace(self.prefixes[prefix], disabled_at=self.now)

    def purge(self, key: str) -> None:
        self._drop(self.history[key], "purge")

    def commit(self, pairs: Mapping[str, Pair], change: Change, deletion: m.Action) -> None:
        """Replace all keys by those after an entry. `deletion` is the action for the missing ones."""
        for key in self.pairs | dict(pairs):
            old, new = self.pairs.get(key), content_of(pairs.get(key))
            if content_of(old) != new:
                self._record(key, old, new, change, "put" if new else deletion)
        self.pairs = dict(pairs)
        self._trim_to_size("size")

    def _record(self, key: str, old: Pair | None, new: Content | None, change: Change, action: m.Action) -> None:
        versions, prefix = self.history[key], self.prefix_of(key)
        replaced = versions[-1] if versions and versions[-1].is_latest else None
        if replaced:
            replaced.is_latest, replaced.since, replaced.prefix = False, self.now, prefix or replaced.prefix
        if prefix is None:
            return
        if old and not replaced:
            origin = Change(old.modify_index, old.modify_index)
            versions.append(replaced := Version(key, origin, "initial", old.content, prefix, self.now))
            self._counts["versions: initial"] += 1
        was_ephemeral = old is not None and old.is_ephemeral
        versions.append(
            Version(key, change, action, new, prefix, self.now, True, replaced if old else None, was_ephemeral)
        )
        self._counts[f"versions: {action}"] += 1
        self._drop(versions[: -self.prefixes[prefix].keep], "count")

    def _trim_to_size(self, reason: str) -> None:
        for prefix, retention in self.prefixes.items():
            versions = self.versions_of(prefix)
            while sum(version.size for version in versions) > retention.max_bytes:
                oldest = min(versions, key=lambda version: (version.since, version.is_current, version.key))
                versions.remove(oldest)
                self._drop([oldest], reason)

    def deadlines(self) -> dict[Version, int]:
        """Return the replicated time at which each version expires, if it does."""
        deadlines = {}
        for version in self.versions():
            retention = self.prefixes[version.prefix]
            starts = retention.disabled_at, None if version.is_current else version.since
            if start := min(filter(None, starts), default=None):
                deadlines[version] = start + retention.max_age_ms * NS_PER_MS
        return deadlines

    def expire(self) -> None:
        self._drop((version for version, deadline in self.deadlines().items() if deadline <= self.now), "age")

    def _drop(self, versions: Iterable[Version], reason: str) -> None:
        for version in list(versions):
            version.is_kept = False
            self.history[version.key].remove(version)
            if version.action != "initial":
                self.lost[version.change.first_entry].append(version.key)
            self._counts[f"dropped: {reason}"] += 1
