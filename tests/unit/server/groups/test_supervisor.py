"""Tests how a server configures, starts, stops and removes its processes for Raft groups."""

import socket
import tomllib
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordd.errors import StorageError
from coordd.messages.client import PROTOCOL_VERSION, Read, ReadResult, Request, Written
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.groups import AddGroup, RemoveGroup
from coordd.messages.query import ResolveToken, TokenRules
from coordd.processes.audit_file import AuditSettings
from coordd.processes.children import wait_for, write_toml
from coordd.server.groups import supervisor as module
from coordd.server.groups.settings import GroupSettings
from coordd.server.groups.supervisor import Child, Groups, Plan, meeting_address, settings_of
from coordd.server.runtime.child_process import start_child
from coordd.server.settings import RaftSettings, ServerSettings, StorageSettings
from coordd.settings.config import load
from coordd.state.schema import GroupRow
from coordd.transport.pipe import Pipe
from coordd.transport.security import ClusterSecret, generate, load_key_file
from coordd.types import Member, make_server_id
from tests.support.server.builders import write
from tests.support.server.harness import MakeServer, RequestHarness

SECRET = "s" * 64
GROUP = GroupRow("metrics", 1, SECRET, "s2", "main", 7)
KEYS = {name: generate() for name in ("s1", "s2", "s3")}
MEMBERS = tuple(
    Member(make_server_id(name, "0" * 32), f"{name}.example:8310", f"{name}.example:8311", pair.public, voter=True)
    for name, pair in KEYS.items()
)
PLAN = Plan(GROUP, MEMBERS, "c1", founded=False)


def own(directory: Path, name: str = "s1", **others: Any) -> ServerSettings:
    return ServerSettings(
        name=name, cluster_name="main", data_dir=directory, join=("s1", "s2"), secret="0" * 64, **others
    )


def written(directory: Path, plan: Plan, settings: ServerSettings) -> GroupSettings:
    """Return the settings that the child process would load."""
    return load(GroupSettings, write_toml(directory / f"{settings.name}.toml", settings_of(plan, settings)))


def test_group_settings_are_derived_from_the_servers(tmp_path: Path) -> None:
    raft = replace(RaftSettings(), priority=900)
    s1, s2 = (written(tmp_path, PLAN, own(tmp_path, name, zone="z1", raft=raft)) for name in ("s1", "s2"))
    assert (s1.name, s1.cluster_name, s1.zone, s1.admit) == ("s1", "metrics", "z1", True)
    assert (s1.raft_address, s1.client_address) == ("0.0.0.0:8320", "0.0.0.0:8321")
    assert s1.join_listen_address == "0.0.0.0:8322"
    assert s1.join == s2.join == ("s1=s1.example:8322", "s2=s2.example:8322", "s3=s3.example:8322")
    assert s1.expected_names == ("s1", "s2", "s3")
    assert s2.raft.priority > s1.raft.priority
    assert (
        written(tmp_path, PLAN._replace(group=GROUP._replace(leader="")), own(tmp_path, raft=raft)).raft.priority == 900
    )
    root = s1.first_cluster
    assert (root.name, root.cluster_id, root.token) == ("main", "c1", SECRET)
    assert [(server.address, server.public_key) for server in root.servers] == [
        (server.client_address, server.public_key) for server in MEMBERS
    ]


def test_existing_group_is_not_bootstrapped_again(tmp_path: Path) -> None:
    settings = written(tmp_path, PLAN._replace(founded=True), own(tmp_path))
    assert settings.expected_names == ()
    assert len(settings.seeds) == 3


def test_group_server_advertises_the_same_host(tmp_path: Path) -> None:
    given = own(tmp_path, raft_advertise="a.example:18310", client_advertise="a.example:18311")
    settings = written(tmp_path, PLAN, given)
    assert (settings.raft_advertised, settings.client_advertised) == ("a.example:18320", "a.example:18321")


def test_settings_reduced_for_a_small_disk_are_raised_to_their_minimum(tmp_path: Path) -> None:
    storage = replace(StorageSettings(), wal_limit_bytes=700_000)
    settings = written(tmp_path, PLAN, own(tmp_path, storage=storage, raft=replace(RaftSettings(), election_ms=700)))
    assert (settings.storage.wal_limit_bytes, settings.raft.election_ms) == (1 << 20, 700)


def test_each_group_has_an_audit_log_of_its_own(tmp_path: Path) -> None:
    settings = written(tmp_path, PLAN, own(tmp_path, audit=AuditSettings(file=tmp_path / "audit.log", reads=True)))
    assert (settings.audit.file, settings.audit.reads) == (tmp_path / "audit-metrics.log", True)
    settings = written(tmp_path, PLAN, own(tmp_path, audit=AuditSettings(file=Path("/dev/null"))))
    assert settings.audit.file == Path("/dev/null")


def test_relative_audit_log_is_next_to_the_servers(tmp_path: Path) -> None:
    settings = written(tmp_path, PLAN, own(tmp_path, audit=AuditSettings(file=Path("logs/audit.log"))))
    assert settings.audit.file == Path.cwd() / "logs/audit-metrics.log"


@pytest.mark.usefixtures("capfd")
def test_group_shares_an_audit_log_on_standard_output(tmp_path: Path) -> None:
    settings = written(tmp_path, PLAN, own(tmp_path, audit=AuditSettings(file=Path("/dev/stdout"))))
    assert settings.audit.file == Path("/dev/stdout")  # although `capfd` has made it a regular file


def test_child_inherits_standard_output(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "audited.py").write_text("def main(): print('an audit line')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    end, process = start_child("audited")
    with end:
        wait_for("the exit", lambda: process.poll() is not None, 60)
    assert capfd.readouterr().out == "an audit line\n"


def test_join_port_collides_with_no_other_port() -> None:
    assert meeting_address("h:8311", "h:8310", 2) == "h:8332"
    assert meeting_address("[::1]:8310", "[::1]:8311", 1) == "[::1]:8322"


def test_group_files_are_private_and_the_key_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[tuple[str, ...]] = []

    def start(*arguments: str) -> tuple[socket.socket, Any]:
        started.append(arguments)
        return socket.socket(), None

    monkeypatch.setattr(module, "start_child", start)
    directory = tmp_path / "groups" / PLAN.directory
    for pair in (KEYS["s1"], KEYS["s2"]):  # the server's key has been rotated since
        module.start_server(directory, PLAN, own(tmp_path), pair).pipe.close()
    assert started == 2 * [("coordd.server.group_main", "--config", str(directory / "server.toml"))]
    assert load_key_file(directory / "server.key") == KEYS["s1"]
    assert ClusterSecret((directory / "secret").read_text())
    assert SECRET not in (directory / "secret").read_text()
    assert {file.stat().st_mode & 0o077 for file in (directory, *directory.iterdir())} == {0}
    assert tomllib.loads((directory / "server.toml").read_text())["name"] == "s1"


# --- processes --------------------------------------------------------------------------------------------------------


class InlineWorker:
    """A worker that runs each job at once, and delivers its result when the loop asks for it."""

    def __init__(self, name: str, wake: Callable[[], None]) -> None:
        self._done: list[Callable[[], None]] = []

    def run(self, work: Callable[[], Any], then: Callable[[Any], None], failed: Callable[[Exception], None]) -> None:
        try:
            result = work()
        except StorageError as error:
            failure = error
            self._done.append(lambda: failed(failure))
        else:
            self._done.append(lambda: then(result))

    def run_once(self) -> None:
        while self._done:
            self._done.pop(0)()

    def close(self) -> None: ...


class FakeProcess:
    def __init__(self, directory: Path, plan: Plan) -> None:
        self.plan = plan
        self.status: int | None = None
        self.killed = False
        self.pipe, self.theirs = map(Pipe, socket.socketpair())
        directory.mkdir(parents=True, exist_ok=True)

    def poll(self) -> int | None:
        return self.status

    def kill(self) -> None:
        self.killed = True

    @property
    def was_asked_to_exit(self) -> bool:
        return self.pipe.poll_target < 0


class GroupsFixture:
    """A leader and its `Groups`, with fake processes."""

    def __init__(self, server: RequestHarness) -> None:
        self.server = server
        self.processes: list[FakeProcess] = []
        self.watched: set[Pipe] = set()
        self.start_error = ""
        self.directory = server.directory / "groups"
        self.groups = self.begin()

    def begin(self) -> Groups:
        deps = replace(
            self.server.deps, watch=lambda pipe, begins: (self.watched.add if begins else self.watched.discard)(pipe)
        )
        return Groups(
            self.server.node,
            deps,
            wake=lambda: None,
            start=self._start,
            send_permissions=self.server.clients.send_permissions,
        )

    def _start(self, directory: Path, plan: Plan) -> Child:
        if self.start_error:
            raise StorageError(self.start_error)
        self.processes.append(FakeProcess(directory, plan))
        return Child(self.processes[-1].pipe, self.processes[-1])

    def tick(self, seconds: float = 0.0) -> None:
        self.server.now += seconds
        self.server.settle()
        for _ in range(3):
            self.groups.tick(self.server.now)
            self.groups.run_once()

    def run(self, command: Any) -> None:
        assert isinstance(self.server.request(write(command)), Written)
        self.tick()

    @property
    def directories(self) -> list[str]:
        return sorted(path.name.partition("-")[0] for path in self.directory.iterdir())


@pytest.fixture
def fixture(make_server: MakeServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[GroupsFixture]:
    monkeypatch.setattr(module, "WorkerThread", InlineWorker)
    fixture = GroupsFixture(make_server(1))
    yield fixture
    for process in fixture.processes:
        process.pipe.close()
        process.theirs.close()


ADD = AddGroup("metrics", "test", SECRET)


def test_cluster_without_groups_starts_nothing(fixture: GroupsFixture) -> None:
    fixture.tick(10)
    assert fixture.processes == []
    assert not fixture.directory.exists()


def test_group_process_runs_while_the_group_exists(fixture: GroupsFixture) -> None:
    fixture.run(ADD)
    (process,) = fixture.processes
    assert process.plan.group.name == "metrics"
    fixture.run(RemoveGroup("metrics"))
    assert process.was_asked_to_exit
    assert fixture.directories == ["metrics"]
    process.status = 0
    fixture.tick()
    assert fixture.directories == []
    fixture.tick(100)
    assert len(fixture.processes) == 1


def test_group_server_receives_the_permissions_of_a_token(fixture: GroupsFixture) -> None:
    fixture.run(ADD)
    (process,) = fixture.processes
    assert fixture.watched == {process.pipe}
    process.theirs.send(encode_request(Request(PROTOCOL_VERSION, 7, "", 1_000, Read(ResolveToken(), "stale"))))
    fixture.groups.receive({process.pipe}, fixture.server.now)
    fixture.tick()
    (reply,) = map(decode_reply, process.theirs.receive())
    assert isinstance(reply.body, ReadResult)
    assert isinstance(reply.body.value, TokenRules)
    assert (reply.id, reply.body.value.enabled) == (7, False)
    process.theirs.close()
    fixture.groups.receive({process.pipe}, fixture.server.now)
    assert fixture.watched == set()


def test_replies_larger_than_the_pipe_are_flushed_without_another_request(fixture: GroupsFixture) -> None:
    fixture.run(ADD)
    (process,) = fixture.processes
    process.pipe.send(bytes(4 << 20))
    received: list[bytes] = []
    for _ in range(100):
        received += process.theirs.receive()
        fixture.tick()
    assert list(map(len, received)) == [4 << 20]


def test_lost_or_failing_group_server_restarts_with_backoff(fixture: GroupsFixture) -> None:
    fixture.run(ADD)
    fixture.processes[0].status = -9
    fixture.tick()
    fixture.tick(0.5)
    assert len(fixture.processes) == 1
    fixture.start_error = "no space left"
    fixture.tick(1)
    fixture.start_error = ""
    fixture.tick(1)
    assert len(fixture.processes) == 1
    fixture.tick(1.5)
    assert len(fixture.processes) == 2


def test_process_that_does_not_exit_is_killed(fixture: GroupsFixture) -> None:
    fixture.run(ADD)
    fixture.run(RemoveGroup("metrics"))
    fixture.tick(5)
    assert not fixture.processes[0].killed
    fixture.tick(6)
    assert fixture.processes[0].killed


def test_all_group_servers_stop_with_this_server(fixture: GroupsFixture) -> None:
    fixture.run(ADD)
    fixture.groups.stop(fixture.server.now)
    (process,) = fixture.processes
    assert process.was_asked_to_exit
    assert not fixture.groups.ended
    process.status = 0
    assert fixture.groups.ended
    fixture.tick(10)
    assert len(fixture.processes) == 1


def test_servers_that_bootstrap_a_group_agree_on_its_members(fixture: GroupsFixture) -> None:
    """The root cluster's voters may change before the group has bootstrapped."""
    fixture.run(ADD)
    (process,) = fixture.processes
    (server,) = fixture.groups.servers.values()
    server.plan = server.plan._replace(members=MEMBERS)
    fixture.run(AddGroup("other", "test", SECRET))
    assert process.was_asked_to_exit
    process.status = 0
    fixture.tick()
    assert sorted(started.plan.group.name for started in fixture.processes) == ["metrics", "metrics", "other"]
    assert fixture.processes[-1].plan.members != MEMBERS


def test_initial_members_that_change_during_startup_count_too(fixture: GroupsFixture) -> None:
    assert isinstance(fixture.server.request(write(ADD)), Written)
    fixture.groups.tick(fixture.server.now)
    (process,), (server,) = fixture.processes, fixture.groups.servers.values()
    assert server.starting
    server.plan = server.plan._replace(members=MEMBERS)
    fixture.groups.run_once()
    assert process.was_asked_to_exit


def test_removed_groups_files_are_deleted_after_a_restart(fixture: GroupsFixture) -> None:
    fixture.run(ADD)
    fixture.run(AddGroup("other", "test", SECRET))
    fixture.groups.stop(fixture.server.now)
    assert isinstance(fixture.server.request(write(RemoveGroup("metrics"))), Written)
    fixture.groups = fixture.begin()
    fixture.tick()
    assert fixture.directories == ["other"]


def test_stale_state_removes_no_group(fixture: GroupsFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    fixture.run(ADD)
    node = fixture.server.node
    with monkeypatch.context() as behind:
        behind.setattr(node, "age", lambda now: 60.0)
        fixture.run(RemoveGroup("metrics"))
        fixture.tick(30)
        assert not fixture.processes[0].was_asked_to_exit
        behind.setattr(node, "age", lambda now: None)
        fixture.tick(300)
        assert not fixture.processes[0].was_asked_to_exit
    fixture.tick()
    assert fixture.processes[0].was_asked_to_exit
