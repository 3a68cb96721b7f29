"""The committed log once more, entry by entry, on a state that nothing ever happened to: no batch, crash or snapshot.

What the servers' states were and what clients were told is held against it. Of the log itself is judged here what needs no
client: that every result is that of the plain model too, which begins anew for this; that a numbered write takes effect once
(13), and what locks grant (14).
"""

from collections.abc import Iterable, Sequence

from coordd.access.authorizer import Authorizer
from coordd.messages.command import Command, Done, KvDelete, KvPut, command_decoder
from coordd.messages.entry import COMMAND, decode_command
from coordd.messages.query import ListLocks, Locks, Query
from coordd.state.file.tables import MODULUS
from coordd.state.machine import Applied, Machine, QueryAnswer
from coordd.types import Index, Term
from tests.correctness.sim.checkers.oracle import UNJUDGED, Reference
from tests.correctness.sim.checkers.violation import check
from tests.unit.state.model import plain

__all__ = ["Rerun"]

EVERYTHING = Authorizer(management=True)
ALL_LOCKS = ListLocks()
MOVED_BY_TIME = frozenset(
    {"meta", "clients", "topics", "locks", "lock_waiters", "kv_delays", "lock_grants", "lock_requests", "lost_locks"}
)
"""Tables that also change with a write that is only repeated: the position, what the client still waits for, and locks, whose
delays and waiters' deadlines end as replicated time passes."""


class Rerun:
    """Everything is kept for each index, from 0: the empty state."""

    def __init__(self, log: Sequence[tuple[Term, bytes]], queries: Iterable[Query]) -> None:
        """`queries`: to be answered after each entry."""
        self.log = log
        self.applied = [Applied(0, 0, 0, None)]
        self.tables: list[dict[str, int]] = [{}]
        """Their digests, by name."""
        self.answers: dict[Query, list[QueryAnswer]] = {query: [] for query in {*queries, ALL_LOCKS}}
        machine = Machine.open(":memory:")
        self._ask(machine)
        for index, entry in enumerate(log, 1):
            self.applied += machine.apply(index, [entry])
            self.tables.append(machine.digests)
            self._ask(machine)
        machine.close()
        self.expired: list[tuple[Index, str]] = []
        """Sessions that leaders ended, and where; known when `update` is done."""

    def _ask(self, machine: Machine) -> None:
        for query, answers in self.answers.items():
            answer = machine.query(query, EVERYTHING)
            answers.append(
                answers[-1] if answers and answers[-1] == answer else answer
            )  # most are as before: one object

    @property
    def last(self) -> Index:
        return len(self.log)

    def digest(self, index: Index) -> int:
        return sum(self.tables[index].values()) % MODULUS

    def command(self, index: Index) -> Command | None:
        entry = self.log[index - 1][1]
        return command_decoder.decode(decode_command(entry)[1]) if entry[0] == COMMAND else None

    def update(self) -> None:
        """Raises: Violation."""
        self._judge_repeats()
        self._judge_grants()
        self._judge_fences()
        self._judge_results()

    def _judge_repeats(self) -> None:
        """Who sends a numbered write again changes nothing by that."""
        seen: set[tuple[int, int]] = set()
        for index, done in enumerate(self.applied):
            write = done.client, done.number
            if done.number and write in seen:
                before, after = self.tables[index - 1], self.tables[index]
                changed = [name for name in after if name not in MOVED_BY_TIME and after[name] != before[name]]
                check(not changed, 13, "a write took effect twice", write=write, index=index, tables=changed)
            seen.add(write)

    def _judge_grants(self) -> None:
        """Each lock's tokens rise, and each has one holder."""
        grants: dict[str, list[tuple[int, str]]] = {}
        for index, answer in enumerate(self.answers[ALL_LOCKS]):
            assert isinstance(answer.value, Locks)
            for lock in answer.value.locks:
                known, grant = grants.setdefault(lock.name, [(0, "")]), (lock.token, lock.holder)
                if lock.holder and grant != known[-1]:
                    newer = lock.token > known[-1][0]
                    check(newer, 14, "a grant without a newer token", index=index, lock=lock, known=known[-1])
                    known.append(grant)

    def _judge_fences(self) -> None:
        """What was written under a token was written while that was the lock's."""
        for index, applied in enumerate(self.applied[1:], 1):
            command = self.command(index)
            if not isinstance(command, KvPut | KvDelete) or command.fence is None:
                continue
            if isinstance(applied.result, Done) and applied.result.index == index:
                locks = self.answers[ALL_LOCKS][index - 1].value
                assert isinstance(locks, Locks)
                held = [lock.token for lock in locks.locks if lock.name == command.fence.lock and lock.holder]
                check(held == [command.fence.token], 14, "written under a token that is over", index=index, held=held)

    def _judge_results(self) -> None:
        model = Reference(lambda session: self.expired.append((model.index, session)))
        for index, (term, entry) in enumerate(self.log, 1):
            command, result = self.command(index), self.applied[index].result
            if command is None or result is None:
                continue
            header, _ = decode_command(entry)
            model.term = term
            now = max(model.now, header.state_time)
            expected = model.apply(index, now, command, header.client, header.number, header.lowest)
            number, right = 13 if header.number else 14, expected in (UNJUDGED, plain(result))
            check(right, number, "another result than the model's", found=result, expected=expected)
