"""The leader stamps the author of each write that may become a version or a row of the timeline."""

import pytest

from coordd.messages import command as c
from coordd.messages import key_versions as m
from coordd.messages import keyspace as k
from coordd.messages.client import Read
from coordd.messages.entry import command_view, decode_command, pack_author
from coordd.messages.lock import WantedLock
from coordd.messages.write_batch import BatchedWrite, WriteBatch, encode_batch
from tests.support.server.builders import write
from tests.support.server.harness import MakeServer, RequestHarness, code
from tests.support.state.harness import entry, result_of
from tests.unit.server.acl_setup import NOBODY, ROOT, USER, hashed, secured

ENABLE = m.EnableVersions("mine/")


@pytest.fixture
def leader(make_server: MakeServer) -> RequestHarness:
    return secured(make_server)


def versions(server: RequestHarness, **fields: int) -> tuple[m.KeyVersion, ...]:
    return result_of(server.node.machine, m.KeyVersions, m.ListVersions(recurse=True, **fields)).versions


@pytest.mark.slow
@pytest.mark.parametrize("is_batched", [False, True])
@pytest.mark.parametrize(
    "command",
    [
        c.KvPut("mine/a", b"2"),
        c.KvDelete("mine/a"),
        c.KvDeleteTree("mine/"),
        k.KvChange(k.Put("mine/a", b"2")),
        c.Transaction((c.Step(change=c.KvDelete("mine/a")),)),
    ],
)
def test_write_directly_behind_the_enabling_entry_has_its_author(
    leader: RequestHarness, command: c.Command, is_batched: bool
) -> None:
    leader.write_all(c.RegisterClient("batcher", 700), token=ROOT)
    leader.enqueue(write(ENABLE), token=ROOT)
    leader.clients.receive(leader.clock)
    if is_batched:
        batch = WriteBatch(1, USER, 700, 1, (BatchedWrite(9000, 10_000, 1, c.encode(command)),))
        leader.inbox.frames.append((b"c", encode_batch(batch)))
    else:
        leader.enqueue(write(command), token=USER)
    leader.clients.receive(leader.clock)
    assert not leader.node.machine.has_versions
    leader.run()
    assert [version.accessor for version in versions(leader)] == ["user", ""]


def test_deletion_that_the_leader_splits_is_one_change_of_one_author(leader: RequestHarness) -> None:
    fill = (c.Transaction(tuple(c.Step(change=c.KvPut(f"mine/{p}{n}", b"")) for n in range(200))) for p in "xyz")
    leader.write_all(*fill, ENABLE, token=ROOT)
    first = leader.last_index + 1
    leader.write_all(c.KvDeleteTree("mine/"), token=USER)
    assert leader.last_index == first + 2
    assert [version.accessor for version in versions(leader, index=first, limit=1000)] == ["user"] * 601


@pytest.mark.parametrize("author", ["", "user"])
def test_command_is_found_after_any_author(author: str) -> None:
    command = c.KvPut("a", pack_author("value"))
    data = entry(command, author=author)
    assert command_view(data) == decode_command(data)[1] == c.encode(command)


def test_client_cannot_supply_an_author(leader: RequestHarness) -> None:
    leader.write_all(ENABLE, token=ROOT)
    forged = pack_author("root") + c.encode(c.KvPut("mine/a", b"2"))
    leader.write_all(c.RegisterClient("batcher", 700), token=ROOT)
    leader.inbox.frames.append(
        (b"c", encode_batch(WriteBatch(1, USER, 700, 1, (BatchedWrite(9000, 10_000, 1, forged),))))
    )
    leader.run()
    assert (code(leader.replies.to(9000)[0]), versions(leader)) == ("invalid", ())


def test_author_is_anonymous_without_a_token(make_server: MakeServer) -> None:
    server = make_server()
    server.write_all(ENABLE, c.KvPut("mine/a", b"2"))
    assert [version.accessor for version in versions(server)] == ["anonymous"]


@pytest.mark.parametrize("command", [ENABLE, m.DisableVersions("mine/"), m.PurgeVersions("mine/a")])
def test_settings_and_purge_need_an_operator_who_may_write_the_keys(leader: RequestHarness, command: c.Command) -> None:
    tokens = c.AclPutToken("op", hashed("op"), ("op",)), c.AclPutToken("both", hashed("both"), ("op", "some"))
    leader.write_all(ENABLE, c.AclPutPolicy("op", '{"operator": "write"}'), *tokens, token=ROOT)
    codes = [code(leader.request(write(command), token=token)) for token in (USER, "op", "both")]
    assert codes == ["denied", "denied", "Written"]


def test_versions_need_read_permission_on_their_key(leader: RequestHarness) -> None:
    codes = [code(leader.request(Read(m.ListVersions("mine/a")), token=token)) for token in (NOBODY, USER)]
    assert codes == ["denied", "ReadResult"]


def test_without_versions_only_ordinary_writes_lack_an_author(leader: RequestHarness) -> None:
    def author(command: c.Command) -> str:
        leader.write_all(command, token=ROOT)
        return decode_command(leader.node.machine.held[-1][1])[0].author

    locks = c.AcquireLocks("s", (WantedLock("job"),)), c.ReleaseLocks("s", ("job",))
    assert author(c.CreateSession("s", "", ttl_ms=10_000, node_checks=())) == "root"
    for ordinary in (c.KvPut("a", b""), c.KvDelete("a"), k.KvChange(k.Put("a", b"")), *locks):
        assert author(ordinary) == ""
    assert author(c.AclPutPolicy("p", "{}")) == "root"
