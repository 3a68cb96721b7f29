"""The table of cases that decides an agent's name, id, token and known servers."""

from dataclasses import replace

import msgspec
import pytest

from coordd_agent.services.identity import (
    Configured,
    FormerNode,
    Fresh,
    InitialServers,
    Observed,
    Rename,
    Saved,
    decide,
)

FRESH = Fresh("id2", "secret2")
HOST = Configured(hostname="new", enrols=True, marks=frozenset({"machine", "boot"}))
SAVED = Saved(name="old", node_id="id", token="secret")
RENAME = Rename("new", "secret2", "id2", "secret", "id")
BEGUN = replace(SAVED, name="new", rename=RENAME)
KEPT = replace(BEGUN, rename=msgspec.structs.replace(RENAME, kept_name="old"))
FINISHED = replace(BEGUN, node_id="id2", token="secret2")
DEAD = FormerNode(name="old", is_writable=True, marks=frozenset({"machine", "earlier boot"}), is_dead=True)
ENROLLED = Observed(status="other-node", is_new_secret_valid=True)
REFUSED = Observed(status="other-node", was_refused=True, former=DEAD)
VALID = Observed(status="valid", former=DEAD)

CASES = {
    "first start": (Saved(), Observed(status="unknown"), "new id2 secret2 enrol"),
    "no server responds": (SAVED, None, "new id secret none"),
    "token for both names": (SAVED, VALID, "new id secret none"),
    "id of another node": (SAVED, replace(VALID, former=replace(DEAD, is_writable=False)), "new id2 secret none"),
    "before the first attempt": (SAVED, replace(REFUSED, was_refused=False), "new id secret enrol"),
    "no join token": (BEGUN, REFUSED, "old id secret enrol"),
    "restart under the former name": (KEPT, None, "old id secret none"),
    "its clone": (replace(KEPT, node_id=""), None, "new id2 secret none"),
    "join token arrives": (KEPT, ENROLLED, "new id2 secret2 wait"),
    "crash before the token is saved": (replace(BEGUN, node_id="id2"), ENROLLED, "new id2 secret2 wait"),
    "former node is dead": (FINISHED, VALID, "new id2 secret2 deregister"),
    "restore from before the rename": (FINISHED, Observed(status="unknown"), "new id2 secret2 enrol"),
}


@pytest.mark.parametrize(("saved", "observed", "expected"), CASES.values(), ids=CASES)
def test_name_id_token_and_action(saved: Saved, observed: Observed | None, expected: str) -> None:
    identity = decide(HOST, saved, FRESH, observed)
    assert [identity.name, identity.saved.node_id, identity.saved.token, identity.action] == expected.split()


@pytest.mark.parametrize(
    ("observed", "rename"),
    [
        (Observed(status="other-node"), RENAME),
        (Observed(status="unknown", is_renamed=True), RENAME),
        (Observed(status="unknown"), None),
        (Observed(status="acl-disabled", is_renamed=True), None),
    ],
)
def test_only_a_new_name_gets_a_new_secret(observed: Observed, rename: Rename | None) -> None:
    assert decide(HOST, replace(SAVED, name="new"), FRESH, observed).saved.rename == rename


@pytest.mark.parametrize(
    "former",
    [
        None,
        replace(DEAD, is_dead=False),
        replace(DEAD, is_writable=False),
        replace(DEAD, has_survived=True),
        replace(DEAD, marks=frozenset({"another machine"})),
        replace(DEAD, marks=frozenset()),
    ],
)
def test_node_that_may_be_another_hosts_is_neither_taken_nor_removed(former: FormerNode | None) -> None:
    assert decide(HOST, BEGUN, FRESH, replace(REFUSED, former=former)).name == "new"
    assert decide(HOST, FINISHED, FRESH, replace(VALID, former=former)).action != "deregister"


@pytest.mark.parametrize(
    ("node", "hostname", "saved", "name"),
    [("", "localhost", "", "localhost"), ("", "localhost", "h1", "h1"), ("", "h2", "h1", "h2"), ("n", "h2", "h1", "n")],
)
def test_saved_name_only_replaces_a_placeholder(node: str, hostname: str, saved: str, name: str) -> None:
    assert decide(Configured(node=node, hostname=hostname), Saved(name=saved), FRESH).name == name


@pytest.mark.parametrize(
    ("saved", "pending"),
    [
        (SAVED, "secret2"),
        (replace(SAVED, pending_secret="secret"), "secret"),
        (replace(SAVED, pending_secret="unanswered"), "unanswered"),
        (replace(SAVED, token="", pending_secret="unanswered", kept_secrets=("removed",)), "secret2"),
    ],
)
@pytest.mark.parametrize("observed", [Observed(status="unknown"), Observed(status="acl-disabled")])
def test_only_an_unanswered_enrolment_keeps_its_secret(saved: Saved, observed: Observed, pending: str) -> None:
    identity = decide(HOST, saved, FRESH, observed)
    assert (identity.action, identity.saved.pending_secret) == ("enrol", pending)
    assert identity.saved.token == (saved.token or pending)


LEARNED = {"10.0.0.1:1": "key of s1"}
SAME, MOVED = InitialServers(LEARNED, {}, True), InitialServers({}, {}, False)
SEEDS = {
    "unchanged": ({"a:2": "k"}, {"a:2": "k"}, False, SAME),
    "a member's key": ({"a:2": "k"}, {"b:1": "key of s1"}, False, SAME),
    "other static keys": ({"a:2": "k"}, {"a:2": "k2"}, False, MOVED),
    "join extended": ({"a:2": "k"}, {"a:2": "k", "b:2": "k"}, True, SAME),
    "secret rotated": ({"a:2": "k"}, {"a:2": "k2"}, True, InitialServers({}, {}, False, {"10.0.0.1:2": "k2"})),
    "new key, SRV name": (
        {"_c._tcp.a": "k"},
        {"_c._tcp.a": "k2"},
        True,
        InitialServers({}, {}, False, {"10.0.0.1:8312": "k2"}),
    ),
    "join replaced": ({"a:2": "k"}, {"b:2": "k"}, True, MOVED),
    "early version": (None, {"a:2": "k"}, False, InitialServers({}, LEARNED, True)),
    "early version, a member's key": (None, {"a:2": "key of s1"}, False, SAME),
}


@pytest.mark.parametrize(("before", "seeds", "is_join", "expected"), SEEDS.values(), ids=SEEDS)
def test_known_servers(
    before: dict[str, str] | None, seeds: dict[str, str], is_join: bool, expected: InitialServers
) -> None:
    configured = replace(HOST, seeds=seeds, join=frozenset(seeds if is_join else ()))
    assert decide(configured, Saved(servers=LEARNED, seeds=before), FRESH).servers == expected


def test_new_key_is_tried_at_the_raft_addresses_too() -> None:
    configured = replace(HOST, seeds={"a:2": "k2"}, join=frozenset({"a:2"}))
    saved = Saved(servers=LEARNED, seeds={"a:2": "k"}, raft_addresses=("[fd00::1]:3", "unresolved:3"))
    assert decide(configured, saved, FRESH).servers.join_ports == {"10.0.0.1:2": "k2", "[fd00::1]:2": "k2"}


def test_new_key_is_tried_at_the_learned_join_ports_too() -> None:
    configured = replace(HOST, seeds={"a:2": "k2"}, join=frozenset({"a:2"}))
    saved = Saved(servers=LEARNED, seeds={"a:2": "k"}, join_ports=frozenset({7}))
    assert decide(configured, saved, FRESH).servers == InitialServers(
        {}, {}, False, {"10.0.0.1:2": "k2", "10.0.0.1:7": "k2"}
    )
