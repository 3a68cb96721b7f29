"""A server's injected dependencies: real ones in the daemon, fakes in the simulator and the
tests."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from coordd.access.key_sources import KeySource
from coordd.messages.peer import Hello
from coordd.processes.log_output import Log
from coordd.raft.core import Raft
from coordd.raft.output import LogEvent
from coordd.resolver.hosts import Resolver
from coordd.server.peers.foreign_clusters import ForeignClusters
from coordd.server.peers.links import PeerLinks
from coordd.server.peers.roster import Roster
from coordd.server.rpc.answer_cache import AnswerCache
from coordd.server.rpc.delegated_acl import DelegatedAcl
from coordd.server.rpc.replies import Replies
from coordd.server.runtime.child_process import Process
from coordd.server.runtime.key_fetch import KeyFetch, start_key_fetch
from coordd.server.runtime.metrics import ServerMetrics, log_event
from coordd.server.runtime.small_writes import SmallWrites
from coordd.server.runtime.tasks import Budget
from coordd.server.runtime.worker_thread import WorkerThread
from coordd.server.settings import ServerSettings
from coordd.state.machine import Applied, Machine
from coordd.storage.reserve import Reserve
from coordd.storage.snapshot_store import SnapshotStore
from coordd.transport.clients import ClientSocket
from coordd.transport.pipe import Pipe
from coordd.types import Index, ServerId, Term


@dataclass(frozen=True, kw_only=True)
class Deps:
    """Connections, files, threads and clocks that a server uses."""

    settings: ServerSettings
    hello: Hello
    """The handshake message that this server sends to its peers. Its `sender` is this server's
    ID."""
    raft: Raft
    writer: SmallWrites
    links: PeerLinks
    roster: Roster
    resolver: Resolver
    requests: ClientSocket
    replies: Replies
    files: SnapshotStore
    reserve: Reserve
    worker: WorkerThread
    flusher: WorkerThread
    """A second thread, for short work: `worker` may be busy with whole files."""
    server_metrics: ServerMetrics
    log: Log
    clock: Callable[[], float]
    """Monotonic seconds."""
    wall: Callable[[], float]
    """Unix time in seconds."""
    open_state: Callable[[str], Machine]
    start_gateway: Callable[[], tuple[Pipe, Process]]
    """Starts the gateway to other datacenters. Raises: OSError, TransportError."""
    watch: Callable[[Any, bool], None]
    """Called with a pollable object to register it with the loop, and again before it is closed."""
    answer_cache: AnswerCache = field(default_factory=AnswerCache)
    """Shared with `replies`, which sends the cached encodings."""
    foreign_clusters: ForeignClusters = field(default_factory=ForeignClusters)
    delegated_acl: DelegatedAcl | None = None
    """In a Raft group, the token permissions obtained from the root cluster."""
    on_event: Callable[[LogEvent], None] = lambda fact: None
    """Called with each of the server's lifecycle events."""
    metrics: Callable[[], dict[str, str | int | float | bool]] = dict
    """Returns further values for `coordctl info`."""
    start_key_fetch: Callable[[KeySource], KeyFetch] = start_key_fetch
    """Starts to download an identity provider's keys."""
    budget: Budget = field(default_factory=Budget)
    snapshot_idle_seconds: float = 30.0
    """Time without progress after which a snapshot transfer is aborted."""
    snapshot_keep_seconds: float = 60.0
    """How long a snapshot is kept after the last follower needed it."""

    @property
    def me(self) -> ServerId:
        return self.hello.sender

    @property
    def is_group(self) -> bool:
        """Return whether this server belongs to a Raft group, and not to the root cluster."""
        return self.delegated_acl is not None

    def describe_foreign_clusters(self, last_index: Index) -> dict[str, str]:
        """Return a comparison with each other cluster of the same name, by its id."""
        return self.foreign_clusters.reports(self.settings.cluster_name, self.links.cluster_id, last_index, self.wall())

    def report(self, event: str, text: str) -> None:
        log_event(self.log, event, detail=text)


class AppliedBatch:
    """The results of entries that were applied together, and the term of each."""

    __slots__ = ("applied", "size", "terms")

    def __init__(self, applied: list[Applied], entries: list[tuple[Term, bytes]]) -> None:
        self.applied = applied
        terms, contents = zip(*entries, strict=True)
        self.terms: list[Term] = list(terms)
        self.size = sum(map(len, contents))
        """Size of the entries in bytes."""
