"""An agent with etcd's API, for each test a new one."""

import pytest

from tests.unit.agent.etcd.served import Etcd


@pytest.fixture
def etcd() -> Etcd:
    return Etcd()
