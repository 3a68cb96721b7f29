"""Quotas under random operations: no caller exceeds its share, no slot leaks, and light users are not starved."""

from collections import Counter
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd.errors import BusyError
from coordd.quotas import (
    OF_CONNECTION,
    OF_HOST,
    OF_TOKEN,
    RESERVED,
    UNAUTHENTICATED,
    Caller,
    Held,
    OverShareError,
    Quota,
)

CALLERS: list[tuple[Caller, bool]] = [
    *((((UNAUTHENTICATED, ""), (OF_CONNECTION, number)), False) for number in range(4)),
    *((((OF_TOKEN, token), (OF_CONNECTION, number)), False) for token in "ab" for number in range(3)),
    (((OF_HOST, "h1"),), False),
    (((OF_CONNECTION, 9),), True),
    (((OF_TOKEN, "root"),), True),
]
STEPS = st.lists(st.tuples(st.sampled_from(CALLERS), st.integers(-6, 6)), max_size=200)


@given(STEPS, st.integers(1, 64))
def test_no_caller_takes_all_and_no_slot_is_lost(steps: list[tuple[tuple[Caller, bool], int]], limit: int) -> None:
    quota, taken = Quota(limit, "reads"), Counter[Caller]()
    for (caller, trusted), count in steps:
        if count < 0:
            if left := min(-count, taken[caller]):
                quota.release(caller, left)
                taken[caller] -= left
            continue
        count += 1
        used = Counter[object]()
        for holder, number in taken.items():
            used.update(dict.fromkeys(holder, number))
        over = [party for party in caller if used[party] + count > max(1, party[0].part * limit)]
        over = [party for party in over if party[0].binds_trusted or not trusted]
        fits = taken.total() + count <= limit - (0 if trusted else limit // RESERVED)
        try:
            quota.acquire(caller, count, trusted=trusted)
        except OverShareError:
            assert over
        except BusyError:
            assert not over
            assert not fits
        else:
            assert fits
            assert not over
            taken[caller] += count
        assert len(quota) == taken.total()
    for caller in taken.elements():
        quota.release(caller)
    assert (len(quota), quota._used_by) == (0, {})


def filled(quota: Quota, caller: Caller) -> int:
    """Acquire as many slots as the caller may, and return their number."""
    before = len(quota)
    with suppress(OverShareError):
        while True:
            quota.acquire(caller)
    return len(quota) - before


def test_one_client_without_a_token_blocks_no_other() -> None:
    quota = Quota(64, "reads")
    assert [filled(quota, ((UNAUTHENTICATED, ""), (OF_CONNECTION, number))) for number in range(3)] == [16, 0, 0]
    assert [filled(quota, ((OF_TOKEN, "a"), (OF_CONNECTION, number))) for number in (7, 8)] == [16, 16]
    quota.acquire(((OF_TOKEN, "c"),), 10)
    quota.acquire(((OF_TOKEN, "d"),), 2)
    with pytest.raises(BusyError):
        quota.acquire(((OF_TOKEN, "d"),))
    quota.acquire(((OF_TOKEN, "root"),), 4, trusted=True)


def test_slots_are_held_by_a_block_or_a_request() -> None:
    quota = Quota(4, "bytes")
    with quota.slot(((OF_TOKEN, "a"),)):
        assert len(quota) == 1
    held = Held(quota, ((OF_TOKEN, "a"),))
    held.acquire(2)
    held.acquire(1)
    with pytest.raises(OverShareError):
        held.acquire(1)
    held.release(1)
    held.release(9)
    held.release(9)
    assert (held.count, len(quota)) == (0, 0)
