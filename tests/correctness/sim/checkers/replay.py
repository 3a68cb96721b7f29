"""A replay of the committed log on a fresh state machine: one entry at a time, without crashes or snapshots.

The servers' states and the clients' responses are compared with the replay. The replay itself is checked too: each
result equals the reference model's, a deduplicated write takes effect once (invariant 13), and fencing tokens
increase and are enforced (14).
"""

from collections.abc import Iterable, Sequence

from coordd.access.authorizer import Authorizer
from coordd.messages.command import Command, Done, KvDelete, KvPut, command_decoder
from coordd.messages.entry import COMMAND, decode_command
from coordd.messages.query import ListLocks, Locks, Query
from coordd.state.file.stored_table import MODULUS
from coordd.state.machine import Applied, Machine, QueryAnswer
from coordd.types import Index, Term
from tests.correctness.sim.checkers.oracle import UNMODELLED, Reference
from tests.correctness.sim.checkers.violation import check
from tests.support.state.empty import open_state
from tests.support.state.model import plain

EVERYTHING = Authorizer(management=True)
ALL_LOCKS = ListLocks()
MOVED_BY_TIME = frozenset(
    {"meta", "clients", "topics", "locks", "lock_waiters", "kv_delays", "lock_grants", "lock_requests", "lost_locks"}
)
"""Tables that even a duplicate write may change, because it advances the index and the replicated time."""


class Replay:
    """All lists are indexed by log index, where 0 is the empty state."""

    def __init__(self, log: Sequence[tuple[Term, bytes]], queries: Iterable[Query]) -> None:
        """Evaluate `queries` after each entry of `log`."""
        self.log = log
        self.applied = [Applied(0, 0, 0, None)]
        self.tables: list[dict[str, int]] = [{}]
        """The digest of each table, by name."""
        self.answers: dict[Query, list[QueryAnswer]] = {query: [] for query in {*queries, ALL_LOCKS}}
        machine = open_state()
        self._evaluate_queries(machine)
        for index, entry in enumerate(log, 1):
            self.applied += machine.apply(index, [entry])
            self.tables.append(machine.digests)
            self._evaluate_queries(machine)
        machine.close()
        self.expired: list[tuple[Index, str]] = []
        """The expired sessions with the index of their expiry. `verify` fills the list."""

    def _evaluate_queries(self, machine: Machine) -> None:
        for query, answers in self.answers.items():
            answer = machine.query(query, EVERYTHING)
            answers.append(answers[-1] if answers and answers[-1] == answer else answer)  # share unchanged answers

    @property
    def last(self) -> Index:
        return len(self.log)

    def digest(self, index: Index) -> int:
        return sum(self.tables[index].values()) % MODULUS

    def command(self, index: Index) -> Command | None:
        entry = self.log[index - 1][1]
        return command_decoder.decode(decode_command(entry)[1]) if entry[0] == COMMAND else None

    def verify(self) -> None:
        """Raise Violation if the replay breaks an invariant."""
        self._check_duplicates()
        self._check_grants()
        self._check_fences()
        self._check_results()

    def _check_duplicates(self) -> None:
        """Check that a repeated write changes nothing."""
        seen: set[tuple[int, int]] = set()
        for index, done in enumerate(self.applied):
            write = done.client, done.number
            if done.number and write in seen:
                before, after = self.tables[index - 1], self.tables[index]
                changed = [name for name in after if name not in MOVED_BY_TIME and after[name] != before[name]]
                check(not changed, 13, "a write took effect twice", write=write, index=index, tables=changed)
            seen.add(write)

    def _check_grants(self) -> None:
        """Check that each lock's fencing tokens increase, and that each token has one holder."""
        grants: dict[str, list[tuple[int, str]]] = {}
        for index, answer in enumerate(self.answers[ALL_LOCKS]):
            assert isinstance(answer.value, Locks)
            for lock in answer.value.locks:
                known, grant = grants.setdefault(lock.name, [(0, "")]), (lock.token, lock.holder)
                if lock.holder and grant != known[-1]:
                    newer = lock.token > known[-1][0]
                    check(newer, 14, "a grant without a newer token", index=index, lock=lock, known=known[-1])
                    known.append(grant)

    def _check_fences(self) -> None:
        """Check that each fenced write had the lock's current token."""
        for index, applied in enumerate(self.applied[1:], 1):
            command = self.command(index)
            if not isinstance(command, KvPut | KvDelete) or command.fence is None:
                continue
            if isinstance(applied.result, Done) and applied.result.index == index:
                locks = self.answers[ALL_LOCKS][index - 1].value
                assert isinstance(locks, Locks)
                held = [lock.token for lock in locks.locks if lock.name == command.fence.lock and lock.holder]
                check(held == [command.fence.token], 14, "a fenced write with a stale token", index=index, held=held)

    def _check_results(self) -> None:
        model = Reference(lambda session: self.expired.append((model.index, session)))
        for index, (term, entry) in enumerate(self.log, 1):
            command, result = self.command(index), self.applied[index].result
            if command is None or result is None:
                continue
            header, _ = decode_command(entry)
            model.term = term
            now = max(model.now, header.state_time)
            expected = model.apply(index, now, command, header.client, header.number, header.lowest)
            number, matches = 13 if header.number else 14, expected in (UNMODELLED, plain(result))
            check(matches, number, "a result differs from the model's", actual=result, expected=expected)
