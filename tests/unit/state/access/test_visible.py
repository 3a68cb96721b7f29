"""Selecting readable rows in SQL gives the same responses as reading all rows and filtering them."""

import json
from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from coordd.access.authorizer import Authorizer
from coordd.messages import command as c
from coordd.messages import query as q
from coordd.messages.coordinate import Coordinate, UpdateCoordinates
from coordd.messages.event import Events, FireEvent, ListEvents
from coordd.messages.prepared_query import ListPreparedQueries, PreparedQueries, PreparedQuery, PutPreparedQuery
from coordd.state.access import visible
from coordd.state.access.scopes import narrowed
from coordd.state.keys import transactions
from tests.support.state.harness import StateHarness, with_rules

NAMES = ("a", "A@", "a@x", "a[", "a_", "aa", "Ab", "abc", "b", "Z", "z1", "é")
KINDS = ("key", "node", "service", "session", "event", "query")
LEVELS = st.dictionaries(st.sampled_from(("", *NAMES)), st.sampled_from(("read", "read", "deny")), max_size=3)
RULES = st.fixed_dictionaries({f"{kind}{suffix}": LEVELS for kind in KINDS for suffix in ("", "_prefix")})


def authorizer_with(rules: object) -> Authorizer:
    return with_rules(json.dumps(rules))


@pytest.fixture
def catalog(state: StateHarness) -> StateHarness:
    """Return a state in which each of `NAMES` names a row of each kind, and runs on each node."""
    state.raise_level()
    services = tuple(c.ServiceDefinition(name, name, address="10.0.0.9") for name in NAMES)
    details = tuple(c.ServiceDetails(name, "connect-proxy", "a", "{}") for name in NAMES)
    checks = (
        c.CheckDefinition("disk", "", "warning"),
        *(c.CheckDefinition(name, "", "critical", name) for name in NAMES),
    )
    for number, name in enumerate(NAMES):
        state.done(
            c.Register(name, "10.0.0.1", services=services, service_details=details, checks=checks, external=True)
        )
        state.done(UpdateCoordinates(((name, Coordinate()),)))
        state.session(f"s{number}", node=name)
        state.done(FireEvent(f"e{number}", name))
        state.done(PutPreparedQuery(f"q{number}", PreparedQuery("a", name)))
        state.done(c.KvPut(name, b"1"))
    return state


def expected(state: StateHarness, token: Authorizer, name: str) -> Iterator[tuple[q.Query, object]]:
    """Yield queries, each with the management token's response without the rows hidden from `token`."""
    yield (
        q.ListNodes(),
        q.Nodes(tuple(node for node in state.get(q.Nodes, q.ListNodes()).nodes if token.sees(node.node))),
    )
    for checks in (q.ListChecks(), q.ListChecks(name), q.ListChecks("", name), q.ListChecks(name, name, ids=(name,))):
        rows = state.get(q.Checks, checks).checks
        yield checks, q.Checks(tuple(row for row in rows if token.sees(row.node, row.service_name)))
    for health in (
        q.ServiceHealth(name),
        q.ServiceHealth(""),
        q.ListInstances(),
        q.ListInstances(node=name),
        q.ServiceHealth("", address="10.0.0.9"),
        *([q.ServiceHealth("a", mesh=True)] if token.sees("", "a") else []),
    ):
        entries = state.get(q.Health, health).entries
        yield (
            health,
            q.Health(tuple(entry for entry in entries if token.sees(entry.node.node, entry.service.service.name))),
        )
    own = state.get(q.Health, q.ServiceHealth(name), token)
    yield q.ListServices(health_of=(name, "none", name)), q.ServiceNames((), health=(own, q.Health(()), q.Health(())))
    (entry,) = state.get(q.Catalog, q.NodeCatalog(name)).entries
    entry = replace(
        entry,
        services=tuple(service for service in entry.services if token.sees("", service.service.name)),
        checks=tuple(check for check in entry.checks if token.sees("", check.service_name)),
    )
    yield q.NodeCatalog(name), q.Catalog((entry,) if token.sees(name) else ())
    yield q.ListServices(), q.ServiceNames(tuple((name, ()) for name in sorted(NAMES) if token.sees("", name)))
    yield q.ListCoordinates(), q.Coordinates(tuple((name, Coordinate()) for name in sorted(NAMES) if token.sees(name)))
    yield q.ListCoordinates(name), q.Coordinates(((name, Coordinate()),) if token.sees(name) else ())
    for sessions in (q.ListSessions(), q.ListSessions(name)):
        of_all = state.get(q.Sessions, sessions).sessions
        yield (
            sessions,
            q.Sessions(tuple(session for session in of_all if token.allows("session", session.node, "read"))),
        )
    events = state.get(Events, ListEvents()).events
    yield ListEvents(), Events(tuple(event for event in events if token.allows("event", event.event.name, "read")))
    queries = state.get(PreparedQueries, ListPreparedQueries()).queries
    yield (
        ListPreparedQueries(),
        PreparedQueries(tuple(query for query in queries if token.allows("query", query.query.name, "read"))),
    )


@pytest.mark.slow
def test_responses_equal_the_filtered_responses_of_management(catalog: StateHarness) -> None:
    @settings(max_examples=25)
    @given(RULES, st.sampled_from(NAMES))
    def compare(rules: dict[str, dict[str, str]], name: str) -> None:
        token = authorizer_with(rules)
        for query, response in expected(catalog, token, name):
            assert catalog.value(query, token) == response, query
        looks = (c.Look("key", "a", prefix=True), c.Look("key", name, prefix=True, value=False), c.Look("key", name))
        steps = tuple(c.Step(look=look) for look in (*looks, c.Look("node", name), c.Look("service", name, "a")))
        filtered = transactions.visible(catalog.get(q.Transacted, q.ReadTransaction(steps)), token)
        assert catalog.value(q.ReadTransaction(steps), token) == filtered
        logged = catalog.run(narrowed(steps, token))
        assert isinstance(logged, q.Transacted)
        assert logged.keys == filtered.keys

    compare()


@pytest.mark.slow
@pytest.mark.parametrize(
    "levels", [{"": "read", "a@": "deny"}, {"a@": "read"}, {"a": "read", "ab": "deny", "z": "read"}, {"": "read"}, {}]
)
@pytest.mark.parametrize("max_ranges", [1, 2_000])
def test_prefix_rules_select_exactly_their_names(
    catalog: StateHarness, levels: dict[str, str], max_ranges: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(visible, "_MAX_RANGES", max_ranges)
    for nodes in (levels, {"": "read"}):
        token = authorizer_with({f"{kind}_prefix": levels for kind in KINDS} | {"node_prefix": nodes})
        for name in ("a_", "A@"):
            for query, response in expected(catalog, token, name):
                assert catalog.value(query, token) == response, query


@pytest.mark.parametrize("max_ranges", [1, 2_000])
def test_unhealthy_rows_between_readable_ranges_stay_hidden(
    catalog: StateHarness, max_ranges: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(visible, "_MAX_RANGES", max_ranges)
    catalog.done(c.Register("healthy", "10.0.0.2", services=(c.ServiceDefinition("well", "well"),)))
    token = authorizer_with(
        {kind: dict.fromkeys(("a", "b", "healthy", "well"), "read") for kind in ("node", "service")}
    )
    troubles = catalog.get(q.ServiceNames, q.ListServices(troubles=True), token).troubles
    assert troubles is not None
    assert [node.name for node in troubles.nodes] == [service.name for service in troubles.services] == ["a", "b"]


@pytest.mark.parametrize("query", [q.NodeCatalog("a"), q.ListChecks("a"), q.ServiceHealth("", address="10.0.0.9")])
def test_query_for_one_node_or_address_reads_no_other_instances(catalog: StateHarness, query: q.Query) -> None:
    token = authorizer_with({"node_prefix": {"": "read"}, "service_prefix": {"": "read", "z": "deny"}})

    def count_instructions() -> int:
        catalog.value(query, token)  # fills the caches
        return catalog.sqlite_steps(lambda: catalog.value(query, token))

    before = count_instructions()
    services = tuple(c.ServiceDefinition(f"web{number}", "web") for number in range(60))
    catalog.done(c.Register("other", "10.0.0.2", services=services, external=True))
    assert count_instructions() < before + len(services)


def test_prefixes_of_a_transaction_read_only_their_own_ranges(catalog: StateHarness) -> None:
    token = authorizer_with({"key_prefix": {"": "read", "ab": "deny"}})
    steps = tuple(c.Step(look=c.Look("key", prefix, prefix=True)) for prefix in ("a", "z"))
    keys = catalog.get(q.Transacted, q.ReadTransaction(steps), token).keys
    assert [(step, pair.key) for step, pair in keys] == [
        *((0, key) for key in ("a", "a@x", "a[", "a_", "aa")),
        (1, "z1"),
    ]


def test_lookup_of_a_node_by_id_depends_on_all_nodes() -> None:
    assert transactions.topics((c.Step(look=c.Look("node", "", "id")),)) == (("nodes",),)


def test_overlapping_prefixes_of_a_transaction_give_disjoint_ranges() -> None:
    token = authorizer_with({"key_prefix": {"": "read", "ab": "deny"}})
    steps = tuple(c.Step(look=c.Look("key", prefix, prefix=True)) for prefix in ("", "a", "z", "ab"))
    assert narrowed(steps, token) == c.Transaction((*steps[:3], c.Step()), (("", "ab"), ("ac", "")))


def test_transaction_without_partly_hidden_prefixes_needs_no_later_feature_level() -> None:
    token = authorizer_with({"key_prefix": {"a": "read"}})
    steps = tuple(c.Step(look=c.Look("key", prefix, prefix=True)) for prefix in ("a", "b"))
    assert narrowed(steps, token) == c.Transaction((steps[0], c.Step()))


@pytest.mark.parametrize(("level", "failed"), [(10, [4, 5]), (11, [4])])
def test_transaction_stops_at_the_first_step_beyond_its_budget(
    state: StateHarness, level: int, failed: list[int]
) -> None:
    state.raise_level(level)
    state.done(c.KvPut("a", bytes(500_000)))
    steps = (c.Step(look=c.Look("key", "a")),) * 6
    logged = state.run(c.Transaction(steps))
    assert isinstance(logged, q.Transacted)
    assert [error.step for error in logged.errors] == failed
    assert [error.step for error in state.get(q.Transacted, q.ReadTransaction(steps)).errors] == [4]


def test_index_of_an_overlong_prefix_is_not_cached(state: StateHarness) -> None:
    for prefix in ("a", "a" * 3_000):
        state.ask(q.ReadTransaction((c.Step(look=c.Look("key", prefix, prefix=True)),)))
    assert list(state.machine._rows.prefix_indexes.known) == ["a"]


def test_ranges_of_many_rules_count_against_the_budget(state: StateHarness) -> None:
    token = authorizer_with({"key": {f"k{number}": "read" for number in range(200)}})
    steps = (c.Step(look=c.Look("key", "", prefix=True)),) * 256
    (error,) = state.get(q.Transacted, q.ReadTransaction(steps), token).errors
    assert (error.step, error.code) == ((2 << 20) // (199 * 64), "invalid")
