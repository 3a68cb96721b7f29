"""Key versions: the past values of keys under chosen prefixes, with time and author.

- A version is recorded when a key is created or deleted, or its value or flags change. A change of
  only its session creates no version, and neither do a transaction's intermediate values.
- The versions of one log entry form one *change*, as do those of a recursive deletion that takes
  several entries. A change has the index of the entry that recorded its first version.
- A key's first change also saves the value that it had, as a version of unknown time and author.
- Retention drops versions by count, age and size. It never makes a write fail.
- A full restore brings back the backup's versions, and adds a marker. Indexes from before the
  marker may be those of another cluster.

The watch history (`keyspace.py`) is separate: it is a short buffer for watches.
"""

from typing import Annotated, Literal, TypeAlias

import msgspec

from coordd.messages.shapes import CommandOfLevel15, Row, Wire
from coordd.types import Index

DAY_MS = 86_400_000
DEFAULT_KEEP, DEFAULT_MAX_AGE_MS, DEFAULT_MAX_BYTES = 20, 90 * DAY_MS, 256 << 20
MAX_PAGE = 1_000
MAX_INDEX = (1 << 63) - 1

Action: TypeAlias = Literal["put", "delete", "expire", "initial", "restore"]
Status: TypeAlias = Literal["current", "undone", "replaced", "archived"]


class EnableVersions(CommandOfLevel15, frozen=True, tag="kve"):
    """Record versions of the keys with a prefix, or change its retention. None keeps a setting, or
    selects its default. If several prefixes match a key, the longest applies.
    Permissions: operator:write, and write on the prefix."""

    prefix: str
    keep: int | None = None
    """Versions for each key, including the current one."""
    max_age_ms: int | None = None
    """How long a version is kept after it was replaced."""
    max_bytes: int | None = None
    """The total size of this prefix's versions."""


class DisableVersions(CommandOfLevel15, frozen=True, tag="kvd"):
    """Stop recording versions for a prefix. The existing ones stay for at most its `max_age_ms`.
    Permissions: as for `EnableVersions`."""

    prefix: str


class PurgeVersions(CommandOfLevel15, frozen=True, tag="kvp"):
    """Delete a key's versions, but not the key. `Done.version` is their number. With Done(ok=False)
    more remain, so send it again. Permissions: operator:write, and write on the key."""

    key: str


class ListVersions(Wire, frozen=True, tag="qkv"):
    """List versions, newest first. Result: KeyVersions. A key requires read permission, and a prefix
    lists only readable keys. Keys of a Raft group are refused with `conflict`."""

    key: str = ""
    recurse: bool = False
    """Treat `key` as a prefix."""
    index: Annotated[Index, msgspec.Meta(ge=0, le=MAX_INDEX)] = 0
    """Only the change since the last full restore that began or ended at this index."""
    previous: bool = False
    """Include the value that each version replaced."""
    after: str = ""
    """The `next` cursor of the previous page."""
    limit: int = 100
    """The most versions in a page, up to 1,000. A page also ends after about 1 MiB."""


class KeyVersion(Row, frozen=True):
    """One version of a key, or the marker of a full restore."""

    key: str
    """Empty in a marker."""
    index: Index
    """The index of the change."""
    time: int
    """Unix time in nanoseconds, by the leader's clock; 0 if it is unknown."""
    action: Action
    """`expire` is a deletion by the key's TTL, session or lease, `initial` a value from before
    versions were enabled, and `restore` the marker."""
    accessor: str = ""
    """The token that sent the change, or "anonymous". Empty if it is unknown, or if the cluster made
    the change, as for an expiry or a mirror."""
    author: str = ""
    """The description that the token had."""
    value: bytes | None = None
    """None for a deletion or a marker."""
    flags: int = 0
    others: int = 0
    """How many other readable keys have a version of this change."""
    status: Status = "replaced"
    """`current`: the key has not changed since. `undone`: it is again as it was before this version.
    `archived`: the version is from before a full restore."""
    existed: bool = False
    """Whether the key existed before this version."""
    previous: bytes | None = None
    """The replaced value, if it was requested and is still kept."""
    previous_flags: int = 0
    was_ephemeral: bool = False
    """Whether the replaced value had a TTL, or was to be deleted with a session or lease."""
    modify_index: Index = 0
    """The key's present modify index, for a compare-and-swap; 0 if the key does not exist."""
    is_held: bool = False
    """Whether a session or lease holds the key at present."""


class KeyVersions(Wire, frozen=True, tag="rkv"):
    versions: tuple[KeyVersion, ...]
    next: str = ""
    """Cursor of the next page; "" on the last page."""
    is_enabled: bool = False
    """Whether versions are recorded for the key, or for a readable part of the prefix."""
    is_incomplete: bool = False
    """With `index`: whether versions of this change are gone that the query may have returned."""


class ListVersionedPrefixes(Wire, frozen=True, tag="qkvp"):
    """List the prefixes with versions that the token may read entirely. Result: VersionedPrefixes."""


class VersionedPrefix(Row, frozen=True):
    prefix: str
    is_enabled: bool
    keep: int
    max_age_ms: int
    max_bytes: int
    versions: int
    bytes: int


class VersionedPrefixes(Wire, frozen=True, tag="rkvp"):
    prefixes: tuple[VersionedPrefix, ...]
