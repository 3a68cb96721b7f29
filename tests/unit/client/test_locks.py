"""Tests client locks: the guard's timing, the acquisition steps, and both `Lock` classes against a scripted server."""

import asyncio
import signal
import threading
from collections.abc import Callable, Iterator
from functools import partial
from math import inf, nan

import pytest

from coordd.client import AsyncHttpClient, Client, HttpClient, WantedLock, request_types
from coordd.client.aio import AsyncClient
from coordd.client.recipes import lock_steps, locks, renewals
from coordd.client.recipes.locks import Guard, Hold, LockSettings, Phase, new_hold
from coordd.client.recipes.steps import Steps
from coordd.errors import (
    AgentUnreachableError,
    ConflictError,
    CoorddError,
    DeniedError,
    InvalidError,
    LockLostError,
    NoAnswerError,
    NoLeaderError,
    NotFoundError,
    TimedOutError,
)
from coordd.messages.client import (
    Error,
    Keepalive,
    Ok,
    Read,
    ReadResult,
    Renewed,
    RenewSession,
    ReplyBody,
    Request,
    Unsubscribe,
    Write,
    Written,
)
from coordd.messages.command import (
    CreateSession,
    DestroySession,
    Done,
    ExpireSessions,
    Failure,
    Fence,
    KvDelete,
    KvPut,
    RaiseFeatureLevel,
    RegisterClient,
    command_decoder,
)
from coordd.messages.lock import (
    AcquiredLocks,
    AcquireLocks,
    ListSessionLocks,
    LostLock,
    ReleaseLocks,
    SessionLock,
    SessionLocks,
)
from coordd.state.limits import Limits
from tests.support.state.harness import StateHarness
from tests.support.waiting import eventually, wait_for
from tests.unit.client.fake_server import command_of, fake_server

TTL = 10.0


class Clock:
    def __init__(self) -> None:
        self.now = 500.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[Clock]:
    """Make new clients time their locks by a manual clock, so that a busy machine can't expire them.

    After the test the clock jumps until all locks are lost. Otherwise a renewal thread would spin forever, comparing
    this clock with the real one.
    """
    clock = Clock()
    for shell in ("_async", "_sync"):
        for module in ("lock", "renewer"):
            monkeypatch.setattr(f"coordd.client.{shell}.{module}.clock", clock)
    before = set(threading.enumerate())
    yield clock
    clock.now += 10**9
    wait_for(lambda: all(thread.name != "coordd-renewals" for thread in {*threading.enumerate()} - before))


# --- the guard ----------------------------------------------------------------------------------------------------------


def test_lock_is_lost_before_the_ttl_of_the_last_renewal_sent() -> None:
    clock = Clock()
    guard = Guard(TTL, clock)
    sent_at = clock.now + 3
    clock.now += 7  # the reply took four seconds, which count against the TTL
    guard.renewed(sent_at)
    clock.now = sent_at + TTL - guard.margin - 0.01
    before = guard.lost
    clock.now += 0.02
    assert (before, guard.lost) == (False, True)
    assert clock.now < sent_at + TTL


@pytest.mark.parametrize("ttl", [1.0, 2.0, 15.0, 60.0, 86400.0])
def test_every_ttl_has_a_safety_margin(ttl: float) -> None:
    clock = Clock()
    guard = Guard(ttl, clock)
    assert 0.1 <= guard.margin <= 2.0
    assert guard.safe_until <= clock.now + ttl - 0.1
    assert guard.until_renewal == pytest.approx(ttl / 3)


def test_loss_is_permanent() -> None:
    clock = Clock()
    guard = Guard(TTL, clock)
    clock.now += TTL
    assert guard.lost
    guard.renewed(clock.now)
    assert guard.lost
    assert guard.left == 0
    refused = Guard(TTL, clock)
    refused.lose("ended")
    assert refused.lost


def test_loss_reported_during_a_clock_check_is_kept() -> None:
    """The renewal thread reports the loss while the application's thread is checking the guard."""
    pending: list[Guard] = []

    def clock() -> float:
        if pending:
            pending.pop().lose("ended")
        return 500.0

    guard = Guard(TTL, clock)
    pending.append(guard)
    checks = [guard.lost for _ in range(2)]
    assert not pending
    assert checks[1]


def test_older_renewal_does_not_shorten_the_lease() -> None:
    clock = Clock()
    guard = Guard(TTL, clock)
    clock.now += 5
    guard.renewed(clock.now)
    safe_until = guard.safe_until
    guard.renewed(clock.now - 2)
    assert guard.safe_until == safe_until


def test_check_reads_the_clock() -> None:
    clock = Clock()
    hold = Hold(LockSettings("job", ttl=TTL), Guard(TTL, clock), "s1", tokens=(9,))
    hold.check()
    clock.now += TTL  # the process was paused, so no thread has noticed
    with pytest.raises(LockLostError, match="job"):
        hold.check()
    with pytest.raises(LockLostError):
        Hold(LockSettings("job"), Guard(TTL, clock), "s1").check()


@pytest.mark.parametrize(
    ("answer", "renewed"),
    [
        (Renewed(10_000, gone=("s1",)), [True, False] * 3),
    ],
)
def test_session_is_renewed_once_for_all_its_locks(answer: Renewed, renewed: list[bool]) -> None:
    clock = Clock()
    held = renewals.Renewals(clock)
    holds = []
    for number in range(6):
        holds.append(Hold(LockSettings(f"l{number}", ttl=TTL), Guard(TTL, clock), f"s{number % 2}", tokens=(9,)))
        held.add(holds[-1], lambda: None)
        clock.now += 0.6
    clock.now += 1
    due = held.due()
    assert held.ask(due).body == RenewSession("s0", ("s1",))
    assert len(due) == 6
    held.answered(due, clock.now, answer)
    clock.now += TTL - 3
    assert [not hold.guard.lost for hold in holds] == renewed


def test_all_locks_of_an_expired_session_are_lost() -> None:
    clock = Clock()
    held = renewals.Renewals(clock)
    holds = [Hold(LockSettings(name, ttl=TTL), Guard(TTL, clock), "s", tokens=(9,)) for name in "ab"]
    for hold in holds:
        held.add(hold, list)
    held.answered(holds, clock.now, NotFoundError("gone"))
    assert all(hold.guard.lost for hold in holds)


def test_holder_is_notified_when_renewals_are_refused() -> None:
    clock = Clock()
    held, hold = renewals.Renewals(clock), Hold(LockSettings("l", ttl=TTL), Guard(TTL, clock), "s", tokens=(9,))
    held.add(hold, list)
    held.answered([hold], clock.now, DeniedError("lacks session:write"))
    assert not hold.guard.lost
    clock.now += TTL
    with pytest.raises(LockLostError, match="refused: lacks session:write"):
        hold.check()


def test_discarded_renewal_is_sent_again() -> None:
    clock = Clock()
    held, hold = renewals.Renewals(clock), Hold(LockSettings("l", ttl=TTL), Guard(TTL, clock), "s", tokens=(9,))
    held.add(hold, list)
    clock.now += TTL / 2
    assert (held.due(), held.due()) == ([hold], [])
    held.discard_in_flight()  # the event loop was closed
    assert held.due() == [hold]


def test_lost_lock_keeps_its_first_reason() -> None:
    clock = Clock()
    held, hold = renewals.Renewals(clock), Hold(LockSettings("l", ttl=TTL), Guard(TTL, clock), "s", tokens=(9,))
    held.add(hold, list)
    held.refused(Fence("l", 9))
    held.answered([hold], clock.now, DeniedError("lacks session:write"))
    with pytest.raises(LockLostError, match="a write under its token was refused"):
        hold.check()


def test_loss_between_grant_and_first_check_is_reported_at_once() -> None:
    clock = Clock()
    held, hold = renewals.Renewals(clock), Hold(LockSettings("l", ttl=TTL), Guard(TTL, clock), "s", tokens=(9,))
    held.add(hold, list)
    held.lose(hold, "released by force")
    assert held.take_lost() == [list]
    held.add(hold, dict)
    assert held.take_lost() == [dict]


def test_slow_renewal_does_not_delay_another_session() -> None:
    clock = Clock()
    held = renewals.Renewals(clock)
    slow, other = (Hold(LockSettings(f"l{n}", ttl=TTL), Guard(TTL, clock), f"s{n}", tokens=(9,)) for n in range(2))
    held.add(slow, lambda: None)
    clock.now += TTL / 3
    other.guard.renewed(clock.now)
    held.add(other, lambda: None)
    sent_at = clock.now
    assert held.due() == [slow]
    clock.now += TTL / 3
    assert held.due() == [other]
    assert held.due() == []
    clock.now += TTL / 10
    held.answered([slow], sent_at, Renewed(10_000))
    assert slow.guard.left == pytest.approx(sent_at + TTL - slow.guard.margin - clock.now)
    assert held.due() == [slow]


@pytest.mark.parametrize("kind", [HttpClient, AsyncHttpClient])
def test_unanswered_renewal_is_sent_again_over_http(kind: type[HttpClient | AsyncHttpClient], clock: Clock) -> None:
    held, hold = kind("unused").renewer._renewals, Hold(LockSettings("l", ttl=TTL), Guard(TTL, clock), "s", tokens=(9,))
    held.add(hold, list)
    clock.now += TTL / 3 + 0.01
    assert held.due() == [hold]
    assert held.due() == []
    clock.now = held.next_at + 0.01
    assert held.due() == [hold]
    held.answered([hold], clock.now, Renewed(10_000, gone=()))
    clock.now += TTL / 2
    hold.check()


def test_closed_http_client_warns_and_keeps_renewing(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    client, hold = HttpClient("unused"), Hold(LockSettings("l", ttl=TTL), Guard(TTL, clock), "s", tokens=(9,))
    client.close()
    assert not caplog.messages
    held = client.renewer._renewals
    held.add(hold, list)
    client.close()
    clock.now += TTL / 2
    assert held.due() == [hold]
    (warning,) = caplog.messages
    assert "release" in warning


@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (lambda client: client.lock("a", lock_delay=600), "at most 60 s"),
        (lambda client: client.locks(["a", "b"], lock_delay=600), "at most 60 s"),
        (lambda client: client.create_session(ttl=10, lock_delay=600), "at most 60 s"),
        (lambda client: client.lock("a", lock_delay=5, limit=2), "use fenced=True"),
    ],
)
def test_ineffective_lock_delay_is_refused(
    call: Callable[[HttpClient], object], advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = HttpClient("unused")
    monkeypatch.setattr(client, "ask", lambda _: pytest.fail("a request was sent"))
    with pytest.raises(InvalidError, match=advice):
        call(client)


def test_longest_lock_delay_is_accepted() -> None:
    HttpClient("unused").lock("delayed", lock_delay=60, limit=2, fenced=True)


def test_session_is_destroyed_with_its_last_lock() -> None:
    """Destroying it earlier would give away a lock whose holder still relies on it."""
    held = renewals.Renewals(Clock())
    first = new_hold(LockSettings("first"), Clock())
    others = [new_hold(LockSettings(name, session=first.session), Clock()) for name in ("second", "third")]
    alone = new_hold(LockSettings("alone"), Clock())
    for hold in (first, *others, alone):
        held.add(hold, list)
    commands = []
    for hold in (others[0], first, others[1], alone):
        held.remove(hold)
        commands.append([command_decoder.decode(ask.body.command) for ask in lock_steps.release(hold)])
    assert commands == [[], [], [DestroySession(first.session)], [DestroySession(alone.session)]]


def test_session_of_a_lost_lock_can_be_shared_until_its_release() -> None:
    held = renewals.Renewals(Clock())
    first = new_hold(LockSettings("first"), Clock())
    second, third = (new_hold(LockSettings(name, session=first.session, joins=True), Clock()) for name in "bc")
    held.add(first, list)
    held.lose(first, "released by force")
    assert held.take_lost() == [list]
    held.add(second, list)
    held.remove(first)
    assert (first.ends_session, second.ends_session) == (False, True)
    held.remove(second)
    with pytest.raises(NotFoundError, match="has ended"):
        held.add(third, list)


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("is_joined", [False, True])
def test_failed_release_is_retried_while_the_session_can_be_shared(is_running: bool, is_joined: bool) -> None:
    clock = Clock()
    held, first = renewals.Renewals(clock), new_hold(LockSettings("first"), clock)
    released, later = (new_hold(LockSettings("b", session=first.session, joins=True), clock) for _ in range(2))
    held.add(first, list)
    held.add(released, list)
    held.remove(released)
    held.add_cleanup(released, list)
    cleanup = held.begin_cleanup(released) if is_running else None
    held.lose(first, "released by force")
    held.take_lost()
    if cleanup is not None:
        held.end_cleanup(cleanup, NoAnswerError("no answer"))
    if is_joined:
        held.add(later, list)
        assert held.admit(later) is not None  # the earlier release could otherwise arrive after its grant
    held.remove(first)
    clock.now += TTL
    assert [cleanup.hold for cleanup in held.due_cleanups()] == ([released] if is_joined else [])


def test_partly_refused_set_of_locks_leaves_nothing_held() -> None:
    held = renewals.Renewals(Clock())
    outer = new_hold(LockSettings("b"), Clock())
    held.add(outer, list)
    both = LockSettings("a, b", several=(WantedLock("a"), WantedLock("b")), session=outer.session)
    with pytest.raises(InvalidError, match="'b' is already held by this session"):
        held.add(new_hold(both, Clock()), list)
    held.add(new_hold(LockSettings("a", session=outer.session), Clock()), list)
    twice = new_hold(LockSettings("c, c", several=(WantedLock("c"), WantedLock("c"))), Clock())
    held.add(twice, list)
    held.remove(twice)  # the servers have refused it
    assert len(held) == 2


def test_loss_is_reported_while_a_renewal_is_in_flight() -> None:
    clock = Clock()
    held = renewals.Renewals(clock)
    hold = Hold(LockSettings("l", ttl=TTL), Guard(TTL, clock), "s", tokens=(9,))
    held.add(hold, list)
    clock.now += TTL / 3
    assert held.due() == [hold]
    assert held.due() == held.take_lost() == []
    assert held.next_at == hold.guard.safe_until
    clock.now = held.next_at
    assert held.take_lost() == [list]


@pytest.mark.parametrize("settings", [{"ttl": 0.9}, {"ttl": nan}, {"ttl": inf}, {"wait": -1.0}, {"wait": nan}])
def test_invalid_ttl_or_wait_is_refused(settings: dict[str, float]) -> None:
    with pytest.raises(InvalidError, match="job"):
        LockSettings("job", **settings)


# --- the steps --------------------------------------------------------------------------------------------------------------


def has_renewed(steps: Steps[None], answer: object = None) -> object:
    """Resume the steps, and return their next command or the body of their next read."""
    ask = next(steps) if answer is None else steps.send(answer)
    return command_decoder.decode(ask.body.command) if isinstance(ask.body, Write) else ask.body


def in_queue(index: int) -> AcquiredLocks:
    return AcquiredLocks(index, position=1, lock="job", holder="other")


def still_waiting(index: int) -> ReadResult:
    return ReadResult(index, SessionLocks((), (SessionLock("job", 0, position=1),), ()))


def granted(token: int) -> ReadResult:
    return of_session(token, (SessionLock("job", token),))


def assert_acquires(command: object, wait_ms: int) -> None:
    assert isinstance(command, AcquireLocks)
    assert (command.session, command.locks, command.wait_ms) == ("mine", (WantedLock("job"),), wait_ms)


def waiting(wait: float | None) -> tuple[Clock, Hold, Steps[None]]:
    clock = Clock()
    hold = Hold(LockSettings("job", ttl=TTL, wait=wait), Guard(TTL, clock, waits=True), "mine")
    return clock, hold, lock_steps.acquire(hold, clock)


def test_free_lock_is_granted_at_once() -> None:
    _, hold, steps = waiting(wait=0)
    assert_acquires(has_renewed(steps), 0)
    with pytest.raises(StopIteration):
        steps.send(AcquiredLocks(5, tokens=(5,)))
    assert hold.token == 5


def test_held_lock_without_a_wait_is_a_conflict() -> None:
    _, hold, steps = waiting(wait=0)
    has_renewed(steps)
    with pytest.raises(ConflictError, match="other"):
        steps.send(AcquiredLocks(5, lock="job", holder="other"))
    assert not hold.token


def test_waiter_sees_its_grant_among_the_locks_of_its_session() -> None:
    _, hold, steps = waiting(wait=60)
    assert_acquires(has_renewed(steps), 60_000)
    assert has_renewed(steps, in_queue(5)) == Read(ListSessionLocks("mine"), index=4, wait_ms=30_000)
    assert has_renewed(steps, still_waiting(5)) == Read(ListSessionLocks("mine"), index=5, wait_ms=30_000)
    with pytest.raises(StopIteration):
        steps.send(granted(8))
    assert hold.token == 8


def test_waiter_times_out_and_cancels() -> None:
    clock, hold, steps = waiting(wait=5)
    has_renewed(steps)
    has_renewed(steps, in_queue(5))
    clock.now += 5
    with pytest.raises(TimedOutError, match="job"):
        steps.send(still_waiting(5))
    give_up = lock_steps.give_up(hold)
    assert has_renewed(give_up) == ReleaseLocks("mine", ("job",))
    assert has_renewed(give_up, Done(9)) == DestroySession("mine")


def test_waiter_detects_the_loss_of_its_queue_entry_or_session() -> None:
    _, _, steps = waiting(wait=None)
    has_renewed(steps)
    has_renewed(steps, in_queue(5))
    with pytest.raises(TimedOutError, match="removed from the queue"):
        steps.send(of_session(6))
    _, hold, steps = waiting(wait=None)
    has_renewed(steps)
    has_renewed(steps, in_queue(5))
    hold.guard.lose("ended")  # as after a refused renewal
    with pytest.raises(LockLostError):
        steps.send(still_waiting(6))


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("lives", [False, True])
def test_grant_received_after_the_ttl_is_not_held_until_the_session_is_renewed(waits: bool, lives: bool) -> None:
    clock, hold, steps = waiting(wait=None)
    has_renewed(steps)
    if waits:
        has_renewed(steps, in_queue(5))
    clock.now += TTL
    assert has_renewed(steps, granted(8) if waits else AcquiredLocks(5, tokens=(5,))) == RenewSession("mine")
    assert not hold.tokens
    if not lives:
        with pytest.raises(LockLostError):
            steps.throw(NotFoundError("gone"))
        return
    renewed_at = clock.now
    clock.now += 1
    assert isinstance(has_renewed(steps, TTL), AcquireLocks)  # an operator may have released it since the first reply
    with pytest.raises(StopIteration):
        steps.send(AcquiredLocks(9, tokens=(8,)))
    assert hold.token == 8
    clock.now = renewed_at + TTL - hold.guard.margin - 0.01
    hold.check()
    clock.now += 0.02
    with pytest.raises(LockLostError):
        hold.check()


@pytest.mark.parametrize("wait", [None, 5])
def test_lock_is_lost_if_every_reply_arrives_after_the_ttl(wait: float | None) -> None:
    clock = Clock()
    hold = Hold(LockSettings("job", ttl=TTL, wait=wait), Guard(TTL, clock, waits=True), "mine")
    steps = lock_steps.acquire(hold, clock)
    has_renewed(steps)
    for request in (RenewSession, AcquireLocks):
        clock.now += TTL
        assert isinstance(
            has_renewed(steps, TTL if request is AcquireLocks else AcquiredLocks(9, tokens=(8,))), request
        )
    clock.now += TTL
    with pytest.raises(LockLostError):
        steps.send(AcquiredLocks(9, tokens=(8,)))


def test_session_that_expired_during_an_outage_is_not_an_invalid_request() -> None:
    clock, _, steps = waiting(wait=None)
    has_renewed(steps)
    clock.now += TTL
    with pytest.raises(LockLostError):
        steps.throw(InvalidError("invalid session 'mine'"))


def test_refusal_of_the_acquire_command_reaches_the_caller() -> None:
    for settings, error in (
        (LockSettings("job"), ConflictError("it is in use with limit 3")),
        (
            LockSettings("job", shared=True),
            ConflictError("AcquireLocks needs feature level 16", reason="FEATURE_LEVEL_TOO_LOW"),
        ),
    ):
        steps = lock_steps.acquire(Hold(settings, Guard(TTL, Clock()), "mine"), Clock())
        next(steps)
        with pytest.raises(ConflictError, match=error.text):
            steps.throw(error)


def of_session(
    index: int, held: tuple[SessionLock, ...] = (), waiting: bool = False, lost: tuple[LostLock, ...] = ()
) -> ReadResult:
    return ReadResult(index, SessionLocks(held, (SessionLock("a", 0, position=1),) if waiting else (), lost))


def waiting_for_two() -> tuple[Hold, Steps[None]]:
    """Return a waiter that is queued for lock a, and for lock b as shared."""
    clock = Clock()
    wanted = (WantedLock("a"), WantedLock("b", shared=True))
    hold = Hold(LockSettings("a, b", ttl=TTL, wait=60, several=wanted), Guard(TTL, clock), "mine")
    steps = lock_steps.acquire(hold, clock)
    command = has_renewed(steps)
    assert isinstance(command, AcquireLocks)
    assert (command.session, command.locks, command.wait_ms) == ("mine", wanted, 60_000)
    queued = AcquiredLocks(5, position=1, lock="a", holder="other")
    assert has_renewed(steps, queued) == Read(ListSessionLocks("mine"), index=4, wait_ms=30_000)
    assert has_renewed(steps, of_session(5, waiting=True)) == Read(ListSessionLocks("mine"), index=5, wait_ms=30_000)
    return hold, steps


def test_several_locks_are_held_when_all_are_granted() -> None:
    hold, steps = waiting_for_two()
    with pytest.raises(StopIteration):
        steps.send(of_session(9, (SessionLock("a", 9), SessionLock("b", 8, shared=True))))
    assert hold.fences == (Fence("a", 9), Fence("b", 8))
    assert has_renewed(lock_steps.release(hold)) == ReleaseLocks("mine", ("a", "b"))


def test_lock_freed_by_the_acquire_command_itself_is_not_waited_for() -> None:
    """If many sessions expire together, some are destroyed only by the next command."""
    state, clock = StateHarness(limits=Limits(portion=1)), Clock()
    state.done(RaiseFeatureLevel(state.term, 5))
    for name in ("a", "b", "mine"):
        state.session(name, lock_delay_ms=0)
    assert state.grant(AcquireLocks("b", (WantedLock("job"),))).token
    ending = tuple(
        (session.id, session.create_index) for session in state.machine.sessions_alive() if session.id != "mine"
    )
    state.done(ExpireSessions(state.term, ending))
    hold = Hold(LockSettings("job", ttl=TTL, wait=60), Guard(TTL, clock), "mine")
    steps = lock_steps.acquire(hold, clock)
    command = has_renewed(steps)
    assert isinstance(command, AcquireLocks)
    queued = state.grant(command)
    assert not queued.token
    read = has_renewed(steps, queued)
    assert isinstance(read, Read)
    result = state.ask(read.query)
    assert result.index > read.index  # else the read would wait for the next change
    with pytest.raises(StopIteration):
        steps.send(ReadResult(result.index, result.value))
    assert hold.token == queued.index


def test_waiter_gets_the_reason_why_its_wait_ended() -> None:
    _, steps = waiting_for_two()
    with pytest.raises(TimedOutError, match="removed from the queue"):
        steps.send(of_session(9))
    _, steps = waiting_for_two()
    with pytest.raises(LockLostError, match="by force: repair"):
        steps.send(of_session(9, lost=(LostLock("mine", "a", 9, "repair"),)))


@pytest.mark.parametrize("settings", [{"shared": True, "places": 2}, {"places": 0}])
def test_contradictory_lock_modes_are_refused(settings: dict[str, int]) -> None:
    with pytest.raises(InvalidError, match="job"):
        LockSettings("job", **settings)


# --- on a scripted server -------------------------------------------------------------------------------------------------


class LockServer:
    """Grants every lock with the command's index as its token, and renews sessions unless the test disables that."""

    def __init__(self) -> None:
        self.renew = True
        self.granted = True
        self.renewals = 0
        self.commands: list[object] = []
        self.gone: set[str] = set()
        self.lost: tuple[LostLock, ...] = ()
        self._results: dict[tuple[int, int, bytes], Written] = {}
        """The result of each write, since a write is retried if its reply takes a second."""

    def __call__(self, request: Request) -> ReplyBody | None:
        match request.body:
            case RenewSession(others=others):
                self.renewals += 1
                gone = tuple(self.gone & {*others}) if others else None
                return Renewed(1000, gone, self.lost) if self.renew else None
            case Keepalive():
                return Ok()
            case Read(index=0):
                return of_session(5, waiting=True)
            case Read() | Unsubscribe():  # `Unsubscribe` cancels a read
                return None
        assert isinstance(request.body, Write)
        write = request.body.client, request.body.number, bytes(request.body.command)
        if write not in self._results:
            self._results[write] = self._run(command_of(request))
        return self._results[write]

    def _run(self, command: object) -> Written:
        self.commands.append(command)
        index = len(self.commands)
        if isinstance(command, AcquireLocks):
            return Written(AcquiredLocks(index, tokens=(index,) if self.granted else (), holder="other"))
        return Written(Done(index))


def kinds(server: LockServer) -> list[type]:
    """Return the types of the commands, except for the client's registration."""
    return [type(command) for command in server.commands if not isinstance(command, RegisterClient)]


@pytest.mark.processes
def test_lock_is_acquired_renewed_and_released(clock: Clock) -> None:
    script = LockServer()
    with fake_server(script) as server, Client([server.target]) as client:
        with client.lock("job", ttl=60.0, node="h1") as lock:
            assert lock.token
            lock.check()
            for _ in range(2):
                clock.now += 25
                wait_for(lambda: 50 < lock.left <= 60)
        assert kinds(script) == [CreateSession, AcquireLocks, ReleaseLocks, DestroySession]
        (session,) = (command for command in script.commands if isinstance(command, CreateSession))
        assert (session.node, session.ttl_ms, session.node_checks) == ("h1", 60_000, ())
        assert not lock.lost.is_set()
        assert not lock.token


def test_holder_learns_of_the_loss_before_the_ttl(clock: Clock) -> None:
    script = LockServer()
    notified = threading.Event()
    with fake_server(script) as server, Client([server.target]) as client:
        script.renew = False
        lock = client.lock("job", ttl=10.0, on_lost=notified.set)
        lock.acquire()
        lock.check()
        clock.now += 9.9  # without a renewal, the server's TTL lasts at least 10 s from the request
        assert lock.lost.wait(60)
        with pytest.raises(LockLostError):
            lock.check()
        with pytest.raises(LockLostError, match="before the work was done"):
            lock.__exit__(None, None, None)
        assert notified.wait(60)


@pytest.mark.processes
def test_lease_counts_from_the_renewal_request_and_not_its_reply(clock: Clock) -> None:
    script = LockServer()
    received_at: list[float] = []

    def slow_renewal(request: Request) -> ReplyBody | None:
        if not isinstance(request.body, RenewSession):
            return script(request)
        if received_at:
            return None
        received_at.append(clock.now)
        clock.now += 10
        return Renewed(60_000)

    with fake_server(slow_renewal) as server, Client([server.target]) as client:
        lock = client.lock("job", ttl=60.0)
        lock.acquire()
        clock.now += 21
        wait_for(lambda: lock.left > 40)  # the reply has arrived
        clock.now = received_at[0] + 59.9
        assert lock.lost.wait(60)
        lock.release()


def test_missing_session_loses_the_lock_at_once(clock: Clock) -> None:
    script = LockServer()
    with fake_server(script) as server, Client([server.target]) as client:
        server.answer = lambda request: (
            Error("not-found", "gone") if isinstance(request.body, RenewSession) else script(request)
        )
        lock = client.lock("job", ttl=60.0)
        lock.acquire()
        clock.now += 21  # a renewal is due, with more than half of the TTL left
        assert lock.lost.wait(60)
        lock.release()


def refusing_fences(script: LockServer, request: Request) -> ReplyBody | None:
    if (
        isinstance(request.body, Write)
        and isinstance(command := command_of(request), KvPut | KvDelete)
        and command.fence
    ):
        return Written(Failure(9, "conflict", "lock 'job' is not held under this token"))
    return script(request)


@pytest.mark.parametrize("other", [Fence("job", 1), Fence("another", 3)])
def test_refused_fenced_write_loses_the_lock_at_once(other: Fence) -> None:
    script = LockServer()
    with fake_server(partial(refusing_fences, script)) as server, Client([server.target]) as client:
        lock = client.lock("job", ttl=60.0)
        lock.acquire()
        with pytest.raises(ConflictError):
            client.kv_put("a", b"", fence=other)
        lock.check()
        with pytest.raises(ConflictError):
            client.start(request_types.kv_delete("a", fence=Fence("job", lock.token))).result()
        with pytest.raises(LockLostError):
            lock.check()
        assert lock.lost.wait(60)
        lock.release()


async def test_refused_async_fenced_write_loses_the_lock_at_once() -> None:
    script = LockServer()
    with fake_server(partial(refusing_fences, script)) as server:
        async with AsyncClient([server.target]) as client:
            lock = client.lock("job", ttl=60.0)
            await lock.acquire()
            with pytest.raises(ConflictError):
                await client.kv_put("a", b"", fence=Fence("job", lock.token))
            with pytest.raises(LockLostError):
                lock.check()
            await asyncio.wait_for(lock.lost.wait(), 60)


def test_holder_gets_the_reason_for_a_forced_release(clock: Clock) -> None:
    script = LockServer()
    with fake_server(script) as server, Client([server.target]) as client:
        lock = client.lock("job", ttl=60.0)
        lock.acquire()
        script.lost = (LostLock(lock.session, "job", lock.token, "repair"),)
        clock.now += 21
        assert lock.lost.wait(60)
        with pytest.raises(LockLostError, match="repair"):
            lock.check()
        with pytest.raises(LockLostError, match="before the work was done: released by force"):
            lock.__exit__(None, None, None)
        assert kinds(script)[-2:] == [ReleaseLocks, DestroySession]


@pytest.mark.slow
def test_unanswered_renewal_blocks_no_other(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    script = LockServer()
    script.renew = False

    def has_renewed(times: int) -> bool:
        clock.now += 0.1
        return script.renewals >= times

    with fake_server(script) as server, Client([server.target]) as client, client.lock("job", ttl=86_400.0):
        clock.now += 30_000
        monkeypatch.setattr(renewals, "_MAX_TIMEOUT_S", 0.2)
        wait_for(lambda: has_renewed(2))  # each renewal is retried long before the lock is lost
        monkeypatch.setattr(renewals, "_MAX_TIMEOUT_S", 3600.0)
        wait_for(lambda: has_renewed(4))  # waiting for the last one would take an hour
    assert kinds(script)[-2:] == [ReleaseLocks, DestroySession]


def test_failed_acquire_leaves_no_state() -> None:
    script = LockServer()
    script.granted = False
    with fake_server(script) as server, Client([server.target]) as client:
        with pytest.raises(ConflictError), client.lock("job", wait=0):
            pass
        assert kinds(script) == [CreateSession, AcquireLocks, ReleaseLocks, DestroySession]


class DropsFirstWaiter(LockServer):
    """Drops the first waiter from the queue, as if its session had expired during an outage."""

    def __init__(self) -> None:
        super().__init__()
        self.granted = False

    def __call__(self, request: Request) -> ReplyBody | None:
        if isinstance(request.body, Read) and request.body.index:
            self.granted = True
            return of_session(6)
        return super().__call__(request)


AGAIN = [CreateSession, AcquireLocks, ReleaseLocks, DestroySession, CreateSession, AcquireLocks]


@pytest.mark.processes
@pytest.mark.usefixtures("clock")
def test_waiter_whose_session_expired_queues_again() -> None:
    script = DropsFirstWaiter()
    losses: list[int] = []
    with fake_server(script) as server, Client([server.target]) as client:
        with client.lock("job", wait=60, on_lost=lambda: losses.append(1)) as lock:
            assert kinds(script) == AGAIN
            assert not lock.lost.is_set()
        assert not losses


@pytest.mark.processes
@pytest.mark.usefixtures("clock")
async def test_async_waiter_whose_session_expired_queues_again() -> None:
    script = DropsFirstWaiter()
    with fake_server(script) as server:
        async with AsyncClient([server.target]) as client, client.lock("job") as lock:
            assert kinds(script) == AGAIN
            assert not lock.lost.is_set()


@pytest.mark.processes
def test_waiter_stays_queued_during_an_outage_longer_than_its_ttl(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock_steps, "_MAX_WAIT_S", 0.1)
    script, back = LockServer(), threading.Event()
    script.granted = script.renew = False

    def silent(request: Request) -> ReplyBody | None:
        waits = isinstance(request.body, Read) and request.body.index
        if waits and not back.is_set():
            clock.now += 60
            back.set()
            script.granted = script.renew = True
        return None if waits else script(request)

    errors: list[CoorddError] = [NoAnswerError("the agent restarts, too")]

    def admit(_: Hold) -> None:
        if back.is_set() and errors:
            raise errors.pop()

    with fake_server(silent) as server, Client([server.target], timeout=0.5) as client:
        monkeypatch.setattr(client.renewer, "admit", admit)
        with client.lock("job") as lock:
            lock.check()
            assert lock.left > 0
        assert kinds(script) == [CreateSession, AcquireLocks, AcquireLocks, ReleaseLocks, DestroySession]
        assert len({command.session for command in script.commands if isinstance(command, AcquireLocks)}) == 1


@pytest.mark.parametrize(
    ("wait", "created", "error", "end"),
    [
        (None, False, NoLeaderError("x"), NoLeaderError),  # a wrong address, most likely
        (None, True, DeniedError("x"), DeniedError),
        (0, True, LockLostError("x"), LockLostError),
        (5, True, LockLostError("x"), TimedOutError),
        (5, True, NoLeaderError("x"), NoLeaderError),
    ],
)
def test_acquire_gives_up_on_permanent_errors_or_at_its_deadline(
    wait: float | None, created: bool, error: CoorddError, end: type[CoorddError]
) -> None:
    clock = Clock()
    attempts = locks.Attempts(LockSettings("job", wait=wait), clock)
    attempts.begin().advance(Phase.IN_SESSION if created else Phase.NEW)
    if wait:
        clock.now += 3
        assert attempts.pause_after(error) <= 2
        assert attempts.begin().settings.wait == 2
    clock.now += 3
    with pytest.raises(end):
        attempts.pause_after(error)


def test_acquire_waits_for_an_unreachable_agent_until_its_deadline() -> None:
    clock, error = Clock(), AgentUnreachableError("x")
    attempts = locks.Attempts(LockSettings("job", wait=0.5), clock)
    attempts.begin()
    assert attempts.pause_after(error) == 0.5
    clock.now += 0.5
    with pytest.raises(AgentUnreachableError):
        attempts.pause_after(error)


def test_exception_in_the_with_block_is_not_hidden() -> None:
    with fake_server(LockServer()) as server, Client([server.target]) as client:
        with pytest.raises(ZeroDivisionError), client.lock("job"):
            raise ZeroDivisionError
        lock = client.lock("job")
        with pytest.raises(LockLostError, match="not acquired"):
            lock.check()


@pytest.mark.processes
async def test_async_lock_is_acquired_renewed_and_released(clock: Clock) -> None:
    script = LockServer()
    with fake_server(script) as server:
        async with AsyncClient([server.target]) as client:
            async with client.lock("job", ttl=60.0) as lock:
                assert lock.token
                lock.check()
                for _ in range(2):
                    clock.now += 25
                    await eventually(lambda: lock.left > 50)
            assert kinds(script) == [CreateSession, AcquireLocks, ReleaseLocks, DestroySession]


async def test_async_holder_learns_of_the_loss_before_the_ttl(clock: Clock) -> None:
    script = LockServer()
    with fake_server(script) as server:
        async with AsyncClient([server.target]) as client:
            script.renew = False
            lock = client.lock("job", ttl=10.0)
            await lock.acquire()
            lock.check()
            clock.now += 9.9
            await asyncio.wait_for(lock.lost.wait(), 60)
            with pytest.raises(LockLostError):
                lock.check()
            with pytest.raises(LockLostError, match="before the work was done"):
                await lock.__aexit__(None, None, None)


@pytest.mark.processes
async def test_failing_loss_callback_does_not_affect_other_locks(clock: Clock) -> None:
    script = LockServer()

    def fail() -> None:
        raise ZeroDivisionError

    errors: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context["exception"]))
    with fake_server(script) as server:
        async with AsyncClient([server.target]) as client:
            kept, lost = client.lock("kept", ttl=60.0), client.lock("lost", ttl=60.0, on_lost=fail)
            await kept.acquire()
            await lost.acquire()
            script.gone = {lost.session}
            clock.now += 25
            await asyncio.wait_for(lost.lost.wait(), 60)
            clock.now += 25
            await eventually(lambda: kept.left > 50)
            kept.check()
            await kept.release()
    assert [type(error) for error in errors] == [ZeroDivisionError]


@pytest.mark.parametrize("times", [1, 2])
async def test_cancelled_async_waiter_leaves_no_state(times: int) -> None:
    script = LockServer()
    script.granted = False
    with fake_server(script) as server:
        async with AsyncClient([server.target]) as client:
            lock = client.lock("job", wait=60)
            task = asyncio.get_running_loop().create_task(lock.acquire())
            await eventually(lambda: AcquireLocks in kinds(script))
            for _ in range(times):
                task.cancel()
                await asyncio.sleep(0)  # it begins to leave the queue
            with pytest.raises(asyncio.CancelledError):
                await task
            await eventually(lambda: DestroySession in kinds(script))
            assert kinds(script) == [CreateSession, AcquireLocks, ReleaseLocks, DestroySession]


async def test_waiter_cancelled_before_it_has_a_session_leaves_none() -> None:
    script = LockServer()

    def without_answer(request: Request) -> ReplyBody | None:
        reply = script(request)
        creates = isinstance(request.body, Write) and isinstance(command_of(request), CreateSession)
        return None if creates else reply

    with fake_server(without_answer) as server:
        async with AsyncClient([server.target]) as client:
            task = asyncio.get_running_loop().create_task(client.lock("job").acquire())
            await eventually(lambda: CreateSession in kinds(script))
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            await eventually(lambda: kinds(script) == [CreateSession, DestroySession])


@pytest.mark.slow
def test_all_locks_of_a_client_are_renewed_together(clock: Clock) -> None:
    script = LockServer()
    with fake_server(script) as server, Client([server.target]) as client:
        with client.lock("alone", ttl=60.0) as alone:
            clock.now += 25
            wait_for(lambda: alone.left > 50)
        held = [client.lock(f"job{n}", ttl=60.0) for n in range(40)]
        for lock in held:
            lock.acquire()
        for _ in range(2):
            clock.now += 25
            wait_for(lambda: all(lock.left > 50 for lock in held))
        assert 1 <= script.renewals <= 12
        script.gone = {held[7].session}
        clock.now += 25
        assert held[7].lost.wait(60)
        assert not any(lock.lost.is_set() for lock in held if lock is not held[7])


def test_waiter_interrupted_twice_leaves_no_state() -> None:
    """The second Ctrl-C comes while it leaves the queue."""
    script = LockServer()
    script.granted = False
    pressed_at: list[type] = [Read, ReleaseLocks]
    pending: list[KeyboardInterrupt] = []
    interrupted = threading.Event()

    def handler(*_: object) -> None:
        if pending:
            raise pending.pop()

    def send_signal() -> bool:
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGURG)
        return not pending

    def interrupting(request: Request) -> ReplyBody | None:
        answer = script(request)
        if pressed_at and isinstance(command_of(request), pressed_at[0]):
            pressed_at.pop(0)
            pending.append(KeyboardInterrupt())
            wait_for(send_signal)  # a signal just before a system call does not interrupt it
            assert pressed_at or interrupted.wait(60)
        return answer

    with fake_server(interrupting) as server, Client([server.target]) as client:
        earlier = signal.signal(signal.SIGURG, handler)
        try:
            with pytest.raises(KeyboardInterrupt):
                client.lock("job", wait=60).acquire()
        finally:
            signal.signal(signal.SIGURG, earlier)
        assert kinds(script)[-1] is ReleaseLocks, "the second interruption should come before the answer"
        interrupted.set()
        wait_for(lambda: kinds(script)[-1] is DestroySession)
