"""Raft's safety properties, checked after every step on each server and each pair of servers.

The checks are cheap, because every test runs them thousands of times. The simulator checks more, over longer runs.
"""

from typing import TYPE_CHECKING

from coordd.messages.peer import AppendResponse, RaftMessage, RequestVote, VoteResponse
from coordd.raft.output import Role
from coordd.types import Index, ServerId, Term

if TYPE_CHECKING:
    from tests.support.raft.server import RaftServer


class Checks:
    """Keeps the history that the checks need. A violation raises AssertionError."""

    def __init__(self) -> None:
        self.leaders: dict[Term, tuple[ServerId, int]] = {}
        """The leader of each term, with its boot number."""
        self.committed: dict[Index, tuple[Term, bytes]] = {}
        """Every entry that some server has known to be committed."""
        self._committed_by: dict[Index, Term] = {}
        """The term in which an entry was known to be committed first."""
        self._elected: dict[Term, dict[Index, Term]] = {}
        """The log of each leader when it was elected, as the terms of its entries. Compacted entries are missing."""
        self._entries: dict[tuple[Index, Term], tuple[Term | None, bytes]] = {}
        """Every entry of any log, with the term of the entry before it."""
        self._logs: dict[tuple[ServerId, int], dict[Index, Term]] = {}
        self._commit: dict[tuple[ServerId, int], Index] = {}
        self._term: dict[tuple[ServerId, int], Term] = {}

    def after_step(self, server: RaftServer) -> None:
        r = server.raft.replica
        log = r.log
        assert log.durable <= log.last, f"{server.id}: durable {log.durable} beyond last {log.last}"
        assert log.base_index <= log.commit, f"{server.id}: commit {log.commit} below base {log.base_index}"
        assert r.term >= self._term.get((server.id, server.boot), 0), f"{server.id}: term fell to {r.term}"
        self._term[server.id, server.boot] = r.term
        if r.role is Role.LEADER:
            known = self.leaders.setdefault(r.term, (server.id, server.boot))
            assert known == (server.id, server.boot), f"two leaders in term {r.term}: {known} and {server.id}"
            assert r.leader == server.id
            assert r.leading is not None
            self._leader_log(server)
        else:
            assert r.leading is None
        self._log_matching(server)
        self._committed_prefix(server)
        self._disk_agrees(server)

    def _committed_prefix(self, server: RaftServer) -> None:
        """Check that the commit index never decreases, and that all servers commit the same entries."""
        log = server.raft.replica.log
        before = self._commit.get((server.id, server.boot), log.base_index)
        assert log.commit >= before, f"{server.id}: commit fell from {before} to {log.commit}"
        self._commit[server.id, server.boot] = log.commit
        for index in range(max(before + 1, log.first), min(log.commit, log.last) + 1):
            entry = (log.term(index) or 0, log.entry(index))
            known = self.committed.setdefault(index, entry)
            assert known == entry, f"{server.id}: entry {index} is {entry}, but {known} was committed"
            if index not in self._committed_by:
                self._committed_by[index] = server.replica.term
                for term in self._elected:
                    self._leader_completeness(term, index)

    def _leader_log(self, server: RaftServer) -> None:
        """Check a new leader's log for completeness, and that a leader only appends to its log."""
        r = server.replica
        if r.term not in self._elected:
            first = r.log.base_index + 1
            self._elected[r.term] = dict(enumerate(server.log(), first))
            for index in range(first, max(self.committed, default=0) + 1):
                self._leader_completeness(r.term, index)
        last = max(self._elected[r.term], default=0)
        assert r.log.last >= last, f"{server.id}: leader of term {r.term} dropped entries after {r.log.last}"

    def _leader_completeness(self, term: Term, index: Index) -> None:
        """Check that a committed entry is in the log of the leader of a later term."""
        log = self._elected[term]
        if self._committed_by.get(index, term) < term and index >= min(log, default=0):
            known, _ = self.committed[index]
            assert log.get(index) == known, f"the leader of term {term} lacks entry {index}, which was committed"

    def _log_matching(self, server: RaftServer) -> None:
        """Check that logs with an entry of the same index and term are equal up to that entry."""
        log, known = server.replica.log, self._logs.setdefault((server.id, server.boot), {})
        for index in range(log.last, log.first - 1, -1):
            term = log.term(index) or 0
            entry = (log.term(index - 1), log.entry(index))
            other = self._entries.setdefault((index, term), entry)
            assert other == entry, f"{server.id}: entry {index} of term {term} is {entry}, but another log has {other}"
            if known.get(index) == term:
                break  # this entry and all earlier ones were compared before
            known[index] = term

    def _disk_agrees(self, server: RaftServer) -> None:
        """Check that the entry which the core believes to be durable is on the disk."""
        log = server.raft.replica.log
        if log.durable > server.disk.base.index and log.durable > log.base_index:
            on_disk, in_memory = server.disk.term(log.durable), log.term(log.durable)
            assert on_disk == in_memory, f"{server.id}: durable {log.durable}: disk {on_disk}, memory {in_memory}"

    def pair(self, leader: RaftServer, follower: RaftServer) -> None:
        """Check that 0 <= match < next, and that the follower's disk has the leader's entry at `match`."""
        leading = leader.raft.replica.leading
        progress = leading.peers.get(follower.id) if leading else None
        if progress is None:
            return
        assert 0 <= progress.match < progress.next, f"{leader.id}: {progress}"
        mine = leader.raft.replica.log.term(progress.match)
        if not follower.trusted or not progress.match or mine is None or progress.match <= follower.disk.base.index:
            return
        theirs = follower.disk.term(progress.match)
        assert theirs == mine, f"{leader.id} has {follower.id} at {progress.match}: terms {mine} and {theirs}"

    def sending(self, server: RaftServer, message: RaftMessage) -> None:
        """Check that a message depends only on durable state (docs/dev/rules.md, "What waits for the disk")."""
        disk = server.disk
        match message:
            case VoteResponse(granted=True, pre=False):
                assert (disk.hard_state.term, disk.hard_state.vote) == (message.term, message.receiver), message
            case RequestVote(pre=False):
                assert (disk.hard_state.term, disk.hard_state.vote) == (message.term, server.id), message
                assert (disk.last, disk.term(disk.last)) == (message.last_index, message.last_term), message
            case AppendResponse(rejected=None):
                assert disk.last >= message.index, message
                assert disk.hard_state.term == message.term, message
            case _:
                pass
