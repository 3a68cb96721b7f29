"""A model of two-phase commit across Raft groups (`coordd/messages/two_phase.py`).

The root cluster and two groups own one key each. A key's value is the sequence of the transactions
that wrote it, and every transaction writes all keys. Each cluster is one atomic log, since Raft has
its own search. Everything between clusters is a message that may be late, reordered or lost.

The root's leader may be deposed at any step. It keeps running with its old state, and the entries
that it has proposed may still be applied, also in a later term.

`TwoPhaseModel.following` asserts what clients rely on:

- A group applies exactly the transactions that the root has committed, once, and in that order.
- A retried write commits once, and never under a stale fencing token.
- Linearizable reads, snapshots across groups, backups and restores see whole transactions.
- Once nothing is in flight, a sweep finds work as long as an intent or a commit record is left.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple, TypeAlias

GROUPS = (0, 1)
Id: TypeAlias = int
"""A transaction id. Each attempt of a client's write gets a new one."""
History: TypeAlias = tuple[Id, ...]
Message: TypeAlias = tuple[Any, ...]
Event: TypeAlias = tuple[Message, "State"]


class Attempt(NamedTuple):
    """A transaction in the memory of the leader of `term`."""

    id: Id
    term: int
    write: int
    """The client's sequence number."""
    votes: frozenset[int] = frozenset()
    proposed: bool = False


class State(NamedTuple):
    used: tuple[str, ...] = ()
    """The limited events that have happened, sorted."""
    term: int = 1
    deposed_view: frozenset[tuple[int, Id]] = frozenset()
    """The commit records that the previous leader knows."""
    attempts: frozenset[Attempt] = frozenset()
    messages: frozenset[Message] = frozenset()
    root: History = ()
    records: frozenset[tuple[int, Id]] = frozenset()
    answered: frozenset[int] = frozenset()
    """The sequence numbers that have a result."""
    holds_lock: bool = True
    paused: bool = False
    values: tuple[History, ...] = ((), ())
    intents: tuple[Id, ...] = (0, 0)
    """The transaction that has locked each group's key, or 0."""
    moved: bool = False
    """Whether the first group has given its key away."""
    visited: tuple[History, ...] | None = None
    """What the running backup, restore or snapshot read has seen so far."""


def _with(items: tuple[Any, ...], position: int, item: Any) -> tuple[Any, ...]:
    return (*items[:position], item, *items[position + 1 :])


def _send(state: State, *messages: Message) -> State:
    return state._replace(messages=state.messages.union(messages))


class TwoPhaseModel:
    """`budgets` limits how often each optional event happens. `bug` plants one of `BUGS`."""

    start = State()

    def __init__(self, budgets: Mapping[str, int], bug: str = "") -> None:
        self._budgets = budgets
        self._bug = bug
        self.steps: list[Message] = []
        """The event that `following` has tried last."""

    def following(self, state: State) -> Iterator[State]:
        self.steps = [("check",)]
        self._check(state)
        for source in (self._clients, self._coordinators, self._sweeps, self._faults, self._visits):
            for event, new in source(state):
                self.steps = [event]
                yield new
        for message in sorted(state.messages, key=repr):
            self.steps = [("deliver", *message)]
            yield getattr(self, f"_on_{message[0]}")(state._replace(messages=state.messages - {message}), *message[1:])

    def _spend(self, state: State, event: str) -> Iterator[State]:
        if state.used.count(event) < self._budgets.get(event, 0):
            yield state._replace(used=tuple(sorted((*state.used, event))))

    def _check(self, state: State) -> None:
        for group in GROUPS:
            pending = (state.intents[group],) if (group, state.intents[group]) in state.records else ()
            is_restored = self._budgets.get("restore") and state.visited is not None
            assert is_restored or state.values[group] + pending == state.root, "a group differs from the root's log"
            if not state.intents[group] or self._bug == "reads ignore intents":
                assert is_restored or state.values[group] == state.root, "a read misses an acknowledged write"
        if not state.messages and not state.attempts and (any(state.intents) or state.records):
            healed = [new for _, new in self._sweeps(state, unlimited=True)]
            assert any(self._drained(new)[1:] != state[1:] for new in healed), "no sweep removes what is left"

    def _drained(self, state: State) -> State:
        while state.messages:
            message = min(state.messages, key=repr)
            state = getattr(self, f"_on_{message[0]}")(
                state._replace(messages=state.messages - {message}), *message[1:]
            )
        return state

    # --- the root's leader --------------------------------------------------------------------------------------------

    def _clients(self, state: State) -> Iterator[Event]:
        """Begin a new write, or another attempt of the last one."""
        writes = state.used.count("write")
        for event, write in (("write", writes + 1), ("retry", writes)):
            for new in self._spend(state, event) if write else ():
                attempt = Attempt(new.used.count("write") + new.used.count("retry"), state.term, write)
                new = new._replace(attempts=state.attempts | {attempt})
                yield (event, attempt.id), _send(new, *(("prepare", group, attempt.id) for group in GROUPS))

    def _coordinators(self, state: State) -> Iterator[Event]:
        for attempt in sorted(state.attempts, key=lambda attempt: attempt.id):
            without = state._replace(attempts=state.attempts - {attempt})
            needed = 1 if self._bug == "one vote is enough" else len(GROUPS)
            if not attempt.proposed and len(attempt.votes) >= needed:
                new = without._replace(attempts=without.attempts | {attempt._replace(proposed=True)})
                yield ("propose", attempt.id), _send(new, ("decide", attempt.id, attempt.term, attempt.write))
            if not attempt.proposed or self._bug == "a proposed commit times out":
                for new in self._spend(without, "timeout"):
                    yield ("timeout", attempt.id), self._resolved(new, attempt.id, commit=False)

    def _resolved(self, state: State, id: Id, *, commit: bool) -> State:
        return _send(state, *(("resolve", group, id, commit) for group in GROUPS))

    def _on_vote(self, state: State, group: int, id: Id, prepared: bool) -> State:
        attempt = next((attempt for attempt in state.attempts if attempt.id == id and not attempt.proposed), None)
        if attempt is None:
            return state
        others = state.attempts - {attempt}
        if not prepared:
            return self._resolved(state._replace(attempts=others), id, commit=False)
        return state._replace(attempts=others | {attempt._replace(votes=attempt.votes | {group})})

    def _on_decide(self, state: State, id: Id, term: int, write: int) -> State:
        """Apply the decision, and let its coordinator send the outcome if it still leads."""
        commits = (
            (term == state.term or self._bug == "a commit is valid in any term")
            and (write not in state.answered or self._bug == "retries are not deduplicated")
            and (state.holds_lock or self._bug == "the fence is checked before preparing")
            and (not state.paused or self._bug == "a pause holds back only new transactions")
        )
        if commits:
            assert write not in state.answered, "a write commits twice"
            assert state.holds_lock, "a write commits under a stale fencing token"
            state = state._replace(root=(*state.root, id), records=state.records | {(group, id) for group in GROUPS})
        state = state._replace(
            answered=state.answered | {write}, attempts=frozenset(each for each in state.attempts if each.id != id)
        )
        return self._resolved(state, id, commit=commits) if term == state.term else state

    def _sweeps(self, state: State, *, unlimited: bool = False) -> Iterator[Event]:
        if self._bug == "the leader never sweeps":
            return
        for new in (state,) if unlimited else self._spend(state, "sweep"):
            for group in GROUPS:
                known = frozenset(id for owner, id in state.records if owner == group)
                for term in (state.term,) if unlimited else range(max(1, state.term - 1), state.term + 1):
                    yield ("sweep", group, term), _send(new, ("list", group, term, known))

    def _on_listed(self, state: State, group: int, term: int, known: frozenset[Id], intent: Id) -> State:
        if term != state.term and self._bug != "a deposed leader sweeps":
            return state
        records = state.records if term == state.term else state.deposed_view
        is_running = any(attempt[:2] == (intent, term) for attempt in state.attempts)
        if intent and (not is_running or self._bug == "the sweep aborts running transactions"):
            state = _send(state, ("resolve", group, intent, (group, intent) in records))
        if self._bug == "the sweep forgets commits newer than its list":
            known = frozenset(id for owner, id in records if owner == group)
        resolved = known if self._bug == "the sweep forgets unresolved commits" else known - {intent}
        return _send(state, ("forget", group, resolved)) if resolved else state

    def _on_forget(self, state: State, group: int, ids: frozenset[Id]) -> State:
        return state._replace(records=state.records - {(group, id) for id in ids})

    # --- a group ------------------------------------------------------------------------------------------------------

    def _on_prepare(self, state: State, group: int, id: Id) -> State:
        is_free = not state.intents[group] or self._bug == "an intent replaces another"
        if not is_free or (group == 0 and state.moved):
            return _send(state, ("vote", group, id, False))
        return _send(state._replace(intents=_with(state.intents, group, id)), ("vote", group, id, True))

    def _on_resolve(self, state: State, group: int, id: Id, commit: bool) -> State:
        if state.intents[group] != id:
            return state
        state = state._replace(intents=_with(state.intents, group, 0))
        if not commit or (group == 0 and state.moved):
            return state
        return state._replace(values=_with(state.values, group, (*state.values[group], id)))

    def _on_list(self, state: State, group: int, term: int, known: frozenset[Id]) -> State:
        return _send(state, ("listed", group, term, known, state.intents[group]))

    # --- everything else ----------------------------------------------------------------------------------------------

    def _faults(self, state: State) -> Iterator[Event]:
        for new in self._spend(state, "election"):
            yield ("election",), new._replace(term=state.term + 1, deposed_view=state.records, attempts=frozenset())
        for new in self._spend(state, "loss"):
            for message in sorted(state.messages, key=repr):
                if message[0] != "decide" or message[2] != state.term:  # a leader never loses its own entries
                    yield ("lose", *message), new._replace(messages=state.messages - {message})
        for new in self._spend(state, "expiry"):
            yield ("the lock expires",), new._replace(holds_lock=False)
        if not state.intents[0] or self._bug == "a prefix moves with intents":
            for new in self._spend(state, "move"):
                yield ("move",), new._replace(moved=True)
        if state.paused:
            for new in self._spend(state, "lapse"):
                yield ("the pause lapses",), new._replace(paused=False)

    def _visits(self, state: State) -> Iterator[Event]:
        """Take the next step of a backup, a restore or a read-only transaction."""
        for kind in ("backup", "restore", "read"):
            if state.visited is None:
                for new in self._spend(state, kind):
                    pauses = kind != "read" and self._bug != f"a {kind} does not pause commits"
                    yield (kind, "begins"), new._replace(visited=(), paused=pauses)
            elif kind in state.used:
                self.steps = [(kind, "step", len(state.visited))]
                for new in getattr(self, f"_{kind}")(state, state.visited):
                    yield self.steps[0], new

    def _is_settled(self, state: State, group: int, bug: str) -> bool:
        return not state.intents[group] or self._bug == bug

    def _backup(self, state: State, seen: tuple[History, ...]) -> Iterator[State]:
        """Save the root, then each group, then resume."""
        if not seen:
            yield state._replace(visited=(state.root,))
        elif (group := len(seen) - 1) in GROUPS:
            if self._is_settled(state, group, "a group is saved with intents"):
                yield state._replace(visited=(*seen, state.values[group]))
        else:
            if state.paused or self._bug in ("a lapsed pause goes unnoticed", "a backup does not pause commits"):
                assert len(set(seen)) == 1, "a backup has half of a transaction"
            yield state._replace(visited=None, paused=False)

    def _restore(self, state: State, seen: tuple[History, ...]) -> Iterator[State]:
        """Restore an empty backup to each group, and then to the root."""
        if (group := len(seen)) not in GROUPS:
            yield state._replace(root=(), visited=None, paused=False)
        elif self._is_settled(state, group, "a group is restored with intents"):
            yield state._replace(values=_with(state.values, group, ()), visited=(*seen, ()))

    def _read(self, state: State, seen: tuple[History, ...]) -> Iterator[State]:
        """Read both groups, the root, and both groups again."""
        order = (*GROUPS, None, *GROUPS)
        if len(seen) == len(order):
            if seen[:2] == seen[3:] or self._bug == "a read is not validated":
                assert len(set(seen[:3])) == 1, "a read sees half of a transaction"
            yield state._replace(visited=None)
        elif (group := order[len(seen)]) is None:
            yield state._replace(visited=(*seen, state.root))
        elif not state.intents[group]:
            yield state._replace(visited=(*seen, state.values[group]))


SCOPES: dict[str, dict[str, int]] = {
    "failures": {"write": 1, "election": 1, "loss": 1, "timeout": 1, "sweep": 1},
    "sweeps": {"write": 1, "election": 1, "sweep": 2},
    "deposed leader": {"write": 1, "retry": 1, "election": 1, "sweep": 1},
    "conflicts": {"write": 2, "timeout": 1, "expiry": 1},
    "move": {"write": 1, "move": 1, "election": 1, "sweep": 1},
    "backup": {"write": 1, "backup": 1, "lapse": 1, "timeout": 1},
    "restore": {"write": 2, "restore": 1},
    "read": {"write": 2, "read": 1},
}

BUGS: dict[str, tuple[str, str]] = {
    "one vote is enough": ("conflicts", "differs"),
    "an intent replaces another": ("conflicts", "differs"),
    "a proposed commit times out": ("failures", "differs"),
    "a commit is valid in any term": ("failures", "differs"),
    "retries are not deduplicated": ("deposed leader", "commits twice"),
    "the fence is checked before preparing": ("conflicts", "stale fencing token"),
    "reads ignore intents": ("read", "misses an acknowledged write"),
    "a read is not validated": ("read", "half of a transaction"),
    "the leader never sweeps": ("failures", "no sweep"),
    "a deposed leader sweeps": ("failures", "differs"),
    "the sweep aborts running transactions": ("sweeps", "differs"),
    "the sweep forgets unresolved commits": ("sweeps", "differs"),
    "the sweep forgets commits newer than its list": ("sweeps", "differs"),
    "a prefix moves with intents": ("move", "differs"),
    "a backup does not pause commits": ("backup", "half of a transaction"),
    "a pause holds back only new transactions": ("backup", "half of a transaction"),
    "a lapsed pause goes unnoticed": ("backup", "half of a transaction"),
    "a group is saved with intents": ("backup", "half of a transaction"),
    "a restore does not pause commits": ("restore", "differs"),
    "a group is restored with intents": ("restore", "differs"),
}
"""Each planted bug, with the scope that finds it and a part of the violation's text."""
