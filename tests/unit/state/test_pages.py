"""Paginated lists equal the whole result and reveal no hidden keys, and the index of a prefix is cached."""

import itertools
import json
import random
from typing import Any

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.access.rules import parse_rules
from coordd.client.recipes.pages import Pages
from coordd.errors import InvalidError
from coordd.messages import command as c
from coordd.messages import query as q
from coordd.messages.acl import AclSetToken
from coordd.messages.client import ReadResult
from coordd.messages.key_bytes import text_of
from coordd.messages.pages import first_page, folded_keys, joined, next_page
from coordd.state import pages, topics, views
from tests.support.state.harness import StateHarness, with_rules

SOME = with_rules(
    '{"key_prefix": {"a/": "read"}, "node": {"n1": "read"}, "service_prefix": {"": "read"}, "lock": {"a1": "read"}}'
)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "MAX_ROWS", 4)
    monkeypatch.setattr(pages, "MAX_KEYS", 3)
    monkeypatch.setattr(pages, "MAX_BYTES", 100)
    monkeypatch.setattr(pages, "MAX_LOCKS", 2)
    monkeypatch.setattr(pages, "MAX_RESPONSE_BYTES", 100)


@pytest.fixture
def full(state: StateHarness) -> StateHarness:
    for number in range(40):
        state.done(c.KvPut(f"{'ab'[number % 2]}/{number % 5}/{number}", b"x" * (number * 7 % 90)))
    for node in range(5):
        checks = tuple(
            c.CheckDefinition(f"c{n}", "", "passing" if n % 2 else "warning", "w", "o" * 60) for n in range(5)
        )
        services = tuple(c.ServiceDefinition(id, "web") for id in ("w", "v"))
        state.done(c.Register(f"n{node}", "1", services=services, checks=checks))
    for lock in ("a1", "a2", "a3", "a4", "b"):
        state.grant(c.LockAcquire(lock, state.session(lock)))
    return state


@pytest.mark.parametrize("keys_only", [False, True])
def test_hidden_keys_do_not_count_towards_the_size_limit(
    state: StateHarness, monkeypatch: pytest.MonkeyPatch, keys_only: bool
) -> None:
    monkeypatch.setattr(views, "_LARGEST_LIST", 200)
    state.done(c.KvPut("a/1", b"1"))
    for number in range(50):
        state.done(c.KvPut(f"b/{number}", b"x"))
    with pytest.raises(InvalidError):
        state.ask(q.KvList("", keys_only=keys_only))
    answer = state.ask(q.KvList("", keys_only=keys_only), SOME).value
    assert answer == state.value(q.KvList("a/", keys_only=keys_only))


@pytest.mark.slow
@pytest.mark.parametrize("authorizer", [None, SOME], ids=["everything", "some"])
@pytest.mark.parametrize(
    "query",
    [
        q.KvList(""),
        q.KvList("a/"),
        q.KvList("a/3/"),
        q.KvList("nothing"),
        q.KvList("", keys_only=True),
        q.KvList("b/", keys_only=True, separator="/"),
        q.KvList("", keys_only=True, containing="1"),
        q.ListChecks(),
        q.ListChecks(node="n2"),
        q.ListChecks(status="warning"),
        q.ListChecks(service="WEB"),
        q.ServiceHealth("Web"),
        q.ServiceHealth("web", mesh=True),
        q.ListNodes(),
        q.ListSessions(),
        q.ListLocks(),
        q.ListLocks("a2"),
        q.ListLocks(prefix="a"),
        q.ListLocks(prefix="nothing"),
    ],
    ids=repr,
)
def test_pages_add_up_to_the_whole_result(full: StateHarness, query: q.Query, authorizer: Authorizer | None) -> None:
    def answer(request: q.Query) -> ReadResult:
        result = full.ask(request, authorizer) if authorizer is not None else full.ask(request)
        return ReadResult(result.index, result.value, filtered=result.filtered)

    paginator = Pages(query)
    count = 0
    while not paginator.complete:
        paginator.add(answer(paginator.query))
        count += 1
        assert count < 100
    assert paginator.result == answer(query)


def test_page_is_bounded_in_rows_and_bytes_and_never_empty(full: StateHarness) -> None:
    query: q.Query | None = q.KvList("", after="")
    sizes = []
    while query is not None:
        value = full.get(q.KvPairs, query)
        sizes.append((len(value.pairs), sum(len(pair.value) for pair in value.pairs)))
        query = next_page(query, value)
    assert all(0 < count <= 4 and (size <= 100 or count == 1) for count, size in sizes)
    assert sum(count for count, _ in sizes) == 40
    assert full.get(q.Health, q.ServiceHealth("web", after="")).next


@pytest.mark.parametrize(("max_bytes", "sizes"), [(1, [1] * 7), (10_000, [4, 3])])
@pytest.mark.parametrize("authorizer", [ALLOW_ALL, with_rules('{"node": {"n1": "read"}, "service": {"web": "read"}}')])
def test_node_pages_skip_nothing_if_earlier_rows_are_removed(
    full: StateHarness, monkeypatch: pytest.MonkeyPatch, authorizer: Authorizer, max_bytes: int, sizes: list[int]
) -> None:
    monkeypatch.setattr(pages, "MAX_BYTES", max_bytes)
    if authorizer is not ALLOW_ALL:
        check = c.CheckDefinition("c0-hidden", "", "passing", "hidden")
        full.done(c.Register("n1", "1", services=(c.ServiceDefinition("hidden", "db"),), checks=(check,)))
    after, ids = "", []
    for size in sizes:
        page = full.get(q.Catalog, q.NodeCatalog("n1", after), authorizer)
        (entry,), after = page.entries, page.next
        assert len(entry.services) + len(entry.checks) == size
        ids += [info.service.id for info in entry.services] + [info.check.id for info in entry.checks]
        for info in entry.checks:
            full.done(c.Deregister("n1", check_id=info.check.id))
    assert (ids, after) == (["v", "w", "c0", "c1", "c2", "c3", "c4"], "")


def test_pages_reveal_nothing_hidden(state: StateHarness) -> None:
    """Neither the cursors nor the page sizes depend on hidden keys."""
    rules = '{"key_prefix": {"a/": "read", "a/secret/": "deny"}, "key": {"a/secret/open": "read", "m": "read"}}'
    authorizer = with_rules(rules)

    def answers() -> list[q.QueryResult]:
        results = []
        for start in (q.KvList("", after=""), q.KvList("a/", keys_only=True, after="")):
            query: q.Query | None = start
            while query is not None:
                results.append(state.ask(query, authorizer).value)
                query = next_page(query, results[-1])
        return results

    for key in ("a/1", "a/2", "a/3", "a/secret/open", "a/z", "m"):
        state.done(c.KvPut(key, b"x" * 40))
    before = answers()
    for number in range(30):
        state.done(c.KvPut(f"{('', 'a/secret/', 'a/secret/open/', 'm', 'z')[number % 5]}{number}", b"hidden" * 9))
    assert answers() == before
    assert "secret/1" not in repr(before)


@pytest.mark.parametrize("query", [q.ListChecks(), q.ListNodes(), q.ServiceHealth("web")], ids=repr)
def test_only_index_returns_the_index_without_rows(full: StateHarness, query: q.Query) -> None:
    bare = msgspec.structs.replace(query, only_index=True)
    assert full.ask(bare).index == full.ask(query).index
    assert msgspec.structs.astuple(full.ask(bare).value)[0] == ()
    seen = full.value(bare, SOME)
    assert msgspec.structs.astuple(seen)[:2] == ((), "")
    full.done(c.Register("n2", "hidden", services=(c.ServiceDefinition("w", "web", port=1),)))
    assert full.value(bare, SOME) == full.value(first_page(bare), SOME) == seen
    full.done(c.Register("n1", "visible", checks=(c.CheckDefinition("last", ""),)))
    assert full.value(bare, SOME) != seen


def read_pages(state: StateHarness, first: q.Query, authorizer: Authorizer = ALLOW_ALL) -> list[q.QueryResult]:
    results = [state.value(query := first_page(first), authorizer)]
    while (following := next_page(query, results[-1])) is not None:
        results.append(state.value(following, authorizer))
    return results


def add_host(state: StateHarness, name: str, service: str = "web") -> None:
    services = (c.ServiceDefinition(service, service, address="10.0.0.9"),)
    details = (c.ServiceDetails(service, "connect-proxy", "app", "{}"),)
    checks = (c.CheckDefinition(service, "", "passing", service), c.CheckDefinition("disk", ""))
    state.done(c.Register(name, "10.0.0.1", services=services, service_details=details, checks=checks, external=True))


@pytest.mark.parametrize(
    "query",
    [
        q.ListNodes(),
        q.ListChecks(),
        q.ListSessions(),
        q.ServiceHealth("web"),
        q.ServiceHealth("app", mesh=True),
        q.ServiceHealth("", address="10.0.0.9"),
    ],
    ids=["nodes", "checks", "sessions", "instances", "mesh", "address"],
)
def test_pages_of_a_token_with_a_denial_do_not_depend_on_hidden_rows(
    state: StateHarness, monkeypatch: pytest.MonkeyPatch, query: q.Query
) -> None:
    monkeypatch.setattr(pages, "MAX_RESPONSE_BYTES", 60)
    rules = {f"{kind}_prefix": {"": "read", "x": "deny", "z": "deny"} for kind in ("node", "service", "session")}
    token = with_rules(json.dumps(rules))
    state.raise_level()
    for name in ("a", "b", "c", "y1", "y2"):
        add_host(state, name)
        state.session(f"session-{name}", node=name)
    before = read_pages(state, query, token)
    assert len(before) > 1
    assert joined(before) == state.value(query, token)
    for name in ("x", "z"):
        add_host(state, name)
        add_host(state, "b", service=name)
        state.session(f"session-{name}", node=name)
    assert read_pages(state, query, token) == before


@pytest.mark.parametrize("query", [q.ListTokens(), q.ListTokens(matching=("T1", "t3", "t4"))], ids=["all", "matching"])
def test_tokens_are_paginated(state: StateHarness, monkeypatch: pytest.MonkeyPatch, query: q.ListTokens) -> None:
    monkeypatch.setattr(pages, "MAX_RESPONSE_BYTES", 1)
    state.raise_level()
    for number in range(5):
        state.done(AclSetToken(f"t{number}", bytes([number]) * 32))
    whole = state.get(q.Tokens, query)
    listed = read_pages(state, query)
    assert len(listed) == len(whole.tokens) >= 3
    assert joined(listed) == whole
    assert state.value(q.ListTokens(only_index=True)) == q.Tokens(())


def test_page_of_long_keys_is_bounded_in_bytes(state: StateHarness) -> None:
    for letter in "abc":
        state.done(c.KvPut(letter * 60, b""))
    assert state.value(q.KvList("", keys_only=True, after="")) == q.Keys(("a" * 60,), "a" * 60)


def test_page_of_instances_reads_few_rows_beyond_its_end(state: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "MAX_ROWS", 1000)

    def cost(nodes: range) -> int:
        for number in nodes:
            state.done(c.Register(f"n{number:03}", "1", services=(c.ServiceDefinition("web", "web"),)))
        state.value(query := q.ServiceHealth("web", after=""))  # fills the caches
        return state.sqlite_steps(lambda: state.value(query))

    assert cost(range(50)) == cost(range(50, 150))


@pytest.mark.parametrize("authorizer", [ALLOW_ALL, SOME], ids=["everything", "some"])
def test_hints_omit_only_rows_that_do_not_match(state: StateHarness, authorizer: Authorizer) -> None:
    tags = {"plain": ("v1",), "both": ("V1", 'a"b'), "kelvin": ("\N{KELVIN SIGN}",), "none": ()}
    services = tuple(c.ServiceDefinition(id, "web", tags[id]) for id in tags)
    checks = (c.CheckDefinition("disk", ""), c.CheckDefinition("http", "", "passing", "plain"))
    state.done(c.Register("n1", "1", meta={"rack": "1", "os": ""}, services=services, checks=checks))

    def ids(**hints: Any) -> set[str]:
        entries = state.get(q.Health, q.ServiceHealth("web", **hints), authorizer).entries
        return {entry.service.service.id for entry in entries}

    assert ids(tags=("v1",)) - {"kelvin"} == {"plain", "both"}
    assert ids(tags=("v1", 'A"B')) - {"kelvin"} == {"both"}
    assert ids(tags=("k",)) == {"kelvin"}
    for meta, matches in (((("rack", "1"), ("os", "")), True), ((("rack", "1"), ("os", "1")), False)):
        assert bool(ids(node_meta=meta)) is matches
        assert bool(state.get(q.Nodes, q.ListNodes(node_meta=meta), authorizer).nodes) is matches
        assert bool(state.get(q.Checks, q.ListChecks(node_meta=meta), authorizer).checks) is matches
    bare = state.get(q.Health, q.ServiceHealth("web", without_checks=True), authorizer)
    assert [entry.checks for entry in bare.entries] == [()] * len(tags)
    (of_node,) = state.get(q.Checks, q.ListChecks(without_services=True), authorizer).checks
    assert of_node.check.id == "disk"


def test_index_of_checks_by_node_metadata_follows_the_nodes(full: StateHarness) -> None:
    full.done(c.Register("n1", "1", meta={"rack": "1"}))
    assert full.ask(q.ListChecks(node_meta=(("rack", "1"),))).index == full.index


@pytest.mark.parametrize("after", [None, ""])
@pytest.mark.parametrize("authorizer", [ALLOW_ALL, SOME], ids=["everything", "some"])
def test_separator_list_seeks_past_each_directory(
    state: StateHarness, monkeypatch: pytest.MonkeyPatch, authorizer: Authorizer, after: str | None
) -> None:
    monkeypatch.setattr(pages, "MAX_KEYS", 8000)
    query = q.KvList("a/", True, "/", after)

    def cost(numbers: range) -> int:
        for number in numbers:
            state.done(c.KvPut(f"a/{number % 2}/{number}", b""))
        assert state.value(query, authorizer) == q.Keys(("a/0/", "a/1/"))  # also caches the prefix's index
        return state.sqlite_steps(lambda: state.value(query, authorizer))

    assert cost(range(20)) == cost(range(20, 100))


def test_separator_list_equals_the_folded_keys(state: StateHarness) -> None:
    rng = random.Random(13)

    def name() -> str:
        return "".join(rng.choices("ab/\U0010ffff", k=rng.randrange(1, 5)))

    for _ in range(120):
        state.done(c.KvPut(name(), b""))
    for _ in range(150):
        token = with_rules(json.dumps({"key_prefix": {"": "read", name(): "deny", name(): "deny"}}))
        query = q.KvList(rng.choice(["", "a", "b/"]), True, rng.choice(["/", "a/", "//", "\U0010ffff"]))
        expected = folded_keys(state.get(q.Keys, q.KvList(query.prefix, True), token).keys, query)
        assert state.value(query, token) == joined(read_pages(state, query, token)) == expected, query


def test_restricted_token_sees_only_its_own_changes(full: StateHarness) -> None:
    seen = full.ask(q.KvList("", only_index=True), SOME).value
    for command, changes in (
        (c.KvPut("b/new", b""), False),
        (c.KvDelete("b/new"), False),
        (c.KvPut("a/new", b""), True),
        (c.KvPut("a/new", b"1"), True),
        (c.KvDelete("a/new"), True),
    ):
        full.done(command)
        before, seen = seen, full.ask(q.KvList("", only_index=True), SOME).value
        assert (before != seen) is changes


def test_cached_prefix_index_equals_a_fresh_one(state: StateHarness) -> None:
    rng = random.Random(5)
    prefixes = ["", "a", "a/", "a/b", "b", "c"]
    for _ in range(300):
        key = rng.choice(["a", "a/1", "a/b", "a/b/2", "b", "ba"])
        command = rng.choice([c.KvPut(key, rng.randbytes(1)), c.KvDelete(key), c.KvDeleteTree(key)])
        state.run(command)
        topic = ("kv/", rng.choice(prefixes))
        known = state.machine.topic_index([topic])
        state.machine._rows.prefix_indexes.forget()
        assert known == state.machine.topic_index([topic])


def test_prefix_index_cache_evicts_the_least_recently_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topics, "_MAX_PREFIXES", 2)
    known = topics.PrefixIndexes()
    for prefix in ("a", "bb", "a", "cc", "ddd"):
        known.keep(prefix, 1)
    known.changed("cc/1", 5)
    known.changed("a/1", 5)
    assert [known.get(prefix) for prefix in ("a", "bb", "cc", "ddd")] == [None, None, 5, 1]


def test_range_skipping_equals_per_key_authorization(state: StateHarness) -> None:
    rng = random.Random(11)

    def name() -> str:
        return "".join(rng.choices("ab/\U0010ffff", k=rng.randrange(4)))

    for number in range(60):
        state.run(c.KvPut(name() + str(number % 3), b""))
    for _ in range(150):
        levels = {part: {name(): rng.choice(["read", "deny"]) for _ in range(4)} for part in ("key", "key_prefix")}
        first, end = sorted((name(), name()))
        levels["key_range"] = {f"{first}\0{end}": "read"} if first < end and rng.random() < 0.5 else {}
        authorizer = Authorizer([parse_rules(json.dumps(levels))], default=rng.choice(["deny", "allow"]))
        query = q.KvList(rng.choice(["", "a", "b/"]), keys_only=True)
        paginator = Pages(query)
        while not paginator.complete:
            page = state.ask(paginator.query, authorizer)
            paginator.add(ReadResult(1, page.value))
        whole = state.get(q.Keys, query)
        seen = tuple(key for key in whole.keys if authorizer.allows("key", key, "read"))
        assert paginator.result.value == q.Keys(seen), levels


@pytest.mark.parametrize("has_range", [False, True])
def test_binary_rules_and_keys_reveal_no_hidden_key(state: StateHarness, has_range: bool) -> None:
    rng = random.Random(12)

    def name() -> str:
        return text_of(bytes(rng.choices(b"\0ab\xff", k=rng.randrange(1, 4))))

    for _ in range(60):
        state.done(c.KvPut(name(), b""))
    keys = state.get(q.Keys, q.KvList("", keys_only=True)).keys
    for _ in range(150):
        levels = {part: {name(): rng.choice(["read", "deny"]) for _ in range(4)} for part in ("key", "key_prefix")}
        levels["key_range"] = {rng.choice(["a\0b", "aa\0ab", "ab\0"]): "read"} if has_range else {}
        authorizer = with_rules(json.dumps(levels))
        listed = state.get(q.Keys, q.KvList("", keys_only=True), authorizer).keys
        readable = {key for key in keys if authorizer.allows("key", key, "read")}
        assert set(listed) <= readable if has_range else set(listed) == readable, levels
        [version] = state.get(q.Keys, q.KvList("", only_index=True), authorizer).keys
        assert int(version.split()[0]) == len(listed), levels


def test_key_range_rules_hide_keys_from_pages(state: StateHarness) -> None:
    """Users of etcd's API have range rules, which apply to every API."""
    ranges = {"b\0c": "read", "d": "write", "e\0": "write-only"}
    seen = with_rules(json.dumps({"key_range": ranges}))
    from_first = with_rules(json.dumps({"key_range": {"\0b": "read"}}))
    for key in ("a", "b", "b/1", "c", "d", "d1", "e"):
        state.done(c.KvPut(key, b""))
    assert state.get(q.Keys, q.KvList("", keys_only=True), seen).keys == ("b", "b/1", "d")
    hidden = "the cursor or the index reveals hidden keys"
    assert state.value(q.KvList("", keys_only=True, after=""), from_first) == q.Keys(("a",)), hidden
    before = state.value(q.KvList("", only_index=True), from_first)
    state.done(c.KvPut("c", b"hidden"))
    assert state.value(q.KvList("", only_index=True), from_first) == before, hidden


@pytest.mark.parametrize("authorizer", [ALLOW_ALL, SOME], ids=["everything", "some"])
@pytest.mark.parametrize("keys_only", [False, True])
def test_key_range_parts_add_up_to_the_whole_list(full: StateHarness, authorizer: Authorizer, keys_only: bool) -> None:
    """Clients request parts when another cluster owns some of the keys."""
    borders = ["", "a/2/", "a/30", "b", ""]
    collected: list[object] = []
    for part in itertools.pairwise(borders):
        query: q.Query | None = q.KvList("", keys_only, after="", part=part)
        while query is not None:
            value = full.ask(query, authorizer).value
            assert isinstance(value, q.Keys | q.KvPairs)
            collected += value.keys if isinstance(value, q.Keys) else value.pairs
            query = next_page(query, value)
    whole = full.ask(q.KvList("", keys_only), authorizer).value
    assert tuple(collected) == (whole.keys if isinstance(whole, q.Keys) else whole.pairs)
