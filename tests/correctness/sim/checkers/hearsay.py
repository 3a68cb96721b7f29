"""What clients asked and were told, overheard on the network, and whether the committed log bears it out (12 to 15, 17).

Nothing is judged while it is said: an answer stays wrong, and at the end of the run the log that it must follow from is
complete. Every answer that left a server counts, also one that came too late for its client.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

from coordd.messages.client import (
    Read,
    ReadResult,
    Renewed,
    RenewSession,
    ReplyBody,
    Request,
    Subscribe,
    View,
    Write,
    Written,
)
from coordd.messages.command import CreateSession, Done, command_decoder
from coordd.messages.query import Query
from coordd.types import Index
from tests.correctness.sim.checkers.rerun import Rerun
from tests.correctness.sim.checkers.violation import Violation, check
from tests.correctness.sim.virtual.server import Answered, Asked

__all__ = ["Hearsay", "Question", "Told"]

CLOCK_ERROR = 1.02
"""A server's clock may be fast or slow by one in a hundred."""


class Question(NamedTuple):
    request: Request
    at: float
    committed: Index
    """What was committed then, by whomever."""


class Told(NamedTuple):
    client: str
    question: Question
    body: ReplyBody
    at: float
    committed: Index


class Hearsay:
    def __init__(self, clock: Callable[[], float], committed: Callable[[], Index]) -> None:
        self._clock = clock
        self._committed = committed
        self._queries: dict[tuple[str, int], Question] = {}
        self.told: list[Told] = []

    def overhear(self, sender: str, receiver: str, message: object) -> None:
        now, committed = self._clock(), self._committed()
        if isinstance(message, Asked):
            self._queries[sender, message.request.id] = Question(message.request, now, committed)
        elif isinstance(message, Answered):
            question = self._queries[receiver, message.request]
            self.told.append(Told(receiver, question, message.body, now, committed))

    @property
    def queries(self) -> set[Query]:
        """All that were asked."""
        bodies = [question.request.body for question in self._queries.values()]
        return {body.query for body in bodies if isinstance(body, Read | Subscribe)}

    def update(self, rerun: Rerun, committed_at: Sequence[float]) -> None:
        """`committed_at`: when each index was. Raises: Violation."""
        for told in self.told:
            if isinstance(told.body, Written):
                _judge_write(told, told.body, rerun)
            elif isinstance(told.body, ReadResult):
                _judge_read(told, told.body, rerun, committed_at)
        self._judge_views(rerun)
        self._judge_sessions(rerun, committed_at)

    def _judge_views(self, rerun: Rerun) -> None:
        """A subscription's views follow one another, none left out, and each shows the state at its index."""
        newest: dict[tuple[str, int], Index] = defaultdict(int)
        for told in self.told:
            view, request = told.body, told.question.request
            if not isinstance(view, View):
                continue
            assert isinstance(request.body, Subscribe)
            before = newest[told.client, request.id]
            check(view.previous == before, 15, "a gap between views", view=view.index, before=(view.previous, before))
            check(view.index > before, 15, "a view that is not newer", view=view.index, before=before)
            right = rerun.answers[request.body.query][view.index].value
            check(view.value == right, 15, "a view of what was not there", view=view, right=right)
            newest[told.client, request.id] = view.index

    def _judge_sessions(self, rerun: Rerun, committed_at: Sequence[float]) -> None:
        """No leader ends a session sooner than a full TTL after it was created, or after a renewal was asked for that was
        granted (14)."""
        lasting: dict[str, float] = {}
        since: list[tuple[str, float]] = []
        for index, applied in enumerate(rerun.applied):
            command = rerun.command(index) if index else None
            if isinstance(command, CreateSession) and applied.result == Done(index):  # a repeated write creates nothing
                lasting[command.id] = command.ttl_ms / 1000 / CLOCK_ERROR
                since.append((command.id, committed_at[index]))
        for told in self.told:
            asked = told.question.request.body
            if isinstance(told.body, Renewed) and isinstance(asked, RenewSession):
                since.append((asked.session, told.question.at))
        ended = {session: committed_at[index] for index, session in rerun.expired}
        for session, begun in since:
            early = session in ended and ended[session] < begun + lasting[session]
            check(not early, 14, "a session was ended before its time", session=session, since=begun)

    def judge_end(self, clients: Sequence[str], healed: float, patience: float) -> Index:
        """Once the faults are over, somebody writes and everybody reads, in time (17). Returns the newest write."""
        answered = [t for t in self.told if t.question.at >= healed and t.at <= healed + patience]
        written = [t.body.result.index for t in answered if isinstance(t.body, Written)]
        check(bool(written), 17, "nothing is written after healing", healed=healed)
        readers = {t.client for t in answered if isinstance(t.body, ReadResult)}
        silent = [client for client in clients if client not in readers]
        check(not silent, 17, "not everybody can read after healing", clients=silent, healed=healed)
        return max(written)

    def judge_last_views(self, rerun: Rerun) -> None:
        """Nothing changes any more, and what a client was shown last is what there is (15)."""
        last = {
            told.client: (told.question.request.body, told.body) for told in self.told if isinstance(told.body, View)
        }
        for client, (asked, view) in last.items():
            assert isinstance(asked, Subscribe)
            assert isinstance(view, View)
            right = rerun.answers[asked.query][-1].value
            check(view.value == right, 15, "a change that nobody was shown", client=client, view=view, right=right)


def _judge_write(told: Told, body: Written, rerun: Rerun) -> None:
    """The result is that of this very write, in its place in the log."""
    asked, result = told.question.request.body, body.result
    assert isinstance(asked, Write)
    applied = rerun.applied[result.index]
    right = (applied.client, applied.number, applied.result) == (asked.client, asked.number, result)
    check(right, 13, "a client heard of another result", client=told.client, found=result, right=applied)
    own = command_decoder.decode(asked.command) == rerun.command(result.index)
    check(own, 13, "a client heard of another's write", client=told.client, found=result)


def _judge_read(told: Told, body: ReadResult, rerun: Rerun, committed_at: Sequence[float]) -> None:
    """What was read was there at some moment from which on the question allows it."""
    asked = told.question.request.body
    assert isinstance(asked, Read)
    lowest = told.question.committed
    if asked.consistency == "stale":
        current = told.at - (body.age_ms + 1) / 1000 * CLOCK_ERROR
        lowest = sum(at < current for at in committed_at) - 1 if body.age_ms >= 0 else 0
    answers = rerun.answers[asked.query]
    allowed = range(max(0, lowest), told.committed + 1)
    if not any((answers[i].index, answers[i].value) == (body.index, body.value) for i in allowed):
        raise Violation(12, "a read of what was not there", told=told, allowed=allowed)
