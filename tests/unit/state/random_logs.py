"""Hypothesis strategies and seeded generators of random commands and logs."""

import random
from collections.abc import Callable, Sequence

from hypothesis import strategies as st

from coordd.messages import command as c
from coordd.messages.entry import NOOP_ENTRY
from coordd.state.limits import Limits
from coordd.state.machine import Applied, Machine
from tests.support.state.empty import open_state
from tests.support.state.harness import SECOND, entry

NAMES = st.sampled_from(["a", "b", "c"])
KEYS = st.sampled_from(["k", "k/1", "k/2", "l"])
VALUES = st.sampled_from([b"", b"1", b"2"])
SMALL = st.integers(0, 40)
STATUS = st.sampled_from(["passing", "warning", "critical"])
SESSIONS = st.builds(
    c.CreateSession,
    NAMES,
    st.just(""),
    ttl_ms=st.just(5_000),
    lock_delay_ms=st.sampled_from([0, 3_000]),
    behavior=st.sampled_from(["release", "delete"]),
    node_checks=st.just(()),
)
FENCES = st.none() | st.builds(c.Fence, NAMES, SMALL)
MODELLED: list[st.SearchStrategy[c.Command]] = [
    st.builds(c.KvPut, KEYS, VALUES, st.integers(0, 1), fence=FENCES),
    st.builds(c.KvPut, KEYS, VALUES, cas=SMALL),
    st.builds(c.KvPut, KEYS, VALUES, acquire=NAMES),
    st.builds(c.KvPut, KEYS, VALUES, release=NAMES),
    st.builds(c.KvDelete, KEYS, st.none() | SMALL, FENCES),
    st.builds(c.KvDeleteTree, st.sampled_from(["", "k/", "x"])),
    SESSIONS,
    st.builds(c.DestroySession, NAMES),
    st.builds(c.LockAcquire, NAMES, NAMES, st.sampled_from([0, 2_000, 60_000])),
    st.builds(c.LockRelease, NAMES, SMALL),
    st.builds(c.LockCancel, NAMES, NAMES),
]
SERVICES = st.builds(c.ServiceDefinition, NAMES, NAMES, st.sampled_from([(), ("x",)]))
CHECKS = st.builds(c.CheckDefinition, NAMES, NAMES, STATUS, st.sampled_from(["", "a", "b"]))
OTHERS: list[st.SearchStrategy[c.Command]] = [
    st.builds(c.Register, NAMES, NAMES, services=st.tuples(SERVICES), checks=st.tuples(CHECKS)),
    st.builds(c.Deregister, NAMES, st.sampled_from(["", "a"]), st.sampled_from(["", "b"])),
    st.builds(c.SetNodeStatus, st.integers(1, 2), st.tuples(st.builds(c.NodeStatus, NAMES, STATUS))),
    st.builds(c.CreateSession, NAMES, NAMES, node_checks=st.sampled_from([(), ("serfHealth",), ("a",)])),
    st.builds(c.ExpireSessions, st.integers(1, 2), st.tuples(st.tuples(NAMES, SMALL))),
    st.builds(c.RegisterClient),
    st.builds(c.ExpireClients, st.just(1), st.tuples(SMALL)),
    st.builds(c.AclBootstrap, NAMES, st.just(bytes(32))),
    st.builds(c.AclPutPolicy, NAMES, st.just("{}")),
    st.builds(c.AclDeletePolicy, NAMES),
    st.builds(c.AclPutToken, NAMES, st.sampled_from([b"", bytes(32), b"\1" * 32]), st.tuples(NAMES)),
    st.builds(c.AclDeleteToken, NAMES),
]
HEADERS = st.tuples(st.integers(0, 4), st.integers(0, 3), st.integers(0, 5), st.integers(0, 3))
"""Elapsed seconds, client id, sequence number, and its distance from the lowest unacknowledged one."""


def make_log(steps: Sequence[tuple[c.Command, tuple[int, int, int, int]]]) -> list[tuple[int, bytes]]:
    time = 0
    log = [(1, NOOP_ENTRY), (1, entry(c.RegisterClient())), (1, entry(c.RegisterClient()))]
    for command, (passed, client, number, below) in steps:
        time += passed * SECOND
        log.append((1, entry(command, time, client, number, max(0, number - below))))
    return log


def applied_in(log: Sequence[tuple[int, bytes]], sizes: Sequence[int]) -> tuple[Machine, list[Applied]]:
    """Apply the log in batches, cycling through `sizes`."""
    machine = open_state(limits=Limits(topics=8, replies_for_one_client=3))
    results: list[Applied] = []
    turn = 0
    while machine.applied < len(log):
        size = sizes[turn % len(sizes)]
        turn += 1
        results += machine.apply(machine.applied + 1, log[machine.applied : machine.applied + size])
    return machine, results


def random_steps(
    rng: random.Random, count: int, draw: Callable[[random.Random], c.Command]
) -> list[tuple[c.Command, tuple[int, int, int, int]]]:
    """Return commands from two clients and without a client. One in five repeats a sequence number."""
    steps: list[tuple[c.Command, tuple[int, int, int, int]]] = []
    numbers = {0: 0, 2: 1, 3: 1}
    for _ in range(count):
        client = rng.choice([0, 2, 3])
        if client and rng.random() < 0.8:
            numbers[client] += 1
        steps.append((draw(rng), (rng.choice([0, 0, 0, 1, 2]), client, numbers[client], 0)))
    return steps


def random_modelled(rng: random.Random) -> c.Command:
    name, other = rng.choice("abcd"), rng.choice("abcd")
    session = c.CreateSession(name, "", ttl_ms=5_000, lock_delay_ms=rng.choice([0, 2_000]), node_checks=())
    fence = c.Fence(name, rng.randrange(2_000)) if rng.random() < 0.5 else None
    wait = rng.choice([0, 2_000, 5_000, 60_000])
    lock = rng.choice("xy")
    choices: list[c.Command] = [
        c.KvPut(name, rng.choice([b"", b"1"]), fence=fence),
        c.KvPut(name, b"", acquire=other),
        c.KvPut(name, b"", release=other),
        c.KvDelete(name),
        session,
        session,
        session,
        c.DestroySession(name),
        c.LockAcquire(lock, name, wait),
        c.LockAcquire(lock, other, 60_000),
        c.LockAcquire(lock, name, 60_000),
        c.LockCancel(lock, name),
    ]
    return rng.choice(choices)


def random_command(rng: random.Random) -> c.Command:
    name, other = rng.choice("abcd"), rng.choice("abcd")
    if rng.random() < 0.8:
        return random_modelled(rng)
    if rng.random() < 0.5:
        return c.Deregister(name)
    return c.Register(name, other, services=(c.ServiceDefinition(other, name),))
