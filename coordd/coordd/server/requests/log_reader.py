"""Read the on-disk log for operators and for clusters that follow this one.

Also tracks the age of the oldest entry, which is how long a follower can be offline without needing
a snapshot (rule 83). Reads are queued to the log writer and complete asynchronously, so nothing
blocks.
"""

from msgspec.structs import replace

from coordd.errors import ConflictError, NotFoundError, TimedOutError
from coordd.messages.archive import FollowLog, LogPiece
from coordd.messages.client import Error, LogRecord, LogRequest, LogTail
from coordd.messages.entry import COMMAND, decode_command
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.leader.duties import LeaderDuties
from coordd.server.requests.log_text import log_record
from coordd.server.rpc.replies import Waiter, error_body
from coordd.storage.writer import LogRead, ReadLog
from coordd.types import Index, LogSlice, ServerId

_MAX_ENTRIES = 1000
_MAX_BYTES = 1024 * 1024
_OPERATOR, _FOLLOWER, _OLDEST = ServerId("log"), ServerId("follower"), ServerId("oldest")
"""Requester tags for log reads, used in place of a server name."""
_OLDEST_BYTES = 64 * 1024
_CHECK_S = 1.0


class LogReader:
    def __init__(self, node: Node, deps: Deps, duties: LeaderDuties) -> None:
        self._node = node
        self._replies = deps.replies
        self._submit = deps.writer.submit
        self._clock = deps.clock
        self._wall = deps.wall
        self._duties = duties
        self._number = 0
        self._waiting: dict[int, tuple[Waiter, int, LogPiece | None]] = {}
        """For each pending read: the requester, the maximum number of entries, and for a log
        follower the reply to fill in."""
        self._check_at = 0.0
        self._looked_behind: Index | None = None
        self._written_at: float | None = None
        """Unix time of the oldest command in the log, as given by the leader that proposed it."""

    @property
    def waiting(self) -> int:
        """Return the number of unanswered requests."""
        return len(self._waiting)

    def ask(self, request: LogRequest, waiter: Waiter) -> None:
        log = self._node.raft.replica.log
        count = max(1, min(request.count, _MAX_ENTRIES))
        first: Index = request.first or max(log.base_index + 1, log.durable - count + 1)
        if first > log.durable:
            self._replies.send_to(waiter, LogTail(()))
            return
        self._number += 1
        self._waiting[self._number] = (waiter, count, None)
        self._submit(ReadLog(_OPERATOR, self._number, max(first, log.base_index + 1), _MAX_BYTES))

    def follow(self, request: FollowLog, waiter: Waiter, cluster: str) -> None:
        """Send the applied entries after `request.after`. Leader only. Raises: NotFoundError,
        ConflictError."""
        log, applied = self._node.raft.replica.log, self._node.machine.applied
        if request.after < log.base_index:
            raise NotFoundError(f"the log is compacted up to entry {log.base_index}")
        if request.after > applied or log.term(request.after) != request.after_term:
            raise ConflictError(f"this cluster's log has no entry {request.after} of term {request.after_term}")
        reply = LogPiece(cluster, (), self._duties.clock_lag(self._clock(), self._wall()))
        if request.after == applied:
            at = int(self._wall() * 1e9)
            is_current = applied >= log.commit and self._node.lease_still_valid()
            self._replies.send_to(waiter, replace(reply, complete_at=at if is_current else 0))
            return
        if request.after + 1 in log:  # still in memory, so no read from the disk is needed
            log_slice = log.slice(request.after + 1, _MAX_ENTRIES, _MAX_BYTES, applied)
            self._replies.send_to(waiter, _with_entries(reply, log_slice, _MAX_ENTRIES))
            return
        self._number += 1
        self._waiting[self._number] = (waiter, applied - request.after, reply)
        self._submit(ReadLog(_FOLLOWER, self._number, request.after + 1, _MAX_BYTES))

    def taken(self, read: LogRead) -> bool:
        """Handle a completed log read. Returns False if this reader did not request it."""
        if read.peer == _OLDEST:
            self._written_at = _first_time(read.slice)
        elif read.peer == _OPERATOR:
            waiter, count, _ = self._waiting.pop(read.session, (None, 0, None))
            if waiter is not None:
                self._replies.send_to(waiter, LogTail(_records(read.slice, count)))
        elif read.peer == _FOLLOWER:
            waiter, count, reply = self._waiting.pop(read.session, (None, 0, None))
            if waiter is not None and reply is not None:
                self._replies.send_to(waiter, _with_entries(reply, read.slice, count))
        else:
            return False
        return True

    def run_once(self, now: float) -> None:
        """Time out pending requests, and look up the oldest entry."""
        for number, (waiter, _, _) in list(self._waiting.items()):
            if waiter.deadline <= now:
                del self._waiting[number]
                self._replies.send_to(waiter, error_body(TimedOutError("timed out reading the log from disk")))
        log = self._node.raft.replica.log
        known = self._looked_behind == log.base_index and self._written_at is not None
        if not known and now >= self._check_at and log.durable > log.base_index:
            self._check_at, self._looked_behind = now + _CHECK_S, log.base_index
            self._submit(ReadLog(_OLDEST, 0, log.base_index + 1, _OLDEST_BYTES))

    def metrics(self) -> dict[str, int | float]:
        """Return the index at which the log begins, and the age of its first command in seconds, or
        -1 if there is none."""
        age = -1.0 if self._written_at is None else max(0.0, self._wall() - self._written_at)
        return {"oldest_index": self._node.raft.replica.log.base_index + 1, "oldest_entry_age_s": round(age, 1)}


def _records(log_slice: LogSlice | None, count: int) -> tuple[LogRecord, ...]:
    if log_slice is None:
        return ()
    rows = zip(range(log_slice.first, log_slice.last + 1), log_slice.terms(), log_slice.entries, strict=True)
    return tuple(log_record(index, term, entry) for index, term, entry in list(rows)[:count])


def _with_entries(reply: LogPiece, log_slice: LogSlice | None, count: int) -> LogPiece | Error:
    if log_slice is None:
        return error_body(NotFoundError("the log was compacted during the read"))
    return replace(reply, entries=tuple(zip(log_slice.terms(), log_slice.entries, strict=True))[:count])


def _first_time(log_slice: LogSlice | None) -> float | None:
    for entry in log_slice.entries if log_slice is not None else ():
        # The commands of a bootstrap or a recovery have no time.
        if entry[0] == COMMAND and (time := decode_command(entry)[0].state_time):
            return time / 1e9
    return None
