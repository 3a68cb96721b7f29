"""Requests for one policy, role or token read no others, and work with a server that returns all."""

from typing import Any

import pytest
from msgspec.structs import replace

from coordd.messages.acl import AclSetPolicy, AclSetRole, AclSetToken
from coordd.messages.acl_query import Roles
from coordd.messages.query import Policies, Tokens
from tests.unit.agent.consul.served import AclApi

OTHERS = 5


@pytest.mark.parametrize("is_old", [False, True])
async def test_other_objects_are_not_read(acl_api: AclApi, monkeypatch: pytest.MonkeyPatch, is_old: bool) -> None:
    state = acl_api.cluster.state
    for number in range(OTHERS):
        name = f"other-{number}"
        for command in (
            AclSetPolicy(name, name, "{}"),
            AclSetRole(name, name),
            AclSetToken(name, bytes([number]) * 32),
        ):
            state.done(command)
    run_query, sizes = state.machine.query, []

    def query(requested: Any, *args: Any) -> Any:
        answer = run_query(
            replace(requested, matching=()) if is_old and hasattr(requested, "matching") else requested, *args
        )
        match answer.value:
            case Policies(rows) | Roles(rows) | Tokens(rows):
                sizes.append(len(rows))
        return answer

    monkeypatch.setattr(state.machine, "query", query)
    policy = await acl_api.create("/v1/acl/policy", Name="App")
    role = await acl_api.create("/v1/acl/role", Name="Team", Policies=[{"ID": policy["ID"].upper()}])
    accessor = "ABCDEF00-0000-0000-0000-000000000000"
    links = {"Policies": [{"Name": "APP"}], "Roles": [{"Name": "team"}]}
    token = await acl_api.create("/v1/acl/token", AccessorID=accessor.lower(), **links)
    for path, expected in (
        (f"policy/{policy['ID']}", policy),
        ("policy/name/app", policy),
        ("role/name/TEAM", role),
        (f"token/{accessor}", token),
    ):
        assert (await acl_api.as_root("GET", f"/v1/acl/{path}")).json == expected
    assert (await acl_api.as_root("GET", f"/v1/acl/token/{accessor}?expanded")).json["ExpandedRoles"] == [role]
    assert (await acl_api.create(f"/v1/acl/policy/{policy['ID']}", Name="renamed"))["ID"] == policy["ID"]
    for path in (f"token/{accessor}", f"role/{role['ID']}", f"policy/{policy['ID']}"):
        assert (await acl_api.as_root("DELETE", f"/v1/acl/{path}")).json is True
    assert max(sizes) > OTHERS if is_old else max(sizes) == 1


@pytest.mark.parametrize(("kind", "field"), [("token", "Policies"), ("token", "Roles"), ("role", "Policies")])
async def test_links_are_counted_before_they_are_looked_up(acl_api: AclApi, kind: str, field: str) -> None:
    links = [{"Name": f"missing-{number}"} for number in range(65)]
    response = await acl_api.as_root("PUT", f"/v1/acl/{kind}", {"Name": "a", field: links})
    assert (response.status, f"at most 64 {field.lower()}" in response.body.decode()) == (400, True), response.body


async def test_repeated_and_built_in_policies_are_not_counted(acl_api: AclApi) -> None:
    policies = [await acl_api.create("/v1/acl/policy", Name=f"p{number}") for number in range(64)]
    links = [{field: policy[field]} for policy in policies for field in ("ID", "Name", "Name")]
    token = await acl_api.create("/v1/acl/token", Policies=[*links, {"Name": "builtin/global-read-only"}])
    assert len(token["Policies"]) == 65
