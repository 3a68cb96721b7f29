"""The coordinator of two-phase commit: admits requests that span Raft groups, and starts them.

It runs on the root cluster's leader, which has authorized each request as a whole. Clients take no
part in the protocol, so they can't keep keys locked, and their failure leaves nothing behind.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from coordd.access.authorizer import Authorizer
from coordd.errors import (
    BusyError,
    InternalError,
    NotLeaderError,
    OutcomeUnknownError,
    RequestError,
    TimedOutError,
    reworded,
)
from coordd.messages.client import ReadResult, ReplyBody, Written
from coordd.messages.command import Command, DecideTransaction, KvDelete, KvPut, Transaction
from coordd.messages.footprint import of_steps
from coordd.messages.levels import KEY_EXPIRY
from coordd.messages.query import KvList, Query, ReadTransaction, Transacted
from coordd.messages.shard_map import may_span
from coordd.quotas import Caller
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.gateway import GatewayProcess
from coordd.server.leader.duties import LeaderDuties
from coordd.server.requests.barrier import ReadBarrier
from coordd.server.requests.two_phase.commit import Commit, Propose, Run
from coordd.server.requests.two_phase.participants import TIMEOUT_S, Participants
from coordd.server.requests.two_phase.queue import ConflictQueue, Ticket
from coordd.server.requests.two_phase.snapshot_read import SnapshotRead, steps_of
from coordd.server.requests.two_phase.split import Plan, as_transaction, split, without_hidden_groups
from coordd.server.requests.two_phase.sweep import Sweep
from coordd.server.rpc.quotas import RequestQuota
from coordd.server.rpc.replies import Waiter, error_body
from coordd.state.access.scopes import narrowed
from coordd.state.keys import transactions
from coordd.state.queries import is_restricted

MAX_ADMITTED = 512
_READ_SLOT_S = 0.25
"""How long a read keeps later transactions waiting. A slower read then continues alongside them."""
_MAX_RUN_S = 30.0
"""How long a started request may keep its slot, whatever its client's deadline."""


@dataclass(slots=True)
class _Admitted:
    waiter: Waiter
    caller: Caller
    is_answered: bool = False


class Coordinator:
    def __init__(
        self,
        node: Node,
        deps: Deps,
        barrier: ReadBarrier,
        duties: LeaderDuties,
        gateway: GatewayProcess,
        propose: Callable[[Command, Waiter, float], None],
        wake: Callable[[], None],
    ) -> None:
        """`propose` proposes a command on the leader's own behalf. `wake` makes the loop call `run_once`."""
        self._node = node
        self._replies = deps.replies
        self._clock = deps.clock
        self._wall = deps.wall
        self._barrier = barrier
        self._duties = duties
        self._wake = wake
        self._participants = Participants(gateway, deps.clock, self._guarded)
        self._quota = RequestQuota(MAX_ADMITTED, "transactions across groups")
        self._queue = ConflictQueue()
        self.admitted: dict[Ticket, _Admitted] = {}
        self._undecided: set[str] = set()
        self._sweep = Sweep(node, self._participants, barrier, propose, deps.clock, self._undecided)

    def spans(self, item: Command | Query) -> bool:
        """Return whether a request is for this coordinator. Pass it as the client sent it, before
        hidden reads are dropped: the client has routed it in that form."""
        machine = self._node.machine
        is_whole_list = isinstance(item, KvList) and item.after is None and not item.only_index
        if not (machine.has_groups and (is_whole_list or may_span(item))):
            return False
        return machine.two_phase.shard_map.refusal(item) is not None

    def needs_group(self, command: Command) -> bool:
        """Return whether a command reads or writes a key of a group."""
        shard_map = self._node.machine.two_phase.shard_map
        return shard_map.refusal(command) is not None or bool(shard_map.of(command))

    def write(
        self, command: Transaction | KvPut | KvDelete, waiter: Waiter, propose: Propose, replay: Callable[[], bool]
    ) -> None:
        """Commit an authorized write that `spans` groups. If the write is a duplicate, `replay`
        answers it and returns True. Raises: RequestError."""
        if not self._node.machine.has_groups and replay():
            return
        transaction = command if isinstance(command, Transaction) else as_transaction(command)

        def start(run: Run) -> None:
            if replay():
                run.finish()
            else:
                Commit(run, propose, self._undecided, single_write=transaction is not command).prepare()

        self._admit(command, transaction, waiter, start, locks=True)

    def read(
        self, query: ReadTransaction | KvList, waiter: Waiter, authorizer: Authorizer, *, must_be_snapshot: bool
    ) -> ReadResult | None:
        """Run a read-only transaction or a list that `spans` groups. Return None if the reply
        follows later. Raises: RequestError."""
        machine, steps = self._node.machine, steps_of(query)
        transactions.check_read_only(steps)
        transaction = machine.known_ids(narrowed(steps, authorizer))
        assert isinstance(transaction, Transaction)
        filtered = is_restricted(query, authorizer)
        if denied := machine.two_phase.denied_reads(transaction.steps, authorizer):
            return ReadResult(max(1, machine.applied), Transacted(0, denied), filtered=filtered)

        def start(run: Run) -> None:
            owner, confirm = (waiter.token, waiter.connection), partial(self._after_read_index, waiter)
            SnapshotRead(
                run, query, authorizer, owner, confirm, filtered=filtered, must_be_snapshot=must_be_snapshot
            ).read_groups()

        self._admit(query, transaction, waiter, start, locks=False)
        return None

    def _after_read_index(
        self, waiter: Waiter, then: Callable[[float], None], failed: Callable[[ReplyBody], None]
    ) -> None:
        def confirmed(now: float) -> None:
            if not self._node.ready:
                raise NotLeaderError("this server does not lead")
            if self._is_paused():  # a restore may have reached only some of the groups
                raise BusyError("a backup or restore has paused transactions across groups: try again")
            then(now)

        if self._barrier.is_current():
            confirmed(self._clock())
        else:
            self._barrier.after_read_index(waiter._replace(then=failed), confirmed)

    def _admit(
        self,
        request: Command | Query,
        transaction: Transaction,
        waiter: Waiter,
        start: Callable[[Run], None],
        *,
        locks: bool,
    ) -> None:
        state = self._node.machine.two_phase
        plan = split(transaction, state.shard_map)
        if not locks:
            plan = without_hidden_groups(plan)
        unsupported = _unsupported(state.shard_map.refusal(request), plan)
        if plan.groups and not self._node.machine.has_groups:
            raise unsupported
        for part in (plan.root, *plan.groups.values()):
            transactions.check_length(part.steps)
        caller = self._barrier.authority.admit(self._quota, waiter)
        ticket = Ticket(
            of_steps(plan.group_steps, plan.readable), tuple(plan.groups) if locks else (), lambda: start(run)
        )
        run = Run(
            self._node,
            self._participants,
            self._clock,
            plan,
            state.shard_map_index,
            waiter.deadline,
            unsupported,
            partial(self._answer, ticket),
            partial(self._finish, ticket),
        )
        self.admitted[ticket] = _Admitted(waiter, caller)
        self._queue.add(ticket)
        self._wake()

    def _answer(self, ticket: Ticket, reply: ReplyBody) -> None:
        """Send the reply, unless the request already has one."""
        if (admitted := self.admitted.get(ticket)) is None or admitted.is_answered:
            return
        admitted.is_answered, waiter = True, admitted.waiter
        if waiter.authorizer is not None and isinstance(reply, Written) and isinstance(reply.result, Transacted):
            reply = Written(transactions.visible(reply.result, waiter.authorizer))
        self._replies.send_to(waiter, reply)

    def _finish(self, ticket: Ticket) -> None:
        self._queue.remove(ticket)
        if (admitted := self.admitted.pop(ticket, None)) is not None:
            self._quota.finish(admitted.caller, admitted.waiter.size)
        self._wake()

    def _fail(self, ticket: Ticket, error: RequestError) -> None:
        self._answer(ticket, error_body(error))
        self._finish(ticket)

    def _guarded(self, step: Callable[[], None]) -> None:
        self._wake()
        try:
            step()
        except Exception as error:
            self._node.to_request_error(error)

    def _is_paused(self) -> bool:
        """Return whether a backup or restore is in progress. Only for a ready leader."""
        until = self._node.machine.two_phase.paused_until
        return until > 0 and until > self._duties.state_time(self._clock(), self._wall())

    def run_once(self, now: float) -> None:
        """Start the requests that no earlier one conflicts with."""
        if not self._node.ready:
            for ticket in self._queue:
                if ticket.started_at is None:
                    self._fail(ticket, NotLeaderError("this server does not lead"))
            return
        if self._is_paused():
            return
        while (next_ticket := self._queue.take_next(now)) is not None:
            try:
                next_ticket.start()
            except RequestError as error:
                self._fail(next_ticket, error)

    def tick(self, now: float) -> None:
        """Time out requests, and sweep the groups. A commit that loses its slot continues."""
        for ticket, admitted in [*self.admitted.items()]:
            deadline = admitted.waiter.deadline
            if ticket.started_at is None:
                if deadline <= now:
                    text = "the deadline passed while the transaction waited for a backup or for conflicting ones"
                    self._fail(ticket, TimedOutError(text))
            elif min(deadline + TIMEOUT_S, ticket.started_at + _MAX_RUN_S) <= now:
                error = OutcomeUnknownError if ticket.groups else TimedOutError
                self._fail(ticket, error("the transaction across groups did not finish in time"))
            elif not ticket.groups and now - ticket.started_at >= _READ_SLOT_S:
                self._queue.remove(ticket)
        if self._node.ready and (self._node.machine.has_groups or self._node.machine.two_phase.has_commits):
            self._sweep.tick(now)


def _unsupported(refusal: RequestError | None, plan: Plan | None = None) -> RequestError:
    """Return the error for a request that spans clusters while the feature level of one of them is too low."""
    if refusal is None:
        return InternalError()
    advice = "upgrade all servers, and run `coordctl operator upgrade finalize`"
    if plan and any(isinstance(step.change, KvPut) and step.change.ttl_ms for step in plan.group_steps):
        return reworded(refusal, f"a key with a TTL needs feature level {int(KEY_EXPIRY)} in its Raft group: {advice}")
    return reworded(
        refusal, f"{refusal.text}. Requests across groups need feature level {DecideTransaction.introduced}: {advice}"
    )
