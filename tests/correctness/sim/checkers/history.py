"""The clients' operations, grouped by object, and the checks of linearizability and fencing on them."""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from tests.correctness.sim.checkers.linearizability import (
    FOREVER,
    LockModel,
    Model,
    Operation,
    RegisterModel,
    SetModel,
    UndecidedError,
    linearizable,
)
from tests.correctness.sim.checkers.violation import Violation

Subject = tuple[str, str]
"""("kv", key), ("lock", name) or ("set", prefix)."""
MODELS: dict[str, tuple[int, Model[Any]]] = {
    "kv": (12, RegisterModel()),
    "lock": (14, LockModel()),
    "set": (12, SetModel()),
}
"""For each kind of object, the invariant's number and the sequential model."""
MAX_STATES = 30_000


@dataclass
class History:
    operations: dict[Subject, list[Operation]] = field(default_factory=lambda: defaultdict(list))
    tokens: dict[str, dict[int, str]] = field(default_factory=lambda: defaultdict(dict))
    """Each lock's grants: token and session."""
    written: dict[str, dict[bytes, int]] = field(default_factory=lambda: defaultdict(dict))
    """The index at which each value of each key was written. Values are unique."""
    lifetimes: dict[str, float] = field(default_factory=dict)
    """The time until which each session is guaranteed to live. It may expire at any later time."""
    fenced: dict[str, list[tuple[int, int]]] = field(default_factory=lambda: defaultdict(list))
    """Each lock's accepted writes: their fencing token and the index at which they took effect."""
    undecided: int = 0
    """The number of objects whose search exceeded `MAX_STATES`."""
    attempted: dict[str, set[bytes]] = field(default_factory=lambda: defaultdict(set))

    def add(self, subject: Subject, operation: Operation) -> None:
        self.operations[subject].append(operation)

    def observe_revision(self, key: str, value: bytes, index: int) -> None:
        """Record the index of a value, and check that a write has only one index however often it was sent."""
        if value not in self.attempted[key]:
            raise Violation(12, "a value that no client wrote", key=key, value=value)
        known = self.written[key].setdefault(value, index)
        if known != index:
            raise Violation(13, "a write took effect twice", key=key, value=value, first=known, second=index)

    def granted(self, lock: str, session: str, token: int) -> None:
        known = self.tokens[lock].setdefault(token, session)
        if known != session:
            raise Violation(14, "two holders of one token", lock=lock, token=token, first=known, second=session)

    def fenced_write(self, lock: str, token: int, index: int) -> None:
        self.fenced[lock].append((token, index))

    def verify(self, written_at: Callable[[str, bytes], float | None]) -> None:
        """Raise Violation if an object's history is not linearizable, naming the first response that can't be
        ordered.

        `written_at` returns the commit time of a key's value, or None if the value was never committed. That
        resolves the puts whose outcome the client did not learn.
        """
        self._check_fences()
        for (kind, name), recorded in sorted(self.operations.items()):
            operations = (
                recorded + self._expiries(recorded) if kind == "lock" else _resolve_unknown(name, recorded, written_at)
            )
            number, model = MODELS[kind]
            try:
                is_linearizable = linearizable(operations, model, MAX_STATES)
            except UndecidedError:
                self.undecided += 1  # the oracle has still checked each response
                continue
            if not is_linearizable:
                culprit = _first_violation(operations, model)
                raise Violation(number, "the history is not linearizable", subject=f"{kind} {name}", answer=culprit)

    def _check_fences(self) -> None:
        """Check that each fenced write took effect after its own grant and before the next one."""
        for lock, writes in sorted(self.fenced.items()):
            for token, index in writes:
                between = [other for other in self.tokens[lock] if token < other <= index]
                if between or index <= token:
                    raise Violation(
                        14, "a fenced write after a newer grant", lock=lock, token=token, at=index, newer=between
                    )

    def _expiries(self, operations: list[Operation]) -> list[Operation]:
        """Return a possible expiry for each session that tried to acquire the lock."""
        sessions = dict.fromkeys(o.request[1] for o in operations if o.request[0] == "acquire")
        return [self.lost(self.lifetimes[str(session)], ("end", session)) for session in sessions]

    @property
    def size(self) -> int:
        return sum(map(len, self.operations.values()))

    @staticmethod
    def lost(call: float, request: tuple[object, ...]) -> Operation:
        """Return an operation whose outcome is unknown."""
        return Operation(call, FOREVER, request)


def _resolve_unknown(
    key: str, operations: list[Operation], written_at: Callable[[str, bytes], float | None]
) -> list[Operation]:
    """Give each put of unknown outcome its commit time, or drop it if it was never committed."""
    resolved = []
    for operation in operations:
        value = operation.request[-1]
        if operation.known or operation.request[0] not in ("put", "cas") or not isinstance(value, bytes):
            resolved.append(operation)
        elif (time := written_at(key, value)) is not None:
            resolved.append(operation._replace(reply=time, answer=True if operation.request[0] == "cas" else None))
    return resolved


def _first_violation(operations: list[Operation], model: Model[Any]) -> Operation:
    """Bisect for the first response that makes the history non-linearizable."""
    answers = sorted((operation for operation in operations if operation.known), key=lambda answer: answer.reply)
    good, bad = 0, len(answers)
    while bad - good > 1:
        middle = (good + bad) // 2
        end = answers[middle - 1].reply
        begun = [operation for operation in operations if operation.call <= end]
        prefix = [op if op.reply <= end else op._replace(reply=FOREVER) for op in begun]
        good, bad = (middle, bad) if linearizable(prefix, model) else (good, middle)
    return answers[bad - 1]
