"""What tokens may do in a group, whose own state has none. The server of the first cluster on the same
host says it. A group's server is a child of that server, and asks over the pipe between them:

    Read(ResolveToken(), "stale")         what the state beside this server knows of a token
    Read(ResolveToken(), "consistent")    the same before a denial: that state may lack a new policy

An answer counts for `KEPT_SECONDS`. While it is used, it is renewed after half of them. Requests wait
here until their token is known, about a millisecond. If nothing is told in time, they are sent to
another server, and this one hands leadership over (`root_link.py`).

One connection has a share of the bytes that may wait, and so have all tokens together that were not
valid before. Only `_AT_ONCE` questions are under way, so that strangers with many wrong tokens don't
hold up the first cluster. The connections take turns to ask.
"""

from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from coordd.access.authorizer import DENY_ALL, Authorizer, authorizer_of
from coordd.errors import CoorddError, DeniedError, NoLeaderError
from coordd.messages.client import PROTOCOL_VERSION, Error, Read, ReadResult, ReplyBody, Request
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.query import ResolveToken, TokenRules
from coordd.quotas import Caller, Places, Share
from coordd.transport.pipe import Pipe

KEPT_SECONDS = 5.0
_RENEWED_AFTER_SECONDS = KEPT_SECONDS / 2
_IN_VAIN_SECONDS = 0.5
"""How long it counts that a token is not valid, or that nothing was told of it."""
_ANSWER_SECONDS = 5.0
"""How long requests wait for an answer."""
_OLDEST_STATE_MS = 3_600_000
"""How long a server that is cut off tells what it knows. Before it has heard a leader it says
nothing: its state may be from before access control was on."""
_MAX_TOKENS = 1_024
_AT_ONCE = 64
_MAX_WAITING_BYTES, _MIN_BYTES = 32 * 1024 * 1024, 1_024
_OF_CONNECTION = Share(1 / 16, "over this connection")
"""Enough for the largest frame. A request that is larger in memory takes the whole share."""
_OF_UNKNOWN = Share(1 / 2, "with tokens that are not known yet")

Then = Callable[[], None]
"""Called when the rights of a token are known, or when waiting longer is in vain."""


class _Told(NamedTuple):
    at: float
    is_known: bool
    """False if nothing was told in time."""
    rules: TokenRules | None = None
    """None if there is no such token."""
    authorizer: Authorizer = DENY_ALL


class _Question(NamedTuple):
    token: str
    surely: bool
    """Whether the answer must have everything that was acknowledged before."""


class _OpenQuestion(NamedTuple):
    at: float
    waiting: list[tuple[Caller, int, Then]]
    """The shares and the size of each request that waits, and what to do then."""


class DelegatedAcl:
    """The rights of the first cluster's tokens, as one server of a group knows them."""

    def __init__(self, pipe: Pipe, clock: Callable[[], float]) -> None:
        """Create them. `pipe` leads to the first cluster's server."""
        self.pipe = pipe
        self.is_sure = False
        """Whether a denial is the last word. That is so only for requests that have waited for a
        sure answer, while they go on."""
        self.clock = clock
        self._valid: OrderedDict[str, _Told] = OrderedDict()
        self._others: OrderedDict[str, _Told] = OrderedDict()
        """What was told of tokens that are not valid. They push out no valid ones."""
        self._next: dict[bytes, dict[_Question, _OpenQuestion]] = {}
        """Questions that were not sent yet, by connection. An answer under way may lack what the
        next request must know, so only these are shared."""
        self._under_way: dict[int, tuple[_Question, _OpenQuestion]] = {}
        self._number = 0
        self._heard_at = clock()
        self._places = Places(_MAX_WAITING_BYTES, "bytes wait until it is known what their tokens may do")

    @property
    def is_silent(self) -> bool:
        """Return whether nothing was told for so long that rights are forgotten."""
        return self.clock() - self._heard_at > KEPT_SECONDS

    def of(self, token: str) -> tuple[str, Authorizer] | None:
        """Return the accessor of a token and what it may do, or None if there is no such token.
        Raises: NoLeaderError if that is not known."""
        told = self._valid.get(token) or self._others.get(token)
        # A request may have waited for something else since its token was known.
        if told is None or not told.is_known or self.clock() - told.at > KEPT_SECONDS + _ANSWER_SECONDS:
            raise nothing_told()
        return (told.rules.accessor, told.authorizer) if told.rules is not None else None

    def rules(self, token: str) -> TokenRules:
        """Return what was told of a valid token."""
        rules = self._valid[token].rules
        assert rules is not None
        return rules

    def knows(self, token: str, connection: bytes = b"", then: Then | None = None, size: int = 0) -> bool:
        """Return whether a request of this `size` can go on. If not, `then` is called later.
        Raises: BusyError."""
        now, valid = self.clock(), self._valid.get(token)
        if valid is not None and now - valid.at <= KEPT_SECONDS:
            if now - valid.at > _RENEWED_AFTER_SECONDS:
                self.ask(token, surely=False)
            return True
        other = self._others.get(token)
        if other is not None and now - other.at <= _IN_VAIN_SECONDS:
            return True
        self.ask(token, connection, then, size, surely=False)
        return False

    def ask(
        self, token: str, connection: bytes = b"", then: Then | None = None, size: int = 0, *, surely: bool = True
    ) -> None:
        """Ask for the rights of a token, and then call `then`. Raises: BusyError."""
        caller: Caller = ((_OF_CONNECTION, connection),)
        if then is not None:
            caller += () if token and token in self._valid else ((_OF_UNKNOWN, ""),)
            size = min(max(size, _MIN_BYTES), int(_OF_CONNECTION.part * _MAX_WAITING_BYTES))
            self._places.take(caller, size)
        questions = self._next.setdefault(connection, {})
        asked = questions.setdefault(_Question(token, surely), _OpenQuestion(self.clock(), []))
        if then is not None:
            asked.waiting.append((caller, size, then))
        self._send()

    def take_in(self) -> None:
        """Take in the answers. To be called when the pipe is readable."""
        for frame in self.pipe.receive():
            reply = decode_reply(frame)
            if (found := self._under_way.pop(reply.id, None)) is not None:
                self._answered(*found, reply.body)
        self._send()

    def tick(self) -> None:
        """End the waits that have taken too long."""
        self.knows("")  # so `is_silent` is known without requests, too
        late = self.clock() - _ANSWER_SECONDS
        for number in [number for number, (_, asked) in self._under_way.items() if asked.at <= late]:
            self._answered(*self._under_way.pop(number), None)
        for connection, questions in list(self._next.items()):
            self._next[connection] = {question: asked for question, asked in questions.items() if asked.at > late}
            for question in questions.keys() - self._next[connection].keys():
                self._answered(question, questions[question], None)
        self._send()

    def _send(self) -> None:
        """Ask the next questions, if there is room for them."""
        self.pipe.flush()
        while self._next and len(self._under_way) < _AT_ONCE:
            connection, questions = next(iter(self._next.items()))
            del self._next[connection]
            if not questions:
                continue
            self._next[connection] = questions  # behind those of others
            question = next(iter(questions))
            self._number += 1
            body = Read(ResolveToken(), "consistent" if question.surely else "stale", _OLDEST_STATE_MS)
            request = Request(PROTOCOL_VERSION, self._number, question.token, int(1000 * _ANSWER_SECONDS), body)
            if not self.pipe.send(encode_request(request)):
                return
            self._under_way[self._number] = question, questions.pop(question)

    def _answered(self, question: _Question, asked: _OpenQuestion, body: ReplyBody | None) -> None:
        """Take in an answer, or None for none in time, and go on with what waits."""
        token, told = question.token, _told(body, self.clock())
        if told.is_known:
            self._heard_at = told.at
            self._valid.pop(token, None)
        place = self._valid if told.rules is not None else self._others
        place[token] = told
        if len(place) > _MAX_TOKENS:
            place.popitem(last=False)
        self.is_sure = told.is_known and (question.surely or told.rules is None)
        for caller, size, then in asked.waiting:
            self._places.leave(caller, size)
            then()
        self.is_sure = False


def nothing_told() -> NoLeaderError:
    return NoLeaderError("the first cluster's server on this host does not tell what the token may do: ask another one")


def _told(body: ReplyBody | None, now: float) -> _Told:
    if isinstance(body, ReadResult) and isinstance(rules := body.value, TokenRules):
        with suppress(CoorddError):  # rules that can't be read
            return _Told(now, True, rules, authorizer_of(rules))
    return _Told(now, isinstance(body, Error) and body.code == DeniedError.code)
