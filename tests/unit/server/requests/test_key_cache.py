"""Logins with fetched keys, by the contract in `key_cache.py`. The tests decide when each fetch ends."""

import json
import uuid
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from coordd.access.jwks import parse_keys
from coordd.access.key_sources import FetchError
from coordd.messages import command as c
from coordd.messages.acl import AclRemoveMethod, AclSetBindingRule, AclSetMethod
from coordd.messages.acl_query import Login
from coordd.server.requests.logins import key_cache
from coordd.server.requests.logins.key_cache import MAX_AGE_S, MIN_INTERVAL_S
from tests.support.identity_provider import Signer, jwks
from tests.support.server.builders import write
from tests.support.server.harness import MakeServer, RequestHarness, code, run_until, text
from tests.unit.server.acl_setup import NOBODY, ROOT, hashed, secured

pytestmark = pytest.mark.slow


OLD, NEW = Signer("old"), Signer("new")
DOWN = FetchError("connection failed: Connection refused")


def method(name: str = "sso", **config: Any) -> AclSetMethod:
    return AclSetMethod(name, "jwt", config=json.dumps({"JWKSURL": f"https://{name}.invalid", **config}))


def login(server: RequestHarness, bearer: str, **options: Any) -> int:
    accessor = str(uuid.uuid4())
    return server.send(Login("sso", bearer.encode(), accessor, hashed(accessor)), **options)


def end_fetch(server: RequestHarness, result: Signer | Exception | None) -> None:
    """Wait for a fetch, and end it with one key, an error, or no keys."""
    run_until(server, lambda: not server.key_fetches[-1].done())
    if isinstance(result, Exception):
        server.key_fetches[-1].set_exception(result)
    else:
        server.key_fetches[-1].set_result(parse_keys(jwks(result) if result else jwks()))
    server.advance(0.1)


def error_text(server: RequestHarness, request: int) -> str:
    return text(server.replies.to(request)[0])


def age_keys(server: RequestHarness, seconds: float) -> None:
    for cached in server.clients.writes.key_cache._sources.values():
        cached.started_at -= seconds
        cached.ended_at -= seconds


@pytest.fixture
def sso(make_server: MakeServer) -> RequestHarness:
    """Return a leader that has just fetched the key `OLD` for the method `sso`."""
    server = secured(make_server)
    server.send(write(method(ClaimMappings={"team": "team"}, ListClaimMappings={"groups": "groups"})), token=ROOT)
    end_fetch(server, OLD)
    server.write_all(AclSetBindingRule("rule", "sso", "service", "web"), token=ROOT)
    return server


def test_known_key_and_malformed_token_cause_no_fetch(sso: RequestHarness) -> None:
    age_keys(sso, MIN_INTERVAL_S)
    assert sso.codes(login(sso, OLD.token())) == ["Written"]
    assert sso.codes(login(sso, OLD.token(exp=1))) == sso.codes(login(sso, "no token")) == ["denied"]
    assert len(sso.key_fetches) == 1


@pytest.mark.parametrize("rotated", [NEW, Signer("old")], ids=["new id", "same id"])
def test_rotated_key_works_at_its_first_login_and_replaces_the_old(sso: RequestHarness, rotated: Signer) -> None:
    request = login(sso, rotated.token())
    assert sso.codes(login(sso, OLD.token())) == ["Written"]
    end_fetch(sso, rotated)
    assert sso.codes(request) == ["Written"]
    request = login(sso, OLD.token())
    end_fetch(sso, rotated)
    assert sso.codes(request) == ["denied"]


def test_login_is_not_denied_by_a_fetch_that_started_before_it(sso: RequestHarness) -> None:
    age_keys(sso, MIN_INTERVAL_S)
    login(sso, Signer("unknown").token())
    sso.advance(0.1)
    request = login(sso, NEW.token())
    end_fetch(sso, OLD)
    end_fetch(sso, NEW)
    assert sso.codes(request) == ["Written"]


@pytest.mark.parametrize("result", [OLD, DOWN], ids=["up", "down"])
def test_unknown_key_ids_cause_one_fetch_per_interval(sso: RequestHarness, result: Signer | Exception) -> None:
    requests = []
    for number in range(int(2.5 * MIN_INTERVAL_S)):
        requests.append(login(sso, NEW.token({"kid": str(number)})))
        sso.advance(1)
        if not sso.key_fetches[-1].done():
            end_fetch(sso, result)
    assert len(sso.key_fetches) == 3
    assert sso.codes(requests[0]) == ["denied" if result is OLD else "error"]


def test_withdrawn_key_stops_working_even_with_a_short_deadline(sso: RequestHarness) -> None:
    age_keys(sso, MAX_AGE_S)
    request, hasty = login(sso, OLD.token()), login(sso, OLD.token(), budget_ms=500)
    sso.advance(1)
    end_fetch(sso, None)
    assert (sso.codes(request), sso.codes(hasty)) == (["denied"], ["busy"])


def test_known_keys_work_while_the_provider_is_down_and_errors_name_the_cause(sso: RequestHarness) -> None:
    age_keys(sso, MAX_AGE_S)
    known, unknown = login(sso, OLD.token()), login(sso, NEW.token())
    end_fetch(sso, DOWN)
    assert sso.codes(known) == sso.codes(login(sso, OLD.token())) == ["Written"]
    for request in (unknown, login(sso, NEW.token())):
        assert error_text(sso, request) == f"cannot fetch the keys of auth method sso: {DOWN}"
    end_fetch(sso, NEW)  # the login with the known key has asked for it
    assert sso.codes(login(sso, NEW.token())) == ["Written"]
    assert [event for event in sso.log.events if "JWT" in event] == ["cannot fetch JWT keys", "fetched JWT keys again"]


def test_stuck_fetch_counts_as_failed_and_starts_no_second_thread(sso: RequestHarness) -> None:
    age_keys(sso, MAX_AGE_S)
    known = login(sso, OLD.token())
    run_until(sso, lambda: sso.codes(known) == ["Written"])
    age_keys(sso, MAX_AGE_S)
    assert sso.codes(login(sso, OLD.token())) == ["Written"]
    assert "no complete response" in error_text(sso, login(sso, NEW.token()))
    assert len(sso.key_fetches) == 2


def test_login_is_verified_against_the_state_after_its_wait(sso: RequestHarness) -> None:
    request = login(sso, NEW.token())
    sso.write_all(AclRemoveMethod("sso"), token=ROOT)
    end_fetch(sso, NEW)
    assert "no such auth method" in error_text(sso, request)


@pytest.mark.parametrize("is_in_log", [False, True], ids=["same batch", "earlier batch"])
def test_login_during_the_deletion_of_its_method_leaves_no_token(sso: RequestHarness, is_in_log: bool) -> None:
    removal = sso.enqueue(write(AclRemoveMethod("sso")), token=ROOT)
    if is_in_log:
        sso.run_once()
    assert not sso.codes(removal)
    request = login(sso, OLD.token())
    assert (sso.codes(removal), sso.codes(request)) == (["Written"], ["busy"])
    assert "no such auth method" in error_text(sso, login(sso, OLD.token()))


def test_deletion_that_first_revokes_tokens_leaves_none_of_concurrent_logins(sso: RequestHarness) -> None:
    assert sso.codes(login(sso, OLD.token())) == ["Written"]
    removal = sso.enqueue(write(AclRemoveMethod("sso")), token=ROOT)
    accessors = [str(uuid.uuid4()) for _ in range(10)]
    for accessor in accessors:
        sso.enqueue(Login("sso", OLD.token().encode(), accessor, hashed(accessor)))
        sso.run_once()
        sso.persist()
        sso.deliver_peer_responses()
    sso.run()
    assert sso.codes(removal) == ["Written"]
    assert all(map(sso.node.machine.accessor_is_free, accessors))


def test_logins_resume_after_the_deletion_of_another_method(sso: RequestHarness) -> None:
    sso.write_all(AclRemoveMethod("other"), token=ROOT)
    assert sso.codes(login(sso, OLD.token())) == ["Written"]


def test_waiting_login_is_not_proposed_after_a_step_down(sso: RequestHarness) -> None:
    age_keys(sso, MIN_INTERVAL_S)
    request = login(sso, NEW.token())
    sso.depose()
    end_fetch(sso, NEW)
    assert sso.codes(request) == ["not-leader"]


def test_waiting_logins_have_a_quota_that_known_keys_do_not_need(sso: RequestHarness) -> None:
    quota = sso.clients.writes.key_cache._quota
    quota.maximum = 8
    assert [sso.codes(login(sso, NEW.token())) for _ in range(3)] == [[], [], ["busy"]]
    assert sso.codes(login(sso, OLD.token())) == ["Written"]
    end_fetch(sso, OLD)
    assert not quota.taken


def test_sources_and_concurrent_fetches_are_limited(sso: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_cache, "MAX_SOURCES", 2)
    monkeypatch.setattr(key_cache, "MAX_FETCHES", 1)
    age_keys(sso, MIN_INTERVAL_S)
    requests = [sso.send(write(method(name)), token=ROOT) for name in "abc"]
    assert len(sso.key_fetches) == 2
    end_fetch(sso, OLD)
    end_fetch(sso, OLD)
    assert [sso.codes(request) for request in requests] == [["Written"], ["Written"], ["busy"]]


def test_only_a_new_source_must_be_reachable(sso: RequestHarness) -> None:
    age_keys(sso, MIN_INTERVAL_S)
    changed = sso.send(write(method(BoundIssuer="sso")), token=ROOT)
    end_fetch(sso, DOWN)
    assert sso.codes(changed) == ["Written"]
    moved = sso.send(write(method(JWKSCACert="other")), token=ROOT)
    end_fetch(sso, DOWN)
    assert error_text(sso, moved) == f"Invalid Auth Method: error checking JWKSURL: {DOWN}"


def test_key_set_without_a_usable_key_is_refused_for_a_new_method_and_logged(sso: RequestHarness) -> None:
    request = sso.send(write(method("other")), token=ROOT)
    run_until(sso, lambda: not sso.key_fetches[-1].done())
    sso.key_fetches[-1].set_result(parse_keys({"keys": [NEW.jwk | {"use": "enc"}]}))
    sso.advance(0.1)
    assert error_text(sso, request).endswith(
        "the key set has no usable key: key 'new': not for signatures (use, key_ops)"
    )
    assert sso.log.lines.count(("warning", "no usable JWT keys")) == 1


def test_skipped_key_is_logged_once_and_named_to_its_logins(sso: RequestHarness) -> None:
    for _ in range(2):
        age_keys(sso, MIN_INTERVAL_S)
        request = login(sso, NEW.token())
        run_until(sso, lambda: not sso.key_fetches[-1].done())
        sso.key_fetches[-1].set_result(parse_keys({"keys": [OLD.jwk, NEW.jwk | {"alg": "HS256"}]}))
        sso.advance(0.1)
        assert error_text(sso, request).endswith("skipped key 'new': unsupported algorithm (alg)")
    assert sso.log.events.count("skipped JWT keys") == 1


@pytest.mark.parametrize("setting", ["ClaimMappings", "listclaimmappings"])
def test_leader_refuses_duplicate_targets_from_any_client(sso: RequestHarness, setting: str) -> None:
    config = json.dumps({"JWTValidationPubKeys": ["key"], setting: {"role": "v", "user_role": "v"}})
    reply = sso.request(write(AclSetMethod("other", "jwt", config=config)), token=ROOT)
    assert 'contains multiple mappings for key "v"' in text(reply)


def test_method_needs_permission_before_and_after_its_fetch(sso: RequestHarness) -> None:
    assert code(sso.request(write(method("other")), token=NOBODY)) == "denied"
    assert len(sso.key_fetches) == 1
    sso.write_all(c.AclPutPolicy("acl", '{"acl": "write"}'), c.AclPutToken("t", hashed("t"), ("acl",)), token=ROOT)
    request = sso.send(write(method("other")), token="t")
    sso.write_all(c.AclDeleteToken("t"), token=ROOT)
    end_fetch(sso, OLD)
    assert sso.codes(request) == ["denied"]


@pytest.mark.parametrize(
    ("selector", "matches_absent", "matches_present"),
    [
        ('"team" in value', False, True),
        ('"team" not in value', True, False),
        ('"groups" in list', False, True),
        ('value.team != ""', False, True),
        ('value.team == ""', False, False),
        ('not value.team == ""', False, True),
        ("value.team != guest", True, True),
        ("value.team matches `^web$`", False, True),
        ("value.unmapped matches `^web$`", False, False),
        ("not value.team matches `guest`", False, True),
        ("value is empty", True, False),
    ],
)
def test_absent_claim_matches_only_if_it_does_in_consul_and_as_an_empty_value(
    sso: RequestHarness, selector: str, matches_absent: bool, matches_present: bool
) -> None:
    sso.write_all(AclSetBindingRule("rule", "sso", "service", "web", selector), token=ROOT)
    assert (sso.codes(login(sso, OLD.token())) == ["Written"]) == matches_absent
    assert (sso.codes(login(sso, OLD.token(team="web", groups=["dev"]))) == ["Written"]) == matches_present


def test_absent_claim_is_not_in_the_map(server: RequestHarness) -> None:
    pem = OLD.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    config = json.dumps({"JWTValidationPubKeys": [pem], "ClaimMappings": {"team": "team"}})
    server.write_all(
        c.AclBootstrap("root", hashed(ROOT)),
        AclSetMethod("sso", "jwt", config=config),
        AclSetBindingRule("rule", "sso", "service", "web", '"team" in value'),
        token=ROOT,
    )
    assert server.codes(login(server, OLD.token())) == ["denied"]
