"""The state of the algorithm on this server, and what several of its parts do with it.

`core.Raft` routes events to the modules named after the parts of the algorithm. Each of them is a
set of functions over the one `Replica`, so that everything that this server knows stands in one
place, field by field.
"""

import math
from dataclasses import dataclass, field
from typing import Protocol

from coordd.errors import invariant
from coordd.messages.peer import Absent, RaftMessage
from coordd.raft.freshness import Freshness
from coordd.raft.log import RaftLog
from coordd.raft.output import LogEvent, Output, ReadReady, Role
from coordd.raft.progress import Progress
from coordd.raft.quorum import VoterSets, voter_sets_of
from coordd.raft.settings import RaftSettings
from coordd.raft.timing import Timing
from coordd.types import Configuration, End, HardState, Index, LogSlice, LogWrite, ServerId, Term

_MAX_RANKS = 2
_PATIENCE = 8
"""Election timeouts without a leader after which a server without a state may lead."""


class Rng(Protocol):
    """The only source of chance. `random.Random` satisfies it, seeded in tests."""

    def random(self) -> float:
        """Return a number in [0, 1)."""


@dataclass(slots=True)
class PendingRead:
    """A linearizable read that waits at the leader (thesis 6.4)."""

    read: int
    """The number that its asker has given it."""
    asker: ServerId | None
    """The follower that has forwarded it, or None if it was asked here."""
    index: Index = 0
    """The commit index when it was accepted, or 0 while the leader has not committed in its term."""
    round: int = 0
    """The heartbeat that a majority must answer first. It was sent after the read was accepted
    (rule 54). 0: not sent yet."""


@dataclass(slots=True)
class Transfer:
    """Leadership on its way to another server (thesis 3.10). It ends when this server steps down,
    or at the deadline (rule 89)."""

    target: ServerId
    deadline: float
    told: bool = False
    """Whether `TimeoutNow` was sent."""


@dataclass(slots=True)
class Leadership:
    """What only a leader has. It ends with the role, so nothing of it can outlive a term (rules 57,
    89)."""

    term_start: Index
    """Index of the leader's first entry. Once that is committed, all earlier entries are too (rule
    49)."""
    peers: dict[ServerId, Progress] = field(default_factory=dict)
    """Every other member, and servers that were just removed."""
    heartbeat_due: float = 0.0
    housekeeping_due: float = 0.0
    """When to do everything else that is due once an interval. It has a time of its own, because
    each read may move the next heartbeat."""
    commit_notice_due: float = math.inf
    """When to tell followers of a commit that no append has told them of."""
    round: int = 0
    """Number of the last heartbeat, rising (rule 55)."""
    round_sent: dict[int, float] = field(default_factory=dict)
    """When each heartbeat after the last confirmed one was sent."""
    confirmed_round: int = 0
    confirmed_at: float = float("-inf")
    """When the confirmed heartbeat was sent. Nobody else led at that time."""
    reads: list[PendingRead] = field(default_factory=list)
    """In the order in which they were accepted, so their heartbeats never fall."""
    lease_until: float = 0.0
    lease_forfeited: bool = False
    """Whether `TimeoutNow` was sent in this term. It may arrive late and makes its receiver
    campaign at once, so there is no safe lease in this term any more (rule 58)."""
    uncommitted_bytes: int = 0
    committed_before: Index = 0
    """The commit index of an interval ago."""
    handover_after: float = float("-inf")
    """Before this time no other attempt is made to hand over to a server of higher priority."""
    transfer: Transfer | None = None


class Replica:
    """The Raft state of one server. Mutable, and owned by `core.Raft`.

    Invariant: `leading` exists exactly while the role is LEADER, and then `leader` is this server.
    """

    def __init__(self, settings: RaftSettings, rng: Rng) -> None:
        self.settings = settings
        self.rng = rng
        self.promise = settings.promise
        """See `RaftSettings.promise`. It does not follow settings that change while the server
        runs."""
        self.out = Output()
        """The output of the step under way."""

        # Identity
        self.me = ServerId("")
        self.boot = 0

        # Persistent (thesis figure 3.1): changed in memory first, and vouched for by no message until durable
        self.term: Term = 0
        self.vote: ServerId | None = None
        self.log = RaftLog(LogSlice(1, [], ()), 0, 0, 0)
        self.saved = HardState()
        """Term and vote as last handed to the log writer."""
        self.sequence = 0
        """Number of the last write handed to the log writer."""
        self.persisted = 0
        """Number of the last write that is durable."""

        # Configurations: (index, configuration) of the base, if it has one, and of each such entry behind it
        self.configurations: list[tuple[Index, Configuration]] = []
        self.voter_sets: VoterSets = ()
        """The one or two voter sets of the latest configuration, which counts from its append on."""
        self.is_voter = False
        """Whether this server is in one of them."""

        self._begin()

    def _begin(self) -> None:
        """Set everything that a restart forgets."""
        self.role = Role.FOLLOWER
        self.leader: ServerId | None = None
        self.leader_contact = float("-inf")
        """When a leader was last heard. From then on nobody else gets a vote for an election
        timeout."""
        self.last_leader: ServerId | None = None
        self.leader_probe_due = float("inf")
        """When to find out whether a silent leader can still be reached."""
        self.leader_gone = False
        """Whether no connection to the leader could be made. Only the promise then keeps this
        server from voting."""
        self.rank = 0
        """How many steps of priority are above this server, as the leader has told it
        (`priority.py`)."""
        self.freshness = Freshness()
        self.timing = Timing(
            self.settings.election_timeout, self.settings.max_election_timeout, self.settings.heartbeat_interval
        )
        self.election_due = float("inf")
        self.ignore_votes_until = float("-inf")
        """A restarted server votes for nobody for one election timeout, because an earlier life may
        have promised that to a leader (rule 61)."""
        self.timeouts_without_leader = 0
        """How often the election timer has rung since a leader was heard."""
        self.campaign_began = float("inf")
        """When this life of the server last asked for real votes."""
        self.votes: dict[ServerId, bool] = {}
        self.transfer_campaign = False
        """Whether the leader has ordered this campaign. Then votes are asked for although a leader
        is known (rule 88)."""
        self.promised: End = (0, 0)
        """The end of what this server once acknowledged and its disk has lost. A leader must give
        everything back up to here first (rule 111)."""
        self.began: End = (0, 0)
        """The end of the log when this life of the server began."""
        self.missed: End = (0, 0)
        """The end of what was found to be missing then, for operators. It stays when all is back."""
        self.absent: tuple[Absent, ...] = ()
        """The servers that are silent, as the leader has told."""
        self.install_for: tuple[ServerId, int] | None = None
        """(leader, session) that is told when the snapshot is installed."""
        self.installing = False
        """Whether a snapshot is taking the place of log and state. Appends are ignored and no
        campaign begins meanwhile (rules 28, 80)."""
        self.stateless = False
        """Whether the state is lost. Votes and log are as good as ever, but this server can't
        answer clients."""
        self.stalled = False
        """Whether the disk hangs. A leader must fall silent then (rule 99)."""
        self.leading: Leadership | None = None
        self.sessions = 0
        """Number of the last replication session."""
        self.forwarded: dict[int, tuple[int, float]] = {}
        """Reads that were sent on to the leader, oldest first: number of the request → (the asker's
        number, when)."""
        self.forwarded_number = 0
        """Number of the last such request. It begins with the boot id, so that no answer to an
        earlier life fits."""
        self.reported_configuration: Index = 0
        """Index of the last configuration that was reported as committed."""
        self.reported: Index = 0  # what `Output.committed` said last
        self.recount = False
        """Whether something has changed that decides the commit index."""

    # --- what is read off ---------------------------------------------------------------------------------------------

    @property
    def configuration(self) -> Configuration | None:
        """Return the latest configuration. It is in effect, committed or not."""
        return self.configurations[-1][1] if self.configurations else None

    @property
    def configuration_index(self) -> Index:
        return self.configurations[-1][0] if self.configurations else 0

    @property
    def election_timeout(self) -> float:
        """Return the measured election timeout (`timing.py`). Leases rest on the one in the
        settings."""
        return self.timing.election_timeout

    @property
    def refilling(self) -> bool:
        return self.promised > (0, 0)

    def lacks_acknowledged_entries(self, last: Index, last_term: Term) -> bool:
        """Return whether a log with this end lacks entries that this server has lost."""
        return self._lacks(self.promised, last, last_term)

    def _lacks(self, promised: End, last: Index, last_term: Term) -> bool:
        """Return whether a log with this end may lack entries up to `promised`.

        It lacks nothing if it ends in a later term. That leader was elected by a majority that had
        everything that was ever committed, and the log equals the leader's. It lacks nothing either
        once the commit index reaches as far.
        """
        return (last_term, last) < promised and min(self.log.commit, self.log.durable) < promised[1]

    def owe(self, promised: End) -> None:
        """Note that entries up to `promised` were acknowledged once. If the log ends earlier, the
        disk has lost some."""
        if promised > max(self.began, self.missed):
            self.missed = promised
            missing = max(1, promised[1] - self.began[1])
            self.log_event("acknowledged entries are missing", missing=missing, last=self.began[1])
        if promised > self.promised and self._lacks(promised, self.log.last, self.log.last_term):
            self.promised = promised

    def learn_absent(self, absent: tuple[Absent, ...]) -> None:
        """Add what a voter knows of servers that are silent. Of two reports the newer one counts."""
        known = {one.server: one for one in self.absent}
        for one in absent:
            before = known.get(one.server, one)
            known[one.server] = max(one, before, key=lambda each: (each.boot, each.end))
        self.absent = tuple(known.values())

    def refilled(self) -> None:
        """End the state of having lost entries once they are all back. What a leader replaces later
        was not lost."""
        if not self.lacks_acknowledged_entries(self.log.durable, self.log.term(self.log.durable) or 0):
            self.promised = (0, 0)

    @property
    def without_leader_for_long(self) -> bool:
        """Return whether every server that could lead has had time enough to be elected."""
        return self.timeouts_without_leader >= _PATIENCE

    @property
    def is_leaving(self) -> bool:
        """Return whether this server was a voter until the latest configuration, which is not
        committed yet.

        Until then it may have to lead: perhaps only its log is long enough for the votes that the
        earlier configuration still demands (4.2.2).
        """
        if self.configuration_index <= self.log.commit or len(self.configurations) < 2:
            return False
        return any(self.me in voters for voters in voter_sets_of(self.configurations[-2][1]))

    def healthy_voters(self, leading: Leadership, now: float) -> list[Progress]:
        """Return the other voters that were heard recently and lack neither entries nor a state.
        During a joint configuration they are in both voter sets."""
        return [
            progress
            for peer, progress in leading.peers.items()
            if all(peer in voters for voters in self.voter_sets)
            and now - progress.contact < self.election_timeout
            and not progress.refilling
            and not progress.stateless
        ]

    def fittest(self, able: list[Progress]) -> ServerId | None:
        """Return the best successor, or None (rule 90). A server that has everything committed
        comes before one that has not, then the higher priority and the longer log count."""
        order = [(p.match >= self.log.commit, p.priority, p.match, p.peer) for p in able]
        return max(order)[-1] if order else None

    def configuration_at(self, index: Index) -> tuple[Index, Configuration | None]:
        """Return the configuration in force at an index, with the index of its own entry."""
        for at, configuration in reversed(self.configurations):
            if at <= index:
                return at, configuration
        return 0, None

    # --- what every part does -----------------------------------------------------------------------------------------

    def send(self, message: RaftMessage) -> None:
        self.out.messages_now.append(message)

    def send_after_persist(self, message: RaftMessage) -> None:
        self.out.messages_after_persist.append(message)

    def log_event(self, name: str, **values: object) -> None:
        self.out.facts.append(LogEvent(name, {"term": self.term, **values}))

    def reset_election(self, now: float, rank: int = 0) -> None:
        """Draw a new election timer from [T, 2T), and up to two T later if other servers are
        preferred.

        T is at least the time for which others ignore vote requests. With less, fail-over could
        starve (rule 16).
        """
        base = self.timing.election_timeout
        self.election_due = now + base * (1.0 + self.rng.random() + min(rank, _MAX_RANKS))

    def follow(self, term: Term, leader: ServerId | None, now: float) -> None:
        """Become or stay a follower of `leader`, or of nobody known (rule 31)."""
        invariant(term >= self.term, "term would fall", term=self.term, new=term)
        if term > self.term:
            self.term, self.vote = term, None
        if self.role is not Role.FOLLOWER:
            self.reset_election(now)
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
        """Note a valid message of the current leader. Besides a granted vote, only that resets the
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

    def _drop_leadership(self) -> None:
        """End everything that only a leader does. Reads that were waiting must be asked again (rule
        57)."""
        if self.leading is None:
            return
        self.out.reads_ready += [ReadReady(read.read, None) for read in self.leading.reads if read.asker is None]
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
        """Return to the configuration before `index`, because entries from there on were replaced
        (rule 66)."""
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
        """Report what may be applied: what is committed, and durable on this server (rule 50)."""
        at = self.configurations[-1][0] if self.configurations else 0
        if at > self.log.commit:
            at, _ = self.configuration_at(self.log.commit)
        if at != self.reported_configuration:
            self.reported_configuration = at
            self.out.configuration_changed = True
        ready = min(self.log.commit, self.log.durable)
        if ready > self.reported:
            self.reported = self.out.committed = ready
