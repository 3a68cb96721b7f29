"""The oracle applies the committed log to a reference model, and checks results, reads and session expiry against
it.

The model (`tests/support/state/model.py`) uses plain dicts and lists. Every result of a state machine, and every result
that a client receives, must equal the model's. That detects a deduplicated write that takes effect twice (invariant
13), and a lock that is granted twice, out of order or without a higher fencing token (14). A read must return a
value that was current between its request and its response (12), and a view the value at its index (15).
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Sequence

from coordd.messages.command import (
    Command,
    CommandResult,
    CreateSession,
    Deregister,
    ExpireClients,
    ExpireSessions,
    KvPut,
    Register,
    RegisterClient,
    command_decoder,
)
from coordd.messages.entry import COMMAND, decode_command
from coordd.messages.query import Health, KvPairs, Locks, QueryResult
from coordd.state.machine import Applied
from coordd.types import Index, Term
from tests.correctness.sim.checkers.ledger import Ledger
from tests.correctness.sim.checkers.lock_holders import LockHolders
from tests.correctness.sim.checkers.violation import Violation, check
from tests.support.state.model import MODELLED, Model, Result, plain

Subject = tuple[str, str]
"""("kv", key), ("tree", prefix), ("lock", name) or ("service", name)."""
TREES = ("k", "set0/", "set1/")
"""Prefixes that clients list or watch."""
UNMODELLED: Result = ("unmodelled",)


def model_value(value: QueryResult) -> object:
    """Convert a query result to the model's representation."""
    match value:
        case KvPairs(pairs):
            return tuple((pair.key, pair.value, pair.modify_index) for pair in pairs)
        case Locks(locks):
            return tuple((lock.holder, lock.token, tuple(w.session for w in lock.waiters)) for lock in locks)
        case Health(entries):
            return tuple((e.node.node, e.service.service.id, e.service.service.port) for e in entries)
    raise AssertionError(value)


class Reference(Model):
    """The state model, extended by clients, session expiry and the catalog."""

    def __init__(self, on_expiry: Callable[[str], None]) -> None:
        super().__init__()
        self.term: Term = 0
        self.nodes: dict[str, dict[str, tuple[str, int]]] = {}
        """The service name and port of each instance, by node and service ID."""
        self._created_at: dict[str, Index] = {}
        self._on_expiry = on_expiry

    def run(self, command: Command) -> Result:
        match command:
            case RegisterClient(id=wanted):
                self.clients[wanted or self.index] = {}
                return ("done", wanted or self.index, True, 0)
            case ExpireClients(term, clients):
                for client in clients if term == self.term else ():
                    self.clients.pop(client, None)
                return self.done(ok=term == self.term)
            case ExpireSessions(term, sessions):
                for name, created_at in sessions if term == self.term else ():
                    if self._created_at.get(name) == created_at and name in self.sessions:
                        self.end(name)
                        self._on_expiry(name)
                return self.done(ok=term == self.term)
            case Register():
                self.nodes.setdefault(command.node, {}).update({s.id: (s.name, s.port) for s in command.services})
                return self.done()
            case Deregister():
                self._deregister(command)
                return self.done()
            case CreateSession():
                self._created_at.setdefault(command.id, self.index)
                return super().run(command)
        return super().run(command) if isinstance(command, MODELLED) else UNMODELLED

    def _deregister(self, command: Deregister) -> None:
        if command.service_id:
            self.nodes.get(command.node, {}).pop(command.service_id, None)
        elif not command.check_id:
            self.nodes.pop(command.node, None)

    def instances(self, service: str) -> object:
        return tuple(
            (node, instance, port)
            for node, services in sorted(self.nodes.items())
            for instance, (name, port) in sorted(services.items())
            if name == service
        )


class Oracle:
    """Servers report committed and applied entries to the oracle, and clients report their responses."""

    def __init__(self, ledger: Ledger, clock: Callable[[], float]) -> None:
        self._ledger = ledger
        self._clock = clock
        self.index: Index = 0
        """The highest index that any server has applied."""
        self._model = Reference(self._expired)
        self.locks = self._model.many
        self.lock_holders = LockHolders(clock)
        self._results: dict[Index, Result] = {}
        self._states: dict[Subject, tuple[list[Index], list[object]]] = defaultdict(lambda: ([0], [()]))
        """For each subject, the indexes at which it changed and its values."""
        self._committed_at: list[float] = [0.0]
        self._written: dict[tuple[str, bytes], Index] = {}
        """The index at which each value of a key was first written."""
        self._promised: dict[str, float] = {}
        """The time until which each session is guaranteed to live."""
        self._expired_at: dict[str, float] = {}

    # --- the log -----------------------------------------------------------------------------------------------------

    def committed(self) -> None:
        """Record the commit time of newly committed entries. Called after each step."""
        new = self._ledger.commit + 1 - len(self._committed_at)
        if new:
            self._committed_at += [self._clock()] * new

    def applied(self, first: Index, entries: Sequence[tuple[Term, bytes]], results: Sequence[Applied]) -> None:
        """Compare a server's results with the model's, after applying any entries that are new to the model."""
        for index, ((term, entry), applied) in enumerate(zip(entries, results, strict=True), first):
            if index == self.index + 1:
                self._apply(index, term, entry)
            expected = self._results.get(index)
            if expected is not None and applied.result is not None:
                check(
                    plain(applied.result) == expected,
                    13 if applied.number else 14,
                    "a result differs from the model's",
                    index=index,
                    actual=applied.result,
                    expected=expected,
                )

    def _apply(self, index: Index, term: Term, entry: bytes) -> None:
        self.index = index
        if entry[0] != COMMAND:
            return
        header, body = decode_command(entry)
        command: Command = command_decoder.decode(body)
        model = self._model
        model.term = term
        now = max(model.now, header.state_time)
        result = model.apply(index, now, command, header.client, header.number, header.lowest)
        if result != UNMODELLED:
            self._results[index] = result
        if isinstance(command, KvPut) and result[0] == "done" and result[2]:
            self._written.setdefault((command.key, command.value), index)
        self._record_states(index)

    def _record_states(self, index: Index) -> None:
        model = self._model
        keys = {key for kind, key in self._states if kind == "kv"} | model.pairs.keys()
        changed = [key for key in sorted(keys) if self._put(index, ("kv", key), self._pair(key))]
        for prefix in TREES:
            if any(key.startswith(prefix) for key in changed):
                inside = [key for key in sorted(model.pairs) if key.startswith(prefix)]
                self._put(index, ("tree", prefix), tuple(pair for key in inside for pair in self._pair(key)))
        names = {name for kind, name in self._states if kind == "lock"} | model.locks.keys()
        for name in sorted(names):
            self._put(index, ("lock", name), self._lock(name))
        self._put(index, ("service", "web"), model.instances("web"))
        self.lock_holders.verify(self.locks)

    def _pair(self, key: str) -> tuple[object, ...]:
        pair = self._model.pairs.get(key)
        return ((key, pair.value, pair.modified),) if pair else ()

    def _lock(self, name: str) -> object:
        lock = self._model.locks.get(name)
        return ((lock.holder, lock.token, tuple(session for session, _ in lock.queue)),) if lock else ()

    def _put(self, index: Index, subject: Subject, value: object) -> bool:
        indexes, values = self._states[subject]
        if values[-1] == value:
            return False
        indexes.append(index)
        values.append(value)
        return True

    # --- responses ---

    def check_result(self, client: int, number: int, result: CommandResult) -> None:
        """Check the result that a client received, by its sequence number or else by its index."""
        actual = plain(result)
        expected = self._model.clients.get(client, {}).get(number) if client else self._results.get(result.index)
        if expected is not None and actual != expected:
            details = {"client": client, "write": number, "result": result, "expected": expected}
            raise Violation(13, "a client received a wrong result", **details)

    def observe_revision(self, subject: Subject, value: object, lowest: Index, highest: Index | None = None) -> None:
        """Check that `subject` had this value at some index from `lowest` to `highest`."""
        indexes, values = self._states[subject]
        last = self.index if highest is None else highest
        position = bisect_right(indexes, last) - 1
        while position >= 0:
            if values[position] == value:
                return
            if indexes[position] <= lowest:
                break
            position -= 1
        at = [index for index, known in zip(indexes, values, strict=True) if known == value]
        raise Violation(
            12, "a read returned a value that was not current", subject=subject, value=value, lowest=lowest, was_at=at
        )

    def written_at(self, key: str, value: bytes) -> float | None:
        """Return the commit time of a key's value, or None if it was never committed."""
        index = self._written.get((key, value))
        return None if index is None else self._committed_at[index]

    def commit_at(self, time: float) -> Index:
        """Return the commit index at a given time."""
        return bisect_right(self._committed_at, time) - 1 if time > 0 else 0

    # --- sessions ----------------------------------------------------------------------------------------------------

    def promised(self, session: str, until: float) -> None:
        """Record that a client was guaranteed its session until the given time."""
        self._promised[session] = max(until, self._promised.get(session, 0.0))
        self._check_expiry(session)

    def _expired(self, session: str) -> None:
        self._expired_at[session] = self._committed_at[self.index]
        self._check_expiry(session)

    def _check_expiry(self, session: str) -> None:
        ended, until = self._expired_at.get(session), self._promised.get(session, 0.0)
        if ended is not None and ended < until:
            raise Violation(14, "a session expired early", session=session, ended=ended, promised=until)
