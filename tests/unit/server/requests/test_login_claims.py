"""A login without an expiry stores its mapped claims."""

import json
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages import levels
from coordd.messages.acl import AclSetBindingRule, AclSetMethod, LoginClaims
from coordd.messages.acl_query import Login, OwnToken
from coordd.messages.client import Read, ReadResult, ReplyBody
from coordd.messages.command import AclBootstrap
from coordd.messages.query import ListTokens, Tokens
from tests.support.identity_provider import Signer
from tests.support.server.harness import MakeServer, RequestHarness, code, text
from tests.unit.server.acl_setup import ROOT, hashed

SIGNER = Signer("key")
KEY = SIGNER.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
CONFIG = json.dumps({"JWTValidationPubKeys": [KEY], "ClaimMappings": {"sub": "user"}})


def with_method(make_server: MakeServer, ttl_ms: int = 0, level: int = levels.SUPPORTED) -> RequestHarness:
    server = make_server(level=level)
    method, rule = (
        AclSetMethod("ci", "jwt", max_ttl_ms=ttl_ms, config=CONFIG),
        AclSetBindingRule("r", "ci", "service", "web"),
    )
    server.write_all(AclBootstrap("root", hashed(ROOT)), method, rule, token=ROOT)
    assert server.node.machine.feature_level == level
    return server


def log_in(server: RequestHarness, **claims: Any) -> ReplyBody:
    return server.request(Login("ci", SIGNER.token(**claims).encode(), "login", hashed("secret")))


def claims_in(tokens: object) -> LoginClaims | None:
    assert isinstance(tokens, Tokens)
    return tokens.tokens[0].details.claims


def stored(server: RequestHarness) -> LoginClaims | None:
    return claims_in(server.node.machine.query(ListTokens("login"), ALLOW_ALL).value)


def test_only_mapped_claims_are_stored_and_reading_them_needs_acl_read(make_server: MakeServer) -> None:
    server = with_method(make_server)
    log_in(server, sub="ann", phone="123")
    assert (claims := stored(server))
    assert (claims.values, claims.granted) == ({"user": "ann"}, (("service", "web"),))
    assert code(server.request(Read(ListTokens()), token="secret")) == "denied"
    assert isinstance(own := server.request(Read(OwnToken()), token="secret"), ReadResult)
    assert claims_in(own.value) is None


@pytest.mark.parametrize(("ttl_ms", "level"), [(60_000, levels.SUPPORTED), (0, levels.LOGIN_CLAIMS - 1)])
def test_login_that_expires_or_in_a_held_upgrade_has_no_claims(
    make_server: MakeServer, ttl_ms: int, level: int
) -> None:
    server = with_method(make_server, ttl_ms, level)
    assert code(log_in(server, sub="a" * 40_000)) == "Written"
    assert stored(server) is None


def test_login_is_refused_if_its_claims_are_too_large(make_server: MakeServer) -> None:
    assert "exceeds 32 KiB" in text(log_in(with_method(make_server), sub="a" * 40_000))


def test_lone_surrogate_in_a_claim_is_replaced(make_server: MakeServer) -> None:
    log_in(server := with_method(make_server), sub="a\ud800")
    assert (claims := stored(server))
    assert claims.values == {"user": "a?"}
