"""The mapping of etcd's binary keys, ranges and leases to the cluster's strings and sessions."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd.messages.keyspace import LEASE
from coordd_agent.etcd.keys import ALL, bytes_of, key_of, lease_of, range_of, session_of

PARTS = st.sampled_from(
    [b"\0", b"a", b"/", b"\x7f", b"\x80", b"\xc2\xbf", "é".encode(), "\U0010fe41".encode(), b"\xff"]
)
KEYS = st.lists(PARTS, min_size=1, max_size=6).map(b"".join)
STRINGS = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), min_size=1, max_size=5).filter(
    lambda text: bytes_of(text) == text.encode()
)


def prefix_end(prefix: bytes) -> bytes:
    """Return the range end for a prefix, as etcd's clients compute it."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes((kept[-1] + 1,)) if kept else ALL


@given(KEYS)
def test_key_round_trips(key: bytes) -> None:
    assert bytes_of(key_of(key)) == key
    assert "\0" not in key_of(key)


@given(STRINGS, STRINGS)
def test_prefix_range_contains_exactly_the_keys_with_the_prefix(prefix: str, key: str) -> None:
    first, end = range_of(prefix.encode(), prefix_end(prefix.encode()))
    assert end is not None
    assert (first <= key and (not end or key < end)) == key.startswith(prefix)


@given(KEYS, KEYS)
def test_binary_prefix_contains_its_keys(prefix: bytes, rest: bytes) -> None:
    if prefix == ALL:
        return
    first, end = range_of(prefix, prefix_end(prefix))
    key = key_of(prefix + rest) if not _joins(prefix, rest) else first
    assert end is not None
    assert first <= key
    assert not end or key < end


def _joins(prefix: bytes, rest: bytes) -> bool:
    """Return whether bytes from both parts combine into one UTF-8 character."""
    return key_of(prefix + rest) != key_of(prefix) + key_of(rest)


def test_single_key_and_open_ranges() -> None:
    assert range_of(b"a", b"") == ("a", None)
    assert range_of(ALL, ALL) == ("", "")
    assert range_of(b"a", ALL) == ("a", "")
    assert range_of(b"a/1\0", b"a0") == ("a/1\0", "a0"), "the continuation of a paged list"


@given(KEYS)
def test_range_up_to_the_next_possible_key_is_one_key(key: bytes) -> None:
    assert range_of(key, key + b"\0") == (key_of(key), None)


@given(st.integers(-(1 << 63), (1 << 63) - 1))
def test_lease_id_round_trips_through_a_session_id(lease: int) -> None:
    assert lease_of(session_of(lease)) == lease
    assert lease_of("3b241101-e2bb-4255-8caf-4136c566a962") == 0


@pytest.mark.parametrize(
    "rest", ["not-a-number", "", "0000-00000000000g", "0000-0000000000001", "٣000-000000000001", "-1"]
)
def test_session_that_resembles_a_lease_is_not_a_lease(rest: str) -> None:
    """A session with such an id, created through another API, must not break the list of leases."""
    assert lease_of(LEASE + rest) == 0
