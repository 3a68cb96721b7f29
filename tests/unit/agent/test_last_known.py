"""What an agent knows after a restart while no server can be reached."""

import asyncio
import stat
from pathlib import Path

import pytest

from coordd.errors import NoLeaderError
from coordd.messages.command import CheckDefinition, ServiceDefinition
from coordd.messages.query import CheckInfo, Health, HealthEntry, NodeInfo, ServiceHealth, ServiceInfo, TokenRules
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.cluster.cache import Cache
from coordd_agent.cluster.disk_cache import FILE, MAX_BYTES, LastKnown
from coordd_agent.cluster.subscriptions import Subscriptions
from coordd_agent.settings import CacheSettings
from tests.unit.agent.fakes import FakeCluster, eventually, running

WEB, LENT = ServiceHealth("web"), ServiceHealth("web", prepared="q1")


def health(service: str = "web", output: str = "a password") -> Health:
    check = CheckInfo("h2", CheckDefinition("c", "c", "passing", "web", output), "web", (), 1, 1)
    instance = ServiceInfo("h2", ServiceDefinition(service, service, port=80), 1, 1)
    return Health((HealthEntry(NodeInfo("h2", "10.0.0.2", "", {}, {}, 1, 1), instance, (check,)),))


class Agent:
    """The parts of one that take part, in a task group."""

    def __init__(self, directory: Path, group: asyncio.TaskGroup, token: str = "of dns") -> None:
        self.cluster = FakeCluster()
        self.cluster_id = ""
        self.was_claimed = self.was_claimed_before = False
        self.cluster.rules = TokenRules("a", True, False, ('{"service_prefix": {"": "read"}}',), salt="salt")
        self.cache = Cache(Subscriptions(self.cluster, group.create_task), CacheSettings())
        self.authorizers = Authorizers(self.cluster)
        self.known = LastKnown(directory, self.cache, self.authorizers, lambda: (token, {token, "own"}), self, self)

    def cut_off(self) -> None:
        self.cluster.down()
        self.authorizers._connects_until = 0.0


async def run_once(directory: Path, **views: Health) -> None:
    async with running() as group:
        agent = Agent(directory, group)
        agent.cluster.values = {
            WEB: health(),
            LENT: health(),
            **{ServiceHealth(key): one for key, one in views.items()},
        }
        await agent.cache.wait_for(agent.cluster.values)
        await agent.authorizers.of("own")
        group.create_task(agent.known.run())
        agent.cluster_id = "c1"
        agent.was_claimed = True
        agent.known.changed()
        await eventually(lambda: (directory / FILE).exists())


async def test_views_and_permissions_survive_a_restart_without_servers(tmp_path: Path) -> None:
    await run_once(tmp_path)
    file = tmp_path / FILE
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert not [word for word in ("password", "of dns", '"own"', "salt") if word in file.read_text()]
    async with running() as group:
        agent = Agent(tmp_path, group)
        agent.cut_off()
        agent.known.restore()
        assert (agent.cluster_id, agent.was_claimed_before) == ("c1", True)
        assert agent.cache.peek(WEB).entries[0].node.address == "10.0.0.2"
        assert agent.cache.peek(LENT) is None, "it may have the rights of another token"
        own = await agent.authorizers.of("own")
        assert (own.allows("service", "web", "read"), own.allows("service", "web", "write")) == (True, False)
        with pytest.raises(NoLeaderError):
            await agent.authorizers.of("a stranger")


async def test_another_token_does_not_see_what_was_kept(tmp_path: Path) -> None:
    await run_once(tmp_path)
    async with running() as group:
        agent = Agent(tmp_path, group, token="narrower")
        agent.cut_off()
        agent.known.restore()
        assert agent.cache.peek(WEB) is None


async def test_the_file_is_bounded_and_a_damaged_one_is_left_out(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await run_once(tmp_path, big=health("x" * MAX_BYTES))
    assert (tmp_path / FILE).stat().st_size < MAX_BYTES
    (tmp_path / FILE).write_text("{")
    async with running() as group:
        agent = Agent(tmp_path, group)
        agent.known.restore()
        assert agent.cache.peek(WEB) is None
    assert "is not used" in caplog.text
