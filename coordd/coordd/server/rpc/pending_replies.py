"""Replies that wait for a condition, such as the commit of a membership change."""

from collections.abc import Callable
from dataclasses import dataclass

from coordd.errors import OutcomeUnknownError
from coordd.messages import client as wire
from coordd.server.rpc.replies import Replies, Waiter, error_body


@dataclass(slots=True)
class PendingReply:
    """A request that is answered once `done` is true."""

    waiter: Waiter
    done: Callable[[], bool]
    answer: Callable[[], wire.ReplyBody]
    lost: Callable[[], bool] = lambda: False
    """Returns whether the outcome of the change can no longer be determined."""
    progress: Callable[[], str] = lambda: ""
    """Returns what the request is waiting for, if that is known."""


class PendingReplies:
    def __init__(self, replies: Replies) -> None:
        self._replies = replies
        self._pending: list[PendingReply] = []

    def __len__(self) -> int:
        return len(self._pending)

    def add(self, pending: PendingReply) -> None:
        self._pending.append(pending)

    def run_once(self, now: float) -> None:
        """Answer the requests that are done, lost or past their deadline."""
        still = []
        for pending in self._pending:
            if pending.done():
                self._replies.send_to(pending.waiter, pending.answer())
            elif pending.lost():
                text = "leadership was lost before the change was known to be committed: check the list of servers"
                self._replies.send_to(pending.waiter, error_body(OutcomeUnknownError(text)))
            elif pending.waiter.deadline <= now:
                text = f"not finished in time: {pending.progress() or 'the change is still in progress'}"
                self._replies.send_to(pending.waiter, error_body(OutcomeUnknownError(text)))
            else:
                still.append(pending)
        self._pending = still
