"""Tests that every kind of client follows keys that move to a Raft group and back."""

import contextlib
import json
import threading
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from coordd.client import Client, JobRun, KvGet, PeriodicJob
from coordd.client.protocol.routing import cluster_of
from coordd.errors import CompactedError, ConflictError
from coordd.messages.client import View
from coordd.messages.groups import Groups, ListGroups, MoveKeys
from coordd.messages.keyspace import SetHistory
from coordd.messages.mirror import FollowKeys
from tests.e2e.etcd_agent import EtcdAgent
from tests.support.group_cluster import GroupCluster, try_remove_group
from tests.support.waiting import TIMEOUT_S, wait_for

MOVED = "metrics/"


class GroupDeployment:
    """A server with the group `metrics`, an agent, and clients of each."""

    def __init__(self, directory: Path) -> None:
        self.cluster = GroupCluster(directory, 1)

    def __enter__(self) -> GroupDeployment:
        self.cluster.__enter__()
        self.cluster.bootstrap()
        self.cluster.add_group("metrics")
        self.cluster.wait_for_group("metrics")
        self.main = self.cluster.client(timeout=TIMEOUT_S)
        self.group = self.cluster.group_client("metrics")
        for client in (self.main, self.group):
            client.write(SetHistory(first_use=True))
        self.api = EtcdAgent(self.cluster)
        self.agent = self.api.agent
        self.local = Client(agent=f"ipc://{self.agent.socket}", timeout=TIMEOUT_S)
        return self

    def __exit__(self, *exception: object) -> None:
        for client in (self.local, self.main, self.group):
            client.close()
        self.agent.kill()
        self.cluster.__exit__(*exception)

    def owner(self) -> str:
        groups = self.main.read(ListGroups()).value
        assert isinstance(groups, Groups)
        return next((shard.cluster for shard in groups.homes if shard.prefix == MOVED and shard.stage == 2), "")

    def move(self, *, back: bool = False) -> None:
        source, target = (self.group, self.main) if back else (self.main, self.group)
        names = ("metrics", "test") if back else ("test", "metrics")
        target.write(FollowKeys(MOVED, names[0], deletions=True))

        def start_move() -> bool:
            with contextlib.suppress(ConflictError):  # the previous move may still be running
                source.write(MoveKeys(MOVED, names[1]))
                return True
            return False

        wait_for(start_move, "the keys to leave")
        wait_for(lambda: self.owner() == ("" if back else "metrics"), "the move to finish")

    def http(self, method: str, path: str, body: bytes | None = None) -> tuple[str, str]:
        """Return the body and the index of the response."""
        request = urllib.request.Request(self.agent.http + path, data=body, method=method)
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
            return response.read().decode(), response.headers.get("X-Consul-Index", "")


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[GroupDeployment]:
    with GroupDeployment(tmp_path) as deployment:
        yield deployment


class Writer(threading.Thread):
    """Writes increasing numbers to one key."""

    def __init__(self, put: Callable[[str, bytes], object], key: str) -> None:
        super().__init__(daemon=True)
        self.put, self.key = put, key
        self.number = 0
        self.stopping = threading.Event()
        self.failure: Exception | None = None

    def run(self) -> None:
        try:
            while not self.stopping.wait(0.002):
                self.put(self.key, b"%d" % (self.number + 1))
                self.number += 1
        except Exception as error:
            self.failure = error


def test_moving_keys_is_invisible_to_clients(deployment: GroupDeployment) -> None:
    deployment.main.kv_put("app/1", b"stays")
    puts: list[Callable[[str, bytes], object]] = [
        deployment.main.kv_put,
        deployment.local.kv_put,
        lambda key, value: deployment.http("PUT", f"/v1/kv/{key}", value),
        lambda key, value: deployment.api.put(key, value.decode()),
    ]
    writers = [Writer(put, f"{MOVED}{number}") for number, put in enumerate(puts)]
    for writer in writers:
        writer.start()
    wait_for_writes(writers)
    deployment.move()
    wait_for_writes(writers)
    expected = finish(writers)
    for client in (deployment.main, deployment.local):
        assert {pair.key: pair.value for pair in client.kv_list(MOVED)} == expected
        assert client.kv_keys() == ("app/1", *expected)
        assert client.kv_keys(separator="/") == ("app/", MOVED)
    assert json.loads(deployment.http("GET", "/v1/kv/?keys")[0]) == ["app/1", *expected]
    assert {pair.key: pair.value for pair in deployment.group.kv_list(MOVED)} == expected

    writers = [Writer(put, f"{MOVED}{number}") for number, put in enumerate(puts)]
    for writer in writers:
        writer.start()
    wait_for_writes(writers)
    deployment.move(back=True)
    wait_for_writes(writers)
    wait_for(lambda: try_remove_group(deployment.main, "metrics"), "the last of the keys to arrive")
    wait_for_writes(writers)
    expected = finish(writers)
    for client in (deployment.main, deployment.local):
        assert {pair.key: pair.value for pair in client.kv_list(MOVED)} == expected


def wait_for_writes(writers: list[Writer]) -> None:
    """Wait until each writer has written 20 more values or has failed."""
    minimum = [writer.number + 20 for writer in writers]
    wait_for(
        lambda: all(writer.number > target or writer.failure for writer, target in zip(writers, minimum, strict=True)),
        "writes",
    )


def finish(writers: list[Writer]) -> dict[str, bytes]:
    """Stop the writers, and return the expected values."""
    for writer in writers:
        writer.stopping.set()
        writer.join()
        assert writer.failure is None, (writer.key, writer.failure)
    return {writer.key: b"%d" % writer.number for writer in writers}


def test_blocking_read_sees_a_change_in_the_group(deployment: GroupDeployment) -> None:
    key = f"{MOVED}1"
    deployment.main.kv_put(key, b"old")
    views: list[View] = []
    subscribed = [client.subscribe(KvGet(key), views.append) for client in (deployment.main, deployment.local)]
    _, index = deployment.http("GET", f"/v1/kv/{key}?raw")
    values: list[str] = []

    def wait() -> None:
        value, at = "old", index
        while value == "old":
            value, at = deployment.http("GET", f"/v1/kv/{key}?raw&index={at}&wait=50s")
        values.append(value)

    watching = threading.Thread(target=wait)
    watching.start()
    deployment.move()
    deployment.http("PUT", f"/v1/kv/{key}", b"new")
    watching.join(TIMEOUT_S)
    assert values == ["new"]
    wait_for(lambda: sum(view.value.pairs[0].value == b"new" for view in views) == 2, "both subscriptions")
    assert cluster_of(int(deployment.http("GET", f"/v1/kv/{key}?cached")[1])) == 1
    for subscription in subscribed:
        subscription.close()


def test_change_follower_is_notified_that_the_keys_moved(deployment: GroupDeployment) -> None:
    changes = [client.changes(MOVED) for client in (deployment.main, deployment.local)]
    hints: list[object] = []

    def follow(events: Iterator[object]) -> None:
        try:
            for _ in events:
                pass
        except CompactedError as error:
            hints.append(int(error.hint))
        except Exception as error:
            hints.append(error)

    followers = [threading.Thread(target=follow, args=(stream,), daemon=True) for stream in changes]
    for follower in followers:
        follower.start()
    watch = deployment.api.watch(MOVED, deployment.api.put(f"{MOVED}1", "1").header.revision)
    next(watch)
    deployment.move()
    for follower in followers:
        follower.join(TIMEOUT_S)
    with pytest.raises(AssertionError, match="compact_revision"):
        next(watch)
    deployment.main.kv_put(f"{MOVED}1", b"2")
    for client, since in zip((deployment.main, deployment.local), hints, strict=True):
        assert isinstance(since, int)
        assert next(iter(client.changes(MOVED, since=since))).events[0].pair.value == b"2"


def test_lease_is_renewed_and_lists_its_keys_while_a_group_exists(deployment: GroupDeployment) -> None:
    deployment.move()
    lease = deployment.api.ask("lease/grant", {"TTL": 3600})["ID"]
    deployment.api.put("leased", "v", lease=int(lease))
    assert deployment.api.ask("lease/keepalive", {"ID": lease})["result"]["TTL"] == "3600"
    assert deployment.api.ask("lease/timetolive", {"ID": lease, "keys": True})["keys"] == ["bGVhc2Vk"]


def test_watch_gets_the_events_of_a_group_until_the_keys_move_back(deployment: GroupDeployment) -> None:
    deployment.move()
    watch = deployment.api.watch(MOVED, deployment.api.put(f"{MOVED}1", "1").header.revision)
    assert next(watch).kv.value == b"1"
    deployment.api.put(f"{MOVED}1", "2")
    assert next(watch).kv.value == b"2"
    deployment.move(back=True)
    with pytest.raises(AssertionError, match="compact_revision"):
        next(watch)


def test_watch_is_cancelled_when_a_part_of_its_range_moves(deployment: GroupDeployment) -> None:
    watch = deployment.api.watch(MOVED[:-1], deployment.api.put(f"{MOVED}1", "1").header.revision)
    assert next(watch).kv.value == b"1"
    deployment.move()
    with pytest.raises(AssertionError, match="live in metrics"):
        next(watch)


def test_periodic_job_runs_with_its_record_in_a_group(deployment: GroupDeployment) -> None:
    deployment.move()
    runs: list[JobRun] = []
    with PeriodicJob(deployment.local, f"{MOVED}report", 1, runs.append, ttl=3600) as job:
        wait_for(lambda: runs and runs[-1].last_success, "a second run")
    assert job.error is None
    assert len(json.loads(deployment.group.kv_get(f"{MOVED}report/.done/turns").value)) == len(runs)
