"""The HTTP API refuses a new denial that would deny nothing, and accepts Consul's other rules."""

import pytest

from coordd.access.consul_rules import rules_of
from coordd.access.policy import LARGE_LENGTH
from coordd.messages.acl import AclSetPolicy
from tests.unit.agent.consul.served import AclApi

ID = "aaaaaaaa-0000-0000-0000-000000000001"
READ_ALL = 'key_prefix "" { policy = "read" }\n'
MISSPELLED = READ_ALL + 'keys_prefix "pay/" { policy = "deny" }\n'


@pytest.mark.parametrize(
    ("rules", "message"),
    [
        (MISSPELLED, "keys_prefix"),
        (MISSPELLED + " " * LARGE_LENGTH, "keys_prefix"),
        ('{"keys": [{"a": [{"Policy": "DENY"}]}]}', "keys"),
        ('{"key_prefx": {"pay/": "deny"}}', "key_prefx"),
        ('{"\\ud800": "deny"}', "deny nothing"),
        ('operater = "deny"', "operater"),
        ('key "a" { policy = "read" polcy = "deny" }', "polcy inside key"),
        ('key_prefix "" { policy = "read" key_prefix "pay/" { policy = "deny" } }', "key_prefix inside key_prefix"),
        (READ_ALL + 'key_prefix "pay/*" { policy = "deny" }', 'write key_prefix "pay/"'),
    ],
    ids=lambda value: value[:60],
)
async def test_denial_without_effect_is_refused(acl_api: AclApi, rules: str, message: str) -> None:
    stored = await acl_api.create("/v1/acl/policy", Name="old", Rules=READ_ALL)
    path = f"/v1/acl/policy/{stored['ID']}"
    for target in ("/v1/acl/policy", path):
        response = await acl_api.as_root("PUT", target, {"Name": "new", "Rules": rules})
        assert (response.status, message in response.text) == (400, True), response.text
    assert (await acl_api.as_root("GET", path)).json == stored
    assert (await acl_api.as_root("GET", "/v1/acl/policy/name/new")).status == 404


async def test_other_rules_that_consul_accepts_are_stored(acl_api: AclApi) -> None:
    accepted = (
        "",
        'kay "deny" { policy = "write" }',
        'key "app/*" { policy = "read" }',
        'key_prefix "/registry/" { policy = "deny" }',
        'operator = "deny" operator = "write"',
        'partition "p" { namespace_prefix "" { key "a" { policy = "deny" } } }',
        'identity_prefix "" { policy = "deny" }',
    )
    for number, rules in enumerate(accepted):
        assert (await acl_api.create("/v1/acl/policy", Name=f"p{number}", Rules=rules)).get("Rules", "") == rules


@pytest.mark.parametrize("padding", [0, LARGE_LENGTH])
async def test_update_may_send_back_the_stored_rules(acl_api: AclApi, padding: int) -> None:
    rules, path = MISSPELLED + "#" * padding, f"/v1/acl/policy/{ID}"
    acl_api.cluster.state.done(AclSetPolicy(ID, "old", rules_of(rules), rules))
    assert (await acl_api.create(path, Name="renamed", Rules=rules))["Name"] == "renamed"
    edited = {"Name": "renamed", "Rules": rules.replace("pay/", "shop/")}
    assert (await acl_api.as_root("PUT", path, edited)).status == 400
