"""Prepared queries in the state machine: name resolution, permissions and stored tokens."""

from typing import Any

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL, DENY_ALL, Authorizer
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.acl import AclSetPolicy, AclSetToken, AclStart, Grants
from coordd.messages.prepared_query import (
    OUTLINE,
    DeletePreparedQuery,
    FindPreparedQuery,
    ListPreparedQueries,
    PreparedQueries,
    PreparedQuery,
    PreparedQueryInfo,
    PutPreparedQuery,
)
from coordd.messages.query import Health, ServiceHealth
from coordd.state.limits import Limits
from tests.support.state.harness import StateHarness, hashed, with_rules


def put(state: StateHarness, query_id: str, service: str, name: str = "", **fields: Any) -> None:
    state.done(PutPreparedQuery(query_id, PreparedQuery(service, name, **fields)))


def service_of(state: StateHarness, name: str) -> str:
    """Return the service that a name resolves to, or ""."""
    answer = state.get(PreparedQueries, FindPreparedQuery(name))
    return answer.queries[0].query.service if answer.queries else ""


def test_query_is_listed_with_its_indexes(state: StateHarness) -> None:
    query = PreparedQuery("web", "a", tags=("x", "!y"), node_meta={"b": "2", "a": "1"}, ttl="10s")
    put(state, "id-1", "web", "a")
    state.done(PutPreparedQuery("id-1", query, create=False))
    assert state.value(ListPreparedQueries()) == PreparedQueries((PreparedQueryInfo("id-1", query, 1, 2),))
    assert state.value(ListPreparedQueries("id-2")) == PreparedQueries(())
    assert state.ask(ListPreparedQueries()).index == 2


def test_failover_form_is_stored_and_deleted_with_its_query(state: StateHarness) -> None:
    command = PutPreparedQuery("id-1", PreparedQuery("web", "a", datacenters=("dc2",)), as_targets=True)
    assert levels.level_of(command) == levels.FAILOVER_TARGETS
    state.done(command)
    put(state, "id-2", "web", "b")
    assert [info.as_targets for info in state.get(PreparedQueries, ListPreparedQueries()).queries] == [True, False]
    state.done(DeletePreparedQuery("id-1"))
    assert state.machine.row_counts["prepared_query_details"] == 0


def test_names_are_unique(state: StateHarness) -> None:
    put(state, "id-1", "web", "a")
    put(state, "id-2", "web", "a", template=True)
    put(state, "id-3", "web", "b")
    strings = [
        state.failed(PutPreparedQuery("id-9", PreparedQuery("web", "A")), "conflict"),
        state.failed(PutPreparedQuery("id-9", PreparedQuery("web", "a", template=True)), "conflict"),
        state.failed(PutPreparedQuery("id-9", PreparedQuery("web", "ID-1")), "conflict"),
        state.failed(PutPreparedQuery("id-3", PreparedQuery("web", "a"), create=False), "conflict"),
    ]
    assert strings == [
        "name 'A' aliases an existing query name",
        "query template with name 'a' already exists",
        "name 'ID-1' aliases an existing query ID",
        "name 'a' aliases an existing query name",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "text"),
    [
        (PreparedQuery("web"), "Must be bound to a session"),
        (PreparedQuery("", "a"), "missing service name"),
        (PreparedQuery("web", session="s"), 'invalid session "s"'),
        (PreparedQuery("web", "a", tags=("x",) * 129), "at most 128 values"),
        (PreparedQuery("web", "a", regexp="x" * 1025), "longer than 1024 characters"),
        (PreparedQuery("web", "a", node_meta={"x" * 129: ""}), "longer than 128 characters"),
    ],
)
def test_invalid_queries_fail(state: StateHarness, query: PreparedQuery, text: str) -> None:
    assert text in state.failed(PutPreparedQuery("id-1", query))


def test_missing_query_is_neither_updated_nor_deleted(state: StateHarness) -> None:
    replace = PutPreparedQuery("id-1", PreparedQuery("web", "a"), create=False)
    assert state.failed(replace, "not-found") == "Cannot modify non-existent prepared query: 'id-1'"
    assert state.run(DeletePreparedQuery("id-1")) == c.Done(2, ok=False)


def test_number_of_queries_is_bounded() -> None:
    state = StateHarness(limits=Limits(prepared_queries=1))
    put(state, "id-1", "web", "a")
    assert "too many" in state.failed(PutPreparedQuery("id-2", PreparedQuery("web", "b")), "busy")
    assert "already exists" in state.failed(PutPreparedQuery("id-1", PreparedQuery("web", "b")), "conflict")


def test_query_is_deleted_with_its_session(state: StateHarness) -> None:
    state.done(c.CreateSession("s1", "", ttl_ms=10_000, node_checks=()))
    put(state, "id-1", "web", session="s1")
    put(state, "id-2", "web", "stays")
    assert service_of(state, "id-1") == "web"
    state.done(c.DestroySession("s1"))
    assert service_of(state, "id-1") == ""
    assert service_of(state, "stays") == "web"


def test_permissions_to_see_and_change_queries(state: StateHarness) -> None:
    state.done(c.CreateSession("s1", "", ttl_ms=10_000, node_checks=()))
    put(state, "id-1", "web", "a")
    put(state, "id-2", "web", session="s1")
    listed = state.ask(ListPreparedQueries(), DENY_ALL)
    assert listed.value == PreparedQueries(())
    assert listed.filtered
    assert state.ask(ListPreparedQueries("id-1"), DENY_ALL).value == PreparedQueries(())
    assert state.ask(ListPreparedQueries("id-2"), DENY_ALL).value != PreparedQueries(()), "it has no name"
    assert len(state.ask(ListPreparedQueries(), Authorizer(management=True)).value.queries) == 2
    assert state.ask(FindPreparedQuery("a"), DENY_ALL).value != PreparedQueries(())

    def denied(command: Any) -> set[str]:
        needed = state.machine.required(command)
        return {permission.name for permission in needed if not permission.granted(DENY_ALL)}

    assert denied(PutPreparedQuery("id-1", PreparedQuery("web", "b"), create=False)) == {"a", "b"}
    assert denied(PutPreparedQuery("id-3", PreparedQuery("web", template=True))) == {""}
    assert denied(DeletePreparedQuery("id-1")) == {"a"}
    assert denied(DeletePreparedQuery("id-2")) == set()


# --- stored tokens ---

OWNER = hashed("owner")
"""Hash of the secret of a token that may read every service."""


@pytest.fixture
def lending(state: StateHarness) -> StateHarness:
    """Return a state with ACLs, in which the query `id-1` for `web` stores the token `owner`."""
    state.raise_level()
    state.done(AclStart("root", hashed("root")))
    state.done(AclSetPolicy("p", "all", '{"service_prefix": {"": "read"}, "node_prefix": {"": "read"}}'))
    state.done(AclSetToken("owner", OWNER, grants=Grants(("all",))))
    services = tuple(c.ServiceDefinition(name, name, address="10.1.1.1") for name in ("web", "db", "proxy"))
    details = (c.ServiceDetails("proxy", "connect-proxy", "web"),)
    state.done(c.Register("n1", "10.0.0.1", services=services, service_details=details))
    state.done(PutPreparedQuery("id-1", PreparedQuery("web", "a"), secret_hash=OWNER))
    return state


def instances(state: StateHarness, query: ServiceHealth, authorizer: Authorizer = DENY_ALL) -> list[str]:
    return [entry.service.service.name for entry in state.get(Health, query, authorizer).entries]


def test_query_lends_its_token_only_for_what_it_selects(lending: StateHarness) -> None:
    assert instances(lending, ServiceHealth("web", prepared="id-1")) == ["web"]
    assert instances(lending, ServiceHealth("WEB", prepared="id-1")) == ["web"]
    for other in (
        ServiceHealth("web"),
        ServiceHealth("web", prepared="id-2"),
        ServiceHealth("db", prepared="id-1"),
        ServiceHealth("web", mesh=True, prepared="id-1"),
        ServiceHealth("web", address="10.1.1.1", prepared="id-1"),
    ):
        assert instances(lending, other) == [], other
        assert instances(lending, msgspec.structs.replace(other, prepared=""), ALLOW_ALL), "the instances exist"


def test_omitting_checks_does_not_select_a_critical_instance(lending: StateHarness) -> None:
    lending.done(c.Register("n1", "10.0.0.1", checks=(c.CheckDefinition("http", "", "critical", "web"),)))
    assert instances(lending, ServiceHealth("web", prepared="id-1", without_checks=True)) == []


def test_instances_that_no_query_selects_are_marked(lending: StateHarness) -> None:
    def is_unselected(service: str, prepared: str, query_access: str = "deny") -> bool:
        rules = {"node_prefix": {"": "read"}, "service_prefix": {"": "read"}, "query_prefix": {"": query_access}}
        authorizer = with_rules(msgspec.json.encode(rules).decode())
        return lending.get(Health, ServiceHealth(service, prepared=prepared), authorizer).is_unselected

    assert is_unselected("web", "deleted")
    assert is_unselected("db", "a")
    assert not is_unselected("web", "a")
    assert not is_unselected("web", "")
    assert not is_unselected("unknown", "a"), "an empty result needs no filters"
    assert not is_unselected("db", "a", "read"), "the caller gets no outlines"


def test_query_lends_its_token_where_it_fails_over(lending: StateHarness) -> None:
    def lends(service: str = "web", datacenter: str = "dc2", *, mesh: bool = False) -> bool:
        request = ServiceHealth(service, mesh, prepared="id-1")
        return lending.machine.failing_over(request, datacenter) is not None

    assert not lends(), "the query has no failover"
    for query, near in (
        (PreparedQuery("web", "a", datacenters=("dc2",)), False),
        (PreparedQuery("web", "a", nearest_datacenters=1), True),
    ):
        lending.done(PutPreparedQuery("id-1", query, create=False, secret_hash=OWNER))
        assert (lends(), lends(datacenter="dc3")) == (True, near)
        assert not lends("db")
        assert not lends(mesh=True)
    lending.done(AclSetToken("owner", b""))
    assert not lends(), "its token may no longer read the service"


def test_query_without_a_token_lends_nothing(lending: StateHarness) -> None:
    put(lending, "id-2", "web", "b")
    assert instances(lending, ServiceHealth("web", prepared="id-2")) == []


def test_only_the_secret_gives_a_query_a_token(lending: StateHarness) -> None:
    def refused(code: str, query: PreparedQuery, secret_hash: bytes = b"") -> str:
        return lending.failed(PutPreparedQuery("id-2", query, secret_hash=secret_hash), code)

    assert "requires that token's secret" in refused("denied", PreparedQuery("web", "b", token="owner"))
    assert "does not exist" in refused("invalid", PreparedQuery("web", "b"), bytes(32))
    assert "a query template can't" in refused("invalid", PreparedQuery("web", "b", template=True), OWNER)
    kept = PreparedQuery("web", "renamed", token="owner")
    lending.done(PutPreparedQuery("id-1", kept, create=False))
    assert instances(lending, ServiceHealth("web", prepared="id-1")) == ["web"]


@pytest.mark.parametrize(
    "wider",
    [
        {"service": "db"},
        {"mesh": True},
        {"tags": ()},
        {"only_passing": False},
        {"ignore_checks": ("c",)},
        {"node_meta": {}},
        {"service_meta": {}},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_editing_a_query_lends_its_token_for_no_other_instances(lending: StateHarness, wider: dict[str, Any]) -> None:
    narrow = PreparedQuery("web", "a", tags=("t",), only_passing=True, node_meta={"a": "b"}, service_meta={"a": "b"})
    lending.done(PutPreparedQuery("id-1", narrow, create=False, secret_hash=OWNER))
    kept = msgspec.structs.replace(narrow, token="owner", service="WEB", near="n1", ttl="1s")
    lending.done(PutPreparedQuery("id-1", kept, create=False, owner="editor"))
    change = PutPreparedQuery("id-1", msgspec.structs.replace(kept, **wider), create=False, owner="editor")
    assert "requires that token's secret" in lending.failed(change, "denied")
    lending.done(msgspec.structs.replace(change, secret_hash=OWNER))
    lending.done(PutPreparedQuery("id-1", narrow, create=False, secret_hash=OWNER))
    lending.done(msgspec.structs.replace(change, owner=""))  # management can make such a token too


def test_unselected_instances_are_not_shown_with_the_lent_token(lending: StateHarness) -> None:
    checks = (c.CheckDefinition("bad", "", "critical", "bad"), c.CheckDefinition("old", "", "warning", "old"))
    services = (
        c.ServiceDefinition("new", "web", tags=("v2",)),
        c.ServiceDefinition("old", "web", tags=("v2",)),
        c.ServiceDefinition("bad", "web", tags=("v2",)),
    )
    lending.done(c.Register("n2", "10.0.0.2", services=services, checks=checks))

    def ids(query: ServiceHealth, authorizer: Authorizer = DENY_ALL) -> list[str]:
        answer = lending.get(Health, query, authorizer)
        assert answer == Health(answer.entries), "a page cursor would reveal other instances"
        return [entry.service.service.id for entry in answer.entries]

    choice = PreparedQuery("web", "a", tags=("v2",), only_passing=True)
    lending.done(PutPreparedQuery("id-1", choice, create=False, secret_hash=OWNER))
    for name in ("id-1", "a", "A"):
        assert ids(ServiceHealth("web", prepared=name)) == ["new"]
        assert ids(ServiceHealth("web", prepared=name, after="")) == ["new"]
        assert ids(ServiceHealth("web", prepared=name, only_index=True)) == ["new"]
    put(lending, "id-2", "${name.suffix}", "geo-", template=True, tags=("v2",))
    assert ids(ServiceHealth("web", prepared="geo-web"), ALLOW_ALL) == ["new", "old"]
    assert ids(ServiceHealth("web", prepared="id-2"), ALLOW_ALL) == ["web", "bad", "new", "old"], "a template has no id"
    topics = lending.machine.topics(ServiceHealth("web", prepared="a"))
    assert ("prepared-queries",) in topics


def test_token_that_may_not_read_a_query_gets_its_outline(lending: StateHarness) -> None:
    lending.done(c.CreateSession("s1", "", ttl_ms=10_000, node_checks=()))
    secret = {
        "session": "s1",
        "tags": ("x",),
        "only_passing": True,
        "node_meta": {"a": "b"},
        "service_meta": {"a": "b"},
    }
    public = {"ignore_checks": ("c",), "ttl": "10s"}
    outline = PreparedQuery("web", token=OUTLINE, **public)
    put(lending, "id-2", "web", "b", near="n1", **secret, **public)
    put(lending, "id-3", "${name.suffix}", "geo-", template=True, near="_agent", **secret, **public)
    put(lending, "id-4", "consul", "servers", **secret, **public)
    put(lending, "id-5", "web", session="s1")

    def lookup(name: str, rules: str = "{}") -> PreparedQueryInfo:
        return lending.get(PreparedQueries, FindPreparedQuery(name), with_rules(rules)).queries[0]

    assert lookup("b") == PreparedQueryInfo("b", outline, 0, 0)
    assert lookup("id-2") == PreparedQueryInfo("id-2", outline, 0, 0)
    assert lookup("b", '{"node": {"n1": "read"}}').query.near == "n1"
    template = msgspec.structs.replace(outline, near="_agent", template=True)
    assert lookup("geo-web") == PreparedQueryInfo("geo-web", template, 0, 0)
    assert lookup("servers").query.tags == ("x",), "the agent selects among the servers, so it needs the tags"
    put(lending, "id-6", "web", "far", datacenters=("dc2",), **secret, **public)
    needed = {name: value for name, value in secret.items() if name != "session"}
    assert lookup("far").query == msgspec.structs.replace(outline, datacenters=("dc2",), **needed)
    assert lookup("servers").query.session == ""
    assert lookup("id-5").query.session == "s1", "an unnamed query is readable by its id"
    for name in ("b", "id-2"):
        assert lookup(name, '{"query": {"B": "read"}}').query.session == "s1"


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, False),
        ({"near": "n1", "ignore_checks": ("c",), "ttl": "1s"}, False),
        ({"tags": ("x",), "datacenters": ("dc2",)}, False),
        ({"tags": ("x",)}, True),
        ({"only_passing": True}, True),
        ({"node_meta": {"a": "b"}}, True),
        ({"service_meta": {"a": "b"}}, True),
    ],
)
def test_outline_says_whether_it_hides_filters(lending: StateHarness, fields: dict[str, Any], expected: bool) -> None:
    put(lending, "id-2", "web", "b", **fields)
    assert lending.get(PreparedQueries, FindPreparedQuery("b"), DENY_ALL).queries[0].may_hide_filters is expected
    assert lending.get(PreparedQueries, FindPreparedQuery("id-1"), DENY_ALL).queries[0].may_hide_filters, "a token"


UUIDS = [f"00000000-0000-0000-0000-00000000000{digit}" for digit in "0123456789abcdef"]


def test_id_is_generated_and_differs_from_all_names(state: StateHarness) -> None:
    state.raise_level()
    put(state, UUIDS[0], "web", "prod-db")
    put(state, UUIDS[1], "web", "geo-", template=True)
    put(state, UUIDS[2], "web", UUIDS[3])
    for taken in ("prod-db", "PROD-DB", "geo-", UUIDS[3]):
        assert "use another id" in state.failed(PutPreparedQuery(taken, PreparedQuery("evil", "new")), "conflict")
    for wrong in ("prod-web", "", UUIDS[15].upper(), UUIDS[4].replace("-", ""), "{" + UUIDS[4] + "}"):
        state.failed(PutPreparedQuery(wrong, PreparedQuery("evil", "new"), owner="t"))
    state.done(PutPreparedQuery(UUIDS[15], PreparedQuery("web", "new"), owner="t"))
    assert service_of(state, "prod-db") == "web"


def test_token_has_a_quota_and_the_last_slots_are_reserved_for_management() -> None:
    state = StateHarness(limits=Limits(prepared_queries=16))
    state.raise_level()

    def create(number: int, owner: str) -> PutPreparedQuery:
        return PutPreparedQuery(UUIDS[number], PreparedQuery("web", f"q{number}"), owner=owner)

    for number in range(4):
        state.done(create(number, "greedy"))
    assert "its quota" in state.failed(create(4, "greedy"), "busy")
    state.done(msgspec.structs.replace(create(3, "greedy"), create=False))
    state.done(DeletePreparedQuery(UUIDS[3]))
    for number in range(3, 15):
        state.done(create(number, f"t{number // 4}" if number > 3 else "greedy"))
    assert "for management" in state.failed(create(15, "modest"), "busy")
    state.done(create(15, ""))
    assert state.machine.row_counts["prepared_query_owners"] == 15
