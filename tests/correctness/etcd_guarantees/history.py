"""The history of a run: requests, responses and their times on one monotonic clock.

Keys are strings with one character for each byte, so they sort as etcd sorts them. A range is
`[key, end)`, or the single key if `end` is empty.
"""

from typing import Literal, TypeAlias

from msgspec import Struct

NO_ENDPOINT = -1


class KeyValue(Struct, frozen=True):
    key: str
    value: str
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


class Get(Struct, frozen=True, tag=True):
    key: str
    end: str = ""
    revision: int = 0
    """0 reads the current state."""


class Put(Struct, frozen=True, tag=True):
    key: str
    value: str
    prev_kv: bool = True
    lease: int = 0


class Delete(Struct, frozen=True, tag=True):
    """The range must have no key with a lease: the checks attribute those deletions to the lease."""

    key: str
    end: str = ""


Action: TypeAlias = Get | Put | Delete


class Compare(Struct, frozen=True):
    """True if the key has this `mod_revision`, which is 0 for a missing key."""

    key: str
    mod_revision: int


class Request(Struct, frozen=True, repr_omit_defaults=True):
    """A transaction. One with a single action and no comparison is sent as a plain call."""

    success: tuple[Action, ...]
    failure: tuple[Action, ...] = ()
    compares: tuple[Compare, ...] = ()
    serializable: bool = False


class Response(Struct, frozen=True):
    revision: int
    results: tuple[tuple[KeyValue, ...], ...]
    """For each action, the keys that it read or deleted, or replaced with `prev_kv`."""
    succeeded: bool = True


Failure: TypeAlias = Literal["compacted", "future", "denied", "no lease", "unknown"]


class Operation(Struct, frozen=True):
    endpoint: int
    """`NO_ENDPOINT` for a write that went straight to coordd's servers."""
    start: float
    end: float
    request: Request
    outcome: Response | Failure
    """After "unknown", a write may take effect at any later time, or never."""
    by_reader: bool = False
    """Whether it used the token whose permission is revoked at times."""

    def __str__(self) -> str:
        outcome = f"revision {self.outcome.revision}" if isinstance(self.outcome, Response) else self.outcome
        return f"{self.request} at endpoint {self.endpoint}, {self.start:.4f} to {self.end:.4f} s, returned {outcome}"


class Compaction(Struct, frozen=True):
    start: float
    revision: int
    acknowledged: bool = True


class Event(Struct, frozen=True):
    revision: int
    key: str
    current: KeyValue | None
    """None for a deletion."""
    previous: KeyValue | None = None


class Delivery(Struct, frozen=True):
    """A response as the owner of a watch gets it. One without events reports progress."""

    time: float
    revision: int
    events: tuple[Event, ...] = ()
    fragments: int = 1
    broadcast: bool = False
    """Whether it answers a progress request, and so applies to all watches of the stream."""


class WatchRequest(Struct, frozen=True):
    key: str
    end: str = ""
    start_revision: int = 0
    """0 starts after the revision of the response that confirms the watch."""
    prev_kv: bool = False
    no_put: bool = False
    fragment: bool = False
    progress_notify: bool = False


class Watch(Struct):
    request: WatchRequest
    requested_at: float = 0.0
    resumed: bool = False
    """Whether it continues a watch of an earlier stream."""
    created_revision: int | None = None
    deliveries: list[Delivery] = []
    compact_revision: int = 0
    cancel_reason: str | None = None
    """Set if the server canceled the watch."""
    must_reach: int = 0
    """The client waited for all events up to this revision."""

    @property
    def first_revision(self) -> int:
        """Return the lowest revision that belongs to the watch, or 0 if that is not known yet."""
        return self.request.start_revision or (0 if self.created_revision is None else self.created_revision + 1)

    @property
    def events(self) -> list[Event]:
        return [event for delivery in self.deliveries for event in delivery.events]

    @property
    def next_revision(self) -> int:
        """Return the start revision with which a client resumes the watch."""
        if not self.deliveries:
            return self.first_revision
        last = self.deliveries[-1]
        return max(self.first_revision, (last.events[-1].revision if last.events else last.revision) + 1)


class Stream(Struct):
    endpoint: int
    watches: list[Watch] = []
    status: str = ""
    """The name of the gRPC code with which the stream failed, or "" if the client closed it."""


class Renewal(Struct):
    endpoint: int
    start: float
    """When the client wrote the request to its stream."""
    end: float | None = None
    """When the response arrived or the stream ended."""
    ttl: int | None = None
    """0 if the lease was not found, and None without a response."""


class Lease(Struct):
    """A lease whose grant was acknowledged."""

    id: int
    ttl: int
    requested_at: float
    granted_at: float
    renewals: list[Renewal] = []
    revoked_at: float | None = None
    """When the client requested the revocation."""


class Claim(Struct):
    """The last call of `Lock` or `Campaign` with a lease. Earlier calls with it were cancelled."""

    endpoint: int
    name: str
    lease: int
    start: float
    is_campaign: bool = False
    end: float | None = None
    error: str = ""
    release_start: float | None = None
    release_end: float | None = None
    """When `Unlock` or `Resign` was acknowledged."""
    cancelled_calls: int = 0
    """The number of earlier calls. Each may create and delete the key, even after the release."""

    @property
    def key(self) -> str:
        return f"{self.name}/{self.lease:x}"

    @property
    def acquired_at(self) -> float | None:
        return None if self.error else self.end


class LeaderRead(Struct, frozen=True):
    """A call of `Leader` that returned a leader."""

    start: float
    end: float
    name: str
    key: str


class History(Struct):
    operations: list[Operation] = []
    streams: list[Stream] = []
    compactions: list[Compaction] = []
    changes: list[Event] = []
    """The change log: all events of all keys, from an empty store to the end of the run."""
    leases: list[Lease] = []
    claims: list[Claim] = []
    leader_reads: list[LeaderRead] = []
    faults: list[tuple[float, str]] = []
    outages: list[tuple[float, float]] = []
    """The periods from the injection of a fault until the cluster had recovered."""
    terms: dict[int, float] = {}
    """When each Raft term first appeared in a response."""
    revocations: list[tuple[float, float]] = []
    """The periods from an acknowledged revocation until the request to grant the permission again."""
    replica_reads: dict[int, int] = {}
    """How many reads each endpoint has answered from its replicas."""
    stalled_watchers: int = 0
    """Number of clients whose watches had not caught up at the final deadline."""

    @property
    def watches(self) -> list[Watch]:
        return [watch for stream in self.streams for watch in stream.watches]
