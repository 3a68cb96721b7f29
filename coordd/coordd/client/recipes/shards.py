"""The result type that `Shards` and `AsyncShards` share."""

from typing import NamedTuple

from coordd.types import Index


class ShardChange(NamedTuple):
    """A change of the shards that this process owns.

    Start working on the `gained` shards, and stop all work on the `leaving` ones before asking for
    the next change. They are released at that moment.
    """

    gained: dict[int, Index]
    """The new shards, each with its generation: a number that is higher for each new owner."""
    leaving: tuple[int, ...]
    """Shards that go to another owner, or that were lost."""
