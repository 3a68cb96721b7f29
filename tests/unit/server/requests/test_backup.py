"""Tests that a server exports its state in chunks, with limits on the number and duration of exports."""

from unittest.mock import Mock

import pytest

from coordd.errors import DiskFullError, StorageError
from coordd.messages.archive import SaveRequest, StateChunk
from coordd.messages.client import ReplyBody
from coordd.messages.command import KvPut
from coordd.server.requests.backup import IDLE_S, MAX_IDLE_S, MOST, RESEND_S
from coordd.state.backups import export
from coordd.state.file import free_pages
from coordd.storage.snapshot_store import SOURCE_WAL_LIMIT_BYTES
from tests.support.server.builders import write
from tests.support.server.harness import MakeServer, RequestHarness, code

pytestmark = pytest.mark.slow


@pytest.fixture
def server(make_server: MakeServer) -> RequestHarness:
    """Return a server whose state needs several chunks."""
    server = make_server()
    for number in range(3):
        server.request(write(KvPut(f"k{number}", bytes(400_000))))
    return server


def chunk(body: ReplyBody) -> StateChunk:
    assert isinstance(body, StateChunk), body
    return body


def advance_clock(server: RequestHarness, seconds: float) -> None:
    server.now += seconds
    server.clients.tick(server.now)


def download(server: RequestHarness, save: str) -> int:
    """Fetch all chunks after the first, and return the number of the empty one at the end."""
    return next(number for number in range(1, 20) if not chunk(server.request(SaveRequest(save, number))).data)


def test_first_chunk_has_no_rows_and_the_others_come_in_order(server: RequestHarness) -> None:
    first = chunk(server.request(SaveRequest()))
    assert (first.info.index, export.decode(first.data)) == (server.node.machine.applied, ())
    assert code(server.request(SaveRequest(first.save, 2))) == "not-found"
    assert download(server, first.save) > 2


def test_chunk_in_transit_is_repeated_only_on_another_connection(server: RequestHarness) -> None:
    request = SaveRequest(chunk(server.request(SaveRequest())).save, 1)
    sent = chunk(server.request(request))
    assert code(server.request(request)) == "busy"
    assert server.request(request, connection=b"other") == sent
    server.now += RESEND_S
    assert server.request(request, connection=b"other") == sent


def test_late_requests_leave_the_stream_intact(server: RequestHarness) -> None:
    first = chunk(server.request(SaveRequest(id="a")))
    for number in (1, 2):
        chunk(server.request(SaveRequest(first.save, number)))
    assert server.request(SaveRequest(id="a")) == first
    assert code(server.request(SaveRequest(first.save, 1))) == "not-found"
    chunk(server.request(SaveRequest(first.save, 3)))


def test_repeated_first_request_takes_no_slot(server: RequestHarness) -> None:
    assert len({chunk(server.request(SaveRequest(id="a"))).save for _ in range(MOST + 1)}) == 1
    chunk(server.request(SaveRequest(id="b")))
    assert code(server.request(SaveRequest(id="c"))) == "busy"
    chunk(server.request(SaveRequest(id="a")))


def test_id_finds_only_a_save_of_the_same_token(server: RequestHarness) -> None:
    saving, request = server.clients.api.saving, SaveRequest(id="a")
    assert saving.begin(request, "one", server.now).save != saving.begin(request, "other", server.now).save


def test_finished_save_frees_its_slot_and_still_answers_repeats(server: RequestHarness) -> None:
    first = chunk(server.request(SaveRequest(id="a")))
    last = download(server, first.save)
    for _ in range(MOST):
        chunk(server.request(SaveRequest()))
    assert server.request(SaveRequest(id="a")) == first
    advance_clock(server, IDLE_S)
    assert not chunk(server.request(SaveRequest(first.save, last))).data


def test_repeat_after_a_failed_read_does_not_end_the_backup_early(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    request = SaveRequest(chunk(server.request(SaveRequest())).save, 1)
    monkeypatch.setattr(export, "_encode", Mock(side_effect=StorageError("unreadable")))
    with pytest.raises(StorageError):
        server.clients.api.saving.next_chunk(request, b"c", server.now)
    assert code(server.request(request)) == "not-found"


def test_new_save_takes_the_slot_of_an_idle_one(server: RequestHarness) -> None:
    idle, active = (chunk(server.request(SaveRequest())).save for _ in range(MOST))
    assert code(server.request(SaveRequest())) == "busy"
    advance_clock(server, IDLE_S + 1)
    chunk(server.request(SaveRequest(active, 1, stale=True)))
    chunk(server.request(SaveRequest(stale=True)))
    assert code(server.request(SaveRequest(idle, 1, stale=True))) == "not-found"
    chunk(server.request(SaveRequest(active, 2, stale=True)))


def test_save_that_advances_has_no_time_limit(server: RequestHarness) -> None:
    server.write_all(*(KvPut(f"more{number}", bytes(400_000)) for number in range(12)))
    save = chunk(server.request(SaveRequest())).save
    for number in range(1, 8):
        advance_clock(server, MAX_IDLE_S - 1)
        assert chunk(server.request(SaveRequest(save, number))).data


@pytest.mark.parametrize(("state", "room", "continues"), [(1, 4, True), (1, 1, False), (0, 4, False)])
def test_save_of_a_large_state_outlasts_many_writes_while_the_disk_has_room(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch, state: int, room: int, continues: bool
) -> None:
    monkeypatch.setattr(free_pages, "usage", lambda _: free_pages.FileUsage(state * SOURCE_WAL_LIMIT_BYTES, 0))
    save = chunk(server.request(SaveRequest())).save
    monkeypatch.setattr("coordd.server.requests.backup.wal_bytes", lambda path: 3 * SOURCE_WAL_LIMIT_BYTES)
    monkeypatch.setattr(server.files, "room", lambda: room * SOURCE_WAL_LIMIT_BYTES)
    advance_clock(server, 1)
    assert isinstance(server.request(SaveRequest(save, 1)), StateChunk) is continues


def test_save_that_only_repeats_expires(server: RequestHarness) -> None:
    request = SaveRequest(chunk(server.request(SaveRequest())).save, stale=True)
    advance_clock(server, MAX_IDLE_S - 1)
    chunk(server.request(request))
    advance_clock(server, 2)
    assert code(server.request(request)) == "not-found"


def test_request_for_the_save_of_another_server_is_sent_on(server: RequestHarness) -> None:
    assert code(server.request(SaveRequest("x@other", 1, stale=True))) == "busy"
    assert code(server.request(SaveRequest("x@other", 1))) == "not-found"  # the leader has changed
    own = chunk(server.request(SaveRequest())).save
    server.depose()
    server.run()
    assert code(server.request(SaveRequest("x@other", 1))) == "not-leader"
    chunk(server.request(SaveRequest(own, 1)))


def test_stale_save_of_a_dead_server_starts_over_at_once(make_server: MakeServer) -> None:
    server = make_server(servers=3)
    request = SaveRequest(f"x@{server.peers[0]}", 1, stale=True)
    assert code(server.request(request)) == "busy"
    server.links.unreachable.add(server.peers[0])
    assert code(server.request(request)) == "not-found"


def test_follower_serves_only_stale_saves(make_server: MakeServer) -> None:
    server = make_server()
    server.request(write(KvPut("a", b"")))
    server.depose()
    server.run()
    assert code(server.request(SaveRequest())) == "not-leader"
    assert chunk(server.request(SaveRequest(stale=True))).data


def test_full_disk_allows_only_stale_saves(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = server.node.machine
    machine.commit()
    committed = machine.applied
    server.request(write(KvPut("new", b"")))

    monkeypatch.setattr(machine, "commit", Mock(side_effect=DiskFullError("no space left")))
    assert code(server.request(SaveRequest())) == "busy"
    assert chunk(server.request(SaveRequest(stale=True))).info.index == committed < machine.applied
    monkeypatch.undo()
    server.node.holding = True  # a checkpoint blocks writes
    assert code(server.request(SaveRequest())) == "busy"
    assert chunk(server.request(SaveRequest(stale=True))).info.index == committed
