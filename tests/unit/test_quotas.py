"""Limited places, in random orders: nobody has more than his share, no place is lost, and whoever has few is not kept out by those
who have many."""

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
    Places,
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
def test_no_caller_takes_all_and_no_slot_is_lost(steps: list[tuple[tuple[Caller, bool], int]], most: int) -> None:
    places, taken = Places(most, "reads"), Counter[Caller]()
    for (caller, trusted), count in steps:
        if count < 0:
            if left := min(-count, taken[caller]):
                places.leave(caller, left)
                taken[caller] -= left
            continue
        count += 1
        of = Counter[object]()
        for one, number in taken.items():
            of.update(dict.fromkeys(one, number))
        over = [party for party in caller if of[party] + count > max(1, party[0].part * most)]
        over = [party for party in over if party[0].binds_trusted or not trusted]
        fits = taken.total() + count <= most - (0 if trusted else most // RESERVED)
        try:
            places.take(caller, count, trusted=trusted)
        except OverShareError:
            assert over
        except BusyError:
            assert not over
            assert not fits
        else:
            assert fits
            assert not over
            taken[caller] += count
        assert len(places) == taken.total()
    for caller in taken.elements():
        places.leave(caller)
    assert (len(places), places._of) == (0, {})


def filled(places: Places, caller: Caller) -> int:
    """How many places this caller gets when he takes all that he can."""
    before = len(places)
    with suppress(OverShareError):
        while True:
            places.take(caller)
    return len(places) - before


def test_one_client_without_a_token_blocks_no_other() -> None:
    places = Places(64, "reads")
    assert [filled(places, ((UNAUTHENTICATED, ""), (OF_CONNECTION, number))) for number in range(3)] == [16, 0, 0]
    assert [filled(places, ((OF_TOKEN, "a"), (OF_CONNECTION, number))) for number in (7, 8)] == [16, 16]
    places.take(((OF_TOKEN, "c"),), 10)
    places.take(((OF_TOKEN, "d"),), 2)
    with pytest.raises(BusyError):
        places.take(((OF_TOKEN, "d"),))
    places.take(((OF_TOKEN, "root"),), 4, trusted=True)


def test_a_place_is_held_for_a_block_or_a_request() -> None:
    places = Places(4, "bytes")
    with places.one(((OF_TOKEN, "a"),)):
        assert len(places) == 1
    held = Held(places, ((OF_TOKEN, "a"),))
    held.take(2)
    held.take(1)
    with pytest.raises(OverShareError):
        held.take(1)
    held.leave(1)
    held.leave(9)
    held.leave(9)
    assert (held.count, len(places)) == (0, 0)
