"""Holds requests until a read index is applied, or a leader is elected (Raft thesis, 6.4).

- Linearizable reads wait for a read index. Those that arrive in one loop iteration share it.
- Denied requests wait for one too, because the state may not have their token yet.
- Requests that need a leader wait during an election, because clients would back off for longer
  than it takes.

Requests that can proceed are served fairly by token and connection.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial

from coordd.errors import BusyError, NoLeaderError, RequestError, TimedOutError
from coordd.fair_queue import FairQueue, Owner
from coordd.messages.client import ReplyBody
from coordd.quotas import Caller
from coordd.raft.output import ReadReady
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.requests.authorization import Authority
from coordd.server.requests.two_phase.waits import IntentWaits
from coordd.server.rpc.delegated_acl import unresolved_token_error
from coordd.server.rpc.quotas import RequestQuota, caller_of
from coordd.server.rpc.replies import Waiter, error_body
from coordd.server.runtime.time_slices import begin_slice, until
from coordd.types import Index

_ELECTION_S = 0.5
"""How long a request waits for a leader. Clients try another server after one second."""
REAUTHORIZE_TIMEOUT_S = 5.0
"""How long a denied request waits for a newer state. Then its client is sent to another server."""


@dataclass(slots=True, eq=False)
class HeldRequest:
    """A request that resumes once a read index is confirmed or a leader is elected."""

    waiter: Waiter
    then: Callable[[float], ReplyBody | None]
    """Returns the answer, or None if that follows later."""
    caller: Caller = ()
    """The caller whose quota the waiting request counts against."""
    owner: Owner = ("", b"")


class ReadBarrier:
    """One server's held requests."""

    def __init__(self, node: Node, deps: Deps) -> None:
        self._node = node
        self._replies = deps.replies
        self.authority = Authority(node, deps.delegated_acl, deps.wall)
        self.intents = IntentWaits(node, deps, self.authority)
        self.quota = RequestQuota(deps.settings.limits.pending_reads, "waiting reads")
        """Quota for all requests that wait here for a leader, a read index or the state."""
        self._number = 0
        self._next: list[HeldRequest] = []
        """Requests that will share the next read index."""
        self._confirming: dict[int, list[HeldRequest]] = {}
        self._ready: list[ReadReady] = []
        """Read indexes that the core has reported during a step. `advance` handles them."""
        self.applying: list[tuple[Index, deque[HeldRequest]]] = []
        """Batches of confirmed requests, each with the index that must be applied first."""
        self.awaiting_leader: deque[tuple[float, HeldRequest]] = deque()
        """Requests that wait for the end of an election, each with the time at which it is refused."""
        self._runnable: FairQueue[HeldRequest] = FairQueue()
        """Requests that wait only to be served."""
        self._is_acl_synced = False
        """Whether the request that is being handled has passed the read index of `after_acl_sync`."""

    def confirm(self, waiter: Waiter, then: Callable[[float], ReplyBody], now: float) -> ReplyBody | None:
        """Return the result of `then(now)` after confirming that this server leads. Without a valid
        lease that takes a read index: None is returned, and the answer follows later. Raises:
        RequestError."""
        if self._node.raft.lease_valid(now):
            return then(now)
        self.await_read_index(HeldRequest(waiter, then))
        return None

    def after_read_index(self, waiter: Waiter, then: Callable[[float], ReplyBody | None]) -> None:
        """Answer with the result of `then(now)` once this server's state has all writes that were
        acknowledged before this call. Raises: BusyError."""
        self.await_read_index(HeldRequest(waiter, then))

    def after_acl_sync(self, waiter: Waiter, token: str, then: Callable[[float], ReplyBody | None]) -> None:
        """Reply with `then(now)` once the token's permissions are known from a state that has all
        writes acknowledged before this call. Raises: BusyError."""
        delegated = self.authority.delegated_acl
        if delegated is None:
            self.after_read_index(waiter, partial(self._run_synced, then))
            return

        def known() -> None:
            if delegated.is_denial_final:
                self.resume(HeldRequest(waiter, then), delegated.clock())
            else:
                self._replies.send_to(waiter, error_body(unresolved_token_error()))

        delegated.ask(token, waiter.connection, known, waiter.size)

    def _run_synced(self, then: Callable[[float], ReplyBody | None], now: float) -> ReplyBody | None:
        self._is_acl_synced = True
        try:
            return then(now)
        finally:
            self._is_acl_synced = False

    def await_leader(self, waiter: Waiter, then: Callable[[float], ReplyBody | None], now: float) -> bool:
        """Answer with the result of `then(now)` once there is a leader, or after
        `_ELECTION_S`. Returns False if there is no election, or if too many requests wait."""
        if self._is_election_over:
            return False
        try:
            waiting = self.admit(HeldRequest(waiter, then))
        except BusyError:
            return False
        self.awaiting_leader.append((min(waiter.deadline, now + _ELECTION_S), waiting))
        return True

    @property
    def _is_election_over(self) -> bool:
        """Return whether the leader is known, and ready to answer if it is this server."""
        node = self._node
        if node.leading or node.configuration is None:
            return node.ready or not node.leading
        return node.raft.replica.leader is not None and not node.leader_gone()

    def is_current(self) -> bool:
        """Return whether the state is known to have all acknowledged writes."""
        node = self._node
        return node.ready and node.machine.applied >= node.raft.replica.log.commit and node.lease_still_valid()

    def is_denial_final(self) -> bool:
        """Return whether a denial is final, because the permissions reflect all acknowledged
        writes."""
        delegated = self.authority.delegated_acl
        return (self._is_acl_synced or self.is_current()) if delegated is None else delegated.is_denial_final

    def admit(self, waiting: HeldRequest) -> HeldRequest:
        """Acquire a quota slot for the request, and return the request. Raises: BusyError."""
        waiter = waiting.waiter
        trust_level = self.authority.trust_level(waiter.token)
        caller = caller_of(waiter, waiter.token, trust_level)
        self.quota.admit(caller, waiter.size, trusted=trust_level == "management")
        waiting.caller, waiting.owner = (
            caller,
            ("" if trust_level == "unauthenticated" else waiter.token, waiter.connection),
        )
        return waiting

    def await_read_index(self, waiting: HeldRequest) -> None:
        self._next.append(self.admit(waiting))

    def await_applied(self, index: Index, waiting: HeldRequest) -> None:
        self.applying.append((index, deque([self.admit(waiting)])))

    def make_runnable(self, waiting: HeldRequest) -> None:
        self._runnable.push(waiting, waiting.owner)

    def on_read_index(self, ready: list[ReadReady]) -> None:
        """Queue read indexes for `advance`. The node calls this in the middle of a step."""
        self._ready += ready

    @property
    def unfinished(self) -> bool:
        """Return whether the next loop iteration has work that it can do without waiting."""
        if self._next or self._ready or self._runnable.owners:
            return True
        if self.awaiting_leader and self._is_election_over:
            return True
        applied = self._node.machine.applied
        return bool(self.applying) and any(batch and index <= applied for index, batch in self.applying)

    def advance(self, clock: Callable[[], float]) -> None:
        """Resume the requests that awaited a leader, request a read index for new ones, and make
        those runnable whose index is applied."""
        over, now = begin_slice(clock), clock()
        while self.awaiting_leader and (self._is_election_over or self.awaiting_leader[0][0] <= now) and not over():
            _, waiting = self.awaiting_leader.popleft()
            self.quota.finish(waiting.caller, waiting.waiter.size)
            self.resume(waiting, clock())
        if self._next:
            batch, self._next = self._next, []
            self._number += 1
            self._confirming[self._number] = batch
            self._node.read(self._number, now)
        while self._ready:
            ready, self._ready = self._ready, []
            for confirmed in ready:
                self._confirmed(confirmed, now)
        for pending in self._take_applied():
            self.make_runnable(pending)

    def serve(self, clock: Callable[[], float]) -> None:
        if self._runnable:
            for waiting in until(begin_slice(clock), self._runnable.serve(clock)):
                self.quota.finish(waiting.caller, waiting.waiter.size)
                self.resume(waiting, clock())

    def expire(self, now: float) -> None:
        """Fail the requests whose deadlines have passed."""
        for waiting in [waiting for waiting in self._runnable if waiting.waiter.deadline <= now]:
            self._runnable.discard(waiting)
            self._refuse(waiting, TimedOutError("the deadline passed before the read was served"))
        for number, batch in list(self._confirming.items()):
            self._confirming[number] = self._drop_expired(batch, now)
            if not self._confirming[number]:
                del self._confirming[number]
        self.applying = [
            (index, deque(timely)) for index, batch in self.applying if (timely := self._drop_expired(batch, now))
        ]

    def _drop_expired(self, batch: Iterable[HeldRequest], now: float) -> list[HeldRequest]:
        for pending in batch:
            if pending.waiter.deadline <= now:
                self._refuse(pending, TimedOutError("the deadline passed before the read was confirmed"))
        return [pending for pending in batch if pending.waiter.deadline > now]

    def _confirmed(self, ready: ReadReady, now: float) -> None:
        confirmed = self._confirming.pop(ready.read, [])
        if ready.index is None:
            for pending in confirmed:
                self._refuse(pending, NoLeaderError("no leader has confirmed the read"))
        elif confirmed:
            self.applying.append((ready.index, deque(confirmed)))

    def _take_applied(self) -> Iterator[HeldRequest]:
        """Remove and yield the reads whose index is applied."""
        applied = self._node.machine.applied
        for index, batch in self.applying:
            while index <= applied and batch:
                yield batch.popleft()
        self.applying = [(index, batch) for index, batch in self.applying if batch]

    def resume(self, waiting: HeldRequest, now: float) -> None:
        try:
            body = waiting.then(now)
        except Exception as error:
            body = error_body(self._node.to_request_error(error))
        if body is not None:
            self._replies.send_to(waiting.waiter, body)

    def _refuse(self, waiting: HeldRequest, error: RequestError) -> None:
        self.quota.finish(waiting.caller, waiting.waiter.size)
        self._replies.send_to(waiting.waiter, error_body(error))
