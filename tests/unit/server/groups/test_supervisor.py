"""This server's part of each group: its settings, when its process runs, and when its files are deleted."""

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
from coordd.processes.children import write_toml
from coordd.server.groups import supervisor as module
from coordd.server.groups.settings import GroupSettings
from coordd.server.groups.supervisor import Child, Groups, Plan, meeting_address, settings_of
from coordd.server.settings import RaftSettings, ServerSettings, StorageSettings
from coordd.settings.config import load
from coordd.state.schema import GroupRow
from coordd.transport.pipe import Pipe
from coordd.transport.security import ClusterSecret, generate, load_key_file
from coordd.types import Member, make_server_id
from tests.unit.server.builders import write
from tests.unit.server.support import MakeServer, RequestHarness, raise_level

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
    """The settings as the child reads them."""
    return load(GroupSettings, write_toml(directory / f"{settings.name}.toml", settings_of(plan, settings)))


def test_the_settings_of_a_groups_server_follow_from_those_of_this_one(tmp_path: Path) -> None:
    raft = replace(RaftSettings(), priority=900)
    one, two = (written(tmp_path, PLAN, own(tmp_path, name, zone="z1", raft=raft)) for name in ("s1", "s2"))
    assert (one.name, one.cluster_name, one.zone, one.admit) == ("s1", "metrics", "z1", True)
    assert (one.raft_address, one.client_address) == ("0.0.0.0:8320", "0.0.0.0:8321")
    assert one.join_listen_address == "0.0.0.0:8322"
    assert one.join == two.join == ("s1=s1.example:8322", "s2=s2.example:8322", "s3=s3.example:8322")
    assert one.expected_names == ("s1", "s2", "s3")
    assert two.raft.priority > one.raft.priority
    assert (
        written(tmp_path, PLAN._replace(group=GROUP._replace(leader="")), own(tmp_path, raft=raft)).raft.priority == 900
    )
    first = one.first_cluster
    assert (first.name, first.cluster_id, first.token) == ("main", "c1", SECRET)
    assert [(each.address, each.public_key) for each in first.servers] == [
        (each.client_address, each.public_key) for each in MEMBERS
    ]


def test_existing_group_is_not_bootstrapped_again(tmp_path: Path) -> None:
    settings = written(tmp_path, PLAN._replace(founded=True), own(tmp_path))
    assert settings.expected_names == ()
    assert len(settings.seeds) == 3


def test_where_others_reach_this_server_they_reach_the_groups_server_too(tmp_path: Path) -> None:
    given = own(tmp_path, raft_advertise="a.example:18310", client_advertise="a.example:18311")
    settings = written(tmp_path, PLAN, given)
    assert (settings.raft_advertised, settings.client_advertised) == ("a.example:18320", "a.example:18321")


def test_a_server_on_a_small_disk_can_have_groups(tmp_path: Path) -> None:
    """What was reduced below the least that a file may say."""
    storage = replace(StorageSettings(), wal_limit_bytes=700_000)
    settings = written(tmp_path, PLAN, own(tmp_path, storage=storage, raft=replace(RaftSettings(), election_ms=700)))
    assert (settings.storage.wal_limit_bytes, settings.raft.election_ms) == (1 << 20, 700)


def test_each_group_has_an_audit_log_of_its_own(tmp_path: Path) -> None:
    settings = written(tmp_path, PLAN, own(tmp_path, audit=AuditSettings(file=tmp_path / "audit.log", reads=True)))
    assert (settings.audit.file, settings.audit.reads) == (tmp_path / "audit-metrics.log", True)
    settings = written(tmp_path, PLAN, own(tmp_path, audit=AuditSettings(file=Path("/dev/null"))))
    assert settings.audit.file == Path("/dev/null")


def test_servers_meet_at_a_port_that_none_of_them_has() -> None:
    assert meeting_address("h:8311", "h:8310", 2) == "h:8332"
    assert meeting_address("[::1]:8310", "[::1]:8311", 1) == "[::1]:8322"


def test_the_files_are_for_this_user_alone_and_the_key_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[tuple[str, ...]] = []

    def start(*arguments: str) -> tuple[socket.socket, Any]:
        started.append(arguments)
        return socket.socket(), None

    monkeypatch.setattr(module, "start_child", start)
    directory = tmp_path / "groups" / PLAN.directory
    for pair in (KEYS["s1"], KEYS["s2"]):  # the server has got another key since
        module.start_server(directory, PLAN, own(tmp_path), pair).pipe.close()
    assert started == 2 * [("coordd.server.group_main", "--config", str(directory / "server.toml"))]
    assert load_key_file(directory / "server.key") == KEYS["s1"]
    assert ClusterSecret((directory / "secret").read_text())
    assert SECRET not in (directory / "secret").read_text()
    assert {file.stat().st_mode & 0o077 for file in (directory, *directory.iterdir())} == {0}
    assert tomllib.loads((directory / "server.toml").read_text())["name"] == "s1"


# --- processes --------------------------------------------------------------------------------------------------------


class AtOnce:
    """In place of the thread: the work is done when it is given, and its result waits for the loop."""

    def __init__(self, name: str, wake: Callable[[], None]) -> None:
        self._done: list[Callable[[], None]] = []

    def run(self, work: Callable[[], Any], then: Callable[[Any], None], failed: Callable[[Exception], None]) -> None:
        try:
            result = work()
        except StorageError as error:
            fault = error
            self._done.append(lambda: failed(fault))
        else:
            self._done.append(lambda: then(result))

    def turn(self) -> None:
        while self._done:
            self._done.pop(0)()

    def close(self) -> None: ...


class Process:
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
    def told_to_end(self) -> bool:
        return self.pipe.poll_target < 0


class Stage:
    """A server that leads, and its groups."""

    def __init__(self, server: RequestHarness) -> None:
        self.server = server
        self.processes: list[Process] = []
        self.watched: set[Pipe] = set()
        self.fault = ""
        self.directory = server.directory / "groups"
        raise_level(server)
        self.groups = self.begin()

    def begin(self) -> Groups:
        ports = replace(
            self.server.deps,
            watch=lambda pipe, begins: (self.watched.add if begins else self.watched.discard)(pipe),
        )
        return Groups(
            self.server.node,
            ports,
            wake=lambda: None,
            start=self._start,
            send_permissions=self.server.clients.send_permissions,
        )

    def _start(self, directory: Path, plan: Plan) -> Child:
        if self.fault:
            raise StorageError(self.fault)
        self.processes.append(Process(directory, plan))
        return Child(self.processes[-1].pipe, self.processes[-1])

    def tick(self, seconds: float = 0.0) -> None:
        self.server.now += seconds
        self.server.settle()
        for _ in range(3):
            self.groups.tick(self.server.now)
            self.groups.turn()

    def run(self, command: Any) -> None:
        assert isinstance(self.server.request(write(command)), Written)
        self.tick()

    @property
    def directories(self) -> list[str]:
        return sorted(one.name.partition("-")[0] for one in self.directory.iterdir())


@pytest.fixture
def stage(make_server: MakeServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Stage]:
    monkeypatch.setattr(module, "WorkerThread", AtOnce)
    stage = Stage(make_server(1))
    yield stage
    for process in stage.processes:
        process.pipe.close()
        process.theirs.close()


ADD = AddGroup("metrics", "test", SECRET)


def test_a_cluster_without_groups_starts_nothing(stage: Stage) -> None:
    stage.tick(10)
    assert stage.processes == []
    assert not stage.directory.exists()


def test_a_server_runs_beside_this_one_while_there_is_a_group(stage: Stage) -> None:
    stage.run(ADD)
    (process,) = stage.processes
    assert process.plan.group.name == "metrics"
    stage.run(RemoveGroup("metrics"))
    assert process.told_to_end
    assert stage.directories == ["metrics"]
    process.status = 0
    stage.tick()
    assert stage.directories == []
    stage.tick(100)
    assert len(stage.processes) == 1


def test_group_server_receives_the_permissions_of_a_token(stage: Stage) -> None:
    stage.run(ADD)
    (process,) = stage.processes
    assert stage.watched == {process.pipe}
    process.theirs.send(encode_request(Request(PROTOCOL_VERSION, 7, "", 1_000, Read(ResolveToken(), "stale"))))
    stage.groups.take_in({process.pipe}, stage.server.now)
    stage.tick()
    (reply,) = map(decode_reply, process.theirs.receive())
    assert isinstance(reply.body, ReadResult)
    assert isinstance(reply.body.value, TokenRules)
    assert (reply.id, reply.body.value.enabled) == (7, False)
    process.theirs.close()
    stage.groups.take_in({process.pipe}, stage.server.now)
    assert stage.watched == set()


def test_more_answers_than_the_pipe_holds_arrive_without_another_question(stage: Stage) -> None:
    stage.run(ADD)
    (process,) = stage.processes
    process.pipe.send(bytes(4 << 20))
    received: list[bytes] = []
    for _ in range(100):
        received += process.theirs.receive()
        stage.tick()
    assert list(map(len, received)) == [4 << 20]


def test_lost_or_failing_group_server_restarts_with_backoff(stage: Stage) -> None:
    stage.run(ADD)
    stage.processes[0].status = -9
    stage.tick()
    stage.tick(0.5)
    assert len(stage.processes) == 1
    stage.fault = "no space left"
    stage.tick(1)
    stage.fault = ""
    stage.tick(1)
    assert len(stage.processes) == 1
    stage.tick(1.5)
    assert len(stage.processes) == 2


def test_one_that_does_not_end_is_killed(stage: Stage) -> None:
    stage.run(ADD)
    stage.run(RemoveGroup("metrics"))
    stage.tick(5)
    assert not stage.processes[0].killed
    stage.tick(6)
    assert stage.processes[0].killed


def test_all_group_servers_stop_with_this_server(stage: Stage) -> None:
    stage.run(ADD)
    stage.groups.stop(stage.server.now)
    (process,) = stage.processes
    assert process.told_to_end
    assert not stage.groups.ended
    process.status = 0
    assert stage.groups.ended
    stage.tick(10)
    assert len(stage.processes) == 1


def test_servers_that_bootstrap_a_group_agree_on_its_members(stage: Stage) -> None:
    """The voters of this cluster may have changed before all have met."""
    stage.run(ADD)
    (process,) = stage.processes
    (server,) = stage.groups.servers.values()
    server.plan = server.plan._replace(members=MEMBERS)
    stage.run(AddGroup("other", "test", SECRET))
    assert process.told_to_end
    process.status = 0
    stage.tick()
    assert sorted(one.plan.group.name for one in stage.processes) == ["metrics", "metrics", "other"]
    assert stage.processes[-1].plan.members != MEMBERS


def test_initial_members_that_change_during_startup_count_too(stage: Stage) -> None:
    assert isinstance(stage.server.request(write(ADD)), Written)
    stage.groups.tick(stage.server.now)
    (process,), (server,) = stage.processes, stage.groups.servers.values()
    assert server.starting
    server.plan = server.plan._replace(members=MEMBERS)
    stage.groups.turn()
    assert process.told_to_end


def test_a_removed_groups_files_are_deleted_after_a_restart(stage: Stage) -> None:
    stage.run(ADD)
    stage.run(AddGroup("other", "test", SECRET))
    stage.groups.stop(stage.server.now)
    assert isinstance(stage.server.request(write(RemoveGroup("metrics"))), Written)
    stage.groups = stage.begin()
    stage.tick()
    assert stage.directories == ["other"]


def test_a_state_that_may_lag_deletes_nothing(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    stage.run(ADD)
    node = stage.server.node
    with monkeypatch.context() as behind:
        behind.setattr(node, "age", lambda now: 60.0)
        stage.run(RemoveGroup("metrics"))
        stage.tick(30)
        assert not stage.processes[0].told_to_end
        behind.setattr(node, "age", lambda now: None)
        stage.tick(300)
        assert not stage.processes[0].told_to_end
    stage.tick()
    assert stage.processes[0].told_to_end
