"""The states of a small cluster, and which follow from each.

A state is what each server is, what was ever sent to each, what the past forbids, and the budgets
that are left. Messages are never taken away, which covers loss, delay, repetition and any order. There
are two exceptions. Messages that can't change their receiver any more are left out. A read that a
follower forwards arrives once, because the leader answers each copy with another heartbeat, without
end.

Each part of a state is kept once and has a number, so a state is a tuple of numbers. What one event
does to one server is computed once, too (`_move`), and so is what a server does with new messages
(`_take`). Most states are only new combinations of these.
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
    VoteResponse,
)
from coordd.raft import events
from coordd.raft.core import Raft
from coordd.raft.output import Role
from coordd.raft.replica import Rng
from coordd.raft.settings import RaftSettings
from coordd.types import Index, Term
from tests.correctness.model_check.raft.frozen import NOW, freeze, numbers_sessions, renamed, thaw
from tests.correctness.model_check.raft.history import History, View, check_durable, view_of
from tests.correctness.model_check.raft.scopes import ACTIONS, WAIT, Action, Scope
from tests.unit.raft.checks import Checks
from tests.unit.raft.cluster import RaftCluster, RaftServer

__all__ = ["ALL", "State", "World"]

State = tuple[int, ...]
"""The numbers of: each server, the messages for each server, the history, the budgets."""
Ear = tuple[Term, Term, Role, Index, tuple[int, ...]]
"""What decides which messages can still change a server: the lowest term that it may fall back to, its
term, its role, its commit index, and the reads that it has sent on."""
ALL = -1
"""All servers, as bits."""
Sent = tuple[tuple[int, tuple[int, ...]], ...]
"""Numbers of messages, by the receiver's place."""


class _Shortest:
    """Draws each election timer as short as it can be. It may always ring later."""

    def random(self) -> float:
        return 0.0


class _Room(RaftCluster):
    def timers_of(self, server: RaftServer) -> Rng:
        return _Shortest()

    def restore_state(self, name: str, index: Index) -> None:
        """Give a server without a state one that has applied everything up to `index`."""
        if self[name].replica.stateless:
            self.step(name, events.StateRestored(index))


class Move(NamedTuple):
    """What one event does to one server."""

    label: Action
    message: int
    """The message that arrived, or 0."""
    server: int
    """What the server is afterwards."""
    sent: Sent = ()
    answers: tuple[tuple[int, Index | None], ...] = ()
    """Reads that were answered, with their indexes."""
    error: str = ""


class Mail(NamedTuple):
    """What a server does with its messages."""

    inbox: int
    """Those that can still change it."""
    answers: Sent
    """What it answers without changing."""
    at_once: list[Move]
    free: list[Move]
    """All moves that cost nothing."""


class World:
    """All states of one scope. `steps` has the events that led to the last state that was made."""

    def __init__(self, scope: Scope, budgets: Mapping[str, int]) -> None:
        self.steps: list[Action] = []
        self.size = len(scope.servers)
        self._scope, self._budgets = scope, budgets
        self._sources: list[Any] = []
        self._numbers: dict[Hashable, int] = {}
        self._views: dict[int, View] = {}
        self._messages: dict[int, RaftMessage] = {}
        settings = RaftSettings(
            min_inflight_messages=64, departing_timeout=0.3, max_append_entries=scope.append_entries
        )
        self._room = _Room(scope.voters, settings=settings, priorities=scope.priorities)
        scope.begin(self._room)
        self._names = list(self._room.servers)
        assert "".join(self._names) == scope.servers
        self._cores = {
            name: Raft(msgspec.structs.replace(settings, priority=scope.priorities.get(name, 0)), _Shortest())
            for name in self._names
        }
        self._alike = tuple(self._names.index(name) for name in scope.alike)
        # Each of these is computed once for the same arguments.
        self._move, self._take, self._decide, self._pay, self._paid, self._rank, self._image = map(
            cache,
            (
                self._find_move,
                self._find_take,
                self._find_judge,
                self._find_pay,
                self._find_paid,
                self._find_rank,
                self._find_image,
            ),
        )
        servers = [self._number(server, budgets.get("wait", 0)) for server in self._room.servers.values()]
        left = self._keep(tuple(budgets.values()))
        nothing = self._keep(())
        self.start: State = (*servers, *[nothing] * self.size, self._keep(History()), left)
        for at, server in enumerate(servers):
            self.start = self._after(self.start, at, Move((), 0, server), left)

    def following(self, state: State, movers: int = ALL) -> Iterator[tuple[State, int]]:
        """Yield each state that one event makes of this one, and who must be tried next there.

        Sets of servers are bits: 5 is the first and the third. Only `movers` move. After a silent move
        (`_is_silent`) only the same server has to move next: the others may as well move before.
        """
        size = self.size
        if "wait" in (cheaper := self._pay(state[-1])):
            self.steps = [("all", "wait", WAIT)]
            waited = [self._move(server, "wait").server for server in state[:size]]
            yield (*waited, *state[size:-1], cheaper["wait"]), ALL
        for at, server in enumerate(state[:size]):
            if not movers >> at & 1:
                continue
            free = [(move, state[-1]) for move in self._take(server, state[size + at], ()).free]
            for move, left in self._paid(server, state[-1]) + free:
                if "restore_state" in move.label and not self._sources[state[-2]].offers(
                    move.label[-1], self._views[server]
                ):
                    continue
                new = self._after(state, at, move, left)
                yield new, 1 << at if self._is_silent(state, new, at) else ALL

    def _is_silent(self, state: State, new: State, at: int) -> bool:
        """Return whether a move concerns nobody but its server: it sends nothing new, adds nothing to
        the history, costs nothing, and leaves what the disk holds.

        Such a move can change places with any later move of another server. So every order of events
        has a twin of equal length in which the silent move comes right before the next move of its own
        server. The search tries only the twin. If no such move follows, the end of the path is found
        without the silent move. Waiting is a move of all servers, so nothing is silent in scopes with
        it. Nor is a move of a pre-candidate, as answers to it arrive at once.
        """
        if "wait" in self._budgets or new[-2:] != state[-2:]:
            return False
        own = (at, self.size + at)
        if any(now != before and place not in own for place, (now, before) in enumerate(zip(new, state, strict=True))):
            return False
        before, after = self._views[state[at]], self._views[new[at]]
        disks = before.disk == after.disk and before.disk_base == after.disk_base
        return disks and Role.PRE_CANDIDATE not in (before.role, after.role)

    # --- servers that are alike ---------------------------------------------------------------------------------------

    def lowest(self, state: State, movers: int) -> tuple[State, int]:
        """Return a state that differs only by the names of servers that began alike.

        Those are sorted by what they are. So of two states in which b and c have changed places, mostly
        one is looked at. The core prefers a server by its name only if nothing else tells two apart.
        """
        if (order := self._order(state)) == self._alike:
            return state, movers
        new, bits, size = list(state), movers if movers == ALL else 0, self.size
        places = dict(zip(order, self._alike, strict=True))
        for at in range(size):
            to = places.get(at, at)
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
        """Return the places of the servers that began alike, sorted by what they are."""
        things, size = self._sources, self.size
        return tuple(sorted(self._alike, key=lambda at: (self._rank(state[at]), len(things[state[size + at]]))))

    def _new_names(self, order: tuple[int, ...]) -> dict[str, str]:
        return {self._names[at]: self._names[to] for at, to in zip(order, self._alike, strict=True)}

    def _find_rank(self, server: int) -> int:
        view = self._views[server]
        return self._keep((view.role, view.term, view.commit, view.saved_term, view.writing, *view.log, *view.disk))

    def _find_image(self, order: tuple[int, ...], number: int) -> int:
        """Return the number of the same thing after each server in `order` took the name of the one that
        began in its place."""
        names, thing = self._new_names(order), self._sources[number]
        if number in self._views:
            self._room.now = NOW
            server = thaw(thing, self._cores[names.get(self._views[number].id, self._views[number].id)], names)
            return self._number(server, vars(server)["waits"])
        if number in self._messages:
            return self._post(renamed(self._messages[number], names))
        if isinstance(thing, History):
            leaders = tuple((term, (names.get(who, who), boot)) for term, (who, boot) in thing.leaders)
            reads = tuple((read, names.get(who, who), shown) for read, who, shown in thing.reads)
            return self._keep(thing._replace(leaders=leaders, reads=reads))
        return self._keep(tuple(sorted(self._image(order, message) for message in thing)))

    # --- budgets ------------------------------------------------------------------------------------------------------

    def _find_pay(self, left: int) -> dict[str, int]:
        """Return what is left after each kind of event that there still is a budget for."""
        counts = self._sources[left]
        return {
            kind: self._keep((*counts[:n], counts[n] - 1, *counts[n + 1 :]))
            for n, kind in enumerate(self._budgets)
            if counts[n]
        }

    def _find_paid(self, server: int, left: int) -> list[tuple[Move, int]]:
        """Return each move of a server that is no answer to a message, with the budgets after it."""
        prices = dict(self._pay(left))
        prices.pop("wait", None)
        if self._heartbeats_freely(self._views[server]):
            prices["tick"] = left
        found = []
        for kind, after in prices.items():
            # Each read has a number of its own.
            choices = (
                [self._sources[left][[*self._budgets].index(kind)] - 1] if kind == "read" else range(len(ACTIONS[kind]))
            )
            for move in [self._move(server, kind, n) for n in choices]:
                if move.server != server or (move.sent and after != left) or move.answers:
                    found.append((move, after))
        return found

    def _heartbeats_freely(self, view: View) -> bool:
        """Return whether a leader's timer costs nothing. Then it sends heartbeats, or steps down.

        Each heartbeat has a new number. If they arrive and no time passes between them, there would be
        no end of states.
        """
        bounded = Heartbeat in self._scope.lost or "wait" in self._budgets
        return bounded and view.role is Role.LEADER and view.voter_sets != ((view.id,),)

    # --- one server ---------------------------------------------------------------------------------------------------

    def _keep(self, thing: Hashable) -> int:
        """Return the number of a thing. Equal things have the same one."""
        if (number := self._numbers.setdefault(thing, len(self._sources))) == len(self._sources):
            self._sources.append(thing)
        return number

    def _number(self, server: RaftServer, waits: int) -> int:
        """Return the number of a server that will wait so often until the search ends."""
        vars(server)["waits"] = waits
        step = WAIT * self._scope.clocks.get(str(server.id), 1.0)
        elapsed = self._room.now - NOW if "wait" in self._budgets else None
        number = self._keep(freeze(server, elapsed, waits * step, self._budgets))
        if number not in self._views:
            self._views[number] = view_of(server)
        return number

    def _find_move(self, number: int, kind: str, arg: int = 0) -> Move:
        """Let one event happen to one server, with the driver's duties that are no event of their own
        in this scope."""
        room, name = self._room, self._views[number].id
        server = thaw(self._sources[number], self._cores[str(name)])
        room.now, room.servers, room.network, room.trace, room.checks = NOW, {name: server}, [], [], Checks()
        if kind == "wait":
            room.now += WAIT * self._scope.clocks.get(str(name), 1.0)
            return Move((), 0, self._number(server, vars(server)["waits"] - 1))
        received = kind == "deliver"
        method, *args = ("step", events.Received(self._messages[arg])) if received else ACTIONS[kind][arg]
        label = (name, method, *args)
        try:
            room.checks.after_step(server)  # so the checks know what may not fall
            getattr(room, str(method))(str(name), *args)
            if kind == "forget":
                room.restart(str(name))
            self._do_duties(server)
            answers, after = tuple(server.reads.items()), self._number(server, vars(server)["waits"])
        except Exception as error:
            return Move(label, arg, -1, error=f"{type(error).__name__}: {error}")
        return Move(label, arg if received else 0, after, self._sent(), answers)

    def _do_duties(self, server: RaftServer) -> None:
        room, name, busy = self._room, str(server.id), True
        while busy:
            busy = room.announce_snapshots(name) | room.finish_snapshot(name, notify_sender=False)
            if "compact" in self._budgets:
                busy |= room.apply(name)
            if server.jobs and not self._scope.late_writes:
                room.persist(name)
                busy = True

    def _sent(self) -> Sent:
        sent: dict[int, set[int]] = {}
        for message in self._room.network:
            if message.receiver not in self._names or isinstance(message, self._scope.lost):
                continue
            if isinstance(message, Heartbeat):  # these fields only tell how old a stale read is
                message = msgspec.structs.replace(message, leader_commit=0, unsure=0.0, heard=0)
            if isinstance(message, Heartbeat | VoteResponse) and "forget" not in self._budgets:
                message = msgspec.structs.replace(message, absent=())  # no disk is ever put back
            if hasattr(message, "session") and not numbers_sessions(self._budgets):
                message = msgspec.structs.replace(message, session=1)
            sent.setdefault(self._names.index(message.receiver), set()).add(self._post(message))
        return tuple((receiver, tuple(sorted(numbers))) for receiver, numbers in sent.items())

    def _post(self, message: RaftMessage) -> int:
        number = self._keep(msgspec.msgpack.encode(message))
        self._messages[number] = message
        return number

    def _find_take(self, number: int, inbox: int, more: tuple[int, ...]) -> Mail:
        """Return what a server does with the messages in its inbox, and these. Those of an earlier term are
        answered and left out, so their senders may learn the present one."""
        ear, known = self._ear(number), self._sources[inbox]
        there = sorted({*known, *more})
        left = tuple(message for message in there if _matters(self._messages[message], ear))
        if more and left == known and all(self._messages[message].term >= ear[0] for message in more):
            return Mail(inbox, (), [], [])
        moves = [self._move(number, "deliver", message) for message in there]
        answers: dict[int, set[int]] = {}
        for move in moves:
            for receiver, numbers in move.sent if move.server == number else ():
                answers.setdefault(receiver, set()).update(numbers)
        changing = [move for move in moves if (move.server != number or move.answers) and move.message in left]
        at_once = [move for move in changing if self._hurries(self._messages[move.message])]
        if self._views[number].writing:
            changing.append(self._move(number, "persist"))
        sent = tuple((receiver, tuple(sorted(numbers))) for receiver, numbers in answers.items())
        return Mail(self._keep(left), sent, at_once, changing)

    def _hurries(self, message: RaftMessage) -> bool:
        return isinstance(message, VoteResponse) and message.pre and not self._scope.late_pre_votes

    def _ear(self, number: int) -> Ear:
        view = self._views[number]
        if {"restart", "forget"} & self._budgets.keys():
            return view.saved_term, view.term, view.role, 0, view.asked
        return view.term, view.term, view.role, view.commit, view.asked

    # --- all servers --------------------------------------------------------------------------------------------------

    def _after(self, state: State, at: int, first: Move, left: int) -> State:
        """Return the state after a move of one server, and after all that follows at once.

        Raises: AssertionError if a property of Raft is violated.
        """
        new, size, met, eager, self.steps = [*state[:-1], left], self.size, set[int](), {at}, []
        move: Move | None = first
        while move:
            self.steps.append(move.label)
            assert not move.error, move.error
            new[at] = move.server
            if isinstance(self._messages.get(move.message), ReadIndexRequest):
                rest = [number for number in self._sources[new[size + at]] if number != move.message]
                new[size + at] = self._keep(tuple(rest))
            self._look(new, at, move)
            arriving: list[tuple[int, tuple[int, ...]]] = [*move.sent, (at, ())]
            while arriving:
                who, numbers = arriving.pop()
                mail = self._take(new[who], new[size + who], numbers)
                new[size + who] = mail.inbox
                arriving += mail.answers
                eager.add(who)
            move = None
            for who in sorted(eager):
                hurried = self._take(new[who], new[size + who], ()).at_once
                if move := next((one for one in hurried if one.message not in met), None):
                    at = who
                    met.add(move.message)
                    break
        return tuple(new)

    def _look(self, new: list[int], at: int, move: Move) -> None:
        """Check what concerns more than one server, and continue the history."""
        before: History = self._sources[new[-2]]
        past = new[-2]
        if "read" in move.label or move.answers:
            history = before
            if "read" in move.label:
                history = history.asked(self._views[move.server].id, move.label[-1])
            past = self._keep(history.answered(dict(move.answers)))
        past = self._decide(past, move.server)
        if past != new[-2]:
            for server in new[: self.size]:
                past = self._decide(past, server)
            new[-2] = past
            if len(self._sources[past].committed) > len(before.committed) and "forget" not in self._budgets:
                check_durable(self._views[move.server], map(self._views.__getitem__, new[: self.size]))

    def _find_judge(self, past: int, server: int) -> int:
        return self._keep(self._sources[past].after(self._views[server]))


def _matters(message: RaftMessage, ear: Ear) -> bool:
    """Return whether a message could still change its receiver. A wrong no would be a lost message.

    An answer of the present term counts only in the campaign or the leadership that it was given to.
    No server has a second one in the same term.
    """
    lowest, term, role, commit, asked = ear
    if isinstance(message, ReadIndexResponse):
        return message.term > lowest or message.request in asked
    if isinstance(message, VoteResponse) and message.pre and message.granted:
        return message.term > lowest
    if isinstance(message, VoteResponse):
        asking = Role.PRE_CANDIDATE if message.pre else Role.CANDIDATE
        return message.term > lowest or (message.term == term and role is asking)
    if isinstance(message, AppendResponse | HeartbeatResponse):
        return message.term > lowest or (message.term == term and role is Role.LEADER)
    old = isinstance(message, AppendEntries) and 0 < commit >= message.slice.last
    return message.term >= lowest and not old
