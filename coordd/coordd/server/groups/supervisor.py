"""Run this host's member of each Raft group: a complete server, as a child process.

    DATA/groups/metrics-812/    the group "metrics", added by log entry 812
        server.toml             its settings, derived from this server's
        server.key, secret
        data/                   its `data_dir`

The children on all hosts discover each other and bootstrap with the group's shared secret, like any
other cluster. Twice a second this server sends each child the root cluster's membership, which the
group's leader follows (`leader/group_voters.py`), and gets the group's status in return. A child
resolves tokens through this server (`rpc/delegated_acl.py`), and exits with it.

A removed group's directory is deleted only once the local state is known to have been up to date
without that group. A lagging or lost state never causes a deletion.
"""

import math
import shutil
from collections.abc import Callable, Collection
from dataclasses import asdict
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeAlias

from coordd.messages.client import Reply, ReplyBody, Request
from coordd.messages.codec import decode_request, encode_reply
from coordd.messages.datacenter import ServerElsewhere
from coordd.messages.reports import ClusterStatus, RootView
from coordd.processes.children import describe_exit, toml_lines
from coordd.processes.file_access import exists, is_file, own_descriptor
from coordd.resolver.hosts import is_wildcard
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.groups.pipe_messages import decode_status, encode_report
from coordd.server.groups.settings import DIRECTORY
from coordd.server.rpc.delegated_acl import REPORT_MARKER
from coordd.server.runtime.child_process import MAX_BACKOFF_S, Process, Restarts, start_child
from coordd.server.runtime.worker_thread import WorkerThread
from coordd.server.settings import ServerSettings
from coordd.settings.config import describe
from coordd.state.groups import address_of
from coordd.state.schema import GroupRow
from coordd.storage.files import prepare_directory, write_durably
from coordd.transport.pipe import Pipe
from coordd.transport.security import KeyPair, key_file_text
from coordd.types import Member, server_name

_LEADS, _FOLLOWS = 200, 100
"""The priorities of the server that should lead a group, and of the others."""
_END_S = 10.0
"""How long a child may take to exit. It terminates itself after five seconds."""
_REPORT_S, _FRESH_S = 0.5, 3.0
"""The interval between reports to a child, and how long its reply is used."""
_REMOVED_S = 60.0
"""How long a removed server's last membership counts as current, so that its groups can follow."""
_LEADERLESS_S = 10.0
"""How long a child may lack a leader before it is restarted with newer join addresses."""


class Plan(NamedTuple):
    """The desired configuration of this host's member of a group."""

    group: GroupRow
    members: tuple[Member, ...]
    """The voters of the root cluster, which bootstrap the group. After that, all its members: the
    group may still depend on one that no longer votes."""
    cluster_id: str
    """The ID of the root cluster."""
    founded: bool
    """Whether the group has already been reached. If so, it is not bootstrapped again."""

    @property
    def directory(self) -> str:
        """Return the name of the group's directory. A group that is added again gets a new one."""
        return f"{self.group.name}-{self.group.create_index}"

    @property
    def join_addresses(self) -> list[str]:
        """Return the setting `join`, which must be identical on all servers that bootstrap the
        group."""
        number = self.group.number
        addresses = (
            (member.name, meeting_address(member.raft_address, member.client_address, number))
            for member in self.members
        )
        return [f"{name}={address}" for name, address in sorted(addresses)]


def meeting_address(raft_address: str, client_address: str, number: int) -> str:
    """Return the join address of a group's server, which uses the next free port."""
    raft, client = (address_of(address, number) for address in (raft_address, client_address))
    host, _, taken = raft.rpartition(":")
    port = int(client.rpartition(":")[2]) + 1
    return f"{host}:{port + (port == int(taken))}"


def settings_of(plan: Plan, own: ServerSettings) -> dict[str, Any]:
    """Return the settings of a group's server. `own` holds the parent's settings."""
    group = plan.group
    addresses = {
        "raft_address": address_of(own.raft_address, group.number),
        "client_address": address_of(own.client_address, group.number),
        "meeting_address": meeting_address(own.raft_address, own.client_address, group.number),
    }
    for key, address in (("raft_advertise", own.raft_advertised), ("client_advertise", own.client_advertised)):
        if not is_wildcard(address):
            addresses[key] = address_of(address, group.number)
    raft = _table(own.raft)
    if group.leader:  # otherwise the group inherits this server's priority
        raft["priority"] = _LEADS if group.leader == own.name else _FOLLOWS
    return {
        "name": own.name,
        "cluster_name": group.name,
        "data_dir": "data",
        "key_file": "server.key",
        "secret_file": "secret",
        **addresses,
        "join": plan.join_addresses,
        "expect": 0 if plan.founded else len(plan.members),
        "admit": True,
        "zone": own.zone,
        "log_format": own.log_format,
        "log_level": own.log_level,
        "raft": raft,
        "storage": _table(own.storage),
        "clients": _table(own.clients),
        "limits": _table(own.limits),
        "audit": _audit(own, group.name),
        "first_cluster": {
            "name": group.known_as,
            "cluster_id": plan.cluster_id,
            "token": group.secret,
            "servers": [{"address": member.client_address, "public_key": member.public_key} for member in plan.members],
        },
    }


def _table(settings: Any) -> dict[str, Any]:
    """Return a settings table as it is written to a file. A value that autosizing lowered below the
    allowed minimum is written as that minimum; the child lowers it again."""
    minimum = {row.key: row.setting.minimum for row in describe(type(settings)) if row.setting.minimum is not None}
    return {
        key: max(value, minimum[key]) if key in minimum else value
        for key, value in asdict(settings).items()
        if value is not None
    }


def _audit(own: ServerSettings, group: str) -> dict[str, Any]:
    """Return the settings of the group's audit log, a file next to this server's. Devices, pipes,
    standard output and standard error are shared."""
    file = own.audit.file and own.audit.file.absolute()  # the group's settings are in another directory
    if file is not None and own_descriptor(file) not in (1, 2) and (is_file(file) or not exists(file)):
        file = file.with_name(f"{file.stem}-{group}{file.suffix}")
    return _table(own.audit) | ({"file": file} if file is not None else {})


class Child(NamedTuple):
    """A running group server. It exits when `pipe` is closed."""

    pipe: Pipe
    process: Process


def start_server(directory: Path, plan: Plan, own: ServerSettings, pair: KeyPair) -> Child:
    """Write the files of a group's server, and start it. Raises: StorageError, OSError."""
    prepare_directory(directory.parent)
    prepare_directory(directory)
    if not exists(directory / "server.key"):
        write_durably(directory / "server.key", key_file_text(pair).encode())
    write_durably(directory / "secret", sha256(f"coordd group {plan.group.secret}".encode()).hexdigest().encode())
    write_durably(directory / "server.toml", "\n".join(toml_lines(settings_of(plan, own))).encode())
    end, process = start_child("coordd.server.group_main", "--config", str(directory / "server.toml"))
    return Child(Pipe(end), process)


def _reply(pipe: Pipe, number: int, body: ReplyBody) -> None:
    pipe.send(encode_reply(Reply(number, body)))


Watch: TypeAlias = Callable[[Pipe, bool], None]


class Start(Protocol):
    def __call__(self, directory: Path, plan: Plan) -> Child: ...


class _Server:
    """This host's member of one group."""

    def __init__(self, plan: Plan, watch: Watch) -> None:
        self.plan = plan
        self._watch = watch
        self.child: Child | None = None
        self.starting = False
        self.restarts = Restarts()
        self.started_at = 0.0
        self.kill_at: float | None = None
        """When to kill the child, if it was asked to exit."""
        self.join_addresses: list[str] = []
        """The setting `join` with which the child was started."""
        self.status: ClusterStatus | None = None
        self.reported_at = self.had_leader_at = -math.inf

    @property
    def runs(self) -> bool:
        return self.starting or (self.child is not None and self.child.process.poll() is None)

    def agrees(self, plan: Plan) -> bool:
        """Return whether this plan names the same bootstrap servers."""
        return plan.founded or plan.join_addresses == self.plan.join_addresses

    def end(self, now: float) -> None:
        """Ask the child to transfer leadership and exit."""
        if self.child is not None and self.kill_at is None:
            self.release_child(self.child)
            self.kill_at = now + _END_S

    def release_child(self, child: Child) -> None:
        self._watch(child.pipe, False)
        child.pipe.close()


class Groups:
    """Supervises all group servers on this host. Owned by the loop thread."""

    def __init__(
        self,
        node: Node,
        deps: Deps,
        *,
        wake: Callable[[], None],
        start: Start,
        send_permissions: Callable[[Request, Callable[[ReplyBody], None], float], None],
    ) -> None:
        """Create the supervisor. No process is started yet.

        - `wake` makes the loop call `run_once`.
        - `send_permissions` resolves a token for a group's server.
        """
        self._node = node
        self._directory = directory = deps.settings.data_dir / DIRECTORY
        self._links = deps.links
        self._log = deps.log
        self._start = start
        self._watch = deps.watch
        self._send_permissions = send_permissions
        self._helper = WorkerThread("groups", wake)
        self.servers: dict[str, _Server] = {}
        """By directory name. Empty in a cluster without groups."""
        self._missed: dict[str, float] = {}
        """Since when each directory's group has been missing from the state."""
        self._left: set[str] = {path.name for path in directory.iterdir()} if exists(directory) else set()
        """Directories left by an earlier process."""
        self._followed: tuple[object, ...] = ()
        """The inputs from which the servers were last planned."""
        self._stopping = False
        self._report_at = 0.0

    def run_once(self) -> None:
        """Handle results from the worker thread."""
        self._helper.run_once()

    def receive(self, ready: Collection[object], now: float) -> None:
        """Serve the group servers whose pipes are in `ready`."""
        for server in self.servers.values():
            if server.child is None or (pipe := server.child.pipe) not in ready:
                continue
            for frame in pipe.receive():
                if frame.startswith(REPORT_MARKER):
                    self._take_status(server, decode_status(frame[1:]), now)
                    continue
                request = decode_request(frame)
                self._send_permissions(request, partial(_reply, pipe, request.id), now)
            if pipe.ended:
                self._watch(pipe, False)

    def tick(self, now: float) -> None:
        """Sync with the state, and supervise the children. Call this about ten times a second."""
        machine = self._node.machine
        if not (machine.has_groups or self.servers or self._left) or self._stopping:
            return
        if self._node.has_state:
            self._sync_groups(now)
        for directory, server in self.servers.items():
            if server.child is not None and server.child.pipe.unsent:
                server.child.pipe.flush()
            self._supervise(directory, server, now)
        if now >= self._report_at:
            self._report_at = now + _REPORT_S
            for server in self.servers.values():
                self._send_view(server, now)

    def statuses(self, now: float) -> tuple[ClusterStatus, ...]:
        """Return the status of each child that has reported recently."""
        recent = (server for server in self.servers.values() if now - server.reported_at < _FRESH_S)
        return tuple(server.status for server in recent if server.status is not None and server.runs)

    def transfer(self, group: str, target: str, now: float) -> None:
        """Ask this host's server of a group to transfer its leadership."""
        for server in self.servers.values():
            if server.plan.group.name == group:
                self._send_view(server, now, target)

    def _send_view(self, server: _Server, now: float, transfer_to: str = "") -> None:
        replica, age = self._node.raft.replica, self._node.age(now)
        configuration = replica.configuration_at(replica.log.commit)[1]
        if server.child is None or server.child.pipe.unsent or configuration is None:
            return
        names = {member.name for member in configuration.members}
        voters = {member.name for member in configuration.members if member.voter}
        connected = {member.id for member in configuration.members}
        if replica.me in connected:
            connected = {replica.me, *self._links.connected(list(connected))}
        elif age is not None and age < _REMOVED_S:  # the members refuse a removed server's connections
            age = 0.0
        view = RootView(
            tuple(sorted(voters)),
            tuple(sorted(names - voters)),
            tuple(sorted(names - set(map(server_name, connected)))),
            -math.inf if age is None else now - age,
            transfer_to,
            tuple(ServerElsewhere(member.client_address, member.public_key) for member in configuration.members),
            feature_level=self._node.machine.feature_level,
        )
        server.child.pipe.send(encode_report(view))

    def _take_status(self, server: _Server, status: ClusterStatus, now: float) -> None:
        server.status, server.reported_at = status, now
        if status.leader:
            server.had_leader_at = now
        is_lost = now - max(server.had_leader_at, server.started_at) >= _LEADERLESS_S
        if is_lost and server.join_addresses != server.plan.join_addresses:
            server.end(now)  # the servers that it knows may all have left

    def stop(self, now: float) -> None:
        """Ask all children to exit, because this server is shutting down."""
        self._stopping = True
        for server in self.servers.values():
            server.end(now)

    @property
    def ended(self) -> bool:
        """Return whether no child runs."""
        return not any(server.runs for server in self.servers.values())

    def close(self) -> None:
        """Kill the children that still run."""
        self._stopping = True
        self._helper.close()
        for server in self.servers.values():
            if server.child is not None:
                server.release_child(server.child)
                server.child.process.kill()
                server.child.process.poll()

    def _sync_groups(self, now: float) -> None:
        machine, configuration = self._node.machine, self._node.configuration
        changed = machine.topic_index((("groups",), ("datacenters",))), configuration
        if self._followed == changed and not (self._missed or self._left):
            return
        self._followed = changed
        present = configuration.members if configuration is not None else ()
        voters = tuple(member for member in present if member.voter)
        # A member and its replacement may have the same name.
        members = tuple({member.name: member for member in (*present, *voters)}.values())
        founded = {row.name for row, _ in machine.datacenters() if row.cluster_id}
        plans = [
            Plan(row, members if row.name in founded else voters, self._links.cluster_id, row.name in founded)
            for row in machine.groups()
        ]
        for plan in plans if voters else ():
            self._missed.pop(plan.directory, None)
            self._left.discard(plan.directory)
            server = self.servers.setdefault(plan.directory, _Server(plan, self._watch))
            if not server.agrees(plan):
                server.end(now)
            server.plan = plan
        wanted = {plan.directory for plan in plans}
        for directory in (self.servers.keys() | self._left) - wanted:
            self._remove(directory, now)

    def _remove(self, directory: str, now: float) -> None:
        """Stop and delete servers that belong to no group, once that is certain."""
        missed, age = self._missed.setdefault(directory, now), self._node.age(now)
        if age is None or now - age < missed:
            return
        server = self.servers.get(directory)
        if server is not None and server.runs:
            server.end(now)
            return
        self.servers.pop(directory, None)
        self._left.discard(directory)
        del self._missed[directory]
        self._log.info("group removed", folder=directory)
        self._helper.run(
            partial(shutil.rmtree, self._directory / directory), lambda done: None, self._log_delete_failure
        )

    def _log_delete_failure(self, error: Exception) -> None:
        self._log.warning("failed to delete the directory of a removed group", reason=str(error))

    def _supervise(self, directory: str, server: _Server, now: float) -> None:
        if server.starting:
            return
        if server.child is None:
            if directory not in self._missed and server.restarts.are_due(now):
                self._start_child(directory, server, now)
            return
        status = server.child.process.poll()
        if status is None:
            if server.kill_at is not None and now >= server.kill_at:
                server.child.process.kill()
            elif now - server.started_at >= MAX_BACKOFF_S:
                server.restarts.reset()
            return
        server.release_child(server.child)
        if server.kill_at is None:
            self._lost(server, f"exited with {describe_exit(status)}", now)
        server.child = server.kill_at = None

    def _start_child(self, directory: str, server: _Server, now: float) -> None:
        plan = server.plan

        def started(child: Child) -> None:
            server.starting, server.child, server.started_at = False, child, now
            self._watch(child.pipe, True)
            if self._stopping or not (server.plan.founded or server.agrees(plan)):  # the plan changed meanwhile
                server.end(now)

        def failed(error: Exception) -> None:
            server.starting = False
            self._lost(server, f"failed to start: {error}", now)

        server.starting, server.join_addresses = True, plan.join_addresses
        self._helper.run(partial(self._start, self._directory / directory, plan), started, failed)

    def _lost(self, server: _Server, reason: str, now: float) -> None:
        self._log.warning(
            "group server failed; restarting it",
            group=server.plan.group.name,
            reason=reason,
            pause_s=server.restarts.seconds,
        )
        server.restarts.lost(now)
