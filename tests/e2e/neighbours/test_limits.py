"""A client at each documented limit costs another client of the same agent nothing."""

import hashlib
import json
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken
from tests.e2e.neighbours import noise, quiet
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.etcd_client import DEADLINE_S, EtcdClient
from tests.support.ports import own_ports

# Each case takes two cores, and several would starve the renewals.
pytestmark = [pytest.mark.extended, pytest.mark.xdist_group("neighbours")]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ServerCluster]:
    """Yield a cluster whose leader stays, although on a busy machine it seems to be far from the others."""
    with ServerCluster(tmp_path, extra='[raft]\nleader_placement = "off"') as servers:
        servers.bootstrap()
        yield servers


def enable_access_control(cluster: ServerCluster) -> None:
    """Create the tokens `management`, `quiet` and `noisy`, and those of `noise.READERS`."""
    with cluster.client() as client:
        client.write(AclBootstrap("root", hashlib.sha256(b"management").digest()))
    with cluster.client(token="management") as client:
        for name, rules in (("quiet", quiet.RULES), ("noisy", noise.RULES)):
            client.write(AclPutPolicy(name, json.dumps(rules)))
            client.write(AclPutToken(f"{name}-accessor", hashlib.sha256(name.encode()).digest(), (name,)))
        for name in noise.READERS:
            client.write(AclPutToken(f"{name}-accessor", hashlib.sha256(name.encode()).digest(), ("noisy",)))


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("operation", noise.OPERATIONS, ids=lambda operation: operation.__name__)
def test_quiet_client_loses_nothing(cluster: ServerCluster, operation: noise.Operation) -> None:
    enable_access_control(cluster)
    agent, address = AgentProcess(cluster, "a"), f"127.0.0.1:{own_ports(1)[0]}"
    (token_file := agent.directory / "token").touch(0o600)
    token_file.write_text("management")
    agent.configure(f'token_file = "{token_file}"\n[etcd]\naddress = "{address}"')
    with ExitStack() as stack:
        agent.start()
        stack.callback(agent.kill)
        quiet_client = quiet.QuietClient(stack, agent, address, "quiet")
        etcd = stack.enter_context(closing(EtcdClient(address, "noisy")))
        library = stack.enter_context(Client(agent=f"ipc://{agent.socket}", token="noisy", timeout=DEADLINE_S))
        operation(noise.Neighbour(etcd, library, address, agent.http.removeprefix("http://"), "noisy", stack))
        quiet_client.assert_nothing_lost()
