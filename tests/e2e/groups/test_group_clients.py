"""Programs whose keys move to a group and back, with a real server and agent: each client follows them by itself."""

import contextlib
import json
import threading
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from coordd.client import Client, KvGet
from coordd.client.routing import cluster_of
from coordd.errors import CompactedError, ConflictError
from coordd.messages.client import View
from coordd.messages.groups import Groups, ListGroups, MoveKeys
from coordd.messages.keyspace import SetHistory
from coordd.messages.mirror import FollowKeys
from tests.e2e.groups.cluster import GroupCluster, removed
from tests.e2e.keys.test_etcd import Api
from tests.support.waiting import TIMEOUT_S, wait_for

MOVED = "metrics/"


class World:
    """A server with the group metrics, and an agent."""

    def __init__(self, directory: Path) -> None:
        self.cluster = GroupCluster(directory, 1)

    def __enter__(self) -> "World":
        self.cluster.__enter__()
        self.cluster.bootstrap()
        self.cluster.add_group("metrics")
        self.cluster.reached("metrics")
        self.main = self.cluster.client(timeout=TIMEOUT_S)
        self.group = self.cluster.group_client("metrics")
        for client in (self.main, self.group):
            client.write(SetHistory(first_use=True))
        self.api = Api(self.cluster)
        self.agent = self.api.agent
        self.local = Client(agent=f"ipc://{self.agent.socket}", timeout=TIMEOUT_S)
        return self

    def __exit__(self, *exception: object) -> None:
        for client in (self.local, self.main, self.group):
            client.close()
        self.agent.kill()
        self.cluster.__exit__(*exception)

    def home(self) -> str:
        found = self.main.read(ListGroups()).value
        assert isinstance(found, Groups)
        return next((one.cluster for one in found.homes if one.prefix == MOVED and one.stage == 2), "")

    def move(self, *, back: bool = False) -> None:
        source, target = (self.group, self.main) if back else (self.main, self.group)
        names = ("metrics", "test") if back else ("test", "metrics")
        target.write(FollowKeys(MOVED, names[0], deletions=True))

        def let_go() -> bool:
            with contextlib.suppress(ConflictError):  # it may still be busy with the move before
                source.write(MoveKeys(MOVED, names[1]))
                return True
            return False

        wait_for(let_go, "the keys to leave")
        wait_for(lambda: self.home() == ("" if back else "metrics"), "the keys to live there alone")

    def http(self, method: str, path: str, body: bytes | None = None) -> tuple[str, str]:
        """The content and index of an answer."""
        request = urllib.request.Request(self.agent.http + path, data=body, method=method)
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as answer:
            return answer.read().decode(), answer.headers.get("X-Consul-Index", "")


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    with World(tmp_path) as world:
        yield world


class Writer(threading.Thread):
    """Adds numbers to a key of its own, whose last one must stand there in the end."""

    def __init__(self, put: Callable[[str, bytes], object], key: str) -> None:
        super().__init__(daemon=True)
        self.put, self.key = put, key
        self.number = 0
        self.suffix = threading.Event()
        self.failure: Exception | None = None

    def run(self) -> None:
        try:
            while not self.suffix.wait(0.002):
                self.put(self.key, b"%d" % (self.number + 1))
                self.number += 1
        except Exception as error:
            self.failure = error


def test_moving_keys_is_invisible_to_clients(world: World) -> None:
    world.main.kv_put("app/1", b"stays")
    ways: list[Callable[[str, bytes], object]] = [
        world.main.kv_put,
        world.local.kv_put,
        lambda key, value: world.http("PUT", f"/v1/kv/{key}", value),
        lambda key, value: world.api.put(key, value.decode()),
    ]
    writers = [Writer(way, f"{MOVED}{number}") for number, way in enumerate(ways)]
    for writer in writers:
        writer.start()
    more(writers)
    world.move()
    more(writers)
    expected = finish(writers)
    for client in (world.main, world.local):
        assert {pair.key: pair.value for pair in client.kv_list(MOVED)} == expected
        assert client.kv_keys() == ("app/1", *expected)
        assert client.kv_keys(separator="/") == ("app/", MOVED)
    assert json.loads(world.http("GET", "/v1/kv/?keys")[0]) == ["app/1", *expected]
    assert {pair.key: pair.value for pair in world.group.kv_list(MOVED)} == expected

    writers = [Writer(way, f"{MOVED}{number}") for number, way in enumerate(ways)]
    for writer in writers:
        writer.start()
    more(writers)
    world.move(back=True)
    more(writers)
    wait_for(lambda: removed(world.main, "metrics"), "the last of the keys to arrive")
    more(writers)
    expected = finish(writers)
    for client in (world.main, world.local):
        assert {pair.key: pair.value for pair in client.kv_list(MOVED)} == expected


def more(writers: list[Writer]) -> None:
    """Wait until each has written some times more, or has failed."""
    minimum = [writer.number + 20 for writer in writers]
    wait_for(
        lambda: all(one.number > maximum or one.failure for one, maximum in zip(writers, minimum, strict=True)),
        "writes",
    )


def finish(writers: list[Writer]) -> dict[str, bytes]:
    """Return what the keys must hold now."""
    for writer in writers:
        writer.suffix.set()
        writer.join()
        assert writer.failure is None, (writer.key, writer.failure)
    return {writer.key: b"%d" % writer.number for writer in writers}


def test_blocking_read_sees_a_change_in_the_group(world: World) -> None:
    key = f"{MOVED}1"
    world.main.kv_put(key, b"old")
    views: list[View] = []
    subscribed = [client.subscribe(KvGet(key), views.append) for client in (world.main, world.local)]  # type: ignore[arg-type]
    _, index = world.http("GET", f"/v1/kv/{key}?raw")
    told: list[str] = []

    def wait() -> None:
        found, at = "old", index
        while found == "old":
            found, at = world.http("GET", f"/v1/kv/{key}?raw&index={at}&wait=50s")
        told.append(found)

    watching = threading.Thread(target=wait)
    watching.start()
    world.move()
    world.http("PUT", f"/v1/kv/{key}", b"new")
    watching.join(TIMEOUT_S)
    assert told == ["new"]
    wait_for(lambda: sum(view.value.pairs[0].value == b"new" for view in views) == 2, "both subscriptions")  # type: ignore[union-attr]
    assert cluster_of(int(world.http("GET", f"/v1/kv/{key}?cached")[1])) == 1
    for one in subscribed:
        one.close()


def test_change_follower_is_notified_that_the_keys_moved(world: World) -> None:
    changes = [client.changes(MOVED) for client in (world.main, world.local)]
    told: list[object] = []

    def follow(events: Iterator[object]) -> None:
        try:
            for _ in events:
                pass
        except CompactedError as error:
            told.append(int(error.hint))
        except Exception as error:
            told.append(error)

    followers = [threading.Thread(target=follow, args=(one,), daemon=True) for one in changes]
    for follower in followers:
        follower.start()
    watch = world.api.watch(MOVED, world.api.put(f"{MOVED}1", "1").header.revision)
    next(watch)
    world.move()
    for follower in followers:
        follower.join(TIMEOUT_S)
    with pytest.raises(AssertionError, match="compact_revision"):
        next(watch)
    world.main.kv_put(f"{MOVED}1", b"2")
    for client, since in zip((world.main, world.local), told, strict=True):
        assert isinstance(since, int)
        assert next(iter(client.changes(MOVED, since=since))).events[0].pair.value == b"2"


def test_lease_is_renewed_and_lists_its_keys_while_a_group_exists(world: World) -> None:
    world.move()
    lease = world.api.ask("lease/grant", {"TTL": 600})["ID"]
    world.api.put("leased", "v", lease=int(lease))
    assert world.api.ask("lease/keepalive", {"ID": lease})["result"]["TTL"] == "600"
    assert world.api.ask("lease/timetolive", {"ID": lease, "keys": True})["keys"] == ["bGVhc2Vk"]
