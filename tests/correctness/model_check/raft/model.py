"""The states of a small Raft cluster, and their successors.

A state consists of the servers, the set of messages sent to each, the history and the remaining budgets. Messages
stay in their set after delivery, which covers loss, delay, duplication and reordering. There are two exceptions. A
message is dropped once it can no longer change its receiver. A forwarded read is delivered only once, because each
copy would start another heartbeat round, without end.

Each component is interned, so a state is a tuple of numbers. The effect of an event on a server (`_move`) and of new
messages on an inbox (`_mail`) is memoized. Most states are only new combinations of known components.
"""

from collections.abc import Hashable, Iterator, Mapping
from functools import cache
from typing import Any, NamedTuple

import msgspec

from coordd.messages.peer import (
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    RaftMessage,
    ReadIndexRequest,
    ReadIndexResponse,
    ReplaceLeader,
    VoteResponse,
)
from coordd.raft import events
from coordd.raft.core import Raft
from coordd.raft.output import Role
from coordd.raft.replica import Rng
from coordd.raft.settings import RaftSettings
from coordd.types import Index, Term
from tests.correctness.model_check.raft.canonical import NOW, freeze, numbers_sessions, renamed, thaw
from tests.correctness.model_check.raft.history import History, View, check_durable, view_of
from tests.correctness.model_check.raft.scopes import ACTIONS, WAIT, Action, Scope
from tests.support.raft.checks import Checks
from tests.support.raft.cluster import RaftCluster, RaftServer

State = tuple[int, ...]
"""The interned numbers of each server, each server's inbox, the history and the budgets."""
InboxFilter = tuple[Term, Term, Role, Index, tuple[int, ...]]
"""The values that decide which messages can still change a server: the lowest term that it may fall back to,
its term, its role, its commit index, and the reads that it has forwarded."""
ALL = -1
"""The bit mask of all servers."""
Sent = tuple[tuple[int, tuple[int, ...]], ...]
"""Numbers of messages, by the receiver's position."""


class _ShortestTimers:
    """Draws the shortest election timeout. The search also lets every timer fire later."""

    def random(self) -> float:
        return 0.0


class _ScratchCluster(RaftCluster):
    def timers_of(self, server: RaftServer) -> Rng:
        return _ShortestTimers()

    def restore_state(self, name: str, index: Index) -> None:
        """If the server has no state, restore one that is applied up to `index`."""
        if self[name].replica.stateless:
            self.step(name, events.StateRestored(index))

    def replace_leader(self, name: str) -> None:
        """Make a follower ignore its leader, whether or not that is late and other followers agree."""
        r = self[name].replica
        if r.leader is not None and r.leading is None:
            self.step(name, events.Received(ReplaceLeader(r.term, r.me, r.me, r.leader)))

    def back_off(self, name: str) -> None:
        """Let a leader step down as if its last heartbeats had been lost. Its clock does not move."""
        r = self[name].replica
        if r.leading is not None:
            r.leading.round_sent |= dict.fromkeys(range(r.leading.round + 1, r.leading.round + 4), self.now)
            for progress in r.leading.peers.values():
                progress.contact = float("-inf")
            r.leading.housekeeping_due = self.now
            self.tick(name)


class Move(NamedTuple):
    """The effect of one event on one server."""

    label: Action
    message: int
    """The message that arrived, or 0."""
    server: int
    """The server's number afterwards."""
    sent: Sent = ()
    answers: tuple[tuple[int, Index | None], ...] = ()
    """Reads that were answered, with their indexes."""
    error: str = ""


class Mail(NamedTuple):
    """The possible reactions of a server to its inbox."""

    inbox: int
    """The messages that can still change the server."""
    answers: Sent
    """The responses that it sends without changing."""
    at_once: list[Move]
    free: list[Move]
    """All moves that need no budget."""


class RaftModel:
    """The state space of one scope. `steps` has the events that led to the most recent state."""

    def __init__(self, scope: Scope, budgets: Mapping[str, int]) -> None:
        self.steps: list[Action] = []
        self.size = len(scope.servers)
        self._scope, self._budgets = scope, budgets
        self._values: list[Any] = []
        self._numbers: dict[Hashable, int] = {}
        self._views: dict[int, View] = {}
        self._messages: dict[int, RaftMessage] = {}
        settings = RaftSettings(
            min_inflight_messages=64, departing_timeout=0.3, max_append_entries=scope.append_entries
        )
        self._cluster = _ScratchCluster(scope.voters, settings=settings, priorities=scope.priorities)
        scope.begin(self._cluster)
        self._names = list(self._cluster.servers)
        assert "".join(self._names) == scope.servers
        self._cores = {
            name: Raft(msgspec.structs.replace(settings, priority=scope.priorities.get(name, 0)), _ShortestTimers())
            for name in self._names
        }
        self._symmetric = tuple(self._names.index(name) for name in scope.symmetric)
        # Memoize each function for this instance.
        self._move, self._mail, self._extend_history, self._pay, self._paid, self._rank, self._image = map(
            cache,
            (
                self._find_move,
                self._find_mail,
                self._find_history,
                self._find_pay,
                self._find_paid,
                self._find_rank,
                self._find_image,
            ),
        )
        servers = [self._intern_server(server, budgets.get("wait", 0)) for server in self._cluster.servers.values()]
        left = self._intern(tuple(budgets.values()))
        nothing = self._intern(())
        self.start: State = (*servers, *[nothing] * self.size, self._intern(History()), left)
        for at, server in enumerate(servers):
            self.start = self._after(self.start, at, Move((), 0, server), left)

    def following(self, state: State, movers: int = ALL) -> Iterator[tuple[State, int]]:
        """Yield each successor of a state, with the servers whose moves must be tried from it.

        Sets of servers are bit masks, and only `movers` move. After a silent move (`_is_silent`) only the same
        server needs to move next, because the others could as well have moved before.
        """
        size = self.size
        if "wait" in (cheaper := self._pay(state[-1])):
            self.steps = [("all", "wait", WAIT)]
            waited = [self._move(server, "wait").server for server in state[:size]]
            yield (*waited, *state[size:-1], cheaper["wait"]), ALL
        for at, server in enumerate(state[:size]):
            if not movers >> at & 1:
                continue
            free = [(move, state[-1]) for move in self._mail(server, state[size + at], ()).free]
            for move, left in self._paid(server, state[-1]) + free:
                if "restore_state" in move.label and not self._values[state[-2]].offers(
                    move.label[-1], self._views[server]
                ):
                    continue
                new = self._after(state, at, move, left)
                yield new, 1 << at if self._is_silent(state, new, at) else ALL

    def _is_silent(self, state: State, new: State, at: int) -> bool:
        """Return whether a move is invisible to other servers, which allows a partial-order reduction.

        A silent move sends nothing new, adds nothing to the history, uses no budget and leaves the disk's log
        unchanged. It commutes with any later move of another server. So each path has an equally long twin in which
        the silent move directly precedes the next move of its own server, and the search tries only that twin. If no
        such move follows, the path's end is also reached without the silent move.

        Waiting moves all servers, so no move is silent in a scope with `wait`. Nor is a pre-candidate's move, since
        its responses arrive at once.
        """
        if "wait" in self._budgets or new[-2:] != state[-2:]:
            return False
        own = (at, self.size + at)
        if any(
            now != before and position not in own for position, (now, before) in enumerate(zip(new, state, strict=True))
        ):
            return False
        before, after = self._views[state[at]], self._views[new[at]]
        disks = before.disk == after.disk and before.disk_base == after.disk_base
        return disks and Role.PRE_CANDIDATE not in (before.role, after.role)

    # --- symmetry reduction ---

    def lowest(self, state: State, movers: int) -> tuple[State, int]:
        """Return the state with its symmetric servers renamed in sorted order, and `movers` permuted to match.

        Two states that differ by a permutation mostly get the same representative. The core prefers a server by its
        name only if nothing else distinguishes two.
        """
        if (order := self._order(state)) == self._symmetric:
            return state, movers
        new, bits, size = list(state), movers if movers == ALL else 0, self.size
        targets = dict(zip(order, self._symmetric, strict=True))
        for at in range(size):
            to = targets.get(at, at)
            new[to] = self._image(order, state[at])
            new[size + to] = self._image(order, state[size + at])
            if movers != ALL and movers >> at & 1:
                bits |= 1 << to
        new[-2] = self._image(order, state[-2])
        return tuple(new), bits

    def names_in_lowest(self, state: State) -> dict[str, str]:
        """Return the name that each server has after `lowest`."""
        return dict(zip(self._names, self._names, strict=True)) | self._new_names(self._order(state))

    def _order(self, state: State) -> tuple[int, ...]:
        """Return the positions of the symmetric servers, sorted by their state."""
        values, size = self._values, self.size
        return tuple(sorted(self._symmetric, key=lambda at: (self._rank(state[at]), len(values[state[size + at]]))))

    def _new_names(self, order: tuple[int, ...]) -> dict[str, str]:
        return {self._names[at]: self._names[to] for at, to in zip(order, self._symmetric, strict=True)}

    def _find_rank(self, server: int) -> int:
        view = self._views[server]
        return self._intern((view.role, view.term, view.commit, view.saved_term, view.writing, *view.log, *view.disk))

    def _find_image(self, order: tuple[int, ...], number: int) -> int:
        """Return the number of a component after the servers in `order` are renamed to the sorted positions."""
        names, value = self._new_names(order), self._values[number]
        if number in self._views:
            self._cluster.now = NOW
            server = thaw(value, self._cores[names.get(self._views[number].id, self._views[number].id)], names)
            return self._intern_server(server, vars(server)["waits"])
        if number in self._messages:
            return self._intern_message(renamed(self._messages[number], names))
        if isinstance(value, History):
            leaders = tuple((term, (names.get(name, name), boot)) for term, (name, boot) in value.leaders)
            reads = tuple((read, names.get(name, name), visible) for read, name, visible in value.reads)
            return self._intern(value._replace(leaders=leaders, reads=reads))
        return self._intern(tuple(sorted(self._image(order, message) for message in value)))

    # --- budgets ------------------------------------------------------------------------------------------------------

    def _find_pay(self, left: int) -> dict[str, int]:
        """Return the remaining budgets after each kind of event that is still allowed."""
        counts = self._values[left]
        return {
            kind: self._intern((*counts[:n], counts[n] - 1, *counts[n + 1 :]))
            for n, kind in enumerate(self._budgets)
            if counts[n]
        }

    def _find_paid(self, server: int, left: int) -> list[tuple[Move, int]]:
        """Return each move of a server that is not caused by a message, with the remaining budgets."""
        prices = dict(self._pay(left))
        prices.pop("wait", None)
        if self._heartbeats_freely(self._views[server]):
            prices["tick"] = left
        moves = []
        for kind, after in prices.items():
            # Each read has its own number.
            choices = (
                [self._values[left][[*self._budgets].index(kind)] - 1] if kind == "read" else range(len(ACTIONS[kind]))
            )
            for move in [self._move(server, kind, n) for n in choices]:
                if move.server != server or (move.sent and after != left) or move.answers:
                    moves.append((move, after))
        return moves

    def _heartbeats_freely(self, view: View) -> bool:
        """Return whether a leader's timer needs no budget. It then sends heartbeats or steps down.

        Each heartbeat has a new round number, so the state space would be infinite if heartbeats were delivered
        while no time passes.
        """
        bounded = Heartbeat in self._scope.lost or "wait" in self._budgets
        return bounded and view.role is Role.LEADER and view.voter_sets != ((view.id,),)

    # --- one server ---------------------------------------------------------------------------------------------------

    def _intern(self, value: Hashable) -> int:
        """Return the number of a value. Equal values have the same number."""
        if (number := self._numbers.setdefault(value, len(self._values))) == len(self._values):
            self._values.append(value)
        return number

    def _intern_server(self, server: RaftServer, waits: int) -> int:
        """Intern a server that has `waits` more `wait` events before the search ends."""
        vars(server)["waits"] = waits
        step = WAIT * self._scope.clocks.get(str(server.id), 1.0)
        elapsed = self._cluster.now - NOW if "wait" in self._budgets else None
        number = self._intern(freeze(server, elapsed, waits * step, self._budgets))
        if number not in self._views:
            self._views[number] = view_of(server)
        return number

    def _find_move(self, number: int, kind: str, arg: int = 0) -> Move:
        """Apply one event to one server, followed by the driver's work that is not an event in this scope."""
        cluster, name = self._cluster, self._views[number].id
        server = thaw(self._values[number], self._cores[str(name)])
        cluster.now, cluster.servers, cluster.network, cluster.trace, cluster.checks = (
            NOW,
            {name: server},
            [],
            [],
            Checks(),
        )
        if kind == "wait":
            cluster.now += WAIT * self._scope.clocks.get(str(name), 1.0)
            return Move((), 0, self._intern_server(server, vars(server)["waits"] - 1))
        received = kind == "deliver"
        method, *args = ("step", events.Received(self._messages[arg])) if received else ACTIONS[kind][arg]
        label = (name, method, *args)
        try:
            cluster.checks.after_step(server)  # gives the checks the values that must not decrease
            getattr(cluster, str(method))(str(name), *args)
            if kind == "forget":
                cluster.restart(str(name))
            self._do_duties(server)
            answers, after = tuple(server.reads.items()), self._intern_server(server, vars(server)["waits"])
        except Exception as error:
            return Move(label, arg, -1, error=f"{type(error).__name__}: {error}")
        return Move(label, arg if received else 0, after, self._sent(), answers)

    def _do_duties(self, server: RaftServer) -> None:
        cluster, name, busy = self._cluster, str(server.id), True
        while busy:
            busy = cluster.announce_snapshots(name) | cluster.finish_snapshot(name, notify_sender=False)
            if "compact" in self._budgets:
                busy |= cluster.apply(name)
            if server.jobs and not self._scope.late_writes:
                cluster.persist(name)
                busy = True

    def _sent(self) -> Sent:
        sent: dict[int, set[int]] = {}
        for message in self._cluster.network:
            if message.receiver not in self._names or isinstance(message, self._scope.lost):
                continue
            if isinstance(message, Heartbeat):  # these fields only bound the age of stale reads
                message = msgspec.structs.replace(message, leader_commit=0, unsure=0.0, heard=0)
            if isinstance(message, Heartbeat | VoteResponse) and "forget" not in self._budgets:
                message = msgspec.structs.replace(message, absent=())  # no disk is rolled back
            if hasattr(message, "session") and not numbers_sessions(self._budgets):
                message = msgspec.structs.replace(message, session=1)
            sent.setdefault(self._names.index(message.receiver), set()).add(self._intern_message(message))
        return tuple((receiver, tuple(sorted(numbers))) for receiver, numbers in sent.items())

    def _intern_message(self, message: RaftMessage) -> int:
        number = self._intern(msgspec.msgpack.encode(message))
        self._messages[number] = message
        return number

    def _find_mail(self, number: int, inbox: int, more: tuple[int, ...]) -> Mail:
        """Return a server's reactions to its inbox plus the messages `more`.

        Messages of an earlier term are answered and then dropped, so their senders can learn the current term.
        """
        inbox_filter, known = self._filter_of(number), self._values[inbox]
        messages = sorted({*known, *more})
        left = tuple(message for message in messages if _matters(self._messages[message], inbox_filter))
        if more and left == known and all(self._messages[message].term >= inbox_filter[0] for message in more):
            return Mail(inbox, (), [], [])
        moves = [self._move(number, "deliver", message) for message in messages]
        answers: dict[int, set[int]] = {}
        for move in moves:
            for receiver, numbers in move.sent if move.server == number else ():
                answers.setdefault(receiver, set()).update(numbers)
        changing = [move for move in moves if (move.server != number or move.answers) and move.message in left]
        at_once = [move for move in changing if self._arrives_at_once(self._messages[move.message])]
        if self._views[number].writing:
            changing.append(self._move(number, "persist"))
        sent = tuple((receiver, tuple(sorted(numbers))) for receiver, numbers in answers.items())
        return Mail(self._intern(left), sent, at_once, changing)

    def _arrives_at_once(self, message: RaftMessage) -> bool:
        return isinstance(message, VoteResponse) and message.pre and not self._scope.late_pre_votes

    def _filter_of(self, number: int) -> InboxFilter:
        view = self._views[number]
        if {"restart", "forget"} & self._budgets.keys():
            return view.saved_term, view.term, view.role, 0, view.forwarded
        return view.term, view.term, view.role, view.commit, view.forwarded

    # --- all servers --------------------------------------------------------------------------------------------------

    def _after(self, state: State, at: int, first: Move, left: int) -> State:
        """Return the state after a server's move and all deliveries that follow at once.

        Raises:
            AssertionError: if a safety property is violated.
        """
        new, size, delivered, eager, self.steps = [*state[:-1], left], self.size, set[int](), {at}, []
        move: Move | None = first
        while move:
            self.steps.append(move.label)
            assert not move.error, move.error
            new[at] = move.server
            if isinstance(self._messages.get(move.message), ReadIndexRequest):
                rest = [number for number in self._values[new[size + at]] if number != move.message]
                new[size + at] = self._intern(tuple(rest))
            self._check(new, at, move)
            arriving: list[tuple[int, tuple[int, ...]]] = [*move.sent, (at, ())]
            while arriving:
                position, numbers = arriving.pop()
                mail = self._mail(new[position], new[size + position], numbers)
                new[size + position] = mail.inbox
                arriving += mail.answers
                eager.add(position)
            move = None
            for position in sorted(eager):
                immediate = self._mail(new[position], new[size + position], ()).at_once
                if move := next((candidate for candidate in immediate if candidate.message not in delivered), None):
                    at = position
                    delivered.add(move.message)
                    break
        return tuple(new)

    def _check(self, new: list[int], at: int, move: Move) -> None:
        """Check the properties that involve several servers, and extend the history."""
        before: History = self._values[new[-2]]
        past = new[-2]
        if "read" in move.label or move.answers:
            history = before
            if "read" in move.label:
                history = history.read_started(self._views[move.server].id, move.label[-1])
            past = self._intern(history.reads_answered(dict(move.answers)))
        past = self._extend_history(past, move.server)
        if past != new[-2]:
            for server in new[: self.size]:
                past = self._extend_history(past, server)
            new[-2] = past
            if len(self._values[past].committed) > len(before.committed) and "forget" not in self._budgets:
                check_durable(self._views[move.server], map(self._views.__getitem__, new[: self.size]))

    def _find_history(self, past: int, server: int) -> int:
        return self._intern(self._values[past].after(self._views[server]))


def _matters(message: RaftMessage, inbox_filter: InboxFilter) -> bool:
    """Return whether a message could still change its receiver. A wrong False only amounts to a lost message.

    A response of the current term counts only in the campaign or leadership that it answers, and no server has a
    second one in the same term.
    """
    lowest, term, role, commit, forwarded = inbox_filter
    if isinstance(message, ReadIndexResponse):
        return message.term > lowest or message.request in forwarded
    if isinstance(message, VoteResponse) and message.pre and message.granted:
        return message.term > lowest
    if isinstance(message, VoteResponse):
        asking = Role.PRE_CANDIDATE if message.pre else Role.CANDIDATE
        return message.term > lowest or (message.term == term and role is asking)
    if isinstance(message, AppendResponse | HeartbeatResponse):
        return message.term > lowest or (message.term == term and role is Role.LEADER)
    old = isinstance(message, AppendEntries) and 0 < commit >= message.slice.last
    return message.term >= lowest and not old
