"""Row types for key versions. `state/schema.py` declares the tables.

An *epoch* is the period between two full restores. Indexes are ordered only within one, because a
backup may come from another cluster.
"""

from typing import NamedTuple


class VersionedPrefixRow(NamedTuple):
    prefix: str
    keep: int
    max_age_ms: int
    max_bytes: int
    enabled: int = 1
    disabled_at: int = 0
    versions: int = 0
    bytes: int = 0
    oldest: int = -1
    """A lower bound on `since` of the versions that are not current, or -1 if there are none."""


class KeyVersionRow(NamedTuple):
    key: str
    number: int
    """One more than the number of the version that this one replaced."""
    epoch: int
    entry: int
    """Index of the log entry that wrote the value."""
    change: int = 0
    """Index of the change's first entry; 0 for the action `initial`."""
    time: int = 0
    """Unix nanoseconds, because a backup has no table to convert replicated times."""
    action: str = "initial"
    accessor: str = ""
    author: str = ""
    existed: int = 0
    was_ephemeral: int = 0
    prefix: str = ""
    """The prefix whose retention applies."""
    is_latest: int = 0
    """0 once the version is replaced."""
    is_current: int = 0
    """Whether it is the latest version and not a deletion. Only such a version does not expire."""
    since: int = 0
    """The replicated time at which the version was written or, if it is not the latest, replaced."""
    flags: int = 0
    value: bytes = b""


class KeyChangeRow(NamedTuple):
    """A change that still has versions."""

    epoch: int
    change: int
    last_entry: int
    accessor: str
    versions: int = 0
    lost: str = "[]"
    """JSON list of inclusive key ranges that cover the dropped versions of this change."""
    tree: str = ""
    open_until: int = 0
    """Until this time, the same token's next deletion of the prefix `tree` continues the change."""


class VersionEpochRow(NamedTuple):
    """The full restore that began an epoch."""

    epoch: int
    entry: int
    time: int
    accessor: str
    author: str


class TouchedKey(NamedTuple):
    """What a key and its versions were before the entry that is being applied. It is not stored."""

    modify_index: int
    was_ephemeral: bool
    number: int
    """The number of its latest version, or 0."""
    latest: tuple[str, int] | None
    """`prefix` and `since` of that version, unless it was replaced."""
