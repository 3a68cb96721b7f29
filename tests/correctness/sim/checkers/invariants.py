"""The Raft invariants, checked incrementally after each step. The numbers are those of this package's docstring.

Each invariant is checked where it can break: an entry when it is created, a vote when it is granted, a commit index
when it advances. By induction that equals checking the whole cluster each time, which `paranoid.py` does.
"""

from collections.abc import Sequence

from coordd.messages.entry import CONFIGURATION
from coordd.messages.peer import (
    AppendEntries,
    AppendResponse,
    PeerMessage,
    RaftMessage,
    RequestVote,
    StateDigest,
    VoteResponse,
)
from coordd.raft.output import Output, Role
from coordd.raft.progress import Progress
from coordd.types import BOOTSTRAP_TERM, Base, Configuration, HardState, Index, LogSlice, LogWrite, ServerId, Term
from tests.correctness.sim.checkers.core_view import CoreView
from tests.correctness.sim.checkers.ledger import Ledger, Position, Record, TermLog, is_quorum
from tests.correctness.sim.checkers.violation import Violation, check


class Invariants:
    """The incremental checker. The simulated servers call it for every event, in order."""

    def __init__(self) -> None:
        self.ledger = Ledger()
        self._advertised: dict[tuple[ServerId, Term, bool], Position] = {}
        """For each campaign, the highest (last term, last index) that the candidate advertised."""

    # --- starts and crashes ---

    def booted(
        self,
        server: ServerId,
        boot: int,
        log: TermLog,
        term: Term,
        vote: ServerId | None,
        promised: Index = 0,
        faulty: bool = False,
    ) -> bool:
        """Check a starting server's disk, and return whether it has lost durable data.

        The disk must hold all durable writes, followed by a prefix of the writes that were in flight. A faulty disk
        may lose data, but the server must detect the loss.
        """
        record = self.ledger.record(server)
        self._resolve_pending_base(record, log)
        has_lost_data = not self._matches_durable_state(record, log, HardState(term, vote))
        if has_lost_data:
            recovered = (log.base, log.last, log.last_term, term, vote, promised)
            expected = (record.durable.base, record.durable.last, record.durable.last_term, record.hard)
            record.check(faulty, 9, "the disk lost durable data", recovered=recovered, durable=expected)
            self._check_data_loss(record, log, HardState(term, vote), promised)
        record.in_flight.clear()
        record.submitted = record.durable.copy()
        record.boot, record.up, record.role = boot, True, Role.FOLLOWER
        record.term, record.commit, record.applied = term, log.base, 0
        record.restored = 0
        record.reads.clear()
        return has_lost_data

    def _matches_durable_state(self, record: Record, log: TermLog, hard: HardState) -> bool:
        """Return whether the disk holds the durable writes plus a prefix of those in flight, and mark that prefix durable."""
        trial, kept = record.durable.copy(), record.hard
        for count in range(len(record.in_flight) + 1):
            if log == trial and (hard.term, hard.vote) == (kept.term, kept.vote):
                for _ in range(count):
                    self.durable(record.id, record.in_flight[0])
                return True
            if count < len(record.in_flight):
                write = record.in_flight[count]
                kept = write.hard_state
                if write.slice is not None and write.slice.entries:
                    trial.put(write.slice)
        return False

    def _check_data_loss(self, record: Record, log: TermLog, hard: HardState, promised: Index) -> None:
        durable = record.durable
        record.check(
            promised >= record.promised, 9, "a disk lost its high-water mark", promised=promised, durable=durable.last
        )
        is_complete = (log.last, log.last_term) == (durable.last, durable.last_term)  # only a compaction was lost
        record.check(
            promised > log.last or is_complete, 9, "a disk lost entries undetected", last=log.last, durable=durable.last
        )
        known = [record.hard, *(write.hard_state for write in record.in_flight)]
        kept = any((hard.term, hard.vote) == (state.term, state.vote) for state in known)
        record.check(kept, 9, "a disk lost a vote", recovered=hard, durable=record.hard)
        for index in range(log.base + 1, log.last + 1):
            record.check((index, log.term(index)) in self.ledger.entries, 2, "an unknown entry", index=index)
        record.lost_index, record.lost_term = promised, record.lost_term or durable.last_term
        record.durable, record.hard = log.copy(), hard
        if is_complete:
            record.finish_resync_if_complete()

    def base_interrupted(self, server: ServerId, base: Base) -> None:
        """Record that the power failed while the log's base was being changed."""
        self.ledger.records[server].pending_base = base

    def _resolve_pending_base(self, record: Record, log: TermLog) -> None:
        pending_base, record.pending_base = record.pending_base, None
        if pending_base is None or log.base != pending_base.index or record.durable.base == pending_base.index:
            return
        if record.durable.term(pending_base.index) == pending_base.term:
            self.compacted(record.id, pending_base)
        else:
            self.installed(record.id, pending_base)

    def stopped(self, server: ServerId) -> None:
        record = self.ledger.record(server)
        record.up, record.role = False, ""

    # --- one step ----------------------------------------------------------------------------------------------------

    def stepped(self, server: ServerId, output: Output, view: CoreView) -> None:
        """Check the core after a step, before the server acts on the output."""
        record = self.ledger.records[server]
        before = record.role
        for message in output.messages_after_persist:
            self._check_vote(record, message)
        self._check_term(record, view)
        if output.write is not None:
            self._check_write(record, output.write, view)
        if view.role is Role.LEADER and before != Role.LEADER:
            self._check_election(record, view)
        record.role = view.role
        if view.commit != record.commit:
            self._check_commit(record, view, led=Role.LEADER in (before, view.role))
        durable = record.durable.last
        if output.committed > view.commit:
            raise Violation(8, "applying beyond the commit index", server=server)
        if view.durable > durable and not view.installing:
            raise Violation(9, "believed durable before it is", server=server, durable=view.durable)
        if output.committed > durable:
            raise Violation(8, "applying beyond the durable log", server=server)
        for ready in output.reads_ready:
            min_index = record.reads.pop(ready.read, None)
            if ready.index is not None and min_index is not None:
                record.check(
                    ready.index >= min_index,
                    12,
                    "a read may miss a committed entry",
                    index=ready.index,
                    min_index=min_index,
                )

        for progress in view.peers:
            self._check_progress(record, progress)

    def _check_progress(self, record: Record, progress: Progress) -> None:
        """Check that a follower's disk has what the leader believes it has."""
        match = progress.match
        if not 0 <= match < progress.next:
            raise Violation(16, "match is not below next", server=record.id, peer=progress.peer)
        peer = self.ledger.records.get(progress.peer)
        if peer is None:
            record.check(match == 0, 16, "match for an unknown peer", peer=progress.peer)
        # A newer leader may have replaced entries that the peer acknowledged to this one.
        elif match > peer.promised and peer.hard.term <= record.term:
            raise Violation(16, "match beyond the peer's disk", server=record.id, peer=progress.peer)

    def _check_term(self, record: Record, view: CoreView) -> None:
        if view.term != record.term:
            record.check(view.term > record.term, 7, "the term decreased", term=view.term, before=record.term)
            record.term = view.term
            record.role = ""

    def _check_vote(self, record: Record, message: RaftMessage) -> None:
        """Check a granted vote against the voter's current log, including entries that its disk has lost."""
        if isinstance(message, VoteResponse) and message.granted:
            candidate_log = self._advertised.get((message.receiver, message.term, message.pre))
            check(
                candidate_log is not None, 11, "a vote without a request", voter=record.id, candidate=message.receiver
            )
            assert candidate_log is not None
            own = max((record.submitted.last_term, record.submitted.last), (record.lost_term, record.lost_index))
            check(
                candidate_log >= own,
                11,
                "a vote for a shorter log",
                voter=record.id,
                candidate=candidate_log,
                own=own,
                term=message.term,
            )

    def _check_write(self, record: Record, write: LogWrite, view: CoreView) -> None:
        record.check(write.hard_state.term == view.term, 7, "hard state of another term")
        record.in_flight.append(write)
        log_slice = write.slice
        if log_slice is None or not log_slice.entries:
            return
        log = record.submitted
        record.check(log_slice.first <= log.last + 1, 2, "a gap in the log", first=log_slice.first, last=log.last)
        record.check(
            log_slice.first > record.commit,
            6,
            "committed entries are replaced",
            first=log_slice.first,
            commit=record.commit,
        )
        if view.role is Role.LEADER:
            record.check(log_slice.first == log.last + 1, 2, "a leader replaces its own entries", first=log_slice.first)
        previous = log.term(log_slice.first - 1)
        record.check(previous is not None, 2, "entries without a predecessor", first=log_slice.first)
        assert previous is not None
        self._check_entries(record, log_slice, previous, view)
        log.put(log_slice)

    def _check_entries(self, record: Record, log_slice: LogSlice, previous: Term, view: CoreView) -> None:
        ledger = self.ledger
        for index, (term, entry) in enumerate(
            zip(log_slice.terms(), log_slice.entries, strict=True), start=log_slice.first
        ):
            is_new = (index, term) not in ledger.entries
            check(
                ledger.note(index, term, previous, entry),
                2,
                "two entries of one index and term",
                index=index,
                term=term,
            )
            record.check(term >= previous, 2, "terms decrease along the log", index=index, term=term)
            if is_new:
                is_initial = log_slice.first == 1 and term == BOOTSTRAP_TERM and len(ledger.entries) == index
                own = is_initial or (view.role is Role.LEADER and term == view.term)
                record.check(own, 2, "an entry that no leader created", index=index, term=term, role=view.role)
                if entry[0] == CONFIGURATION and index > 1:
                    self._check_configuration(record, index, view)
            previous = term

    def _check_configuration(self, record: Record, index: Index, view: CoreView) -> None:
        """Check a new configuration: no other is pending, the leader has committed in its term, and quorums intersect."""
        new = self.ledger.configurations[index, view.term]
        at, old = self.ledger.configuration(record.submitted, index - 1)
        commit = max(view.commit, record.commit)
        record.check(bool(new.voters), 10, "a configuration without voters", index=index)
        record.check(at <= commit, 10, "two uncommitted configurations", first=at, second=index, commit=commit)
        committed = record.submitted.term(commit)
        record.check(committed == view.term, 10, "a change before an own entry was committed", index=index)
        if old is not None:
            check(
                _quorums_intersect(old, new),
                10,
                "quorums of adjacent configurations are disjoint",
                index=index,
                old=old,
                new=new,
            )

    def _check_election(self, record: Record, view: CoreView) -> None:
        ledger = self.ledger
        known = ledger.leaders.setdefault(view.term, (record.id, record.boot))
        check(
            known == (record.id, record.boot),
            1,
            "two leaders in one term",
            term=view.term,
            first=known,
            second=record.id,
        )
        # Late votes may elect a leader for a term that is over. That leader need not have what later terms committed.
        earlier = ledger.committed_before(view.term)
        record.check(
            ledger.holds(record.submitted, earlier),
            3,
            "a leader without a committed entry",
            index=earlier,
            term=view.term,
        )
        record.check(
            not record.stateless or view.without_leader_for_long, 4, "a leader without a state", term=view.term
        )
        _, configuration = ledger.configuration(record.submitted)
        voted = {voter for (voter, term), vote in ledger.votes.items() if term == view.term and vote == record.id}
        record.check(configuration is not None, 1, "a leader without a configuration")
        assert configuration is not None
        record.check(
            is_quorum(configuration, voted), 1, "elected without a durable quorum", term=view.term, voted=sorted(voted)
        )

    def lease_holds(self, leader: ServerId, led: Term, elected: ServerId, term: Term) -> None:
        """Check an election that happened while `leader` had a valid lease (thesis 6.4.1).

        Only an election for an earlier term is harmless, because its winner can commit nothing.
        """
        check(term < led, 12, "elected while another's lease holds", leader=leader, led=led, elected=elected, term=term)

    def _check_commit(self, record: Record, view: CoreView, *, led: bool) -> None:
        ledger = self.ledger
        commit, log = view.commit, record.submitted
        record.check(commit > record.commit, 7, "the commit index decreased", commit=commit, before=record.commit)
        record.check(commit <= log.last, 8, "committed beyond the log's end", commit=commit, last=log.last)
        for index in range(max(record.commit, log.base) + 1, min(commit, ledger.commit) + 1):
            record.check(
                log.term(index) == ledger.committed[index],
                6,
                "another entry was committed there",
                index=index,
                term=log.term(index),
                committed=ledger.committed[index],
            )
        if commit > ledger.commit:
            record.check(led, 5, "a follower commits before any leader", commit=commit, known=ledger.commit)
            self._extend_committed(record, commit)
        record.commit = commit

    def _extend_committed(self, record: Record, commit: Index) -> None:
        """Check that entries which are committed for the first time are durable on a quorum, and record them."""
        ledger = self.ledger
        log = record.submitted
        term = log.term(commit)
        record.check(term == record.term, 5, "committed by counting entries of an old term", index=commit, term=term)
        record.check(record.term >= ledger.committed_in[-1], 3, "committed after a newer leader did", index=commit)
        _, configuration = ledger.configuration(log)
        assert configuration is not None
        stored_by = {
            other.id
            for other in ledger.records.values()
            if other.durable.base >= commit or other.durable.term(commit) == term or other.lost_index >= commit
        }
        record.check(
            is_quorum(configuration, stored_by),
            5,
            "committed without a durable quorum",
            index=commit,
            stored_by=sorted(stored_by),
            configuration=configuration,
        )
        for index in range(ledger.commit + 1, commit + 1):
            entry_term = log.term(index)
            assert entry_term is not None
            ledger.committed.append(entry_term)
            ledger.committed_in.append(record.term)
        for other in ledger.records.values():
            if other.up and other.role == Role.LEADER and other.term > record.term:
                check(
                    ledger.holds(other.submitted, commit),
                    3,
                    "a newer leader misses a committed entry",
                    server=other.id,
                    index=commit,
                )

    # --- the disk ----------------------------------------------------------------------------------------------------

    def durable(self, server: ServerId, write: LogWrite) -> None:
        record = self.ledger.records[server]
        record.check(bool(record.in_flight) and record.in_flight[0] is write, 9, "the disk's queue is out of order")
        record.in_flight.popleft()
        hard, old = write.hard_state, record.hard
        record.check(hard.term >= old.term, 7, "the durable term decreased", term=hard.term, before=old.term)
        if hard.vote is not None:
            given = self.ledger.votes.setdefault((server, hard.term), hard.vote)
            record.check(given == hard.vote, 7, "two votes in one term", term=hard.term, first=given, second=hard.vote)
        record.check(hard.term > old.term or hard.vote == old.vote or old.vote is None, 7, "a vote was withdrawn")
        record.hard = hard
        if write.slice is not None and write.slice.entries:
            record.durable.put(write.slice)
            record.finish_resync_if_complete()

    def compacted(self, server: ServerId, base: Base) -> None:
        record = self.ledger.records[server]
        record.check(
            base.index <= max(record.applied, record.durable.base, record.dropped),
            8,
            "the log was compacted beyond the applied index",
            base=base.index,
        )
        record.check(base.term == self.ledger.committed[base.index], 8, "a base of another term", base=base.index)
        self._check_base_configuration(server, base.index, base.configuration)
        record.durable.compact(base.index)
        if record.submitted.base < base.index:
            record.submitted.compact(base.index)

    def installed(self, server: ServerId, snapshot: Base) -> None:
        """Check a snapshot that has durably replaced the log and the state. The core learns of it afterwards."""
        record = self.ledger.records[server]
        record.check(snapshot.index <= self.ledger.commit, 6, "a snapshot of uncommitted entries")
        record.check(self.ledger.committed[snapshot.index] == snapshot.term, 6, "a snapshot of another term")
        self._check_base_configuration(server, snapshot.index, snapshot.configuration)
        durable = record.durable
        agrees = durable.term(snapshot.index) == snapshot.term and durable.last > snapshot.index
        record.check(not agrees, 9, "a snapshot discarded matching entries", index=snapshot.index, last=durable.last)
        record.durable = TermLog(snapshot.index, snapshot.term)
        record.submitted = record.durable.copy()
        record.finish_resync_if_complete()
        record.applied = snapshot.index

    def _check_base_configuration(self, server: ServerId, index: Index, configuration: Configuration | None) -> None:
        log = TermLog(self.ledger.commit, self.ledger.committed[-1])
        _, expected = self.ledger.configuration(log, index)
        check(
            configuration == expected,
            10,
            "wrong configuration at the log's base",
            server=server,
            index=index,
            actual=configuration,
            expected=expected,
        )

    # --- messages ----------------------------------------------------------------------------------------------------

    def sending(self, server: ServerId, message: PeerMessage) -> None:
        """Check that a message depends only on durable state (docs/dev/rules.md, "What waits for the disk")."""
        record = self.ledger.records[server]
        record.check(message.sender == server, 9, "a message with a wrong sender")
        match message:
            case VoteResponse(granted=True, pre=False):
                hard = record.hard
                kept = self.ledger.votes.get((server, message.term)) == message.receiver
                record.check(
                    kept and hard.term >= message.term, 9, "a vote that is not durable", term=message.term, hard=hard
                )
            case RequestVote():
                record.check(
                    not record.lost_index, 11, "a candidate that has lost entries", lost_index=record.lost_index
                )
                campaign = (server, message.term, message.pre)
                log = (message.last_term, message.last_index)
                self._advertised[campaign] = max(log, self._advertised.get(campaign, log))
                if message.pre:
                    return
                own = self.ledger.votes.get((server, message.term)) == server
                record.check(own, 9, "a candidate's own vote is not durable", term=message.term, hard=record.hard)
                # A former candidate may have replaced its log since. The vote that it requests will not be counted.
                campaigns = record.role == Role.CANDIDATE and record.term == message.term
                tail = not campaigns or record.durable.term(message.last_index) == message.last_term
                record.check(tail, 9, "a candidate's log is not durable", last=message.last_index)
            case AppendResponse(rejected=None):
                self._check_ack(record, message)
            case AppendEntries():
                self._check_append(record, message)
            case StateDigest() if record.corrupt and message.index != record.last_digest[0]:
                record.last_digest, record.contradicted = (message.index, message.digest), set()

    def _check_ack(self, record: Record, message: AppendResponse) -> None:
        record.check(
            record.durable.last >= message.index,
            9,
            "an ack of entries that are not durable",
            index=message.index,
            durable=record.durable.last,
        )
        record.check(record.hard.term >= message.term, 9, "an ack in a term that is not durable", term=message.term)
        leader = self.ledger.leaders.get(message.term)
        record.check(leader is not None, 9, "an ack in a term without a leader", term=message.term)
        assert leader is not None
        source = self.ledger.records[leader[0]]
        if (
            source.up
            and source.boot == leader[1]
            and source.term == message.term
            and message.index > record.durable.base
        ):
            theirs, own = source.submitted.term(message.index), record.durable.term(message.index)
            same = theirs == own or message.index <= source.submitted.base
            record.check(
                same, 9, "an ack of an entry that the leader does not have", index=message.index, own=own, theirs=theirs
            )

    def _check_append(self, record: Record, message: AppendEntries) -> None:
        known = self.ledger.leaders.get(message.term)
        record.check(known is not None and known[0] == record.id, 1, "entries sent by a non-leader")
        record.check(message.commit <= self.ledger.commit, 6, "a commit index that no leader reached")

    # --- reads and state ---------------------------------------------------------------------------------------------

    def read_requested(self, server: ServerId, read: int) -> None:
        self.ledger.records[server].reads[read] = self.ledger.commit

    def read_answered(self, server: ServerId, committed: Index, applied: Index) -> None:
        check(not self.ledger.records[server].stateless, 4, "an answer without a state", server=server)
        check(applied >= committed, 12, "a read that is stale", server=server, applied=applied, committed=committed)

    def applied(self, server: ServerId, first: Index, entries: Sequence[tuple[Term, bytes]], digest: object) -> None:
        """Check a batch of applied entries, and the state's digest after it."""
        ledger, record = self.ledger, self.ledger.records[server]
        last = first + len(entries) - 1
        record.check(first == record.applied + 1, 4, "applied out of order", first=first, applied=record.applied)
        record.check(last <= min(ledger.commit, record.commit), 8, "applied beyond the commit index", last=last)
        record.check(last <= record.durable.last, 8, "applied beyond the own durable log", last=last)
        for index, (term, entry) in enumerate(entries, start=first):
            known = ledger.entries[index, ledger.committed[index]][1]
            same = term == ledger.committed[index] and (known is entry or known == entry)
            record.check(same, 4, "another entry was applied", index=index, term=term)
        record.applied = last
        self.check_digest(server, last, digest)

    def check_digest(self, server: ServerId, index: Index, digest: object) -> None:
        """Check that all states have the same digest at an index, except a state whose digest the simulator corrupted."""
        record = self.ledger.records[server]
        if record.corrupt:
            record.corrupt = digest != self.ledger.digests.get(index)
        elif digest is not None:
            known = self.ledger.digests.setdefault(index, digest)
            record.check(known == digest, 4, "two states at one index", index=index)

    def restored(self, server: ServerId, applied: Index) -> None:
        """Record the state that a server has opened at its start, or that has replaced its previous state."""
        record = self.ledger.records[server]
        record.check(applied <= self.ledger.commit, 4, "a state with uncommitted entries", applied=applied)
        record.applied = record.restored = applied
        record.stateless = applied < record.durable.base
        record.dropped, record.corrupt = 0, False

    def state_discarded(self, server: ServerId) -> None:
        """Record that a server has discarded its state."""
        record = self.ledger.records[server]
        record.dropped, record.applied, record.restored = record.applied, 0, 0
        record.stateless, record.corrupt = True, False

    def digest_corrupted(self, server: ServerId) -> None:
        """Record that the simulator has corrupted a state's digest."""
        record = self.ledger.records[server]
        record.corrupt, record.last_digest, record.contradicted = True, (0, b""), set()

    def compared(self, report: StateDigest, configuration: Configuration | None) -> None:
        """Check that a server discards its state once a quorum of voters has reported a different digest."""
        record = self.ledger.records[report.receiver]
        index, digest = record.last_digest
        if not record.corrupt or report.index != index or report.digest == digest:
            return
        if configuration is None or configuration.member(report.sender) is None:
            return  # a non-member's digest neither counts nor triggers a recount
        if int.from_bytes(report.digest, "big") == self.ledger.digests.get(index):
            record.contradicted.add(report.sender)
        wrong = is_quorum(configuration, record.contradicted)
        record.check(not wrong, 4, "a state that most voters contradict stays in use", index=index)


def _quorums_intersect(old: Configuration, new: Configuration) -> bool:
    """Return whether every quorum of `old` intersects every quorum of `new`.

    Two quorums are disjoint exactly if some split of all servers has one of them on each side.
    """
    servers = sorted({*old.voters, *old.outgoing, *new.voters, *new.outgoing})
    for pattern in range(1 << len(servers)):
        side = {server for bit, server in enumerate(servers) if pattern >> bit & 1}
        if is_quorum(old, side) and is_quorum(new, set(servers) - side):
            return False
    return True
