"""A list that is merged from its changes equals a whole read, and the changes name nothing hidden."""

import random
from collections.abc import Iterable
from functools import partial
from itertools import islice, product
from pathlib import Path

import pytest
from msgspec.structs import replace

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.archive import ClearRestore
from coordd.messages.client import ReadResult
from coordd.messages.codec import encode_value
from coordd.messages.pages import NO_CHECKPOINT, CatalogList, checkpoint_of, refresh_of
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.query import (
    Checks,
    Health,
    KvList,
    ListChecks,
    ListInstances,
    ListNodes,
    Query,
    Refresh,
    ServiceHealth,
)
from coordd.state import pages
from coordd.state.machine import Machine
from coordd.state.stream import changelog, refresh
from tests.correctness.sim.mutation import Edit, planted
from tests.support.state.empty import open_state
from tests.support.state.harness import StateHarness, entry, with_rules
from tests.support.state.lists import LISTS, LOOKUPS, RULES, Reader, random_commands, registration
from tests.unit.state.every_write import Batch, describe, every_command, field_changes

TOKENS = (ALLOW_ALL, *map(with_rules, RULES))
SOME, ONE_NODE = TOKENS[1:3]


@pytest.fixture
def reader(monkeypatch: pytest.MonkeyPatch) -> Reader:
    return Reader(monkeypatch)


@pytest.fixture
def state() -> StateHarness:
    state = StateHarness(level=levels.SUPPORTED)
    for node, service in product(("hid", "n1", "n2"), ("web", "hid")):
        state.done(registration(node, service))
    return state


def ask(machine: Machine, authorizer: Authorizer, query: Query) -> ReadResult:
    answer = machine.query(query, authorizer)
    return ReadResult(answer.index, answer.value, filtered=answer.filtered)


def is_current(reader: Reader, machine: Machine, query: Query, authorizer: Authorizer, token: str = "") -> bool:
    return reader.read(query, token, partial(ask, machine, authorizer)).value == machine.query(query, authorizer).value


def changed_nodes(
    reader: Reader, state: StateHarness, query: Query, authorizer: Authorizer = ALLOW_ALL
) -> tuple[str, ...] | None:
    assert is_current(reader, state.machine, query, authorizer)
    return reader.changed_nodes


def first_difference(reader: Reader, log: Iterable[Batch], queries: Iterable[Query], tokens: int) -> str:
    """Read the lists after each batch, and describe the first that differs from a whole read."""
    machine, reads = open_state(), list(product(queries, range(tokens)))
    try:
        for batch in log:
            machine.apply(machine.applied + 1, batch)
            for query, token in reads:
                if not is_current(reader, machine, query, TOKENS[token], str(token)):
                    return f"{query} of token {token} after {describe(batch)}"
        return ""
    finally:
        machine.close()


@pytest.mark.slow
async def test_merged_lists_equal_whole_reads_after_each_change_of_a_field(reader: Reader) -> None:
    assert not first_difference(reader, field_changes(), LISTS, 3)
    assert all(reader.changes[query, token] for query in LISTS for token in "012")


@pytest.mark.slow
async def test_merged_lists_equal_whole_reads_after_every_kind_of_command(reader: Reader) -> None:
    queries = (ListNodes(), ListChecks(), ListInstances(), ServiceHealth("web"), ServiceHealth("web", mesh=True))
    assert not first_difference(reader, every_command(), queries, 2)
    assert all(reader.changes[query, token] for query in queries[:4] for token in "01")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_merged_lists_equal_whole_reads_in_random_histories(
    reader: Reader, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Readers skip changes, lose permissions and read small pages. Terms, restores and overflows intervene."""
    rng, state = random.Random(seed), StateHarness(level=levels.SUPPORTED)
    monkeypatch.setattr(changelog, "MAX_ENTRIES", (24, 1000)[seed % 2])
    monkeypatch.setattr(pages, "MAX_ROWS", 2)
    monkeypatch.setattr(pages, "MAX_RESPONSE_BYTES", 300)
    authorizers = dict.fromkeys("ab", SOME)
    for _ in range(200):
        for command in islice(random_commands(rng, state.term), rng.choice((1, 1, 3))):
            state.run(command)
        state.term += rng.random() < 0.05
        if rng.random() < 0.01:
            state.restore_tables()
            while state.run(ClearRestore()) == c.Done(state.index):
                pass
        if rng.random() < 0.1:
            authorizers[rng.choice("ab")] = rng.choice(TOKENS)
        for query, token in rng.sample(list(product(LISTS + LOOKUPS, "ab")), 16):
            assert is_current(reader, state.machine, query, authorizers[token], token), query
    assert {query for query, _ in +reader.changes} == set(LISTS)


_CATALOG, _CHECKS = "coordd.state.services.catalog:", "coordd.state.services.check_rows:"
MISSING_TOUCHES = (
    Edit(_CATALOG + "_touch_nodes", "touch_node(rows, node)", "pass"),
    Edit(_CATALOG + "_touch_nodes", 'rows.touch_entry(("nodes",), node)', "pass"),
    Edit(_CATALOG + "_put_service", "touch_node(rows, node, row.name)", "pass"),
    Edit(_CATALOG + "_touch_old_name", "touch_node(rows, node, old.name)", "pass"),
    Edit(_CATALOG + "_delete_service", "touch_node(rows, service.node, service.name)", "pass"),
    Edit(_CHECKS + "touch_services", "touch_node(rows, node)", "pass"),
    Edit(_CHECKS + "touch_services", "touch_node(rows, node, service.name)", "pass"),
    Edit(_CHECKS + "touch_instance", "rows.touch_entry(", "slice("),
)


@pytest.mark.slow
@pytest.mark.parametrize("edit", MISSING_TOUCHES, ids=lambda edit: edit.where.partition(":")[2])
async def test_missing_touch_is_detected(reader: Reader, edit: Edit) -> None:
    commands = [c.RaiseFeatureLevel(1, levels.SUPPORTED), *islice(random_commands(random.Random(0)), 600)]
    queries = (ListNodes(), ListChecks(), ListInstances(), ServiceHealth("web"))
    with planted(edit):
        assert first_difference(reader, ([(1, entry(command))] for command in commands), queries, 2)


@pytest.mark.parametrize("query", [ListChecks(), ListInstances(), ServiceHealth("web"), ListChecks(service="web")])
async def test_changes_name_only_visible_changes(reader: Reader, state: StateHarness, query: Query) -> None:
    assert changed_nodes(reader, state, query, SOME) is None
    checkpoint = checkpoint_of(reader.pages[0].value)
    for command in (
        registration("n1", "hid", "critical"),
        registration("hid", "web", "critical"),
        c.Deregister("n2", "hid"),
    ):
        state.done(command)
        assert changed_nodes(reader, state, query, SOME) == ()
        assert checkpoint_of(reader.pages[0].value) == checkpoint
    state.done(c.Register("n2", "10.1.0.1", services=(c.ServiceDefinition("web", "hid"),)))
    assert changed_nodes(reader, state, query, SOME) == ("n2",)
    state.done(c.Register("n2", "10.1.0.1", services=(c.ServiceDefinition("web", "hid", port=1),)))
    assert changed_nodes(reader, state, query, SOME) == ()


async def test_instance_that_becomes_a_hidden_proxy_is_not_named(reader: Reader, state: StateHarness) -> None:
    proxies, details = ServiceHealth("api", mesh=True), c.ServiceDetails("web", "connect-proxy", "api")
    changed_nodes(reader, state, proxies, SOME)
    state.done(c.Register("n1", "10.1.0.1", services=(c.ServiceDefinition("web", "hid"),), service_details=(details,)))
    assert changed_nodes(reader, state, proxies, SOME) == ()


async def test_checkpoint_holds_for_rules_with_the_same_names_only(reader: Reader, state: StateHarness) -> None:
    with_keys = with_rules(RULES[0].replace("{", '{"key": {"a": "write"}, ', 1))
    tokens = ((SOME, None), (with_keys, ()), (ONE_NODE, None), (ALLOW_ALL, None), (TOKENS[4], ()), (SOME, None))
    for authorizer, nodes in tokens:
        assert changed_nodes(reader, state, ListInstances(), authorizer) == nodes


@pytest.mark.parametrize("is_lagging", [False, True])
async def test_later_page_of_another_scope_or_an_older_state_drops_the_checkpoint(
    reader: Reader, state: StateHarness, monkeypatch: pytest.MonkeyPatch, is_lagging: bool
) -> None:
    monkeypatch.setattr(pages, "MAX_RESPONSE_BYTES", 1)
    lagging = open_state()
    lagging.apply(1, state.log)
    state.done(registration("n2", "web", "critical"))
    state.done(registration("n3", "web"))
    second = partial(ask, lagging, SOME) if is_lagging else partial(ask, state.machine, ONE_NODE)

    def ask_either(query: Query) -> ReadResult:
        return second(query) if len(reader.pages) == 1 else ask(state.machine, SOME, query)

    assert reader.read(ListChecks(), "", ask_either).value != state.value(ListChecks(), SOME)
    assert changed_nodes(reader, state, ListChecks(), SOME) is None
    assert changed_nodes(reader, state, ListChecks(), SOME) == ()
    lagging.close()


@pytest.mark.parametrize("after", ["", "n1"])
def test_snapshot_with_a_copy_of_the_changelog_answers_like_the_state(tmp_path: Path, after: str) -> None:
    state = StateHarness(str(tmp_path / "state"), level=levels.SUPPORTED)
    state.done(registration("n1", "web"))
    query = ListChecks(after=after, since=state.machine.feeds.checkpoint(state.index, ""))
    state.done(registration("n2", "web"))
    state.machine.commit()
    snapshot = state.machine.snapshot(str(tmp_path / "state"))
    assert snapshot is not None
    snapshot.feeds.use_changelog(state.machine.feeds.copy_changelog(query))
    expected = state.get(Checks, query)
    assert ([info.node for info in expected.checks], checkpoint_of(expected) is None) == (
        ["n1", "n2"] if after else ["n2"],
        False,
    )
    state.done(registration("n3", "web"))
    assert snapshot.query(query, ALLOW_ALL).value == expected
    snapshot.close()


def test_since_of_a_list_of_keys_is_not_a_checkpoint() -> None:
    assert not refresh.is_requested(KvList("", since=1))


def test_checkpoint_of_another_history_gets_the_whole_list(state: StateHarness) -> None:
    whole = state.get(Checks, ListChecks(since=NO_CHECKPOINT))
    since = checkpoint_of(whole)
    assert since is not None
    assert state.value(ListChecks(since=since)) == Checks((), refresh=Refresh(since, ()))
    for other in (replace(since, history=since.history + 1), replace(since, index=state.index + 1)):
        assert state.value(ListChecks(since=other)) == whole


@pytest.mark.parametrize(
    ("module", "limit"), [(refresh, "MAX_TOUCHES"), (refresh, "MAX_NODE_BYTES"), (changelog, "MAX_ENTRIES")]
)
async def test_too_many_changes_give_the_whole_list_once(
    reader: Reader, state: StateHarness, monkeypatch: pytest.MonkeyPatch, module: object, limit: str
) -> None:
    """The changes concern no check, so the index of the list stays the same."""
    monkeypatch.setattr(module, limit, 8)
    changed_nodes(reader, state, ListChecks())
    for number in range(9):
        state.done(c.Register(f"new{number}", "10.1.0.1"))
    assert [changed_nodes(reader, state, ListChecks()) for _ in range(2)] == [None, ()]


async def test_page_leaves_room_for_the_names_of_nodes(
    reader: Reader, state: StateHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "MAX_RESPONSE_BYTES", 2000)
    monkeypatch.setattr(refresh, "MAX_NODE_BYTES", 1500)
    changed_nodes(reader, state, ListNodes(), SOME)
    for number in range(20):
        state.done(c.Register(f"{number:060}", "10.1.0.1"))
    assert len(changed_nodes(reader, state, ListNodes(), SOME) or ()) == 20
    assert len(encode_value(reader.pages[0].value)) <= 2000


@pytest.mark.parametrize("query", [*LOOKUPS, ListChecks(only_index=True)], ids=repr)
def test_lookups_ignore_since(state: StateHarness, query: CatalogList) -> None:
    since = checkpoint_of(state.value(ListChecks(since=NO_CHECKPOINT), SOME))
    value = state.value(replace(query, since=since), SOME)
    assert (value, refresh_of(value)) == (state.value(query, SOME), None)


@pytest.mark.parametrize("authorizer", [ALLOW_ALL, SOME])
def test_node_hint_selects_the_instances_of_one_node(state: StateHarness, authorizer: Authorizer) -> None:
    for query, node in product((ListInstances(), ServiceHealth("web")), ("n1", "hid", "none")):
        on_node = tuple(entry for entry in state.get(Health, query, authorizer).entries if entry.node.node == node)
        assert state.value(replace(query, node=node), authorizer) == Health(on_node)


@pytest.mark.parametrize("fields", [{"service": "web"}, {"prepared": "q"}, {"mesh": True}, {"address": "10.1.0.9"}])
def test_list_of_instances_with_a_subject_equals_service_health(state: StateHarness, fields: dict[str, object]) -> None:
    """Permissions, caches and lent tokens follow from these fields, so the result must not have other services."""
    state.done(PutPreparedQuery("id", PreparedQuery("web", "q")))
    assert state.ask(replace(ListInstances(), **fields)) == state.ask(replace(ServiceHealth(""), **fields))


@pytest.mark.parametrize("authorizer", [ALLOW_ALL, SOME])
@pytest.mark.parametrize("query", [*LISTS, ListInstances(tags=("nosuch",))], ids=lambda query: type(query).__name__)
def test_work_for_one_change_does_not_grow_with_the_list(query: CatalogList, authorizer: Authorizer) -> None:
    def steps(nodes: int) -> int:
        state = StateHarness(level=levels.SUPPORTED)
        for number in range(nodes):
            proxy = c.ServiceDetails("web", "connect-proxy", "web")
            state.done(replace(registration(f"n{number}", "web", "critical"), service_details=(proxy,)))
        since = checkpoint_of(state.value(replace(query, since=NO_CHECKPOINT), authorizer))
        state.done(replace(registration("n1", "web"), address="10.1.0.2"))
        return state.sqlite_steps(lambda: state.value(replace(query, since=since), authorizer))

    assert steps(40) <= steps(4) + 20
