"""Logging in with a JSON Web Token."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import NameOID

from coordd.access.builtin import ANONYMOUS, ANONYMOUS_ID
from coordd.errors import ConflictError, InvalidError
from coordd.messages.acl_query import Login
from coordd.messages.command import CreateSession, KvPut
from tests.unit.agent.consul.served import Got, Guarded

jwt = pytest.importorskip("jwt")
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
    return str(jwt.encode(given | claims, key, algorithm))


@pytest.fixture
async def ready(guarded: Guarded) -> Guarded:
    guarded.cluster.world.done(KvPut("app/a", b"1"))
    config = {
        "JWTValidationPubKeys": [pem(KEY)],
        "BoundIssuer": "sso",
        "BoundAudiences": ["coordd"],
        "ClaimMappings": {"team": "team"},
        "ListClaimMappings": {"groups": "groups"},
    }
    await guarded.made("/v1/acl/auth-method", Name="sso", Type="jwt", MaxTokenTTL="1h", Config=config)
    await guarded.made("/v1/acl/policy", Name="team-web", Rules='key_prefix "app/" { policy = "read" }')
    given = {
        "AuthMethod": "sso",
        "BindType": "policy",
        "BindName": "team-${value.team}",
        "Selector": "dev in list.groups",
    }
    await guarded.made("/v1/acl/binding-rule", **given)
    return guarded


async def login(served: Guarded, token: str, method: str = "sso") -> Got:
    return await served.ask("POST", "/v1/acl/login", {"AuthMethod": method, "BearerToken": token})


async def test_a_login_gives_what_its_rules_bind_until_its_time_is_over(ready: Guarded) -> None:
    got = await login(ready, bearer())
    assert got.status == 200, got
    assert got.json["AuthMethod"] == "sso"
    assert "ExpirationTime" in got.json
    assert [policy["Name"] for policy in got.json["Policies"]] == ["team-web"]
    own = {"X-Consul-Token": got.json["SecretID"]}
    assert (await ready.get("/v1/kv/app/a", **own)).status == 200
    assert (await ready.ask("POST", "/v1/acl/logout", headers=own)).json is True
    ready.application._authorizer.__self__.forget()  # type: ignore[attr-defined]
    assert (await ready.get("/v1/kv/app/a", **own)).text == "ACL not found"


@pytest.mark.parametrize(
    "token",
    [
        bearer(OTHER),
        bearer(exp=real_time() - 3600),
        bearer(iss="else"),
        bearer(aud="else"),
        bearer(groups=["guests"]),
        bearer(team="none"),
        bearer(team="web/../root"),
        bearer(team=["web"]),
        jwt.encode({"iss": "sso", "aud": "coordd", "team": "web", "groups": ["dev"]}, KEY, "RS256"),
        jwt.encode({"exp": real_time() + 86_400}, "", "none"),
        "no token",
    ],
    ids=["key", "expired", "issuer", "audience", "rule", "no policy", "name", "list", "endless", "unsigned", "text"],
)
async def test_login_without_a_matching_rule_gets_no_token(ready: Guarded, token: str) -> None:
    before = ready.cluster.world.content()
    got = await login(ready, token)
    assert got.status == 403, got
    assert got.text.startswith("Permission denied")
    assert ready.cluster.world.content() == before


@pytest.mark.parametrize("bound", [{}, {"BoundAudiences": []}, {"BoundAudiences": None}], ids=["unset", "none", "null"])
@pytest.mark.parametrize("audience", ["other", ["other", "coordd"]])
async def test_a_token_for_an_audience_needs_a_method_that_names_it(
    ready: Guarded, bound: dict[str, Any], audience: object
) -> None:
    """Or what was made to log in elsewhere would open this cluster too."""
    config = {"JWTValidationPubKeys": [pem(OTHER), pem(KEY)], **bound}
    await ready.made("/v1/acl/auth-method", Name="open", Type="jwt", Config=config)
    await ready.made("/v1/acl/binding-rule", AuthMethod="open", BindType="service", BindName="web")
    got = await login(ready, bearer(aud=audience), "open")
    assert got.status == 403
    assert "BoundAudiences" in got.text
    assert (await login(ready, bearer(aud=None), "open")).status == 200


async def native(served: Guarded, accessor: str, secret_hash: bytes) -> None:
    """Log in as programs do that speak the native protocol."""
    await served.cluster.agent_client.request(Login("sso", bearer().encode(), accessor, secret_hash, datacenter="dc1"))


async def test_a_login_makes_a_new_token_and_changes_none(ready: Guarded) -> None:
    """The command that makes a token changes one if it has no hash."""
    world = ready.cluster.world
    root = (await ready.as_root("GET", "/v1/acl/token/self")).json["AccessorID"]
    token = (await ready.made("/v1/acl/token"))["AccessorID"]
    world.done(CreateSession("left", "", ttl_ms=10_000, node_checks=(), owner="deleted"))
    before = world.content()
    for accessor in (root, token, ANONYMOUS, "new"):
        for wrong in (b"", b"\1" * 31, b"\1" * 33):
            with pytest.raises(InvalidError, match="32 bytes"):
                await native(ready, accessor, wrong)
    for accessor in (root, token, ANONYMOUS, ANONYMOUS_ID, "deleted"):
        with pytest.raises(ConflictError, match="already in use"):
            await native(ready, accessor, bytes(32))
    with pytest.raises(InvalidError, match="no capital letters"):
        await native(ready, root.upper(), bytes(32))
    assert world.content() == before
    await native(ready, "new", bytes(32))
    assert world.machine.accessor_is_free("newer")
    assert not world.machine.accessor_is_free("new")


async def test_key_of_another_algorithm_is_refused(ready: Guarded) -> None:
    """With HS256 the public key itself would be the secret."""
    with pytest.raises((jwt.InvalidKeyError, InvalidError)):
        bearer(pem(KEY), "HS256")
    assert (await login(ready, bearer(ec.generate_private_key(ec.SECP256R1()), "ES256"))).status == 403


async def test_an_unknown_method_and_a_token_of_another_origin(ready: Guarded) -> None:
    assert (await login(ready, bearer(), "none")).text == "ACL not found"
    assert (await ready.as_root("POST", "/v1/acl/logout")).status == 403
    assert (await ready.ask("POST", "/v1/acl/logout")).text == "ACL not found"


@pytest.mark.parametrize(
    ("path", "body", "text"),
    [
        ("auth-method", {"Name": "a", "Type": "bogus"}, "Invalid Auth Method: Type should be one of: [jwt]"),
        ("auth-method", {"Name": "a", "Type": "jwt"}, "Invalid Auth Method: JWTValidationPubKeys is needed"),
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
async def test_wrong_methods_and_rules_are_refused(ready: Guarded, path: str, body: dict[str, Any], text: str) -> None:
    got = await ready.as_root("PUT", f"/v1/acl/{path}", body)
    assert got.status == 400
    assert got.text.startswith(text)


async def test_methods_and_rules_are_shown_changed_and_deleted(ready: Guarded) -> None:
    (method,) = (await ready.as_root("GET", "/v1/acl/auth-methods")).json
    assert (method["Name"], method["MaxTokenTTL"], "Config" in method) == ("sso", "1h0m0s", False)
    (rule,) = (await ready.as_root("GET", "/v1/acl/binding-rules?authmethod=sso")).json
    changed = await ready.made(f"/v1/acl/binding-rule/{rule['ID']}", **{**rule, "Selector": ""})
    assert changed["Selector"] == ""
    token = (await login(ready, bearer(groups=[]))).json["AccessorID"]
    assert (await ready.as_root("DELETE", "/v1/acl/auth-method/sso")).json is True
    assert (await ready.as_root("GET", "/v1/acl/binding-rules")).json == []
    assert (await ready.as_root("GET", f"/v1/acl/token/{token}")).status == 403


async def test_a_method_is_made_and_changed_under_either_path(ready: Guarded) -> None:
    config = {"JWTValidationPubKeys": [pem(OTHER)]}
    made = await ready.made("/v1/acl/auth-method/other", Type="jwt", Config=config)
    changed = await ready.made("/v1/acl/auth-method", Name="other", Description="changed", Config=config)
    assert changed == {**made, "Description": "changed", "ModifyIndex": changed["ModifyIndex"]}
    assert changed["ModifyIndex"] > made["ModifyIndex"]


def certificate(key: Any) -> str:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "sso")])
    at = datetime(2020, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, at, at + timedelta(days=1))
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


async def test_claims_are_mapped_as_in_consul(ready: Guarded) -> None:
    """Also from within others, single ones to lists, and missing ones to nothing. The algorithm follows from the key."""
    key = ec.generate_private_key(ec.SECP256R1())
    method = {
        "JWTValidationPubKeys": [pem(KEY), certificate(key)],
        "BoundAudiences": ["coordd"],
        "ClockSkewLeeway": "30s",
        "ClaimMappings": {"/org/primary": "org", "admin": "admin", "none": "none", "level": "level"},
        "ListClaimMappings": {"group": "groups", "none": "none"},
    }
    selector = 'value.admin == "true" and value.none == "" and dev in list.groups and dev not in list.none'
    await ready.made("/v1/acl/auth-method/sso", Config=method)
    rule = {"AuthMethod": "sso", "BindType": "service", "BindName": "web-${value.org}-${value.level}"}
    await ready.made("/v1/acl/binding-rule", Selector=selector, **rule)
    claims = {"org": {"primary": "blue"}, "admin": True, "group": "dev", "level": 2.0}
    got = await login(ready, bearer(key, "ES256", **claims))
    assert got.status == 200, got
    assert got.json["ServiceIdentities"] == [{"ServiceName": "web-blue-2"}]
    late = real_time() - 40
    assert (await login(ready, bearer(key, "ES256", **claims, exp=late))).status == 403
    await ready.made("/v1/acl/auth-method/sso", Config={**method, "ClockSkewLeeway": 90 * 10**9})
    assert (await login(ready, bearer(key, "ES256", **claims, exp=late))).status == 200


async def test_settings_of_a_method_have_names_in_any_case(ready: Guarded) -> None:
    """They are shown as they were given. One key needs no list, and null is as good as nothing."""
    config = {"JWTValidationPubkeys": pem(KEY), "claimmappings": {"team": "team"}, "ListClaimMappings": None}
    assert (await ready.made("/v1/acl/auth-method/any", Type="jwt", Config=config))["Config"] == config
    await ready.made("/v1/acl/binding-rule", AuthMethod="any", BindType="service", BindName="${value.team}")
    got = await login(ready, bearer(aud=None), "any")
    assert got.json["ServiceIdentities"] == [{"ServiceName": "web"}]
    twice = {"JWTValidationPubKeys": [pem(KEY)], "JWTValidationPubkeys": [pem(OTHER)]}
    got = await ready.as_root("PUT", "/v1/acl/auth-method/any", {"Config": twice})
    assert (got.status, got.text[:43]) == (400, "Invalid Auth Method: 'JWTValidationPubkeys'")
