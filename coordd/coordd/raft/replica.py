"""The Raft state of this server, and the operations that the parts of the algorithm share.

`core.Raft` dispatches events to modules named after the parts of the algorithm. Each module is a
set of functions over the one `Replica`, so all state is declared in one place.
"""

import math
from dataclasses import dataclass, field
from typing import Protocol

from coordd.errors import invariant
from coordd.messages.peer import Absent, RaftMessage
from coordd.raft.freshness import Freshness
from coordd.raft.lateness import Lateness
from coordd.raft.log import RaftLog
from coordd.raft.output import LogEvent, Output, ReadReady, Role
from coordd.raft.progress import BAD_LINK, Progress
from coordd.raft.quorum import VoterSets, has_quorum, voter_sets_of
from coordd.raft.settings import RaftSettings
from coordd.raft.timing import Timing
from coordd.types import Configuration, End, HardState, Index, LogSlice, LogWrite, ServerId, Term

_MAX_RANKS = 2
_LAST_RESORT_TIMEOUTS = 8
"""Election timeouts without a leader after which a server without a state may lead."""
_UNANSWERED_ROUNDS = 3
"""A leader that is replaced with this many unconfirmed heartbeats has a bad link. One that was
suspended, or whose disk stalled, has sent fewer."""
MIN_BACKOFF_S, _MAX_BACKOFF_S = 600.0, 4 * 3600.0
_SIT_OUT_TIMEOUTS = 10
"""In minimum election timeouts: enough for the others to find a leader late, and to elect another."""


class Rng(Protocol):
    """The core's only source of randomness. `random.Random` satisfies it; tests seed it."""

    def random(self) -> float:
        """Return a number in [0, 1)."""


@dataclass(slots=True)
class PendingRead:
    """A linearizable read that waits at the leader (thesis 6.4)."""

    read: int
    """The id that the requester assigned."""
    requester: ServerId | None
    """The follower that forwarded the read, or None for a local read."""
    index: Index = 0
    """The commit index when it was accepted, or 0 while the leader has not committed in its term."""
    round: int = 0
    """The heartbeat that a majority must answer first. It was sent after the read was accepted
    (rule 54). 0: not sent yet."""


@dataclass(slots=True)
class Transfer:
    """A leadership transfer in progress (thesis 3.10). It lasts until this server steps down or the
    deadline passes (rule 89)."""

    target: ServerId
    deadline: float
    timeout_now_sent: bool = False


@dataclass(slots=True)
class Leadership:
    """Leader-only state. It is discarded on stepping down, so none of it outlives a term (rules 57,
    89)."""

    term_start: Index
    """Index of the leader's first entry. Once that is committed, all earlier entries are too (rule
    49)."""
    peers: dict[ServerId, Progress] = field(default_factory=dict)
    """Every other member, and servers that were just removed."""
    heartbeat_due: float = 0.0
    housekeeping_due: float = 0.0
    """When the other periodic work is due. It is separate from `heartbeat_due`, which every read
    may postpone."""
    commit_notice_due: float = math.inf
    """When to send a commit index that no append has carried yet."""
    round: int = 0
    """Number of the last heartbeat, rising (rule 55)."""
    round_sent: dict[int, float] = field(default_factory=dict)
    """When each heartbeat after the last confirmed one was sent."""
    confirmed_round: int = 0
    confirmed_at: float = float("-inf")
    """When the confirmed heartbeat was sent. No other server led at that time."""
    reads: list[PendingRead] = field(default_factory=list)
    """In order of arrival, so their heartbeat rounds never decrease."""
    lease_until: float = 0.0
    lease_forfeited: bool = False
    """Whether `TimeoutNow` was sent in this term. It may arrive late and makes its receiver
    campaign at once, so there is no safe lease in this term any more (rule 58)."""
    uncommitted_bytes: int = 0
    transfer: Transfer | None = None
    predecessor_due: float = 0.0
    """Until then a silent predecessor may still report that its link failed (`saturation.py`)."""
    is_cautious: bool = False
    is_saturated: bool = False
    saturated_until: float = 0.0


class Replica:
    """The Raft state of one server. Mutable, and owned by `core.Raft`.

    Invariant: `leading` exists exactly while the role is LEADER, and then `leader` is this server.
    """

    def __init__(self, settings: RaftSettings, rng: Rng) -> None:
        self.settings = settings
        self.rng = rng
        self.promise = settings.promise
        """See `RaftSettings.promise`. Fixed at startup, even if the settings change later."""
        self.out = Output()
        """The output of the step under way."""

        # Identity
        self.me = ServerId("")
        self.boot = 0

        # Persistent (thesis figure 3.1): changed in memory first, and acked in no message until
        # durable
        self.term: Term = 0
        self.vote: ServerId | None = None
        self.log = RaftLog(LogSlice(first=1, entries=[], runs=()), previous_term=0, base_index=0, base_term=0)
        self.saved = HardState()
        """Term and vote as last handed to the log writer."""
        self.sequence = 0
        """Number of the last write handed to the log writer."""
        self.persisted = 0
        """Number of the last write that is durable."""

        # Configurations: (index, configuration) of the base, if it has one, and of each later
        # configuration entry
        self.configurations: list[tuple[Index, Configuration]] = []
        self.voter_sets: VoterSets = ()
        """The one or two voter sets of the latest configuration, which takes effect when it is
        appended."""
        self.is_voter = False
        """Whether this server is in one of them."""

        self._init_volatile()

    def _init_volatile(self) -> None:
        """Initialize the volatile state."""
        self.role = Role.FOLLOWER
        self.leader: ServerId | None = None
        self.leader_contact = float("-inf")
        """When a leader was last heard from. Leader stickiness lasts one election timeout from
        then."""
        self.last_leader: ServerId | None = None
        self.leader_probe_due = float("inf")
        """When to check whether a silent leader is still reachable."""
        self.leader_gone = False
        """Whether the leader is unreachable. If so, stickiness lasts only as long as the granted
        lease."""
        self.rank = 0
        """The number of distinct priorities above this server's, as reported by the leader
        (`priority.py`)."""
        self.freshness = Freshness()
        self.timing = Timing(
            self.settings.election_timeout, self.settings.max_election_timeout, self.settings.heartbeat_interval
        )
        self.election_due = float("inf")
        self.ignore_votes_until = float("-inf")
        """A restarted server does not vote for one election timeout, because the previous boot may
        have granted a lease (rule 61)."""
        self.timeouts_without_leader = 0
        """Election timeouts since a leader was last heard from."""
        self.campaign_began = float("inf")
        """When this server last requested real votes in this boot."""
        self.lateness = Lateness(self.settings.election_timeout, self.settings.heartbeat_interval)
        self.ignored_leader: ServerId | None = None
        self.ignore_leader_until = float("-inf")
        """Until then the messages of `ignored_leader` are dropped, so that it is replaced (rule 113)."""
        self.backoff_s = 0.0
        self.backoff_until = float("-inf")
        """Until then this server avoids leading, because its link failed while it led (rule 114)."""
        self.sit_out_until = float("-inf")
        """Until then this server leaves an election to the others."""
        self.down: tuple[ServerId, ...] = ()
        """The servers that are not expected to vote in that election."""
        self.votes: dict[ServerId, bool] = {}
        self.transfer_campaign = False
        """Whether this campaign is part of a leadership transfer, which overrides leader stickiness
        (rule 88)."""
        self.resync_target: End = (0, 0)
        """The (term, index) of the last acked entry that the disk has lost. A leader must first
        resync the log up to here (rule 111)."""
        self.log_end_at_boot: End = (0, 0)
        self.missed: End = (0, 0)
        """The highest (term, index) found missing at boot, for operators. It is kept after the
        resync."""
        self.is_superseded = False
        """Whether the leader has heard a later boot of this server, from another host."""
        self.absent: tuple[Absent, ...] = ()
        """The unresponsive servers, as reported by the leader."""
        self.install_for: tuple[ServerId, int] | None = None
        """The (leader, session) to ack once the snapshot is installed."""
        self.installing = False
        """Whether a snapshot is being installed. Meanwhile appends are ignored and no campaign
        starts (rules 28, 80)."""
        self.stateless = False
        """Whether the state is lost. Votes and the log remain valid, but this server can't serve
        clients."""
        self.stalled = False
        """Whether the disk is stalled. If so, a leader must stop sending (rule 99)."""
        self.leading: Leadership | None = None
        self.append_bytes = self.settings.max_append_bytes
        """The maximum size of this leader's appends. A larger entry is sent alone."""
        self.sessions = 0
        """Number of the last replication session."""
        self.forwarded: dict[int, tuple[int, float]] = {}
        """Reads forwarded to the leader, oldest first: request id → (read id, send time)."""
        self.forwarded_number = 0
        """Id of the last forwarded read. Its high bits are the boot id, so a response meant for an
        earlier boot never matches."""
        self.reported_configuration: Index = 0
        """Index of the last configuration that was reported as committed."""
        self.reported: Index = 0  # what `Output.committed` said last
        self.recount = False
        """Whether the commit index must be recomputed."""

    # --- --- derived state ------------------------------------------------------------------------------------------------

    @property
    def configuration(self) -> Configuration | None:
        """Return the latest configuration. It is in effect, committed or not."""
        return self.configurations[-1][1] if self.configurations else None

    @property
    def configuration_index(self) -> Index:
        return self.configurations[-1][0] if self.configurations else 0

    @property
    def election_timeout(self) -> float:
        """Return the adaptive election timeout (`timing.py`). Leases use the configured one."""
        return self.timing.election_timeout

    @property
    def resyncing(self) -> bool:
        return self.resync_target > (0, 0)

    def lacks_acknowledged_entries(self, last: Index, last_term: Term) -> bool:
        """Return whether a log with this end lacks entries that this server has lost."""
        return self._lacks(self.resync_target, last, last_term)

    def _lacks(self, promised: End, last: Index, last_term: Term) -> bool:
        """Return whether a log with this last entry may lack entries up to the acked position.

        A log that ends in a later term lacks nothing: it matches the log of a leader whose electing
        quorum held every committed entry. Nothing is missing either once the commit index reaches
        the acked index.
        """
        return (last_term, last) < promised and min(self.log.commit, self.log.durable) < promised[1]

    def note_acked_before_restart(self, promised: End) -> None:
        """Record a position that was acked before a restart. If the log ends earlier, the disk has
        lost entries."""
        if promised > max(self.log_end_at_boot, self.missed):
            self.missed = promised
            missing = max(1, promised[1] - self.log_end_at_boot[1])
            self.log_event("acknowledged entries are missing", missing=missing, last=self.log_end_at_boot[1])
        if promised > self.resync_target and self._lacks(promised, self.log.last, self.log.last_term):
            self.resync_target = promised

    def learn_absent(self, absent: tuple[Absent, ...]) -> None:
        """Merge a voter's records of unresponsive servers. The newer record of a server wins."""
        known = {record.server: record for record in self.absent}
        for record in absent:
            before = known.get(record.server, record)
            known[record.server] = max(record, before, key=lambda each: (each.boot, each.end))
        self.absent = tuple(known.values())

    def finish_resync_if_complete(self) -> None:
        """Finish the resync once all lost entries are durable again. Later truncation by a leader
        is not a loss."""
        if not self.lacks_acknowledged_entries(self.log.durable, self.log.term(self.log.durable) or 0):
            self.resync_target = (0, 0)

    @property
    def without_leader_for_long(self) -> bool:
        """Return whether every eligible server has had enough time to be elected."""
        return self.timeouts_without_leader >= _LAST_RESORT_TIMEOUTS

    @property
    def is_leaving(self) -> bool:
        """Return whether the latest, still uncommitted configuration removes this server from the
        voters.

        Until the commit it may have to lead: its log may be the only one that can win the votes
        which the previous configuration still requires (thesis 4.2.2).
        """
        if self.configuration_index <= self.log.commit or len(self.configurations) < 2:
            return False
        return any(self.me in voters for voters in voter_sets_of(self.configurations[-2][1]))

    def healthy_voters(self, leading: Leadership, now: float) -> list[Progress]:
        """Return the other voters that responded recently and have lost neither entries nor state.
        In a joint configuration they must be in both voter sets."""
        return [
            progress
            for peer, progress in leading.peers.items()
            if all(peer in voters for voters in self.voter_sets)
            and now - progress.contact < self.election_timeout
            and not progress.resyncing
            and not progress.stateless
        ]

    def best_successor(self, candidates: list[Progress]) -> ServerId | None:
        """Return the best successor, or None (rule 90). Prefer a server with free space, then one
        with a good link, all committed entries, a higher priority and a longer log, in this order."""
        order = [
            (not p.full, p.priority != BAD_LINK, p.match >= self.log.commit, p.priority, p.match, p.peer)
            for p in candidates
        ]
        return max(order)[-1] if order else None

    def configuration_at(self, index: Index) -> tuple[Index, Configuration | None]:
        """Return the configuration in force at an index, with the index of its own entry."""
        for at, configuration in reversed(self.configurations):
            if at <= index:
                return at, configuration
        return 0, None

    # --- --- shared operations --------------------------------------------------------------------------------------------

    def send(self, message: RaftMessage) -> None:
        self.out.messages_now.append(message)

    def send_after_persist(self, message: RaftMessage) -> None:
        self.out.messages_after_persist.append(message)

    def log_event(self, name: str, **values: object) -> None:
        self.out.log_events.append(LogEvent(name, {"term": self.term, **values}))

    def reset_election(self, now: float, rank: int = 0) -> None:
        """Randomize the election timer in [T, 2T), plus up to 2T if other servers have a higher
        priority.

        T is at least as long as the other servers' leader stickiness. Otherwise failover could
        starve (rule 16).
        """
        base = self.timing.election_timeout
        self.election_due = now + base * (1.0 + self.rng.random() + min(rank, _MAX_RANKS))

    def follow(self, term: Term, leader: ServerId | None, now: float) -> None:
        """Become or remain a follower. `leader` is None if unknown (rule 31)."""
        invariant(term >= self.term, "term would fall", term=self.term, new=term)
        if term > self.term:
            self.term, self.vote = term, None
        if self.role is not Role.FOLLOWER:
            self.reset_election(now)
        if self.leading is not None:
            self._back_off_if_unanswered(self.leading, now)
        self._drop_leadership()
        if leader != self.leader:
            self.rank = 0
            self._drop_forwarded_reads()
        self.role, self.leader = Role.FOLLOWER, leader
        self.votes = {}
        self.transfer_campaign = False
        self.out.leadership_changed = True
        self.log_event("follow", leader=leader)

    def hear_leader(self, leader: ServerId, now: float, rank: int | None = None) -> None:
        """Record a valid message from the current leader. Only this and granting a vote reset the
        election timer (rule 17)."""
        if self.role is Role.LEADER:
            invariant(False, "two leaders in one term", term=self.term, other=leader)
        if self.leader != leader or self.role is not Role.FOLLOWER:
            self.follow(self.term, leader, now)
        self.rank = self.rank if rank is None else rank
        self.leader_contact, self.last_leader = now, leader
        self.leader_probe_due, self.leader_gone = now + self.promise, False
        self.timeouts_without_leader = 0
        self.reset_election(now, self.rank)

    def change_role(self, role: Role, leader: ServerId | None) -> None:
        """Become pre-candidate, candidate or leader. The leader known before is forgotten (rules
        20, 31)."""
        self.role, self.leader = role, leader
        self.votes = {}
        self._drop_forwarded_reads()
        self.out.leadership_changed = True
        self.log_event(role.value)

    def sit_out(self, down: list[ServerId], now: float) -> None:
        """Don't campaign until the other servers have had time to elect one of themselves."""
        self.sit_out_until = now + _SIT_OUT_TIMEOUTS * self.settings.election_timeout + self.election_timeout
        self.down = tuple(sorted(down))

    def _back_off_if_unanswered(self, leading: Leadership, now: float) -> None:
        """Start a backoff if this leader is stepping down because its heartbeats went unanswered
        (rule 114). An idle follower's link may look fine, so only leading again can test it. The
        backoff doubles if that test fails."""
        if len(leading.round_sent) < _UNANSWERED_ROUNDS or (leading.transfer and leading.transfer.timeout_now_sent):
            return
        exited = {peer for peer, progress in leading.peers.items() if progress.has_exited}
        if not has_quorum(self.voter_sets, lambda server: server not in exited):
            return  # no link could have kept the quorum
        if now >= self.backoff_until + self.backoff_s:
            self.backoff_s = MIN_BACKOFF_S
        elif now >= self.backoff_until:
            self.backoff_s = min(2 * self.backoff_s, _MAX_BACKOFF_S)
        self.backoff_until = now + self.backoff_s
        silent_since = leading.confirmed_at - self.election_timeout
        self.sit_out([peer for peer, progress in leading.peers.items() if progress.contact < silent_since], now)
        self.log_event("backing off from leadership", seconds=round(self.backoff_s))

    def _drop_leadership(self) -> None:
        """Discard the leader-only state. Pending reads must be retried (rule 57)."""
        if self.leading is None:
            return
        self.out.reads_ready += [ReadReady(read.read, None) for read in self.leading.reads if read.requester is None]
        self.out.stop_snapshot += list(self.leading.peers)
        self.out.configuration_changed |= any(p.departing_since is not None for p in self.leading.peers.values())
        self.leading = None

    def _drop_forwarded_reads(self) -> None:
        self.out.reads_ready += [ReadReady(read, None) for read, _ in self.forwarded.values()]
        self.forwarded = {}

    # --- configurations -----------------------------------------------------------------------------------------------

    def push_configuration(self, index: Index, configuration: Configuration) -> None:
        """Put a configuration into effect, because its entry was appended (thesis 4.1)."""
        self.configurations.append((index, configuration))
        self.configurations_moved()

    def drop_configurations_from(self, index: Index) -> None:
        """Revert to the configuration before `index`, because the log was truncated there (rule
        66)."""
        if self.configuration_index >= index > 0:
            self.configurations = [pair for pair in self.configurations if pair[0] < index]
            self.configurations_moved()

    def configurations_moved(self) -> None:
        configuration = self.configuration
        self.voter_sets = voter_sets_of(configuration) if configuration else ()
        self.is_voter = any(self.me in voters for voters in self.voter_sets)
        self.out.configuration_changed = True
        self.recount = True

    # --- the end of a step --------------------------------------------------------------------------------------------

    def write_out(self, now: float) -> None:
        """Hand term, vote and new entries to the log writer, in one write."""
        self.sequence += 1
        self.timing.handed_over(self.sequence, now)
        self.saved = HardState(self.term, self.vote, self.log.commit)
        self.out.write = LogWrite(self.sequence, self.saved, self.log.take_unsaved(self.sequence))

    def report_committed(self) -> None:
        """Report the index that may be applied: committed and locally durable (rule 50)."""
        at = self.configurations[-1][0] if self.configurations else 0
        if at > self.log.commit:
            at, _ = self.configuration_at(self.log.commit)
        if at != self.reported_configuration:
            self.reported_configuration = at
            self.out.configuration_changed = True
        ready = min(self.log.commit, self.log.durable)
        if ready > self.reported:
            self.reported = self.out.committed = ready
