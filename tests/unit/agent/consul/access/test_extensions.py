"""What the web UI needs beyond Consul's ACL API."""

from coordd.access.builtin import AGENT
from coordd.access.policy import LARGE_LENGTH
from coordd.messages.acl import AclSetToken
from tests.unit.agent.consul.served import AclApi

VALIDATE = "/v1/coordd/policy/validate"
MISSPELLED = 'key_prefix "" { policy = "read" } key-prefix "shop/" { policy = "deny" }'


async def test_validation_names_the_ignored_rule_types(acl_api: AclApi) -> None:
    cases = {
        MISSPELLED: ["key-prefix"],
        MISSPELLED + " " * LARGE_LENGTH: ["key-prefix"],
        '{"keys": {"a": {"policy": "deny"}}, "Operater": "deny"}': ["keys", "Operater"],
        'KEY_PREFIX "" { policy = "read" }': [],
        '{"lock_prefix": {"": "write"}}': [],
        "": [],
        'key_prefix "" { policy = "read" key_prefix "shop/" { policy = "deny" } }': ["key_prefix inside key_prefix"],
        'key "a" { policy = "read" polcy = "deny" }': ["polcy inside key"],
        'key "a" { policy = "write" Policy = "deny" }': ["repeated Policy inside key"],
        'operator = "deny" Operator = "write"': ["all but the last operator"],
        'service "a" { Policy = "read" intentions = "read" }': [],
        '{"\\ud800": 1}': ["?"],
        " ".join(f"t{number} = 1" for number in range(100)): [f"t{number}" for number in range(32)],
    }
    for rules, ignored in cases.items():
        assert (await acl_api.as_root("POST", VALIDATE, {"Rules": rules})).json == {"Ignored": ignored}


async def test_validation_refuses_invalid_rules(acl_api: AclApi) -> None:
    for rules, error in (('key "a" {', "Failed to parse"), ('key "a" { policy = "denny" }', "denny")):
        response = await acl_api.as_root("POST", VALIDATE, {"Rules": rules})
        assert response.status == 400
        assert error in response.text


async def test_only_a_long_lived_token_may_expire_after_a_day(acl_api: AclApi) -> None:
    for path in ("/v1/acl/token", "/v1/acl/token?long-lived=false"):
        assert (await acl_api.as_root("PUT", path, {"ExpirationTTL": "720h"})).status == 400
    assert (await acl_api.create("/v1/acl/token?long-lived", ExpirationTTL="720h"))["ExpirationTime"]
    for expiry in ({"ExpirationTTL": "2500000h"}, {"ExpirationTime": "9999-01-01T00:00:00Z"}):
        assert (await acl_api.as_root("PUT", "/v1/acl/token?long-lived", expiry)).status == 400


async def test_tokens_of_agents_are_listed_on_request(acl_api: AclApi) -> None:
    acl_api.cluster.state.done(AclSetToken("of-agent", b"1" * 32, method=AGENT))

    async def accessors(query: str) -> set[str]:
        return {token["AccessorID"] for token in (await acl_api.as_root("GET", f"/v1/acl/tokens{query}")).json}

    assert await accessors("?agents") ^ await accessors("") == {"of-agent"}
