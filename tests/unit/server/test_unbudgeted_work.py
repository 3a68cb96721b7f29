"""Runs each duty of the leader, and the checks before each proposal, on states of size N and 10 N.

No budget covers that work, and the leader sends no heartbeat meanwhile. So it must not grow with the state or with one
object, unless the table in server/DESIGN.md lists the case. A task reads a snapshot with its own meter, so its work
does not count here. The limits of one tick are lowered, so that both sizes exceed them.

A new duty needs a row in `DUTIES`, and a new command one in `tests/unit/state/growth/cases.py`.
"""

import ast
import inspect
import math
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import msgspec
import pytest

import coordd.server
from coordd.errors import RequestError
from coordd.messages import acl, archive, key_versions, keyspace
from coordd.messages import command as c
from coordd.messages.lock import ForceLockRelease, WantedLock
from coordd.raft.output import Refusal
from coordd.server.leader import detection, duties, expiry, key_expiry
from coordd.server.requests import deletion_space
from coordd.server.rpc.replies import Waiter
from coordd.server.settings import ClientSettings
from coordd.state.access import invalidation
from coordd.state.file import meter
from coordd.state.keys import expiry as due_keys
from coordd.state.keys import retention
from coordd.state.limits import Limits
from coordd.state.machine import StateView
from coordd.state.services.catalog import MAX_PARTS
from tests.support.runner.installed_copy import ROOT
from tests.support.server.builders import write
from tests.support.server.harness import RequestHarness
from tests.support.state.harness import entry, hashed
from tests.unit.state.growth.cases import COMMANDS, Case
from tests.unit.state.growth.population import LARGE_LEASE, populating_commands, uuid

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("unbudgeted-work")]

SMALL, LARGE = 10, 100
SLACK = (LARGE - SMALL) // 2
"""A scan costs at least one step for each further row, which is twice as much."""
SERVER = Path(coordd.server.__file__).parent
LOWERED = {
    meter: {"_STEPS": 1, "_STEPS_COST": 1},
    detection: {"GRACE_S": math.inf},  # time may jump
    duties: {"_ROWS_PER_TICK": 4, "_MAX_EXPIRED_TOKENS": 4},
    expiry: {"_MAX_AT_ONCE": 4, "_MAX_NODES_AT_ONCE": 4},
    key_expiry: {"_MAX_KEYS": 4},
    due_keys: {"_MAX_COUNTED": 4},
    retention: {"_MAX_SCANNED": 4, "_DROPPED_AT_ONCE": 4},
    invalidation: {"_MAX_TOKENS": 4},
    deletion_space: {"_MAX_INLINE_KEYS": 4},
}
DAY_S = 24 * 3600
WRITER = '{"key_prefix": {"": "write"}, "node_prefix": {"": "write"}, "session_prefix": {"": "write"}}'
LISTED = {
    "_start_term:session_ids",
    "_start_term:session_owners",
    "_start_term:clients_alive",
    "_reread_nodes:node_names",
    "_adapt_to_fleet:agent_count",
    "_handle_special:require",
    "_preceding:preceding",
    "admit:count_small_tree",
    "admit:space_for",
    "charge_quota:node_limit_error",
}
"""The work that may grow, as the calling function and its lookup. The table in server/DESIGN.md names each lookup."""
LOOKUPS = {name for name, _ in inspect.getmembers(StateView, inspect.isfunction) if not name.startswith("_")}


class Leader(RequestHarness):
    """A single server that records its work, except for applying entries."""

    CLIENT_SETTINGS = ClientSettings(expiry_s=10 * DAY_S, reap_after_s=DAY_S, heartbeat_timeout_ms=10 * DAY_S * 1000)

    def __init__(self, directory: Path, size: int, is_scarce: bool) -> None:
        self.size, self.is_scarce = size, is_scarce
        self.most = Counter[str]()
        """The largest work within one iteration or check, by function and lookup. The rest is under "other"."""
        self.reached: set[str] = set()
        """The file, function and name of each lookup that has run."""
        self._work, self._depth = Counter[str](), 0
        super().__init__(directory)
        self.wall = 1e9 - 100 * DAY_S  # the population's tokens expire at 1e9
        self.become_leader()
        self.add(*populating_commands(size)[1:], *large_objects(size))

    def open(self) -> None:
        super().open()
        node, machine, apply_some = self.node, self.node.machine, self.node.apply_some
        self.budget.query, self.budget.entry = 0, 10**12
        machine._rows.limits = Limits(rows_for_one_command=MAX_PARTS + 16)  # so that a node's parts are counted
        node.reserve.has_free = lambda size: not self.is_scarce or size < machine.database_bytes

        def apply_and_commit(*args: Any) -> Any:
            batch = apply_some(*args)
            node.commit_state(self.now)  # otherwise a later lookup would write the entries' rows
            return batch

        node.apply_some = self._counted("apply", apply_and_commit)
        for name in LOOKUPS:
            setattr(machine, name, self._counted(name, getattr(machine, name)))
        authority, agent_count = self.clients.barrier.authority, self.duties._agent_count
        authority.require = self._counted("require", authority.require)
        agent_count.get = self._counted("agent_count", agent_count.get)

    def _counted(self, name: str, lookup: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*args: Any, **kwargs: Any) -> Any:
            before, code = self.node.machine.meter.used, sys._getframe(1).f_code
            place = f"{code.co_qualname.split('.<locals>')[0].rpartition('.')[2]}:{name}"
            self.reached.add(f"{code.co_filename}:{place}")
            self._depth += 1
            try:
                return lookup(*args, **kwargs)
            finally:
                self._depth -= 1
                self._work[place] += 0 if self._depth else self.node.machine.meter.used - before

        return counted

    def measure(self, work: Callable[[], object]) -> None:
        before, self._work = self.node.machine.meter.used, Counter()
        work()
        self._work["other"] = self.node.machine.meter.used - before - self._work.total()
        del self._work["_apply:apply"]
        self.most |= self._work

    def run_once(self) -> None:
        self.measure(super().run_once)

    def add(self, *commands: c.Command) -> None:
        """Apply commands, and let the duties read their changes. None of that counts."""
        most = self.most.copy()
        self.node.propose(list(map(self.entry_of, commands)), self.now)
        self.run()
        assert not [done for batch in self.batches for done in batch.applied if isinstance(done.result, c.Failure)]
        self.batches.clear()
        self.wait(0, until=lambda: not self.duties._changed_nodes)
        self.most = most

    def entry_of(self, command: c.Command) -> bytes:
        if hasattr(command, "term"):
            command = msgspec.structs.replace(command, term=self.node.raft.replica.term)
        return entry(command, self.duties.state_time(self.now, self.wall))

    def wait(self, seconds: float, until: Callable[[], object] = lambda: True) -> None:
        """Let time pass in one jump, and then run ticks until the duty has had its effect."""
        self.now, self.wall = self.now + seconds, self.wall + seconds
        for _ in range(10 * self.size):
            self.advance(0.05)
            if until():
                return
        raise AssertionError("the duty had no effect")

    def count(self, table: str) -> int:
        return self.node.machine.row_counts[table]


def large_objects(size: int) -> Iterator[c.Command]:
    """Yield a node, a session and an auth method with `size` parts each, and a token that is no operator's."""
    yield c.AclPutPolicy("writer", WRITER)
    yield c.AclPutToken("writer", hashed("writer"), ("writer",))
    yield c.CreateSession("large", "", ttl_ms=DAY_S * 1000, node_checks=())
    yield acl.AclSetMethod("large", "jwt")
    for i in range(size):
        yield c.Register("large", "10.9.0.1", services=(c.ServiceDefinition(f"s{i}", f"large-{i}"),))
        yield c.KvPut(f"large/{i}", b"", acquire="large")
        yield c.AcquireLocks("large", (WantedLock(f"large-{i}"),))
        yield acl.AclSetToken(f"large-{i}", hashed(f"large-{i}"), method="large")


def unfinished_restore(size: int) -> list[c.Command]:
    rows = [[f"restored/{i}", 0, 1, 1, 0, 1, "", b""] for i in range(size)]
    begin = archive.BeginRestore("large", archive.ArchiveInfo(1, 1, 0, 1, False))
    return [begin, archive.RestoreRows("large", 0, msgspec.msgpack.encode([["kv", rows]]))]


# --- duties -----------------------------------------------------------------------------------------------------------


def begin_a_term(leader: Leader) -> None:
    leader.reconfigure(admit=True)
    leader.become_leader()
    leader.wait(0, until=lambda: not (leader.duties._changed_nodes or leader.duties._unread_sessions))


def idle(leader: Leader) -> None:
    leader.wait(1)


def expire_a_large_lease(leader: Leader) -> None:
    lease = keyspace.lease_session("eeee")
    puts = (keyspace.KvChange(keyspace.Put(f"due/{i}", b"", lease)) for i in range(leader.size))
    leader.add(c.CreateSession(lease, "", "etcd", 5_000, 0, "delete", ()), *puts)
    leader.wait(10, until=lambda: not leader.node.machine.has_session(lease))


def expire_many_keys(leader: Leader) -> None:
    before = leader.count("key_expiries")
    date = int((leader.wall + 5) * 1e9)
    leader.add(*(c.KvPut(f"due/{i}", b"", ttl_ms=5_000, expires_at=date) for i in range(leader.size)))
    leader.wait(20, until=lambda: leader.count("key_expiries") <= before)


def time_out_a_waiter(leader: Leader) -> None:
    waiting = leader.count("lock_waiters")
    leader.add(c.AcquireLocks("session-8", (WantedLock("lock-7"),), 2_000))
    leader.wait(2, until=lambda: leader.count("lock_waiters") == waiting)


def expire_many_sessions(leader: Leader) -> None:
    leader.wait(2 * DAY_S, until=lambda: not leader.count("sessions"))


def remove_a_critical_service(leader: Leader) -> None:
    checks, services = (c.CheckDefinition("c", "c", "critical", "s"),), (c.ServiceDefinition("s", "s"),)
    details = (c.CheckDetails("c", '{"DeregisterCriticalServiceAfter":"1h"}'),)
    leader.add(c.Register("external", "10.9.0.2", services=services, checks=checks, check_details=details))
    before = leader.count("services")
    leader.wait(10)
    leader.wait(3600, until=lambda: leader.count("services") < before)


def clear_an_abandoned_restore(leader: Leader) -> None:
    leader.add(*unfinished_restore(leader.size))
    leader.wait(expiry.ABANDONED_S, until=lambda: not leader.node.machine.restore_leftovers())


def fail_nodes_and_expire_clients(leader: Leader) -> None:
    leader.wait(10 * DAY_S, until=lambda: not (leader.duties.agents or leader.count("clients")))


def reap_nodes(leader: Leader) -> None:
    leader.wait(DAY_S, until=lambda: leader.count("nodes") <= 2)


def expire_tokens(leader: Leader) -> None:
    remaining = leader.count("tokens") - leader.size
    leader.wait(1e9 - leader.wall + 1, until=lambda: leader.count("tokens") <= remaining)


def drop_old_events_on_a_full_disk(leader: Leader) -> None:
    leader.add(*(c.KvPut(f"old/{i}", b"") for i in range(leader.size)))
    for i in range(4):  # a history below 1 MiB gets no cleanup
        leader.add(c.KvPut("old", bytes(400_000 + i)))
    before = leader.count("key_events")
    with patch.object(leader.node, "lacks_space", return_value=True):
        leader.wait(400, until=lambda: leader.count("key_events") < before)


DUTIES = (
    begin_a_term,
    idle,
    expire_a_large_lease,
    expire_many_keys,
    time_out_a_waiter,
    expire_many_sessions,
    remove_a_critical_service,
    clear_an_abandoned_restore,
    fail_nodes_and_expire_clients,
    reap_nodes,
    expire_tokens,
    drop_old_events_on_a_full_disk,
)
"""In the order in which they become due."""

# --- checks before a proposal -----------------------------------------------------------------------------------------

_ON_LARGE_OBJECTS = [
    ForceLockRelease("large/0", "it hangs", of_key=True, if_session="large"),
    c.KvPut("large/new", b"", acquire="large"),
    c.KvDeleteTree("large/"),
    c.KvDeleteTree("large/", in_parts=True),
    c.KvDeleteTree("large/", in_parts=True, until=1 << 40),
    c.Transaction((c.Step(change=c.KvDeleteTree("large/")),)),
    keyspace.KvChange(keyspace.DeleteRange("large/", "large0")),
    Case(keyspace.SetHistory(), after=(keyspace.SetHistory(enabled=False),)),
    key_versions.EnableVersions("large/"),
    c.DestroySession("large"),
    c.DestroySession(LARGE_LEASE),
    c.ForceLockRelease("large-7", "it hangs"),
    c.Register("large", "10.9.0.1", services=(c.ServiceDefinition("new", "new"),)),
    c.Register("renamed", "10.9.0.1", uuid(7)),
    c.CreateSession("new", "large", node_checks=()),
    c.Deregister("large"),
    c.Deregister("large", "S7", external=True),
    acl.AclRemoveMethod("large"),
]
CHECKS = [row if isinstance(row, Case) else Case(row) for row in (*COMMANDS, *_ON_LARGE_OBJECTS)]


def check(leader: Leader, case: Case) -> str:
    """Let the leader check a command for two tokens, and then drop the proposals. Return the command's name."""
    machine = leader.node.machine
    for item in (*case.after, case.item):
        command = item(machine) if callable(item) else item
        if item is not case.item:
            machine._take(machine.applied + 1, [(machine.applied_term, leader.entry_of(command))], held=False)

    def take(token: str) -> None:
        with suppress(RequestError):
            leader.clients.writes.take(token, write(command), Waiter(b"c", 0, math.inf, token=token), leader.now)

    for token in ("root", "writer", "join"):
        for table in machine._rows.tables:
            table.forget()
        leader.measure(lambda token=token: take(token))
        leader.clients.proposals.proposed(Refusal.NOT_LEADER, "")
    machine._roll_back(0)
    return type(command).__name__


# --- the tests --------------------------------------------------------------------------------------------------------

Work = dict[str, Counter[str]]


def work_of(leader: Leader) -> Work:
    work: Work = {}
    for number, case in enumerate(CHECKS):
        leader.most = Counter()
        work[f"{check(leader, case)} ({number})"] = leader.most
    for duty in DUTIES:
        leader.most = Counter()
        duty(leader)
        work[duty.__name__] = leader.most
    return work


class Measured(NamedTuple):
    grown: dict[str, list[str]]
    """The cases whose work has grown, by function and lookup."""
    reached: set[str]


@pytest.fixture(scope="module")
def measured(tmp_path_factory: pytest.TempPathFactory) -> Measured:
    grown, reached = dict[str, list[str]](), set[str]()
    with pytest.MonkeyPatch.context() as patch:
        for module, values in LOWERED.items():
            for name, value in values.items():
                patch.setattr(module, name, value)
        for disk in ("ample", "scarce"):
            works = []
            for size in (SMALL, LARGE):
                with closing(Leader(tmp_path_factory.mktemp(disk), size, disk == "scarce")) as leader:
                    works.append(work_of(leader))
                    reached |= leader.reached
            for case, large in works[1].items():
                for place in large:
                    if large[place] > (small := works[0][case][place]) + SLACK:
                        grown.setdefault(place, []).append(f"{case}, {disk} space: {small} -> {large[place]}")
    return Measured(grown, reached)


def test_work_does_not_grow_unless_it_is_listed(measured: Measured) -> None:
    unlisted = [f"{place} in {case}" for place in measured.grown.keys() - LISTED for case in measured.grown[place]]
    assert not unlisted, "\n".join(["run this work as a task, or list it in server/DESIGN.md:", *sorted(unlisted)])


def test_listed_work_grows_and_is_documented(measured: Measured) -> None:
    design = (ROOT / "coordd/coordd/server/DESIGN.md").read_text()
    assert not [place for place in LISTED if place not in measured.grown or f"`{place.split(':')[1]}`" not in design]


UNMEASURED = {
    "reads, which have a budget": "requests/results.py requests/filtered_index.py rpc/answer_cache.py"
    " requests/two_phase/snapshot_read.py requests/two_phase/coordinator.py:read: requests/status.py:__init__:",
    "lookups of the rows that one request names": "requests/api.py requests/renewals.py requests/logins/"
    " requests/authorization.py:of: requests/two_phase/waits.py:run_once: requests/client_handler.py:__init__:"
    " leader/restore_grace.py:spares: requests/deletion_space.py:admit:smaller_step"
    " requests/writes.py:_is_status_change_that_fits:",
    "an operator's requests": "leader/membership_changes.py:obstacle: leader/membership_requests.py:_former_members:",
    "the daemon's child processes, which read the few datacenters and groups": "gateway.py groups/",
    "the state's file and its metrics": "consensus/node.py daemon.py maintenance/ requests/backup.py runtime/metrics.py",
    "a task": "requests/deletion_space.py:_begin_estimate:",
}
"""The prefixes of the places that no case reaches. `tests/unit/state/growth` measures each lookup on its own."""


def lookups_in(path: Path) -> set[str]:
    """Return the places at which a module calls a lookup of the state."""
    return {
        f"{path}:{function.name}:{call.func.attr}"
        for item in ast.parse(path.read_text()).body
        for function in (item.body if isinstance(item, ast.ClassDef) else [item])
        if isinstance(function, ast.FunctionDef)
        for call in ast.walk(function)
        if isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute) and call.func.attr in LOOKUPS
        if re.search(r"\b(machine|state)$", ast.unparse(call.func.value))
    }


def test_every_lookup_is_measured(measured: Measured) -> None:
    places = {place for path in SERVER.rglob("*.py") for place in lookups_in(path)}
    exempt = tuple(f"{SERVER}/{prefix}" for prefixes in UNMEASURED.values() for prefix in prefixes.split())
    missed = sorted(place for place in places - measured.reached if not place.startswith(exempt))
    assert not missed, "\n".join(["add a row to DUTIES or CHECKS that reaches:", *missed])
