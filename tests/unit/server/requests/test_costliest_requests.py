"""No request costs a server more than a budget, however it is filled within the limits of a frame.

Each kind of command, query and request is filled by its field types (`largest.py`), and sent without a token and
with the weakest one that is allowed. `COORDD_COSTLIEST=20 pytest -s` with this file prints the costliest ones.
"""

import gc
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from string import ascii_lowercase
from typing import Any, get_args

import pytest

from coordd import limits
from coordd.messages import client as wire
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages import query as q
from coordd.messages import write_batch
from coordd.messages.acl import AclConfigure
from coordd.messages.codec import wrap_for_forwarding
from coordd.messages.lock import WantedLock
from coordd.messages.peer import ForwardedRequest
from tests.unit.server.acl_setup import ROOT
from tests.unit.server.requests.costs import MeasuredServer, Outcome, body_of, frame_of
from tests.unit.server.requests.crafted import CRAFTED, WIDE
from tests.unit.server.requests.examples import BODIES, COMMANDS
from tests.unit.server.requests.largest import ALL, BYTES, ITEM, VALUES, Fill, Site, build, sites
from tests.unit.state.example_queries import QUERIES

pytestmark = pytest.mark.slow

MIB = 1 << 20
STEPS, STEPS_WITHOUT_TOKEN = 3_000_000, 1_600_000
"""For one loop iteration. A line of Python takes about 0.05 microseconds."""
PEAK, RETAINED = 32 * MIB, 7 * MIB

KINDS = (*get_args(c.Command), *get_args(q.Query), *(set(get_args(wire.Body)) - {wire.Write}))
EXAMPLES: dict[type, Any] = COMMANDS | QUERIES | {kind: body for kind, (body, _) in BODIES.items()}
EXAMPLES[AclConfigure] = AclConfigure()  # keeps the default deny
every_kind = pytest.mark.parametrize("kind", sorted(KINDS, key=lambda kind: kind.__name__), ids=lambda k: k.__name__)

_TEXT = limits.NATIVE_TEXT.size - 8
_ITEMS, _LENGTHS = (VALUES, 1024, 512, 256, 128, 64, 32), (BYTES, 512 * 1024, _TEXT, 8192, 2048, 512, 128)
"""The costliest request that is not refused is usually just within some limit."""
_WITH_LONG_KEYS = (k.KvRead, q.ReadTransaction)
_NUMBERS = (-(1 << 63), -1, (1 << 63) - 1, (1 << 64) - 1)
_VARIANTS = (
    "ranges in a query",
    "ranges in a query, with many rules",
    "ranges in a write",
    "ranges with one escape",
    "prefixes in a transaction, with many rules",
    "chunk of short rows",
)
"""Slow crafted requests, of kinds that the gate has other crafted requests for."""

_outcomes: list[tuple[Outcome, str]] = []


@pytest.fixture(scope="module", autouse=True)
def _report() -> Iterator[None]:
    gc.freeze()  # each measurement ends with a garbage collection
    yield
    gc.unfreeze()
    for measure in Outcome._fields[:4] if (shown := int(os.environ.get("COORDD_COSTLIEST", "0"))) else ():
        measured = [pair for pair in _outcomes if getattr(pair[0], measure)]
        print(f"\nThe costliest of {len(measured)} requests, by {measure}:\n   steps peak kB kept kB  ms")
        for cost, name in sorted(measured, key=lambda pair: -getattr(pair[0], measure))[:shown]:
            print(f"{cost.steps:8} {cost.peak >> 10:7} {cost.retained >> 10:7} {cost.cpu_ms:4} {name}: {cost.code}")


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[MeasuredServer]:
    with closing(MeasuredServer(tmp_path)) as leader:
        yield leader


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeasuredServer]:
    """Return one leader for all kinds, because starting it takes longer than most tests."""
    with closing(MeasuredServer(tmp_path_factory.mktemp("leader"))) as leader:
        yield leader
        assert leader.measure(frame_of(wire.Read(q.KvGet("a")), "")).code == "denied"


def check(leader: MeasuredServer, name: str, frame: bytes, token: str, **options: Any) -> Outcome:
    cost = leader.measure(frame, **options)
    name += " with a token" if token else ""
    _outcomes.append((cost, name))
    assert (leader.server.metrics.requests_failed, leader.server.node.machine.fault) == (0, None), name
    assert cost.steps < (STEPS if token else STEPS_WITHOUT_TOKEN), name
    assert cost.peak < PEAK, name
    assert cost.retained < RETAINED, name
    return cost


def token_for(leader: MeasuredServer, message: Any) -> str:
    return leader.weakest_token(message.query if isinstance(message, wire.Read | wire.Subscribe) else message)


def check_ladders(leader: MeasuredServer, kind: type, ladders: Iterator[list[Fill]], *, memory: bool) -> None:
    """Send the instances of each ladder in turn, until one is not invalid or fails like the smallest."""
    example, seen = EXAMPLES[kind], dict[int, Outcome]()

    def send(fill: Fill, token: str, *, is_first: bool) -> Outcome:
        body = body_of(build(example, fill))
        if (digest := hash(frame := frame_of(body, ""))) not in seen:
            name = f"{kind.__name__} {fill}"
            cost = seen[digest] = check(leader, name, frame_of(body, token), token, memory=memory)
            assert len(frame) < limits.NATIVE_COMMAND.size, name
            assert f"{limits.NATIVE_VALUES.size} values" not in cost.text, name
            if is_first or cost.code != "invalid":
                check(leader, name, frame, "", memory=memory)
        return seen[digest]

    for ladder in ladders:
        token = token_for(leader, build(example, ladder[0]._replace(items=2, length=8)))
        for fill in ladder:
            cost = send(fill, token, is_first=fill is ladder[0])
            if cost.code != "invalid" or cost.text[:20] == send(ladder[-1], token, is_first=False).text[:20]:
                break


def own_sites(kind: type) -> Iterator[tuple[Site, bool]]:
    """Yield the sites of a kind, without those that another kind covers."""
    for site, is_list in sites(kind) if kind not in (wire.Read, wire.Subscribe) else ():
        if ".change" not in site or (kind is c.Transaction and "<Register>" not in site[:-2]):
            yield site, is_list


@every_kind
def test_all_fields_at_once(shared: MeasuredServer, kind: type) -> None:
    fills = Fill(ALL, 4096, _TEXT), Fill(ALL, 1), Fill(ALL, 1, 4 * _TEXT, WIDE)
    numbers = (Fill(ALL, 1, 8, number=number) for number in _NUMBERS)
    check_ladders(shared, kind, ([fill] for fill in (*numbers, *fills)), memory=False)


@pytest.mark.extended
@every_kind
def test_memory_for_all_fields_at_once(leader: MeasuredServer, kind: type) -> None:
    ladders = [Fill(ALL, items, _TEXT) for items in _ITEMS[::2]], [Fill(ALL, 24, length, WIDE) for length in _LENGTHS]
    check_ladders(leader, kind, iter(ladders), memory=True)


@pytest.mark.extended
@every_kind
def test_each_field_up_to_its_limit(leader: MeasuredServer, kind: type) -> None:
    def ladders() -> Iterator[list[Fill]]:
        yield from ([Fill(ALL, items, length) for items in _ITEMS] for length in (BYTES, 32))
        for site, is_list in own_sites(kind):
            if is_list:
                yield [Fill(site, items) for items in (4096, *_ITEMS[1:])]
            else:
                yield from ([Fill(site, length=length, letter=letter) for length in _LENGTHS] for letter in ("a", WIDE))
            if ITEM in site:
                short = [Fill(site, items, 32, repeats=True) for items in (512, 128, 32)]
                yield [Fill(site, 256, _TEXT, WIDE, repeats=True), *short]

    check_ladders(leader, kind, ladders(), memory=False)


@pytest.mark.parametrize(
    ("name", "memory"),
    [
        *(
            pytest.param(name, False, id=f"{name}-steps", marks=pytest.mark.extended if name in _VARIANTS else ())
            for name in CRAFTED
        ),
        *(
            pytest.param(name, True, id=f"{name}-memory", marks=() if "pattern" in name else pytest.mark.extended)
            for name in CRAFTED
        ),
    ],
)
def test_crafted_request(leader: MeasuredServer, name: str, memory: bool) -> None:
    build_message, before, rules = CRAFTED[name]
    leader.server.write_all(*before, token=ROOT)
    message = build_message()
    for token in ("", leader.token_with(rules()) if rules else token_for(leader, message)):
        cost = check(leader, name, frame_of(body_of(message), token), token, memory=memory)
        assert cost.code != ("denied" if token else ""), cost.text


@every_kind
def test_distinct_requests_are_not_retained(shared: MeasuredServer, kind: type) -> None:
    """Accepted commands are left out, because the log and the state keep them."""
    token = "" if kind in COMMANDS else token_for(shared, build(EXAMPLES[kind], Fill(ALL, 2, 8)))
    length = _TEXT if kind in COMMANDS or kind in _WITH_LONG_KEYS else 2000
    bodies = [body_of(build(EXAMPLES[kind], Fill(ALL, 4, length, letter))) for letter in ascii_lowercase[:12]]
    frames = [frame_of(body, sender) for body in bodies for sender in dict.fromkeys(("", token))]
    first, rest = frames[:4], frames[4:]

    def send_all(frames: list[bytes]) -> None:
        for frame in frames:
            shared.send(frame)
            shared.finish()
        shared.server.deps.answer_cache.clear()  # as after two idle seconds

    send_all(first)
    cost = shared.measure(b"", lambda _: send_all(rest), memory=True)
    _outcomes.append((cost, f"{len(rest)} distinct {kind.__name__}"))
    assert cost.peak < PEAK
    assert cost.retained < 256 * 1024 + 4 * len(frames[0])


@pytest.mark.parametrize("name", ["ranges in a query", "query of depth 250", "prefixes in a query, with many rules"])
def test_query_in_other_requests(leader: MeasuredServer, name: str) -> None:
    query, server = CRAFTED[name].build(), leader.server
    carriers: dict[str, wire.Body] = {
        "a subscription": wire.Subscribe(1, query, deltas=True),
        "a blocking read": wire.Read(query, "stale", index=1_000, wait_ms=5_000),
        "a request for another datacenter": wrap_for_forwarding("dc2", wire.Read(query), "web", "some"),
    }
    for token in ("", token_for(leader, query)):
        for carrier, body in carriers.items():
            check(leader, f"{name} in {carrier}", frame_of(body, token), token)
    server.clients.api.forwarder.connection_of = lambda request: b"costly"

    def forward(frame: bytes) -> None:
        server.clients.api.take_forwarded(ForwardedRequest(server.peers[0], server.me, b"c", "", frame), server.now)
        server.run()

    assert check(leader, f"{name} from a follower", frame_of(wire.Read(query), ""), "", send=forward).code


def test_batch_passes_the_same_size_checks(leader: MeasuredServer) -> None:
    leader.server.clients.api._audit = None  # which takes each write of a batch on its own
    command = c.encode(c.AcquireLocks("x", tuple(WantedLock(f"x{number}") for number in range(1000))))
    batch = write_batch.WriteBatch(1, ROOT, 1, 1, (write_batch.BatchedWrite(1, 5000, 1, command),))
    before = leader.server.last_index
    assert check(leader, "locks in a batch", write_batch.encode_batch(batch), ROOT).code == "invalid"
    assert leader.server.last_index == before
