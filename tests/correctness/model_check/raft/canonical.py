"""A canonical serialization of a server, by which the search recognizes a state that it has visited.

Servers with equal bytes behave identically. To merge as many states as possible, differences that can't affect the
rest of the search are removed:
- Times are relative to now. A deadline beyond the search's end becomes "never", and a past time keeps only the
thresholds that it has crossed. So a leader that heard a follower 0.1 s ago equals one that heard it just now, if the
search ends before the election timeout.
- Counters that are only compared are renumbered, and sets are sorted.
- Fields are cleared if they only serve events that the scope lacks. For example, catch-up times matter only if a
server can be added.
"""

import copyreg
import io
import math
import pickle
from collections import deque
from collections.abc import Mapping

import msgspec

from coordd.messages.entry import decode_configuration, encode_configuration
from coordd.raft.core import Raft
from coordd.raft.flow_control import Window
from coordd.raft.freshness import Freshness
from coordd.raft.lateness import Lateness
from coordd.raft.log import RaftLog
from coordd.raft.output import Output
from coordd.raft.quorum import voter_sets_of
from coordd.raft.replica import Replica
from coordd.raft.settings import RaftSettings
from coordd.raft.timing import Timing
from coordd.types import Configuration, HardState, Index, LogSlice, LogWrite, Term
from tests.support.raft.server import RaftServer, runs_of

NOW = 1000.0
"""The time in every state. The clock never moves: the times that a server has stored are shifted instead."""
LONG_S = 100.0
"""More seconds than any limit of the core."""
EPSILON = 1e-5
"""An age within this distance of a threshold counts as having crossed it."""
DUE = (
    "leader_probe_due",
    "election_due",
    "ignore_votes_until",
    "ignore_leader_until",
    "backoff_until",
    "sit_out_until",
    "heartbeat_due",
    "housekeeping_due",
    "commit_notice_due",
    "lease_until",
    "deadline",
)
"""Fields with a deadline, where it only matters whether the deadline has passed."""
TRANSIENT = {"settings", "rng", "out", "timing", "freshness", "lateness"}
"""Fields that safety does not depend on. They are reset in every step. So no follower finds its leader late, and
the event `replace_leader` stands for every outcome of that measurement."""


def freeze(server: RaftServer, elapsed: float | None, left: float, kinds: Mapping[str, int]) -> bytes:
    """Serialize a server after `elapsed` seconds, or with None after a long time. The server is unusable afterwards.

    `left` is the time that may still pass in the search, and `kinds` has the scope's kinds of events.
    """
    _age(server.replica, LONG_S if elapsed is None else elapsed, left)
    _renumber(server)
    _leave_out(server, kinds)
    replica = {name: value for name, value in vars(server.replica).items() if name not in TRANSIENT}
    pickler = _Pickler(buffer := io.BytesIO(), 5)
    pickler.fast = True  # otherwise the bytes would depend on object identity
    pickler.dump(({**vars(server), "raft": None}, replica))
    return buffer.getvalue()


def thaw(frozen: bytes, core: Raft, names: Mapping[str, str] | None = None) -> RaftServer:
    """Deserialize a server into `core`, whose state is overwritten, and optionally rename servers."""
    own, replica = pickle.loads(frozen)
    if names:
        own, replica = renamed((own, replica), names)
    server = RaftServer.__new__(RaftServer)
    vars(server).update(own, raft=core)
    settings = core.replica.settings
    timing = Timing(settings.election_timeout, settings.max_election_timeout, settings.heartbeat_interval)
    lateness = Lateness(settings.election_timeout, settings.heartbeat_interval)
    vars(core.replica).update(replica, out=Output(), timing=timing, freshness=Freshness(), lateness=lateness)
    if names and core.replica.configuration:
        core.replica.voter_sets = voter_sets_of(core.replica.configuration)  # sorted by name
    return server


# --- times ------------------------------------------------------------------------------------------------------------


def _age(r: Replica, seconds: float, left: float) -> None:
    """Move all times into the past. What is due stays due."""
    limits = _limits(r.settings)

    def since(at: float, name: str) -> float:
        age = NOW - at + seconds
        passed = 0.0
        for limit in limits[name]:
            if age >= limit - EPSILON:
                passed = limit + EPSILON
            elif age + left >= limit - EPSILON:
                return round(NOW - age, 6)  # it will be passed during the search
        return NOW - passed

    leading = r.leading
    for holder in [r, leading, leading.transfer, *leading.peers.values()] if leading else [r]:
        for name in DUE:
            if (at := getattr(holder, name, None)) is not None and at != math.inf:
                setattr(holder, name, min(max(NOW, round(at - seconds, 6)), NOW + left + 0.01))
        for name in limits:
            if (at := getattr(holder, name, None)) is not None and name != "round_sent":
                setattr(holder, name, since(at, name))
    r.forwarded = {number: (read, since(at, "contact")) for number, (read, at) in r.forwarded.items()}
    if leading:
        leading.round_sent = {number: since(at, "round_sent") for number, at in leading.round_sent.items()}
        leading.peers = dict(sorted(leading.peers.items()))


def _limits(settings: RaftSettings) -> dict[str, tuple[float, ...]]:
    """Return, for each field with a past time, the ascending ages at which the core's behaviour changes."""
    timeout, promise = settings.election_timeout, settings.promise
    return {
        "leader_contact": (promise, timeout),
        "contact": (timeout,),
        "catch_up_since": (timeout,),
        "departing_since": (settings.departing_timeout,),
        "round_sent": (settings.lease_duration * promise / timeout,),
    }


# --- counters and irrelevant fields ---


def _renumber(server: RaftServer) -> None:
    r, done, finished = server.replica, server.replica.persisted, server.finished
    r.votes = dict(sorted(r.votes.items()))
    r.sequence, r.persisted = r.sequence - done, 0
    r.log.in_flight = deque((number - done, last) for number, last in r.log.in_flight)
    server.jobs = deque(
        msgspec.structs.replace(job, sequence=job.sequence - done) if isinstance(job, LogWrite) else job
        for job in server.jobs
    )
    held = {
        msgspec.msgpack.encode(m): (at - finished, term, m) for at, term, m in reversed(server.held) if m.term >= r.term
    }
    server.held = deque(held[key] for key in sorted(held, key=lambda key: (held[key][0], key)))
    server.handed, server.finished = server.handed - finished, 0


def _leave_out(server: RaftServer, kinds: Mapping[str, int]) -> None:
    r, leading = server.replica, server.replica.leading
    server.deadline, server.log_events, server.reads = 0, [], {}
    r.campaign_began = NOW
    # A server without a state counts its election timeouts. Any number may have passed before.
    r.timeouts_without_leader = 7 if r.stateless else 0
    if r.leader_contact < NOW - r.settings.election_timeout and not r.leader_gone:
        r.last_leader = r.leader  # its lease grant has ended
    r.backoff_s = 0.0  # any backoff outlasts the search
    if r.ignore_leader_until <= NOW:
        r.ignored_leader = None
    r.down = tuple(sorted(r.down)) if r.sit_out_until > NOW else ()
    if not {"leader_gone", "replace_leader"} & kinds.keys():
        r.leader_probe_due = NOW
    if not numbers_sessions(kinds):
        r.sessions = 0
    if kinds.get("read", 0) < 2 and not r.forwarded:
        r.forwarded_number = 0
    if not {"restart", "forget"} & kinds.keys():  # only a restart reads the commit index from the disk
        r.saved = _without_commit(r.saved)
        server.disk.hard_state = _without_commit(server.disk.hard_state)
        server.jobs = deque(
            msgspec.structs.replace(job, hard_state=_without_commit(job.hard_state))
            if isinstance(job, LogWrite)
            else job
            for job in server.jobs
        )
    if "forget" not in kinds:
        r.absent = ()
    if leading is None:
        return
    leading.confirmed_at = r.election_due = NOW  # a leader that steps down draws a new timer
    leading.predecessor_due, leading.is_cautious = 0.0, False  # no scope has enough bytes to saturate a leader
    for progress in leading.peers.values():
        if not numbers_sessions(kinds):
            progress.session = 1
        if "forget" not in kinds:
            progress.end, progress.before = (0, 0), None
        if "add" not in kinds:  # a standby may always take over
            progress.catch_up_target, progress.catch_up_since, progress.caught_up = 0, NOW, True


def numbers_sessions(kinds: Mapping[str, int]) -> bool:
    """Return whether session numbers must be kept.

    They must if a leader may have two sessions with a follower in one term, or a follower may respond in a later
    one. Otherwise the term identifies the session.
    """
    return not {"add", "compact", "remove", "replace"}.isdisjoint(kinds)


def _without_commit(state: HardState) -> HardState:
    return msgspec.structs.replace(state, commit=0)


# --- bytes ------------------------------------------------------------------------------------------------------------


def _log(tail: LogSlice, base: tuple[Index, Term], positions: dict[str, object]) -> RaftLog:
    log = RaftLog(tail, base[1], *base)
    vars(log).update(positions)
    return log


def _reduce_log(log: RaftLog) -> tuple[object, ...]:
    indexes = range(log.first, log.last + 1)
    tail = LogSlice(
        log.first, [log.entry(at) for at in indexes], runs_of(log.first, [log.term(at) or 0 for at in indexes])
    )
    positions = {name: getattr(log, name) for name in ("commit", "applied", "durable", "unsaved", "in_flight")}
    return _log, (tail, (log.base_index, log.base_term), positions)


def renamed[T](value: T, names: Mapping[str, str]) -> T:
    """Return a copy in which servers are renamed. Configurations stay, so the servers must be interchangeable members."""
    pickler = _Renamer(buffer := io.BytesIO(), 5)
    pickler.fast, pickler.names = True, names
    pickler.dump(value)
    buffer.seek(0)
    copy: T = _Loader(buffer).load()
    return copy


class _Pickler(pickle.Pickler):
    dispatch_table = copyreg.dispatch_table | {
        Configuration: lambda known: (decode_configuration, (encode_configuration(known),)),
        RaftLog: _reduce_log,
        Window: lambda _: (Window, (64, 64, 1 << 24, 1 << 20)),  # always open
    }


class _Renamer(_Pickler):
    names: Mapping[str, str]

    def persistent_id(self, value: object) -> str | None:
        return self.names.get(value) if type(value) is str else None


class _Loader(pickle.Unpickler):
    def persistent_load(self, name: str) -> str:
        return name
