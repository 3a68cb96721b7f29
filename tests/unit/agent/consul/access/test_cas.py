"""Compare-and-swap for updates of policies, roles and tokens."""

from typing import Any

from msgspec.structs import replace

from coordd.access.builtin import ANONYMOUS_ID
from coordd.messages.acl import AclSetPolicy, AclSetRole, AclSetToken, Grants, NodeIdentity, ServiceIdentity
from coordd.messages.client import Request
from tests.unit.agent.consul.served import AclApi
from tests.unit.agent.support.cases import for_each
from tests.unit.agent.support.proxy import command_of

ID = "deadbeef-0000-0000-0000-00000000dead"
KINDS = ["policy", "role", "token", "anonymous"]


async def existing(api: AclApi, kind: str) -> tuple[str, Any]:
    """Return the path and the document of an item to update."""
    if kind == "anonymous":
        path = f"/v1/acl/token/{ANONYMOUS_ID}"
    else:
        item = await api.create(f"/v1/acl/{kind}", Name="item")
        path = f"/v1/acl/{kind}/{item.get('ID') or item['AccessorID']}"
    return path, (await api.as_root("GET", path)).json


@for_each("kind", KINDS)
async def test_update_requires_the_current_index_only_with_cas(acl_api: AclApi, kind: str) -> None:
    path, item = await existing(acl_api, kind)
    conditional = f"{path}?cas={item['ModifyIndex']}"
    changed = await acl_api.create(conditional, **item | {"Description": "first"})
    for target, status in ((conditional, 409), (f"{path}?cas=0", 409), (f"{path}?cas=x", 400), (f"{path}?cas", 400)):
        assert (await acl_api.as_root("PUT", target, item)).status == status
    assert (await acl_api.as_root("GET", path)).json == changed
    # Consul ignores the index in the body.
    assert (await acl_api.create(path, **item | {"Description": "second"}))["Description"] == "second"


@for_each("kind", KINDS)
async def test_write_after_the_agents_read_is_a_conflict(acl_api: AclApi, kind: str) -> None:
    path, item = await existing(acl_api, kind)

    def write_first(request: Request) -> None:
        if isinstance(command := command_of(request), AclSetPolicy | AclSetRole | AclSetToken):
            acl_api.cluster.state.done(replace(command, description="theirs", cas=None))

    acl_api.cluster.proxy.on_request = write_first
    response = await acl_api.as_root("PUT", f"{path}?cas={item['ModifyIndex']}", item | {"Description": "ours"})
    acl_api.cluster.proxy.on_request = None
    assert response.status == 409
    assert "modified concurrently" in response.text
    assert (await acl_api.as_root("GET", path)).json["Description"] == "theirs"


@for_each("kind", ["policy", "role", "token"])
async def test_update_with_cas_keeps_what_consul_would_refuse(acl_api: AclApi, kind: str) -> None:
    grants = Grants(services=(ServiceIdentity("Web.v1"),), nodes=(NodeIdentity("h1.lan", ""),))
    commands = {
        "policy": AclSetPolicy(ID, "a.b", "{}"),
        "role": AclSetRole(ID, "a.b", grants=grants),
        "token": AclSetToken(ID, b"1" * 32, grants=grants),
    }
    acl_api.cluster.state.done(commands[kind])
    path = f"/v1/acl/{kind}/{ID}"
    item = (await acl_api.as_root("GET", path)).json
    conditional = f"{path}?cas={item['ModifyIndex']}"
    invalid = {"NodeIdentities": [{"NodeName": "h2.lan"}]} if kind == "token" else {"Name": "a.c"}
    assert (await acl_api.as_root("PUT", path, item)).status == 400
    assert (await acl_api.as_root("PUT", conditional, item | invalid)).status == 400
    assert (await acl_api.create(conditional, **item))["Hash"] == item["Hash"]
    assert getattr(acl_api.cluster.proxy.commands[-1], "grants", grants) == grants
