"""A recursive deletion whose prefix moves between two of its steps, or whose root cluster has no leader."""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from typing import Any

import pytest
from msgspec.structs import replace

from coordd.client import Client
from coordd.client._sync.run import follow
from coordd.client.recipes.deletion import delete_tree
from coordd.client.request_types import ClientRequest
from coordd.errors import ConflictError, NoLeaderError
from coordd.messages.client import Read, Write
from coordd.messages.groups import ListGroups
from tests.support.agents import run_coordctl
from tests.support.deletions import fill
from tests.support.group_cluster import GroupCluster

_KEYS = 600
_UNTIL = 1 << 40
"""This bound spares no key, but makes a small deletion take steps."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GroupCluster]:
    with GroupCluster(tmp_path_factory.mktemp("deletions"), 1) as cluster:
        cluster.bootstrap()
        cluster.add_group("g")
        cluster.wait_for_group("g")
        with cluster.client() as client:
            for number in range(300):  # the root's indexes are then higher than the group's
                client.kv_put("padding", str(number))
        yield cluster


def move(cluster: GroupCluster, prefix: str, *owners: str) -> None:
    for owner in owners:
        run_coordctl(cluster, "group", "move", prefix, "--to", owner)


def fill_and_delete(client: Client, prefix: str, write_number: int, before_write: Callable[[], object]) -> None:
    """Fill a prefix and delete it. Call `before_write` just before the step with this number is sent."""
    for transaction in fill(prefix, _KEYS):
        client.transact(transaction.steps)
    writes = 0

    def ask(request: ClientRequest[Any]) -> Any:
        nonlocal writes
        if isinstance(request.body, Write) and (writes := writes + 1) == write_number:
            before_write()
        return client.ask(request)

    follow(delete_tree(prefix, _UNTIL), ask)


@pytest.mark.parametrize(
    ("prefix", "first", "moved", "owners"),
    [("in/", ["g"], "in/", ["test"]), ("back/", [], "back/", ["g", "test"]), ("part/", [], "part/005", ["g"])],
    ids=["to a longer log", "there and back", "a part"],
)
def test_deletion_fails_if_a_move_leaves_old_keys(
    cluster: GroupCluster, prefix: str, first: list[str], moved: str, owners: list[str]
) -> None:
    move(cluster, prefix, *first)
    with cluster.client() as client:
        with pytest.raises(ConflictError):
            fill_and_delete(client, prefix, 2, lambda: move(cluster, moved, *owners))
        assert client.kv_keys(prefix)


def test_deletion_stops_after_a_move_to_a_shorter_log(cluster: GroupCluster) -> None:
    with cluster.client() as client:
        with pytest.raises(ConflictError, match="repeat"):
            fill_and_delete(client, "out/", 2, lambda: (client.kv_put("out/new", ""), move(cluster, "out/", "g")))
        assert client.kv_get("out/new") is not None
        client.kv_delete_prefix("out/")
        assert client.kv_keys("out/") == ()


def test_move_of_another_prefix_does_not_fail_a_complete_deletion(cluster: GroupCluster) -> None:
    with cluster.client() as client:
        fill_and_delete(client, "stays/", 2, lambda: move(cluster, "other/", "g"))
        assert client.kv_keys("stays/") == ()


@pytest.mark.parametrize("count", [1, _KEYS])
def test_deletion_in_a_group_needs_no_root_leader(cluster: GroupCluster, count: int) -> None:
    move(cluster, prefix := f"outage{count}/", "g")
    with cluster.client() as client:
        for transaction in fill(prefix, count):
            client.transact(transaction.steps)

        def ask(request: ClientRequest[Any]) -> Any:
            if isinstance(request.body, Read) and isinstance(request.body.query, ListGroups):
                raise NoLeaderError("the root cluster has no leader")
            return client.ask(request)

        follow(delete_tree(prefix, _UNTIL), ask)
        assert client.kv_keys(prefix) == ()


@pytest.mark.parametrize(
    ("owners", "lost_lookup", "moves"),
    [(["g"], 1, False), (["g"], 3, False), ([], 1, False), (["g"], 1, True)],
    ids=["first", "last", "root", "moved"],
)
def test_slow_root_causes_a_conflict_only_after_a_move(
    cluster: GroupCluster, owners: list[str], lost_lookup: int, moves: bool
) -> None:
    move(cluster, prefix := f"slow{len(owners)}{lost_lookup}{moves}/", *owners)
    lookups = writes = 0
    with cluster.client() as client:
        for transaction in fill(prefix, _KEYS):
            client.transact(transaction.steps)

        def ask(request: ClientRequest[Any]) -> Any:
            nonlocal lookups, writes
            is_lookup = isinstance(request.body, Read) and isinstance(request.body.query, ListGroups)
            if is_lookup and (lookups := lookups + 1) == lost_lookup:
                raise NoLeaderError("the root cluster has no leader")
            if isinstance(request.body, Write) and (writes := writes + 1) == 2:
                client.kv_put(f"{prefix}new", "")
                if moves:
                    move(cluster, prefix, "test")
            return client.ask(request)

        with pytest.raises(ConflictError) if moves else nullcontext():
            follow(delete_tree(prefix, _UNTIL), ask)
        assert moves or client.kv_keys(prefix) == (f"{prefix}new",)


def test_rising_topic_floor_is_not_taken_for_a_move(cluster: GroupCluster) -> None:
    """After many deletions, the shard map has the index of the oldest remembered change."""
    floors = iter(range(1, 100))
    with cluster.client() as client:
        for transaction in fill("floor/", _KEYS):
            client.transact(transaction.steps)

        def ask(request: ClientRequest[Any]) -> Any:
            result = client.ask(request)
            if isinstance(request.body, Write):
                client.kv_put("floor/new", str(result.index))
                return result
            return replace(result, index=next(floors))

        follow(delete_tree("floor/", _UNTIL), ask)
        assert client.kv_keys("floor/") == ("floor/new",)
