"""A read-only transaction across Raft groups, without locks or log entries.

The root's leader reads the groups, then its own state, then the groups again. All reads are
linearizable. If no group's result or index has changed, all results held at the moment of the read
in the middle. Otherwise the second round counts as the first one of another attempt.
"""

from collections.abc import Callable

from msgspec.structs import replace

from coordd.access.authorizer import Authorizer
from coordd.errors import BusyError, RequestError
from coordd.messages.client import Read, ReadResult, ReplyBody
from coordd.messages.command import Transaction
from coordd.messages.query import ReadPart, Transacted
from coordd.server.requests.two_phase import split
from coordd.server.requests.two_phase.commit import Run
from coordd.server.requests.two_phase.participants import Replies, failure_of, require_small
from coordd.server.rpc.replies import error_body
from coordd.server.runtime.fair_queue import Owner
from coordd.state.keys import transactions
from coordd.state.machine import Machine

_ROUNDS = 4

AfterReadIndex = Callable[[Callable[[float], None], Callable[[ReplyBody], None]], None]
"""Calls the first function once the state has all acknowledged writes, or the second with an error."""


class SnapshotRead:
    def __init__(
        self, run: Run, authorizer: Authorizer, owner: Owner, after_read_index: AfterReadIndex, *, filtered: bool
    ) -> None:
        self._run = run
        self._authorizer = authorizer
        self._owner = owner
        self._after_read_index = after_read_index
        self._filtered = filtered
        self._rounds = 0
        self._seen: dict[str, tuple[int, Transacted]] = {}
        self._root = Transacted(0)

    def read_groups(self) -> None:
        plan = self._run.plan
        self._rounds += 1
        reads = {group: Read(ReadPart(part.steps, plan.readable)) for group, part in plan.groups.items()}
        self._run.participants.ask(reads, self._compare)

    def _compare(self, replies: Replies) -> None:
        before, self._seen = self._seen, {}
        try:
            for group, reply in sorted(replies.items()):
                if not (isinstance(reply, ReadResult) and isinstance(reply.value, Transacted)):
                    raise failure_of(group, reply, self._run.unsupported)
                self._seen[group] = reply.index, reply.value
            if before == self._seen:
                self._answer(self._result())
            elif self._rounds < _ROUNDS:
                self._after_read_index(self._read_root, self._answer)
            else:
                raise BusyError("the keys in groups keep changing while they are read: try again")
        except RequestError as error:
            self._answer(error_body(error))

    def _read_root(self, now: float) -> None:
        self._run.node.queries.run(self._root_part, self._owner, self._root_is_read)

    def _root_part(self, machine: Machine) -> Transacted:
        state, plan = machine.two_phase, self._run.plan
        if state.shard_map_index != self._run.shard_map:
            raise BusyError("the shard map changed during the read: try again")
        result = state.read(Transaction(plan.root.steps, plan.readable), self._authorizer)
        return replace(result, index=machine.applied)

    def _root_is_read(self, result: Transacted | RequestError) -> None:
        if isinstance(result, RequestError):
            self._answer(error_body(result))
        else:
            self._root = result
            self.read_groups()

    def _result(self) -> ReadResult:
        """Raises: InvalidError if the result is too large."""
        results = {group: result for group, (_, result) in self._seen.items()}
        require_small(results)
        merged = split.merge(self._run.plan, {split.ROOT: self._root, **results})
        return ReadResult(merged.index, transactions.visible(merged, self._authorizer), filtered=self._filtered)

    def _answer(self, reply: ReplyBody) -> None:
        self._run.answer(reply)
        self._run.finish()
