"""Tests that each chunk crosses a slow link once, although it takes longer than a client waits before it hedges."""

import io
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from coordd.backups import with_groups
from coordd.backups.archive_file import ArchiveWriter
from coordd.client import Client, request_types
from coordd.client.recipes import archives
from coordd.client.request_types import ClientRequest
from coordd.messages.client import Read
from coordd.messages.groups import GroupInfo
from coordd.messages.query import KvGet
from coordd.testing import Cluster
from coordd.testing.cluster import Server
from tests.support.cluster import put
from tests.support.slow_link import SlowLink
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.xdist_group("slow-link")

VALUE = bytes(300_000)
TRANSFER_S = 1.3


def has_value(server: Server) -> bool:
    with Client([server.address], timeout=TIMEOUT_S) as client:
        read = Read(KvGet("large"), "stale")
        return bool(client.ask(request_types.request(read, server=server.client_address)).value.pairs)


@pytest.fixture(scope="module")
def servers() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        with cluster.client(timeout=TIMEOUT_S) as client:
            put(client, "large", VALUE)
        for server in cluster.servers:
            wait_for(partial(has_value, server), f"{server.name} to catch up")
        yield cluster


@pytest.fixture
def link(servers: Cluster) -> SlowLink:
    return SlowLink(server.links[0] for server in servers.servers)


@pytest.fixture
def client(servers: Cluster, link: SlowLink) -> Iterator[Client]:
    with servers.client(timeout=TIMEOUT_S) as connected:
        yield connected


def copies_sent(link: SlowLink, client: Client, transfer: Callable[[], object]) -> int:
    """Run a transfer on the slow link, and return how often `VALUE` has crossed it. An election
    would repeat a chunk, so the transfer is then run again."""

    def term() -> object:
        """Return the current term. The read waits behind any copies that are still on the link."""
        client.kv_get("small")
        return client.info(max(client.connected)).figures["term"]

    def attempt() -> int | None:
        before = term()
        link.carried_bytes, link.bytes_per_s = 0, len(VALUE) / TRANSFER_S
        transfer()
        link.bytes_per_s = float("inf")
        is_undisturbed = term() == before
        return link.carried_bytes // len(VALUE) if is_undisturbed else None

    return wait_for(attempt, "a transfer without an election")


@pytest.mark.parametrize("stale", [False, True])
def test_save_completes_although_its_requests_are_hedged(link: SlowLink, client: Client, stale: bool) -> None:
    def ask(request: ClientRequest[Any], group: GroupInfo | None = None) -> Any:
        """Hedge like an older client or agent."""
        return client.ask(replace(request, wait=0.0, timeout=TIMEOUT_S))

    def save() -> None:
        assert with_groups.save(ask, io.BytesIO(), stale=stale).meta.rows["kv"] == 1

    assert copies_sent(link, client, save) == 1


def test_restore_uploads_each_chunk_once(link: SlowLink, client: Client) -> None:
    writer = ArchiveWriter(io.BytesIO())
    archive = writer.unpacked(client.follow(archives.save(writer)))
    assert copies_sent(link, client, lambda: client.follow(archives.restore(archive.meta.info, archive.chunks()))) == 1
