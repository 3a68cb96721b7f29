"""Export of the state in chunks, and loading those chunks into a new file."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from coordd.client.transactions import put
from coordd.errors import DamagedError, InvalidError, StorageError
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.acl import AclRemovePolicy, AclSetToken, LoginClaims
from coordd.messages.archive import ArchiveInfo, BeginRestore, RestoreRows
from coordd.messages.coordinate import Coordinate
from coordd.messages.datacenter import InviteDatacenter, Offer, RenewDatacenter
from coordd.messages.entry import encode_configuration
from coordd.messages.groups import MoveKeys
from coordd.messages.key_quotas import SetQuota
from coordd.messages.key_versions import EnableVersions
from coordd.messages.keyspace import SetHistory
from coordd.messages.lock import AcquireLocks, LockUser, WantedLock
from coordd.messages.mirror import CopiedKey, CopiedTo, CopyKeys, CopyPart, FollowKeys, ListCopies, Mirrors
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.timeline import Before
from coordd.messages.two_phase import PauseCommits
from coordd.state.backups.archived_rows import has_indexes_in_use
from coordd.state.backups.export import Export
from coordd.state.backups.loading import load
from coordd.state.keys.versions.schema import VersionEpochRow
from coordd.state.limits import Limits
from coordd.state.schema import ARCHIVED
from coordd.types import Configuration
from tests.support.state.harness import StateHarness, rows
from tests.unit.state import raft_groups, recording

pytestmark = pytest.mark.slow


EXTRA_COMMANDS: list[c.Command] = [
    c.Register(
        "details",
        "10.0.0.1",
        services=(c.ServiceDefinition("proxy", "web-proxy"),),
        checks=(c.CheckDefinition("tcp", "TCP"),),
        service_details=(c.ServiceDetails("proxy", "connect-proxy", "web", "{}"),),
        check_details=(c.CheckDetails("tcp", "{}"),),
        external=True,
    ),
    c.UpdateCoordinates((("details", Coordinate()),)),
    PutPreparedQuery("q15", PreparedQuery("web", "targets", datacenters=("dc2",)), as_targets=True),
    SetHistory(),
    c.KvPut("expiring", b"", ttl_ms=1_000, expires_at=1),
    c.KvPut("event", b""),
    c.KvDelete("event"),
    SetHistory(keep_bytes=1 << 20),
    *(c.KvPut("displacing", bytes([number]) * (1 << 19)) for number in range(4)),
    c.Register("run", "10.0.0.2", "11111111-2222-3333-4444-555555555555", run=c.AgentRun("r1")),
    msgspec.structs.replace(recording.D7, shown_hash=b"7" * 32, offer=Offer("o7")),
    InviteDatacenter(bytes(32), 1 << 62, Offer("invited")),
    recording.G8,
    RenewDatacenter("metrics", "c8", recording.THERE),
    MoveKeys("moved/", "metrics"),
    c.BringPast(1, (Before(1, "node", "n", "joined", "n", accessor="a", author="ci"),)),
    AclSetToken("user", b"\x91" * 32, "ann", method="builtin/etcd-user"),
    c.AclPutToken("user", b"\x92" * 32, (), "ann"),
    AclSetToken("claims", b"\x93" * 32, method="ci", claims=LoginClaims({"user": "ann"}, {})),
]
"""Commands that fill the tables that the applied part of the recorded log leaves empty."""
TWO_PHASE_TABLES = {"intents", "commits", "commit_pauses"}
"""No single cluster has rows in all of these."""


@pytest.fixture
def full(tmp_path: Path) -> Iterator[StateHarness]:
    """Yield a state with rows in every table that a command can fill."""
    state = StateHarness(str(tmp_path / "full.db"))
    recorded = recording.load(recording.file_of(levels.SUPPORTED))
    first_removal = recording.index_of(AclRemovePolicy("p1"))
    state.machine.apply(1, [(line.term, bytes.fromhex(line.entry)) for line in recorded[: first_removal - 1]])
    state.time = state.machine.state_time
    state.done(EnableVersions("event"))
    state.done(SetQuota("limited/", 1 << 20))
    state.machine._rows.version_epochs.put(VersionEpochRow(1, 1, 1, "", ""))  # a restore would empty other tables
    for command in EXTRA_COMMANDS:
        state.done(command)
    state.done(c.NoteLeader(state.term, "alpha"))
    state.done(c.SetServerStatus(recording.SERVERS[0].id, "warning"))
    _follow(state)
    for session in ("holder", "waiter"):
        state.grant(c.LockAcquire("native", state.session(session, owner="t1"), wait_ms=60_000))
    state.run(c.AcquireLocks("holder", (WantedLock("lost"),), user=recording.USER))
    state.done(c.ForceLockRelease("lost", "it hangs"))
    state.done(BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)))
    state.done(RestoreRows("r", 0, chunk("kv", ("a", 0, 1, 1, 0, 1, "", b""))))
    # One session more than a command destroys, so that one remains pending.
    expired = tuple((state.session(f"expired-{number}"), state.index) for number in range(Limits().portion + 1))
    state.done(c.ExpireSessions(state.term, expired))
    yield state
    state.close()


def _follow(state: StateHarness) -> None:
    """Start a mirror with one conflicting key and one key in doubt."""
    for key in ("copied/1", "copied/2"):
        state.done(c.KvPut(key, b"own"))
    state.done(FollowKeys("copied/", "dc2"))
    middle, end = CopiedTo("x:0", 70, 0, 7, "copied/2"), CopiedTo("x:0", 70, 0, 7, "", True)
    for to, changes in (middle, (CopiedKey("copied/1", b"there"),)), (end, ()):
        copies = state.get(Mirrors, ListCopies())
        state.done(CopyKeys("copied/", "dc2", CopyPart(copies.copies[0].position, to, 0, "x", changes, page=True)))


def chunk(table: str, *table_rows: tuple[Any, ...]) -> bytes:
    return msgspec.msgpack.encode([[table, table_rows]])


def chunks(path: Path, *, whole: bool = False) -> list[bytes]:
    with closing(Export(path, whole=whole)) as export:
        return list(iter(export.next, b""))


def tables_of(encoded: list[bytes]) -> list[str]:
    return [name for data in encoded for name, _ in msgspec.msgpack.decode(data)]


def test_state_loaded_from_all_chunks_is_equal_and_continues_alike(full: StateHarness, tmp_path: Path) -> None:
    empty = {name for name, count in full.machine.row_counts.items() if not count and not name.startswith("restored_")}
    assert empty == TWO_PHASE_TABLES, "EXTRA_COMMANDS lacks a command that fills these tables"
    with closing(load(tmp_path / "new.db", chunks(tmp_path / "full.db", whole=True))) as loaded:
        assert loaded.digest == full.machine.digest
        assert rows(loaded) == rows(full.machine)
        full.done(c.KvPut("next", b"1"))
        loaded.apply(loaded.applied + 1, full.log[-1:])
        assert loaded.digest == full.machine.digest


def test_transaction_in_progress_is_loaded_whole(tmp_path: Path) -> None:
    root, group = raft_groups.clusters()
    raft_groups.prepare(group, "t", put(raft_groups.A, b"1"))
    root.run(raft_groups.decision(root))
    root.done(PauseCommits("backup", 10_000))
    filled = set()
    for name, state in (("main", root), ("metrics", group)):
        with closing(StateHarness(str(tmp_path / f"{name}.db"))) as on_disk:
            configuration = encode_configuration(Configuration(f"id-of-{name}", name, (raft_groups.member(1),)))
            on_disk.machine.apply(1, [(1, configuration), *state.log])
            with closing(load(tmp_path / f"new-{name}.db", chunks(tmp_path / f"{name}.db", whole=True))) as loaded:
                assert (loaded.digest, rows(loaded)) == (state.machine.digest, rows(state.machine))
                filled |= {table for table, count in loaded.row_counts.items() if count}
    assert filled >= TWO_PHASE_TABLES


def test_unarchived_tables_are_exported_last_and_only_on_request(full: StateHarness, tmp_path: Path) -> None:
    path = tmp_path / "full.db"
    archived = chunks(path)
    assert set(tables_of(archived)) == {name for name in ARCHIVED if full.machine.row_counts[name]}
    whole = chunks(path, whole=True)
    assert whole[: len(archived)] == archived
    assert not ARCHIVED & set(tables_of(whole[len(archived) :]))
    with closing(Export(path, whole=True)) as export:
        assert [export.other for _ in iter(export.next, b"")] == [n >= len(archived) for n in range(len(whole))]


@pytest.mark.parametrize(("count", "size", "expected"), [(1_801, 0, [1_800, 1]), (4, 300_000, [2, 2])])
def test_chunk_is_bounded_in_rows_and_bytes(tmp_path: Path, count: int, size: int, expected: list[int]) -> None:
    state = StateHarness(str(tmp_path / "state.db"))
    for number in range(count):
        state.done(c.KvPut(f"k{number}", bytes(size)))
    state.close()
    decoded = [msgspec.msgpack.decode(chunk) for chunk in chunks(tmp_path / "state.db")]
    assert [(name, len(some)) for ((name, some),) in decoded] == [("kv", length) for length in expected]


def test_large_row_gets_its_own_chunk(tmp_path: Path) -> None:
    """Otherwise a restore could not fit the chunk into one command."""
    state = StateHarness(str(tmp_path / "state.db"))
    for key, size in (("a", 300_000), ("b", Limits().value_bytes), ("c", 1)):
        state.done(c.KvPut(key, bytes(size)))
    state.close()
    decoded = [msgspec.msgpack.decode(chunk) for chunk in chunks(tmp_path / "state.db")]
    assert [[row[0] for row in some] for ((_, some),) in decoded] == [["a"], ["b"], ["c"]]


def test_non_ascii_text_counts_in_bytes_towards_the_size_of_a_chunk(tmp_path: Path) -> None:
    state = StateHarness(str(tmp_path / "state.db"))
    for number in range(1_700):
        state.done(c.KvPut(f"a{number}" + "配置" * 84, b""))
    state.done(c.KvPut("b", bytes(500_000)))
    state.close()
    assert max(map(len, chunks(tmp_path / "state.db"))) <= 1 << 20


def test_file_without_a_state_is_not_exported(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    with pytest.raises(StorageError, match=r"state\.db can't be read"):
        Export(path)
    StateHarness(str(path)).close()
    with pytest.raises(StorageError, match=r"state\.db holds no state yet"):
        Export(path)
    path.write_bytes(b"no database" * 1_000)
    with pytest.raises(DamagedError, match="not a database"):
        Export(path)


def test_export_fails_on_a_damaged_page(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    state = StateHarness(str(path))
    state.done(c.KvPut("a", b"1"))
    state.close()
    with closing(sqlite3.connect(path)) as connection:
        (page,) = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'kv'").fetchone()
        (size,) = connection.execute("PRAGMA page_size").fetchone()
    with path.open("r+b") as file:
        file.seek((page - 1) * size)
        file.write(b"\xff" * size)
    with closing(Export(path)) as export, pytest.raises(DamagedError, match="malformed"):
        list(iter(export.next, b""))


def test_table_of_a_later_version_is_not_loaded(tmp_path: Path) -> None:
    with pytest.raises(InvalidError, match="this version knows no table 'later'"):
        load(tmp_path / "state.db", [chunk("later", ("a", 1))])


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"\xff", "a chunk of the backup can't be decoded"),
        (chunk("kv", ("a", 1)), "a row does not fit table kv"),
        (chunk("kv", ("a", "0", 1, 1, 0, 1, "", b"")), "a row does not fit table kv"),
        (chunk("kv", ("a", 1 << 63, 1, 1, 0, 1, "", b"")), "a number in table kv is out of range"),
    ],
)
def test_invalid_row_is_refused(tmp_path: Path, data: bytes, text: str) -> None:
    with pytest.raises(InvalidError, match=text):
        load(tmp_path / "state.db", [data])


def test_unique_constraint_violation_leaves_the_file_empty(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    twins = [(name, "ff", "", "[]", 0, 1, 1) for name in ("one", "two")]
    with pytest.raises(InvalidError, match="violate a unique constraint"):
        load(path, [chunk("kv", ("a", 0, 1, 1, 0, 1, "", b"")), chunk("tokens", *twins)])
    state = StateHarness(str(path))
    assert not any(state.machine.row_counts.values())


ACQUIRE = AcquireLocks("s1", (WantedLock("job"),), user=LockUser("host"))


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        pytest.param((), False, id="unused"),
        pytest.param((SetHistory(),), True, id="history"),
        pytest.param((SetHistory(), SetHistory(enabled=False)), False, id="history disabled"),
        pytest.param((c.KvPut("job", b"", acquire="s1"),), False, id="Consul's lock"),
        pytest.param((ACQUIRE,), True, id="lock"),
        pytest.param((ACQUIRE, c.DestroySession("s1")), True, id="past lock"),
    ],
)
def test_state_and_archived_rows_agree_on_indexes_in_use(
    tmp_path: Path, commands: tuple[c.Command, ...], expected: bool
) -> None:
    path = tmp_path / "state.db"
    with closing(StateHarness(str(path), level=levels.SUPPORTED)) as state:
        state.node()
        state.session()
        for command in commands:
            assert not isinstance(state.run(command), c.Failure)
        tables = {table.name: list(table.rows()) for table in state.machine._rows.tables}
    assert has_indexes_in_use(tables.__getitem__) is expected
    with closing(Export(path)) as export:
        assert export.indexes_in_use is expected
