"""A login that is uncertain about a policy or role never gains a permission by it, and fails only if it must."""

from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.support.identity_provider import Signer
from tests.unit.agent.consul.served import AclApi

pytestmark = pytest.mark.slow

SIGNER = Signer("key")
POLICIES = {
    "keys": 'key_prefix "" { policy = "write" }',
    "no-prod": 'key_prefix "prod/" { policy = "deny" }',
    "read-prod": 'key_prefix "prod/" { policy = "read" }',
    "read-all": 'key_prefix "" { policy = "read" }',
    "operator": 'operator = "read"',
    "mixed": 'key_prefix "prod/" { policy = "deny" }\noperator = "read"',
    "read-mixed": 'key_prefix "prod/" { policy = "read" }\noperator = "read"',
    "elsewhere": 'agent_prefix "" { policy = "read" }\nagent "a" { policy = "deny" }',
    "team-": 'operator = "read"',
}
PLAIN, REFUSED = "dev prod", "refused"
"""What the policy `keys` alone allows, and no login."""


async def permissions(api: AclApi, rule: tuple[str, str, str], claims: dict[str, Any]) -> str:
    """Log in with the policy `keys` and one more rule, and return which requests succeed."""

    async def put(path: str, body: dict[str, Any]) -> None:
        response = await api.as_root("PUT", f"/v1/acl/{path}", body)
        assert response.status == 200, response

    for name, rules in POLICIES.items():
        await put("policy", {"Name": name, "Rules": rules})
        await put("role", {"Name": name, "Policies": [{"Name": name}]})
    await put("role", {"Name": "root", "Policies": [{"Name": "global-management"}, {"Name": "no-prod"}]})
    key = SIGNER.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    mappings = {"ClaimMappings": {"env": "env", "/ids/00": "id"}, "ListClaimMappings": {"groups": "groups"}}
    await put("auth-method", {"Name": "sso", "Type": "jwt", "Config": {"JWTValidationPubKeys": [key], **mappings}})
    for fields in (("", "policy", "keys"), rule):
        await put(
            "binding-rule", dict(zip(("Selector", "BindType", "BindName"), fields, strict=True), AuthMethod="sso")
        )
    login = await api.ask("POST", "/v1/acl/login", {"AuthMethod": "sso", "BearerToken": SIGNER.token(**claims)})
    if login.status != 200:
        assert login.status == 403, login
        return REFUSED
    requests = {
        "dev": ("PUT", "/v1/kv/dev/db"),
        "prod": ("PUT", "/v1/kv/prod/db"),
        "operator": ("GET", "/v1/operator/raft/configuration"),
    }
    allowed = [
        name
        for name, (method, path) in requests.items()
        if (await api.ask(method, f"{path}?token={login.json['SecretID']}")).status == 200
    ]
    return " ".join(allowed + [identity["ServiceName"] for identity in login.json.get("ServiceIdentities") or ()])


@pytest.mark.parametrize("selector", ['value.env == ""', 'not (value.env matches "^prod")', "value is not empty"])
@pytest.mark.parametrize(
    ("bind_type", "name", "expected"),
    [
        ("policy", "no-prod", "dev"),
        ("role", "no-prod", "dev"),
        ("policy", "read-prod", "dev"),
        ("policy", "mixed", REFUSED),
        ("role", "read-mixed", REFUSED),
        ("policy", "operator", PLAIN),
        ("policy", "read-all", PLAIN),
        ("policy", "elsewhere", PLAIN),
        ("policy", "NO-PROD", PLAIN),
        ("role", "root", PLAIN),
        ("service", "web", PLAIN),
    ],
)
async def test_missing_claim_binds_only_what_restricts(
    acl_api: AclApi, selector: str, bind_type: str, name: str, expected: str
) -> None:
    assert await permissions(acl_api, (selector, bind_type, name), {}) == expected


@pytest.mark.parametrize(
    ("rule", "claims", "expected"),
    [
        (("", "policy", "operator"), {"env": ["a"], "groups": [{}], "ids": [1]}, f"{PLAIN} operator"),
        (('"env" in value', "policy", "operator"), {"env": ["a"]}, f"{PLAIN} operator"),
        (("a in list.groups and value.env == b", "policy", "no-prod"), {"env": ["a"]}, PLAIN),
        (("value.env != a", "policy", "operator"), {"env": ["a"]}, REFUSED),
        (("value.env == a", "policy", "no-prod"), {"env": ["a"]}, REFUSED),
        (("a in list.groups", "policy", "no-prod"), {"groups": [{}]}, REFUSED),
        (('"id" in value', "policy", "no-prod"), {"ids": [1]}, REFUSED),
        (("", "policy", "no-${value.env}"), {"env": ["prod"]}, REFUSED),
    ],
)
async def test_unreadable_claim_refuses_the_login_only_if_a_rule_uses_it(
    acl_api: AclApi, rule: tuple[str, str, str], claims: dict[str, Any], expected: str
) -> None:
    assert await permissions(acl_api, rule, claims) == expected


@pytest.mark.parametrize(
    ("bind_type", "name", "claim", "expected"),
    [
        ("service", "${value.env}", None, PLAIN),
        ("service", "${value.env}", "a b", PLAIN),
        ("service", "${value.env}", "web_", f"{PLAIN} web_"),
        ("policy", "user-${value.env}", "a.b", PLAIN),
        ("role", "user-${value.env}", "\ud800", PLAIN),
        ("policy", "team-${value.env}", None, PLAIN),
        ("policy", "${value.env}", "Operator", PLAIN),
        ("role", "${value.env}", "ROOT", PLAIN),
        ("policy", "${value.env}", "builtin/global-read-only", PLAIN),
        ("policy", "no-${value.env}", "Prod", REFUSED),
        ("role", "no-prod${value.env}", None, REFUSED),
        ("policy", "${value.env}", "Mixed", REFUSED),
    ],
)
async def test_inexact_name_binds_nothing_and_refuses_the_login_only_if_it_restricts(
    acl_api: AclApi, bind_type: str, name: str, claim: str | None, expected: str
) -> None:
    assert await permissions(acl_api, ("", bind_type, name), {"env": claim}) == expected
