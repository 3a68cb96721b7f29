"""Recovery: the root cluster's leader resolves orphaned intents, and forgets resolved commits.

Once a second it lists the intents of each group, by a linearizable read.

- An intent whose transaction is not running here is an orphan. It can't commit any more, because a
  decision is valid only in the term in which its transaction began. So it is committed if there is
  a commit record, and aborted otherwise. Leadership is confirmed after the list has arrived, since
  the intent could belong to a newer leader.
- A commit record that is older than the request, and whose intent is not listed, has been resolved.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial

from coordd.errors import RequestError
from coordd.messages.client import Ok, Read, ReadResult
from coordd.messages.command import Command
from coordd.messages.query import Keys
from coordd.messages.two_phase import ForgetCommits, ListIntents
from coordd.server.consensus.node import Node
from coordd.server.requests.barrier import ReadBarrier
from coordd.server.requests.two_phase.commit import resolution
from coordd.server.requests.two_phase.participants import TIMEOUT_S, Participants, Replies
from coordd.server.rpc.replies import Waiter

INTERVAL_S = 1.0


class Sweep:
    def __init__(
        self,
        node: Node,
        participants: Participants,
        barrier: ReadBarrier,
        propose: Callable[[Command, Waiter, float], None],
        clock: Callable[[], float],
        undecided: Collection[str],
    ) -> None:
        self._node = node
        self._participants = participants
        self._barrier = barrier
        self._propose = propose
        self._clock = clock
        self._undecided = undecided
        self._listing: set[str] = set()
        self._due = 0.0

    def tick(self, now: float) -> None:
        """Start a sweep if one is due. Only for a ready leader."""
        if now < self._due:
            return
        self._due = now + INTERVAL_S
        machine = self._node.machine
        commits = machine.two_phase.commit_ids()
        groups = {row.name for row in machine.groups()}
        for removed in sorted(commits.keys() - groups):
            self._forget(removed, commits[removed])
        for group in sorted(groups - self._listing):
            self._listing.add(group)
            self._participants.ask({group: Read(ListIntents())}, partial(self._listed, group, commits.get(group, [])))

    def _listed(self, group: str, commits: list[str], replies: Replies) -> None:
        self._listing.discard(group)
        reply = replies[group]
        if not (isinstance(reply, ReadResult) and isinstance(reply.value, Keys)):
            return
        intents = reply.value.keys
        self._forget(group, set(commits).difference(intents))
        if any(intent not in self._undecided for intent in intents):
            with suppress(RequestError):  # the next sweep tries again
                self._barrier.confirm(self._waiter(), partial(self._resolve_orphans, group, intents), self._clock())

    def _resolve_orphans(self, group: str, intents: tuple[str, ...], now: float) -> Ok:
        for intent in intents if self._node.ready else ():
            if intent not in self._undecided:
                self._participants.write({group: resolution(self._node, group, intent)}, lambda replies: None)
        return Ok()

    def _forget(self, group: str, commits: Collection[str]) -> None:
        if commits:
            with suppress(RequestError):
                self._propose(ForgetCommits(group, tuple(sorted(commits))), self._waiter(), self._clock())

    def _waiter(self) -> Waiter:
        return Waiter(b"", 0, self._clock() + TIMEOUT_S, then=lambda reply: None)
