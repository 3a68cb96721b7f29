"""A linearizability checker: Wing and Gong's search with Lowe's memoization, and the sequential models.

An operation takes effect at one moment between its call and its reply. An operation without a reply takes effect at
any moment after its call, or never. The search backtracks over the orders that respect this, and visits each pair of
(operations linearized, resulting state) only once.
"""

import itertools
from collections.abc import Hashable, Iterable, Sequence
from typing import NamedTuple, Protocol

FOREVER = float("inf")


class Operation(NamedTuple):
    """One request to one object, as its caller saw it."""

    call: float
    reply: float
    """FOREVER if the outcome is unknown, in which case `answer` is meaningless."""
    request: tuple[object, ...]
    answer: object = None

    @property
    def known(self) -> bool:
        return self.reply != FOREVER


class Model[State: Hashable](Protocol):
    """The sequential specification of an object."""

    initial: State

    def step(self, state: State, operation: Operation) -> State | None:
        """Return the state after the operation, or None if the operation could not have had this answer."""
        ...


class RegisterModel:
    """One key. The state is `(value,)`, or `()` while the key does not exist.

    The operations are ("put", value), ("get",), ("cas", expected, value) and ("delete", expected), where `expected`
    is a state. The last two answer True or False. Deleting a missing key answers True, whatever was expected.
    """

    initial: tuple[object, ...] = ()

    def step(self, state: tuple[object, ...], operation: Operation) -> tuple[object, ...] | None:
        kind, *arguments = operation.request
        if kind == "get":
            return state if not operation.known or operation.answer == state else None
        if kind == "put":
            return (arguments[0],)
        expected, after = (arguments[0], (arguments[1],)) if kind == "cas" else (arguments[0], ())
        succeeds = state == expected or (kind == "delete" and not state)
        if operation.known and operation.answer is not succeeds:
            return None
        return after if succeeds else state


class SetModel:
    """A set of names: ("add", name) and ("remove", name), which always succeed, and ("list",) with all names in order."""

    initial: frozenset[object] = frozenset()

    def step(self, state: frozenset[object], operation: Operation) -> frozenset[object] | None:
        kind, *arguments = operation.request
        if kind == "list":
            return state if not operation.known or operation.answer == tuple(sorted(map(str, state))) else None
        return state | {arguments[0]} if kind == "add" else state - {arguments[0]}


class LockState(NamedTuple):
    """`token` is the current fencing token, and `highest` the highest ever granted."""

    holder: object = None
    token: int = 0
    highest: int = 0


class LockModel:
    """One lock without a wait queue.

    ("acquire", session) answers the fencing token, or 0 while another session holds the lock. If its outcome is
    unknown, it must name the token that it would get: ("acquire", session, token). ("release", token) and ("fenced",
    token) answer True or False. ("end", session) releases the session's lock.
    """

    initial = LockState()

    def step(self, state: LockState, operation: Operation) -> LockState | None:
        kind, subject, *rest = operation.request
        if kind == "acquire":
            return self._acquire(state, operation, subject, rest)
        if kind == "end":
            if state.holder == subject:
                return state._replace(holder=None, token=0)
            return state if operation.known else None  # a possible expiry is only tried where it has an effect
        held = state.holder is not None and state.token == subject
        if operation.known and operation.answer is not held:
            return None
        return state._replace(holder=None, token=0) if kind == "release" and held else state

    def _acquire(self, state: LockState, operation: Operation, session: object, rest: list[object]) -> LockState | None:
        token = operation.answer if operation.known else rest[0]
        assert isinstance(token, int)
        if state.holder is not None and state.holder != session:
            return state if token == 0 or not operation.known else None
        if state.holder == session:
            return state if token == state.token or not operation.known else None
        return LockState(session, token, token) if token > state.highest else None


class _Event[State: Hashable]:
    """A call or a reply in a doubly linked list, ordered by time."""

    __slots__ = ("next", "number", "operation", "previous", "reply")

    def __init__(self, operation: Operation | None, number: int) -> None:
        self.operation = operation
        """None in a reply and at the list's head."""
        self.number = number
        self.reply: _Event[State] | None = None
        """The reply of a call that has one."""
        self.previous: _Event[State]
        self.next: _Event[State] | None = None

    def unlink(self) -> None:
        self.previous.next = self.next
        if self.next is not None:
            self.next.previous = self.previous

    def relink(self) -> None:
        self.previous.next = self
        if self.next is not None:
            self.next.previous = self


class UndecidedError(Exception):
    """The search exceeded its limit."""


def linearizable[State: Hashable](
    operations: Sequence[Operation], model: Model[State], maximum: int = 1_000_000
) -> bool:
    """Return whether the history of one object is linearizable.

    The cost is exponential in the number of concurrent operations. An operation of unknown outcome is concurrent
    with all later ones.

    Raises:
        UndecidedError: after `maximum` states.
    """
    head = _event_list(operations, model)
    open_replies = sum(1 for operation in operations if operation.known)
    placed: list[tuple[_Event[State], State]] = []
    refuted: set[tuple[int, State]] = set()
    state, done = model.initial, 0
    event = head.next
    while open_replies:
        assert event is not None, "an open reply is still listed"
        operation = event.operation
        if operation is None:  # a reply whose call could not be linearized: backtrack
            if not placed:
                return False
            event, state = placed.pop()
            done &= ~(1 << event.number)
            if event.reply is not None:
                event.reply.relink()
                open_replies += 1
            event.relink()
            event = event.next
            continue
        after = model.step(state, operation)
        if after is None or (done | 1 << event.number, after) in refuted:
            event = event.next
            continue
        refuted.add((done | 1 << event.number, after))
        if len(refuted) > maximum:
            raise UndecidedError
        placed.append((event, state))
        state, done = after, done | 1 << event.number
        event.unlink()
        if event.reply is not None:
            event.reply.unlink()
            open_replies -= 1
        event = head.next
    return True


def _event_list[State: Hashable](operations: Sequence[Operation], model: Model[State]) -> _Event[State]:
    """Link all calls and replies by time, and return the head. At equal times, calls come first."""
    moments: list[tuple[float, int, int, _Event[State]]] = []
    for number, operation in enumerate(operations):
        call: _Event[State] = _Event(operation, number)
        moments.append((operation.call, 0, number, call))
        if operation.known:
            call.reply = _Event(None, number)
            moments.append((operation.reply, 1, number, call.reply))
    head: _Event[State] = _Event(None, -1)
    last = head
    for *_, event in sorted(moments, key=lambda moment: moment[:3]):
        last.next, event.previous = event, last
        last = event
    return head


def brute_force[State: Hashable](operations: Sequence[Operation], model: Model[State]) -> bool:
    """Decide linearizability by trying all orders. Tests compare `linearizable` with this on small histories."""
    known = [operation for operation in operations if operation.known]
    unknown = [operation for operation in operations if not operation.known]
    return any(
        _is_valid_order(order, model)
        for count in range(len(unknown) + 1)
        for chosen in itertools.combinations(unknown, count)
        for order in itertools.permutations([*known, *chosen])
    )


def _is_valid_order[State: Hashable](order: Iterable[Operation], model: Model[State]) -> bool:
    state, latest_call = model.initial, -FOREVER
    for operation in order:
        if operation.reply < latest_call:
            return False
        latest_call = max(latest_call, operation.call)
        after = model.step(state, operation)
        if after is None:
            return False
        state = after
    return True
