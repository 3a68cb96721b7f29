"""A client at each documented limit costs another client of the same agent nothing."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from coordd.client import Client
from tests.e2e.neighbours import noise, quiet
from tests.e2e.neighbours.access import enable_access_control, start_agent
from tests.support.cluster import ServerCluster
from tests.support.etcd_client import DEADLINE_S, EtcdClient

# Each case takes two cores, and several would starve the renewals.
pytestmark = [pytest.mark.extended, pytest.mark.xdist_group("neighbours")]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ServerCluster]:
    """Yield a cluster whose leader stays, although on a busy machine it seems to be far from the others."""
    with ServerCluster(tmp_path, extra='[raft]\nleader_placement = "off"') as servers:
        servers.bootstrap()
        yield servers


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("operation", noise.OPERATIONS, ids=lambda operation: operation.__name__)
def test_quiet_client_loses_nothing(cluster: ServerCluster, operation: noise.Operation) -> None:
    enable_access_control(cluster)
    with ExitStack() as stack:
        agent, address = start_agent(stack, cluster)
        quiet_client = quiet.QuietClient(stack, agent, address, "quiet")
        etcd = stack.enter_context(closing(EtcdClient(address, "noisy")))
        library = stack.enter_context(Client(agent=f"ipc://{agent.socket}", token="noisy", timeout=DEADLINE_S))
        operation(noise.Neighbour(etcd, library, address, agent.http.removeprefix("http://"), "noisy", stack))
        quiet_client.assert_nothing_lost()
