"""A list that exceeds one reply is a snapshot, whatever happens between its pages."""

import json
import random
from collections.abc import Callable
from itertools import product

import pytest
from msgspec.structs import replace

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.client.protocol.routing import INDEXES
from coordd.client.recipes.pages import Pages
from coordd.errors import ConflictError, InvalidError
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.archive import ClearRestore
from coordd.messages.client import Consistency, ReadResult
from coordd.messages.key_bytes import text_of
from coordd.messages.key_versions import EnableVersions, KeyVersions, ListVersions, PurgeVersions
from coordd.messages.query import KvGet, KvList, KvPair, KvPairs, ListLocks, Locks
from coordd.state import pages, views
from coordd.state.limits import Limits
from tests.support.seeds import seeds
from tests.support.state.harness import StateHarness, with_rules

KEYS = sorted(f"{top}/{tree}/{leaf}" for top in "ab" for tree in "0123é\uffff😀" for leaf in range(6))


def denying(*prefixes: str) -> Authorizer:
    return with_rules(json.dumps({"key_prefix": {"": "read"} | dict.fromkeys(prefixes, "deny")}))


PARTIAL, OTHER_PART = denying("a/1/", "a/é/3"), denying("a/3/")
BOTH = False, True


@pytest.fixture(autouse=True)
def small_replies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "MAX_ROWS", 10)
    monkeypatch.setattr(views, "_LARGEST_LIST", 1200)


def reply(state: StateHarness, query: KvList, authorizer: Authorizer = ALLOW_ALL) -> ReadResult:
    answer = state.ask(query, authorizer)
    return ReadResult(answer.index, answer.value, filtered=answer.filtered)


def read(query: KvList, consistency: Consistency, ask: Callable[[KvList], ReadResult]) -> ReadResult:
    reader = Pages(query, consistency)
    for _ in range(100):
        assert isinstance(reader.query, KvList)
        try:
            reader.add(ask(reader.query))
        except InvalidError as error:
            reader.refused(error)
        if reader.complete:
            return reader.result
    raise AssertionError("the read does not end")


class BusyCluster:
    """A leader that applies a random change before each reply, and a follower that lags."""

    def __init__(self, seed: int, hazard: str = "", authorizer: Authorizer = ALLOW_ALL) -> None:
        self.rng, self.hazard, self.authorizer = random.Random(seed), hazard, authorizer
        limits = Limits(topics=2) if hazard == "reaping" else None
        self.leader, self.follower = StateHarness(limits=limits, level=levels.SUPPORTED), StateHarness(limits=limits)

    def fill(self) -> None:
        self.leader.run(c.CreateSession("s", "", ttl_ms=60_000, node_checks=(), behavior="delete", lock_delay_ms=0))
        self.leader.run(c.Transaction(tuple(c.Step(change=self._put(key)) for key in KEYS[:45])))
        if self.hazard == "lag":
            self._replicate(self.leader.index)

    def _put(self, key: str) -> c.KvPut:
        return c.KvPut(key, b"%d" % self.leader.index)

    def _replicate(self, until: int) -> None:
        if entries := self.leader.log[self.follower.index : until]:
            self.follower.machine.apply(self.follower.index + 1, entries)

    def change(self) -> None:
        key, other = self.rng.sample(KEYS[:50], 2)
        if self.hazard == "permissions" and self.rng.random() < 0.15:
            self.authorizer = self.rng.choice([ALLOW_ALL, PARTIAL, OTHER_PART])
        if self.hazard == "restores" and self.rng.random() < 0.05:
            self.leader.restore_tables(kv=[(name, 0, 1, 1, 0, 1, "", b"old") for name in self.rng.sample(KEYS, 20)])
            while self.leader.run(ClearRestore()) == c.Done(self.leader.index):
                pass
            return
        move = c.Transaction((c.Step(change=c.KvDelete(key)), c.Step(change=self._put(other))))
        lock = replace(self._put(key), acquire="s")
        commands: list[c.Command] = [self._put(key), move, lock, c.KvDeleteTree(key[:4]), c.DestroySession("s")]
        self.leader.run(self.rng.choices(commands, (4, 6, 4, 2, 1))[0])

    def ask(self, query: KvList) -> ReadResult:
        if self.hazard == "lag" and self.rng.random() < 0.5:
            self._replicate(self.follower.index + self.rng.randrange(3))
            return reply(self.follower, query, self.authorizer)
        if self.hazard == "old servers" and self.rng.random() < 0.5:
            query = replace(query, since=0, with_scope=False)
        return reply(self.leader, query, self.authorizer)

    def listed(self, query: KvList) -> tuple[KvPair, ...]:
        pairs = (
            self.leader.get(KvPairs, KvGet(key), self.authorizer).pairs for key in KEYS if key.startswith(query.prefix)
        )
        return tuple(pair for found in pairs for pair in found if not (query.lasting and pair.session))


def check_snapshot(cluster: BusyCluster, query: KvList, consistency: Consistency) -> None:
    moments = list[ReadResult]()

    def record() -> None:
        version = reply(cluster.leader, replace(query, only_index=True), cluster.authorizer)
        moments.append(replace(version, value=KvPairs(cluster.listed(query))))

    def ask(page: KvList) -> ReadResult:
        cluster.change()
        record()
        return cluster.ask(page)

    cluster.fill()
    record()
    assert read(query, consistency, ask) in moments


@seeds(25)
@pytest.mark.parametrize("consistency", ["default", "consistent"])
@pytest.mark.parametrize("is_partial", BOTH)
def test_busy_list_is_a_snapshot(seed: int, consistency: Consistency, is_partial: bool) -> None:
    cluster = BusyCluster(seed, authorizer=PARTIAL if is_partial else ALLOW_ALL)
    for lasting in (False, True) * 3:
        check_snapshot(cluster, KvList("a/", lasting=lasting), consistency)


@seeds(25)
@pytest.mark.parametrize(("separator", "containing"), [("", ""), ("/", ""), ("", "É/"), ("/", "1")])
def test_busy_list_of_names_is_a_snapshot(
    seed: int, separator: str, containing: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "MAX_KEYS", 10)
    cluster, query = BusyCluster(seed), KvList("a/", keys_only=True, separator=separator, containing=containing)
    moments = list[ReadResult]()

    def ask(page: KvList) -> ReadResult:
        cluster.change()
        moments.append(reply(cluster.leader, query))
        if page == query:
            raise InvalidError("too large")
        return cluster.ask(page)

    for _ in range(6):
        cluster.fill()
        moments.append(reply(cluster.leader, query))
        assert read(query, "default", ask) in moments


@seeds(25)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("hazard", "is_partial"), [("lag", False), *product(["reaping", "restores", "old servers", "permissions"], BOTH)]
)
def test_consistent_list_is_a_snapshot_or_fails(seed: int, hazard: str, is_partial: bool) -> None:
    cluster, failures = BusyCluster(seed, hazard, PARTIAL if is_partial else ALLOW_ALL), 0
    for lasting in (False, True) * 6:
        try:
            check_snapshot(cluster, KvList("a/", lasting=lasting), "consistent")
        except ConflictError:
            failures += 1
    assert failures < 12 or (is_partial and hazard == "old servers")  # then every page needs a new server


@pytest.mark.parametrize("obstacle", ["too many changes", "move to a group"])
def test_list_that_cannot_catch_up_fails_unless_stale(obstacle: str) -> None:
    cluster = BusyCluster(0)
    cluster.fill()

    def ask(query: KvList) -> ReadResult:
        if obstacle == "too many changes":
            cluster.fill()
        elif query.since:
            return ReadResult(INDEXES + 1, KvPairs((), deleted=()))
        cluster.leader.done(c.KvPut(KEYS[0], b"%d" % cluster.leader.index))
        return cluster.ask(query)

    consistency: Consistency
    for consistency in "default", "consistent":
        with pytest.raises(ConflictError, match="keep changing"):
            read(KvList("a/"), consistency, ask)
    value = read(KvList("a/"), "stale", ask).value
    assert isinstance(value, KvPairs)
    assert [pair.key for pair in value.pairs] == KEYS[:42]


def test_changes_reveal_no_hidden_keys(state: StateHarness) -> None:
    for command in c.KvPut("b/1", b""), c.KvPut("b/2", b""), c.KvDelete("b/1"):
        state.done(command)
    assert state.value(KvList("", after="", since=1), with_rules('{"key_prefix": {"a/": "read"}}')) == KvPairs(())


def test_lists_reveal_no_binary_keys_beside_a_readable_range(state: StateHarness) -> None:
    """Their escaped bytes sort into the range as strings, but not as bytes."""
    kept, gone = text_of(b"a/\0\1"), text_of(b"a/\0\2")
    state.done(EnableVersions("a/"))
    for command in c.KvPut("first", b""), c.KvPut(kept, b""), c.KvPut(gone, b""), c.KvDelete(gone), c.KvPut("a/n", b""):
        state.done(command)
    rules = with_rules('{"key_range": {"a/m\\u0000a0": "read"}}')
    changes = state.get(KvPairs, KvList("a/", after="", since=1, with_scope=True), rules)
    assert ([pair.key for pair in changes.pairs], changes.deleted) == (["a/n"], ())
    assert [each.key for each in state.get(KeyVersions, ListVersions("a/", recurse=True), rules).versions] == ["a/n"]
    state.done(c.CreateSession("holder", "", ttl_ms=60_000, node_checks=()))
    state.done(c.KvPut(kept, b"", acquire="holder"))
    assert [len(state.get(Locks, ListLocks(keys=True), token).locks) for token in (ALLOW_ALL, rules)] == [1, 0]


@pytest.mark.parametrize("readable", [[], ["a/n"], ["a/n", "a/o", "a/p", "b/n"]])
def test_cursors_name_no_hidden_binary_key(
    state: StateHarness, monkeypatch: pytest.MonkeyPatch, readable: list[str]
) -> None:
    for name in "MAX_ROWS", "MAX_KEYS", "MAX_LOCKS":
        monkeypatch.setattr(pages, name, 2)
    state.done(EnableVersions(""))
    state.done(c.CreateSession("holder", "", ttl_ms=60_000, node_checks=()))
    keys = [*readable, *(text_of(b"a/\0secret%d" % number) for number in range(5))]
    index = state.run(c.Transaction(tuple(c.Step(change=c.KvPut(key, b"", acquire="holder")) for key in keys))).index
    rules = with_rules('{"key_range": {"a/m\\u0000a0": "read"}, "key_prefix": {"b/": "read"}}')
    for query, field in (
        (KvList("", after=""), "pairs"),
        (KvList("", after="", keys_only=True), "keys"),
        (ListLocks(keys=True, after=""), "locks"),
        (ListVersions("", recurse=True, limit=1), "versions"),
        (ListVersions("", recurse=True, limit=1, index=index), "versions"),
    ):
        replies = [state.value(query, rules)]
        while replies[-1].next:
            replies.append(state.value(replace(query, after=replies[-1].next), rules))
        assert "secret" not in repr(replies)
        assert sum(len(getattr(reply, field)) for reply in replies) == len(readable), query


@pytest.mark.parametrize(
    "query",
    [
        KvList("a/", only_index=True),
        KvList("a/"),
        KvList("a/", keys_only=True),
        KvList("a/", after=""),
        KvList("a/", after="", since=1, with_scope=True),
    ],
    ids=["version", "size of pairs", "size of keys", "page", "size of changes"],
)
def test_hidden_binary_keys_do_not_change_a_list(state: StateHarness, query: KvList) -> None:
    rules = with_rules('{"key_range": {"a/m\\u0000a0": "read"}}')
    for key in "first", "a/n", text_of(b"a/\xff"):
        state.done(c.KvPut(key, b""))
    before = state.value(query, rules)
    for number in range(24):
        state.done(c.KvPut(hidden := text_of(b"a/\0%0100d" % number), b""))
        if number % 2:
            state.done(c.KvDelete(hidden))
    assert state.value(query, rules) == before


@pytest.mark.parametrize("other", [b"a/n", b"a/\xfe"])
def test_count_of_versions_excludes_hidden_binary_keys(state: StateHarness, other: bytes) -> None:
    state.done(EnableVersions("a/"))
    keys = text_of(other), text_of(b"a/\0"), text_of(b"a/\xff")
    state.run(c.Transaction(tuple(c.Step(change=c.KvPut(key, b"")) for key in keys)))
    rules = with_rules('{"key_range": {"a/m\\u0000a0": "read"}}')
    versions = state.get(KeyVersions, ListVersions("a/", recurse=True), rules).versions
    assert [version.others for version in versions] == [1, 1]


def test_lost_version_of_a_hidden_binary_key_is_not_reported(state: StateHarness) -> None:
    state.done(EnableVersions("a/"))
    hidden = text_of(b"a/\0")
    index = state.run(c.Transaction(tuple(c.Step(change=c.KvPut(key, b"")) for key in ("a/n", hidden)))).index
    state.done(c.KvDelete(hidden))
    state.done(PurgeVersions(hidden))
    query, rules = ListVersions("a/", recurse=True, index=index), with_rules('{"key_range": {"a/m\\u0000a0": "read"}}')
    assert [state.get(KeyVersions, query, token).is_incomplete for token in (ALLOW_ALL, rules)] == [True, False]


def test_hidden_changes_affect_neither_the_reply_nor_its_cost(state: StateHarness) -> None:
    query = KvList("a/", after="", since=1, with_scope=True)
    for command in c.KvPut("a/0/0", b""), c.KvPut("a/0/1", b""), c.KvPut("a/2/0", b""), c.KvDelete("a/0/0"):
        state.done(command)
    before = state.get(KvPairs, query, PARTIAL)
    assert ([pair.key for pair in before.pairs], before.deleted) == (["a/0/1", "a/2/0"], ("a/0/0",))
    steps = state.sqlite_steps(lambda: state.ask(query, PARTIAL))
    for number in range(200):  # together they exceed the size of a reply
        state.done(c.KvPut(f"a/1/{number}", bytes(100)))
        if number % 2:
            state.done(c.KvDelete(f"a/1/{number}"))
    assert state.value(query, PARTIAL) == before
    assert state.sqlite_steps(lambda: state.ask(query, PARTIAL)) <= 1.5 * steps


def test_size_limit_covers_the_changes_of_all_readable_ranges(state: StateHarness) -> None:
    for key in "first", "a/0/0", "a/2/0":
        state.done(c.KvPut(key, bytes(700)))
    with pytest.raises(InvalidError, match="exceeds"):
        state.ask(KvList("a/", after="", since=1, with_scope=True), PARTIAL)


def test_index_beyond_all_others_has_no_changes(state: StateHarness) -> None:
    state.done(c.KvPut("a", b""))
    assert state.value(KvList("", after="", since=2**63)) == KvPairs((), deleted=())
