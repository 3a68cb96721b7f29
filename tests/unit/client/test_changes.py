"""Tests that a position in the change stream is bound to its cluster's id."""

import pytest

from coordd.client.protocol.routing import INDEXES
from coordd.client.recipes.changes import Following
from coordd.errors import CompactedError
from coordd.messages.client import ReadResult
from coordd.messages.keyspace import KvEvent, KvEvents, KvPair


def page(revision: int, cluster: str, applied: int = 0) -> ReadResult:
    event = KvEvent(revision, KvPair("a", b"", 0, 1, revision, 0, 1))
    return ReadResult(revision, KvEvents((event,), revision, applied=applied or revision, cluster=cluster))


def test_rebootstrapped_cluster_stops_the_follower_even_with_a_higher_index() -> None:
    following = Following("a", 92, previous=False)
    (seen,) = following.take(page(93, "old"))
    for position in (following, Following("a", seen, previous=False)):
        with pytest.raises(CompactedError, match=r"bootstrapped again.* from index 127") as raised:
            list(position.take(page(110, "new", applied=127)))
        assert raised.value.hint == "127"


@pytest.mark.parametrize("offset", [0, 2 * INDEXES])
def test_compaction_hint_has_the_offset_of_the_raft_group(offset: int) -> None:
    error = Following("a", offset + 3, previous=False).with_group_offset(CompactedError("watch from revision 9", "9"))
    assert (int(error.hint), error.text.endswith(f"revision {offset + 9}")) == (offset + 9, True)
