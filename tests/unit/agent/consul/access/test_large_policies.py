"""Large policies in the agent: its HTTP API, etcd's roles, and its cache of permissions."""

import json

import pytest

from coordd.messages.acl import AclSetPolicy
from coordd.messages.client import ReadResult, ReplyBody, Request
from coordd.messages.command import AclPutPolicy, AclPutToken
from coordd.messages.query import TokenRules
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.consul.access import policies
from coordd_agent.etcd import passwords
from coordd_agent.etcd.errors import EtcdError
from tests.support.policies import hcl_policy, native_policy, prefix
from tests.unit.agent.consul.served import AclApi
from tests.unit.agent.etcd.served import EtcdApi, enable_auth
from tests.unit.agent.support.cluster import UnitCluster, secret_hash


@pytest.mark.slow
@pytest.mark.usefixtures("real_io")
async def test_lists_and_tokens_work_with_more_policies_than_fit_into_a_frame(acl_api: AclApi) -> None:
    as_json = json.dumps({"key_prefix": {prefix(number): {"policy": "write"} for number in range(10_000)}})
    created = await acl_api.create("/v1/acl/policy", Name="json", Rules=as_json)
    assert created["Rules"] == as_json
    for number in range(8):
        acl_api.cluster.state.done(AclSetPolicy(f"p{number}", f"p{number}", "{}", "#" * 1_200_000))
    listed = {policy["Name"]: policy for policy in (await acl_api.as_root("GET", "/v1/acl/policies")).json}
    assert (len(listed), listed["json"]["Hash"]) == (11, created["Hash"])
    links = [{"Name": name} for name in listed if "global-" not in name]
    token = await acl_api.create("/v1/acl/token", Policies=links)
    expanded = (await acl_api.as_root("GET", f"/v1/acl/token/{token['AccessorID']}?expanded")).json
    assert sorted(len(policy["Rules"]) for policy in expanded["ExpandedPolicies"]) == [len(as_json), *[1_200_000] * 8]


@pytest.mark.parametrize(
    ("datacenters", "released"),
    [((), "e76oY9W1XdKBxDuWwUx/3fjJ2y6bgAFq8ByEJY5RZn0="), (("dc1",), "Os1if0gnCnDfkcGIZzaIVnJF6Z8JFZVZklOg2BD88K4=")],
)
async def test_hash_of_a_large_policy_is_the_released_one(
    acl_api: AclApi, datacenters: tuple[str, ...], released: str
) -> None:
    acl_api.cluster.state.done(AclSetPolicy("id", "p", "{}", '# "é" <\n' * 2000, "ä\n", datacenters))
    listed = (await acl_api.as_root("GET", "/v1/acl/policies")).json[-1]
    assert listed["Hash"] == (await acl_api.as_root("GET", "/v1/acl/policy/name/p")).json["Hash"] == released


async def test_rules_are_not_parsed_for_an_unauthorized_caller(
    acl_api: AclApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    parsed: list[str] = []
    monkeypatch.setattr(policies, "read_rules", parsed.append)
    response = await acl_api.put("/v1/acl/policy", {"Name": "p", "Rules": hcl_policy(100)})
    assert (response.status, parsed) == (403, [])


async def test_agent_receives_a_shared_policy_once(acl_api: AclApi) -> None:
    cluster, rules, sent = acl_api.cluster, native_policy(300), []
    cluster.state.done(AclPutPolicy("large", rules))

    def record(request: Request, reply: ReplyBody) -> ReplyBody:
        if isinstance(reply, ReadResult) and isinstance(reply.value, TokenRules):
            sent.append(rules in reply.value.rules)
        return reply

    cluster.proxy.on_reply = record
    authorizers = Authorizers(cluster.agent_client)
    for name in "abc":
        cluster.state.done(AclPutToken(name, secret_hash(name), ("large",)))
        assert (await authorizers.of(name)).allows("key", prefix(299), "write")
    cluster.state.done(AclPutPolicy("large", native_policy(299)))
    authorizers.forget()
    assert not (await authorizers.of("a")).allows("key", prefix(299), "write")
    assert sent == [True, False, False, False]


@pytest.mark.slow
async def test_etcd_role_has_ten_thousand_ranges(cluster: UnitCluster) -> None:
    etcd = EtcdApi(cluster)
    ranges = {f"{prefix(number)}\0{prefix(number)}z": "write" for number in range(9_999)}
    cluster.state.done(AclSetPolicy("app", "etcd-app", json.dumps({"key_range": ranges})))
    await etcd.call("RoleGrantPermission", name="app", perm={"permType": "READ", "key": b"last"})
    assert len((await etcd.call("RoleGet", role="app")).perm) == 10_000
    await etcd.call("UserAdd", name="app", password="a")
    await etcd.call("UserGrantRole", user="app", role="app")
    await enable_auth(etcd)
    token, start = await etcd.login("app", "a"), prefix(9_998).encode()
    await etcd.call("Put", token, key=start + b"a")
    assert (await etcd.call("Range", token, key=start, range_end=start + b"z")).count == 1
    with pytest.raises(EtcdError, match="permission denied"):
        await etcd.call("Range", token, key=start, range_end=start + b"zz")


async def test_overlong_credentials_are_not_hashed(etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch) -> None:
    await enable_auth(etcd)
    derived: list[object] = []
    monkeypatch.setattr(passwords, "derive_secret", lambda *arguments: derived.append(arguments))
    for name, password in (("u" * 10_000, "p"), ("u", "p" * 10_000)):
        with pytest.raises(EtcdError, match="authentication failed"):
            await etcd.login(name, password)
    assert not derived
