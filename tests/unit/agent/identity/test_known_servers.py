"""Which lists of servers the agent saves and shows, and when it tries its fallback servers."""

import asyncio
from collections.abc import Coroutine, Iterator, Mapping
from pathlib import Path

import pytest
from msgspec.structs import replace

from coordd.messages.client import ServerInfo
from coordd.types import ServerId
from coordd_agent.identity import known_servers
from coordd_agent.identity.known_servers import KnownServers
from coordd_agent.services.identity import InitialServers
from coordd_agent.services.persistence import Persistence

CONFIGURED, LEARNED = {"a:2": "ka"}, {"b:2": "kb"}
SAME_CLUSTER = InitialServers(LEARNED, {}, is_same_cluster=True)
FALLBACK = InitialServers({}, LEARNED, is_same_cluster=True)
NEW_KEY = InitialServers({}, {}, is_same_cluster=False, join_ports={"b:3": "new"})
A, B = (ServerInfo(ServerId(name), f"{name}:1", f"{name}:2", f"k{name}", voter=True, leader=False) for name in "ab")


class FakeClient:
    """Reports lists to a `KnownServers`, and waits until they are on disk."""

    def __init__(self, persistence: Persistence, initial: InitialServers = SAME_CLUSTER) -> None:
        self.connected: frozenset[str] = frozenset()
        self.cluster_members: tuple[ServerInfo, ...] = ()
        self.cluster_members_index = (0, 0)
        self.asked: dict[str, str] = {}
        self._writes: list[Coroutine[None, None, None]] = []
        members = persistence.members()
        self.known = KnownServers(CONFIGURED, initial, members, persistence, lambda: self, self._writes.append)

    def also_ask(self, servers: Mapping[str, str]) -> None:
        self.asked |= servers

    async def report_members(self, index: int, *members: ServerInfo) -> None:
        self.cluster_members, self.cluster_members_index = members, (1, index)
        self.known.members_changed(members)
        await self._flush()

    async def report_servers(self, servers: Mapping[str, str]) -> None:
        self.known.servers_learned(servers)
        await self._flush()

    async def _flush(self) -> None:
        await asyncio.gather(*self._writes)
        self._writes.clear()


@pytest.fixture
def persistence(tmp_path: Path) -> Iterator[Persistence]:
    persistence = Persistence(tmp_path)
    yield persistence
    persistence.close()


async def test_members_survive_a_restart_without_their_leader(persistence: Persistence) -> None:
    await FakeClient(persistence).report_members(5, replace(A, leader=True), B)
    restarted = FakeClient(persistence).known
    assert restarted.members == restarted.former_members == (A, B)


async def test_older_members_replace_the_saved_ones_only_with_a_leader(persistence: Persistence) -> None:
    await FakeClient(persistence).report_members(5, A, B)
    client = FakeClient(persistence)
    await client.report_members(4, A)
    assert client.known.members == persistence.members() == (A, B)
    await client.report_members(4, replace(A, leader=True))
    assert (client.known.members, persistence.members()) == (client.cluster_members, (A,))


async def test_saved_members_are_ignored_after_a_change_of_keys(persistence: Persistence) -> None:
    await FakeClient(persistence).report_members(5, A, B)
    known = FakeClient(persistence, NEW_KEY).known
    assert known.members == ()
    assert [server.id for server in known.former_members] == ["a:2"]


async def test_servers_are_saved_only_once_one_has_proved_the_new_key(persistence: Persistence) -> None:
    client = FakeClient(persistence, NEW_KEY)
    await client.report_servers(LEARNED)
    assert not persistence.identity(with_token=False).servers
    await client.report_members(1, B)
    await client.report_servers(LEARNED)
    assert persistence.identity(with_token=False).servers == LEARNED


@pytest.mark.parametrize("is_connected", [False, True])
async def test_fallback_servers_are_kept_and_tried_only_without_a_connection(
    persistence: Persistence, monkeypatch: pytest.MonkeyPatch, is_connected: bool
) -> None:
    monkeypatch.setattr(known_servers, "FALLBACK_DELAY_S", 0.0)
    await persistence.save_servers(LEARNED)
    client = FakeClient(persistence, FALLBACK)
    client.connected = frozenset(CONFIGURED if is_connected else ())
    await client.report_servers(CONFIGURED)
    await client.known.try_fallback_servers()
    assert client.asked == ({} if is_connected else LEARNED)
    assert persistence.identity(with_token=False).servers == (CONFIGURED if is_connected else LEARNED)


async def test_outdated_configured_key_is_logged(persistence: Persistence, caplog: pytest.LogCaptureFixture) -> None:
    await FakeClient(persistence).report_servers({"a:2": "rotated"})
    assert "a:2 has a different key" in caplog.text
