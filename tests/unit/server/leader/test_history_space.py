"""The leader fits the watch history to the smallest voter's volume."""

from collections.abc import Callable
from unittest.mock import Mock

import msgspec
import pytest

from coordd.messages import command as c
from coordd.messages.client import Error
from coordd.messages.keyspace import SetHistory
from coordd.messages.peer import HeartbeatResponse, RaftMessage
from coordd.messages.timeline import BringPast
from coordd.server.consensus import node
from coordd.server.leader.history_space import fitted
from coordd.state.keys.schema import KeyHistoryRow
from tests.support.server import harness
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer, RequestHarness
from tests.unit.server.acl_setup import secured

pytestmark = pytest.mark.slow

MIB = 1 << 20
type SetVolumes = Callable[..., None]


@pytest.fixture
def server(make_server: MakeServer) -> RequestHarness:
    return make_server()


@pytest.fixture
def set_volumes(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> SetVolumes:
    """Return a function that sets the sizes of the leader's and the followers' volumes, in MiB."""
    respond = harness.agreeing_response

    def set_sizes(leader: int, followers: int = 0) -> None:
        def response_with_volume(message: RaftMessage) -> RaftMessage | None:
            response = respond(message)
            if isinstance(response, HeartbeatResponse):
                return msgspec.structs.replace(response, volume=followers * MIB)
            return response

        monkeypatch.setattr(harness, "agreeing_response", response_with_volume)
        monkeypatch.setattr(node, "volume_bytes", Mock(return_value=leader * MIB))
        server.node.renew_reserve(server.now)
        server.advance(0.5)

    return set_sizes


def history(server: RequestHarness) -> KeyHistoryRow:
    assert server.node.machine.watch_history is not None
    return server.node.machine.watch_history


def churn(server: RequestHarness, mib: int) -> None:
    for _ in range(mib * 4):
        server.write_all(c.KvPut("k", bytes(MIB // 4)), c.KvDelete("k"))


def start_minute(server: RequestHarness) -> None:
    """Wait for the start of a replicated minute, so that the allowance for the next deletions lasts two."""
    server.advance(61 - server.duties.state_time(server.now, server.wall) / 1e9 % 60)


def fill_disk(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server.node, "lacks_space", lambda: True)


@pytest.mark.parametrize(
    ("leader", "followers", "keep_mib"), [(96, 0, 24), (1000, 96, 24), (96, 1000, 24), (192, 0, 64), (0, 0, 64)]
)
def test_default_size_is_lowered_only_on_a_known_small_volume(
    server: RequestHarness, set_volumes: SetVolumes, leader: int, followers: int, keep_mib: int
) -> None:
    set_volumes(leader, followers)
    server.write_all(SetHistory(first_use=True))
    assert history(server).keep_bytes == keep_mib * MIB


@pytest.mark.parametrize(("before", "after"), [(64, 24), (100, 100)])
def test_existing_size_is_lowered_only_if_it_is_the_default(
    server: RequestHarness, set_volumes: SetVolumes, before: int, after: int
) -> None:
    set_volumes(0)
    server.write_all(SetHistory(True, 7_000, before * MIB))
    set_volumes(96)
    assert (history(server).keep_ms, history(server).keep_bytes) == (7_000, after * MIB)
    server.write_all(SetHistory(True, 8_000, after * MIB))


def test_volume_reported_in_an_earlier_term_is_ignored(
    server: RequestHarness, set_volumes: SetVolumes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The followers' volumes may have been enlarged under another leader, which has then failed."""
    respond, failed = harness.agreeing_response, server.peers[0]
    set_volumes(1000, 96)
    server.depose()
    monkeypatch.setattr(harness, "agreeing_response", lambda sent: None if sent.receiver == failed else respond(sent))
    server.become_leader()
    server.write_all(SetHistory())
    assert history(server).keep_bytes == 64 * MIB


def test_explicit_size_that_does_not_fit_is_refused(server: RequestHarness, set_volumes: SetVolumes) -> None:
    set_volumes(96)
    for first_use in (False, True):
        refusal = expect(Error, server.request(write(SetHistory(keep_bytes=33 * MIB, first_use=first_use))))
        assert (refusal.code, "at most 32 MiB" in refusal.text) == ("invalid", True)
    server.write_all(SetHistory(False, keep_bytes=33 * MIB), SetHistory(keep_bytes=32 * MIB))
    assert history(server).keep_bytes == 32 * MIB


def test_explicit_size_is_refused_even_if_it_equals_the_default(
    server: RequestHarness, set_volumes: SetVolumes
) -> None:
    set_volumes(96)
    assert "at most 32 MiB" in expect(Error, server.request(write(SetHistory(is_explicit=True)))).text
    assert not server.node.machine.has_watch_history
    set_volumes(192)
    server.write_all(SetHistory(is_explicit=True))
    assert history(server).keep_bytes == 64 * MIB
    assert fitted(SetHistory(is_explicit=True), 0, server.node.machine) == SetHistory(), "the log has no such field"


def test_token_without_permission_learns_no_volume_size(server: RequestHarness, set_volumes: SetVolumes) -> None:
    secured(lambda: server)
    set_volumes(96)
    assert expect(Error, server.request(write(SetHistory(keep_bytes=33 * MIB)))).code == "denied"


@pytest.mark.parametrize("keep_mib", [2, 8])
def test_churn_keeps_the_history_within_its_share_until_the_volume_grows(
    server: RequestHarness, set_volumes: SetVolumes, keep_mib: int
) -> None:
    set_volumes(24)
    start_minute(server)
    server.write_all(SetHistory(True, 3_600_000, keep_mib * MIB))
    for written in range(1, 25):
        churn(server, 1)
        server.advance(0.3)
        assert min(written, keep_mib - 0.5) <= history(server).bytes / MIB <= 24 * 3 / 8
    set_volumes(10_000)
    begins = history(server).begins
    churn(server, 10)
    server.advance(0.5)
    assert history(server).begins == begins


def test_full_disks_end_the_allowance_at_once(
    server: RequestHarness, set_volumes: SetVolumes, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_volumes(24)
    server.write_all(SetHistory(True, 3_600_000, 2 * MIB))
    churn(server, 8)
    server.advance(1)
    assert history(server).bytes > 8 * MIB
    fill_disk(server, monkeypatch)
    server.advance(1)
    assert 1.5 < history(server).bytes / MIB <= 2.25


@pytest.mark.parametrize("other_entries", [0, 1])
def test_one_large_deletion_causes_no_endless_cleanups(
    server: RequestHarness, set_volumes: SetVolumes, other_entries: int
) -> None:
    set_volumes(24)
    start_minute(server)
    server.write_all(SetHistory(True, 3_600_000, 2 * MIB), *(c.KvPut(f"k/{n}", bytes(MIB // 4)) for n in range(40)))
    server.write_all(*[c.KvDelete("missing")] * other_entries, c.KvDeleteTree("k/"))
    server.advance(75)
    before = server.last_index
    server.advance(2)
    assert server.last_index <= before + 1, "only a note of the clock may follow"


@pytest.mark.parametrize("volume", [0, 1400])
def test_allowance_stays_on_a_large_or_unknown_volume(
    server: RequestHarness, set_volumes: SetVolumes, monkeypatch: pytest.MonkeyPatch, volume: int
) -> None:
    set_volumes(volume)
    start_minute(server)
    server.write_all(SetHistory(keep_bytes=MIB))
    churn(server, 3)
    fill_disk(server, monkeypatch)
    server.advance(71)
    assert history(server).bytes > 3 * MIB


def test_old_events_are_dropped_only_while_space_is_short(
    server: RequestHarness, set_volumes: SetVolumes, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_volumes(10_000)
    server.write_all(SetHistory(keep_ms=5_000))
    churn(server, 6)
    server.advance(16)
    first = history(server).revision + 1
    churn(server, 2)
    server.advance(1)
    assert history(server).bytes > 8 * MIB
    fill_disk(server, monkeypatch)
    server.advance(1)
    assert (history(server).begins, history(server).compacted) == (first, first - 1)


@pytest.mark.parametrize("command", [SetHistory(False), BringPast(1, history=SetHistory(False))])
def test_change_in_flight_is_not_undone(server: RequestHarness, set_volumes: SetVolumes, command: c.Command) -> None:
    set_volumes(0)
    server.write_all(SetHistory())
    server.clients.writes.take("", write(command), Mock(deadline=server.now + 5, then=None), server.now)
    server.node.rooms.own_volume = 96 * MIB
    server.clients.writes.trim_history(server.now)
    server.advance(0.5)
    assert not server.node.machine.has_watch_history
