"""Data that a token may not read changes neither its responses nor the work of producing them.

Two servers have the same visible data at the same indexes. One also has much hidden data. Each
request goes to both, with several tokens.
"""

import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from coordd.messages import command as c
from coordd.messages import key_versions, keyspace, mirror
from coordd.messages import prepared_query as p
from coordd.messages import query as q
from coordd.messages.client import Body, Read, ReplyBody, Unsubscribe, Written
from coordd.messages.coordinate import Coordinate, UpdateCoordinates
from coordd.messages.event import FireEvent, ListEvents
from coordd.messages.lock import ListSessionLocks, WantedLock
from coordd.messages.pages import NO_CHECKPOINT
from coordd.messages.timeline import ListTimeline
from tests.support.server.builders import expect, write
from tests.support.server.harness import RequestHarness
from tests.unit.server.acl_setup import ROOT, hashed
from tests.unit.state.example_queries import with_examples

HIDDEN = 60
"""Number of hidden rows of each kind."""
SPARE_STEPS = HIDDEN
"""SQLite needs a few more instructions if a range ends at a row and not at the end of an index. A
scan of the hidden rows takes several for each."""
HIDDEN_NODE_ID = "11111111-2222-3333-4444-555555555555"
NAMED = ("key", "node", "service", "session", "lock", "event", "query")
RULES = {
    "allow-list": ", ".join(f'"{kind}_prefix": {{"open": "write"}}' for kind in NAMED),
    "deny-list": ", ".join(f'"{kind}_prefix": {{"": "write", "hid": "deny", "open/hid": "deny"}}' for kind in NAMED),
}
TOKENS = ("", *RULES)


def look(*given: Any, **named: Any) -> c.Step:
    return c.Step(look=c.Look(*given, **named))


STEPS: tuple[tuple[c.Step, ...], ...] = (
    (look("key", "hid/0"),) * 128,
    (look("key", "hid/", prefix=True),) * 128,
    (look("key", "", prefix=True),) * 8,
    (look("key", "", prefix=True, value=False),),
    (look("key", "open/", prefix=True), look("key", "open/a")),
    (look("node", "hid0"), look("node", "HID0"), look("node", "OPEN1")),
    (look("service", "hid0", "open"), look("check", "hid0", "disk")),
    (c.Step(c.Expect("key", "hid/0", exists=True)),),
    (c.Step(c.Expect("node", "HID0", exists=True)),),
)
BY_ID: tuple[tuple[c.Step, ...], ...] = (
    (look("service", "open1", "hid0"), look("check", "open1", "hid0")),
    (look("node", "open1", HIDDEN_NODE_ID),),
)
VARIANTS: tuple[q.Query, ...] = (
    q.KvGet("open/a"),
    q.KvGet("hid/0"),
    *(q.KvList(prefix) for prefix in ("", "open/", "hid/")),
    q.KvList("", keys_only=True),
    q.KvList("", separator="/", after=""),
    q.KvList("", after=""),
    q.KvList("hid/", only_index=True),
    keyspace.KvRead(keyspace.ReadRange("open/a")),
    keyspace.KvRead(keyspace.ReadRange("hid/", "hid0")),
    keyspace.ListKvEvents("open/a"),
    keyspace.ListKvEvents("hid/", "hid0"),
    mirror.ReadCopy("hid/", mirror.CopiedTo()),
    mirror.ListAside("hid/"),
    *(key_versions.ListVersions(key) for key in ("open/a", "hid/0")),
    *(key_versions.ListVersions(prefix, recurse=True) for prefix in ("", "open/", "hid/")),
    q.ListNodes(),
    q.ListNodes(node_id=HIDDEN_NODE_ID),
    q.ListNodes(address="10.0.0.2"),
    q.NodeCatalog("open1"),
    q.NodeCatalog("hid0"),
    q.ListServices(),
    q.ListServices(node_meta=(("rack", "a"),)),
    q.ListServices(troubles=True),
    q.ListServices(troubles=True, loopback=True),
    q.ListServices(counts=True),
    q.ListServices(health_of=("open", "hid0")),
    q.ListServices(instances=True),
    q.ListServices(instances=True, node_meta=(("rack", "a"),)),
    q.ServiceHealth("open"),
    q.ServiceHealth("open", after=""),
    q.ServiceHealth("hid0"),
    q.ServiceHealth("open", mesh=True),
    q.ServiceHealth("", address="10.0.0.9"),
    q.ListInstances(),
    q.ListInstances(node="open1"),
    q.ListInstances(node="hid0"),
    *(kind(since=NO_CHECKPOINT) for kind in (q.ListNodes, q.ListInstances, q.ListChecks)),
    q.ListChecks(),
    q.ListChecks(after=""),
    *(q.ListChecks(node=node) for node in ("open1", "hid0")),
    *(q.ListChecks(service=service) for service in ("open", "hid0")),
    q.ListChecks(status="critical"),
    q.ListChecks(ids=("disk", "hid0")),
    q.ListCoordinates(),
    q.ListCoordinates("hid0"),
    q.ListSessions(),
    q.ListSessions(node="hid0"),
    q.ListSessions(id="hid0"),
    q.ListLocks(),
    q.ListLocks(keys=True, after=""),
    q.ListLocks("hid0", past=True, keys=True),
    ListSessionLocks("open"),
    ListSessionLocks("hid0"),
    p.ListPreparedQueries(),
    p.ListPreparedQueries("id-hid0"),
    p.FindPreparedQuery("open"),
    ListEvents(),
    ListEvents("hid0"),
    ListTimeline(),
    ListTimeline(lock=""),
    ListTimeline(key="hid/"),
    q.ReadPart(STEPS[0]),
    *(q.ReadTransaction(steps) for steps in (*STEPS, *BY_ID)),
)
TOTALS = {keyspace.GetHistory}
"""Queries that report totals of the whole cluster by design, as etcd's `Status` does: the number and
size of the events in the history. They name nothing."""
QUERIES = with_examples(VARIANTS, without=TOTALS)


def unequal_work(query: q.Query) -> str:
    """Return why the work for a query depends on hidden data, or "" if it must not."""
    if isinstance(query, ListTimeline) and query.key is None:
        return "a page examines the newest 1,000 rows, whatever their subjects are"
    if query == ListSessionLocks("hid0"):
        return "the locks of one session, 1,024 at most, are read by its id"
    by_id = isinstance(query, q.ListSessions | p.ListPreparedQueries) and query.id
    if by_id or (isinstance(query, q.ReadTransaction) and query.steps in BY_ID):
        return "one row is read by its id, because only the row has the name that rules refer to"
    return ""


def instance(name: str, identity: str = "") -> dict[str, Any]:
    """Return the fields of a registration for one critical instance that is a proxy of `open`."""
    identity = identity or name
    return {
        "services": (c.ServiceDefinition(identity, name, address="10.0.0.9"),),
        "service_details": (c.ServiceDetails(identity, "connect-proxy", "open", "{}"),),
        "checks": (c.CheckDefinition(identity, "", "critical", identity),),
    }


def data(name: str, node: str, node_id: str = "") -> Iterator[c.Command]:
    """Yield commands that add a row of each kind with this name."""
    disk = c.CheckDefinition("disk", "", "critical")
    yield c.Register(node, "10.0.0.2", node_id, meta={"rack": "a"}, checks=(disk,))
    yield UpdateCoordinates(((node, Coordinate()),))
    yield c.CreateSession(name, node, ttl_ms=3_600_000, node_checks=())
    yield c.AcquireLocks(name, (WantedLock(name),))
    yield p.PutPreparedQuery(f"id-{name}", p.PreparedQuery("open", name))
    yield FireEvent(name, name)


def hidden_data() -> Iterator[c.Command]:
    for number in range(HIDDEN):
        name = f"hid{number}"
        yield from data(name, name, "" if number else HIDDEN_NODE_ID)
        if number < 2:  # `ListServices` shows these, and lists of all instances skip their index entries
            yield c.Register(name, "", skip_node_update=True, **instance("open"))
        yield c.Register("open1", "", skip_node_update=True, **instance(name))
        yield c.KvPut(f"hid/{number}", bytes(20_000), acquire=name)
        yield c.KvPut(f"open/hid/{number}", b"") if number else c.KvPut("hid/", b"")


class Outcome(NamedTuple):
    replies: list[ReplyBody]
    rows: int
    steps: int


def measured(server: RequestHarness, body: Body, token: str) -> Outcome:
    """Send a request to a server with empty caches, and count SQLite's rows and instructions."""
    machine, counts = server.node.machine, {"rows": 0, "steps": 0}
    machine.commit()
    machine._load()
    server.clients.reads.forget()

    def count_row(cursor: object, row: tuple[Any, ...]) -> tuple[Any, ...]:
        counts["rows"] += 1
        return row

    def count_step() -> int:
        counts["steps"] += 1
        return 0

    machine._connection.row_factory = count_row
    machine._connection.set_progress_handler(count_step, 1)
    try:
        number = server.send(body, token=token)
    finally:
        machine._connection.row_factory = None
        machine._connection.set_progress_handler(None, 1)
    server.send(Unsubscribe(0, number), token=token)
    return Outcome(server.replies.to(number), **counts)


def run_all(server: RequestHarness, commands: list[c.Command]) -> None:
    numbers = [server.enqueue(write(command), token=ROOT) for command in commands]
    server.run()
    for number in numbers:
        assert not isinstance(expect(Written, server.replies.to(number)[0]).result, c.Failure)


@pytest.fixture(scope="module")
def twins(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[RequestHarness, RequestHarness]]:
    """Yield a server without hidden data, and one with it."""
    servers = RequestHarness(tmp_path_factory.mktemp("without"), 1), RequestHarness(tmp_path_factory.mktemp("with"), 1)
    hidden = list(hidden_data())
    for server, extra in zip(servers, ([c.KvDelete("unused")] * len(hidden), hidden), strict=True):
        server.become_leader()
        run_all(server, [c.AclBootstrap("root", hashed(ROOT)), keyspace.SetHistory(), key_versions.EnableVersions("")])
        for name, rules in RULES.items():
            granted = rules if name == "deny-list" else rules.replace('"write"}', '"write", "open/hid": "deny"}', 1)
            run_all(server, [c.AclPutPolicy(name, f"{{{granted}}}"), c.AclPutToken(name, hashed(name), (name,))])
        run_all(server, [*data("open", "open1"), c.KvPut("open/a", b"1")])
        run_all(server, [c.Register("open1", "", skip_node_update=True, **instance("open"))])
        run_all(server, extra)
        run_all(server, [c.KvPut("open/b", b"1")])
    yield servers
    for server in servers:
        server.close()


def without_server_ids(replies: list[ReplyBody]) -> str:
    """Return the replies as text, without the random part of a server's id."""
    return re.sub(r"#[0-9a-f]{32}", "", repr(replies))


def assert_alike(twins: tuple[RequestHarness, RequestHarness], body: Body, token: str, *, same_work: bool) -> None:
    without, with_hidden = (measured(server, body, token) for server in twins)
    assert without_server_ids(with_hidden.replies) == without_server_ids(without.replies)
    if same_work:
        assert with_hidden.rows == without.rows
        assert with_hidden.steps <= without.steps + SPARE_STEPS


def label(value: object) -> str:
    return re.sub(r"\w+=(''|False|None|\(\)|0)(, )?", "", repr(value))[:90]


@pytest.mark.slow
@pytest.mark.parametrize("query", QUERIES, ids=label)
def test_query_is_independent_of_hidden_data(twins: tuple[RequestHarness, RequestHarness], query: q.Query) -> None:
    for token in TOKENS:
        assert_alike(twins, Read(query), token, same_work=not unequal_work(query))


@pytest.mark.slow
@pytest.mark.parametrize("query", QUERIES, ids=label)
def test_whether_a_query_blocks_is_independent_of_hidden_data(
    twins: tuple[RequestHarness, RequestHarness], query: q.Query
) -> None:
    before_hidden_data = 30
    for token in TOKENS:
        body = Read(query, index=before_hidden_data, wait_ms=5_000)
        assert_alike(twins, body, token, same_work=not unequal_work(query))


@pytest.mark.parametrize("steps", [*STEPS, *BY_ID], ids=label)
def test_writing_transaction_is_independent_of_hidden_data(
    twins: tuple[RequestHarness, RequestHarness], steps: tuple[c.Step, ...]
) -> None:
    body = write(c.Transaction((c.Step(change=c.KvPut("open/b", b"2")), *steps)))
    for token in TOKENS:
        assert_alike(twins, body, token, same_work=steps not in BY_ID)


@pytest.mark.parametrize(
    "command",
    [
        c.Register("HID0", "10.0.0.3", external=True),
        c.Deregister("HID0", external=True),
        c.Deregister("HID0", "open", external=True),
    ],
    ids=label,
)
def test_denial_does_not_reveal_the_spelling_of_a_hidden_node(
    twins: tuple[RequestHarness, RequestHarness], command: c.Command
) -> None:
    assert_alike(twins, write(command), "", same_work=False)
