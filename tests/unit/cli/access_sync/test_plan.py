"""Plans for random pairs of states, applied to the real state machine, whose authorizers check each step."""

import json
import random
from collections.abc import Iterator
from contextlib import closing
from itertools import product
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd.access.builtin import NAMED
from coordd.access.sealing import hash_of
from coordd.errors import ConfigError
from coordd.messages import levels
from coordd.messages.acl import AclConfigure, AclSetPolicy, AclSetToken
from coordd.messages.client import Servers
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken, Command
from coordd.messages.query import PolicyInfo
from coordd.state.commands import frees_space
from coordd_cli.access.sync.cluster import read_snapshot
from coordd_cli.access.sync.declarations import Declaration, Key, Policy, Role, Token
from coordd_cli.access.sync.export import export_lines
from coordd_cli.access.sync.files import Source, declarations_in
from coordd_cli.access.sync.plan import Step, make_plan
from coordd_cli.access.sync.snapshot import Snapshot
from coordd_cli.access.sync.target import target_of, validate
from coordd_cli.access.sync.writes import Writes
from coordd_cli.access.token_names import accessor_of
from tests.support.seeds import seeds
from tests.support.state.harness import StateHarness

PREFIXES = ("", "a", "a/", "a/b", "c")
PROBES = [
    *product(["key"], ["x", "a", "ax", "a/", "a/a", "a/b", "a/bb", "a/c", "b", "c", "cc"], ["read", "write"]),
    *product(["acl", "operator", "mesh"], [""], ["read", "write"]),
]
SESSION_RULES = (
    {"lock": {"a": "write"}},
    {"session": {"@own": "write"}},
    {"session": {"n1": "deny"}},
    {"session_prefix": {"": "write"}},
    {"session_prefix": {"n": "deny"}},
)
TOKENS = ("caller", "t1", "t2")
ADMIN = {Key("policy", "admin"): Policy('acl = "write"'), Key("token", "caller"): Token(("admin",))}


class Cluster(StateHarness):
    """A state in which each named token has its name as its secret."""

    def snapshot(self) -> Snapshot:
        call = Mock(settings=Mock(datacenter=""))
        call.link.read = lambda query, kind, consistency: self.get(kind, query)
        call.link.request.return_value = Servers("id", "dc1", ())
        return read_snapshot(call)

    def sync(self, objects: dict[Key, Declaration], caller: str = "", **options: bool) -> Iterator[Step]:
        """Yield each step after it has been applied."""
        snapshot, source = self.snapshot(), Source(objects, dict.fromkeys(objects, Path("a.toml")))
        target = target_of(snapshot, source, prune=True)
        validate(snapshot, source, target, **options)
        writes = Writes(snapshot, target.objects)
        for step in make_plan(snapshot, target, caller and accessor_of(caller)):
            assert all(self.done(command).ok for command in writes.commands(step.key, step.key.name))
            yield step

    def allowed(self) -> set[tuple[str, ...]]:
        authorizers = {name: self.authorizer(name) for name in self.snapshot().named}
        return {
            (name, *probe) for name, authorizer in authorizers.items() for probe in PROBES if authorizer.allows(*probe)
        } | {
            (name, "create a session", node)
            for (name, authorizer), node in product(authorizers.items(), ("n1", "n2", "x"))
            if authorizer.allows("session", node, "write") or authorizer.allows_own_sessions(node, "write")
        }


def new_cluster() -> closing[Cluster]:
    cluster = Cluster(level=levels.SUPPORTED)
    cluster.done(AclBootstrap("root", hash_of("root")))
    return closing(cluster)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with new_cluster() as cluster:
        yield cluster


def random_policy(rng: random.Random) -> Policy:
    rules: dict[str, object] = {
        part: {name: rng.choice(("read", "write", "deny")) for name in rng.sample(PREFIXES, rng.randrange(3))}
        for part in ("key", "key_prefix")
    }
    if rng.random() < 0.2:
        rules["key_range"] = {rng.choice(("a/b\0b", "a\0a/c")): "write"}
    if rng.random() < 0.3:
        rules[rng.choice(("operator", "mesh", "acl"))] = rng.choice(("write", "deny"))
    if rng.random() < 0.5:
        rules |= rng.choice(SESSION_RULES)
    return Policy(json.dumps(rules))


def random_objects(rng: random.Random) -> dict[Key, Declaration]:
    def some(names: tuple[str, ...], share: float) -> tuple[str, ...]:
        return tuple(name for name in names if rng.random() < share)

    policies, roles = some(("p1", "p2", "p3"), 0.85), some(("r1", "r2"), 0.7)
    objects: dict[Key, Declaration] = {Key("policy", name): random_policy(rng) for name in policies}
    objects |= {Key("role", name): Role(some(policies, 0.4) + some(("global-management",), 0.05)) for name in roles}
    objects |= {Key("token", name): Token(some(policies, 0.5), roles=some(roles, 0.4)) for name in some(TOKENS, 0.8)}
    return objects | ADMIN | {Key("token", "caller"): Token(("admin", *some(policies, 0.3)))}


@seeds(30)
def test_every_step_is_safe_and_a_second_plan_is_empty(seed: int) -> None:
    rng, applied = random.Random(seed), 0
    with new_cluster() as cluster:
        cluster.done(AclConfigure("allow" if seed % 2 else "deny"))
        list(cluster.sync(ADMIN))
        for _ in range(25):
            objects, before, index = random_objects(rng), cluster.allowed(), cluster.index
            try:
                states = [cluster.allowed() for _ in cluster.sync(objects, "caller", literal_names=True)]
            except ConfigError:
                assert cluster.index == index
                continue
            applied += 1
            for state in states:
                assert state <= before | states[-1]
                assert ("caller", "acl", "", "write") in state
            assert cluster.snapshot().objects == objects
            assert not list(cluster.sync(objects, "caller"))
    assert applied >= 3


def denials(first: str, second: str) -> dict[Key, Declaration]:
    def denying(keys: str) -> Policy:
        return Policy(json.dumps({"key_prefix": {"": "write"}, "key": dict.fromkeys(keys, "deny")}))

    return {
        Key("policy", "p1"): denying(first),
        Key("policy", "p2"): denying(second),
        Key("token", "t1"): Token(("p1", "p2")),
    }


def test_moved_denial_is_added_before_it_is_removed(cluster: Cluster) -> None:
    list(cluster.sync(denials("a", "")))
    assert [step.key.name for step in cluster.sync(denials("", "a"))] == ["p2", "p1"]


def test_denial_that_overrides_own_sessions_is_not_lifted_while_it_moves(cluster: Cluster) -> None:
    def denied_by(name: str) -> dict[Key, Declaration]:
        return {
            **{Key("policy", p): Policy('session "n1" { policy = "deny" }' if p == name else "") for p in ("p1", "p2")},
            Key("policy", "locks"): Policy('lock "a" { policy = "write" }'),
            Key("token", "t1"): Token(("locks", "p1", "p2")),
        }

    list(cluster.sync(denied_by("p1")))
    assert [step.key.name for step in cluster.sync(denied_by("p2"))] == ["p2", "p1"]


@pytest.mark.parametrize(
    "stored",
    [
        AclPutPolicy("old", '{"lock": {"a": "write"}}'),
        AclSetPolicy("id", "old", '{"lock": {"a": "write"}}'),
        AclSetPolicy("id", "old", '{"lock": {"a": "write"}}', 'lock "a" { policy = "write" }'),
    ],
    ids=["level 1", "JSON", "HCL"],
)
def test_stored_lock_rule_gains_own_sessions_only_by_an_edit(cluster: Cluster, stored: Command) -> None:
    cluster.done(stored)
    export = "\n".join(export_lines(cluster.snapshot()))
    assert not list(cluster.sync(dict(declarations_in(export))))
    (step,) = cluster.sync(dict(declarations_in(export + '\ndescription = "edited"')))
    assert "the policy gains session:write @own" in step.effects


def test_stored_denial_of_a_literal_name_is_accepted_but_a_new_one_is_not(cluster: Cluster) -> None:
    stored, key = 'key "dir/" { policy = "deny" } key "a/*/b" { policy = "deny" }', Key("policy", "p")
    cluster.done(AclSetPolicy("id", "p", '{"key": {"a/*/b": "deny", "dir/": "deny"}}', stored))
    assert not list(cluster.sync({key: Policy(stored)}))
    assert list(cluster.sync({key: Policy(stored + ' key "c" { policy = "read" }')}))
    with pytest.raises(ConfigError, match=r'a\.toml: policy p: .*"other/".*--literal-names'):
        list(cluster.sync({key: Policy(stored + ' key "other/" { policy = "deny" }')}))


@pytest.mark.parametrize("holder", [Token, Role])
def test_denial_beside_management_is_refused(cluster: Cluster, holder: type[Token | Role]) -> None:
    objects: dict[Key, Declaration] = {
        Key("policy", "p"): Policy('key "pw" { policy = "deny" }'),
        Key(holder.__name__.lower(), "admin"): holder(("global-management", "p")),
    }
    with pytest.raises(ConfigError, match="policy p would deny nothing"):
        list(cluster.sync(objects))


def test_swapped_denials_are_refused_until_the_restricting_half_is_applied(cluster: Cluster) -> None:
    list(cluster.sync(denials("a", "c")))
    with pytest.raises(ConfigError, match=r"(?s)restricting half first.*policy p1: token t1.*policy p2"):
        list(cluster.sync(denials("c", "a")))
    list(cluster.sync(denials("ac", "ac")))
    list(cluster.sync(denials("c", "a")))


@pytest.mark.parametrize(
    "change", [{Key("token", "caller"): Token()}, {Key("policy", "admin"): Policy('acl = "read"')}]
)
def test_lockout_is_refused(cluster: Cluster, change: dict[Key, Declaration]) -> None:
    list(cluster.sync(ADMIN))
    with pytest.raises(ConfigError, match="use another token"):
        list(cluster.sync(ADMIN | change, "caller"))


def test_unedited_export_keeps_the_implied_acl_read_and_an_edit_shows_its_loss(cluster: Cluster) -> None:
    cluster.done(AclPutPolicy("old", '{"operator": "read"}'))
    cluster.done(AclPutToken("id", hash_of("secret"), ("old",), "Metrics"))
    exported = dict(declarations_in("\n".join(export_lines(cluster.snapshot()))))
    assert not list(cluster.sync(exported))
    assert cluster.authorizer("secret").allows("acl", "", "read")
    (step,) = cluster.sync({Key("policy", "old"): Policy('{"operator": "read"}', "described")})
    assert step.effects == ["token id (Metrics) loses acl:read"]
    assert not cluster.authorizer("secret").allows("acl", "", "read")


_TEXT = st.text(st.sampled_from("'\"\\\n\r\t\x00\x7f\x85\x9b\u2028\u202e\U000e0001 #aé😀"), max_size=12)


@given(_TEXT, _TEXT)
def test_export_preserves_any_text(rules: str, description: str) -> None:
    snapshot = Snapshot({"a.b": PolicyInfo("a.b", description, "{}", 1, 1, "id", rules)}, {}, (), (), ())
    export = "\n".join(export_lines(snapshot))
    assert dict(declarations_in(export)) == snapshot.objects
    assert export.replace("\n", "").replace("\t", "").isprintable()


def test_pruning_is_accepted_on_a_full_disk_and_in_a_held_upgrade() -> None:
    with closing(Cluster(level=levels.OLDEST_SERVED)) as cluster:
        cluster.done(AclBootstrap("root", hash_of("root")))
        list(cluster.sync(ADMIN))
        snapshot = cluster.snapshot()
        (prune,) = Writes(snapshot, {}).commands(Key("token", "caller"))
        (update,) = Writes(snapshot, ADMIN).commands(Key("token", "caller"))
        assert (frees_space(prune), frees_space(update)) == (True, False)
        assert levels.level_of(prune) <= levels.OLDEST_SERVED
        cluster.done(prune)
        assert cluster.machine.authorizer("caller") is None
        # Sessions and prepared queries refer to a token by its accessor, and must treat it as deleted too.
        assert cluster.machine.has_expired(accessor_of("caller"), 0)
        list(cluster.sync(ADMIN))
        assert cluster.authorizer("caller").allows("acl", "", "write")
        assert not cluster.machine.has_expired(accessor_of("caller"), 0)
        assert not cluster.snapshot().pruned_names


def test_expired_token_that_the_leader_has_not_deleted_yet_is_no_difference(cluster: Cluster) -> None:
    cluster.done(AclSetToken("id", hash_of("ci"), "ci", expires=10**18 + 5, method=NAMED))
    assert not list(cluster.sync(dict(declarations_in("\n".join(export_lines(cluster.snapshot()))))))
