"""The rows of copied prefixes. `schema.py` declares the tables, and `mirror_rules.py` explains them."""

from typing import NamedTuple


class CopyRow(NamedTuple):
    """A prefix that has to do with another datacenter."""

    prefix: str
    peer: str
    """The other datacenter: where the keys come from, or came from if this side is in charge."""
    in_charge: int
    epoch: int
    holder: str
    """Id of the cluster that was promoted in this epoch; "" in epoch 0."""
    lineage: str
    revision: int
    place: int
    stamp: int
    upto: str
    scanned: int
    """This field and the five before it are `CopiedTo`."""
    whole: int
    """Whether the keys are as the other side had them at `revision`."""
    had: int
    """How many keys there were when the comparison began."""
    agreed: int
    """Whether any number of keys may go in this comparison."""
    seen: int
    """The last index here of which the other side has copied everything."""
    since: int
    """Index at which this side stopped writing. What it wrote after `seen` is known only here."""
    stopped: str
    trouble: str
    heard_at: int
    current_at: int

    def is_only_here(self, written: int) -> bool:
        """Return whether the other side has never got what was written here at this index."""
        return self.seen < written <= self.since


class CopyDoubtRow(NamedTuple):
    """A key that is here, and was not on the other side when everything was compared."""

    prefix: str
    key: str


class AsideRow(NamedTuple):
    """A key that only this side had written, and that the other side's has replaced."""

    key: str
    modify_index: int
    """When it was written or deleted here."""
    deleted: int
    flags: int
    value: bytes
