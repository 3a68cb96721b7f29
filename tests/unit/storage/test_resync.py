"""`--resync` discards a damaged log but keeps its term, vote and acked index, and refuses if they are uncertain."""

from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from coordd.errors import DamagedError, InUseError, StorageError
from coordd.messages.entry import encode_configuration
from coordd.state.file.position import read_configuration
from coordd.state.machine import Machine
from coordd.storage import resync
from coordd.storage.high_water import HighWater, Mark
from coordd.storage.log_store import LogStore
from coordd.storage.resync import KEPT, discard_log
from coordd.types import Configuration, HardState, LogSlice, LogWrite, make_server_id
from tests.support.server.harness import member
from tests.support.state.harness import execute_sql
from tests.support.storage.raft_log import CANDIDATE, NAME, append, crash_at, filled, fingerprint, reopen, scribble


@pytest.fixture
def damaged(tmp_path: Path) -> Path:
    """Return the data directory of a server that voted in term 3, with 9 entries of which one is corrupt."""
    directory = tmp_path / "data"
    store = filled(directory, 9)
    store.write([LogWrite(10, HardState(3, CANDIDATE), None)])
    store.close()
    execute_sql(directory / "raft.db", "UPDATE entries SET data = x'0178' WHERE idx = 5")
    (directory / "state-7-0123456789abcdef0123456789abcdef.db").write_bytes(b"state")
    return directory


def test_resync_empties_the_log_and_keeps_the_acked_index(damaged: Path) -> None:
    before = fingerprint(damaged)
    with pytest.raises(DamagedError, match="--resync"):
        LogStore.open(damaged, NAME)
    assert discard_log(damaged, NAME) == 9
    kept = fingerprint(damaged / KEPT)
    assert kept == {name: before[name] for name in before if name.startswith(("raft.db", "state-"))}
    assert not list(damaged.glob("state-*"))
    store = LogStore.open(damaged, NAME)
    recovered = store.recover()
    assert (recovered.promised, recovered.tail.last) == (9, 0)
    assert (recovered.hard_state.term, recovered.hard_state.vote) == (3, CANDIDATE)
    store.write([LogWrite(1, HardState(3, CANDIDATE), append(1, 1, ["e1"]).slice)])
    store = reopen(store, damaged)
    assert store.recover().promised == 9  # It stays until the log has caught up.


@pytest.mark.parametrize(
    ("lost", "message"), [("", "the only data of its cluster"), ("high_water", "if others have the data")]
)
def test_single_server_cluster_keeps_its_log(tmp_path: Path, lost: str, message: str) -> None:
    store = filled(tmp_path / "data", 1)
    alone = Configuration("c1", "test", (member(make_server_id(NAME, "1" * 32)),))
    store.write([LogWrite(2, HardState(1), LogSlice(2, [encode_configuration(alone)], ((2, 1),)))])
    store.close()
    if lost:
        (tmp_path / "data" / lost).unlink()
    before = fingerprint(tmp_path / "data")
    with pytest.raises(StorageError, match=message):
        discard_log(tmp_path / "data", NAME)
    assert fingerprint(tmp_path / "data") == before


def test_entry_of_a_later_term_completes_the_resync_even_if_that_term_was_known(damaged: Path) -> None:
    discard_log(damaged, NAME)
    store = LogStore.open(damaged, NAME)
    store.write([append(1, 1, ["e1"], term=3)])
    store = reopen(store, damaged)
    assert not store.recover().forgot


@pytest.mark.parametrize("is_started", [False, True])
def test_repeated_resync_keeps_the_files_of_the_first(damaged: Path, is_started: bool) -> None:
    discard_log(damaged, NAME)
    kept = fingerprint(damaged / KEPT)
    if is_started:
        LogStore.open(damaged, NAME).close()
    assert discard_log(damaged, NAME) == 9
    assert fingerprint(damaged / KEPT) == kept


def test_resync_interrupted_between_two_files_keeps_both(damaged: Path) -> None:
    (damaged / KEPT).mkdir()
    [state] = damaged.glob("state-*")
    state.rename(damaged / KEPT / state.name)
    discard_log(damaged, NAME)
    assert {state.name, "raft.db"} <= fingerprint(damaged / KEPT).keys()


def test_resync_of_a_log_with_entries_replaces_the_files_kept_by_the_previous_one(damaged: Path) -> None:
    discard_log(damaged, NAME)
    store = LogStore.open(damaged, NAME)
    store.write([append(1, 1, ["e1"], term=3)])
    store.close()
    discard_log(damaged, NAME)
    assert not list((damaged / KEPT).glob("state-*"))
    assert (damaged / KEPT / "raft.db").exists()


@pytest.mark.parametrize("names", [[NAME], ["s9"], [NAME, "s9"], []])
def test_state_shows_whether_a_server_with_a_damaged_log_is_alone(damaged: Path, names: list[str]) -> None:
    [state] = damaged.glob("state-*")
    if names:  # otherwise the state is unreadable
        state.unlink()
        members = tuple(member(make_server_id(name, "1" * 32)) for name in names)
        with closing(Machine.open(str(state))) as machine:
            machine.apply(1, [(1, encode_configuration(Configuration("c1", "test", members)))])
    with pytest.raises(StorageError, match="the only data") if names == [NAME] else nullcontext():
        discard_log(damaged, NAME, read_configuration)
    assert state.exists() == (names == [NAME])


@pytest.mark.parametrize("survived", ["create", "sync_directory"])
def test_interrupted_resync_can_be_repeated(damaged: Path, survived: str) -> None:
    original = (damaged / "raft.db").read_bytes()

    with crash_at(resync, survived):
        discard_log(damaged, NAME)
    with pytest.raises(DamagedError, match=r"missing.*--resync"):
        LogStore.open(damaged, NAME)
    assert discard_log(damaged, NAME) == 9
    assert (damaged / KEPT / "raft.db").read_bytes() == original
    LogStore.open(damaged, NAME).close()


@pytest.mark.parametrize("offset", [0, 4096])
@pytest.mark.parametrize("zeros", [True, False])
def test_resync_is_refused_with_a_damaged_slot_in_the_mark(damaged: Path, offset: int, zeros: bool) -> None:
    """Some disks return zeros for lost blocks, and that slot may have had the newer acked index."""
    if zeros:
        with (damaged / "high_water").open("r+b") as file:
            file.seek(offset)
            file.write(bytes(512))
    else:
        scribble(damaged / "high_water", offset + 20)
    before = fingerprint(damaged)
    with pytest.raises(DamagedError, match="remove the server from its cluster"):
        discard_log(damaged, NAME)
    assert fingerprint(damaged) == before


def test_resync_is_refused_without_a_mark(damaged: Path) -> None:
    (damaged / "high_water").unlink()
    with pytest.raises(DamagedError, match="add it again"):
        discard_log(damaged, NAME)


def test_resync_accepts_a_mark_with_an_unused_slot(damaged: Path) -> None:
    HighWater.create(damaged / "high_water", Mark(last=4, term=2))
    assert discard_log(damaged, NAME) == 4


def test_data_dir_in_use_is_refused(tmp_path: Path) -> None:
    store = filled(tmp_path / "data", 1)
    with pytest.raises(InUseError):
        discard_log(tmp_path / "data", NAME)
    store.close()


def test_unused_data_dir_is_refused(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="never used"):
        discard_log(tmp_path / "data", NAME)
