"""Paused work holds no lock that another connection needs."""

import threading
from collections.abc import Callable
from contextlib import closing
from functools import cached_property

import pytest

from coordd.state.rows import Rows
from tests.support.state.empty import open_state

READS: dict[str, Callable[[Rows], object]] = {
    "mirrors": lambda rows: rows.copied,
    "shard map": lambda rows: rows.places,
    "intents": lambda rows: rows.intent_footprints,
}


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_cache_can_be_filled_while_a_task_is_paused_filling_its_own(read: Callable[[Rows], object]) -> None:
    with closing(open_state()) as paused, closing(open_state()) as other:
        paused._rows.homes.count = 1  # an empty table is not read at all
        loop = threading.Thread(target=read, args=(other._rows,))
        blocked: list[bool] = []

        def pause() -> bool:
            if not blocked:
                loop.start()
                loop.join(30)
                blocked.append(loop.is_alive())
            return True

        paused.meter.run(lambda: read(paused._rows), 0, pause)
        loop.join()
        assert blocked == [False]


def test_cached_attribute_is_computed_once_until_it_is_invalidated() -> None:
    with closing(open_state()) as machine:
        rows = machine._rows
        first = rows.places
        assert rows.places is first
        assert isinstance(Rows.places, cached_property)
        rows.invalidate_prefix_caches()
        assert rows.places is not first
