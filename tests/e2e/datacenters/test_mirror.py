"""Two clusters, one of which copies keys of the other, with real servers on both sides."""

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
from tests.e2e.datacenters.test_datacenters import coordctl, named
from tests.support.waiting import TIMEOUT_S, wait_for


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[Cluster, Cluster]]:
    """dc1 writes, and dc2 follows."""
    with ExitStack() as stack:
        one, other = (stack.enter_context(named(name)) for name in ("dc1", "dc2"))
        coordctl(one, "operator", "history", "on")
        coordctl(other, "operator", "history", "on")
        coordctl(one, "datacenter", "invite", "--out", str(tmp_path / "file"))
        coordctl(other, "datacenter", "join", str(tmp_path / "file"))
        yield one, other


def content(cluster: Cluster) -> dict[str, bytes]:
    with cluster.client(timeout=TIMEOUT_S) as client:
        return {pair.key: pair.value for pair in client.kv_list("app/")}


def copies(cluster: Cluster) -> dict[str, Any]:
    (row,) = json.loads(coordctl(cluster, "kv", "copies", "--output", "json"))
    return row


def same(one: Cluster, other: Cluster) -> None:
    wait_for(lambda: content(one) == content(other), "the same keys at both ends")


class Writer(threading.Thread):
    """Writes numbers until it is refused, and knows what was acknowledged."""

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
    one, other = pair
    with one.client(timeout=TIMEOUT_S) as client:
        for number in range(100):
            client.kv_put(f"app/{number}", b"first")
        coordctl(other, "kv", "follow", "app/", "--from", "dc1")
        same(one, other)
        assert "write there" in coordctl(other, "kv", "put", "app/1", "x", code=1)
        writer = Writer(client)
        writer.start()
        one.servers[0].partition()
        one.servers[0].reconnect()
        other.servers[0].kill()
        other.servers[0].start()
        client.kv_delete("app/77")
        one.servers[0].kill()
        one.servers[0].start()
        writer.ended.set()
        writer.join()
    same(one, other)
    assert "app/77" not in content(other)
    assert copies(other)["whole"]


def test_the_side_that_was_in_charge_comes_back_read_only(pair: tuple[Cluster, Cluster]) -> None:
    one, other = pair
    with one.client(timeout=TIMEOUT_S) as here, other.client(timeout=TIMEOUT_S) as there:
        for number in range(50):
            here.kv_put(f"app/{number}", b"0")
        coordctl(other, "kv", "follow", "app/", "--from", "dc1")
        same(one, other)
        writer = Writer(here)
        writer.start()
        wait_for(lambda: len(writer.acknowledged) > 50, "writes")
        coordctl(other, "kv", "promote", "app/")
        there.kv_put("app/new", b"there")
        writer.join(TIMEOUT_S)
        assert not writer.is_alive()  # it was refused
        same(one, other)
        last = {number % 50: number for number in writer.acknowledged}
        aside = {row["key"]: row["value"] for row in json.loads(coordctl(one, "kv", "aside", "app/", "-o", "json"))}
        kept = content(one)
        for key, number in last.items():
            assert b"%d" % number == kept[f"app/{key}"] or str(number) == aside[f"app/{key}"]
        assert copies(one)["datacenter"] == "dc2"
        assert copies(other)["in_charge"]


def test_a_restored_backup_deletes_nothing_without_a_question(tmp_path: Path, pair: tuple[Cluster, Cluster]) -> None:
    one, other = pair
    with one.client(timeout=TIMEOUT_S) as client:
        for number in range(5):
            client.kv_put(f"app/{number}", b"old")
        coordctl(one, "backup", "save", str(tmp_path / "backup"))
        for number in range(3, 20):
            client.kv_put(f"app/{number}", b"new")
        coordctl(other, "kv", "follow", "app/", "--from", "dc1")
        same(one, other)
        before = content(other)
        coordctl(one, "backup", "restore", str(tmp_path / "backup"))
        wait_for(lambda: copies(other)["stopped"], "the question")
        assert content(other).keys() == before.keys()
        coordctl(other, "kv", "follow", "app/", "--from", "dc1", "--delete-missing")
        same(one, other)
        assert content(other) == {f"app/{number}": b"old" for number in range(5)}
        aside = {row["key"]: row["value"] for row in json.loads(coordctl(other, "kv", "aside", "app/", "-o", "json"))}
        assert aside == {f"app/{number}": "new" for number in range(3, 20)}


def test_prefix_is_followed_only_if_it_can_be_mirrored(tmp_path: Path) -> None:
    with named("dc1") as one, named("dc2") as other:
        coordctl(one, "datacenter", "invite", "--out", str(tmp_path / "file"))
        coordctl(other, "datacenter", "join", str(tmp_path / "file"))
        assert "It says: the cluster keeps no history" in coordctl(
            other, "kv", "follow", "app/", "--from", "dc1", code=1
        )
        coordctl(other, "kv", "put", "app/a", "of dc2")  # nothing was closed
        coordctl(other, "kv", "delete", "app/a")
        coordctl(one, "operator", "history", "on")
        coordctl(other, "kv", "follow", "app/", "--from", "dc1")
        assert "is a copy here" in coordctl(one, "kv", "follow", "app/", "--from", "dc2", code=1)
        coordctl(one, "kv", "put", "app/a", "of dc1")
        wait_for(lambda: content(other) == {"app/a": b"of dc1"}, "the copy")
        wait_for(lambda: copies(other)["whole"], "a whole copy")
        coordctl(other, "kv", "promote", "app/")  # dc2 kept no history until now
        coordctl(other, "kv", "put", "app/b", "of dc2")
        same(one, other)
        coordctl(other, "operator", "history", "off")
        coordctl(other, "kv", "put", "app/c", "of dc2")
        trouble = wait_for(lambda: copies(one)["trouble"], "the refusal of dc2")
        assert str(trouble).startswith("dc2 says: the cluster keeps no history")
