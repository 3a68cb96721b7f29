"""A server handles each write of a batch as it would handle a single request."""

import json
import random
from collections.abc import Callable, Sequence
from typing import Any, cast

import msgspec
import pytest

from coordd.errors import TransportError
from coordd.messages import command as c
from coordd.messages import keyspace, levels, write_batch
from coordd.messages import query as q
from coordd.messages.client import BatchResults, Read, Reply, ReplyBody, Servers, ServersRequest, Written
from coordd.messages.codec import decode_body, decode_request, encode_reply, encode_request
from coordd.messages.datacenter import RenewDatacenter, ServerElsewhere
from coordd.messages.groups import AddGroup, MoveKeys
from coordd.messages.local import decode_local_request
from coordd.messages.lock import AcquireLocks, LockUser, ReleaseLocks, WantedLock
from coordd.messages.write_batch import MAX_FRAME_BYTES, MAX_WRITES, BatchedWrite, WriteBatch, encode_batch
from coordd.server.requests import writes
from coordd.server.requests.audit import Audit
from coordd.server.requests.client_handler import SocketReplies
from coordd.server.requests.timing import SAMPLE_EVERY
from coordd.server.rpc.replies import Waiter
from coordd.server.runtime.metrics import ServerMetrics
from coordd.server.runtime.time_slices import SLICE_S
from tests.support.seeds import seeds
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer, RecordingSocket, RequestHarness, code, value
from tests.unit.server.acl_setup import NOBODY, ROOT, USER, secured

CLIENT = 700
FIRST_ID = 10_000
"""A write's request id is this plus its sequence number."""


def with_client(make_server: MakeServer) -> RequestHarness:
    server = secured(make_server)
    server.write_all(c.RegisterClient("batcher", CLIENT), token=ROOT)
    server.replies.bodies.clear()
    return server


@pytest.fixture
def leader(make_server: MakeServer) -> RequestHarness:
    return with_client(make_server)


def batch_of(commands: Sequence[c.Command], token: str = USER, first: int = 1) -> WriteBatch:
    writes = (BatchedWrite(FIRST_ID + n, 10_000, n, c.encode(command)) for n, command in enumerate(commands, first))
    return WriteBatch(1, token, CLIENT, 1, tuple(writes))


def puts(count: int) -> list[c.Command]:
    return [c.KvPut("mine/k", b"%d" % number) for number in range(count)]


def enqueue(server: RequestHarness, batch: WriteBatch, connection: bytes = b"c") -> None:
    server.inbox.frames.append((connection, encode_batch(batch)))


def take_replies(server: RequestHarness) -> list[tuple[int, ReplyBody]]:
    """Return and forget the recorded replies, each with its request id, ordered by that id."""
    replies: list[tuple[int, ReplyBody]] = []
    for waiter, body in server.replies.bodies:
        replies += body.replies if isinstance(body, BatchResults) else [(waiter.request, body)]
    server.replies.bodies.clear()
    return sorted(replies, key=lambda reply: reply[0])


def take_codes(server: RequestHarness) -> list[str]:
    return [code(body) for _, body in take_replies(server)]


def run_batch(server: RequestHarness, batch: WriteBatch) -> list[tuple[int, ReplyBody]]:
    enqueue(server, batch)
    server.run()
    return take_replies(server)


def versions(replies: list[tuple[int, ReplyBody]]) -> list[int]:
    return [expect(c.Done, expect(Written, body).result).version for _, body in replies]


def random_command(rng: random.Random, unusual: float) -> bytes:
    key = rng.choice(["other/a" if rng.random() < unusual else "mine/a", "mine/b", "mine/moved/c"])
    if rng.random() >= unusual:
        put = c.KvPut(key, rng.randbytes(3), cas=rng.choice([None, None, 1]))
        return c.encode(rng.choice([put, c.KvDelete(key), keyspace.KvChange(keyspace.Put(key, b"v"))]))
    special: list[c.Command] = [
        c.KvDeleteTree(key),
        c.Transaction((c.Step(change=c.KvPut(key, b"t")),)),
        c.CreateSession(f"s{rng.random()}", "n1", node_checks=()),
        c.DestroySession("missing"),
        c.RegisterClient("nested", 9),
        c.AclPutPolicy("other", "{}"),
    ]
    return rng.choice([*map(c.encode, special), msgspec.msgpack.encode(["unknown"])])


def random_batch(rng: random.Random, first: int) -> WriteBatch:
    unusual = rng.choice([0.0, 0.05, 0.4])

    def pick(usual: Any, *others: Any) -> Any:
        return rng.choice(others) if rng.random() < unusual / 2 else usual

    writes = tuple(
        BatchedWrite(
            FIRST_ID + n, pick(10_000, 0, -5, 1 << 62), pick(n, 0, -1, 1 << 63, first), random_command(rng, unusual)
        )
        for n in range(first, first + rng.randint(1, 20))
    )
    token = pick(rng.choice([USER, ROOT]), NOBODY, "", "unknown", "long" * 2500)
    return WriteBatch(1, token, pick(CLIENT, 0, -1, 5, 1 << 63), pick(max(1, first - 30), 0, -1, 1 << 63), writes)


def fill_disk(server: RequestHarness) -> None:
    server.node.lacks_space = lambda: True


def move_keys(server: RequestHarness) -> None:
    group = RenewDatacenter("g", "c3", (ServerElsewhere("10.0.0.1:8311", "k" * 40),))
    for command in (keyspace.SetHistory(), AddGroup("g", "test", "s" * 64), group, MoveKeys("mine/moved/", "g")):
        server.clients.writes.propose(command, server.now)
        server.run()
    assert server.node.machine.has_shard_map


def limit_pending_writes(server: RequestHarness) -> None:
    server.clients.proposals.limit = 7


def depose(server: RequestHarness) -> None:
    server.depose()


CONDITIONS: list[Callable[[RequestHarness], None]] = [fill_disk, move_keys, limit_pending_writes, depose]


@pytest.mark.slow
@seeds(10)
def test_batches_and_single_writes_give_the_same_replies_log_and_audit_records(
    make_server: MakeServer, seed: int
) -> None:
    rng = random.Random(seed)
    batched, single = servers = with_client(make_server), with_client(make_server)
    lines: dict[RequestHarness, list[bytes]] = {batched: [], single: []}
    for server in servers if seed % 5 == 4 else ():
        server.clients.api._audit = Audit(lines[server].append, reads=False)
    first, seen = 1, set()
    for turn in range(60):
        for server in servers if turn == 30 else ():
            CONDITIONS[seed % 5 % len(CONDITIONS)](server)
        batch = random_batch(rng, first)
        first += len(batch.writes)
        single.inbox.frames += [(b"c", encode_request(batch.request(item))) for item in batch.writes]
        single.run()
        replies = run_batch(batched, batch)
        assert replies == take_replies(single)
        assert [request for request, _ in replies] == [item.id for item in batch.writes]
        seen |= {code(body) for _, body in replies}
    assert seen >= {"Written", "denied", "invalid"}
    assert batched.store.read(2, 1 << 30) == single.store.read(2, 1 << 30)
    records = [[json.loads(line) | {"time": ""} for line in lines[server]] for server in servers]
    assert records[0] == records[1]
    assert bool(records[0]) == (seed % 5 == 4)


def test_ordinary_writes_get_their_own_entries_and_share_a_reply(leader: RequestHarness) -> None:
    leader.clients.api._timer.countdown = 1000
    first = leader.last_index + 1
    enqueue(leader, batch_of(puts(3)))
    enqueue(leader, batch_of(puts(1), first=4), b"other")
    leader.run()
    results = [(FIRST_ID + n, Written(c.Done(first + n - 1, version=n))) for n in (1, 2, 3, 4)]
    assert [(waiter.connection, body) for waiter, body in leader.replies.bodies] == [
        (b"c", BatchResults(tuple(results[:3]))),
        (b"other", BatchResults(tuple(results[3:]))),
    ]


def test_repeated_writes_take_effect_once_in_any_batch_or_alone(leader: RequestHarness) -> None:
    commands = puts(6)
    assert versions(run_batch(leader, batch_of(commands[:4]))) == [1, 2, 3, 4]
    assert versions(run_batch(leader, batch_of(commands[2:], first=3))) == [3, 4, 5, 6]
    alone = leader.request(write(commands[1], client=CLIENT, number=2, lowest=1), token=USER)
    assert versions([(0, alone)]) == [2]
    assert value(leader.request(Read(q.KvGet("mine/k")), token=USER)) == b"5"


def test_each_write_has_its_own_deadline(leader: RequestHarness) -> None:
    leader.peers_respond = False
    writes = tuple(
        msgspec.structs.replace(item, budget_ms=budget_ms)
        for item, budget_ms in zip(batch_of(puts(3)).writes, (10_000, 0, 40), strict=True)
    )
    enqueue(leader, WriteBatch(1, USER, CLIENT, 1, writes))
    leader.advance(0.1)
    assert [(request - FIRST_ID, code(body)) for request, body in take_replies(leader)] == [
        (2, "timed-out"),
        (3, "outcome-unknown"),
    ]
    leader.peers_respond = True
    leader.advance(0.1)
    assert take_codes(leader) == ["Written"]


def test_lost_leadership_makes_each_outcome_unknown(leader: RequestHarness) -> None:
    leader.peers_respond = False
    assert run_batch(leader, batch_of(puts(3))) == []
    leader.depose()
    assert take_codes(leader) == ["outcome-unknown"] * 3


def test_full_disk_admits_only_the_writes_that_free_space(leader: RequestHarness) -> None:
    fill_disk(leader)
    enqueue(leader, batch_of([c.KvPut("mine/b", b""), c.KvDelete("mine/a"), c.KvPut("mine/c", b"")]))
    leader.run()
    assert take_codes(leader) == ["busy", "Written", "busy"]


def test_unreadable_command_fails_alone(leader: RequestHarness) -> None:
    first, last = batch_of(puts(2)).writes
    garbage = BatchedWrite(FIRST_ID, 1000, 9, b"\xc1"), BatchedWrite(0, 1000, 8, first.command + b"\x00")
    enqueue(leader, WriteBatch(1, USER, CLIENT, 1, (first, *garbage, last)))
    leader.run()
    assert take_codes(leader) == ["invalid", "invalid", "Written", "Written"]


def test_internal_error_is_reported_for_each_write(leader: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader.duties, "client_heard", None)
    enqueue(leader, batch_of(puts(2)))
    leader.run()
    codes = take_codes(leader)
    assert codes == [code(leader.request(write(puts(1)[0], client=CLIENT, number=3, lowest=1), token=USER))] * 2


@pytest.mark.parametrize(
    "batch",
    [
        batch_of([]),
        batch_of(puts(MAX_WRITES + 1)),
        batch_of([c.KvPut("mine/k", bytes(MAX_FRAME_BYTES // 2))] * 2),
    ],
    ids=["empty", "count", "bytes"],
)
def test_batch_beyond_the_limits_is_dropped(leader: RequestHarness, batch: WriteBatch) -> None:
    last = leader.last_index
    assert (run_batch(leader, batch), leader.last_index) == ([], last)


def test_writes_of_batches_count_against_the_messages_of_an_iteration(leader: RequestHarness) -> None:
    for number in range(10):
        enqueue(leader, batch_of(puts(MAX_WRITES), first=1 + number * MAX_WRITES))
    leader.clients.receive(leader.clock)
    assert len(leader.clients.proposals) == 5 * MAX_WRITES
    leader.run()
    assert max(len(body.replies) for _, body in leader.replies.bodies if isinstance(body, BatchResults)) <= MAX_WRITES
    assert versions(take_replies(leader)) == list(range(1, 10 * MAX_WRITES + 1))


@pytest.mark.parametrize("is_audited", [False, True])
def test_slow_batch_continues_in_order_in_the_next_iteration(
    leader: RequestHarness, monkeypatch: pytest.MonkeyPatch, is_audited: bool
) -> None:
    authority, lines = leader.clients.barrier.authority, list[bytes]()
    require = authority.require

    def require_slowly(*arguments: Any) -> Any:
        leader.now += 0.6 * SLICE_S
        return require(*arguments)

    monkeypatch.setattr(authority, "require", require_slowly)
    leader.clients.api._audit = Audit(lines.append, reads=False) if is_audited else None
    enqueue(leader, batch_of(puts(5)))
    enqueue(leader, batch_of(puts(2), first=6))
    leader.clients.receive(leader.clock)
    assert len(leader.clients.proposals) == 2
    leader.run()
    assert versions(take_replies(leader)) == [1, 2, 3, 4, 5, 6, 7]
    assert [json.loads(line)["source"] for line in lines] == ["10.9.9.9"] * 7 * is_audited
    assert (leader.clients.api.inbox.count, leader.clients.api.inbox._bytes) == (0, 0)


def test_batched_writes_are_timed_as_often_as_single_ones(leader: RequestHarness) -> None:
    timer = leader.clients.api._timer
    timer.countdown, timed = 1, list[float]()
    timer.durations = cast(Any, type("Durations", (), {"add": timed.append})())
    for number in range(SAMPLE_EVERY):
        run_batch(leader, batch_of(puts(5), first=1 + 5 * number))
    assert (len(timed), timer.countdown) == (5, 1)


def test_large_results_are_sent_as_single_replies() -> None:
    socket = RecordingSocket()
    replies = SocketReplies(cast(Any, socket), ServerMetrics())
    small, large = Written(c.Done(1)), Written(c.Failure(2, "conflict", "x" * MAX_FRAME_BYTES))
    for results in (((7, small), (8, small)), ((9, small), (10, large))):
        assert replies.send_to(Waiter(b"c", 0, 0.0), BatchResults(results))
    expected = [Reply(0, BatchResults(((7, small), (8, small)))), Reply(9, small), Reply(10, large)]
    assert socket.frames == list(map(encode_reply, expected))


def test_results_with_values_are_never_encoded_together(leader: RequestHarness) -> None:
    """A full batch of large results would take hundreds of MiB in one step."""
    size = 100_000
    leader.write_all(keyspace.SetHistory(), c.KvPut("mine/large", bytes(size)), token=ROOT)
    leader.replies.bodies.clear()
    read_back = keyspace.Choice((), (keyspace.Put("mine/k", b""), keyspace.ReadRange("mine/large")), ())
    enqueue(leader, batch_of([keyspace.KvChange(read_back)] * 8))
    leader.run()
    assert [len(encode_reply(Reply(0, body))) // size for _, body in leader.replies.bodies] == [1] * 8


def test_server_announces_batches_to_any_client(leader: RequestHarness) -> None:
    assert expect(Servers, leader.request(ServersRequest())).write_batches


def test_batch_cannot_be_relayed_or_forwarded() -> None:
    frame = encode_batch(batch_of(puts(2)))
    assert frame[1:4] == write_batch.TAG
    decoders: list[Callable[[Any], object]] = [decode_request, decode_local_request, decode_body]
    for decode in decoders:
        with pytest.raises(TransportError):
            decode(frame)


def test_header_sizes_are_upper_bounds() -> None:
    largest, text = (1 << 64) - 1, "x" * MAX_FRAME_BYTES
    item = BatchedWrite(largest, largest, largest, text.encode())
    assert len(msgspec.msgpack.encode(item)) - len(text) <= write_batch.WRITE_HEADER_BYTES
    batch = WriteBatch(1, text, largest, largest, cast(Any, (0,) * MAX_WRITES))
    assert len(encode_batch(batch)) - len(text) - MAX_WRITES <= write_batch.HEADER_BYTES


def test_held_upgrade_admits_each_command_by_its_own_level(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    levels.fully_known(levels.SUPPORTED)  # fill its cache before the patch
    monkeypatch.setitem(levels.INTRODUCED, keyspace.KvChange, levels.SUPPORTED + 1)
    monkeypatch.setattr(writes, "_max_headers", writes._max_headers.__wrapped__)  # without its cache
    batch = batch_of([c.KvPut("a", b"1"), c.KvDelete("a"), keyspace.KvChange(keyspace.Put("a", b"1"))], token="")
    assert server.clients.writes.count_ordinary(batch, server.now + 1) == 2


ACQUIRE = ["lm", "s", [WantedLock("a")], 0, LockUser(), False]
RELEASE = ["ln", "s", ["a"]]
"""The longest arrays that 0.6.0 can read."""


def test_lock_commands_are_ordinary_in_every_encoding(server: RequestHarness) -> None:
    def is_ordinary(command: bytes) -> bool:
        batch = WriteBatch(1, "", CLIENT, 1, (BatchedWrite(FIRST_ID, 10_000, 1, command),))
        return server.clients.writes.count_ordinary(batch, server.now + 1) == 1

    encode = msgspec.msgpack.encode
    old = [c.encode(AcquireLocks("s", (WantedLock("a"),))), c.encode(ReleaseLocks("s", ("a",))), encode(ACQUIRE[:3])]
    assert set(map(is_ordinary, old)) == {True}
    new = [[*ACQUIRE, None], [*ACQUIRE, 7], [*RELEASE, []], [*RELEASE, [], 0], [*RELEASE, [7], 9]]
    with_long_header = [b"\xdc\x00" + bytes([len(fields)]) + encode(fields)[1:] for fields in new]
    assert set(map(is_ordinary, [*map(encode, new), *with_long_header])) == {True}
