"""Random logs at feature level 2, with interacting commands of all kinds.

A server that restarts, or reapplies entries after an error, must match one that never did.
"""

import random
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.errors import InvalidError
from coordd.messages import acl as a
from coordd.messages import acl_query as aq
from coordd.messages import command as c
from coordd.messages import query as q
from coordd.messages.archive import ArchiveInfo, BeginRestore, ClearRestore, FinishRestore, RestoreRows
from coordd.messages.autopilot import Autopilot, GetAutopilot, SetAutopilot
from coordd.messages.coordinate import Coordinate
from coordd.messages.entry import NOOP_ENTRY
from coordd.messages.event import FireEvent, ListEvents
from coordd.messages.prepared_query import (
    DeletePreparedQuery,
    FindPreparedQuery,
    ListPreparedQueries,
    PreparedQuery,
    PutPreparedQuery,
)
from coordd.messages.usage import GetUsage
from coordd.state.limits import Limits
from coordd.state.machine import Machine, QueryAnswer
from tests.support.seeds import seeded_rng
from tests.support.state.empty import open_state
from tests.support.state.harness import LOCK_FLAGS, SECOND, SEMAPHORE_FLAGS, covers, entry, result_of, rows, with_rules

pytestmark = pytest.mark.slow

SOME = with_rules('{"key_prefix": {"a": "read"}, "node": {"a": "read"}, "service_prefix": {"": "read"}}')
LIMITS = Limits(topics=16, events=3, held_by_one_session=3, replies_for_one_client=3)
STEPS = 1_500


def catalog(rng: random.Random) -> list[c.Command]:
    """Return catalog commands on three nodes, one of them in two spellings, and three services."""
    name, other, node = rng.choice("abc"), rng.choice("abc"), rng.choice("abcA")
    status: c.CheckStatus = rng.choice(["passing", "warning", "critical"])
    run = c.AgentRun(name, rng.choice([(), (other,)]), rng.random() < 0.2)
    external = rng.random() < 0.4
    return [
        c.Register(
            node,
            "1.1.1.1",
            node_id=rng.choice(["", name]),
            services=(c.ServiceDefinition(other, name, rng.choice([(), ("x",)])),),
            checks=(c.CheckDefinition(name, "", status, rng.choice(["", other])),),
            skip_node_update=rng.random() < 0.3,
            service_details=rng.choice([(), (c.ServiceDetails(other, "connect-proxy", name),)]),
            check_details=rng.choice([(), (c.CheckDetails(name, "{}"),)]),
            external=external,
            run=None if external else rng.choice([None, run]),
        ),
        c.Deregister(node, rng.choice(["", other]), run="" if external else rng.choice(["", name]), external=external),
        c.Deregister(node, check_id=name),
        c.SetNodeStatus(1, (c.NodeStatus(node, status),)),
        c.UpdateCoordinates(((node, Coordinate((rng.random(),) * 8, 0.5, 0.0, 0.1)),)),
    ]


def locks(rng: random.Random) -> list[c.Command]:
    name, session = rng.choice("ab"), rng.choice("stuv")
    key = rng.choice([f"{name}/.lock", name, f"{name}/x"])
    flags = rng.choice([0, LOCK_FLAGS, SEMAPHORE_FLAGS])
    delay, behavior = rng.choice([0, 3_000]), rng.choice(["release", "delete"])
    on_node = rng.random() < 0.4
    return [
        c.KvPut(key, rng.choice([b"", b"1"]), flags),
        c.KvPut(key, b"", flags, acquire=session),
        c.KvPut(key, b"", flags, release=session),
        c.KvPut(key, b"", fence=c.Fence(name, rng.randrange(STEPS))),
        c.KvDelete(key),
        c.KvDeleteTree(name),
        c.CreateSession(
            session,
            rng.choice("abc") if on_node else "",
            "",
            5_000,
            delay,
            behavior,
            rng.choice([(), ("a",)]) if on_node else (),
            rng.choice([(), ("b",)]) if on_node else (),
            owner=rng.choice(["", "a"]),
        ),
        c.DestroySession(session),
        c.LockAcquire(name, session, rng.choice([0, 2_000, 60_000])),
        c.LockAcquire(name, session, 60_000),
        c.LockCancel(name, session),
        c.LockRelease(name, rng.randrange(STEPS)),
    ]


def access(rng: random.Random) -> list[c.Command]:
    name, other = rng.choice("abc"), rng.choice("abc")
    secret = rng.choice([b"", name.encode() * 32])
    grants = a.Grants(rng.choice([(), (name,), ("global-management",)]), nodes=(a.NodeIdentity(name, "dc"),))
    return [
        a.AclConfigure(rng.choice(["deny", "allow"])),
        a.AclStart(name, name.encode() * 32),
        a.AclSetPolicy(name, other, '{"key_prefix": {"a": "read"}}'),
        a.AclRemovePolicy(name),
        c.AclPutPolicy(name, "{}"),
        c.AclDeletePolicy(name),
        a.AclSetRole(name, other, grants=grants),
        a.AclRemoveRole(name),
        a.AclSetToken(name, secret, grants=grants, roles=rng.choice([(), (other,)]), method=rng.choice(["", "m"])),
        a.AclSetToken("join", b"j" * 32, method=rng.choice(["builtin/join", "builtin/join-once"])),
        a.AclEnrol(name, secret, other, by="join"),
        c.AclPutToken(name, secret, (other,)),
        c.AclDeleteToken(name),
        a.AclSetMethod("m", "jwt"),
        a.AclRemoveMethod("m"),
        a.AclSetBindingRule(name, "m", "policy", other),
    ]


def others(rng: random.Random) -> list[c.Command]:
    name, other = rng.choice("abc"), rng.choice("abc")
    query = PreparedQuery(name, other, rng.choice(["", "s"]), template=rng.random() < 0.3)
    return [
        PutPreparedQuery(name, query, rng.random() < 0.7, rng.choice([b"", b"a" * 32])),
        DeletePreparedQuery(name),
        FireEvent(name, other, b"x"),
        SetAutopilot(Autopilot(min_quorum=rng.randrange(5))),
        c.RegisterClient(id=rng.choice([0, 5])),
    ]


def restore(rng: random.Random) -> list[c.Command]:
    """Return the commands of a restore. In random order, most are refused."""
    pair = ("a/.lock", 0, 0, 0, 1, 1, rng.choice(["", "s"]), b"old")
    session = ("s", "", "", 5_000, 1_000, "release", "[]", "[]", 0, 0)
    data = msgspec.msgpack.encode((("kv", (pair,)), ("sessions", (session,))))
    return [
        BeginRestore("r", ArchiveInfo(1, 1, 0, 2, False)),
        RestoreRows("r", rng.randrange(2), data),
        FinishRestore("r", rng.randrange(3)),
        ClearRestore(),
    ]


KINDS: list[Callable[[random.Random], list[c.Command]]] = [catalog, locks, locks, locks, access, others, restore]


def command(rng: random.Random) -> c.Command:
    if rng.random() < 0.2:
        parts = [rng.choice(rng.choice([catalog, locks])(rng)) for _ in range(rng.randrange(1, 5))]
        steps = (part for part in parts if isinstance(part, c.Step.__annotations__["change"]))
        return c.Transaction(tuple(c.Step(change=part, look=c.Look("key", "a", prefix=True)) for part in steps))
    return rng.choice(rng.choice(KINDS)(rng))


QUERIES: list[q.Query] = [
    *(q.KvGet(key) for key in ("a", "b/.lock")),
    *(q.KvList(prefix) for prefix in ("", "a", "b/")),
    q.ListNodes(),
    *(q.NodeCatalog(node) for node in "ab"),
    q.ListServices(),
    *(q.ServiceHealth(name, mesh) for name in "ab" for mesh in (False, True)),
    q.ListChecks(),
    q.ListSessions(),
    q.ListSessions(id="s"),
    q.ListLocks(),
    q.ListPolicies(),
    q.ListTokens(),
    q.ResolveToken(),
    q.ReadTransaction((c.Step(look=c.Look("key", "", prefix=True)),)),
    q.ListCoordinates(),
    aq.ListRoles(),
    aq.OwnToken(),
    aq.ExplainTokens(),
    aq.ListAuthMethods(),
    aq.ListBindingRules(),
    ListEvents(),
    ListPreparedQueries(),
    FindPreparedQuery("ab"),
    GetAutopilot(),
    GetUsage(),
]
"""The queries of feature level 2. `test_wakeups.py` covers all kinds."""


def answers(machine: Machine) -> list[object]:
    results: list[object] = [machine.authorizer(name * 32) is None for name in "abc"]
    for query in QUERIES:
        for authorizer in (ALLOW_ALL, SOME):
            try:
                results.append(machine.query(query, authorizer, "a"))
            except InvalidError as error:
                results.append(error.text)
    return results


def broken_off(log: list[tuple[int, bytes]]) -> Iterator[tuple[int, bytes]]:
    yield from log
    raise ZeroDivisionError


def random_log(rng: random.Random) -> list[tuple[int, bytes]]:
    log = [(1, NOOP_ENTRY), (1, entry(c.RaiseFeatureLevel(1, 2), SECOND))]
    time = SECOND
    for number in range(STEPS):
        time += rng.choice([0, 0, 0, 1, 2]) * SECOND
        log.append((1, entry(command(rng), time, *rng.choice([(), (5, number // 3 + 1, max(1, number // 3))]))))
    return log


def test_restarts_and_errors_leave_no_trace(tmp_path: Path) -> None:
    rng = seeded_rng()
    log = random_log(rng)
    path = str(tmp_path / "state.db")
    steady, shaken = open_state(limits=LIMITS), Machine.open(path, limits=LIMITS)
    while steady.applied < len(log):
        first, count = steady.applied, rng.randrange(1, 40)
        part = log[first : first + count]
        with pytest.raises(ZeroDivisionError):
            shaken.apply(first + 1, broken_off(part[: rng.randrange(count)]))
        results = [steady.apply(index, [logged])[0] for index, logged in enumerate(part, first + 1)]
        assert shaken.apply(first + 1, part) == results
        assert shaken.digests == steady.digests
        assert answers(shaken) == answers(steady)
        if rng.random() < 0.3:
            shaken.close()
            shaken = Machine.open(path, limits=LIMITS)
            assert answers(shaken) == answers(steady)
    assert rows(shaken) == rows(steady)
    assert steady.verify()
    assert shaken.verify()
    steady.close()
    shaken.close()


def comparable(answer: QueryAnswer) -> object:
    """Return the result without key versions, which identical writes raise without a wake-up."""
    match answer.value:
        case q.KvPairs(pairs=pairs):
            return [msgspec.structs.replace(pair, version=0) for pair in pairs]
        case q.Transacted(keys=keys):
            return [msgspec.structs.replace(pair, version=0) for _, pair in keys]
    return answer.value


def holders(machine: Machine, name: str) -> set[str]:
    lock, pair = result_of(machine, q.Locks, q.ListLocks(name)), result_of(machine, q.KvPairs, q.KvGet(f"{name}/.lock"))
    return {*(info.holder for info in lock.locks), *(key.session for key in pair.pairs)} - {""}


def test_every_change_wakes_its_watchers_and_locks_have_one_holder() -> None:
    log = random_log(seeded_rng())
    machine = open_state(limits=LIMITS)
    before: dict[q.Query, QueryAnswer] = {}
    for index, logged in enumerate(log, 1):
        machine.apply(index, [logged])
        for query in QUERIES:
            answer = machine.query(query, ALLOW_ALL)
            old = before.get(query, answer)
            assert answer.index >= old.index
            if comparable(answer) != comparable(old):
                context = query, comparable(old), comparable(answer), logged
                assert answer.index == index, context
                watched = machine.topics(query)
                assert any(
                    covers(topic, changed) or changed == ("acl",) for topic in watched for changed in machine.changes
                ), context
            before[query] = answer
        for name in "ab":
            assert len(holders(machine, name)) <= 1, (name, logged)
    machine.close()


LIMITED = with_rules(
    '{"key_prefix": {"a": "read"}, "node": {"a": "read"}, "service": {"a": "read"}, "session": {"a": "read"},'
    ' "lock": {"a": "read"}, "event": {"a": "read"}, "query": {"a": "read"}}'
)


def hidden(rng: random.Random) -> c.Command:
    """Return a command on names that start with h, which `LIMITED` may not read."""
    name, other = rng.choice(["h1", "h2"]), rng.choice(["h1", "h2"])
    service, check = c.ServiceDefinition(other, other), c.CheckDefinition(other, "", "passing", other)
    details = c.ServiceDetails(other, "connect-proxy", "h1")
    choices: list[c.Command] = [
        c.KvPut(name, rng.choice([b"", b"x" * 300])),
        c.KvDelete(name),
        c.Register(name, "1.1.1.1", services=(service,), checks=(check,), service_details=(details,)),
        c.Deregister(name),
        c.UpdateCoordinates(((name, Coordinate((rng.random(),) * 8, 0.5, 0.0, 0.1)),)),
        c.CreateSession(name, other, node_checks=()),
        c.DestroySession(name),
        c.LockAcquire(other, name, 60_000),
        c.KvPut(f"{other}/.lock", b"", acquire=name),
        PutPreparedQuery(name, PreparedQuery(other, name), rng.random() < 0.5),
        DeletePreparedQuery(name),
        FireEvent(name, other),
    ]
    return rng.choice(choices)


def test_result_does_not_depend_on_hidden_rows() -> None:
    """The index may differ only if the result is marked as filtered."""
    rng = seeded_rng()
    seen = Limits(events=1_000)
    knowing, ignorant = open_state(limits=seen), open_state(limits=seen)
    queries: list[q.Query] = [
        *QUERIES,
        q.KvList("", keys_only=True),
        q.KvList("", only_index=True),
        q.KvList("", after=""),
        q.ListNodes(only_index=True),
        q.ListChecks(after=""),
        q.ListChecks(only_index=True),
        q.ServiceHealth("h1", only_index=True),
        q.ListSessions("h1"),
        q.ListLocks("h1"),
        ListEvents("h1"),
        ListPreparedQueries("h1"),
    ]
    # As in Consul, any client may look up a prepared query by name, and the index covers all of them.
    queries.remove(FindPreparedQuery("ab"))
    allowed = [query for query in queries if all(need.granted(LIMITED) for need in knowing.required(query))]
    for machine in (knowing, ignorant):
        machine.apply(1, [(1, entry(c.RaiseFeatureLevel(1, 2), SECOND))])
    for index in range(2, 400):
        if rng.random() < 0.6:
            commands = hidden(rng), c.KvDelete("nothing")
        else:
            commands = (rng.choice(rng.choice([catalog, locks])(rng)),) * 2
        for machine, drawn in zip((knowing, ignorant), commands, strict=True):
            machine.apply(index, [(1, entry(drawn, index * SECOND))])
        for query in allowed:
            actual, expected = (machine.query(query, LIMITED, "a") for machine in (knowing, ignorant))
            assert (actual.value, actual.filtered) == (expected.value, expected.filtered), (query, commands)
            assert actual.filtered or actual.index == expected.index, (query, commands)
    knowing.close()
    ignorant.close()
