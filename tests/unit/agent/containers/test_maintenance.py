"""A container's maintenance outlasts its registration."""

import asyncio
from functools import partial

import pytest

from coordd.errors import DiskFullError
from coordd_agent.containers.engine import LIST_INTERVAL_S
from coordd_agent.services.registrations import deregister, set_maintenance
from tests.compat.engines.replay import Replay, state_of
from tests.unit.agent.containers.harness import Follower

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]
ID = "container:c0:8080"
DRAIN = partial(set_maintenance, service_id=ID, reason="new disk")


async def run_only(engine: Replay, *names: str) -> None:
    """Let the container c0 run with this service name, or stop it, and wait for a listing."""
    recorded = state_of(engine.recording, "two start", "web1")
    engine.settle(recorded.cloned(0, {"coordd.name": name}) for name in names)
    await asyncio.sleep(LIST_INTERVAL_S + 2)


@pytest.mark.parametrize("is_disk_full", [False, True])
async def test_container_returns_in_maintenance(is_disk_full: bool) -> None:
    engine = Replay("docker")
    async with Follower().following(engine) as first:
        await run_only(engine, "web")
        await first.registrar.change(DRAIN)
        first.disk.error = DiskFullError("full") if is_disk_full else None
        await run_only(engine)
        assert not first.containers
        first.disk.error = None
        await run_only(engine)
    async with Follower(first.disk).following(engine) as restarted:
        await run_only(engine, "web")
        assert restarted.registry.registered.maintenance == {ID: "new disk"}
        assert not restarted.registry.registered.kept_maintenance


@pytest.mark.parametrize("command", ["maintenance off", "deregister"])
async def test_maintenance_of_a_stopped_container_can_be_ended(command: str) -> None:
    engine = Replay("docker")
    async with Follower().following(engine) as agent:
        await run_only(engine, "web")
        await agent.registrar.change(DRAIN)
        await run_only(engine)
        is_off = command == "maintenance off"
        await agent.registrar.change(partial(DRAIN, reason=None) if is_off else partial(deregister, service_id=ID))
        await run_only(engine, "web")
        assert (agent.containers, agent.registry.registered.maintenance) == ({"c0"}, {})


async def test_container_of_another_service_does_not_inherit_maintenance() -> None:
    engine = Replay("docker")
    async with Follower().following(engine) as agent:
        await run_only(engine, "web")
        await agent.registrar.change(DRAIN)
        await run_only(engine)
        await run_only(engine, "db")
        assert (agent.containers, agent.registry.registered.maintenance) == ({"c0"}, {})
