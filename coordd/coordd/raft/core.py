"""The consensus core, as one function: `step(event, now) -> Output`.

The core is sans-I/O. It has no clock, disk, network or thread, and its only source of randomness is
the injected `Rng`. The driver (`server/consensus/node.py`) steps it with an event, such as a
received message, and then carries out the `Output`, such as writing entries to disk.

A write at a leader takes four steps:

    Proposed(entries)          -> Accepted, entries to write, AppendEntries for each follower
    Persisted(sequence)        -> nothing yet: only one of three servers holds the entries
    Received(AppendResponse)   -> committed: a majority holds them
    Ticked()                   -> a heartbeat, if nothing else was sent for 60 ms

This module only dispatches events to the modules named after the parts of the algorithm. The term
of each message is checked first (docs/dev/rules.md, "Messages by term"): a newer term makes this
server a follower, and a message with a stale term is answered with the current term.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from coordd.errors import invariant
from coordd.messages.peer import (
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    LeaderPoll,
    LeaderPollResponse,
    RaftMessage,
    ReadIndexRequest,
    ReadIndexResponse,
    ReplaceLeader,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from coordd.raft import election, events, leadership, membership, reads, replacement, replication, snapshots
from coordd.raft.log import RaftLog
from coordd.raft.output import Output, Role
from coordd.raft.progress import ProgressState
from coordd.raft.quorum import voter_sets_of
from coordd.raft.replica import Replica, Rng
from coordd.raft.settings import RaftSettings
from coordd.types import HardState, Index

_EXIT_S = 1.0
"""A connection that closes within this time of a response was closed by the peer. A bad link takes
three seconds to time out."""


class Raft:
    """The consensus core of one server.

    The first event must be `Restarted`. The driver may read `replica`, but not change it.
    """

    def __init__(self, settings: RaftSettings, rng: Rng) -> None:
        self.replica = Replica(settings, rng)
        self.lease_valid: Callable[[float], bool] = partial(reads.lease_valid, self.replica)
        self.vouched: Callable[[float], tuple[Index, float]] = partial(reads.vouched, self.replica)
        self._events: dict[type, Callable[[Any, float], None]] = {
            events.Received: self._received,
            events.Proposed: self._proposed,
            events.Persisted: self._persisted,
            events.Ticked: self._ticked,
            events.ReadRequested: lambda event, now: reads.request(self.replica, event, now),
            events.EntriesRead: lambda event, now: replication.entries_read(self.replica, event, now),
            events.CompactionRequested: lambda event, now: snapshots.compaction_requested(self.replica, event),
            events.Compacted: lambda event, now: snapshots.compacted(self.replica, event),
            events.SnapshotSent: lambda event, now: snapshots.sent(self.replica, event),
            events.SnapshotFailed: lambda event, now: snapshots.failed(self.replica, event),
            events.SnapshotReceived: lambda event, now: snapshots.received(self.replica, event),
            events.SnapshotInstalled: lambda event, now: snapshots.installed(self.replica, event),
            events.StateLost: self._state_lost,
            events.StateRestored: self._state_restored,
            events.PeerConnected: self._peer_connected,
            events.PeerUnreachable: self._peer_unreachable,
            events.ChangeRequested: self._change_requested,
            events.TransferRequested: self._transfer_requested,
            events.Bootstrapped: self._bootstrapped,
            events.Restarted: self._restarted,
        }
        self._messages: dict[type, Callable[[Any, float], None]] = {
            AppendEntries: partial(replication.handle_append, self.replica),
            AppendResponse: partial(replication.handle_append_response, self.replica),
            Heartbeat: partial(replication.handle_heartbeat, self.replica),
            HeartbeatResponse: partial(replication.handle_heartbeat_response, self.replica),
            RequestVote: partial(election.handle_request, self.replica),
            VoteResponse: partial(election.handle_response, self.replica),
            InstallSnapshot: partial(snapshots.handle_install, self.replica),
            TimeoutNow: partial(election.handle_timeout_now, self.replica),
            LeaderPoll: partial(replacement.handle_poll, self.replica),
            LeaderPollResponse: partial(replacement.handle_poll_response, self.replica),
            ReplaceLeader: partial(replacement.handle_replace, self.replica),
            ReadIndexRequest: partial(reads.handle_request, self.replica),
            ReadIndexResponse: partial(reads.handle_response, self.replica),
        }

    def step(self, event: events.Event, now: float) -> Output:
        """Process one event at monotonic time `now`, in seconds, and return the work for the
        driver.

        Raises: InvariantError if this server's own data is inconsistent. The process must then
        exit.
        """
        r = self.replica
        r.out = out = Output()
        self._events[type(event)](event, now)
        if r.resync_target[1]:
            r.finish_resync_if_complete()  # a write, a snapshot or a new commit index may complete the resync
        if r.leading is not None:
            leadership.settle(r, r.leading, now)
        # A commit index alone waits for the next write: losing it is safe (rule 5).
        if r.log.unsaved is not None or (r.term, r.vote) != (r.saved.term, r.saved.vote):
            r.write_out(now)
        r.report_committed()
        if r.leading is not None:
            out.next_deadline = min(r.leading.heartbeat_due, r.leading.housekeeping_due, r.leading.commit_notice_due)
        elif r.leader is not None:
            out.next_deadline = min(r.election_due, r.leader_probe_due, r.lateness.due)
        else:
            out.next_deadline = r.election_due
        if r.forwarded:
            _, oldest = next(iter(r.forwarded.values()))
            out.next_deadline = min(out.next_deadline, oldest + r.election_timeout)
        return out

    def applied(self, index: Index) -> None:
        """Record that the state machine has applied all entries up to `index` in a finished
        transaction."""
        log = self.replica.log
        log.applied = max(log.applied, index)
        if log.memory_bytes > self.replica.settings.memory_tail_bytes:
            log.evict(self.replica.settings.memory_tail_bytes)

    # --- events -------------------------------------------------------------------------------------------------------

    def _restarted(self, event: events.Restarted, now: float) -> None:
        r = self.replica
        r.me, r.boot = event.me, event.boot
        r.forwarded_number = event.boot << 22  # boot is in ms, and no boot forwards 2**22 reads per ms
        r.term, r.vote = event.hard_state.term, event.hard_state.vote
        r.saved = HardState(r.term, r.vote, event.hard_state.commit)
        r.log = RaftLog(event.tail, event.tail_previous_term, event.base.index, event.base.term, event.earlier_runs)
        r.log.commit = min(max(event.base.index, event.hard_state.commit), r.log.last)
        r.log_end_at_boot = r.log.last_term, r.log.last
        # Only entries missing now count as lost: a later leader may legitimately truncate a log
        # that was complete at boot.
        r.note_acked_before_restart(event.promised)
        if event.applied > max(r.log.last, event.promised[1]):
            r.note_acked_before_restart((r.term, event.applied))
        # A rolled-back log may hold entries that were later overwritten, and that the state never
        # applied (rule 37).
        if not r.resyncing:
            r.log.commit = max(r.log.commit, min(event.applied, r.log.last))
        r.log.applied = min(event.applied, r.log.commit)
        r.reported = event.applied
        invariant(event.tail.first <= r.log.commit + 1, "the tail does not reach back to the commit index")
        if event.base.configuration is not None:
            r.configurations = [(event.base.configuration_index, event.base.configuration)]
        r.configurations += event.configurations
        r.configurations_moved()
        r.reset_election(now)
        first = event.boot <= 1 and r.term == 0
        if not first:  # the previous boot may have answered a heartbeat before its term was durable
            r.ignore_votes_until = now + r.settings.election_timeout
        if r.configurations and all(voter_sets_of(known) == ((r.me,),) for _, known in r.configurations):
            r.election_due = now  # a cluster that has only ever had this voter need not wait
        r.log_event(
            "started" if first else "restarted", last=r.log.last, applied=event.applied, promised=event.promised[1]
        )

    def _ticked(self, event: events.Ticked, now: float) -> None:
        r = self.replica
        r.stalled = event.disk_stalled
        if r.leading is not None:
            leadership.tick(r, r.leading, now)
        else:
            reads.expire_forwarded(r, now)
            replacement.tick(r, now)
            is_ignored = now < r.ignore_leader_until and r.leader == r.ignored_leader
            election.tick(r, now, leader_gone=event.leader_gone or is_ignored)

    def _proposed(self, event: events.Proposed, now: float) -> None:
        self.replica.out.proposal = leadership.propose(self.replica, event, now)

    def _persisted(self, event: events.Persisted, now: float) -> None:
        r = self.replica
        r.persisted = event.sequence
        r.timing.durable(event.sequence, now)
        r.log.persisted(event.sequence)
        r.recount = True
        if r.role is Role.CANDIDATE:
            election.own_vote_durable(r, now)

    def _state_lost(self, event: events.StateLost, now: float) -> None:
        """Transfer leadership, because a leader serves requests from its state. If there is no
        successor, the next housekeeping steps down."""
        self.replica.stateless = True
        leadership.transfer(self.replica, events.TransferRequested(), now)

    def _state_restored(self, event: events.StateRestored, now: float) -> None:
        """Resume serving with a state fetched from the leader. Everything a leader has applied is
        committed."""
        r = self.replica
        invariant(event.index <= r.log.durable, "a state beyond the own log", index=event.index)
        r.stateless = False
        r.log.commit = max(r.log.commit, event.index)
        r.log.applied = r.reported = event.index

    def _change_requested(self, event: events.ChangeRequested, now: float) -> None:
        self.replica.out.change = membership.request(self.replica, event, now)

    def _bootstrapped(self, event: events.Bootstrapped, now: float) -> None:
        self.replica.out.change = membership.bootstrap(self.replica, event, now)

    def _transfer_requested(self, event: events.TransferRequested, now: float) -> None:
        self.replica.out.transfer = leadership.transfer(self.replica, event, now)

    def _peer_unreachable(self, event: events.PeerUnreachable, now: float) -> None:
        """Fall back to probing the follower: in-flight appends are probably lost."""
        leading = self.replica.leading
        progress = leading.peers.get(event.peer) if leading else None
        if progress is None:
            return
        progress.has_exited |= now - progress.contact < _EXIT_S
        if progress.state is ProgressState.REPLICATE:
            progress.probe()
            progress.probe_sent = True

    def _peer_connected(self, event: events.PeerConnected, now: float) -> None:
        leading = self.replica.leading
        progress = leading.peers.get(event.peer) if leading else None
        if progress is None:
            return
        progress.has_exited = False
        if progress.state is ProgressState.PROBE:
            progress.probe_sent = False

    # --- messages -----------------------------------------------------------------------------------------------------

    def _received(self, event: events.Received, now: float) -> None:
        """Check the message's term, then dispatch it to its handler."""
        r = self.replica
        message = event.message
        if message.receiver != r.me:
            return
        if now < r.ignore_leader_until and message.sender == r.ignored_leader:
            return
        if message.term > r.term and not self._handle_newer_term(message, now):
            return
        if message.term < r.term:
            self._answer_older_term(message)
            return
        self._messages[type(message)](message, now)

    def _handle_newer_term(self, message: RaftMessage, now: float) -> bool:
        """Adopt the message's newer term where Raft requires it. Return False if the message must
        be ignored."""
        r = self.replica
        match message:
            case AppendEntries() | Heartbeat() | InstallSnapshot():
                r.follow(message.term, message.sender, now)
            case RequestVote():
                election.stop_sitting_out_if_needed(r, message, now)
                if election.ignores_vote_requests(r, message, now):
                    return False
                if not message.pre:
                    r.follow(message.term, None, now)
            case VoteResponse(pre=True, granted=True):
                pass  # carries the proposed term, which no server has entered yet
            case TimeoutNow():
                return False
            case _:
                r.follow(message.term, None, now)
        return True

    def _answer_older_term(self, message: RaftMessage) -> None:
        """Send the current term to a stale leader or candidate, which otherwise would never catch
        up (rule 22)."""
        r = self.replica
        match message:
            case AppendEntries() | Heartbeat() | InstallSnapshot():
                r.send_after_persist(HeartbeatResponse(r.term, r.me, message.sender, message.session, r.boot, 0))
            case RequestVote():
                election.reject(r, message)
            case _:
                pass

    @property
    def role(self) -> Role:
        return self.replica.role
