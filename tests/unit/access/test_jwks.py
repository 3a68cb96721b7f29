"""Fetching keys from mock identity providers, and verifying tokens with them."""

import hmac
import json
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from jwt.utils import base64url_encode

from coordd import limits
from coordd.access.jwks import MAX_REDIRECTS, fetch_keys, parse_keys
from coordd.access.key_sources import DISCOVERY_URL, JWKS_URL, FetchError, KeySource
from coordd.access.logins import UnknownKeyError, check_config, identity_of
from coordd.errors import DeniedError, InvalidError
from tests.support.identity_provider import DISCOVERY_PATH, Provider, Route, Signer, identity_provider, jwks, response
from tests.support.waiting import TIMEOUT_S

A, B = Signer("a"), Signer("b")
RSA = Signer("rsa", rsa.generate_private_key(65537, 2048), "RS256")
URL = "https://provider.invalid"
CONFIG = {JWKS_URL: URL, "ClaimMappings": {"sub": "sub"}}


@pytest.fixture
def provider() -> Iterator[Provider]:
    with identity_provider() as running:
        running.routes["/keys"] = jwks(A)
        yield running


def key_ids(url: str, ca_cert: str = "", setting: str = JWKS_URL, timeout_s: float = TIMEOUT_S) -> list[object]:
    return [key.id for key in fetch_keys(KeySource(setting, url, ca_cert), timeout_s)]


def test_fetch_ignores_proxies_in_the_environment(provider: Provider, monkeypatch: pytest.MonkeyPatch) -> None:
    with identity_provider() as proxy:
        for name in ("http_proxy", "HTTP_PROXY", "all_proxy"):
            monkeypatch.setenv(name, proxy.url)
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        assert key_ids(f"{provider.url}/keys") == ["a"]
        assert not proxy.requests


def test_fetch_reads_a_chunked_response_and_sends_the_query(provider: Provider) -> None:
    body = json.dumps(jwks(A, B)).encode()
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    provider.routes["/keys?p=1"] = head + b"1\r\n{\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(body) - 1, body[1:])
    assert key_ids(f"{provider.url}/keys?p=1") == ["a", "b"]


BAD_RESPONSES: dict[str, tuple[Route, str]] = {
    "status": (response(503, b"secret"), "HTTP status 503"),
    "html": (response(200, b"<html>secret"), "not a JSON object"),
    "nested": (response(200, b"[" * 100_000), "not a JSON object"),
    "truncated": (response(200, b'{"keys": []}')[:-1], "not a JSON object"),
    "other document": ({"secret": 1}, "not a JWKS"),
    "many keys": ({"keys": [{}] * (limits.JWKS_KEYS.size + 1)}, "the limit is 64"),
    "other protocol": (b"SSH-2.0 secret\r\n", "invalid HTTP response"),
    "closed": (b"", "connection failed"),
    "huge body": (b"HTTP/1.1 200 OK\r\nContent-Length: 9999999999999\r\n\r\n" + bytes(1 << 20), "exceeds 256 KiB"),
    "huge headers": (b"HTTP/1.1 200 OK\r\n" + (b"X: " + b"x" * 60_000 + b"\r\n") * 9, "exceeds 256 KiB"),
    "redirect to a file": (response(302, location="file:///nonexistent"), "redirect to another"),
}


@pytest.mark.parametrize("name", BAD_RESPONSES)
def test_fetch_error_names_the_cause_without_quoting_the_response(provider: Provider, name: str) -> None:
    provider.routes["/secret"], cause = BAD_RESPONSES[name]
    with pytest.raises(FetchError, match=cause) as raised:
        key_ids(f"{provider.url}/secret")
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("start", [b"HTTP/1.1 200 OK\r\nX:", b"HTTP/1.1 200 OK\r\n\r\n"], ids=["headers", "body"])
def test_timeout_covers_a_response_that_trickles(provider: Provider, start: bytes) -> None:
    def trickle() -> Iterator[bytes]:
        yield start
        while not provider.closed.wait(0.01):
            yield b" "

    provider.routes["/keys"] = trickle
    with pytest.raises(FetchError, match="no complete response"):
        key_ids(f"{provider.url}/keys", timeout_s=0.1)


def test_fetch_reports_a_closed_port_and_a_silent_tls_server() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        url = f"https://127.0.0.1:{listener.getsockname()[1]}"
        with pytest.raises(FetchError, match="Connection refused"):
            key_ids(url)
        listener.listen()
        with pytest.raises(FetchError, match="no complete response"):
            key_ids(url, timeout_s=0.1)


def test_redirects_are_limited_and_stay_within_the_origin(provider: Provider) -> None:
    provider.routes["/0"] = jwks(A)
    for hops in range(1, MAX_REDIRECTS + 2):
        provider.routes[f"/{hops}"] = response(302, location=f"/{hops - 1}")
    assert key_ids(f"{provider.url}/{MAX_REDIRECTS}") == ["a"]
    with pytest.raises(FetchError, match="more than 3 redirects"):
        key_ids(f"{provider.url}/{MAX_REDIRECTS + 1}")
    with identity_provider() as other:
        provider.routes["/away"] = response(307, location=f"{other.url}/keys")
        with pytest.raises(FetchError, match="redirect to another"):
            key_ids(f"{provider.url}/away")
        assert not other.requests


def test_https_trusts_only_the_configured_ca_or_else_the_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with identity_provider(tmp_path) as right, identity_provider(tmp_path, "other.invalid") as misnamed:
        right.routes["/"] = misnamed.routes["/"] = jwks(A)
        assert key_ids(right.url, f"# Főtanúsítvány\n{right.ca_cert}") == ["a"]
        for url, ca_cert in ((right.url, ""), (misnamed.url, misnamed.ca_cert)):
            with pytest.raises(FetchError, match="certificate verification failed") as raised:
                key_ids(url, ca_cert)
            assert "localhost" not in str(raised.value)
        with pytest.raises(FetchError, match="not valid PEM"):
            key_ids(right.url, "é")
        (tmp_path / "system.crt").write_text(right.ca_cert)
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system.crt"))
        assert key_ids(right.url) == ["a"]
        with pytest.raises(FetchError, match="certificate verification failed"):
            key_ids(right.url, misnamed.ca_cert)


@pytest.mark.parametrize("suffix", ["", "/"])
def test_discovery_document_may_name_keys_on_another_host(provider: Provider, suffix: str) -> None:
    with identity_provider() as issuer:
        issuer.routes[DISCOVERY_PATH] = {"issuer": issuer.url + suffix, "jwks_uri": f"{provider.url}/keys"}
        assert key_ids(issuer.url + suffix, setting=DISCOVERY_URL) == ["a"]


def test_discovery_document_needs_the_same_issuer_and_scheme(provider: Provider, tmp_path: Path) -> None:
    with identity_provider(tmp_path) as issuer:
        issuer.routes["/keys"] = jwks(B)
        valid = issuer.routes[DISCOVERY_PATH] = {"issuer": issuer.url, "jwks_uri": f"{issuer.url}/keys"}
        assert key_ids(issuer.url, issuer.ca_cert, DISCOVERY_URL) == ["b"]
        for change, cause in (
            ({"issuer": URL}, f"issuer is '{URL}'"),
            ({"jwks_uri": f"{provider.url}/keys"}, "does not use https"),
            ({"jwks_uri": "file:///nonexistent"}, "no valid jwks_uri"),
            ({"jwks_uri": 1}, "no valid jwks_uri"),
        ):
            issuer.routes[DISCOVERY_PATH] = valid | change
            with pytest.raises(FetchError, match=cause):
                key_ids(issuer.url, issuer.ca_cert, DISCOVERY_URL)
        assert not provider.requests


def test_unusable_keys_are_skipped() -> None:
    unusable = [
        None,
        {},
        {"kty": ["RSA"]},
        {"kty": "oct", "k": "c2VjcmV0"},
        jwt.get_algorithm_by_name("ES256").to_jwk(B.key, as_dict=True),
        Signer("short", rsa.generate_private_key(65537, 1024), "RS256").jwk,
        *(B.jwk | change for change in ({"use": "enc"}, {"key_ops": ["encrypt"]}, {"alg": "HS256"}, {"x": 1})),
    ]
    assert [key.id for key in parse_keys({"keys": [*unusable, A.jwk]})] == ["a"]


def test_rsa_key_is_skipped_if_any_private_parameter_is_published() -> None:
    private = jwt.get_algorithm_by_name("RS256").to_jwk(RSA.key, as_dict=True)
    assert not parse_keys({"keys": [RSA.jwk | {name: private[name]} for name in ("d", "p", "q", "dp", "dq", "qi")]})


def test_token_is_verified_with_or_without_a_key_id() -> None:
    signers = A, B, RSA, Signer("rsa", RSA.key, "PS384"), Signer("ed", ed25519.Ed25519PrivateKey.generate(), "EdDSA")
    keys = parse_keys(jwks(*signers))
    for signer in signers:
        for headers in (None, {}):
            assert identity_of(CONFIG, signer.token(headers, sub="ann"), keys).value == {"sub": "ann"}


def test_each_algorithm_is_verified_among_static_keys_of_other_types() -> None:
    signers = [Signer("", RSA.key, f"{padding}{bits}") for padding in ("RS", "PS") for bits in (256, 384, 512)]
    curves = {"ES256": ec.SECP256R1(), "ES384": ec.SECP384R1(), "ES512": ec.SECP521R1()}
    signers += [Signer("", ec.generate_private_key(curve), algorithm) for algorithm, curve in curves.items()]
    signers += [Signer("", kind.generate(), "EdDSA") for kind in (ed25519.Ed25519PrivateKey, ed448.Ed448PrivateKey)]
    form = serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    pems = [signer.key.public_key().public_bytes(*form).decode() for signer in signers]
    for signer, own in zip(signers, pems, strict=True):
        config, token = {"JWTValidationPubKeys": pems, "ClaimMappings": {"sub": "sub"}}, signer.token(sub="ann")
        assert identity_of(config, token).value == {"sub": "ann"}
        with pytest.raises(DeniedError, match="expired"):
            identity_of(config, signer.token(exp=1))
        with pytest.raises(DeniedError, match="no key fits"):
            identity_of(config, f"{token.rpartition('.')[0]}.{signer.token(sub='bob').rpartition('.')[2]}")
        with pytest.raises(DeniedError):
            identity_of(config | {"JWTValidationPubKeys": [pem for pem in pems if pem != own]}, token)
        with pytest.raises(DeniedError, match="alg"):
            identity_of(config | {"JWTSupportedAlgs": ["RS256" if signer.algorithm != "RS256" else "PS256"]}, token)


REAL_PROVIDERS = json.loads(Path(__file__).with_name("real_providers.json").read_bytes())
"""Documents and tokens of temporary servers on loopback, without the keys that signed nothing."""


@pytest.mark.parametrize("name", REAL_PROVIDERS)
def test_tokens_of_real_providers_are_verified(provider: Provider, name: str) -> None:
    real = REAL_PROVIDERS[name]
    provider.routes[DISCOVERY_PATH] = real["discovery"] | {"issuer": provider.url, "jwks_uri": f"{provider.url}/keys"}
    provider.routes["/keys"] = real["jwks"]
    keys = fetch_keys(KeySource(DISCOVERY_URL, provider.url), TIMEOUT_S)
    assert not keys.skipped
    config = {
        DISCOVERY_URL: real["discovery"]["issuer"],
        "BoundAudiences": ["coordd"],
        "ClaimMappings": {"sub": "sub"},
        "ClockSkewLeeway": "876000h",  # the tokens have expired
    }
    for token in real["tokens"].values():
        assert identity_of(config, token, keys).value == {"sub": real["subject"]}


def test_token_cannot_choose_its_key_or_algorithm() -> None:
    keys = parse_keys({"keys": [A.jwk, RSA.jwk | {"alg": "RS256"}]})
    for token in (
        B.token({"kid": "a"}),
        B.token({"kid": "rsa"}),
        B.token({"jwk": B.jwk, "jku": URL}),
        A.token({"kid": "b"}),
        Signer("rsa", RSA.key, "PS256").token(),
    ):
        with pytest.raises(UnknownKeyError):
            identity_of(CONFIG, token, keys)
    pem = RSA.key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    for algorithm in ("HS256", "none", None, ["RS256"]):
        header = base64url_encode(json.dumps({"alg": algorithm, "kid": "rsa"}).encode())
        signed = header + b"." + RSA.token().split(".")[1].encode()
        forged = signed + b"." + base64url_encode(hmac.digest(pem, signed, "sha256"))
        with pytest.raises(DeniedError, match="algorithm"):
            identity_of(CONFIG, forged.decode(), keys)
    with pytest.raises(DeniedError, match="algorithm"):
        identity_of({**CONFIG, "JWTSupportedAlgs": ["RS256"]}, A.token(), keys)


def test_skipped_keys_are_named_with_the_reason() -> None:
    keys = parse_keys({"keys": [A.jwk, B.jwk | {"use": "enc"}, {"kty": "oct", "k": "c2VjcmV0"}, B.jwk | {"d": "AA"}]})
    assert keys.skipped == (
        "key 'b': not for signatures (use, key_ops)",
        "key #3: unsupported type (kty) or curve (crv)",
        "key 'b': private parameters are published",
    )
    assert parse_keys({"keys": [{}] * 10}).describe_unusable().endswith("; and 2 more")


@pytest.mark.parametrize("signer", [A, RSA], ids=["ec", "rsa"])
@pytest.mark.parametrize(
    "members", [{"use": "jwt-svid"}, {"key_ops": [], "oth": []}, {"d": None, "key_ops": None}, {"d": "", "x5c": []}]
)
def test_spiffe_keys_and_keys_with_empty_members_are_used(signer: Signer, members: dict[str, Any]) -> None:
    keys = parse_keys({"keys": [{"crv": ""} | signer.jwk | members]})
    assert identity_of(CONFIG, signer.token(sub="ann") + "\n", keys).value == {"sub": "ann"}


@pytest.mark.parametrize("claims", [{"iss": "other"}, {}, {"iss": URL, "exp": 1}, {"iss": URL, "aud": "other"}])
def test_wrong_claims_are_refused_without_asking_for_newer_keys(claims: dict[str, Any]) -> None:
    keys = parse_keys(jwks(A))
    identity_of({DISCOVERY_URL: URL}, A.token(iss=URL), keys)
    with pytest.raises(DeniedError) as raised:
        identity_of({DISCOVERY_URL: URL}, A.token(**claims), keys)
    assert not isinstance(raised.value, UnknownKeyError)


@pytest.mark.parametrize(
    ("config", "text"),
    [
        ({JWKS_URL: URL, DISCOVERY_URL: URL}, "exactly one of"),
        ({JWKS_URL: URL, "JWTValidationPubKeys": ["key"]}, "exactly one of"),
        ({JWKS_URL: ""}, "exactly one of"),
        ({JWKS_URL: URL, "OIDCDiscoveryCACert": "x"}, "should not be set unless"),
        ({JWKS_URL: [URL]}, "wrong type"),
        *(
            ({JWKS_URL: url}, "must be an http or https URL")
            for url in ("file:///a", "http:///a", "http://u:p@a", "http://a/\r\nX: 1", "http://a:x", "http://a..b")
        ),
    ],
)
def test_invalid_key_source_is_refused(config: dict[str, Any], text: str) -> None:
    with pytest.raises(InvalidError, match=text):
        check_config(json.dumps(config))
