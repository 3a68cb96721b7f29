"""Row types for mirrors. `state/schema.py` declares the tables, and `mirror_rules.py` explains
them."""

from typing import NamedTuple


class CopyRow(NamedTuple):
    """A mirror: a prefix that is replicated from or to another datacenter."""

    prefix: str
    peer: str
    """The remote datacenter: the primary, or the former primary if `in_charge` is set."""
    in_charge: int = 0
    epoch: int = 0
    holder: str = ""
    """Id of the cluster that was promoted in this epoch; "" in epoch 0."""
    lineage: str = ""
    revision: int = 0
    place: int = 0
    stamp: int = 0
    upto: str = ""
    scanned: int = 0
    """This field and the five before it are `CopiedTo`."""
    whole: int = 0
    """Whether the keys match the primary's at `revision`."""
    had: int = 0
    """How many keys there were when the comparison began."""
    agreed: int = 0
    """Whether this comparison may delete any number of keys."""
    seen: int = 0
    """The last local index that the peer has fully mirrored."""
    since: int = 0
    """Index at which this side stopped writing. Writes after `seen` exist only locally."""
    stopped: str = ""
    trouble: str = ""
    heard_at: int = 0
    current_at: int = 0

    def is_only_here(self, written: int) -> bool:
        """Return whether the local write at this index was never mirrored to the peer."""
        return self.seen < written <= self.since


class CopyDoubtRow(NamedTuple):
    """A local key that the primary lacked during a full comparison."""

    prefix: str
    key: str


class ConflictRow(NamedTuple):
    """A conflict: an unmirrored local write that the primary's version replaced."""

    key: str
    modify_index: int
    """When it was written or deleted here."""
    deleted: int
    flags: int
    value: bytes
