"""Logging in with a JSON Web Token."""

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import jwt
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import NameOID

from coordd.access.builtin import ANONYMOUS, ANONYMOUS_ID
from coordd.access.sealing import hash_of
from coordd.access.sso import nonce_of
from coordd.errors import ConflictError, InvalidError
from coordd.messages.acl_query import Login
from coordd.messages.command import CreateSession, KvPut
from coordd_agent.consul.caller import Caller
from tests.support.identity_provider import sign
from tests.support.oidc_provider import id_claims
from tests.unit.agent.consul.served import AclApi, Response
from tests.unit.agent.support.cases import for_each

pytestmark = pytest.mark.slow

KEY = rsa.generate_private_key(public_exponent=65537, key_size=2048)
OTHER = rsa.generate_private_key(public_exponent=65537, key_size=2048)


def pem(key: Any) -> str:
    form = serialization.PublicFormat.SubjectPublicKeyInfo
    return str(key.public_key().public_bytes(serialization.Encoding.PEM, form).decode())


def real_time() -> float:
    """Return the Unix time by which PyJWT checks expiry. It does not use the virtual clock."""
    return datetime.now(UTC).timestamp()


def bearer(key: Any = KEY, algorithm: str = "RS256", **claims: Any) -> str:
    given = {"iss": "sso", "aud": "coordd", "exp": real_time() + 86_400, "sub": "ann", "team": "web", "groups": ["dev"]}
    return sign(given | claims, key, algorithm)


@pytest.fixture
async def sso(acl_api: AclApi) -> AclApi:
    acl_api.cluster.state.done(KvPut("app/a", b"1"))
    config = {
        "JWTValidationPubKeys": [pem(KEY)],
        "BoundIssuer": "sso",
        "BoundAudiences": ["coordd"],
        "ClaimMappings": {"team": "team"},
        "ListClaimMappings": {"groups": "groups"},
    }
    await acl_api.create("/v1/acl/auth-method", Name="sso", Type="jwt", MaxTokenTTL="1h", Config=config)
    await acl_api.create("/v1/acl/policy", Name="team-web", Rules='key_prefix "app/" { policy = "read" }')
    rule = {
        "AuthMethod": "sso",
        "BindType": "policy",
        "BindName": "team-${value.team}",
        "Selector": "dev in list.groups",
    }
    await acl_api.create("/v1/acl/binding-rule", **rule)
    return acl_api


async def login(consul: AclApi, token: str, method: str = "sso") -> Response:
    return await consul.ask("POST", "/v1/acl/login", {"AuthMethod": method, "BearerToken": token})


async def test_login_grants_the_bound_policies_until_logout(sso: AclApi) -> None:
    response = await login(sso, bearer())
    assert response.status == 200, response
    assert response.json["AuthMethod"] == "sso"
    assert "ExpirationTime" in response.json
    assert [policy["Name"] for policy in response.json["Policies"]] == ["team-web"]
    own = {"X-Consul-Token": response.json["SecretID"]}
    assert (await sso.get("/v1/kv/app/a", **own)).status == 200
    assert (await sso.ask("POST", "/v1/acl/logout", headers=own)).json is True
    sso.application._authorizer.__self__.forget()
    assert (await sso.get("/v1/kv/app/a", **own)).text == "ACL not found"


async def test_browser_login_creates_the_secret_that_its_nonce_names(sso: AclApi) -> None:
    path, issuer, secret = "/v1/coordd/login", "https://id.invalid", "3f1c9a52-7b0e-4d61-9c58-0a2b6e4d8f17"
    assert (await sso.get(path)).status == 404
    assert (await sso.ask("POST", path, {"IDToken": bearer(), "SecretID": secret})).status == 404

    config = {"JWTValidationPubKeys": [pem(KEY)], "BoundIssuer": issuer, "OIDCClientID": "coordd"}
    await sso.create("/v1/acl/auth-method/sso", MaxTokenTTL="1h", Config=config)
    await sso.create("/v1/acl/binding-rule", AuthMethod="sso", BindType="policy", BindName="team-web")
    assert (await sso.get(path)).json == {"Issuer": issuer, "ClientID": "coordd", "Scopes": []}
    claims = id_claims(issuer, nonce_of(hash_of(secret))) | {"iat": real_time(), "exp": real_time() + 3600}
    body = {"IDToken": sign(claims, KEY, "RS256"), "SecretID": secret}
    assert (await login(sso, body["IDToken"])).status == 403
    assert (await sso.ask("POST", path, body | {"SecretID": secret[::-1]})).status == 400
    assert (await sso.ask("POST", path, body | {"SecretID": secret.replace("3", "4")})).status == 403
    token = (await sso.ask("POST", path, body)).json
    assert (token["SecretID"], token["Description"], token["AuthMethod"]) == (secret, claims["email"], "sso")
    assert (await sso.get("/v1/kv/app/a", **{"X-Consul-Token": secret})).status == 200
    assert (await sso.ask("POST", path, body)).status == 403


@for_each(
    "token",
    [
        bearer(OTHER),
        bearer(exp=real_time() - 3600),
        bearer(iss="else"),
        bearer(aud="else"),
        bearer(groups=["guests"]),  # no matching rule
        bearer(team="none"),  # no such policy
        bearer(team="web/../root"),
        bearer(team=["web"]),
        sign({"iss": "sso", "aud": "coordd", "team": "web", "groups": ["dev"]}, KEY, "RS256"),  # no expiry
        sign({"exp": real_time() + 86_400}, "", "none"),
        "no token",
    ],
)
async def test_login_without_a_matching_rule_gets_no_token(sso: AclApi, token: str) -> None:
    before = sso.cluster.state.content()
    response = await login(sso, token)
    assert response.status == 403, response
    assert response.text.startswith("Permission denied")
    assert sso.cluster.state.content() == before


@pytest.mark.parametrize("bound", [{}, {"BoundAudiences": []}, {"BoundAudiences": None}], ids=["unset", "none", "null"])
@pytest.mark.parametrize("audience", ["other", ["other", "coordd"]])
async def test_jwt_audience_requires_bound_audiences(sso: AclApi, bound: dict[str, Any], audience: object) -> None:
    """Otherwise a JWT that was issued for another system would log in to this cluster too."""
    config = {"JWTValidationPubKeys": [pem(OTHER), pem(KEY)], **bound}
    await sso.create("/v1/acl/auth-method", Name="open", Type="jwt", Config=config)
    await sso.create("/v1/acl/binding-rule", AuthMethod="open", BindType="service", BindName="web")
    response = await login(sso, bearer(aud=audience), "open")
    assert response.status == 403
    assert "BoundAudiences" in response.text
    assert (await login(sso, bearer(aud=None), "open")).status == 200


@pytest.mark.parametrize("is_first_applied", [True, False])
async def test_retried_login_returns_the_token_of_its_first_attempt(
    sso: AclApi, monkeypatch: pytest.MonkeyPatch, is_first_applied: bool
) -> None:
    """The agent sends a login again if its connection or the leader fails before the reply."""
    send = Caller.request

    async def send_twice(caller: Caller, body: Login) -> object:
        first = asyncio.create_task(send(caller, body))
        if is_first_applied:
            await first
        return (await asyncio.gather(first, send(caller, body)))[1]

    with monkeypatch.context() as patch:
        patch.setattr(Caller, "request", send_twice)
        response = await login(sso, bearer())
    assert response.status == 200, response
    assert (await sso.get("/v1/kv/app/a", **{"X-Consul-Token": response.json["SecretID"]})).status == 200
    tokens = (await sso.as_root("GET", "/v1/acl/tokens")).json
    assert [token["AccessorID"] for token in tokens if token.get("AuthMethod")] == [response.json["AccessorID"]]


async def test_conflict_without_a_token_fails_the_login(sso: AclApi, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(caller: Caller, body: Login) -> None:
        raise ConflictError("access control is off: no login is needed")

    monkeypatch.setattr(Caller, "request", refuse)
    response = await login(sso, bearer())
    assert (response.status, response.text) == (401, "ACL support disabled")


async def native(consul: AclApi, accessor: str, secret_hash: bytes) -> None:
    """Log in over the native protocol."""
    await consul.cluster.agent_client.request(Login("sso", bearer().encode(), accessor, secret_hash, datacenter="dc1"))


async def test_login_cannot_overwrite_an_existing_token(sso: AclApi) -> None:
    """Without a hash, the command that creates a token would update an existing one."""
    state = sso.cluster.state
    root = (await sso.as_root("GET", "/v1/acl/token/self")).json["AccessorID"]
    token = (await sso.create("/v1/acl/token"))["AccessorID"]
    state.done(CreateSession("left", "", ttl_ms=10_000, node_checks=(), owner="deleted"))
    before = state.content()
    for accessor in (root, token, ANONYMOUS, "new"):
        for wrong in (b"", b"\1" * 31, b"\1" * 33):
            with pytest.raises(InvalidError, match="32 bytes"):
                await native(sso, accessor, wrong)
    for accessor in (root, token, ANONYMOUS, ANONYMOUS_ID, "deleted"):
        with pytest.raises(ConflictError, match="already in use"):
            await native(sso, accessor, bytes(32))
    with pytest.raises(InvalidError, match="no capital letters"):
        await native(sso, root.upper(), bytes(32))
    assert state.content() == before
    await native(sso, "new", bytes(32))
    assert state.machine.accessor_is_free("newer")
    assert not state.machine.accessor_is_free("new")


async def test_key_of_another_algorithm_is_refused(sso: AclApi) -> None:
    """With HS256 the public key itself would be the secret."""
    with pytest.raises((jwt.InvalidKeyError, InvalidError)):
        bearer(pem(KEY), "HS256")
    assert (await login(sso, bearer(ec.generate_private_key(ec.SECP256R1()), "ES256"))).status == 403


async def test_unknown_auth_method_and_logout_without_login_are_denied(sso: AclApi) -> None:
    assert (await login(sso, bearer(), "none")).text == "ACL not found"
    assert (await sso.as_root("POST", "/v1/acl/logout")).status == 403
    assert (await sso.ask("POST", "/v1/acl/logout")).text == "ACL not found"


@for_each(
    ("path", "body", "text"),
    [
        ("auth-method", {"Name": "a", "Type": "bogus"}, "Invalid Auth Method: Type should be one of: [jwt]"),
        ("auth-method", {"Name": "a", "Type": "jwt"}, "Invalid Auth Method: exactly one of"),
        ("auth-method", {"Name": "a", "Type": "jwt", "Config": {"JWKSURL": "x"}}, "Invalid Auth Method: 'JWKSURL'"),
        ("auth-method", {"Name": "a b", "Type": "jwt"}, "Invalid Auth Method: invalid Name."),
        ("auth-method", {"Name": "a", "Type": "jwt", "MaxTokenTTL": "1s"}, "MaxTokenTTL 1s cannot be less than 1m0s"),
        ("auth-method", {"Name": "a", "Type": "jwt", "MaxTokenTTL": "25h"}, "MaxTokenTTL 25h0m0s cannot be more than"),
        ("auth-method", {"Name": "a", "Type": "jwt", "TokenLocality": "x"}, "Invalid Auth Method: TokenLocality"),
        (
            "auth-method",
            {"Name": "a", "Type": "jwt", "Config": {"JWTValidationPubKeys": ["no key"]}},
            "Invalid Auth Method: error parsing public key JWTValidationPubKeys[0]",
        ),
        (
            "auth-method",
            {"Name": "a", "Type": "jwt", "Config": {"JWTValidationPubKeys": [], "ClockSkewLeeway": "soon"}},
            "Invalid Auth Method: 'ClockSkewLeeway'",
        ),
        ("binding-rule", {"AuthMethod": "none", "BindName": "x"}, "cannot find auth method"),
        ("binding-rule", {"AuthMethod": "sso", "BindName": "x"}, "Invalid Binding Rule: no BindType is set"),
        ("binding-rule/", {"AuthMethod": "sso", "BindType": "role"}, "Invalid Binding Rule: no BindName is set"),
        *(
            ("binding-rule", {"AuthMethod": "sso", "BindType": kind, "BindName": name}, "Invalid Binding Rule: invalid")
            for kind, name in (("role", "a b"), ("role", "${value.unmapped}"), ("policy", "${x"), ("service", "-web"))
        ),
        ("binding-rule", {"AuthMethod": "sso", "BindName": "x", "BindType": "all"}, "Invalid Binding Rule: unknown"),
        (
            "binding-rule",
            {"AuthMethod": "sso", "BindName": "x", "BindType": "role", "Selector": "name == x"},
            "Invalid Binding Rule: Selector is invalid",
        ),
    ],
)
async def test_invalid_auth_method_or_rule_is_refused(sso: AclApi, path: str, body: dict[str, Any], text: str) -> None:
    response = await sso.as_root("PUT", f"/v1/acl/{path}", body)
    assert response.status == 400
    assert response.text.startswith(text)


async def test_auth_methods_and_binding_rules_are_listed_updated_and_deleted(sso: AclApi) -> None:
    (method,) = (await sso.as_root("GET", "/v1/acl/auth-methods")).json
    assert (method["Name"], method["MaxTokenTTL"], "Config" in method) == ("sso", "1h0m0s", False)
    (rule,) = (await sso.as_root("GET", "/v1/acl/binding-rules?authmethod=sso")).json
    changed = await sso.create(f"/v1/acl/binding-rule/{rule['ID']}", **{**rule, "Selector": ""})
    assert changed["Selector"] == ""
    token = (await login(sso, bearer(groups=[]))).json["AccessorID"]
    assert (await sso.as_root("DELETE", "/v1/acl/auth-method/sso")).json is True
    assert (await sso.as_root("GET", "/v1/acl/binding-rules")).json == []
    assert (await sso.as_root("GET", f"/v1/acl/token/{token}")).status == 403


async def test_auth_method_is_created_and_updated_under_either_path(sso: AclApi) -> None:
    config = {"JWTValidationPubKeys": [pem(OTHER)]}
    created = await sso.create("/v1/acl/auth-method/other", Type="jwt", Config=config)
    changed = await sso.create("/v1/acl/auth-method", Name="other", Description="changed", Config=config)
    assert changed == {**created, "Description": "changed", "ModifyIndex": changed["ModifyIndex"]}
    assert changed["ModifyIndex"] > created["ModifyIndex"]


def certificate(key: Any) -> str:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "sso")])
    at = datetime(2020, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, at, at + timedelta(days=1))
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


async def test_claims_are_mapped_as_in_consul(sso: AclApi) -> None:
    """This covers nested claims, scalars mapped to lists, and missing claims. The key determines the algorithm."""
    key = ec.generate_private_key(ec.SECP256R1())
    method = {
        "JWTValidationPubKeys": [pem(KEY), certificate(key)],
        "BoundAudiences": ["coordd"],
        "ClockSkewLeeway": "30s",
        "ClaimMappings": {"/org/primary": "org", "admin": "admin", "none": "none", "level": "level"},
        "ListClaimMappings": {"group": "groups", "none": "none"},
    }
    selector = 'value.admin == "true" and value.none != x and dev in list.groups and dev not in list.none'
    await sso.create("/v1/acl/auth-method/sso", Config=method)
    rule = {"AuthMethod": "sso", "BindType": "service", "BindName": "web-${value.org}-${value.level}"}
    await sso.create("/v1/acl/binding-rule", Selector=selector, **rule)
    claims = {"org": {"primary": "blue"}, "admin": True, "group": "dev", "level": 2.0}
    response = await login(sso, bearer(key, "ES256", **claims))
    assert response.status == 200, response
    assert response.json["ServiceIdentities"] == [{"ServiceName": "web-blue-2"}]
    late = real_time() - 40
    assert (await login(sso, bearer(key, "ES256", **claims, exp=late))).status == 403
    await sso.create("/v1/acl/auth-method/sso", Config={**method, "ClockSkewLeeway": 90 * 10**9})
    assert (await login(sso, bearer(key, "ES256", **claims, exp=late))).status == 200


async def test_auth_method_config_keys_are_case_insensitive(sso: AclApi) -> None:
    """The config is returned verbatim. A single key needs no list, and null counts as unset."""
    config = {"JWTValidationPubkeys": pem(KEY), "claimmappings": {"team": "team"}, "ListClaimMappings": None}
    assert (await sso.create("/v1/acl/auth-method/any", Type="jwt", Config=config))["Config"] == config
    await sso.create("/v1/acl/binding-rule", AuthMethod="any", BindType="service", BindName="${value.team}")
    response = await login(sso, bearer(aud=None), "any")
    assert response.json["ServiceIdentities"] == [{"ServiceName": "web"}]
    twice = {"JWTValidationPubKeys": [pem(KEY)], "JWTValidationPubkeys": [pem(OTHER)]}
    response = await sso.as_root("PUT", "/v1/acl/auth-method/any", {"Config": twice})
    assert (response.status, response.text[:43]) == (400, "Invalid Auth Method: 'JWTValidationPubkeys'")


async def test_templated_policy_binding_rule_is_refused_with_the_reason(sso: AclApi) -> None:
    rule = {"AuthMethod": "sso", "BindType": "service", "BindName": "web"}
    created = await sso.create("/v1/acl/binding-rule", **rule, BindVars=None)
    variables = {"BindVars": {"Name": "${value.team}"}}
    templated = {"BindType": "templated-policy", "BindName": "builtin/service"}
    for path in ("/v1/acl/binding-rule", f"/v1/acl/binding-rule/{created['ID']}"):
        for fields in (templated | variables, templated, variables):
            response = await sso.as_root("PUT", path, rule | fields)
            assert response.status == 400
            assert 'BindType "templated-policy" and its BindVars are not supported' in response.text


async def test_binding_rule_for_a_builtin_policy_is_refused(sso: AclApi) -> None:
    rule = {"AuthMethod": "sso", "BindType": "policy"}
    created = await sso.create("/v1/acl/binding-rule", **rule, BindName="team-web")
    before = (await sso.as_root("GET", "/v1/acl/binding-rules")).json
    for path in ("/v1/acl/binding-rule", f"/v1/acl/binding-rule/{created['ID']}"):
        for name in ("global-management", "builtin/global-read-only"):
            response = await sso.as_root("PUT", path, rule | {"BindName": name})
            assert (response.status, "bind a role" in response.text) == (400, True)
    assert (await sso.as_root("GET", "/v1/acl/binding-rules")).json == before
