"""One run of two-phase commit on the root cluster's leader: prepare, decide, resolve.

An error before the decision is proposed aborts the transaction. From then on only the root's state
gives the outcome. If the leader never learns the outcome, it leaves the intents to `sweep.py`.
"""

import math
import secrets
from collections.abc import Callable
from typing import NamedTuple

from coordd.errors import NotLeaderError, RequestError, TimedOutError
from coordd.messages.client import ReplyBody, Written
from coordd.messages.command import DecideTransaction, Done, PrepareTransaction
from coordd.messages.query import Transacted
from coordd.messages.two_phase import ResolveIntent
from coordd.server.consensus.node import Node
from coordd.server.requests.two_phase import split
from coordd.server.requests.two_phase.participants import Participants, Replies, failure_of, require_small
from coordd.server.requests.two_phase.split import ROOT, Plan
from coordd.server.rpc.replies import Waiter, error_body
from coordd.state.limits import MAX_FAILURE_TEXT

Propose = Callable[[DecideTransaction, Waiter], None]
"""Proposes the decision under the client's sequence number. Raises: RequestError."""


class Run(NamedTuple):
    """A request that the coordinator has admitted."""

    node: Node
    participants: Participants
    clock: Callable[[], float]
    plan: Plan
    shard_map: int
    """The index of the shard map that the plan is based on."""
    deadline: float
    unsupported: RequestError
    """The error if a group's feature level is too low."""
    answer: Callable[[ReplyBody], None]
    finish: Callable[[], None]
    """Lets the next transaction on these keys start."""


def resolution(node: Node, group: str, transaction: str) -> ResolveIntent:
    """Return the outcome of a transaction that can no longer commit, unless it already has."""
    record = node.machine.two_phase.commit_of(group, transaction)
    return ResolveIntent(transaction) if record is None else ResolveIntent(transaction, record.prepared, record.decided)


class Commit:
    def __init__(self, run: Run, propose: Propose, undecided: set[str], *, single_write: bool) -> None:
        """`undecided` has the transaction's id for as long as the sweep must leave its intents alone."""
        self._run = run
        self._propose = propose
        self._undecided = undecided
        self._single_write = single_write
        self._id = secrets.token_hex(16)
        self._term = run.node.raft.replica.term
        self._results: dict[str, Transacted] = {}

    def prepare(self) -> None:
        plan = self._run.plan
        self._undecided.add(self._id)
        commands = {name: PrepareTransaction(self._id, part.steps, plan.readable) for name, part in plan.groups.items()}
        self._run.participants.write(commands, self._prepared)

    def _prepared(self, replies: Replies) -> None:
        try:
            # The decision has no deadline: the sweep would abort a transaction that may still commit.
            self._propose(self._decision(replies), Waiter(b"", 0, math.inf, then=self._decided))
        except RequestError as error:
            self._run.answer(error_body(error))
            self._resolve(None)

    def _decision(self, replies: Replies) -> DecideTransaction:
        """Return the entry that ends the transaction. A failed condition is logged too, so that no
        duplicate of the request commits after the client has seen it fail. Raises: RequestError."""
        run, plan = self._run, self._run.plan
        for group, reply in sorted(replies.items()):
            if not (isinstance(reply, Written) and isinstance(reply.result, Transacted)):
                raise failure_of(group, reply, run.unsupported)
            self._results[group] = reply.result
        require_small(self._results)
        if not run.node.ready or run.node.raft.replica.term != self._term:
            raise NotLeaderError("leadership was lost before the transaction was committed: it had no effect")
        if run.clock() >= run.deadline:
            raise TimedOutError("the deadline passed before the transaction was committed: it had no effect")
        errors = split.errors_of(plan, self._results)
        return DecideTransaction(
            self._id,
            self._term,
            run.shard_map,
            tuple((group, result.index) for group, result in self._results.items()),
            plan.root.steps,
            plan.root.numbers,
            plan.readable,
            tuple((error.step, error.code, error.text[:MAX_FAILURE_TEXT]) for error in errors),
            self._single_write,
        )

    def _decided(self, reply: ReplyBody) -> None:
        if not isinstance(reply, Written):
            self._run.answer(reply)
            self._finish()
            return
        # A duplicate of the request gets the first one's result, but has no commit record itself.
        is_committed = bool(resolution(self._run.node, next(iter(self._results)), self._id).prepared)
        if is_committed and (self._single_write or any(map(split.shows_own_writes, self._results.values()))):
            self._resolve(reply)
            return
        if is_committed and isinstance(reply.result, Transacted):
            reply = Written(split.merge(self._run.plan, {ROOT: reply.result, **self._results}))
        self._run.answer(reply if is_committed else split.with_reasons(reply, self._results.values()))
        self._resolve(None)

    def _resolve(self, unanswered: Written | None) -> None:
        """Send the outcome to the groups. With `unanswered`, the client is still waiting for the
        indexes of its writes."""

        def resolved(replies: Replies) -> None:
            try:
                if unanswered is not None:
                    self._run.answer(Written(self._final_result(unanswered, replies)))
            finally:
                self._finish()

        failed = {group for group, result in self._results.items() if result.errors}  # these have no intent
        commands = {
            group: resolution(self._run.node, group, self._id) for group in self._run.plan.groups if group not in failed
        }
        if commands:
            self._run.participants.write(commands, resolved)
        else:
            self._finish()

    def _final_result(self, decided: Written, replies: Replies) -> Transacted | Done:
        """Return the result with the indexes of the resolved writes. If a group's reply is missing,
        return only that the transaction took effect."""
        results = dict(self._results)
        for group, reply in replies.items():
            if isinstance(reply, Written) and isinstance(reply.result, Done) and reply.result.ok:
                results[group] = split.at_index(results[group], reply.result.index)
            elif split.shows_own_writes(results[group]) and not self._single_write:
                return Done(decided.result.index)
        if isinstance(decided.result, Transacted):
            return split.merge(self._run.plan, {ROOT: decided.result, **results})
        (result,) = results.values()
        return Done(result.index, version=sum(pair.version for _, pair in result.keys))

    def _finish(self) -> None:
        self._undecided.discard(self._id)
        self._run.finish()
