"""The catalog of nodes, services and checks: storage, wake-ups and validation."""

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL, DENY_ALL, Authorizer
from coordd.access.rules import Rules
from coordd.errors import InvalidError, InvariantError
from coordd.messages import command as c
from coordd.messages import query as q
from coordd.messages.coordinate import Coordinate
from coordd.state.limits import Limits
from coordd.state.queries import is_common
from coordd.state.topics import Topic
from tests.support.state.harness import StateHarness, entry, trace

pytestmark = pytest.mark.slow


WEB = c.ServiceDefinition(
    "web1", "web", ("a", "b"), "10.1.1.1", 80, {"v": "2"}, {"wan": ("1.1.1.1", 8080)}, 5, 0, enable_tag_override=True
)
ALIVE = c.CheckDefinition("alive", "Web answers", "passing", "web1", "ok", "notes", "http", "10s", "1s")
DISK = c.CheckDefinition("disk", "Disk", "passing")


def health(state: StateHarness, service: str = "web") -> q.Health:
    return state.get(q.Health, q.ServiceHealth(service))


def catalog(state: StateHarness, node: str = "n1") -> q.Catalog:
    return state.get(q.Catalog, q.NodeCatalog(node))


def test_identical_registration_changes_nothing(state: StateHarness) -> None:
    command = c.Register("n1", "10.0.0.1", "id-1", {"a": "1", "b": "2"}, {}, (WEB,), (ALIVE,))
    state.done(command)
    before = state.content()
    state.done(c.Register("n1", "10.0.0.1", "id-1", {"b": "2", "a": "1"}, {}, (WEB,), (ALIVE,)))
    assert state.content() == before
    assert state.machine.changes == set()


def test_registration_keeps_unmentioned_services_and_checks(state: StateHarness) -> None:
    state.done(c.Register("n1", "10.0.0.1", services=(WEB,), checks=(ALIVE, DISK)))
    state.done(c.Register("n1", "10.0.0.2", meta={"x": "y"}))
    (entry,) = health(state).entries
    assert (entry.node.address, entry.node.create_index, entry.node.modify_index) == ("10.0.0.2", 1, 2)
    assert len(entry.checks) == 2
    state.done(c.Register("n1", "", services=(c.ServiceDefinition("db1", "db"),), skip_node_update=True))
    assert catalog(state).entries[0].node == entry.node
    assert len(catalog(state).entries[0].services) == 2


@pytest.mark.parametrize(
    ("command", "topics"),
    [
        (c.Register("n1", "10.9.9.9"), {("nodes",), ("node", "n1"), ("service", "web"), ("service", "db")}),
        (
            c.Register("n1", "10.0.0.1", checks=(DISK,)),
            {("checks",), ("node", "n1"), ("service", "web"), ("service", "db")},
        ),
        (c.Register("n1", "10.0.0.1", checks=(ALIVE,)), {("checks",), ("node", "n1"), ("service", "web")}),
        (c.Register("n1", "10.0.0.1", services=(WEB,)), {("services",), ("node", "n1"), ("service", "web")}),
        (
            c.Register("n1", "10.0.0.1", services=(c.ServiceDefinition("web1", "www"),)),
            {("services",), ("node", "n1"), ("service", "web"), ("service", "www")},
        ),
        (
            c.Register("n1", "10.0.0.1", services=(c.ServiceDefinition("web1", "web", port=81),)),
            {("node", "n1"), ("service", "web")},
        ),
        (c.Deregister("n1", service_id="web1"), {("services",), ("node", "n1"), ("service", "web")}),
        (c.Deregister("n1", check_id="nope"), set()),
        (c.Deregister("n1", service_id="nope"), set()),
        (c.Deregister("nope"), set()),
        (
            c.SetNodeStatus(1, (c.NodeStatus("n1", "critical"), c.NodeStatus("nope", "critical"))),
            {("checks",), ("node", "n1"), ("service", "web"), ("service", "db")},
        ),
        (c.Register("n3", "10.0.0.3"), {("nodes",), ("node", "n3")}),
    ],
)
def test_catalog_change_wakes_exactly_its_topics(
    state: StateHarness, command: c.Register | c.Deregister, topics: set[Topic]
) -> None:
    plain = c.ServiceDefinition("web1", "web")
    state.done(c.Register("n1", "10.0.0.1", services=(plain, c.ServiceDefinition("db1", "db"))))
    state.done(c.Register("n2", "10.0.0.2", services=(c.ServiceDefinition("cache1", "cache"),)))
    state.done(command)
    assert state.machine.changes == topics


@pytest.mark.parametrize(
    "changed", [c.ServiceDefinition("web1", "web", ("new",)), c.ServiceDefinition("web1", "www")], ids=repr
)
def test_check_list_follows_service_names_and_tags(state: StateHarness, changed: c.ServiceDefinition) -> None:
    state.done(c.Register("n1", "10.0.0.1", services=(c.ServiceDefinition("web1", "web"),), checks=(ALIVE,)))
    before = state.ask(q.ListChecks())
    state.done(c.Register("n1", "10.0.0.1", services=(changed,)))
    after = state.ask(q.ListChecks())
    assert after.value != before.value
    assert (before.index, after.index) == (1, 2)


def test_indexes_survive_removal_and_return(state: StateHarness) -> None:
    state.done(c.Register("n1", "10.0.0.1", services=(WEB,)))
    state.done(c.Register("n2", "10.0.0.2"))
    state.done(c.Deregister("n1", service_id="web1"))
    assert health(state).entries == ()
    assert state.ask(q.ServiceHealth("web")).index == 3
    assert state.ask(q.ListServices()).index == 3
    assert state.ask(q.NodeCatalog("n2")).index == 2
    state.done(c.Deregister("n1"))
    assert state.ask(q.NodeCatalog("n1")).index == 4
    assert state.ask(q.ListNodes()).index == 4
    state.done(c.Register("n1", "10.0.0.1", services=(WEB,)))
    assert state.ask(q.ServiceHealth("web")).index == 5


def test_removing_a_node_removes_its_services_and_checks(state: StateHarness) -> None:
    state.done(c.Register("n1", "10.0.0.1", services=(WEB,), checks=(ALIVE, DISK)))
    state.done(c.Deregister("n1"))
    for table in ("nodes", "services", "checks"):
        assert state.content()[table] == []


def test_removing_a_service_removes_its_checks(state: StateHarness) -> None:
    state.done(c.Register("n1", "10.0.0.1", services=(WEB,), checks=(ALIVE, DISK)))
    state.done(c.Deregister("n1", service_id="web1"))
    assert [check.check.id for check in state.get(q.Checks, q.ListChecks()).checks] == ["disk"]


def test_queries_match_names_case_insensitively(state: StateHarness) -> None:
    state.done(
        c.Register("Node-1", "10.0.0.1", services=(c.ServiceDefinition("a", "Web"), c.ServiceDefinition("b", "web")))
    )
    assert [entry.service.service.name for entry in health(state, "WEB").entries] == ["Web", "web"]
    assert catalog(state, "NODE-1").entries[0].node.node == "Node-1"
    assert state.ask(q.ServiceHealth("wEb")).index == 1
    state.failed(c.Register("node-1", "10.0.0.2"), "conflict")


def test_checks_are_filtered_by_node_service_and_status(state: StateHarness) -> None:
    state.done(c.Register("n1", "10.0.0.1", services=(WEB,), checks=(ALIVE, DISK)))
    state.done(c.Register("n2", "10.0.0.2", checks=(c.CheckDefinition("disk", "Disk", "warning"),)))

    def listed(query: q.ListChecks) -> list[tuple[str, str]]:
        return [(check.node, check.check.id) for check in state.get(q.Checks, query).checks]

    assert listed(q.ListChecks()) == [("n1", "alive"), ("n1", "disk"), ("n2", "disk")]
    assert listed(q.ListChecks(node="N1")) == [("n1", "alive"), ("n1", "disk")]
    assert listed(q.ListChecks(service="web")) == [("n1", "alive")]
    assert listed(q.ListChecks(status="warning")) == [("n2", "disk")]
    assert listed(q.ListChecks(ids=("disk", "none"))) == [("n1", "disk"), ("n2", "disk")]
    assert listed(q.ListChecks(ids=("none", "x", "disk"))) == [("n1", "disk"), ("n2", "disk")]
    assert listed(q.ListChecks(ids=("disk",), after="")) == [("n1", "disk"), ("n2", "disk")]
    assert listed(q.ListChecks(output="ok")) == [("n1", "alive")]
    with pytest.raises(InvalidError, match="the limit is 100"):
        listed(q.ListChecks(ids=("disk",) * 101))


def test_node_status_is_stored_as_serf_health_in_the_current_term(state: StateHarness) -> None:
    state.done(c.Register("n1", "10.0.0.1", services=(WEB,)))
    state.refused(c.SetNodeStatus(2, (c.NodeStatus("n1", "passing"),)))
    state.done(c.SetNodeStatus(1, (c.NodeStatus("n1", "passing", "Agent alive"), c.NodeStatus("n9", "passing"))))
    (check,) = health(state).entries[0].checks
    assert (check.check.id, check.check.name, check.check.output) == ("serfHealth", "Serf Health Status", "Agent alive")
    state.done(c.SetNodeStatus(1, (c.NodeStatus("n1", "passing", "Agent alive"),)))
    assert state.machine.changes == set()


def test_statuses_of_nodes_in_one_command_are_bounded() -> None:
    state = StateHarness(limits=Limits(rows_for_one_command=2))
    for name in ("n1", "n2", "n3"):
        state.done(c.Register(name, "10.0.0.1"))
    state.failed(c.SetNodeStatus(1, tuple(c.NodeStatus(name, "passing") for name in ("n1", "n2", "n3"))))
    state.done(c.SetNodeStatus(1, (c.NodeStatus("n1", "passing"), c.NodeStatus("n2", "passing"))))


def test_node_liveness_follows_only_serf_health(state: StateHarness) -> None:
    """A node without an agent is neither alive nor dead."""
    state.done(c.Register("bare", "10.0.0.1", checks=(c.CheckDefinition("disk", "Disk", "critical"),)))
    for status in (c.NodeStatus("dead", "critical"), c.NodeStatus("ill", "warning"), c.NodeStatus("well", "passing")):
        state.done(c.Register(status.node, "10.0.0.1"))
        state.done(c.SetNodeStatus(1, (status,)))
    assert state.machine.nodes_alive() == {"bare": None, "dead": False, "ill": False, "well": True}


def test_check_that_moves_to_another_service_wakes_both(state: StateHarness) -> None:
    db = c.ServiceDefinition("db1", "db")
    state.done(c.Register("n1", "10.0.0.1", services=(WEB, db, c.ServiceDefinition("x", "x")), checks=(ALIVE,)))
    state.done(c.Register("n1", "10.0.0.1", checks=(msgspec.structs.replace(ALIVE, service_id="db1"),)))
    assert state.machine.changes == {("checks",), ("node", "n1"), ("service", "web"), ("service", "db")}


def test_instance_without_its_node_violates_an_invariant(state: StateHarness) -> None:
    """Only corruption can produce such a row, and it must not be listed as healthy."""
    state.done(c.Register("n1", "10.0.0.1", services=(WEB,)))
    rows = state.machine._rows
    rows.nodes.delete("n1")
    with pytest.raises(InvariantError, match="n1"):
        health(state)
    rows.nodes.flush()


def test_node_name_can_be_taken_over_only_from_a_dead_node(state: StateHarness) -> None:
    state.done(c.Register("n1", "10.0.0.1", "id-1"))
    state.done(c.SetNodeStatus(1, (c.NodeStatus("n1", "passing"),)))
    assert "reserved" in state.failed(c.Register("n1", "10.0.0.2", "id-2"), "conflict")
    state.done(c.SetNodeStatus(1, (c.NodeStatus("n1", "critical"),)))
    state.done(c.Register("n1", "10.0.0.2", "id-2"))
    assert "belongs to" in state.failed(c.Register("n2", "10.0.0.2", "id-2"), "conflict")


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (c.Register("", "10.0.0.1"), "missing node name"),
        (c.Register("a b", "10.0.0.1"), "letters"),
        (c.Register("n\n", "10.0.0.1"), "letters"),
        (c.Register("n", ""), "missing address"),
        (c.Register("n", "", skip_node_update=True), "address"),
        (c.Register("n", "x\0"), "control"),
        (c.Register("n", "1", services=(c.ServiceDefinition("a", ""),)), "missing service name"),
        (c.Register("n", "1", services=(c.ServiceDefinition("", "a"),)), "missing service id"),
        (c.Register("n", "1", services=(c.ServiceDefinition("a", "x\x7f"),)), "control"),
        (c.Register("n", "1", services=(c.ServiceDefinition("a", "x" * 129),)), "longer"),
        (c.Register("n", "1", services=(c.ServiceDefinition("a", "a", port=65536),)), "port"),
        (c.Register("n", "1", services=(c.ServiceDefinition("a", "a", port=-1),)), "port"),
        (c.Register("n", "1", services=(c.ServiceDefinition("a", "a", tags=("t",) * 129),)), "128 tags"),
        (c.Register("n", "1", services=(c.ServiceDefinition("a", "a", weight_passing=1 << 64 - 1),)), "weight"),
        (c.Register("n", "1", services=(c.ServiceDefinition("a", "a", tagged_addresses={"x": ("1", -1)}),)), "port"),
        (c.Register("n", "1", checks=(c.CheckDefinition("", "x"),)), "missing check id"),
        (c.Register("n", "1", checks=(c.CheckDefinition("c", "x", service_id="s"),)), "not registered"),
        (c.Register("n", "1", checks=(c.CheckDefinition("c", "x", output="x" * 9000),)), "output"),
        (
            c.Register(
                "n",
                "1",
                services=(c.ServiceDefinition("s", "s"),),
                checks=(c.CheckDefinition("serfHealth", "x", service_id="s"),),
            ),
            "can't belong to a service",
        ),
        (c.Register("n", "1", meta={str(n): "" for n in range(129)}), "128"),
        (c.Register("n", "1", services=tuple(c.ServiceDefinition(str(n), "s") for n in range(513))), "512 services"),
        (
            c.Register(
                "n",
                "1",
                services=(c.ServiceDefinition("a", "a", tagged_addresses={str(n): ("", 0) for n in range(129)}),),
            ),
            "128 tagged addresses",
        ),
    ],
)
def test_invalid_registrations_fail(state: StateHarness, command: c.Register, reason: str) -> None:
    assert reason in state.failed(command)


@pytest.mark.parametrize(
    ("service", "reason"),
    [
        (c.ServiceDefinition("a", "a", tags=("t" * 257,)), "tag is longer than 256"),
        (c.ServiceDefinition("a", "a", tags=("t",) * 129), "128 tags"),
        (c.ServiceDefinition("a" * 129, "a"), "service id is longer than 128"),
    ],
    ids=["one tag", "tags", "id"],
)
def test_limits_are_higher_from_level_3(state: StateHarness, service: c.ServiceDefinition, reason: str) -> None:
    command = c.Register(
        "n", "1", services=(service,), checks=(c.CheckDefinition(f"service:{service.id}", "", "passing"),)
    )
    assert reason in state.failed(command)
    state.raise_level(3)
    state.done(command)


def test_external_node_may_have_any_name_from_level_3(state: StateHarness) -> None:
    command = c.Register("10.1.1.1:80 ü", "10.1.1.1", external=True)
    assert "letters" in state.failed(command)
    state.raise_level(3)
    state.done(command)
    assert "letters" in state.failed(msgspec.structs.replace(command, external=False))
    assert "control" in state.failed(msgspec.structs.replace(command, node="a\n"))


def test_total_size_of_tags_is_bounded(state: StateHarness) -> None:
    state.raise_level(3)
    assert "65536 characters" in state.failed(
        c.Register("n", "1", services=(c.ServiceDefinition("a", "a", tags=("t" * 8000,) * 9),))
    )


def test_removal_of_a_node_is_capped() -> None:
    state = StateHarness(limits=Limits(rows_for_one_command=3))
    state.done(c.Register("n1", "1", services=tuple(c.ServiceDefinition(f"s{n}", "s") for n in range(4))))
    state.failed(c.Deregister("n1"))
    state.done(c.Deregister("n1", service_id="s0"))
    state.done(c.Deregister("n1"))
    assert state.value(q.ListNodes()) == q.Nodes(())


MANY = 100
SERVICES = tuple(c.ServiceDefinition(f"i{n}", f"s{n}") for n in range(MANY))


def checks(status: c.CheckStatus, service: str = "") -> tuple[c.CheckDefinition, ...]:
    return tuple(c.CheckDefinition(f"c{n}", "", status, service and f"{service}{n}") for n in range(MANY))


@pytest.mark.parametrize(
    ("before", "command"),
    [
        (c.Register("n1", "10.0.0.1"), c.Register("n1", "10.0.0.1", checks=checks("critical"))),
        (
            c.Register("n1", "10.0.0.1", checks=checks("passing")),
            c.Register("n1", "10.0.0.1", checks=checks("critical")),
        ),
        (c.Register("n1", "10.0.0.1", services=SERVICES), c.Register("n1", "10.0.0.1", checks=checks("passing"))),
        (c.Register("n1", "10.0.0.1", services=SERVICES, checks=checks("passing", "i")), c.Deregister("n1")),
    ],
    ids=["new and critical", "turning critical", "of a node with many services", "going with their node"],
)
def test_command_with_many_checks_reads_the_node_once(
    state: StateHarness, before: c.Register, command: c.Command
) -> None:
    """Reading it once per check stalled a leader until it lost its leadership."""
    state.done(before)
    sessions = [c.CreateSession(f"s{n}", "n1", node_checks=()) for n in range(MANY)]
    state.machine.apply(state.machine.applied + 1, [(1, entry(session, state.time)) for session in sessions])
    statements = trace(state.machine)
    state.done(command)
    node_reads = [
        sql for sql in statements if "FROM sessions WHERE node" in sql or sql.endswith(" WHERE node = 'n1' ORDER BY id")
    ]
    service_reads = [sql for sql in statements if "FROM checks WHERE node = 'n1' AND service_id" in sql]
    assert len(node_reads) <= 6
    assert len(service_reads) <= 6


# --- details, and nodes that no agent owns ------------------------------------------------------------------------------

PROXY = c.ServiceDetails("p", "connect-proxy", "web", '{"Proxy":{"DestinationServiceName":"web"}}')
TCP = c.CheckDetails("alive", '{"TCP":"10.1.1.1:80"}')
ID = "11111111-0000-0000-0000-000000000000"


def test_registration_replaces_the_details_too(state: StateHarness) -> None:
    command = c.Register("n1", "1", services=(WEB,), checks=(ALIVE,), check_details=(TCP,))
    state.done(command)
    state.done(command)
    assert catalog(state).entries[0].checks[0].modify_index == 1
    state.done(c.Register("n1", "1", checks=(ALIVE,)))
    (check,) = catalog(state).entries[0].checks
    assert (check.definition, check.modify_index) == ("", 3)
    assert ("service", "web") in state.machine.changes


def test_later_fields_are_stored_verbatim(state: StateHarness) -> None:
    values: dict[str, c.FieldValue] = {"text": "a", "flag": True, "list": ("x", "y"), "map": {"k": "v"}, "number": 7}
    command = c.Register("n1", "1", services=(WEB,), later_fields=(c.LaterFields("service", "web1", values),))
    state.done(command)
    state.done(command)
    (service,) = catalog(state).entries[0].services
    assert (service.later, service.modify_index) == (values, 1)
    assert health(state).entries[0].service.later == values
    fewer = c.LaterFields("service", "web1", {"text": "a"})
    state.done(msgspec.structs.replace(command, later_fields=(fewer,)))
    assert ("service", "web") in state.machine.changes
    assert catalog(state).entries[0].services[0].later == fewer.values
    state.done(c.Register("n1", "1", services=(WEB,)))
    assert catalog(state).entries[0].services[0].later == {}
    state.done(command)
    state.done(c.Deregister("n1", service_id="web1"))
    assert state.content()["later_fields"] == []


def test_nodes_and_checks_have_later_fields_too(state: StateHarness) -> None:
    fields = (c.LaterFields("node", "", {"zone": "a"}), c.LaterFields("check", "alive", {"new": 1}))
    command = c.Register("n1", "1", services=(WEB,), checks=(ALIVE,), later_fields=fields)
    state.done(command)
    state.done(command)
    (entry,) = catalog(state).entries
    assert (entry.node.later, entry.checks[0].later) == ({"zone": "a"}, {"new": 1})
    assert (entry.node.modify_index, entry.checks[0].modify_index) == (1, 1)
    state.done(c.Register("n1", "", skip_node_update=True, checks=(ALIVE,), later_fields=fields[1:]))
    assert catalog(state).entries == (entry,)
    state.done(c.Register("n1", "1", checks=(ALIVE,)))
    assert ("service", "web") in state.machine.changes
    (entry,) = catalog(state).entries
    assert (entry.node.later, entry.checks[0].later) == ({}, {})
    state.done(command)
    state.done(c.Deregister("n1"))
    assert state.content()["later_fields"] == []


def test_too_many_later_fields_are_refused(state: StateHarness) -> None:
    fields = c.LaterFields("service", "web1", {"text": "a" * 8192})
    failed = state.failed(c.Register("n1", "1", services=(WEB,), later_fields=(fields,)))
    assert failed == "JSON of the later fields of a service is longer than 8192 characters"


def test_mesh_query_follows_proxies(state: StateHarness) -> None:
    state.done(c.Register("n1", "1", services=(WEB, c.ServiceDefinition("p", "web-proxy")), service_details=(PROXY,)))
    query = q.ServiceHealth("Web", mesh=True)

    def proxies() -> list[str]:
        return [entry.service.service.id for entry in state.get(q.Health, query).entries]

    assert proxies() == ["p"]
    state.done(c.Register("n1", "1", checks=(c.CheckDefinition("c", "", "critical", "p"),)))
    assert state.ask(query).index == 2
    state.done(c.Register("n1", "1", services=(c.ServiceDefinition("p", "web-proxy"),)))
    assert (proxies(), state.ask(query).index) == ([], 3)
    state.done(c.Register("n1", "1", services=(c.ServiceDefinition("p", "web-proxy"),), service_details=(PROXY,)))
    state.done(c.Deregister("n1"))
    assert (proxies(), state.ask(query).index) == ([], 5)
    assert [state.content()[table] for table in ("service_details", "check_details")] == [[], []]


@pytest.mark.parametrize(("readable", "seen"), [(("web-proxy",), 0), (("web",), 0), (("web", "web-proxy"), 1)])
def test_proxies_are_shown_to_tokens_that_may_read_them_and_the_service(
    state: StateHarness, readable: tuple[str, ...], seen: int
) -> None:
    state.done(c.Register("n1", "1", services=(WEB, c.ServiceDefinition("p", "web-proxy")), service_details=(PROXY,)))
    rules = Rules(exact={"node": {"n1": "read"}, "service": dict.fromkeys(readable, "read")})
    assert len(state.get(q.Health, q.ServiceHealth("web", mesh=True), Authorizer([rules])).entries) == seen


def test_instances_are_found_by_address(state: StateHarness) -> None:
    query = q.ServiceHealth("", address="10.9.0.1")

    def register(address: str) -> None:
        services = c.ServiceDefinition("db", "db", address=address), c.ServiceDefinition("other", "other")
        state.done(c.Register("n1", "10.9.0.1", services=services))

    def instances() -> list[str]:
        return [entry.service.service.id for entry in state.get(q.Health, query).entries]

    register("10.9.0.1")
    assert instances() == ["db"]
    register("10.9.0.2")
    assert (instances(), state.ask(query).index) == ([], 1)  # Level 1 does not wake these watchers.
    state.raise_level(2)
    register("10.9.0.1")
    assert (instances(), state.ask(query).index) == (["db"], 4)


def test_service_list_watcher_is_woken_by_a_new_port_from_level_3(state: StateHarness) -> None:
    def wakes(port: int) -> bool:
        state.done(c.Register("n1", "1", services=(c.ServiceDefinition("db", "db", port=port),)))
        return ("services",) in state.machine.changes

    state.raise_level(2)
    assert [wakes(1), wakes(2)] == [True, False]
    state.raise_level(3)
    assert [wakes(3), wakes(3)] == [True, False]


def test_external_node_needs_no_address_and_keeps_its_first_spelling(state: StateHarness) -> None:
    state.done(c.Register("Ext", "", skip_node_update=True, services=(WEB,), external=True))
    state.done(c.Register("ext", "10.0.0.1", external=True))
    (entry,) = catalog(state, "ext").entries
    assert (entry.node.node, entry.node.address, len(entry.services)) == ("Ext", "10.0.0.1", 1)


def test_another_spelling_of_an_external_node_needs_the_same_permissions(state: StateHarness) -> None:
    state.done(c.Register("Ext", "10.0.0.1", services=(WEB,), checks=(ALIVE, DISK), external=True))

    def needed(command: c.Command) -> set[tuple[str, str]]:
        return {(permission.resource, permission.name.lower()) for permission in state.machine.required(command)}

    for command in (
        c.Register("Ext", "", services=(c.ServiceDefinition(WEB.id, "mine"),), skip_node_update=True, external=True),
        c.Register(
            "Ext", "", checks=(c.CheckDefinition(ALIVE.id, "", "critical"),), skip_node_update=True, external=True
        ),
        c.Deregister("Ext", WEB.id, external=True),
        c.Deregister("Ext", check_id=ALIVE.id, external=True),
    ):
        assert ("service", "web") in needed(command)
        assert needed(msgspec.structs.replace(command, node="ext")) == needed(command)


def test_external_node_is_renamed_by_its_id(state: StateHarness) -> None:
    state.done(c.Register("old", "10.0.0.1", ID, services=(WEB,), external=True))
    state.done(c.Register("old", "10.0.0.1", skip_node_update=True, external=True))
    required = state.machine.required(c.Register("new", "10.0.0.1", ID, external=True))
    assert {permission.name for permission in required} == {"old", "new"}
    state.done(c.Register("new", "10.0.0.1", ID, external=True))
    assert catalog(state, "old").entries == ()
    assert catalog(state, "new").entries[0].services == ()
    other = c.Register("new", "10.0.0.1", ID.replace("1", "2"), external=True)
    assert "reserved" in state.failed(other, "conflict")


def test_nodes_are_selected_by_id_or_address_and_services_by_node_metadata(state: StateHarness) -> None:
    state.done(c.Register("n1", "1", ID, {"rack": "1", "os": "linux"}, services=(WEB,)))
    state.done(c.Register("n2", "1", meta={"rack": "2"}, services=(c.ServiceDefinition("db", "db"),)))
    assert [node.node for node in state.get(q.Nodes, q.ListNodes(ID)).nodes] == ["n1"]
    state.done(c.Register("n3", "3"))
    assert [node.node for node in state.get(q.Nodes, q.ListNodes(address="1")).nodes] == ["n1", "n2"]
    assert state.value(q.ListServices((("rack", "2"),))) == q.ServiceNames((("db", ()),))
    assert state.value(q.ListServices((("rack", "1"), ("os", "bsd")))) == q.ServiceNames(())


def test_node_coordinates_are_stored_and_validated(state: StateHarness) -> None:
    here = Coordinate((0.1,) * 8, 0.5, 0.0, 0.001)
    state.done(c.Register("n1", "1"))
    state.done(c.UpdateCoordinates((("n1", here), ("missing", here))))
    state.done(c.UpdateCoordinates((("n1", here),)))
    assert state.ask(q.ListCoordinates()).index == 2
    assert state.value(q.ListCoordinates("N1")) == q.Coordinates((("n1", here),))
    assert "incompatible" in state.failed(c.UpdateCoordinates((("n1", Coordinate((0.1,))),)))
    assert "invalid" in state.failed(c.UpdateCoordinates((("n1", Coordinate(height=float("nan"))),)))
    state.done(c.Deregister("n1"))
    assert state.ask(q.ListCoordinates()).value == q.Coordinates(())


def test_large_service_lists_the_same_checks_as_a_small_one(state: StateHarness) -> None:
    """A large service takes another query path."""
    for number in range(12):
        name = "Web" if number % 3 else "web"
        services = (
            c.ServiceDefinition("w", name),
            c.ServiceDefinition("v", "web"),
            c.ServiceDefinition("other", "other"),
        )
        checks = tuple(c.CheckDefinition(f"{owner}c", "", "passing", owner) for owner in ("w", "", "v", "other"))
        state.done(c.Register(f"n{number:02}", "1", services=services, checks=checks))
    entries = health(state).entries
    assert len(entries) == 24
    for shown in entries:
        own = shown.service.service.id
        assert [check.check.id for check in shown.checks] == sorted(["c", f"{own}c"])
        assert {check.service_name for check in shown.checks} == {"", shown.service.service.name}


def test_skip_node_update_does_not_rename_an_external_node(state: StateHarness) -> None:
    state.done(c.Register("n1", "1", ID, external=True))
    state.done(c.Register("n2", "2", external=True))
    state.done(c.Register("n2", "3", ID, skip_node_update=True, external=True))
    assert [entry.node.address for name in ("n1", "n2") for entry in catalog(state, name).entries] == ["1", "2"]


def test_identical_details_change_nothing(state: StateHarness) -> None:
    command = c.Register("n1", "1", services=(c.ServiceDefinition("p", "web-proxy"),), service_details=(PROXY,))
    state.done(command)
    before = state.content()
    state.done(command)
    assert state.content() == before


def test_proxy_changes_wake_mesh_watchers_and_not_service_counters(state: StateHarness) -> None:
    command = c.Register("n1", "1", services=(c.ServiceDefinition("p", "web-proxy"),), service_details=(PROXY,))
    state.done(command)
    other = msgspec.structs.replace(PROXY, mesh='{"Proxy":{"DestinationServiceName":"web","LocalServicePort":80}}')
    state.done(msgspec.structs.replace(command, service_details=(other,)))
    assert ("mesh", "web") in state.machine.changes
    assert ("services",) not in state.machine.changes
    assert catalog(state).entries[0].services[0].mesh == other.mesh


def test_coordinates_in_one_command_are_bounded() -> None:
    state = StateHarness(limits=Limits(rows_for_one_command=1))
    state.failed(c.UpdateCoordinates((("n1", Coordinate()), ("n2", Coordinate()))))


def test_index_is_known_without_the_answer_unless_permissions_are_restricted(state: StateHarness) -> None:
    state.done(c.Register("n1", "1", services=(WEB,)))
    state.done(c.Register("n2", "1"))
    assert state.machine.index_of(q.ServiceHealth("web"), ALLOW_ALL) == state.ask(q.ServiceHealth("web")).index == 1
    assert state.machine.index_of(q.ServiceHealth("web"), DENY_ALL) is None


def test_only_unrestricted_token_independent_results_are_shared() -> None:
    assert is_common(q.ServiceHealth("web"), ALLOW_ALL)
    assert not is_common(q.ServiceHealth("web"), DENY_ALL)
    assert not is_common(q.ServiceHealth("web", prepared="q1"), ALLOW_ALL)
    assert not is_common(q.ResolveToken(), ALLOW_ALL)


# --- addresses --------------------------------------------------------------------------------------------------------

HOSTS = ("10.0.0.1", "fd00::1", "fe80::1%eth0", "localhost", "my_db-1.example.com.", "1a")
INVALID_HOSTS = (
    "127.0.0.1:1; } server {",
    "http://10.0.0.2",
    "10.0.0.2:80",
    "80",
    "[fd00::1]",
    "fe80::1%a; b",
    "10.0.0",
    "-v",
    "a..b",
    "a b",
    "x" * 64,
    "ü",
)


def with_address(address: str) -> tuple[c.Register, ...]:
    """Return a registration for each field that holds an address."""
    known = {"node": "n1", "address": "", "skip_node_update": True}
    return (
        c.Register("n", address),
        c.Register("n", "10.0.0.1", tagged_addresses={"wan": address}),
        c.Register(**known, services=(c.ServiceDefinition("a", "a", address=address),)),
        c.Register(**known, services=(c.ServiceDefinition("a", "a", tagged_addresses={"wan": (address, 1)}),)),
    )


def test_addresses_are_ips_or_names(state: StateHarness) -> None:
    state.raise_level(4)
    state.node()
    for address in INVALID_HOSTS:
        for command in with_address(address):
            assert "neither an IP address nor a host's name" in state.failed(command)
    for address in HOSTS:
        for command in with_address(address):
            state.done(command)


def test_agent_may_register_a_previously_accepted_address(state: StateHarness) -> None:
    """An agent validates new addresses itself. Lower feature levels accept any address."""
    for command in with_address("http://10.0.0.2")[:2]:
        state.done(command)
    state.raise_level(4)
    old = c.ServiceDefinition("old", "old", address="http://10.0.0.2")
    state.done(c.Register("h", "10.0.0.1", services=(old,), run=c.AgentRun("r1")))
