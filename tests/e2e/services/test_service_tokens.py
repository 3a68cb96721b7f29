"""Services at an agent whose token has only a node identity, as is usual with Consul."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coordd.client import Client, Service, connect
from coordd.errors import DeniedError
from coordd.messages.command import AclBootstrap, AclDeleteToken, AclPutPolicy, AclPutToken, ServiceDefinition
from coordd.messages.local import RegisterService, SetMaintenance
from coordd.testing import Cluster, LocalAgent
from tests.support.state.harness import hashed
from tests.support.waiting import TIMEOUT_S, wait_for


@pytest.fixture
def site(tmp_path: Path) -> Iterator[tuple[Client, LocalAgent]]:
    with Cluster(1) as cluster, cluster.client(token="root", timeout=TIMEOUT_S) as root:
        root.write(AclBootstrap("root", hashed("root")))
        root.write(AclPutPolicy("node", '{"node": {"h1": "write"}, "service_prefix": {"": "read"}}'))
        root.write(AclPutPolicy("cart", '{"service": {"cart": "write"}}'))
        for token, policy in (("node", "node"), ("old", "cart"), ("new", "cart")):
            root.write(AclPutToken(token, hashed(token), (policy,)))
            (tmp_path / token).write_text(token)
        with cluster.agent(settings={"token_file": tmp_path / "node"}) as agent:
            yield root, agent


def ports(root: Client) -> list[int]:
    return [entry.service.service.port for entry in root.instances("cart")]


def test_service_enters_the_catalog_with_its_own_token(site: tuple[Client, LocalAgent], tmp_path: Path) -> None:
    root, agent = site
    variables = {"COORD_HTTP": agent.http, "COORD_TOKEN_FILE": str(tmp_path / "old")}
    with closing(connect(variables, timeout=TIMEOUT_S)) as client:
        with Service(client, "cart", port=80, ttl=3) as service:
            wait_for(lambda: ports(root) == [80], "the instance")
            client.request(SetMaintenance(service.id, "drained"))
            wait_for(lambda: not ports(root), "the maintenance")
            (tmp_path / "new").replace(tmp_path / "old")
            root.write(AclDeleteToken("old"))
            wait_for(lambda: client.request(SetMaintenance(service.id, None)) and ports(root), "its return")
            client.request(SetMaintenance(service.id, "drained again"))
            wait_for(lambda: not ports(root) and service.error is None, "a change with the next token")
        client.request(RegisterService(ServiceDefinition("cart", "cart", port=81)))
        wait_for(lambda: ports(root) == [81], "an instance without a holder")


def test_service_reports_that_the_catalog_refuses_it(site: tuple[Client, LocalAgent]) -> None:
    root, agent = site
    with (
        Client(agent=str(agent.socket), timeout=TIMEOUT_S) as client,
        Service(client, "cart", port=80, ttl=3) as service,
    ):
        assert isinstance(service.error, DeniedError)
        assert "service:write" in str(service.error)
        root.write(AclPutToken("node", hashed("node"), ("node", "cart")))
        wait_for(lambda: ports(root) == [80] and service.error is None, "the instance")


def test_saved_token_is_not_lent_to_another_service_with_the_same_id(site: tuple[Client, LocalAgent]) -> None:
    root, agent = site
    with Client(agent=str(agent.socket), token="root", timeout=TIMEOUT_S) as operator:
        operator.request(RegisterService(ServiceDefinition("cart", "cart", port=80)))
    wait_for(lambda: ports(root) == [80], "the instance")
    with (
        Client(agent=str(agent.socket), timeout=TIMEOUT_S) as client,
        Service(client, "db", id="cart", ttl=3) as service,
    ):
        wait_for(lambda: service.error or root.instances("db"), "the catalog's response")
        assert not root.instances("db")
        assert isinstance(service.error, DeniedError)
