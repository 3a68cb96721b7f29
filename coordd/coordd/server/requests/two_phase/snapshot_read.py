"""A read-only transaction or a list of keys across Raft groups, without locks or log entries.

The root's leader reads the groups, then its own state, then the groups again. All reads are
linearizable. If no group's result or index has changed, all results held at the moment of the read
in the middle. Otherwise the second round counts as the first one of another attempt.

One group may change all the time. If the root and the other groups are unchanged from before that
group's read until after it, all results held at the moment of that read.

If several clusters keep changing, a list that need not be a snapshot gets one round and the following
read of the root, provided that no transaction across groups committed meanwhile. That result is *read
atomic*: it shows all of a transaction or none, because a group's read waits for write intents.
"""

from collections.abc import Callable
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from coordd.access.authorizer import Authorizer
from coordd.errors import BusyError, InvalidError, RequestError
from coordd.fair_queue import Owner
from coordd.messages.client import Read, ReadResult, ReplyBody
from coordd.messages.command import Look, Step, Transaction
from coordd.messages.pages import folded_keys
from coordd.messages.query import Keys, KvList, KvPairs, ReadPart, ReadTransaction, Transacted
from coordd.server.requests.two_phase import split
from coordd.server.requests.two_phase.commit import Run
from coordd.server.requests.two_phase.participants import Replies, failure_of, require_small
from coordd.server.rpc.replies import error_body
from coordd.state.keys import transactions
from coordd.state.machine import StateView

_ROUNDS = 4

AfterReadIndex = Callable[[Callable[[float], None], Callable[[ReplyBody], None]], None]
"""Calls the first function once the state has all acknowledged writes, or the second with an error."""
_Round: TypeAlias = dict[str, tuple[int, Transacted]]
"""Each group's index and result."""


class _RootRead(NamedTuple):
    result: Transacted
    changed: int
    """The index of the last change to what was read."""


def steps_of(query: ReadTransaction | KvList) -> tuple[Step, ...]:
    if isinstance(query, ReadTransaction):
        return query.steps
    return (Step(look=Look("key", query.prefix, prefix=True, value=not (query.keys_only or query.separator))),)


def _as_list(query: KvList, result: Transacted) -> Keys | KvPairs:
    """Raises: InvalidError if the list is too large."""
    if result.errors:
        raise InvalidError("the list spans Raft groups, and is too large for a snapshot: use a longer prefix")
    if query.keys_only or query.separator:
        return folded_keys((pair.key for _, pair in result.keys), query)
    return KvPairs(tuple(pair for _, pair in result.keys))


class SnapshotRead:
    def __init__(
        self,
        run: Run,
        query: ReadTransaction | KvList,
        authorizer: Authorizer,
        owner: Owner,
        after_read_index: AfterReadIndex,
        *,
        filtered: bool,
        must_be_snapshot: bool,
    ) -> None:
        self._run = run
        self._query = query
        self._authorizer = authorizer
        self._owner = owner
        self._after_read_index = after_read_index
        self._filtered = filtered
        self._is_lasting = isinstance(self._query, KvList) and self._query.lasting
        self._rounds: list[_Round] = []
        self._roots: list[_RootRead] = []
        """The reads between the rounds."""
        self._must_be_snapshot = must_be_snapshot
        self._last_commit = 0
        """The root's `last_commit_index` when the current round began."""
        self._atomic: tuple[_Round, _RootRead] | None = None
        """The latest results that are read atomic."""

    def read_groups(self) -> None:
        plan = self._run.plan
        self._last_commit = self._run.node.machine.two_phase.last_commit_index
        reads = {
            group: Read(ReadPart(part.steps, plan.readable, self._is_lasting)) for group, part in plan.groups.items()
        }
        self._run.participants.ask(reads, self._compare)

    def _compare(self, replies: Replies) -> None:
        seen: _Round = {}
        try:
            for group, reply in sorted(replies.items()):
                if not (isinstance(reply, ReadResult) and isinstance(reply.value, Transacted)):
                    raise failure_of(group, reply, self._run.unsupported)
                seen[group] = reply.index, reply.value
            self._rounds.append(seen)
            if (stable := self._stable_round()) is not None:
                self._answer(self._result(stable, self._roots[-1]))
            elif len(self._rounds) < _ROUNDS:
                self._after_read_index(self._read_root, self._answer)
            elif self._atomic is not None and not self._must_be_snapshot:
                self._answer(self._result(*self._atomic))
            else:
                raise BusyError("the keys in groups keep changing while they are read: try again")
        except RequestError as error:
            self._answer(error_body(error))

    def _stable_round(self) -> _Round | None:
        """Return the groups' results that held at the same moment as the last read of the root."""
        rounds = self._rounds
        if len(rounds) >= 2 and rounds[-2] == rounds[-1]:
            return rounds[-1]
        if len(rounds) >= 3 and self._roots[-2].changed == self._roots[-1].changed:
            before, middle, after = rounds[-3:]
            if sum(not before[group] == middle[group] == after[group] for group in middle) <= 1:
                return middle
        return None

    def _read_root(self, now: float) -> None:
        self._run.node.queries.run(self._root_part, self._owner, self._root_is_read)

    def _root_part(self, machine: StateView) -> _RootRead:
        state, plan = machine.two_phase, self._run.plan
        if state.shard_map_index != self._run.shard_map:
            raise BusyError("the shard map changed during the read: try again")
        result = state.read(Transaction(plan.root.steps, plan.readable), self._authorizer)
        if self._is_lasting:
            result = replace(result, keys=tuple(row for row in result.keys if state.is_persistent(row[1])))
        changed = machine.topic_index(transactions.topics(plan.root.steps))
        return _RootRead(replace(result, index=machine.applied), changed)

    def _root_is_read(self, result: _RootRead | RequestError) -> None:
        if isinstance(result, RequestError):
            self._answer(error_body(result))
        else:
            self._roots.append(result)
            if self._last_commit == self._run.node.machine.two_phase.last_commit_index:
                self._atomic = self._rounds[-1], result
            self.read_groups()

    def _result(self, seen: _Round, root: _RootRead) -> ReadResult:
        """Raises: InvalidError if the result is too large."""
        results = {group: result for group, (_, result) in seen.items()}
        require_small(results)
        merged = split.merge(self._run.plan, {split.ROOT: root.result, **results})
        visible = transactions.visible(merged, self._authorizer)
        value = _as_list(self._query, visible) if isinstance(self._query, KvList) else visible
        return ReadResult(merged.index, value, filtered=self._filtered)

    def _answer(self, reply: ReplyBody) -> None:
        self._run.answer(reply)
        self._run.finish()
