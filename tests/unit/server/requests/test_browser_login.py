"""The leader's rules for a browser login. Expectations come from docs/reference/auth-methods.md."""

import hashlib
import json
import time
import uuid
from collections.abc import Iterator
from typing import Any
from unittest import mock

import jwt
import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from jwt.utils import base64url_encode

from coordd.access.logins import check_config, identity_of
from coordd.access.sso import accessor_of
from coordd.errors import DeniedError
from coordd.messages import command as c
from coordd.messages import key_versions
from coordd.messages.acl import AclEnrol, AclSetBindingRule, AclSetMethod
from coordd.messages.acl_query import Login, OwnToken, Sso
from coordd.messages.client import Read, Reply, ReplyBody, Written
from coordd.messages.codec import encode_reply
from coordd.messages.datacenter import InviteDatacenter, Offer
from coordd.server.requests.audit import Audit
from tests.support.identity_provider import Signer
from tests.support.oidc_provider import CLIENT_ID, NAME, OMIT, SUBJECT, id_claims, merged
from tests.support.server.builders import write
from tests.support.server.harness import MakeServer, RequestHarness, request_and_wait, text
from tests.unit.server.acl_setup import ROOT, hashed, secured

pytestmark = pytest.mark.slow

ISSUER, SECRET = "https://id.invalid", "3f1c9a52-7b0e-4d61-9c58-0a2b6e4d8f17"
MARKED = f"{NAME} (unverified, sub {SUBJECT})"
SIGNER = Signer("key")
PEM = SIGNER.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
CONFIG = {
    "JWTValidationPubKeys": [PEM],
    "BoundIssuer": ISSUER,
    "OIDCClientID": CLIENT_ID,
    "ListClaimMappings": {"groups": "groups"},
}


def method(name: str = "sso", ttl_ms: int = 3_600_000, **changes: Any) -> AclSetMethod:
    return AclSetMethod(name, "jwt", max_ttl_ms=ttl_ms, config=json.dumps(merged(CONFIG, changes)))


def claims(secret: str = SECRET, **changes: Any) -> dict[str, Any]:
    return merged(id_claims(ISSUER, hashlib.sha256(b"coordd login nonce" + hashed(secret)).hexdigest()), changes)


def signed(payload: str) -> str:
    """Sign any JSON text, which may repeat a claim."""
    data = b".".join(base64url_encode(part.encode()) for part in ('{"alg":"ES256"}', payload))
    return (data + b"." + base64url_encode(jwt.get_algorithm_by_name("ES256").sign(data, SIGNER.key))).decode()


def log_in(
    server: RequestHarness, payload: dict[str, Any] | str, secret: str = SECRET, accessor: str = ""
) -> ReplyBody:
    bearer = signed(payload if isinstance(payload, str) else json.dumps(payload)).encode()
    return server.request(
        Login("sso", bearer, accessor or accessor_of(hashed(secret)), hashed(secret), "the client's choice")
    )


def is_done(reply: ReplyBody) -> bool:
    return isinstance(reply, Written) and isinstance(reply.result, c.Done)


def options(server: RequestHarness) -> object:
    return request_and_wait(server, Read(OwnToken(sso=True))).value


@pytest.fixture
def sso(make_server: MakeServer) -> RequestHarness:
    server = secured(make_server)
    rule = AclSetBindingRule("rule", "sso", "policy", "some", '"guests" not in list.groups')
    server.write_all(method(), rule, token=ROOT)
    return server


def test_person_is_named_in_key_versions_and_in_the_audit_log(sso: RequestHarness) -> None:
    lines: list[bytes] = []
    sso.write_all(key_versions.EnableVersions("mine/"), token=ROOT)
    sso.clients.api._audit = Audit(lines.append, reads=False)
    assert not is_done(log_in(sso, claims(groups=["guests"])))
    assert is_done(log_in(sso, claims()))
    sso.write_all(c.KvPut("mine/b", b"1"), token=SECRET)

    denied, login, put = map(json.loads, lines)
    assert (denied["name"], denied["outcome"]) == (NAME, "denied")
    assert (login["name"], login["subject"], login["outcome"]) == (NAME, SUBJECT, "done")
    assert put["accessor"] in login["about"]
    assert b"eyJ" not in b"".join(lines)  # the start of any JWT
    request = sso.send(Read(key_versions.ListVersions("mine/b")), token=ROOT)
    sso.advance(0.1)
    assert f"login (sso): {NAME}" in repr(sso.replies.to(request))


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        *(({"email_verified": value}, NAME) for value in (True, "true", OMIT, None)),
        *(({"email_verified": value}, MARKED) for value in (False, "false")),
        (
            {"email_verified": False, "email": NAME.ljust(256), "sub": "s" * 256},
            f"{NAME:128} (unverified, sub {'s' * 64})",
        ),
    ],
)
def test_author_is_marked_only_if_email_verified_is_false(
    sso: RequestHarness, changes: dict[str, Any], name: str
) -> None:
    sso.write_all(key_versions.EnableVersions("mine/"), token=ROOT)
    assert is_done(log_in(sso, claims(**changes)))
    sso.write_all(c.KvPut("mine/b", b"1"), token=SECRET)
    request = sso.send(Read(key_versions.ListVersions("mine/b")), token=ROOT)
    sso.advance(0.1)
    assert repr(f"login (sso): {name}") in repr(sso.replies.to(request))


@pytest.mark.parametrize(
    ("settings", "email", "selector", "bind_name"),
    [
        ({"ListClaimMappings": {"email": "groups"}}, NAME, f'"{NAME}" in list.groups', "some"),
        (
            {"listclaimmappings": {"/email": "mails"}, "ListClaimMappings": OMIT},
            NAME,
            "list.mails is not empty",
            "some",
        ),
        ({"ClaimMappings": {"email": "mail"}}, NAME, 'value.mail matches "@example.com$"', "some"),
        ({"ClaimMappings": {"/email/0": "mail"}}, [NAME], f'value.mail == "{NAME}"', "some"),
        ({"ClaimMappings": {"/email": "mail"}}, "some", "", "${value.mail}"),
    ],
)
def test_rule_sees_only_a_verified_address(
    sso: RequestHarness, settings: dict[str, Any], email: object, selector: str, bind_name: str
) -> None:
    rule = AclSetBindingRule("rule", "sso", "policy", bind_name, selector)
    sso.write_all(method(NameClaim="sub", **settings), rule, token=ROOT)
    for value in (OMIT, None, False, "false", 1, [True]):
        assert "not verified" in text(log_in(sso, claims(email=email, email_verified=value)))
    assert is_done(log_in(sso, claims(email=email)))


def test_ordinary_method_leaves_email_verified_to_its_rules(sso: RequestHarness) -> None:
    mappings = {"email": "mail", "email_verified": "verified"}
    sso.write_all(method(OIDCClientID=OMIT, BoundAudiences=[CLIENT_ID], ClaimMappings=mappings), token=ROOT)
    for condition, accepted in (("", [True, False, OMIT]), (" and value.verified == true", [True])):
        rule = AclSetBindingRule("rule", "sso", "policy", "some", f'value.mail == "{NAME}"{condition}')
        sso.write_all(rule, token=ROOT)
        for value in (True, False, OMIT):
            reply = log_in(sso, claims(email_verified=value), str(uuid.uuid4()), str(uuid.uuid4()))
            assert is_done(reply) == (value in accepted)


def test_only_an_object_of_grants_in_an_id_token_counts_as_a_list(sso: RequestHarness) -> None:
    grant = {"2232": "example.com"}
    assert "no binding rule" in text(log_in(sso, claims(groups={"staff": grant, "guests": grant})))
    for value in (False, None, {}):
        assert "not a string" in text(log_in(sso, claims(groups={"staff": grant, "admins": value})))
    sso.write_all(method(OIDCClientID=OMIT, BoundAudiences=[CLIENT_ID]), token=ROOT)
    assert "not a string" in text(log_in(sso, claims(groups={"staff": grant}), accessor=str(uuid.uuid4())))


@pytest.mark.parametrize("stem", ["a", "x" * 300, "\x1b\ud800\U000e0001" * 10], ids=["short", "long", "escaped"])
def test_refusal_names_claims_and_groups_in_one_short_line(sso: RequestHarness, stem: str) -> None:
    names = [f"{stem}{number}" for number in range(100)]
    sso.write_all(AclSetBindingRule("rule", "sso", "role", "deleted"), token=ROOT)
    for changes in ({"groups": names}, {"groups": OMIT} | dict.fromkeys(names, 1)):
        message = text(log_in(sso, claims(**changes)))
        assert (" more" in message, message.isprintable(), len(message) <= 500) == (True, True, True), message


@pytest.mark.parametrize("field", ["alg", "kid", "crit", "b64", "typ"])
def test_refusal_of_a_lone_surrogate_can_be_sent_and_logged(sso: RequestHarness, field: str) -> None:
    sso.clients.api._audit = Audit([].append, reads=False)
    for value in ("\ud800", ["\ud800"]):
        header = json.dumps({"alg": "ES256", field: value}).encode()
        bearer = b".".join(map(base64url_encode, (header, b"{}", b"unsigned")))
        reply = sso.request(Login("sso", bearer, accessor_of(hashed(SECRET)), hashed(SECRET)))
        assert b"the login is refused" in encode_reply(Reply(1, reply))


def test_token_is_parsed_only_for_the_key_that_has_signed_it() -> None:
    other = Signer("other").key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    config = check_config(method(JWTValidationPubKeys=[*[other] * 15, PEM]).config)
    with mock.patch("jwt.decode", wraps=jwt.decode) as decode:
        assert identity_of(config, signed(json.dumps(claims()))).person.name == NAME
    assert decode.call_count == 1


def test_id_token_gives_at_most_one_live_token(sso: RequestHarness) -> None:
    assert "nonce" in text(log_in(sso, claims(), secret="another secret"))
    assert "accessor" in text(log_in(sso, claims(), accessor=accessor_of(hashed("a colleague's former secret"))))
    assert is_done(log_in(sso, claims()))
    assert not is_done(log_in(sso, claims()))
    assert not is_done(log_in(sso, claims(ROOT, email="mallory@example.com"), secret=ROOT))
    sso.write_all(c.KvPut("other/b", b"1"), token=ROOT)  # the management token is unchanged


_ODD = (OMIT, None, True, False, 0, 1, -(10**400), 10**400, 1.5, float("nan"), float("inf"), float("-inf"))
_ODD += ("", " ", "false", "a\nb", "\ud800", "x" * 257, [], [None], [[]], {}, {"a": 1})


def variations() -> Iterator[tuple[str, object, str]]:
    """Yield a claim, its new value and the payload, with each claim missing, null, of another type or repeated."""
    valid = claims(azp=CLIENT_ID)
    for name, right in valid.items():
        for value in (*_ODD, [right], [right, right], {name: right}, json.dumps(right)):
            yield name, value, json.dumps(merged(valid, {name: value}))
        for value in (right, None, "other"):
            member, others = json.dumps({name: value})[1:-1], json.dumps(valid)[1:-1]
            yield "repeated", name, f"{{{member}, {others}}}"
            yield "repeated", name, f"{{{others}, {member}}}"


def is_allowed(name: str, value: Any) -> bool:
    """Return whether the manual lets a person log in if only this claim differs from a valid ID token."""
    is_text = isinstance(value, str) and bool(value.strip()) and value.isprintable() and len(value) <= 256
    items = value if isinstance(value, list) or value == {} else [value]
    return {
        "aud": isinstance(value, list) and CLIENT_ID in value,
        "azp": value is OMIT,
        "exp": type(value) is int and value > time.time(),
        "sub": is_text,
        "email": is_text,
        "email_verified": isinstance(value, bool) or value in (OMIT, None, "true", "false"),
        "groups": all(isinstance(item, str | int) or item == 1.5 for item in items),
    }.get(name, False)


def test_varied_claims_never_log_in_against_the_rules_and_never_raise(sso: RequestHarness) -> None:
    outcomes = set()
    for name, value, payload in variations():
        reply = log_in(sso, payload)
        assert is_done(reply) == is_allowed(name, value), (name, value, reply)
        if is_done(reply):
            sso.write_all(c.AclDeleteToken(sso.node.machine.authorizer(SECRET)[0]), token=ROOT)
        else:
            assert reply.code == "denied", (name, value, reply)
        outcomes.add(is_done(reply))
    assert outcomes == {True, False}


@pytest.mark.parametrize(
    ("settings", "changes", "outcome"),
    [
        ({}, {"iat": -590}, NAME),
        ({}, {"iat": -610}, "ten minutes"),
        ({}, {"aud": [CLIENT_ID, CLIENT_ID]}, "azp"),
        ({}, {"aud": "other", "azp": CLIENT_ID}, "Audience"),
        ({"NameClaim": "sub"}, {"email_verified": False}, SUBJECT),
        ({"nameclaim": "/user/name"}, {"user": {"name": "Zoë"}, "email": OMIT}, "Zoë"),
        ({"NameClaim": "/email"}, {"email_verified": False}, MARKED),
        ({"NameClaim": "name"}, {"name": "山田\u3000太郎"}, "山田\u3000太郎"),
        ({"NameClaim": "name"}, {"name": "علی\u200cمحمد"}, "علی\u200cمحمد"),
        *(({}, {"email": NAME + hidden}, "invisible") for hidden in "\xad\u200b\u200d\u200f\u2060\ufeff\U000e0041"),
        ({}, {"email": "\u202emoc.elpmaxe@ecila"}, "control characters"),
        ({"NameClaim": "upn"}, {}, "lacks the claim 'upn'; it has 'groups', 'email', 'email_verified', 'sub'"),
        ({"ClaimMappings": {"team": "team"}}, {}, "lacks the claim 'team'"),
    ],
)
def test_settings_choose_the_claims(settings: dict[str, Any], changes: dict[str, Any], outcome: str) -> None:
    changes = changes | {"iat": time.time() + changes.get("iat", 0)}
    try:
        person = identity_of(check_config(method(**settings).config), signed(json.dumps(claims(**changes)))).person
        result = person.name
    except DeniedError as error:
        result = error.text
    assert outcome in result


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        (method("people"), "the name sso"),
        (method(ttl_ms=0), "MaxTokenTTL"),
        (method(BoundAudiences=[CLIENT_ID]), "BoundAudiences"),
        (method(OIDCClientID=""), "needs OIDCClientID"),
        (method(OIDCClientID=OMIT, nameclaim="sub"), "needs OIDCClientID"),
        (method(OIDCScopes=[1]), "wrong type"),
        (method(ClockSkewLeeway=10**400), "wrong type"),
        (method(BoundIssuer=OMIT), "https"),
        (method(BoundIssuer="http://id.invalid"), "https"),
        (method(BoundIssuer="http://localhost@id.invalid"), "https"),
        (method(JWTValidationPubKeys=OMIT, JWKSURL="http://id.invalid/keys"), "https"),
        (method(JWTValidationPubKeys=OMIT, OIDCDiscoveryURL="https://other.invalid"), "BoundIssuer"),
    ],
)
def test_invalid_method_is_refused_and_if_stored_offers_no_login(
    sso: RequestHarness, command: AclSetMethod, problem: str
) -> None:
    assert problem in text(sso.request(write(command), token=ROOT))
    assert not sso.key_fetches
    assert options(sso) == Sso(ISSUER, CLIENT_ID)
    if command.name == "sso":
        sso.clients.writes.propose(command, sso.now)  # as a leader of an earlier version would
        sso.advance(0.1)
        assert options(sso) == Sso()
        assert "must be fixed" in text(log_in(sso, claims()))


def test_method_without_the_settings_stays_an_ordinary_one(sso: RequestHarness) -> None:
    sso.write_all(method(OIDCClientID=OMIT, BoundAudiences=[CLIENT_ID]), token=ROOT)
    assert options(sso) == Sso()
    ordinary, persons = claims(nonce=OMIT, iat=1, email=OMIT), accessor_of(hashed("a colleague's former secret"))
    assert "reserved for browser logins" in text(log_in(sso, ordinary, accessor=persons))
    assert is_done(log_in(sso, ordinary, accessor=str(uuid.uuid4())))


def test_hosts_and_datacenters_cannot_take_the_accessor_of_a_person(sso: RequestHarness) -> None:
    persons = accessor_of(hashed(SECRET))
    for command in (AclEnrol(persons, hashed("new"), "h1"), InviteDatacenter(bytes(32), 1 << 62, Offer(persons))):
        assert "reserved for browser logins" in text(sso.request(write(command), token=ROOT))
