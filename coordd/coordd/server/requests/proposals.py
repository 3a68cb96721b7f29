"""Track client writes from proposal to reply.

All writes that arrive in one loop iteration are proposed as a batch. Each waits under the index and
term of its log entry. Say a write waits under index 812 and term 7. If entry 812 is applied with
term 7, its result is the reply. If it has term 8, another leader has overwritten the entry, and the
write definitely had no effect.

A leader that steps down immediately replies *outcome unknown* (rule 44). A registered client then
retries on the next leader with the same sequence number.

Some writes need other commands to be applied first. These are proposed one at a time, each after
the previous one is applied, so a read that waits for committed entries waits for only one of them.
"""

import math
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import TypeAlias

from coordd.access.authorizer import Authorizer
from coordd.errors import BusyError, NotLeaderError, OutcomeUnknownError, RequestError, TimedOutError
from coordd.messages.client import BatchResults, Error, ReplyBody, Written
from coordd.messages.command import Done, Failure
from coordd.messages.keyspace import Deleted, KvOutcome, PutDone, TxnResult
from coordd.messages.query import Transacted
from coordd.messages.reasons import NO_SPACE
from coordd.messages.write_batch import MAX_WRITES
from coordd.raft.output import Accepted, ProposalAnswer, Refusal
from coordd.server.deps import AppliedBatch
from coordd.server.requests.forwarded_results import ForwardedResults
from coordd.server.rpc.replies import PARTLY_APPLIED, ForwardedConnection, Replies, Waiter, error_body
from coordd.state.commands import Result
from coordd.state.keys import transactions
from coordd.state.machine import Applied
from coordd.storage.latency import Latency
from coordd.types import Index, Term

_WITHOUT_VALUES = PutDone(), TxnResult(True, (PutDone(),)), Deleted(1), Deleted(0)
"""The results of a `KvChange` that may share a reply. Others may each hold several MiB of values."""


def refusal_error(refusal: Refusal, hint: str = "") -> RequestError:
    """Return the error for a client whose request was refused by the core."""
    if refusal is Refusal.NOT_LEADER:
        return NotLeaderError("this server does not lead", hint)
    if refusal is Refusal.NO_SPACE:
        return BusyError(f"{refusal.value}, or on those of most servers: {hint or 'free some'}", reason=NO_SPACE)
    return BusyError(f"{refusal.value}: try again")


Concerned: TypeAlias = Waiter | Callable[[], None]
"""A client that waits for an entry, or a function that is called if the core refuses it."""
Mark: TypeAlias = Hashable
"""Names what an entry changes, for requests that can't be decided until the entry is applied."""


class Proposals:
    """One server's pending writes, at most `limit`."""

    def __init__(self, replies: Replies, limit: int) -> None:
        self._replies = replies
        self.limit = limit
        self.batch: list[bytes] = []
        """Entries for the next proposal."""
        self._concerned: list[Concerned] = []
        self._deadline = math.inf
        """The earliest deadline of the clients in `batch`."""
        self._waiting: dict[Index, tuple[Term, Waiter]] = {}
        self.latency = Latency()
        """Time from proposal to answer. Only one write at a time is measured."""
        self._batch_at = 0.0
        self._timed: tuple[Index, float] | None = None
        self._batch_marks: set[Mark] = set()
        self._marked: dict[Mark, Index] = {}
        """For each mark, the last index of the latest proposal that has it."""
        self._forwarded = ForwardedResults()

    def __len__(self) -> int:
        return len(self._waiting) + len(self.batch)

    def add(
        self, entry: bytes, waiter: Waiter, before: Sequence[bytes] = (), *, mark: Mark = None, after: bytes = b""
    ) -> None:
        """Queue a client's entry for proposal. The commands in `before` are proposed first, one at a
        time; if one fails, the client gets its error. `has_marked` reports the entry's `mark` once
        it is its turn. The entry `after` gets the index right after the client's. Raises: BusyError."""
        if len(self._waiting) + len(self.batch) >= self.limit:
            raise BusyError("too many writes are waiting to commit: try again")
        if before:
            first, *rest = before
            waiter = waiter._replace(then=partial(self._propose_next, entry, waiter, rest, mark, after))
            entry, after = first, b""
        elif mark is not None:
            self._batch_marks.add(mark)
        if waiter.deadline < self._deadline:
            self._deadline = waiter.deadline
        self.batch.append(entry)
        self._concerned.append(waiter)
        if after:
            self.add_own(after, lambda: None)

    def add_all(self, entries: list[bytes], waiters: list[Waiter]) -> None:
        """Queue one entry for each waiter. The caller has checked that they fit within `limit`."""
        self._deadline = min(self._deadline, *[waiter.deadline for waiter in waiters])
        self.batch += entries
        self._concerned += waiters

    def _propose_next(
        self, entry: bytes, waiter: Waiter, before: Sequence[bytes], mark: Mark, after: bytes, body: ReplyBody
    ) -> None:
        """Propose the next entry after a preceding command has returned `body`. An error goes to
        the client; a retry generates the preceding commands again."""
        if isinstance(body, Error):
            self._replies.send_to(waiter, body)
            return
        if waiter.audit is not None and isinstance(body, Written) and not isinstance(body.result, Failure):
            waiter.audit(PARTLY_APPLIED)
        try:
            self.add(entry, waiter, before, mark=mark, after=after)
        except BusyError as error:
            self._replies.send_to(waiter, error_body(error))

    def add_own(self, entry: bytes, refused: Callable[[], None], *, mark: Mark = None) -> None:
        """Add one of the server's own entries. `refused` is called if the Raft core rejects it."""
        if mark is not None:
            self._batch_marks.add(mark)
        self.batch.append(entry)
        self._concerned.append(refused)

    def has_marked(self, mark: Mark, applied: Index) -> bool:
        """Return whether an entry with this mark may still be applied, even if its client has stopped waiting."""
        return mark in self._batch_marks or applied < self._marked.get(mark, 0)

    def take_batch(self, now: float) -> list[bytes]:
        """Return the entries to propose now, without those whose client has stopped waiting."""
        if self._deadline <= now:
            self._drop_expired(now)
        self._batch_at = now
        return self.batch

    def proposed(self, answer: ProposalAnswer, hint: str) -> None:
        """Handle the core's answer to the batch."""
        concerned = self._concerned
        self.batch, self._concerned, self._deadline = [], [], math.inf
        marks, self._batch_marks = self._batch_marks, set()
        if isinstance(answer, Accepted):
            for mark in marks:
                self._marked[mark] = answer.first + len(concerned) - 1
            term = answer.term
            self._timed = self._timed or (answer.first, self._batch_at)
            for index, owner in enumerate(concerned, answer.first):
                if isinstance(owner, Waiter):
                    self._waiting[index] = (term, owner)
            return
        body = error_body(refusal_error(answer, hint))
        for owner in concerned:
            if isinstance(owner, Waiter):
                self._replies.send_to(owner, body)
            else:
                owner()

    def applied(self, batch: AppliedBatch, now: float) -> None:
        """Answer the clients whose entries were just applied."""
        if self._timed is not None and batch.applied[-1].index >= self._timed[0]:
            self.latency.add(now - self._timed[1])
            self._timed = None
        if self._marked:
            self._marked = {mark: index for mark, index in self._marked.items() if index > batch.applied[-1].index}
        waiting = self._waiting
        if not waiting:
            return
        batched: dict[bytes, list[tuple[int, Written]]] = {}
        kept = self._forwarded.kept
        for done, term in zip(batch.applied, batch.terms, strict=True):
            pending = waiting.pop(done.index, None)
            if pending is None:
                continue
            proposed_in, waiter = pending
            may_share = (kept or type(waiter.connection) is ForwardedConnection) and proposed_in == term
            if may_share and (reply := self._shared_result(done, waiter, now)) is not None:
                self._replies.send_to(waiter, reply)
            elif proposed_in != term or done.result is None or waiter.authorizer is not None:
                self._replies.send_to(waiter, _outcome(proposed_in == term, done.result, waiter.authorizer))
            elif not waiter.is_batched or (
                type(done.result) is KvOutcome and done.result.result not in _WITHOUT_VALUES
            ):
                self._replies.send_to(waiter, Written(done.result))
            elif waiter.connection in batched:
                batched[waiter.connection].append((waiter.request, Written(done.result)))
            else:
                batched[waiter.connection] = [(waiter.request, Written(done.result))]
        for connection in batched:
            self._send_results(Waiter(connection, 0, now), batched[connection])

    def _shared_result(self, done: Applied, waiter: Waiter, now: float) -> ReplyBody | None:
        """Keep and return the full result of a forwarded write, or return that result for a duplicate."""
        write = waiter.token, done.client, done.number
        if type(done.result) is Done:
            return self._forwarded.get(write)
        is_forwarded = type(waiter.connection) is ForwardedConnection
        if not (is_forwarded and done.client and isinstance(done.result, KvOutcome | Transacted)):
            return None
        reply = _outcome(True, done.result, waiter.authorizer)
        self._forwarded.keep(write, reply, now)
        return reply

    def _send_results(self, waiter: Waiter, replies: list[tuple[int, Written]]) -> None:
        for start in range(0, len(replies), MAX_WRITES):
            self._replies.send_to(waiter, BatchResults(tuple(replies[start : start + MAX_WRITES])))

    def leadership_lost(self) -> None:
        self._timed = None
        self._marked.clear()  # the log may be truncated, and a new leader applies all of it first
        self._fail_unknown_outcome(
            list(self._waiting), "leadership was lost before the write was known to be committed"
        )

    def expire(self, now: float) -> None:
        """Answer *outcome unknown* to the clients whose deadline has passed."""
        self._forwarded.expire(now)
        late = [index for index, (_, waiter) in self._waiting.items() if waiter.deadline <= now]
        self._fail_unknown_outcome(late, "the deadline passed before the write was known to be committed")

    def _fail_unknown_outcome(self, indexes: Iterable[Index], reason: str) -> None:
        body = error_body(OutcomeUnknownError(reason))
        for index in indexes:
            self._replies.send_to(self._waiting.pop(index)[1], body)

    def _drop_expired(self, now: float) -> None:
        body = error_body(TimedOutError("the deadline passed before the write was proposed"))
        kept: list[tuple[bytes, Concerned]] = []
        for entry, owner in zip(self.batch, self._concerned, strict=True):
            if isinstance(owner, Waiter) and owner.deadline <= now:
                self._replies.send_to(owner, body)
            else:
                kept.append((entry, owner))
        self.batch = [entry for entry, _ in kept]
        if not kept:
            self._batch_marks.clear()
        self._concerned = [owner for _, owner in kept]
        self._deadline = min(
            (owner.deadline for owner in self._concerned if isinstance(owner, Waiter)), default=math.inf
        )


def _outcome(same_entry: bool, result: Result | None, authorizer: Authorizer | None) -> ReplyBody:
    if same_entry and authorizer is not None and isinstance(result, Transacted):
        return Written(transactions.visible(result, authorizer))
    if same_entry and result is not None:
        return Written(result)
    if same_entry:
        return error_body(OutcomeUnknownError("the entry had no result"))
    return error_body(NotLeaderError("another leader overwrote this write's log entry: it had no effect"))
