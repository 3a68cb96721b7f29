"""Claim mapping gives the results of Consul, and refuses a login whose claims it can't read."""

import json
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from coordd.messages.acl import AclSetBindingRule, AclSetMethod
from tests.compat.differential.login_cases import RECORDED, UNEXPLAINED, Ask, answers, compare, create_roles
from tests.support.identity_provider import Signer
from tests.unit.agent.consul.served import AclApi

PARTNER = {"identities": [{"providerName": "Partner"}]}


def client(api: AclApi) -> Ask:
    async def ask(method: str, path: str, body: Any) -> Any:
        send = api.ask if path == "login" else api.as_root
        response = await send(method, f"/v1/acl/{path}", b"" if body is None else body)
        assert response.status in (200, 400, 403), response
        return response.json if response.status == 200 else None

    return ask


@pytest.mark.slow
async def test_recorded_answers_of_consul_are_reproduced(acl_api: AclApi) -> None:
    ask, verdicts = client(acl_api), []
    await create_roles(ask)
    for line in RECORDED.read_text().splitlines():
        recorded = json.loads(line)
        verdicts += compare(recorded["case"], recorded["consul"], await answers(ask, recorded["case"]))
    assert [details for verdict, details in verdicts if verdict == UNEXPLAINED] == []
    assert sum(verdict == "logins with equal grants" for verdict, _ in verdicts) > 100


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "selector", "claims", "expected"),
    [
        ("role", "value.a != guest", {"role": "guest"}, "no match"),
        ("role", "value.a != guest", {"role": "dev"}, "match"),
        ("role", "value.a != guest", {"role": ["guest", "viewer"]}, "refused"),
        ("role", '"a" in value and value.a != guest', {"role": ["guest", "viewer"]}, "refused"),
        ("role", "value.a != guest", {"role": float("nan")}, "refused"),
        ("roles", "contractor not in list.a", {"roles": {"contractor": {}}}, "refused"),
        ("roles", "contractor not in list.a", {"roles": [{"name": "contractor"}]}, "refused"),
        ("roles", "contractor not in list.a", {"roles": ["dev", None]}, "refused"),
        ("/identities/0/providerName", "value.a != Partner", PARTNER, "no match"),
        ("/identities/0/providerName", '"a" not in value', PARTNER, "no match"),
        ("/identities/00/providerName", "value.a != Partner", PARTNER, "refused"),
        ("/groups/0", "value.a == dev", {"groups": ["dev"]}, "match"),
        ("x", 'value.a == ""', {}, "no match"),
        ("x", 'value.a == ""', {"x": ""}, "match"),
        ("id", "value.a == 9007199254740992", {"id": 2**53 + 1}, "no match"),  # Consul rounds it
    ],
)
async def test_selector_sees_the_mapped_claim(
    acl_api: AclApi, source: str, selector: str, claims: dict[str, Any], expected: str
) -> None:
    config = {"ListClaimMappings" if "list." in selector else "ClaimMappings": {source: "a"}}
    case = {"config": config, "rules": [[selector, "service", "web"]], "logins": [[claims, ""]]}
    result = await answers(client(acl_api), case)
    assert result is not None
    (grants,) = result["logins"]
    assert ("refused" if grants is None else "match" if "web" in grants else "no match") == expected


async def test_stored_method_with_duplicate_targets_is_listed_and_refuses_logins_until_fixed(acl_api: AclApi) -> None:
    signer = Signer("key")
    keys = [signer.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()]
    config = {"JWTValidationPubKeys": keys, "ClaimMappings": {"role": "v", "user_role": "v"}}
    acl_api.cluster.state.done(AclSetMethod("sso", "jwt", config=json.dumps(config)))
    acl_api.cluster.state.done(AclSetBindingRule("rule", "sso", "service", "web", "value.v != guest"))
    ask, login = client(acl_api), {"AuthMethod": "sso", "BearerToken": signer.token(role="dev")}
    assert [method["Name"] for method in await ask("GET", "auth-methods", None)] == ["sso"]
    assert (await ask("GET", "auth-method/sso", None))["Config"] == config
    assert len(await ask("GET", "binding-rules", None)) == 1
    refused = await acl_api.ask("POST", "/v1/acl/login", login)
    assert (refused.status, 'multiple mappings for key "v"' in refused.text) == (403, True)
    assert await ask("PUT", "auth-method/sso", {"Config": config}) is None
    assert await ask("PUT", "auth-method/sso", {"Config": config | {"ClaimMappings": {"role": "v"}}})
    assert await ask("POST", "login", login)
