"""Which tokens of registrations an agent saves in its data directory."""

import asyncio

import pytest

from coordd.messages.acl import AclConfigure
from coordd.messages.client import Ok
from coordd.messages.command import AclDeleteToken, ServiceDefinition
from coordd.messages.local import RegisterService, SetMaintenance
from tests.correctness.sim.agents.cluster import MANAGEMENT_TOKEN, SimulatedCluster, accessor_of
from tests.correctness.sim.agents.host import SimulatedHost

pytestmark = pytest.mark.slow

WEB = RegisterService(ServiceDefinition("web", "web"))
WARNING = "management token is saved"


async def start_host(cluster: SimulatedCluster, rules: dict[str, object]) -> SimulatedHost:
    await cluster.enable_acls()
    await cluster.put_token("own", {"node": {"h1": "write"}, **rules})
    await cluster.put_token("deployer", {"service": {"web": "write"}})
    return await cluster.start_agent("h1", "own")


def is_saved(host: SimulatedHost, token: str) -> bool:
    return f'"{token}"' in (host.settings.data_dir / "services.json").read_text()


@pytest.mark.parametrize("api", ["native", "consul"])
@pytest.mark.parametrize(
    ("token", "own", "saves", "warns"),
    [
        (MANAGEMENT_TOKEN, "write", False, False),
        (MANAGEMENT_TOKEN, "read", True, True),
        ("deployer", "write", True, False),
    ],
)
async def test_management_token_is_saved_only_if_needed(
    cluster: SimulatedCluster,
    caplog: pytest.LogCaptureFixture,
    api: str,
    token: str,
    own: str,
    saves: bool,
    warns: bool,
) -> None:
    host = await start_host(cluster, {"service_prefix": {"": own}})
    if api == "native":
        reply = await host.client(token).request(WEB)
        assert isinstance(reply, Ok)
        assert (WARNING in "".join(reply.warnings)) == warns
    else:
        await host.http("PUT", "/v1/agent/service/register", {"Name": "web"}, token=token)
    assert (is_saved(host, token), WARNING in caplog.text) == (saves, warns)
    assert (await host.http("GET", "/v1/catalog/service/web", token=cluster.token)).json


async def test_default_policy_does_not_replace_a_saved_token(cluster: SimulatedCluster) -> None:
    host = await start_host(cluster, {})
    await cluster.client().write(AclConfigure(default="allow"))
    await asyncio.sleep(6)
    await host.client(MANAGEMENT_TOKEN).request(WEB)
    assert is_saved(host, MANAGEMENT_TOKEN)


async def test_token_is_saved_if_it_replaces_a_service_that_the_agent_may_not_write(cluster: SimulatedCluster) -> None:
    host = await start_host(cluster, {"service": {"web": "write", "db": "read"}})
    await host.client(MANAGEMENT_TOKEN).request(RegisterService(ServiceDefinition("web", "db")))
    await host.client(MANAGEMENT_TOKEN).request(WEB)
    assert (await host.http("GET", "/v1/catalog/service/web", token=cluster.token)).json


async def test_refusal_names_a_deleted_token_until_the_service_is_registered_again(cluster: SimulatedCluster) -> None:
    host = await start_host(cluster, {"service_prefix": {"": "read"}})
    await host.client("deployer").request(WEB)
    await cluster.client().write(AclDeleteToken(accessor_of("deployer")))
    client = host.client(MANAGEMENT_TOKEN)
    await client.request(SetMaintenance("web", "a new disk"))
    assert "the token that registered the service is denied too" in str((await client.info()).figures["problem"])
    await client.request(WEB)
    await asyncio.sleep(20)
    assert (await client.info()).figures["problem"] == ""


async def problem_of(host: SimulatedHost) -> str:
    await asyncio.sleep(2)
    return str((await host.client(MANAGEMENT_TOKEN).info()).figures["problem"])


@pytest.mark.parametrize("change", ["rules", "token"])
async def test_narrowed_token_reports_the_services_that_it_can_no_longer_write(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture, change: str
) -> None:
    host = await start_host(cluster, {"service_prefix": {"": "write"}})
    await cluster.put_token("gone", {"service": {"mail": "write"}})
    tokens = {"db": MANAGEMENT_TOKEN, "cache": MANAGEMENT_TOKEN, "web": "deployer", "mail": "gone"}
    for name, token in tokens.items():
        await host.client(token).request(RegisterService(ServiceDefinition(name, name)))
    await cluster.client().write(AclDeleteToken(accessor_of("gone")))
    assert await problem_of(host) == ""

    narrow = {"node": {"h1": "write"}, "service_prefix": {"": "read"}, "service": {"cache": "write"}}
    await cluster.put_token("own" if change == "rules" else "narrow", narrow)
    if change == "token":
        await host.http("PUT", "/v1/agent/token/agent", {"Token": "narrow"}, token=MANAGEMENT_TOKEN)
    problem = await problem_of(host)
    assert ": db, mail;" in problem
    await asyncio.sleep(130)
    assert caplog.text.count(problem) == 1

    await host.client(MANAGEMENT_TOKEN).request(RegisterService(ServiceDefinition("db", "db")))
    assert ": mail;" in await problem_of(host)
    await cluster.put_token("own" if change == "rules" else "narrow", narrow | {"service_prefix": {"": "write"}})
    assert await problem_of(host) == ""
