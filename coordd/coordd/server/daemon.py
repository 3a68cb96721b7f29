"""The server process: opens files and sockets, polls them for the event loop (`loop.py`), and shuts down.

The loop thread makes all decisions. Other threads only wait for disks (the log writer, the helper
and the flusher) or authenticate keys (the gate). They wake the loop when they finish, so the loop
blocks only in its poller. The one exception is that the loop does small log writes itself
(`small_writes.py`).
"""

import os
import random
import shutil
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial

import msgspec

from coordd.errors import DamagedError, DiskFullError
from coordd.processes.garbage import GarbageCollector, thread_time_without_gc
from coordd.processes.log_output import Log
from coordd.processes.resource_usage import ResourceUsage
from coordd.processes.sd_notify import ServiceManager
from coordd.raft.core import Raft
from coordd.raft.output import LogEvent
from coordd.resolver.hosts import Resolver
from coordd.server.assembly import Parts
from coordd.server.bootstrap.driver import BootstrapDriver
from coordd.server.deps import Deps
from coordd.server.gateway import start_process
from coordd.server.groups.root_link import ParentLink, RootRegistration
from coordd.server.groups.settings import GroupSettings
from coordd.server.groups.supervisor import Groups, start_server
from coordd.server.listeners import Listeners
from coordd.server.loop import PUSH_S, Loop, ProcessHooks
from coordd.server.members.handshake import Handshake, introduction
from coordd.server.members.identity_check import own_key_pair, require_listed_key, require_membership
from coordd.server.members.server_discovery import ServerDiscovery
from coordd.server.notices import Notices, log_config_differences
from coordd.server.peer_handler import PeerHandler
from coordd.server.peers.links import PeerLinks, own_hosts_in, seeds_in
from coordd.server.peers.roster import Roster, contacts_in, moved_in, new_keys_in
from coordd.server.reload import Reload
from coordd.server.requests.client_handler import SocketReplies
from coordd.server.rpc.answer_cache import AnswerCache
from coordd.server.rpc.delegated_acl import DelegatedAcl
from coordd.server.runtime.heap import HeapTrimmer
from coordd.server.runtime.metrics import IterationTimer, ServerMetrics, log_event
from coordd.server.runtime.small_writes import SmallWrites
from coordd.server.runtime.tasks import Budget
from coordd.server.runtime.worker_thread import WorkerThread
from coordd.server.settings import MIB, ServerSettings, core_settings
from coordd.server.snapshots.resync import has_other_voter
from coordd.state.machine import Machine
from coordd.storage.examine import DATABASE
from coordd.storage.identity import Identity
from coordd.storage.log_store import LogStore
from coordd.storage.recovery import Recovered
from coordd.storage.reserve import Reserve
from coordd.storage.snapshot_store import SnapshotStore
from coordd.storage.throttle import Throttle
from coordd.storage.writer import LogWriter, WriterFailed
from coordd.transport.clients import Poller, Wakeup
from coordd.transport.pipe import Pipe

_SLICE_WAIT_S = 0.015
_RECONNECT_STORM = 10
"""New clients per tick from which the server counts as behind: more agents are probably in their
handshakes, and can't send heartbeats yet."""
_HANDOVER_S = 1.5
_GROUPS_S = 2.0
"""How long the Raft group servers on this host may take to exit before they are killed."""


def boot_clock() -> Callable[[], float]:
    """Return a monotonic clock, in seconds, that keeps running while the machine is suspended.

    With a clock that stops, an expired lease would look valid after a resume. Each write reads the
    clock many times, so it is a `partial` of a C function, without Python call overhead.
    """
    return partial(time.clock_gettime, time.CLOCK_BOOTTIME)


clock = boot_clock()


class Daemon:
    """One server of a cluster, with its files, sockets and threads. The constructor opens
    everything, in such an order that a refused start changes nothing on the disk. Then call `run`,
    and afterwards `close`. Raises: ConfigError, StorageError, InUseError, TransportError,
    UnsupportedError."""

    def __init__(
        self,
        settings: ServerSettings,
        log: Log,
        read_settings: Callable[[], ServerSettings],
        manager: ServiceManager,
        parent: Pipe | None = None,
    ) -> None:
        """Open the server. For a Raft group's server, `parent` is the pipe to the root cluster's
        server on this host."""
        self._started = clock()
        self._usage = ResourceUsage()
        self._settings = settings
        self._log = log
        self._observed = ServerMetrics()
        self._manager = manager
        self._state_damage = ""
        """What is wrong with the state file, or "". A damaged state is fetched from another server."""
        self._verified: Machine | None = None
        """The verified state, from the opening of the log until `_assemble` takes it."""
        self._reserve = Reserve(settings.data_dir, settings.storage.reserve_mib * MIB)
        self._files = SnapshotStore(
            settings.data_dir,
            Throttle(settings.raft.snapshot_mib_per_s * MIB),
            reserve=settings.storage.reserve_mib * MIB,
        )
        self._pair = own_key_pair(settings)
        # Also true if the directory is unreadable. Opening the log reports that.
        if not os.path.exists(settings.data_dir / DATABASE):
            require_listed_key(settings, self._pair.public)
        self._listeners = Listeners(settings, self._pair, log)
        self._peer_sockets, self._client_socket = self._listeners.peers, self._listeners.clients
        try:
            self._store = self._reserve.spend_on(self._open_log, self._files.drop_evidence)
        except BaseException:
            self._listeners.close()
            raise
        try:
            self._assemble(read_settings, parent)
        except BaseException:
            self._store.abandon()
            self._listeners.close()
            raise

    def _open_log(self) -> LogStore:
        try:
            return LogStore.open(
                self._settings.data_dir,
                self._settings.name,
                tail_bytes=self._settings.raft.memory_tail_bytes,
                wal_limit=self._settings.storage.wal_limit_bytes,
                approve=self._approve,
            )
        except BaseException:
            if self._verified is not None:  # a second attempt reads all files again
                self._verified.close()
                self._verified = None
            raise

    def _approve(self, identity: Identity, recovered: Recovered) -> None:
        """Verify an existing data directory before modifying it.

        The directory must belong to this server, and its state must be intact. A damaged state is
        accepted if other servers can supply a snapshot. Raises: ConfigError, DamagedError.
        """
        if recovered.newest_configuration is None:
            require_listed_key(self._settings, self._pair.public)
        require_membership(self._settings, identity.server, self._pair.public, recovered.newest_configuration)
        if recovered.base.state_file:
            path, cache_mib = str(self._files.path(recovered.base.state_file)), self._settings.storage.state_cache_mib
            try:
                self._verified = self._reserve.spend_on(  # even reading needs some space
                    lambda: Machine.open_as_it_is(path, cache_mib=cache_mib), self._files.drop_evidence
                )
            except DamagedError as error:
                if not has_other_voter(recovered.newest_configuration, identity.server):
                    raise
                self._state_damage = str(error)

    # --- assembly -----------------------------------------------------------------------------------------------------

    def _assemble(self, read_settings: Callable[[], ServerSettings], parent: Pipe | None) -> None:
        settings, identity, log = self._settings, self._store.identity, self._log
        self._me = identity.server
        recovered = self._recover()
        machine = self._open_recovered(recovered)
        log_config_differences(log, settings, self._me, self._pair.public, recovered.newest_configuration)
        self._wakeup = Wakeup()
        self._helper = WorkerThread("helper", self._wakeup.wake)
        self._collector = GarbageCollector()
        self._heap = HeapTrimmer(self._helper, clock())
        self._flusher = WorkerThread("flusher", self._wakeup.wake)
        self._writer = LogWriter(self._store, self._wakeup.wake, clock)
        self._small_writes = SmallWrites(self._writer)
        self._poller = Poller()
        self._budget = Budget(cpu_clock=thread_time_without_gc, max_wait=_SLICE_WAIT_S)
        self._delegated_acl = DelegatedAcl(parent, clock) if parent is not None else None
        self._admitted = 0
        self._logged_disk_full = False
        """Whether the full disk has already been logged."""
        self._stopping_since: float | None = None
        deps = self._make_deps(identity)
        self._links = deps.links
        parts = Parts(deps, machine)
        self._node, self._clients = parts.node, parts.clients
        self._observed.durations["fsync_duration_seconds"] = self._writer.latency
        self._observed.durations["commit_duration_seconds"] = self._clients.proposals.latency
        self._snapshots, self._maintenance = parts.snapshots, parts.maintenance
        self._gateway = parts.clients.gateway
        self._assemble_groups(parts, deps)
        self._discovery = ServerDiscovery(parts.node, deps, self._listeners.context)
        handshake = Handshake(parts.node, deps, parts.levels, self._discovery)
        self._bootstrap = BootstrapDriver(parts, deps, self._listeners, self._pair, recovered, self._discovery)
        hooks = ProcessHooks(
            peer_sockets=self._peer_sockets,
            wakeup=self._wakeup,
            on_wakeup=self._on_wakeup,
            read_pipes=self._read_pipes,
            has_reconnect_storm=self._has_reconnect_storm,
            on_tick=self._on_tick,
        )
        self._loop = Loop(parts, deps, PeerHandler(parts, deps, self._store, handshake, self._bootstrap), hooks)
        self._notices = Notices(parts.node, deps, parts.overview, parts.bootstrap)
        self._reload = Reload(parts, deps, read_settings, self._pair.public, self._manager)
        self._node.start(self._me, identity.boot, recovered, clock())
        self._damaged_at_start = bool(self._state_damage) or self._node.resync.lost
        self._links.follow_roster()

    def _assemble_groups(self, parts: Parts, deps: Deps) -> None:
        """Connect this server to its group servers, or to its parent if it is one of them."""
        settings, autopilot, delegated_acl = self._settings, parts.autopilot, self._delegated_acl
        self._groups = Groups(
            parts.node,
            deps,
            wake=self._wakeup.wake,
            start=partial(start_server, own=settings, pair=self._pair),
            send_permissions=parts.clients.send_permissions,
        )
        autopilot.reports.local_groups, autopilot.placer.transfer_group = self._groups.statuses, self._groups.transfer
        self._root_registration: RootRegistration | None = None
        if isinstance(settings, GroupSettings) and delegated_acl is not None:
            self._root_registration = RootRegistration(
                parts.node, settings, parts.clients.writes.propose_for, delegated_acl
            )
            delegated_acl.on_report = ParentLink(parts.node, delegated_acl, autopilot.exchange_with_parent).receive

    def _open_recovered(self, recovered: Recovered) -> Machine:
        """Open the state, replacing a damaged one with an empty one."""
        if self._state_damage:
            self._log.error(
                "state damaged",
                reason=self._state_damage,
                advice="none needed: a snapshot is fetched from another server",
            )
            self._files.quarantine(recovered.base.state_file)
        self._files.remove_all_but({recovered.base.state_file})
        path = self._files.state_path(recovered.base)
        machine = (
            self._adopt(self._verified)
            if self._verified
            else self._reserve.spend_on(lambda: self._open_state(path), self._files.drop_evidence)
        )
        self._verified = None
        self._reserve.renew(clock())
        return machine

    def _make_deps(self, identity: Identity) -> Deps:
        settings, log, resolver = self._settings, self._log, Resolver()
        roster = Roster(self._pair.public, contacts_in(settings), moved_in(settings), new_keys_in(settings))
        answer_cache = AnswerCache()
        return Deps(
            settings=settings,
            hello=introduction(settings, self._me, identity.boot, self._listeners.join_port),
            raft=Raft(core_settings(settings.raft), random.Random()),  # noqa: S311  # timers are no secret
            writer=self._small_writes,
            links=PeerLinks(
                self._peer_sockets,
                self._listeners.gate,
                roster,
                resolver,
                self._observed,
                log,
                seeds_in(settings),
                identity.cluster_id,
                own_hosts_in(settings),
            ),
            roster=roster,
            resolver=resolver,
            requests=self._client_socket,
            replies=SocketReplies(self._client_socket, self._observed, answer_cache),
            answer_cache=answer_cache,
            files=self._files,
            reserve=self._reserve,
            worker=self._helper,
            flusher=self._flusher,
            server_metrics=self._observed,
            log=log,
            clock=clock,
            wall=time.time,
            open_state=self._open_state,
            start_gateway=partial(start_process, settings.data_dir, settings.log_format, settings.log_level),
            watch=lambda thing, begins: (self._poller.register if begins else self._poller.unregister)(thing),
            delegated_acl=self._delegated_acl,
            on_event=self._on_event,
            budget=self._budget,
            metrics=self._metrics,
        )

    def _recover(self) -> Recovered:
        """Return the data recovered from storage. On a new server, first give the state file its
        name."""
        recovered = self._store.recover()
        if recovered.base.state_file:
            return recovered
        named = msgspec.structs.replace(recovered.base, state_file=self._files.new_name(0))
        return msgspec.structs.replace(recovered, base=self._store.set_base(named))

    def _open_state(self, path: str) -> Machine:
        return self._adopt(Machine.open(path, examined=True, cache_mib=self._settings.storage.state_cache_mib))

    def _adopt(self, machine: Machine) -> Machine:
        """Log a change of the file's layout, and make the state machine commit before its changes
        exceed the write-ahead log limit."""
        if machine.file.was_converted:
            self._log.info("state file converted to the current layout")
        elif reason := machine.file.conversion_obstacle:
            advice = "it works, but needs more space and writes; the next start tries again"
            self._log.warning("state file keeps its old layout", reason=reason, advice=advice)
        machine.max_held_bytes = min(machine.max_held_bytes, self._settings.storage.wal_limit_bytes)
        return machine

    # --- the loop -----------------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Run the loop until `stop` is called and leadership is transferred. Raises: CoorddError if
        the process must exit."""
        self._collector.start(clock())
        poller = self._poller
        for pollable in (self._peer_sockets, self._client_socket, self._wakeup):
            poller.register(pollable)
        if self._delegated_acl is not None:
            poller.register(self._delegated_acl.pipe)
        self._log.info(
            "ready",
            server=self._me,
            raft=self._peer_sockets.address,
            client=self._client_socket.address,
            cluster=self._links.cluster_id,
            pid=os.getpid(),
        )
        self._manager.ready()
        timer = IterationTimer(self._observed, lambda: time.thread_time() + self._budget.waited)
        while self._stopping_since is None or not self._finished(self._stopping_since):
            self._loop.update_backpressure()
            self._loop.run_once(poller.poll(self._sleep()))
            timer.iteration_ended(clock())

    @property
    def can_fetch_state(self) -> bool:
        """Return whether another voter can replace this server's state."""
        return has_other_voter(self._node.configuration, self._me)

    def reload(self) -> None:
        """Make the loop reload the configuration file. Safe to call from a signal handler."""
        self._reload.is_requested = True
        self._wakeup.wake()

    def stop(self) -> None:
        """Make the loop transfer leadership and exit. Safe to call from a signal handler."""
        if self._stopping_since is None:
            self._stopping_since = clock()
        self._loop.is_stopping = True
        self._wakeup.wake()

    def close(self) -> None:
        """Make the state durable and close everything, after `run`. Raises: StorageError."""
        self._gateway.close()
        self._groups.close()
        self._discovery.close()
        self._bootstrap.close()
        self._clients.api.saving.close()
        self._node.cancel_tasks()
        self._maintenance.scrubbing.close()
        self._files.pace.stop()
        self._helper.close()
        self._flusher.close()
        try:
            self._small_writes.pass_on()  # writes left over from the last iteration
            if not self._writer.close():
                self._log.error("log writer is stuck: the disk does not respond")
            for completion in self._writer.completions():
                if isinstance(completion, WriterFailed):
                    raise completion.error
            if self._node.has_state and not self._node.holding:  # while holding, a thread may write to the file
                with suppress(DiskFullError):  # the log still has all entries
                    self._node.writable.checkpoint()
            self._node.machine.close()
            self._files.close()
            self._snapshots.close()
        finally:
            self._listeners.close()

    def _sleep(self) -> float:
        now = clock()
        seconds = max(0.0, self._loop.next_deadline(now) - now)
        if self._gateway.unsent:
            self._gateway.flush()
            return min(seconds, PUSH_S)
        return seconds

    def _on_wakeup(self) -> None:
        self._wakeup.clear()
        self._reload.run_once()
        self._groups.run_once()

    def _read_pipes(self, ready: Collection[object]) -> None:
        """Handle messages from the gateway, the group servers and the parent process."""
        if self._gateway in ready:
            self._gateway.receive(clock())
        if self._groups.servers:
            self._groups.receive(ready, clock())
        if self._delegated_acl is not None and self._delegated_acl.pipe in ready:
            self._delegated_acl.receive()
            self._clients.awake = True
            if self._delegated_acl.pipe.ended:  # the parent has exited, so this process exits too
                self._poller.unregister(self._delegated_acl.pipe)

    def _has_reconnect_storm(self) -> bool:
        before, self._admitted = self._admitted, self._listeners.gate.admitted
        return self._admitted - before >= _RECONNECT_STORM

    def _on_tick(self, now: float) -> None:
        self._manager.alive()
        if self._stopping_since is None:
            self._gateway.tick(now)
            self._groups.tick(now)
            if self._root_registration is not None:
                self._root_registration.tick(now)
        if self._delegated_acl is not None:
            self._delegated_acl.tick()
        self._notices.run_once(now)
        if self._listeners.health is not None:
            self._listeners.health.run_once(self._node, now)
        self._collector.step(now, avoid_pauses=self._node.leading)  # a long pause would cause an election
        self._heap.tick(now)
        self._log_disk_space()

    def _finished(self, since: float) -> bool:
        """Return whether the process may exit: another server leads, none can, or the leadership
        transfer timed out. The Raft group servers on this host shut down in parallel."""
        now = clock()
        self._groups.stop(now)
        return self._handed_over(since, now) and (self._groups.ended or now - since > _GROUPS_S)

    def _handed_over(self, since: float, now: float) -> bool:
        leading = self._node.raft.replica.leading
        if leading is None or not leading.peers or now - since > _HANDOVER_S:
            return True
        if leading.transfer is None:
            self._node.transfer(None, now)
        return False

    # --- logs and metrics ---------------------------------------------------------------------------------------------

    def _on_event(self, event: LogEvent) -> None:
        self._logged_disk_full |= event.name == "disk full"
        log_event(self._log, event.name, **event.values)

    def _log_disk_space(self) -> None:
        """Log when the disk becomes full (or is full at startup), and when it has space again."""
        full = self._node.disk_full
        if full and not self._logged_disk_full:
            log_event(
                self._log, "disk full", error=f"no space left for {self._settings.data_dir}: free some on its disk"
            )
        elif self._logged_disk_full and not full:
            self._log.info("disk has space again")
        self._logged_disk_full = full

    def _metrics(self) -> dict[str, str | int | float | bool]:
        return {
            "cluster_id": self._links.cluster_id,
            "cluster_name": self._settings.cluster_name,
            "fdatasyncs": self._writer.fdatasyncs,
            "log_batches": self._writer.batches,
            "fsync_p50_ms": self._writer.latency.quantile(0.5) * 1000,
            "fsync_p99_ms": self._writer.latency.quantile(0.99) * 1000,
            "election_timeout_ms": self._node.raft.replica.election_timeout * 1000,
            "pending_writes": len(self._clients.proposals),
            "write_p50_ms": self._clients.proposals.latency.quantile(0.5) * 1000,
            "write_p99_ms": self._clients.proposals.latency.quantile(0.99) * 1000,
            "uptime_ms": int((clock() - self._started) * 1000),
            **self._usage.metrics(),
            "state_damaged_at_start": self._damaged_at_start,
            "state_bytes": self._files.path(self._node.state_file).stat().st_size if self._node.has_state else 0,
            "disk_free_bytes": shutil.disk_usage(self._settings.data_dir).free,
            "connections_closed": self._listeners.gate.guard.disconnects,
            "replies_dropped": self._client_socket.undelivered,
            "watches": len(self._clients.watches),
            **self._gateway.metrics(),
            "checkpoints": self._maintenance.compaction.checkpoints,
            "snapshots_built": self._snapshots.builder.made,
            "snapshot_send_seconds": self._snapshots.send_seconds,
            "snapshot_receive_seconds": self._snapshots.receive_seconds,
            "snapshot_install_seconds": self._snapshots.install_seconds,
        }
