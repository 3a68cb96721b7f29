"""An agent with its HTTP API, for each test a new one."""

import pytest

from tests.unit.agent.consul.served import Guarded, Served


@pytest.fixture
def served() -> Served:
    return Served()


@pytest.fixture
async def guarded() -> Guarded:
    return await Guarded().begin()
