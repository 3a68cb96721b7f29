"""Checks every response to a client against a replay of the committed log (invariants 12 to 15, and 17).

Requests and responses are recorded on the network, and checked after the run, when the log is complete. Every
response that a server sent counts, even if it was lost or arrived too late.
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
from tests.correctness.sim.checkers.replay import Replay
from tests.correctness.sim.checkers.violation import Violation, check
from tests.correctness.sim.virtual.clock import CLOCK_ERROR
from tests.correctness.sim.virtual.server import ClientReply, ClientRequest


class SentRequest(NamedTuple):
    request: Request
    at: float
    committed: Index
    """The cluster's commit index at that time."""


class SentResponse(NamedTuple):
    client: str
    origin: SentRequest
    body: ReplyBody
    at: float
    committed: Index


class ResponseChecker:
    def __init__(self, clock: Callable[[], float], committed: Callable[[], Index]) -> None:
        self._clock = clock
        self._committed = committed
        self._requests: dict[tuple[str, int], SentRequest] = {}
        self.responses: list[SentResponse] = []

    def on_send(self, sender: str, receiver: str, message: object) -> None:
        now, committed = self._clock(), self._committed()
        if isinstance(message, ClientRequest):
            self._requests[sender, message.request.id] = SentRequest(message.request, now, committed)
        elif isinstance(message, ClientReply):
            origin = self._requests[receiver, message.request]
            self.responses.append(SentResponse(receiver, origin, message.body, now, committed))

    @property
    def queries(self) -> set[Query]:
        """Return all queries that clients have sent."""
        bodies = [origin.request.body for origin in self._requests.values()]
        return {body.query for body in bodies if isinstance(body, Read | Subscribe)}

    def verify(self, replay: Replay, committed_at: Sequence[float]) -> None:
        """Raise Violation if a response is wrong. `committed_at` has the commit time of each index."""
        for sent in self.responses:
            if isinstance(sent.body, Written):
                _check_write(sent, sent.body, replay)
            elif isinstance(sent.body, ReadResult):
                _check_read(sent, sent.body, replay, committed_at)
        self._check_views(replay)
        self._check_sessions(replay, committed_at)

    def _check_views(self, replay: Replay) -> None:
        """Check that each subscription's views have no gaps, and that each shows the state at its index."""
        newest: dict[tuple[str, int], Index] = defaultdict(int)
        for sent in self.responses:
            view, request = sent.body, sent.origin.request
            if not isinstance(view, View):
                continue
            assert isinstance(request.body, Subscribe)
            before = newest[sent.client, request.id]
            check(view.previous == before, 15, "a gap between views", view=view.index, before=(view.previous, before))
            check(view.index > before, 15, "a view that is not newer", view=view.index, before=before)
            expected = replay.answers[request.body.query][view.index].value
            check(
                view.value == expected, 15, "a view differs from the state at its index", view=view, expected=expected
            )
            newest[sent.client, request.id] = view.index

    def _check_sessions(self, replay: Replay, committed_at: Sequence[float]) -> None:
        """Check that no session expired within a TTL of its creation, or of the request for a granted renewal."""
        ttls: dict[str, float] = {}
        since: list[tuple[str, float]] = []
        for index, applied in enumerate(replay.applied):
            command = replay.command(index) if index else None
            if isinstance(command, CreateSession) and applied.result == Done(index):  # a repeated write creates nothing
                ttls[command.id] = command.ttl_ms / 1000 / CLOCK_ERROR
                since.append((command.id, committed_at[index]))
        for sent in self.responses:
            request_body = sent.origin.request.body
            if isinstance(sent.body, Renewed) and isinstance(request_body, RenewSession):
                since.append((request_body.session, sent.origin.at))
        expired_at = {session: committed_at[index] for index, session in replay.expired}
        for session, begun in since:
            early = session in expired_at and expired_at[session] < begun + ttls[session]
            check(not early, 14, "a session expired early", session=session, since=begun)

    def check_liveness(self, clients: Sequence[str], healed: float, timeout: float) -> Index:
        """Check that a write and a read by each client succeeded in time after healing. Return the last write's index."""
        answered = [
            response for response in self.responses if response.origin.at >= healed and response.at <= healed + timeout
        ]
        written = [response.body.result.index for response in answered if isinstance(response.body, Written)]
        check(bool(written), 17, "no write succeeds after healing", healed=healed)
        readers = {response.client for response in answered if isinstance(response.body, ReadResult)}
        silent = [client for client in clients if client not in readers]
        check(not silent, 17, "a client cannot read after healing", clients=silent, healed=healed)
        return max(written)

    def check_last_views(self, replay: Replay) -> None:
        """Check that each client's last view shows the final state."""
        last = {
            sent.client: (sent.origin.request.body, sent.body) for sent in self.responses if isinstance(sent.body, View)
        }
        for client, (request_body, view) in last.items():
            assert isinstance(request_body, Subscribe)
            assert isinstance(view, View)
            expected = replay.answers[request_body.query][-1].value
            check(view.value == expected, 15, "the last view is outdated", client=client, view=view, expected=expected)


def _check_write(sent: SentResponse, body: Written, replay: Replay) -> None:
    """Check that the result is the one that this very write had in the log."""
    request_body, result = sent.origin.request.body, body.result
    assert isinstance(request_body, Write)
    applied = replay.applied[result.index]
    matches = (applied.client, applied.number, applied.result) == (request_body.client, request_body.number, result)
    check(matches, 13, "a client received a wrong result", client=sent.client, actual=result, expected=applied)
    own = command_decoder.decode(request_body.command) == replay.command(result.index)
    check(own, 13, "a client received the result of another write", client=sent.client, actual=result)


def _check_read(sent: SentResponse, body: ReadResult, replay: Replay, committed_at: Sequence[float]) -> None:
    """Check that the value read was current at some index that the consistency level allows."""
    request_body = sent.origin.request.body
    assert isinstance(request_body, Read)
    lowest = sent.origin.committed
    if request_body.consistency == "stale":
        current = sent.at - (body.age_ms + 1) / 1000 * CLOCK_ERROR
        lowest = sum(at < current for at in committed_at) - 1 if body.age_ms >= 0 else 0
    answers = replay.answers[request_body.query]
    allowed = range(max(0, lowest), sent.committed + 1)
    if not any((answers[i].index, answers[i].value) == (body.index, body.value) for i in allowed):
        raise Violation(12, "a read returned a value that was not current", sent=sent, allowed=allowed)
