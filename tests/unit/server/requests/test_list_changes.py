"""Lists that are read by their changes, through a server's authorization, cache, snapshots and indexes."""

import random
from collections.abc import Iterator
from functools import partial
from itertools import islice, product
from pathlib import Path

import pytest
from msgspec.structs import replace

from coordd.messages import acl
from coordd.messages import command as c
from coordd.messages.client import Read, ReadResult
from coordd.messages.pages import NO_CHECKPOINT, checkpoint_of
from coordd.messages.query import ListChecks, ListInstances, ListNodes, Query, ServiceHealth
from coordd.messages.server_health import SetServerStatus
from coordd.state import pages
from coordd.state.stream import changelog, refresh
from tests.support.server.builders import expect, write
from tests.support.server.harness import RequestHarness
from tests.support.state.lists import LISTS, RULES, Reader, random_commands, registration
from tests.unit.server.acl_setup import hashed
from tests.unit.server.requests.subscriber import ROOT, grant, run

pytestmark = pytest.mark.slow

KINDS = (ListNodes(), ListChecks(), ListInstances(), ServiceHealth("web"), ServiceHealth("web", mesh=True))
OBJECT_ID = "cccccccc-0000-0000-0000-000000000000"


@pytest.fixture
def reader(monkeypatch: pytest.MonkeyPatch) -> Reader:
    return Reader(monkeypatch)


def prepare(server: RequestHarness) -> RequestHarness:
    grant(server, "reader", RULES[0])
    for node, service in product(("hid", "n1", "n2"), ("web", "hid")):
        run(server, registration(node, service))
    return server


@pytest.fixture
def server(single: RequestHarness) -> RequestHarness:
    return prepare(single)


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[list[RequestHarness]]:
    """Two servers that have the same log, if each gets the same commands."""
    servers = []
    for name in "ab":
        (tmp_path / name).mkdir()
        servers.append(server := RequestHarness(tmp_path / name))
        server.become_leader()
        prepare(server)
    yield servers
    for server in servers:
        server.close()


def ask(server: RequestHarness, token: str, query: Query) -> ReadResult:
    return expect(ReadResult, server.request(Read(query), token=token))


def read(reader: Reader, server: RequestHarness, query: Query, token: str = "reader") -> ReadResult:
    """Read a list by its changes, and assert that it equals the state's whole list."""
    result = reader.read(query, token, partial(ask, server, token))
    _, authorizer = server.node.machine.authorizer(token) or pytest.fail("unknown token")
    assert result.value == server.node.machine.query(query, authorizer).value, query
    return result


def random_access_change(rng: random.Random) -> c.Command:
    changes: list[c.Command] = [
        c.AclPutPolicy(rng.choice(("reader", "other")), rng.choice(RULES)),
        c.AclDeletePolicy("other"),
        acl.AclSetRole(OBJECT_ID, "role", grants=acl.Grants(rng.choice(((), ("other",))))),
        acl.AclSetToken(
            "id-reader", hashed("reader"), grants=acl.Grants(("reader",)), roles=(OBJECT_ID,) * rng.randrange(2)
        ),
        acl.AclConfigure(rng.choice(("deny", "allow")), disabled=rng.random() < 0.2),
    ]
    return rng.choice(changes)


@pytest.mark.parametrize("seed", range(2))
async def test_reader_that_alternates_between_servers_gets_every_change_with_a_higher_index(
    servers: list[RequestHarness], monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """The client uses two agents. With seed 1, pages are small, and all queries run on snapshots."""
    rng, agents = random.Random(seed), [Reader(monkeypatch), Reader(monkeypatch)]
    last: dict[tuple[Query, str], ReadResult] = {}
    if seed:
        monkeypatch.setattr(pages, "MAX_ROWS", 3)
    for _ in range(80):
        commands = list(islice(random_commands(rng, servers[0].node.machine.applied_term), rng.choice((1, 1, 3))))
        commands += [random_access_change(rng) for _ in range(rng.choice((0, 0, 0, 0, 1, 2)))]
        restarts = rng.random() < 0.04
        for server in servers:
            for command in commands:
                server.request(write(command), token=ROOT)
            if restarts:
                server.restart()
                server.become_leader()
            server.budget.query = 1 if seed else server.budget.query
        for query, token in rng.sample(list(product(KINDS, ("reader", ROOT))), 7):
            result = read(rng.choice(agents), rng.choice(servers), query, token)
            before, last[query, token] = last.get((query, token), result), result
            assert result.value == before.value or result.index > before.index, (query, token)
    assert all(agents[0].changes[query, token] for query in KINDS for token in ("reader", ROOT))


HIDDEN_CHANGES = (
    registration("n1", "hid", "critical"),
    registration("hid", "web", "critical"),
    c.Register("hid2", "10.1.0.1"),
    c.Register(
        "n2",
        "10.1.0.1",
        services=(c.ServiceDefinition("hid", "hid"),),
        service_details=(c.ServiceDetails("hid", "connect-proxy", "web"),),
    ),
    c.SetDrain("hid", "", "disk"),
    c.Deregister("n1", "hid"),
    c.Deregister("hid"),
)


async def test_replies_are_independent_of_hidden_changes(
    servers: list[RequestHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    """One server gets each hidden change where the other gets a write that changes nothing."""
    readers = [Reader(monkeypatch), Reader(monkeypatch)]

    def assert_alike(*commands: c.Command) -> None:
        for server, command in zip(servers, commands, strict=True):
            run(server, command)
        for query in LISTS:
            for reader, server in zip(readers, servers, strict=True):
                read(reader, server, query)
            assert readers[0].pages == readers[1].pages, (query, commands)
            first_reads = [ask(server, "reader", replace(query, since=NO_CHECKPOINT)) for server in servers]
            assert first_reads[0] == first_reads[1], (query, commands)

    for number, hidden in enumerate(HIDDEN_CHANGES):
        visible = replace(registration("n3", "web", ("passing", "critical")[number % 2]), meta={"rack": str(number)})
        visible = replace(visible, service_details=(c.ServiceDetails("web", "connect-proxy", "web"),))
        assert_alike(visible, visible)
        assert_alike(hidden, c.KvDelete("unused"))
    assert all(readers[0].changes[query, "reader"] for query in LISTS)


@pytest.mark.parametrize("query", KINDS[1:4], ids=repr)
async def test_index_follows_visible_changes_only(reader: Reader, server: RequestHarness, query: Query) -> None:
    index = read(reader, server, query).index
    for command in (*HIDDEN_CHANGES, c.KvPut("a", b"")):
        run(server, command)
    assert read(reader, server, query).index == index
    changed = run(server, registration("n1", "web", "critical"))
    run(server, c.KvPut("b", b""))
    assert [read(reader, server, query).index for _ in range(2)] == [changed, changed]


@pytest.mark.parametrize("kind", [ServiceHealth, ListChecks])
async def test_evicted_changes_do_not_reveal_a_hidden_service(
    reader: Reader, server: RequestHarness, monkeypatch: pytest.MonkeyPatch, kind: type[ServiceHealth | ListChecks]
) -> None:
    def replies(service: str) -> list[ReadResult]:
        read(reader, server, kind(service=service))
        return reader.pages

    assert replies("hid") == replies("hid-unused")
    monkeypatch.setattr(changelog, "MAX_ENTRIES", 0)
    run(server, registration("n1", "hid", "critical"))
    assert replies("hid") == replies("hid-unused")


async def test_index_covers_the_statuses_of_servers(reader: Reader, server: RequestHarness) -> None:
    before = read(reader, server, ListChecks(servers=True))
    (member,) = server.node.machine.configuration.members  # type: ignore[union-attr]
    server.clients.writes.propose(SetServerStatus(member.id, "critical"), server.now)
    server.run()
    after = read(reader, server, ListChecks(servers=True))
    assert after.value != before.value
    assert after.index > before.index


async def test_index_rises_if_permissions_have_changed_and_changed_back(reader: Reader, server: RequestHarness) -> None:
    read(reader, server, ListChecks())
    granted = run(server, acl.AclConfigure("allow"))
    run(server, acl.AclConfigure("deny"))
    assert read(reader, server, ListChecks()).index > granted


async def test_whole_list_replaces_a_refused_checkpoint(
    reader: Reader, server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server sees each change, so the content alone would keep its index."""
    monkeypatch.setattr(refresh, "MAX_TOUCHES", 1)
    nodes = []
    for command in (*HIDDEN_CHANGES[:2], HIDDEN_CHANGES[5], c.KvPut("a", b"")):
        run(server, command)
        ask(server, "reader", ListChecks(after=""))
        read(reader, server, ListChecks())
        nodes.append(reader.changed_nodes)
    assert nodes == [None, (), None, ()]


def test_cached_changes_are_shared_only_by_tokens_that_see_everything(server: RequestHarness) -> None:
    grant(server, "all", RULES[3])
    query = ListInstances(since=checkpoint_of(ask(server, ROOT, ListInstances(since=NO_CHECKPOINT)).value))
    run(server, registration("hid", "web", "critical"))
    changes, filtered = ask(server, ROOT, query).value, ask(server, "reader", query).value
    assert ask(server, "all", query).value is changes
    assert ("'hid'" in repr(changes), "'hid'" in repr(filtered)) == (True, False)
