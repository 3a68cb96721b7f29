"""The authorizer, compared with a naive reference implementation and on chosen rules."""

import json
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd.access.authorizer import ALLOW_ALL, DENY_ALL, Access, Authorizer, Default
from coordd.access.rules import LEVELS, RESOURCES, Level, Rules, parse_rules
from coordd.errors import DeniedError
from coordd.messages.key_bytes import text_of
from coordd.state.topics import topic_of_range

NAMES = st.text(alphabet="ab", max_size=4)
MAPS = st.dictionaries(st.sampled_from(["key", "node"]), st.dictionaries(NAMES, st.sampled_from(LEVELS), max_size=6))
WHOLE = st.dictionaries(st.sampled_from(["operator", "acl"]), st.sampled_from(LEVELS))
RULES = st.lists(st.builds(Rules, exact=MAPS, prefix=MAPS, whole=WHOLE), max_size=4)
ACCESS = st.sampled_from(["read", "write"])


def strongest(levels: list[Level]) -> Level | None:
    return next((level for level in ("deny", "write", "list", "read") if level in levels), None)


def reference_level(rules: list[Rules], resource: str, name: str, exact: bool = True) -> Level | None:
    """Return the level of a name by the definition, without an index."""
    if exact and (level := strongest([r.exact[resource][name] for r in rules if name in r.exact.get(resource, {})])):
        return level
    for length in range(len(name), -1, -1):
        start = name[:length]
        if level := strongest([r.prefix[resource][start] for r in rules if start in r.prefix.get(resource, {})]):
            return level
    return None


def granted(level: Level | None, access: Access) -> bool:
    return level == "write" or (level in ("read", "list") and access == "read")


@given(rules=RULES, resource=st.sampled_from(RESOURCES), name=NAMES, access=ACCESS)
def test_allows_equals_its_definition(rules: list[Rules], resource: str, name: str, access: Access) -> None:
    assert Authorizer(rules).allows(resource, name, access) == granted(reference_level(rules, resource, name), access)


@given(rules=RULES, prefix=NAMES, access=ACCESS)
def test_allowed_prefix_allows_every_name_below_it(rules: list[Rules], prefix: str, access: Access) -> None:
    """Rule names have at most 4 characters, so names of up to 5 cover every case."""
    authorizer = Authorizer(rules)
    tails = [""]
    for _ in range(5 - len(prefix)):
        tails += [tail + letter for tail in tails for letter in "abc" if len(tail) < 5]
    beneath = {prefix + tail for tail in tails}
    everything = all(authorizer.allows("key", name, access) for name in beneath)
    if authorizer.allows_prefix("key", prefix, access):
        assert everything
    elif everything:  # The prefix may be denied only if no prefix rule grants it.
        assert not granted(reference_level(rules, "key", prefix, exact=False), access)


@given(rules=RULES, access=ACCESS, resource=st.sampled_from(["operator", "acl", "keyring"]))
def test_unnamed_resource_has_the_strongest_level_of_its_rules(
    rules: list[Rules], access: Access, resource: str
) -> None:
    level = strongest([r.whole[resource] for r in rules if resource in r.whole])
    assert Authorizer(rules).allows(resource, "any", access) == granted(level, access)


@given(rules=RULES, access=ACCESS)
def test_anything_is_allowed_if_any_merged_rule_allows(rules: list[Rules], access: Access) -> None:
    """A deny hides only a grant for the same name."""
    named = [
        (kind, resource, name)
        for kind in ("exact", "prefix")
        for rule in rules
        for resource, levels in getattr(rule, kind).items()
        for name in levels
    ]
    merged = [
        strongest([getattr(r, kind)[resource][name] for r in rules if name in getattr(r, kind).get(resource, {})])
        for kind, resource, name in named
    ]
    merged += [strongest([r.whole[name] for r in rules if name in r.whole]) for name in ("operator", "acl")]
    assert Authorizer(rules).allows("anything", "", access) == any(granted(level, access) for level in merged)


def test_stricter_rule_below_a_prefix_denies_the_whole_prefix() -> None:
    authorizer = Authorizer([parse_rules('{"key_prefix": {"app/": "write", "app/secret/": "read"}}')])
    assert authorizer.allows("key", "app/x", "write")
    assert not authorizer.allows_prefix("key", "app/", "write")
    assert authorizer.allows_prefix("key", "app/", "read")
    assert authorizer.allows_prefix("key", "app/public/", "write")
    assert not authorizer.allows_prefix("key", "", "read")


@pytest.mark.parametrize("access", ["read", "write"])
def test_only_management_and_disabled_acls_allow_without_rules(access: Access) -> None:
    for resource in (*RESOURCES, "operator"):
        assert not DENY_ALL.allows(resource, "x", access)
        assert ALLOW_ALL.allows(resource, "x", access)
        assert Authorizer(management=True).allows_prefix(resource, "", access)


@pytest.mark.parametrize("authorizer", [ALLOW_ALL, DENY_ALL, Authorizer(management=True)])
@pytest.mark.parametrize("resource", ["internal", "", "kv"])
def test_unknown_and_internal_resources_are_never_allowed(authorizer: Authorizer, resource: str) -> None:
    assert not authorizer.allows(resource, "", "read")
    assert not authorizer.allows_prefix(resource, "", "write")


def test_default_allow_yields_to_rules_and_excludes_acls() -> None:
    open_to_all = Authorizer(
        [parse_rules('{"key_prefix": {"secret/": "deny"}, "key": {"limit": "read"}}')], default="allow"
    )
    assert open_to_all.allows("key", "app/x", "write")
    assert open_to_all.allows("operator", "", "write")
    assert open_to_all.allows("anything", "", "write")
    assert not open_to_all.allows("key", "secret/x", "read")
    assert not open_to_all.allows("key", "limit", "write")
    assert not open_to_all.allows_prefix("key", "", "read")
    assert open_to_all.allows_prefix("service", "", "write")
    for access in ("read", "write"):
        assert not open_to_all.allows("acl", "", access)


@pytest.mark.parametrize("resource", ["service", "node", "session", "agent", "query"])
def test_case_insensitive_name_cannot_evade_a_rule(resource: str) -> None:
    rules = {f"{resource}_prefix": {"": "write", "prod-": "deny", "Test-": "read"}, resource: {"Web": "deny"}}
    authorizer = Authorizer([parse_rules(json.dumps(rules))])
    assert not any(authorizer.allows(resource, name, "read") for name in ("PROD-", "Prod-db", "web", "WEB"))
    assert not authorizer.allows(resource, "TEST-a", "write")
    assert not authorizer.allows_prefix(resource, "P", "write")
    assert authorizer.allows(resource, "PRO", "write")


def test_deciding_rule_is_named() -> None:
    rules = parse_rules('{"key": {"app/a": "read"}, "key_prefix": {"": "write", "app/": "deny"}, "operator": "read"}')
    authorizer = Authorizer([rules])
    assert authorizer.deciding("key", "app/a") == ("key", "app/a", "read")
    assert authorizer.deciding("key", "app/b") == ("key_prefix", "app/", "deny")
    assert authorizer.deciding("key", "b") == ("key_prefix", "", "write")
    assert authorizer.deciding("operator", "") == ("operator", "", "read")
    assert authorizer.deciding("acl", "") == authorizer.deciding("node", "n") == ("", "", None)


def test_mesh_and_peering_default_to_the_operator_rule() -> None:
    authorizer = Authorizer([parse_rules('{"operator": "write", "peering": "deny"}')], default="allow")
    assert authorizer.allows("mesh", "", "write")
    assert not authorizer.allows("peering", "", "read")
    assert authorizer.deciding("mesh", "") == ("operator", "", "write")
    assert Authorizer(default="allow").allows("mesh", "", "write")


def test_denial_names_the_token_and_the_permission() -> None:
    own = "permission denied: token with AccessorID 'a' lacks permission "
    anonymous = "permission denied: anonymous token lacks permission 'key:read' on \"x\". The anonymous token is used"
    for authorizer, resource, text in (
        (Authorizer(accessor="a"), "key", own + "'key:read' on \"x\""),
        (Authorizer(accessor="a"), "operator", own + "'operator:read'"),
        (DENY_ALL, "key", anonymous),
    ):
        with pytest.raises(DeniedError) as raised:
            authorizer.require(resource, "x", "read")
        assert raised.value.text.startswith(text)


def with_ranges(*more: Rules, **levels: str) -> Authorizer:
    """Add key ranges: `a_c="read"` is [a, c), `a_` has no upper bound, and `a` is a single key."""
    ranges = {name.replace("_", "\0"): level for name, level in levels.items()}
    return Authorizer([parse_rules(json.dumps({"key_range": ranges})), *more])


def test_key_ranges_add_to_other_rules_and_override_no_deny() -> None:
    other = parse_rules('{"key": {"bx": "deny"}, "key_prefix": {"": "read"}}')
    authorizer = with_ranges(other, b_c="write")
    assert [authorizer.allows("key", name, "write") for name in ("a", "b", "bb", "bx", "c")] == [0, 1, 1, 0, 0]
    assert not authorizer.allows("key", "bx", "read")
    assert authorizer.allows("key", "c", "read")
    assert not authorizer.allows_prefix("key", "b", "write")
    assert authorizer.allows_prefix("key", "ba", "write")
    assert not authorizer.allows("service", "b", "write")


def test_write_permission_on_a_range_does_not_allow_reading_it() -> None:
    authorizer = with_ranges(a_b="write-only", b_c="read", d="read")
    assert [authorizer.allows("key", "a", access) for access in ("read", "write")] == [False, True]
    assert [authorizer.allows("key", "b", access) for access in ("read", "write")] == [True, False]
    assert [authorizer.allows("key", name, "read") for name in ("d", "d0")] == [True, False]
    assert authorizer.allows("anything", "", "write")
    assert not with_ranges(a="read").allows("anything", "", "write")


@given(rules=RULES, first=NAMES, end=NAMES, access=ACCESS)
def test_allowed_span_allows_every_name_in_it(rules: list[Rules], first: str, end: str, access: Access) -> None:
    authorizer, prefix = Authorizer(rules), topic_of_range(first, end)[1]
    names = ["".join(letters) for length in range(6) for letters in product("abc", repeat=length)]
    if first < end and authorizer.allows_prefix("key", prefix, access, (first, end)):
        assert all(authorizer.allows("key", name, access) for name in names if first <= name < end)


def test_rules_outside_a_span_are_ignored() -> None:
    authorizer = with_ranges(
        parse_rules('{"key": {"c": "deny", "bx": "deny"}, "key_prefix": {"a": "deny"}}'), a_f="read"
    )
    spans = [("b", "bx"), ("bx\0", "c"), ("c\0", "f"), ("b", "c"), ("ax", "bx"), ("b", "cx"), ("d", "g"), ("d", "")]
    assert [authorizer.allows_prefix("key", "", "read", span) for span in spans] == [1, 1, 1, 0, 0, 0, 0, 0]


def test_key_ranges_use_byte_order() -> None:
    """coordd stores an invalid UTF-8 byte as a character that sorts after all text, unlike the byte itself."""
    authorizer, byte = with_ranges(é_ö="read"), text_of(b"\x80")
    assert authorizer.allows_prefix("key", "", "read", ("é", "ö"))
    assert not authorizer.allows_prefix("key", "", "read", (byte, "ö"))
    denied = with_ranges(parse_rules('{"key_prefix": {"": "read", "ä": "deny"}}'))
    assert not denied.allows_prefix("key", "", "read", (byte, "ö"))


def test_prefix_may_span_several_ranges() -> None:
    assert with_ranges(a_ab="read", ab_b="read").allows_prefix("key", "a", "read")
    assert with_ranges(a_b="read", aa_ab="read").allows_prefix("key", "a", "read")
    assert not with_ranges(a_ab="read", ac_b="read").allows_prefix("key", "a", "read")
    assert with_ranges(a_="read", b_c="read").allows_prefix("key", "z", "read")
    assert not with_ranges(a_="read").allows_prefix("key", "", "read")
    assert with_ranges(_="read").allows_prefix("key", "", "read")
    assert with_ranges(a_="read").allows_prefix("key", "\U0010ffff", "read"), "this prefix has no successor"
    assert with_ranges(**{"\ud7ff_\ue000": "read"}).allows_prefix("key", "\ud7ff", "read"), (
        "surrogates cannot occur in keys"
    )


def test_allows_some_considers_key_ranges() -> None:
    in_range = Authorizer([parse_rules('{"key_range": {"app/\\u0000app0": "read"}}')])
    assert in_range.allows_some("key", "read")
    assert not in_range.allows_some("key", "write")
    assert not in_range.allows_some("lock", "read")


@given(RULES, RULES, st.sampled_from(["deny", "allow"]))
def test_effect_of_more_policies_is_what_they_change(own: list[Rules], more: list[Rules], default: Default) -> None:
    before, after = Authorizer(own, default=default), Authorizer([*own, *more], default=default)
    names = [
        "".join(letters) + end for length in range(5) for letters in product("ab", repeat=length) for end in ("", "c")
    ]
    checks = list(product(("key", "node", "operator", "acl", "mesh"), names, ("read", "write")))
    changes = {after.allows(*check) - before.allows(*check) for check in checks}
    effect = before.effect_of(Authorizer(more))
    assert effect == (1 in changes, -1 in changes, "deny" in repr(more))


def test_effect_of_management_and_of_key_ranges() -> None:
    ranged = Authorizer([parse_rules('{"key_range": {"a\\u0000b": "read"}, "key": {"c": "deny"}}')])
    assert DENY_ALL.effect_of(ranged) == (True, False, True)
    assert ranged.effect_of(Authorizer([parse_rules('{"key": {"a": "deny"}}')])) == (False, True, True)
    assert ranged.effect_of(Authorizer(management=True)) == (True, False, False)
    assert Authorizer(management=True).effect_of(ranged) == (False, False, False)


def test_effect_of_a_denial_on_a_node_restricts_own_sessions() -> None:
    own = Authorizer([parse_rules('{"session": {"@own": "write"}}')])
    assert own.effect_of(Authorizer([parse_rules('{"session_prefix": {"db": "deny"}}')])).restricts
    assert not own.effect_of(Authorizer([parse_rules('{"session_prefix": {"db": "read"}}')])).restricts
