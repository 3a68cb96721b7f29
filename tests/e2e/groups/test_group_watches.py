"""etcd's watches on keys that are stored in a Raft group."""

import pytest

from tests.e2e.groups.test_group_clients import MOVED, World, world

__all__ = ["world"]


def test_watch_gets_the_events_of_a_group_until_the_keys_move_back(world: World) -> None:
    world.move()
    watch = world.api.watch(MOVED, world.api.put(f"{MOVED}1", "1").header.revision)
    assert next(watch).kv.value == b"1"
    world.api.put(f"{MOVED}1", "2")
    assert next(watch).kv.value == b"2"
    world.move(back=True)
    with pytest.raises(AssertionError, match="compact_revision"):
        next(watch)


def test_watch_is_cancelled_when_a_part_of_its_range_moves(world: World) -> None:
    watch = world.api.watch(MOVED[:-1], world.api.put(f"{MOVED}1", "1").header.revision)
    assert next(watch).kv.value == b"1"
    world.move()
    with pytest.raises(AssertionError, match="live in metrics"):
        next(watch)
