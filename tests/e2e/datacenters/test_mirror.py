"""Tests mirroring a key prefix between two datacenters."""

import json
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from coordd.client import Client
from coordd.errors import ConflictError, CoorddError
from coordd.testing import Cluster
from tests.e2e.datacenters.support import datacenter, join
from tests.support.agents import coordctl_output
from tests.support.waiting import TIMEOUT_S, wait_for


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[Cluster, Cluster]]:
    """Yield two joined datacenters with the watch history enabled."""
    with ExitStack() as stack:
        dc1, dc2 = (stack.enter_context(datacenter(name)) for name in ("dc1", "dc2"))
        coordctl_output(dc1, "operator", "history", "on")
        coordctl_output(dc2, "operator", "history", "on")
        join(dc1, dc2, tmp_path / "file")
        yield dc1, dc2


def content(cluster: Cluster) -> dict[str, bytes]:
    with cluster.client(timeout=TIMEOUT_S) as client:
        return {pair.key: pair.value for pair in client.kv_list("app/")}


def mirror_status(cluster: Cluster) -> dict[str, Any]:
    (row,) = json.loads(coordctl_output(cluster, "kv", "mirrors", "--output", "json"))
    return row


def wait_until_mirrored(dc1: Cluster, dc2: Cluster) -> None:
    wait_for(lambda: content(dc1) == content(dc2), "the same keys at both ends")


class Writer(threading.Thread):
    """Writes numbers until a write is refused, and records the acknowledged ones."""

    def __init__(self, client: Client) -> None:
        super().__init__()
        self.client = client
        self.acknowledged: list[int] = []
        self.ended = threading.Event()

    def run(self) -> None:
        number = 0
        while not self.ended.is_set():
            number += 1
            try:
                self.client.kv_put(f"app/{number % 50}", b"%d" % number)
            except ConflictError:
                return
            except CoorddError:
                continue
            self.acknowledged.append(number)


def test_prefix_is_mirrored_through_a_partition_and_kills_at_both_ends(pair: tuple[Cluster, Cluster]) -> None:
    dc1, dc2 = pair
    with dc1.client(timeout=TIMEOUT_S) as client:
        for number in range(100):
            client.kv_put(f"app/{number}", b"first")
        coordctl_output(dc2, "kv", "follow", "app/", "--from", "dc1")
        wait_until_mirrored(dc1, dc2)
        assert "write there" in coordctl_output(dc2, "kv", "put", "app/1", "x", status=1)
        writer = Writer(client)
        writer.start()
        dc1.servers[0].partition()
        dc1.servers[0].reconnect()
        dc2.servers[0].kill()
        dc2.servers[0].start()
        client.kv_delete("app/77")
        dc1.servers[0].kill()
        dc1.servers[0].start()
        writer.ended.set()
        writer.join()
    wait_until_mirrored(dc1, dc2)
    assert "app/77" not in content(dc2)
    assert mirror_status(dc2)["whole"]


def test_former_source_becomes_read_only_after_a_promotion(pair: tuple[Cluster, Cluster]) -> None:
    dc1, dc2 = pair
    with dc1.client(timeout=TIMEOUT_S) as here, dc2.client(timeout=TIMEOUT_S) as there:
        for number in range(50):
            here.kv_put(f"app/{number}", b"0")
        coordctl_output(dc2, "kv", "follow", "app/", "--from", "dc1")
        wait_until_mirrored(dc1, dc2)
        writer = Writer(here)
        writer.start()
        wait_for(lambda: len(writer.acknowledged) > 50, "writes")
        coordctl_output(dc2, "kv", "promote", "app/")
        there.kv_put("app/new", b"there")
        writer.join(TIMEOUT_S)
        assert not writer.is_alive()  # a write was refused
        wait_until_mirrored(dc1, dc2)
        last = {number % 50: number for number in writer.acknowledged}
        conflicts = {
            row["key"]: row["value"]
            for row in json.loads(coordctl_output(dc1, "kv", "conflicts", "app/", "-o", "json"))
        }
        kept = content(dc1)
        for key, number in last.items():
            assert b"%d" % number == kept[f"app/{key}"] or str(number) == conflicts[f"app/{key}"]
        assert mirror_status(dc1)["datacenter"] == "dc2"
        assert mirror_status(dc2)["in_charge"]
    assert "in dc2 first" in coordctl_output(dc1, "kv", "unfollow", "app/", status=1)
    coordctl_output(dc2, "kv", "unfollow", "app/")
    coordctl_output(dc1, "kv", "unfollow", "app/", "--force")


def test_mirror_resumes_after_a_forced_move_to_a_group_and_back(pair: tuple[Cluster, Cluster]) -> None:
    dc1, dc2 = pair
    coordctl_output(dc1, "kv", "put", "app/a", "1")
    coordctl_output(dc2, "kv", "follow", "app/", "--from", "dc1")
    wait_until_mirrored(dc1, dc2)
    coordctl_output(dc1, "group", "add", "busy")
    assert "dc2 may mirror app/" in coordctl_output(dc1, "group", "move", "app/", "--to", "busy", status=1)
    coordctl_output(dc1, "group", "move", "app/", "--to", "busy", "--force")
    coordctl_output(dc1, "group", "add", "busy", "--prefix", "app/")  # resuming needs no --force
    coordctl_output(dc1, "group", "move", "app/", "--to", "dc1")
    for value, command in (("2", "list"), ("3", "remove busy")):
        coordctl_output(dc1, "group", *command.split())
        coordctl_output(dc1, "kv", "put", "app/a", value)
        wait_until_mirrored(dc1, dc2)
    assert mirror_status(dc2)["epoch"] == 0


def test_restore_at_the_source_deletes_mirrored_keys_only_after_confirmation(
    tmp_path: Path, pair: tuple[Cluster, Cluster]
) -> None:
    dc1, dc2 = pair
    with dc1.client(timeout=TIMEOUT_S) as client:
        for number in range(5):
            client.kv_put(f"app/{number}", b"old")
        coordctl_output(dc1, "backup", "save", str(tmp_path / "backup"))
        for number in range(3, 20):
            client.kv_put(f"app/{number}", b"new")
        coordctl_output(dc2, "kv", "follow", "app/", "--from", "dc1")
        wait_until_mirrored(dc1, dc2)
        before = content(dc2)
        coordctl_output(dc1, "backup", "restore", str(tmp_path / "backup"))
        wait_for(lambda: mirror_status(dc2)["stopped"], "the mirror to stop")
        assert content(dc2).keys() == before.keys()
        coordctl_output(dc2, "kv", "follow", "app/", "--from", "dc1", "--delete-missing")
        wait_until_mirrored(dc1, dc2)
        assert content(dc2) == {f"app/{number}": b"old" for number in range(5)}
        conflicts = {
            row["key"]: row["value"]
            for row in json.loads(coordctl_output(dc2, "kv", "conflicts", "app/", "-o", "json"))
        }
        assert conflicts == {f"app/{number}": "new" for number in range(3, 20)}


def test_prefix_is_followed_only_if_it_can_be_mirrored(tmp_path: Path) -> None:
    with datacenter("dc1") as dc1, datacenter("dc2") as dc2:
        join(dc1, dc2, tmp_path / "file")
        assert "nothing was changed: the cluster keeps no history" in coordctl_output(
            dc2, "kv", "follow", "app/", "--from", "dc1", status=1
        )
        coordctl_output(dc2, "kv", "put", "app/a", "of dc2")  # the prefix is still writable
        coordctl_output(dc2, "kv", "delete", "app/a")
        coordctl_output(dc1, "operator", "history", "on")
        coordctl_output(dc2, "kv", "follow", "app/", "--from", "dc1")
        assert "is only a mirror here" in coordctl_output(dc1, "kv", "follow", "app/", "--from", "dc2", status=1)
        coordctl_output(dc1, "kv", "put", "app/a", "of dc1")
        wait_for(lambda: content(dc2) == {"app/a": b"of dc1"}, "the mirror")
        wait_for(lambda: mirror_status(dc2)["whole"], "a complete mirror")
        coordctl_output(dc2, "kv", "promote", "app/")  # dc2 kept no history until now
        coordctl_output(dc2, "kv", "put", "app/b", "of dc2")
        wait_until_mirrored(dc1, dc2)
        coordctl_output(dc2, "operator", "history", "off")
        coordctl_output(dc2, "kv", "put", "app/c", "of dc2")
        error = wait_for(lambda: mirror_status(dc1)["trouble"], "the refusal of dc2")
        assert str(error).startswith("dc2 says: the cluster keeps no history")
