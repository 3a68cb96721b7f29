"""A result that is assembled from a feed equals the query's own, after every kind of write."""

import pytest
from msgspec.structs import replace

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.client.protocol.deltas import Assembler
from coordd.errors import MovedError
from coordd.messages import command as c
from coordd.messages.query import Health, KvGet, ListNodes, Query, QueryResult, ServiceHealth
from coordd.messages.refusals import Invalid, Refused
from coordd.messages.stream import Delta
from coordd.state import groups
from coordd.state.machine import Machine
from coordd.state.stream import catalog, changelog
from coordd.state.stream.changelog import Changelog, Position, Touch
from coordd.state.stream.feeds import has_feed
from tests.support.state.empty import open_state
from tests.support.state.harness import StateHarness, with_rules
from tests.unit.state.every_write import describe, every_command, field_changes

QUERIES = (ListNodes(), ServiceHealth("WEB"), ServiceHealth("web", mesh=True), ServiceHealth("db"), ServiceHealth(""))
NARROW = with_rules('{"service": {"web": "read", "proxy": "read"}, "node": {"n1": "read"}}')


class Reader:
    def __init__(self, query: Query, authorizer: Authorizer = ALLOW_ALL) -> None:
        self.query, self.authorizer, self.assembler = query, authorizer, Assembler()
        self.position: Position | None = None
        self.snapshots = 0

    def read(self, machine: Machine) -> QueryResult | None:
        while self.position is not None:
            if (changes := machine.feeds.changes(self.query, self.authorizer, self.position)) is None:
                break
            self.position = changes.position
            value = self.assembler.add(Delta(1, 1, 0, 0, changes.value, changes.removed, more=changes.more))
            if not changes.more:
                return value
        self.snapshots += 1
        cursor = ""
        while True:
            page = machine.feeds.page(self.query, self.authorizer, cursor)
            value = self.assembler.add(Delta(1, 1, 0, 0, page.value, snapshot=not cursor, more=bool(page.cursor)))
            cursor, self.position = page.cursor, page.position
            if not cursor:
                return value


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "value"), [("MAX_ENTRIES", 1), ("MAX_BYTES", 1)])
def test_assembled_result_equals_the_query_after_every_write(
    limit: str, value: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catalog, limit, value)
    for log in (field_changes(), every_command()):
        machine = open_state()
        readers = [Reader(query, authorizer) for query in QUERIES for authorizer in (ALLOW_ALL, NARROW)]
        for batch in log:
            machine.apply(machine.applied + 1, batch)
            for reader in readers if machine.changes else ():
                assert reader.read(machine) == machine.query(reader.query, reader.authorizer).value, describe(batch)
        assert max(reader.snapshots for reader in readers) <= 4, "only restores need another snapshot"
        machine.close()


def proxy(name: str, mesh_for: str) -> c.Register:
    details = (c.ServiceDetails("p", "connect-proxy", mesh_for),)
    return c.Register("n1", "10.0.0.1", services=(c.ServiceDefinition("p", name),), service_details=details)


@pytest.mark.parametrize("after", [proxy("hidden", "web"), proxy("proxy", "db"), proxy("hidden", "db")])
def test_proxy_that_is_renamed_or_reassigned_is_removed(after: c.Register) -> None:
    state, reader = StateHarness(), Reader(ServiceHealth("web", mesh=True), NARROW)
    state.done(proxy("proxy", "web"))
    assert reader.read(state.machine) != Health(())
    state.done(after)
    assert (reader.read(state.machine), reader.snapshots) == (Health(()), 1)


@pytest.mark.parametrize("limit", ["MAX_ENTRIES", "MAX_BYTES"])
def test_page_of_hidden_proxies_does_not_end_the_snapshot(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog, limit, 1)
    state, query = StateHarness(), ServiceHealth("web", mesh=True)
    for node in ("n0", "n1", "n2"):
        state.done(replace(proxy("proxy", "web"), node=node))
    assert Reader(query, NARROW).read(state.machine) == state.value(query, NARROW) != Health(())
    assert state.machine.feeds.version(query) == state.index


@pytest.mark.slow
def test_large_backlog_is_read_in_chunks_without_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog, "MAX_TOUCHES", 100)
    state, reader = StateHarness(), Reader(ServiceHealth("web"))
    reader.read(state.machine)
    for node in range(9):
        state.done(
            c.Register(f"n{node}", "10.0.0.1", services=tuple(c.ServiceDefinition(f"s{n}", "web") for n in range(500)))
        )
    assert (reader.read(state.machine), reader.snapshots) == (state.value(ServiceHealth("web")), 1)


def test_copy_of_the_changelog_misses_later_touches_and_keeps_the_floor() -> None:
    state, query = StateHarness(), ListNodes()
    state.node("a")
    copy = state.machine.feeds.copy_changelog(query)
    state.node("b")
    assert [touch.key for touch in copy.after(("nodes",), Position(0))] == ["a"]
    state.machine.feeds.use_changelog(Changelog(state.index).copy([("nodes",)]))
    assert state.machine.feeds.changes(query, ALLOW_ALL, Position(0)) is None


def test_superseded_touches_are_skipped_and_dropped() -> None:
    log, topic = Changelog(), ("a",)
    log.record([Touch(1, topic, "z"), Touch(1, topic, "y"), Touch(1, topic, "z")])
    for index in range(2, 100):
        log.record([Touch(index, topic, "x")])
        assert list(log.after(topic, Position(1, "y"))) == [Position(1, "z"), Position(index, "x")]
    assert len(log._by_topic[topic].touches) <= 6


def test_ring_evicts_the_oldest_touch_and_raises_only_the_floor_of_its_topic(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changelog, "MAX_ENTRIES", 2)
    monkeypatch.setattr(changelog, "MAX_FLOORS", 1)
    log, a, b, quiet = Changelog(5), ("a",), ("b",), ("quiet",)
    log.record([Touch(6, a, "x"), Touch(7, a, "y"), Touch(8, a, "x"), Touch(9, b, "x")])
    assert (len(log), log.floor(a), log.floor(b), [*log.after(a, Position(7))]) == (2, 7, 5, [Position(8, "x")])
    log.record([Touch(10, b, "y"), Touch(11, b, "z")])
    assert (log.floor(a), log.floor(b), log.floor(quiet), [*log.after(a, Position(8))]) == (8, 9, 8, [])


def test_ring_is_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changelog, "MAX_BYTES", 25)
    log = Changelog()
    log.record(Touch(index, ("a",), str(index) * 10) for index in range(1, 6))
    assert len(log) == 2


def test_terms_are_known_from_the_start_of_the_changelog() -> None:
    log = Changelog(5, 2)
    for index, term in ((8, 3), (12, 5), (8, 3)):  # a rollback applies entries again
        log.record_term(index, term)
    assert [log.term_at(index) for index in (4, 5, 7, 8, 11, 12, 99)] == [None, 2, 2, 3, 3, 5, 5]


def test_history_is_known_only_for_applied_entries(state: StateHarness) -> None:
    state.node()
    assert state.machine.feeds.history(state.index) is not None
    assert state.machine.feeds.history(state.index + 1) is None


def test_only_whole_lists_have_a_feed() -> None:
    assert all(map(has_feed, QUERIES))
    assert not any(map(has_feed, (KvGet("a"), ListNodes("id"), ServiceHealth("web", only_index=True))))


def test_query_that_belongs_to_another_cluster_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise Refused(Invalid.RELAYED, "another cluster owns this", code="moved")

    monkeypatch.setattr(groups, "require_here", refuse)
    with pytest.raises(MovedError):
        StateHarness().machine.feeds.version(ListNodes())


def test_identical_put_is_reported_although_it_changes_no_topic(state: StateHarness) -> None:
    for value, expected in ((b"1", False), (b"1", True), (b"2", False)):
        state.done(c.KvPut("a", value))
        assert (state.machine.rewritten_at == state.index) is expected
