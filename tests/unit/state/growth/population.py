"""A state with N of everything. Object `i` is the same in states of every size."""

import json
import random
from collections.abc import Iterable, Iterator

from coordd.messages import acl as a
from coordd.messages import command as c
from coordd.messages import key_versions, levels
from coordd.messages import keyspace as k
from coordd.messages.coordinate import Coordinate
from coordd.messages.datacenter import JoinDatacenter, RenewDatacenter, ServerElsewhere
from coordd.messages.entry import encode_configuration
from coordd.messages.event import FireEvent
from coordd.messages.groups import AddGroup
from coordd.messages.lock import WantedLock
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.state.limits import Limits
from coordd.state.machine import Machine
from coordd.types import Configuration
from tests.support.state.empty import open_state
from tests.support.state.harness import SECOND, entry, hashed
from tests.unit.state import recording

TERM = 1
NOW = SECOND
SERVERS = (ServerElsewhere("10.2.0.1:8311", "k" * 40),)
LARGE_LEASE = k.lease_session("ffff")
"""A lease with N keys."""
_CRITICAL_AFTER = '{"DeregisterCriticalServiceAfter":"1h"}'


ORDERS = ("ascending", "descending", "random")


def in_order[T](items: Iterable[T], order: str) -> list[T]:
    """Return the items in one of `ORDERS`. The random one is the same in every run."""
    result = sorted(items, reverse=order == "descending")
    if order == "random":
        random.Random(1).shuffle(result)
    return result


def uuid(number: int) -> str:
    return f"{number:08}-0000-0000-0000-000000000000"


def host(i: int, status: c.CheckStatus = "passing") -> c.Register:
    """Return a node with a service of its own, its proxy, and an instance of the service `common`."""
    return c.Register(
        f"node-{i}",
        f"10.0.{i // 250}.{i % 250}",
        uuid(i),
        {"rack": str(i)},
        services=(
            c.ServiceDefinition("own", f"service-{i}", address=f"10.1.{i // 250}.{i % 250}"),
            c.ServiceDefinition("proxy", f"proxy-{i}"),
            c.ServiceDefinition("common", "common"),
        ),
        checks=(
            c.CheckDefinition(f"check-{i}", "own", status, "own"),
            c.CheckDefinition("up", "up", "passing", "common"),
        ),
        service_details=(c.ServiceDetails("proxy", "connect-proxy", f"service-{i}"),),
        check_details=(c.CheckDetails(f"check-{i}", _CRITICAL_AFTER),),
        run=c.AgentRun(f"run-{i}"),
        later_fields=(c.LaterFields("node", "", {"zone": f"zone-{i}"}),),
    )


def _rules(i: int) -> str:
    named = {
        "node": "node",
        "session": "node",
        "service": "service",
        "lock": "lock",
        "event": "event",
        "query": "query",
    }
    exact = {resource: {f"{name}-{i}": "write"} for resource, name in named.items()}
    return json.dumps({**exact, "key_prefix": {f"keys/{i}/": "write"}})


def _catalog_and_keys(i: int) -> Iterator[c.Command]:
    yield host(i, "critical" if i == 1 else "passing")
    yield c.SetNodeStatus(TERM, (c.NodeStatus(f"node-{i}", "passing"),))
    yield c.UpdateCoordinates(((f"node-{i}", Coordinate()),))
    yield c.CreateSession(f"session-{i}", f"node-{i}", ttl_ms=60_000)
    yield c.CreateSession(f"waiter-{i}", "", ttl_ms=60_000, node_checks=(), owner=f"token-{i}")
    yield c.CreateSession(k.lease_session(f"{i:x}"), "", "etcd", 60_000, 0, "delete", ())
    yield c.AcquireLocks(f"session-{i}", (WantedLock(f"lock-{i}"),))
    yield c.AcquireLocks(f"waiter-{i}", (WantedLock(f"lock-{i}"),), 60_000)
    yield c.KvPut(f"keys/{i}/plain", b"value")
    yield c.KvPut(f"keys/{i}/locked", b"", acquire=f"session-{i}")
    yield k.KvChange(k.Put(f"keys/{i}/leased", b"", k.lease_session(f"{i:x}")))
    yield k.KvChange(k.Put(f"leased/{i}", b"", LARGE_LEASE))
    yield c.KvPut(f"ttl/{i}", b"", ttl_ms=1_000 * (i + 1), expires_at=i)
    yield c.KvPut(f"keys/{i}/deleted", b"")
    yield c.KvDelete(f"keys/{i}/deleted")
    yield FireEvent(uuid(i), f"event-{i}")
    yield c.RegisterClient(id=1_000_000 + i)


def _access(i: int) -> Iterator[c.Command]:
    yield a.AclSetPolicy(f"policy-id-{i}", f"policy-{i}", _rules(i))
    yield c.AclPutPolicy(f"unused-{i}", "{}")
    yield a.AclSetRole(f"role-id-{i}", f"role-{i}", grants=a.Grants((f"policy-{i}",)))
    yield a.AclSetMethod(f"method-{i}", "jwt")
    yield a.AclSetBindingRule(f"rule-{i}", f"method-{i}", "role", f"role-{i}")
    yield a.AclSetToken(
        f"token-{i}",
        hashed(f"token-{i}"),
        grants=a.Grants((f"policy-{i}",)),
        roles=(f"role-id-{i}",),
        expires=10**18 + i,
        method=f"method-{i}",
    )
    yield a.AclSetToken(f"admin-{i}", hashed(f"admin-{i}"), management=True)
    yield a.AclEnrol(f"agent-{i}", hashed(f"agent-{i}"), f"node-{i}", "dc1", by="join", proofs=(f"run-{i}",))
    query = PreparedQuery(f"service-{i}", f"query-{i}")
    yield PutPreparedQuery(uuid(i), query, secret_hash=hashed(f"token-{i}"), owner=f"token-{i}")
    yield PutPreparedQuery(f"template-{i}", PreparedQuery("common", f"template-{i}-", template=True))


def populating_commands(size: int, history_bytes: int = 64 << 20, order: str = "ascending") -> list[c.Command]:
    commands: list[c.Command] = [
        c.RaiseFeatureLevel(TERM, levels.SUPPORTED),
        k.SetHistory(keep_bytes=history_bytes),
        c.CreateSession(LARGE_LEASE, "", "etcd", 60_000, 0, "delete", (), owner="root"),
        key_versions.EnableVersions("keys/"),
        a.AclStart("root", hashed("root")),
        a.AclSetToken("join", hashed("join"), method="builtin/join"),
        JoinDatacenter("dc2", "c2", SERVERS, "dc1", "secret"),
        AddGroup("group", "dc1", "the secret of the group", "a"),
        RenewDatacenter("group", "c3", SERVERS),
    ]
    for i in in_order(range(size), order):
        commands += [*_catalog_and_keys(i), *_access(i)]
    return commands


def populated(
    size: int, limits: Limits | None = None, history_bytes: int = 64 << 20, order: str = "ascending"
) -> Machine:
    commands = populating_commands(size, history_bytes, order)
    entries = [(TERM, entry(c.NoteLeader(TERM, "a", i), NOW - size + i)) for i in range(size)]
    first = encode_configuration(Configuration("c1", "dc1", recording.SERVERS)), entry(commands[0])
    entries = [*((TERM, data) for data in first), *entries, *((TERM, entry(command, NOW)) for command in commands[1:])]
    machine = open_state(limits=limits)
    failures = [applied.result for applied in machine.apply(1, entries) if isinstance(applied.result, c.Failure)]
    assert not failures, failures[0]
    return machine
