"""In a Raft group, requests wait here until the write intents on their keys are resolved.

Linearizable reads wait because the root cluster may have acknowledged the intent's transaction.
Stale reads and watches don't wait. A request that has waited for `_PRIORITY_S` keeps new
intents off its keys, so a stream of transactions can't starve it.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from coordd.errors import TimedOutError
from coordd.messages.client import ReplyBody
from coordd.messages.command import Command
from coordd.messages.footprint import Footprint
from coordd.messages.query import Query
from coordd.quotas import Caller
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.requests.authorization import Authority
from coordd.server.rpc.quotas import RequestQuota
from coordd.server.rpc.replies import Waiter, error_body
from coordd.server.runtime.time_slices import begin_slice
from coordd.state.keys.intents import TOPIC

MAX_WAITING = 2_048
_PRIORITY_S = 0.05
Resume = Callable[[float], ReplyBody | None]
"""Returns the reply, or None if that follows later. Raises: RequestError."""


class _Waiting(NamedTuple):
    keys: Footprint
    waiter: Waiter
    resume: Resume
    caller: Caller
    since: float


class IntentWaits:
    def __init__(self, node: Node, deps: Deps, authority: Authority) -> None:
        self._node = node
        self._replies = deps.replies
        self._clock = deps.clock
        self._authority = authority
        self._quota = RequestQuota(MAX_WAITING, "requests that wait for a transaction across groups")
        self.waiting: deque[_Waiting] = deque()
        self._unchecked = 0
        """How many requests at the head of `waiting` have not been checked since the last change."""
        self._checked_at = 0

    def blocks(self, item: Command | Query) -> bool:
        return self._node.machine.has_shard_map and self._node.machine.two_phase.blocks(item)

    def run(self, keys: Footprint, waiter: Waiter, resume: Resume, now: float) -> ReplyBody | None:
        """Return the result of `resume` now if the keys are free, and otherwise `hold` the request."""
        if not self._node.machine.two_phase.is_locked(keys):
            return resume(now)
        self.hold(keys, waiter, resume)
        return None

    def hold(self, keys: Footprint, waiter: Waiter, resume: Resume) -> None:
        """Reply with the result of `resume` once no intent conflicts with the keys. Raises: BusyError."""
        caller = self._authority.admit(self._quota, waiter)
        self.waiting.append(_Waiting(keys, waiter, resume, caller, self._clock()))

    def would_starve(self, keys: Footprint, now: float) -> bool:
        """Return whether an intent on these keys would delay a request that has priority."""
        return any(now - held.since >= _PRIORITY_S and held.keys.conflicts(keys) for held in self.waiting)

    def run_once(self) -> bool:
        """Resume the requests whose keys are free, for one time slice. Return whether more remain
        to be checked."""
        if (changed := self._node.machine.topic_index(((TOPIC,),))) != self._checked_at:
            self._checked_at, self._unchecked = changed, len(self.waiting)
        over = begin_slice(self._clock)
        while self._unchecked:
            self._unchecked -= 1
            held = self.waiting.popleft()
            if self._node.machine.two_phase.is_locked(held.keys):
                self.waiting.append(held)
            else:
                self._release(held, held.resume)
            if over():
                break
        return self._unchecked > 0

    def expire(self, now: float) -> None:
        late = [held for held in self.waiting if held.waiter.deadline <= now]
        if late:
            self.waiting = deque(held for held in self.waiting if held.waiter.deadline > now)
            self._unchecked = len(self.waiting)
        for held in late:
            self._release(held, _timed_out)

    def _release(self, held: _Waiting, resume: Resume) -> None:
        self._quota.finish(held.caller, held.waiter.size)
        try:
            reply = resume(self._clock())
        except Exception as error:
            reply = error_body(self._node.to_request_error(error))
        if reply is not None:
            self._replies.send_to(held.waiter, reply)


def _timed_out(now: float) -> ReplyBody:
    raise TimedOutError("a transaction across groups has locked these keys: check that the root cluster has a leader")
