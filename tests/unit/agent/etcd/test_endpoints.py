"""The endpoints that MemberList returns to each client, and the enabling of the watch history."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordd.errors import ConfigError, ConflictError, DeniedError, NoLeaderError
from coordd.messages.client import Write
from coordd.messages.command import LaterFields, Register
from coordd.settings.config import build
from coordd_agent.catalog.etcd_endpoint import EtcdEndpoint, etcd_endpoint
from coordd_agent.etcd import history
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.etcd.endpoints import MAX_ENDPOINTS, Peer, usable_peers
from coordd_agent.etcd.errors import EtcdError
from coordd_agent.settings import AgentSettings, EtcdSettings, HttpSettings, TlsSettings
from tests.support.waiting import eventually
from tests.unit.agent.etcd.served import EtcdApi, enable_auth
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.fixtures import StartCluster

(MEMBER_LIST,) = [method for method in METHODS if method.name.endswith("/MemberList")]
OWN = EtcdEndpoint("http://10.0.0.1:2379")


def agent_at(cluster: UnitCluster, own: EtcdEndpoint = OWN, **nodes: dict[str, Any]) -> EtcdApi:
    etcd = EtcdApi(cluster)
    etcd.backend.endpoints.own = lambda: own
    for node, fields in nodes.items():
        etcd.state.done(Register(node, "10.0.0.9", later_fields=(LaterFields("node", "", fields),)))
    return etcd


def advertised(url: str, transport: str = "plain", *, is_loopback: bool = False) -> dict[str, str]:
    return EtcdEndpoint(url, transport, is_loopback).node_fields()


async def listed(etcd: EtcdApi, token: str = "", client: str = "10.0.0.200") -> list[str]:
    response = await MEMBER_LIST.answer(Caller(etcd.backend, token, address=client), wire.MemberListRequest())
    return [url for member in response.members for url in member.clientURLs]


async def enable_auth_for_agent(etcd: EtcdApi) -> str:
    """Enable access control, give the agent a token, and return that of a user without permissions."""
    root = await enable_auth(etcd)
    etcd.backend.endpoints._agent_token = lambda: root
    await etcd.call("UserAdd", root, name="ann", password="a")
    return await etcd.login("ann", "a")


@pytest.mark.parametrize(
    ("address", "tls", "client_ca", "expected"),
    [
        ("", False, None, EtcdEndpoint()),
        ("0.0.0.0:2379", False, None, EtcdEndpoint("http://10.0.0.7:2379")),
        ("[::1]:2379", False, None, EtcdEndpoint("http://[::1]:2379", "plain", True)),
        ("10.0.0.8:2379", True, None, EtcdEndpoint("https://10.0.0.8:2379", "tls")),
        ("10.0.0.8:2379", True, Path("ca.pem"), EtcdEndpoint("https://10.0.0.8:2379", "mtls")),
    ],
)
def test_endpoint_follows_from_settings(
    address: str, tls: bool, client_ca: Path | None, expected: EtcdEndpoint
) -> None:
    http = HttpSettings(tls=TlsSettings(client_ca_file=client_ca))
    settings = replace(AgentSettings(), etcd=EtcdSettings(address=address, tls=tls), http=http)
    assert etcd_endpoint(settings, "10.0.0.7") == expected


@pytest.mark.parametrize("address", ["0.0.0.0:2379", "[::]:2379", "etcd.example", "https://etcd.example:2379"])
def test_unusable_advertise_address_is_refused(address: str) -> None:
    values = {"join": ["s1"], "cluster_key": "k" * 40, "etcd": {"advertise": address}}
    with pytest.raises(ConfigError, match=r"etcd\.advertise = "):
        build(AgentSettings, values, "agent.toml")


async def test_only_endpoints_that_the_client_can_use_are_listed(cluster: UnitCluster) -> None:
    etcd = agent_at(
        cluster,
        own_node=OWN.node_fields(),
        plain=advertised("http://10.0.0.2:2379"),
        tls=advertised("https://10.0.0.3:2379", "tls"),
        same_host=advertised("http://127.0.0.1:22379", is_loopback=True),
        other_host={"etcd_url": "http://127.0.0.1:32379", "etcd_scope": "plain@other"},
        without_etcd={"zone": "a"},
    )
    assert await listed(etcd) == [OWN.url, "http://10.0.0.2:2379"]
    assert await listed(etcd, client="127.0.0.1") == [OWN.url, "http://10.0.0.2:2379", "http://127.0.0.1:22379"]


@pytest.mark.parametrize(
    "url",
    [
        7,
        "",
        "http://[",
        "http://h:port",
        "http://h",
        "unix://h:1",
        "http://u@h:1",
        "http://h:1/a",
        "http://127.0.0.1:1",
    ],
)
async def test_invalid_advertised_url_is_skipped(cluster: UnitCluster, url: object) -> None:
    etcd = agent_at(cluster, bad={"etcd_url": url, "etcd_scope": "plain"}, good=advertised("http://[fd00::2]:2379"))
    assert await listed(etcd, client="127.0.0.1") == [OWN.url, "http://[fd00::2]:2379"]


async def test_member_list_is_bounded(cluster: UnitCluster) -> None:
    urls = await listed(
        agent_at(cluster, **{f"n{number}": advertised(f"http://10.0.1.{number}:2379") for number in range(40)})
    )
    assert (urls[0], len(urls), len(set(urls))) == (OWN.url, MAX_ENDPOINTS, MAX_ENDPOINTS)


async def test_other_endpoints_are_shown_only_to_valid_tokens(cluster: UnitCluster) -> None:
    own = EtcdEndpoint("https://10.0.0.1:2379", "tls")
    etcd = agent_at(cluster, own, b=advertised("https://10.0.0.2:2379", "tls"))
    user = await enable_auth_for_agent(etcd)
    assert await listed(etcd, user) == [own.url, "https://10.0.0.2:2379"]
    assert await listed(etcd) == [own.url]
    with pytest.raises(EtcdError, match="invalid auth token"):
        await listed(etcd, "deleted")


async def test_with_access_control_plain_urls_must_lead_to_a_server_host(start_cluster: StartCluster) -> None:
    """Otherwise any enrolled host could collect the passwords of clients."""
    cluster = await start_cluster(address="10.0.0.2")
    etcd = agent_at(
        cluster, any_host=advertised("http://10.0.0.66:2379"), server_host=advertised("http://10.0.0.2:2379")
    )
    assert await listed(etcd) == [OWN.url, "http://10.0.0.2:2379", "http://10.0.0.66:2379"]
    assert await listed(etcd, await enable_auth_for_agent(etcd)) == [OWN.url, "http://10.0.0.2:2379"]


async def test_member_list_does_not_shrink_while_servers_are_unreachable(cluster: UnitCluster) -> None:
    etcd = agent_at(cluster, b=advertised("http://10.0.0.2:2379"))
    before = await listed(etcd)
    etcd.proxy.error = NoLeaderError("no server can be reached")
    assert await listed(etcd) == before == [OWN.url, "http://10.0.0.2:2379"]


def starting(etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "_MIN_RETRY_S", 0)
    etcd.backend.health.is_starting = True
    etcd.backend.prepared.clear()


async def attempts(etcd: EtcdApi, count: int) -> None:
    """Wait until the agent has sent `count` writes."""
    await eventually(lambda: sum(isinstance(body, Write) for body in etcd.proxy.bodies) >= count)


async def test_history_is_not_requested_before_enrolment(etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch) -> None:
    starting(etcd, monkeypatch)
    enrolling = [True, True, False]

    def is_enrolling() -> bool:
        assert (etcd.proxy.bodies, etcd.backend.health.is_starting) == ([], True)
        return enrolling.pop(0)

    await history.enable_history(etcd.backend, is_enrolling)
    assert (enrolling, len(etcd.proxy.bodies), etcd.backend.health.is_starting) == ([], 1, False)


@pytest.mark.parametrize(("error", "is_starting"), [(ConflictError("level 1"), True), (DeniedError("no token"), False)])
async def test_readiness_after_a_refusal(
    etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch, error: ConflictError | DeniedError, is_starting: bool
) -> None:
    starting(etcd, monkeypatch)
    etcd.proxy.error = error
    task = asyncio.create_task(history.enable_history(etcd.backend, lambda: False))
    await attempts(etcd, 2)
    assert etcd.backend.health.is_starting == is_starting
    etcd.proxy.error = None
    await task
    assert (etcd.backend.health.is_starting, etcd.backend.prepared.is_set()) == (False, True)


@pytest.mark.parametrize(
    ("host", "is_listed"),
    [("127.0.0.2", True), ("::1", True), ("localhost", True), ("169.254.7.7", False), ("fe80::7", False)],
)
def test_link_local_address_is_not_trusted_as_this_host(host: str, is_listed: bool) -> None:
    peer = Peer("other", f"http://[{host}]:2379" if ":" in host else f"http://{host}:2379", host)
    assert bool(usable_peers([peer], (), is_local_client=True, has_access_control=True)) == is_listed
    assert usable_peers([peer], (), is_local_client=True, has_access_control=False) == [peer]
    assert usable_peers([peer], (), is_local_client=False, has_access_control=False) == []
