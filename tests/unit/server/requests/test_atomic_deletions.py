"""A recursive deletion within the bounds of the manual takes one log entry."""

from functools import partial

import pytest
from msgspec.structs import replace

from coordd.messages import command as c
from coordd.messages.client import Write, Written
from coordd.messages.query import Keys, KvList
from coordd.server.consensus.disk_space import Room
from coordd.server.requests import deletion_space
from tests.support.deletions import fill
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer, RequestHarness
from tests.support.state.harness import result_of
from tests.unit.server.acl_setup import ROOT, USER, secured

CLIENT, TREE, OTHER = 77, "mine/tree/", "mine/other/"


@pytest.fixture
def leader(make_server: MakeServer) -> RequestHarness:
    server = secured(make_server)
    server.write_all(c.RegisterClient("agent", CLIENT), *fill(TREE, 300), token=ROOT)
    return server


def step(prefix: str = TREE, number: int = 1, until: int = 0) -> Write:
    return write(c.KvDeleteTree(prefix, in_parts=True, until=until), client=CLIENT, number=number, lowest=1)


def delete(server: RequestHarness, prefix: str = TREE, number: int = 1, until: int = 0) -> tuple[bool, int]:
    """Send one step, and return whether it was the last, and how many keys remain."""
    done = expect(c.Done, expect(Written, server.request(step(prefix, number, until), token=USER)).result)
    return done.ok, len(result_of(server.node.machine, Keys, KvList(prefix, keys_only=True)).keys)


def test_deletion_includes_a_key_whose_session_is_ending(leader: RequestHarness) -> None:
    session = c.CreateSession("worker", "n1", node_checks=())
    leader.write_all(session, c.KvPut(f"{TREE}leader", b"", acquire="worker"), token=ROOT)
    leader.enqueue(write(c.DestroySession("worker")), token=ROOT)
    assert delete(leader) == (True, 0)


def test_retry_deletes_nothing(leader: RequestHarness) -> None:
    delete(leader)
    leader.write_all(*fill(TREE, 300), token=USER)
    assert delete(leader) == (True, 300)


def test_write_in_flight_does_not_split_a_small_deletion(leader: RequestHarness) -> None:
    leader.write_all(*fill(OTHER, 256), token=USER)
    leader.enqueue(write(c.KvPut(f"{OTHER}new", b"")), token=USER)
    assert delete(leader, OTHER) == (True, 0)


def test_only_one_large_deletion_is_in_flight(leader: RequestHarness) -> None:
    leader.write_all(*fill(OTHER, 600), token=USER)
    leader.enqueue(step(), token=USER)
    assert delete(leader, OTHER, 2) == (False, 344)
    assert delete(leader, OTHER, 3) == (True, 0)


def test_client_continues_in_steps_if_writes_in_flight_exceed_the_limit(leader: RequestHarness) -> None:
    rows = leader.node.machine._rows
    rows.limits = replace(rows.limits, rows_for_one_command=300)
    leader.enqueue(write(c.KvPut(f"{TREE}new", b"")), token=USER)
    assert delete(leader) == (False, 301)
    assert delete(leader) == (False, 301), "a retry gets the same reply"


@pytest.mark.parametrize(("limit", "outcome"), [(300, (True, 0)), (299, (False, 44)), (256, (False, 44))])
def test_setting_limits_an_atomic_deletion(make_server: MakeServer, limit: int, outcome: tuple[bool, int]) -> None:
    server = secured(partial(make_server, atomic_deletion_keys=limit))
    server.write_all(c.RegisterClient("agent", CLIENT), *fill(TREE, 300), *fill(OTHER, 300), token=ROOT)
    assert delete(server) == outcome
    server.write_all(c.Transaction((c.Step(change=c.KvDeleteTree(OTHER)),)), token=USER)
    assert not result_of(server.node.machine, Keys, KvList(OTHER, keys_only=True)).keys, "a transaction stays atomic"


def test_later_step_stays_small(leader: RequestHarness) -> None:
    assert delete(leader, until=leader.last_index) == (False, 44)


def test_deletion_takes_steps_on_a_full_disk(leader: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    space = leader.node.machine.space_for(c.KvDeleteTree(TREE, in_parts=True)).total
    monkeypatch.setattr(leader.node.reserve, "has_free", lambda size: False)
    monkeypatch.setattr(deletion_space, "room_to_apply", lambda reserve, machine: Room(space, space))
    assert delete(leader) == (False, 44)
