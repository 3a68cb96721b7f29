"""Two logs for tests of watchers: every kind of command, and writes that change one field at a time."""

from collections.abc import Iterator
from itertools import groupby
from typing import TypeAlias

import msgspec

from coordd.messages import acl as a
from coordd.messages import command as c
from coordd.messages import key_quotas, key_versions, levels
from coordd.messages import keyspace as k
from coordd.messages import query as q
from coordd.messages.coordinate import Coordinate
from coordd.messages.entry import COMMAND, decode_command
from coordd.messages.event import FireEvent, ListEvents
from coordd.messages.lock import ListSessionLocks
from coordd.messages.mirror import CopiedTo, ListAside, ReadCopy
from coordd.messages.prepared_query import FindPreparedQuery, PreparedQuery, PutPreparedQuery
from coordd.messages.timeline import ListTimeline
from coordd.types import Term
from tests.support.state.harness import SECOND, entry
from tests.unit.state import recording
from tests.unit.state.example_queries import with_examples

Batch: TypeAlias = list[tuple[Term, bytes]]

NODE_ID, SESSION, OBJECT_ID = (f"{digit * 8}-0000-0000-0000-000000000000" for digit in "abc")
_SERVICE = c.ServiceDefinition("web1", "web", ("v1",), port=80, meta={"env": "dev"})
_CHECK = c.CheckDefinition("alive", "Alive", "passing", "web1")
_NODE = c.Register("n1", "10.1.0.1", NODE_ID, {"rack": "1"}, services=(_SERVICE,), checks=(_CHECK,), external=True)
_NODE_FIELDS = {
    "node": "renamed",
    "address": "10.1.0.2",
    "meta": {"rack": "2"},
    "tagged_addresses": {"wan": "192.0.2.1"},
    "service_details": (c.ServiceDetails("web1", "connect-proxy", "web", '{"Connect":{"Native":true}}'),),
    "check_details": (c.CheckDetails("alive", '{"TCP":"10.1.0.1:80"}'),),
}
_SERVICE_FIELDS = {
    "id": "web2",
    "name": "api",
    "tags": ("v2",),
    "address": "10.1.0.9",
    "port": 81,
    "meta": {"env": "prod"},
    "tagged_addresses": {"wan": ("192.0.2.1", 80)},
    "weight_passing": 5,
    "weight_warning": 5,
    "enable_tag_override": True,
}
_CHECK_FIELDS = {"name": "x", "status": "critical", "service_id": "", "output": "x", "notes": "x", "type": "ttl"}
_LATER_FIELDS = (
    c.LaterFields("node", "", {"zone": "z", "agent_version": "9"}),
    c.LaterFields("service", "web1", {"zone": "z"}),
    c.LaterFields("check", "alive", {"later": "z"}),
)


def _catalog(base: c.Register) -> Iterator[c.Command]:
    """Change each field of a node, its service and its check, and change it back."""
    replace = msgspec.structs.replace
    variants = [replace(base, **{name: value}) for name, value in _NODE_FIELDS.items()]
    variants += [replace(base, later_fields=(fields,)) for fields in _LATER_FIELDS]
    variants += [
        replace(base, services=(replace(base.services[0], **{name: value}),)) for name, value in _SERVICE_FIELDS.items()
    ]
    variants += [replace(base, checks=(replace(_CHECK, **{name: value}),)) for name, value in _CHECK_FIELDS.items()]
    for variant in variants:
        yield from (base, variant)
    yield base
    for instance in ("", "web1"):
        yield from (c.SetDrain("n1", instance, reason) for reason in ("disk", "other", None, ""))
    local = replace(base, checks=(c.CheckDefinition("_node_maintenance", "Local"),))
    yield from (local, c.Deregister("n1", check_id="_node_maintenance"), local, c.SetDrain("n1"))
    yield from (c.Deregister("n1", "web1"), base, c.Deregister("n1", "web1"), c.SetDrain("n1", "web1"))
    yield from (base, c.Deregister("n1", check_id="alive"), c.Deregister("n1", "web1"), c.Deregister("n1"))


def _field_changes() -> Iterator[c.Command]:
    yield from (c.RaiseFeatureLevel(1, levels.SUPPORTED), k.SetHistory(), key_versions.EnableVersions(""))
    yield from (key_quotas.SetQuota("q/", 1 << 20), c.KvPut("q/a", b"1"), key_quotas.SetQuota("q/", 2 << 20))
    yield from (c.KvDelete("q/a"), key_quotas.RemoveQuota("q/"))
    yield from _catalog(_NODE)
    proxy = c.ServiceDetails("web1", "connect-proxy", "web")
    addressed = msgspec.structs.replace(_SERVICE, address="10.1.0.9", meta={"env": "prod"})
    yield from _catalog(msgspec.structs.replace(_NODE, services=(addressed,), service_details=(proxy,)))
    for node in ("by-address", "here"):  # the nodes on which the test's server may run
        yield c.Register(node, "10.0.0.1")
        yield from (c.SetNodeStatus(1, (c.NodeStatus(node, status),)) for status in ("passing", "critical"))
        yield from (c.Register(node, "10.0.0.1", meta={"rack": "1"}), c.Deregister(node))
    yield from (_NODE, c.SetNodeStatus(1, (c.NodeStatus("n1", "passing"),)))
    yield c.UpdateCoordinates((("n1", Coordinate((0.1,) * 8, 1.5, 0.0, 0.001)),))
    yield c.Register("n1", "", skip_node_update=True, services=(msgspec.structs.replace(_SERVICE, name="api"),))
    yield c.Register(
        "n1",
        "",
        skip_node_update=True,
        checks=(c.CheckDefinition("s", "s", type="session"),),
        check_details=(c.CheckDetails("s", '{"SessionName":"job"}'),),
    )
    yield c.CreateSession(SESSION, "n1", "job")
    yield from (c.KvPut("a", b"1", acquire=SESSION), c.KvPut("a", b"1", release=SESSION))
    yield from (c.KvPut("a", b"2", acquire=SESSION), c.LockAcquire("l", SESSION), c.DestroySession(SESSION))
    yield from (c.KvPut("b/1", b"1"), c.KvPut("b/1", b"1", flags=1), c.KvPut("b/2/x", b""), c.KvDeleteTree("b/"))
    yield from (PutPreparedQuery(OBJECT_ID, PreparedQuery("web", "all")), FireEvent("e1", "deploy"))
    yield from (a.AclConfigure(), a.AclSetPolicy(OBJECT_ID, "p", "{}"), a.AclSetMethod("login", "jwt"))
    yield a.AclSetRole(OBJECT_ID, "role", grants=a.Grants(("p",)))
    yield a.AclSetBindingRule(OBJECT_ID, "login", "role", "role")
    grants = a.Grants(("p",), (a.ServiceIdentity("web"),))
    yield a.AclSetToken(OBJECT_ID, b"s" * 32, grants=grants, roles=(OBJECT_ID,), method="login")
    yield from (a.AclSetPolicy(OBJECT_ID, "q", "{}"), a.AclRemoveRole(OBJECT_ID), c.AclDeleteToken(OBJECT_ID))


def field_changes() -> list[Batch]:
    return [[(1, entry(command, number * SECOND))] for number, command in enumerate(_field_changes(), 1)]


def every_command() -> list[Batch]:
    """Return the recorded scenario, which has every kind of command. Its bulk writes come in batches."""
    log = list(recording.log_as_root())
    log = log[: 3 + len(recording.STORY)] + log[-len(recording.LAST) :]
    log += recording.as_a_group(log)
    batches: list[Batch] = []
    for is_bulk, entries in groupby(log, lambda logged: command_of(logged[1]) in recording.MANY[:-1]):
        run = list(entries)
        batches += [run] if is_bulk else [[logged] for logged in run]
    return batches


def command_of(data: bytes) -> c.Command | None:
    return c.command_decoder.decode(decode_command(data)[1]) if data[0] == COMMAND else None


def describe(batch: Batch) -> str:
    return f"{command_of(batch[-1][1])!r:.300}"


_VARIANTS: list[q.Query] = [
    q.KvGet("a"),
    q.KvList("b/"),
    q.KvList("", keys_only=True, separator="/"),
    q.KvList("", keys_only=True, after="", containing="lock"),
    q.KvList("ten/", lasting=True),
    q.KvList("copied/"),
    q.KvList("moved/"),
    k.KvRead(k.ReadRange("h/", "h0")),
    k.ListKvEvents("h/", "h0"),
    q.ListNodes(),
    q.ListNodes(NODE_ID),
    q.ListNodes(address="10.1.0.1"),
    q.NodeCatalog("N1"),
    q.NodeCatalog("n1", brief_checks=True, without_services=True),
    q.ListServices(),
    q.ListServices((("rack", "1"),)),
    q.ListServices(instances=True),
    q.ListServices(troubles=True),
    q.ListServices(troubles=True, loopback=True),
    q.ListServices(counts=True),
    q.ListServices(health_of=("WEB", "db", "web")),
    q.ServiceHealth("WEB", times=True),
    q.ServiceHealth("web", mesh=True),
    q.ServiceHealth("", address="10.1.0.9"),
    q.ServiceHealth("web", prepared="all"),
    q.ListInstances(),
    q.ListInstances(tags=("v1",), node_meta=(("rack", "1"),), without_checks=True),
    q.ListInstances(node="n1"),
    q.ListChecks(times=True),
    q.ListChecks("n1"),
    q.ListChecks("n1", servers=True),
    q.ListChecks(service="web"),
    q.ListChecks("n1", "web"),
    q.ListChecks(status="critical"),
    q.ListChecks(ids=("alive",), output="x"),
    q.ListCoordinates(),
    q.ListCoordinates("n1"),
    q.ListSessions(),
    q.ListSessions("n1"),
    q.ListSessions(id=SESSION),
    q.ListLocks(),
    q.ListLocks(keys=True),
    q.ListLocks(prefix="a"),
    *(q.ListLocks(name, past=True, keys=True) for name in ("a", "l", "k", "a5", "b5", "c5", "d5", "e6", "f6", "g6")),
    *(ListSessionLocks(session) for session in ("s3", "s4", "l0", "l1", "l2", "l3", "l4")),
    q.ResolveToken(with_names=True),
    *(
        q.ReadTransaction((c.Step(look=look),))
        for look in (
            c.Look("key", "a"),
            c.Look("node", "n1"),
            c.Look("node", "", NODE_ID),
            c.Look("check", "n1", "alive"),
        )
    ),
    FindPreparedQuery("all"),
    ListEvents(),
    ListEvents("deploy"),
    ReadCopy("ten/", CopiedTo()),
    ListAside("copied/"),
    q.ReadPart((c.Step(look=c.Look("key", "own/1", optional=True)),)),
    key_versions.ListVersions("a"),
    key_versions.ListVersions("b/1"),
    key_versions.ListVersions("kept/", recurse=True, previous=True),
    ListTimeline(limit=5),
    ListTimeline(service="web", limit=5),
    ListTimeline(node="n1", limit=5),
    ListTimeline(lock="", limit=5),
    ListTimeline(key="h/", limit=5),
]
WATCHED_QUERIES = with_examples(_VARIANTS)
"""Queries of every kind whose results these logs change."""
