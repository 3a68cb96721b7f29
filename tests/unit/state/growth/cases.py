"""The rows of the growth test. Every command, request and lookup of the leader needs one.
A query without a row runs with its example from `example_queries.py`.

A row names objects of `population.py`, usually number 7, which the restricted token may read. Give
it a `reason` only if its cost has to grow faster than its result.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from coordd.access.authorizer import ALLOW_ALL
from coordd.access.builtin import ETCD_USER
from coordd.messages import acl as a
from coordd.messages import acl_query as aq
from coordd.messages import archive, client, datacenter, groups, key_quotas, key_versions, lock, mirror, two_phase
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages import query as q
from coordd.messages.acl import Grants
from coordd.messages.autopilot import Autopilot, SetAutopilot
from coordd.messages.coordinate import Coordinate
from coordd.messages.event import FireEvent, ListEvents
from coordd.messages.footprint import ALL_KEYS, Footprint
from coordd.messages.largest_prefixes import GetLargestPrefixes
from coordd.messages.prepared_query import (
    DeletePreparedQuery,
    FindPreparedQuery,
    ListPreparedQueries,
    PreparedQuery,
    PutPreparedQuery,
)
from coordd.messages.timeline import Before, ListTimeline
from coordd.messages.usage import GetUsage
from coordd.state.access.lookups import derived_policy_id
from coordd.state.keys.expiry import ExpiryScan
from coordd.state.machine import Machine
from coordd.types import ServerId
from tests.support.state.harness import hashed, result_of
from tests.unit.state.example_queries import with_examples
from tests.unit.state.growth.population import LARGE_LEASE, NOW, SERVERS, TERM, host, uuid


class Case(NamedTuple):
    item: Any
    """A query or command, or a function that returns one for the machine."""
    reason: str = ""
    """Why the cost grows faster than the result."""
    after: tuple[Any, ...] = ()
    """Commands, or functions as for `item`, that are applied first and are not counted."""
    fails: bool = False
    """Whether the command is refused."""
    reason_above: str = ""
    """As `reason`, but only above the thresholds."""


class Lookup(NamedTuple):
    """What the server reads from the state for a request, or for one of the leader's tasks."""

    run: Callable[[Machine], object]
    reason: str = ""
    after: tuple[Any, ...] = ()
    """As in `Case`."""


_PREFIX_INDEX = "the index of a prefix takes a scan of its keys, which is then cached"
_TIMELINE = "a page scans a window of fixed size, which is larger than these states"
_COUNT = "etcd's API returns the number of keys in the range; only the first page counts them"

LEASE = k.lease_session("7")
_INFO = archive.ArchiveInfo(1, 1, 0, 1, False)
_BEGIN = archive.BeginRestore("restore", _INFO)
_ROWS = archive.RestoreRows("restore", 0, msgspec.msgpack.encode([["kv", [["restored", 0, 1, 1, 0, 1, "", b""]]]]))
_FOLLOW = mirror.FollowKeys("keys/7/", "dc2", deletions=True)
_MOVE = groups.MoveKeys("moved/", "group")
_OFFER = datacenter.Offer("offered", "{}")
_JOIN = datacenter.JoinDatacenter("dc3", "c4", SERVERS, "dc1", "secret", shown_hash=hashed("dc3"), offer=_OFFER)


def _revision(machine: Machine) -> int:
    history = result_of(machine, k.HistoryInfo, k.GetHistory())
    return history.revision


def _lease_page(machine: Machine, lease: str) -> k.KvRead:
    """Return the read for a later page of a lease's keys, after another write."""
    return k.KvRead(k.ReadRange("a", "", _revision(machine) - 1, limit=5, skip=1, keys_only=True, lease=lease))


def _first_page(machine: Machine) -> mirror.CopyKeys:
    start, end = mirror.CopiedTo(stamp=machine.applied, upto="keys/7/"), mirror.CopiedTo("x:0", 71, 0, 8, "", True)
    part = mirror.CopyPart(start, end, 0, "x", (mirror.CopiedKey("keys/7/new", b""),), page=True, anew=True)
    return mirror.CopyKeys("keys/7/", "dc2", part)


def _own_prefix(machine: Machine) -> mirror.CopyKeys:
    start, end = mirror.CopiedTo(stamp=machine.applied, upto="own/"), mirror.CopiedTo("x:0", 71, 0, 8, "", True)
    part = mirror.CopyPart(start, end, 1, machine._rows.cluster_id(), (), page=True, anew=True)
    return mirror.CopyKeys("own/", "root", part)


def _decision(machine: Machine) -> c.DecideTransaction:
    steps = (c.Step(change=c.KvPut("keys/7/new", b"")),)
    return c.DecideTransaction(
        "t", machine.applied_term, machine.two_phase.shard_map_index, (("group", 1),), steps, (0,)
    )


_AS_GROUP = (
    groups.RemoveGroup("group"),
    groups.BelongTo("root", "c0", SERVERS, "dc1", "secret"),
    mirror.FollowKeys("own/", "root", deletions=True),
    _own_prefix,
)
_PREPARE = c.PrepareTransaction("t", (c.Step(change=c.KvPut("own/a", b"")),))
_PAUSE = two_phase.PauseCommits("backup", 1000)


def _created(table: str, key: str) -> Callable[[Machine], tuple[tuple[str, int], ...]]:
    return lambda machine: ((key, getattr(machine._rows, table).need(key).create_index),)


_QUERY_VARIANTS: list[q.Query | Case] = [
    q.KvGet("keys/7/plain"),
    q.KvGet("ttl/7", with_expiry=True),
    q.KvList("keys/", lasting=True),
    q.KvList("keys/7/"),
    q.KvList("keys/"),
    Case(q.KvList("keys/", after=""), reason_above=_PREFIX_INDEX),
    q.KvList("keys/", keys_only=True, separator="/"),
    q.KvList("", keys_only=True, separator="/"),
    Case(q.KvList("keys/", only_index=True), _PREFIX_INDEX),
    Case(
        q.KvList("keys/", keys_only=True, after="", containing="/7/"), "a search for a substring reads one page of keys"
    ),
    k.KvRead(k.ReadRange("keys/7/plain")),
    k.KvRead(k.ReadRange("keys/7/", "keys/70")),
    k.KvRead(k.ReadRange("keys/", "keys0", keys_only=True)),
    Case(k.KvRead(k.ReadRange("keys/", "keys0", limit=5)), _COUNT),
    Case(k.KvRead(k.ReadRange("keys/", "keys0", count_only=True)), _COUNT),
    k.KvRead(k.ReadRange("", "", lease=LEASE)),
    k.KvRead(k.ReadRange("", "", keys_only=True, lease=LARGE_LEASE)),
    Case(lambda machine: _lease_page(machine, LEASE), after=(c.KvPut("new", b""),)),
    Case(lambda machine: _lease_page(machine, LARGE_LEASE), after=(c.KvPut("new", b""),)),
    Case(k.ListKvEvents("quiet/", "quiet0", 300), _TIMELINE),
    k.KvRead(k.Choice((k.Compare("keys/7/", "version", ">", 0, end="keys/70"),), (k.ReadRange("keys/7/plain"),))),
    Case(lambda machine: k.KvRead(k.ReadRange("keys/7/", "keys/70", _revision(machine) - 1))),
    k.ListKvEvents("keys/7/plain", revision=300),
    Case(lambda machine: k.ListKvEvents("keys/7/", "keys/70", _revision(machine) - 1)),
    Case(k.ListKvEvents("keys/7/", "keys/70", 200), _TIMELINE),
    k.ListKvEvents("keys/7/", "keys/70", after_index=300),
    Case(k.GetHistory(), _PREFIX_INDEX),
    q.ListNodes(),
    q.ListNodes(uuid(7)),
    q.ListNodes(address="10.0.0.7"),
    Case(q.ListNodes(later=(("zone", "zone-7"),)), "extension fields are stored as JSON"),
    q.NodeCatalog("NODE-7"),
    q.ListServices(),
    Case(q.ListServices((("rack", "7"),)), "node metadata is stored as JSON"),
    q.ListServices(instances=True),
    q.ListServices(troubles=True),
    q.ListServices(troubles=True, loopback=True),
    q.ListServices(counts=True),
    q.ListServices(health_of=("service-7", "service-8")),
    q.ServiceHealth("service-7", times=True),
    q.ServiceHealth("service-7", after=""),
    q.ServiceHealth("common"),
    q.ServiceHealth("service-7", mesh=True),
    q.ServiceHealth("", address="10.1.0.7"),
    q.ServiceHealth("service-7", prepared="query-7"),
    q.ListInstances(),
    q.ListInstances(node="node-7"),
    q.ServiceHealth("common", node="node-7"),
    q.ListChecks(),
    q.ListChecks("node-7"),
    q.ListChecks("node-7", servers=True),
    q.ListChecks("node-7", after=""),
    q.ListChecks("node-7", "common"),
    q.ListChecks(service="service-7"),
    q.ListChecks(service="common"),
    q.ListChecks(status="critical"),
    q.ListChecks(status="critical", after=""),
    Case(q.ListChecks(ids=("check-7",)), "ids are unique per node, so it takes one lookup for each node"),
    q.ListCoordinates(),
    q.ListCoordinates("node-7"),
    q.ListSessions(),
    q.ListSessions("node-7"),
    q.ListSessions(id="session-7"),
    q.ListLocks(keys=True),
    q.ListLocks("lock-7", past=True, keys=True),
    q.ListLocks(prefix="none", after="", keys=True),
    lock.ListSessionLocks("waiter-7"),
    lock.GetLockGraph(),
    lock.GetLockGraph("none"),
    q.ListPolicies(),
    q.ListPolicies("policy-7"),
    q.ListPolicies(matching=("policy-id-7", "POLICY-8", derived_policy_id("unused-7"))),
    q.ListTokens(),
    q.ListTokens("token-7"),
    q.ListTokens(method="method-7"),
    q.ListTokens(matching=("TOKEN-7",)),
    q.ResolveToken(with_names=True, with_changes=True),
    aq.ListRoles(),
    aq.ListRoles("role-id-7"),
    aq.ListRoles(matching=("role-id-7", "ROLE-8")),
    aq.ExplainTokens(),
    aq.ExplainTokens("token-7"),
    aq.ListAuthMethods(),
    aq.ListAuthMethods("method-7"),
    aq.ListBindingRules(),
    aq.ListBindingRules("rule-7"),
    aq.ListBindingRules(method="method-7"),
    q.ReadTransaction(
        (
            c.Step(look=c.Look("key", "keys/7/", prefix=True)),
            c.Step(look=c.Look("node", "", uuid(7))),
            c.Step(look=c.Look("service", "node-7", "OWN")),
            c.Step(look=c.Look("check", "node-7", "check-7")),
        )
    ),
    ListPreparedQueries(),
    ListPreparedQueries(uuid(7)),
    FindPreparedQuery("query-7"),
    FindPreparedQuery("template-7-name"),
    ListEvents(),
    ListEvents("event-7"),
    Case(GetLargestPrefixes(), "it sums the sizes of all keys"),
    Case(GetUsage(), "it counts the distinct service names and the proxies"),
    mirror.ReadCopy("keys/7/", mirror.CopiedTo()),
    Case(mirror.ListCopies(), after=(_FOLLOW,)),
    Case(mirror.ListAside("keys/7/"), after=(_FOLLOW, _first_page)),
    Case(q.ReadPart((c.Step(look=c.Look("key", "own/a", optional=True)),)), after=_AS_GROUP),
    key_versions.ListVersions("keys/7/deleted", previous=True),
    key_versions.ListVersions("keys/7/", recurse=True),
    Case(key_versions.ListVersions("keys/", recurse=True, limit=5), "a page sorts the versions of its prefix"),
    Case(
        lambda machine: key_versions.ListVersions("keys/7/", True, machine.applied), after=(c.KvDeleteTree("keys/7/"),)
    ),
    Case(ListTimeline(limit=5), _TIMELINE),
    Case(ListTimeline(by="nobody"), _TIMELINE),
    Case(ListTimeline(service="service-7", limit=5), _TIMELINE),
    Case(ListTimeline(node="node-7", limit=5), _TIMELINE),
    Case(ListTimeline(lock="lock-7", limit=5), _TIMELINE),
    Case(ListTimeline(key="keys/7/", limit=5), _TIMELINE),
]
QUERIES = [
    *_QUERY_VARIANTS,
    *with_examples((), without={type(row.item if isinstance(row, Case) else row) for row in _QUERY_VARIANTS}),
]

COMMANDS: list[c.Command | Case] = [
    c.KvPut("keys/7/new", b""),
    c.KvPut("keys/7/new", b"", acquire="session-7"),
    c.KvPut("ttl/7", b"", ttl_ms=1_000, expires_at=8),
    c.ExpireKeys((("ttl/7", 7), ("ttl/8", 8))),
    c.KvDelete("keys/7/plain"),
    c.KvDeleteTree("keys/7/"),
    c.KvDeleteTree("keys/", in_parts=True),
    k.KvChange(k.Put("keys/7/new", b"", LEASE)),
    k.KvChange(k.Put("keys/7/new", b"", LARGE_LEASE)),
    k.KvChange(k.DeleteRange("keys/7/", "keys/70")),
    k.KvChange(k.Choice((k.Compare("keys/7/plain", "version", ">", 0),), (k.Put("keys/7/plain", b""),))),
    k.SetHistory(keep_ms=100_000),
    Case(lambda machine: k.CompactHistory(_revision(machine))),
    k.CapHistoryAllowance(0),
    c.Transaction((c.Step(c.Expect("key", "keys/7/plain"), c.KvPut("keys/7/new", b"")),)),
    host(999),
    host(7, "critical"),
    c.Register("renamed", "10.9.9.9", uuid(7), external=True),
    c.SetDrain("node-7", reason="new disk"),
    c.SetDrain("node-7", "common", "new disk"),
    c.Deregister("node-7"),
    c.Deregister("node-7", "common"),
    c.Deregister("node-7", check_id="check-7"),
    c.SetNodeStatus(TERM, (c.NodeStatus("node-7", "critical"),)),
    c.UpdateCoordinates((("node-7", Coordinate(height=1.0)),)),
    c.CreateSession("new", "node-7", ttl_ms=10_000),
    c.DestroySession("session-7"),
    c.DestroySession(LEASE),
    c.DestroySession(LARGE_LEASE),
    Case(lambda machine: c.ExpireSessions(TERM, _created("sessions", "waiter-7")(machine))),
    c.LockAcquire("new", "session-7"),
    Case(lambda machine: c.LockRelease("lock-7", machine._rows.locks.need("lock-7").token)),
    c.LockCancel("lock-7", "waiter-7"),
    c.AcquireLocks("session-8", (lock.WantedLock("lock-7"),), 1_000, refuse_circle=True),
    c.ReleaseLocks("session-7", ("lock-7",)),
    c.ForceLockRelease("lock-7", "it hangs"),
    c.RegisterClient("new"),
    c.ExpireClients(TERM, (1_000_007,)),
    c.RaiseFeatureLevel(TERM, 1),
    c.NoteLeader(TERM, "a", 5),
    c.NoteLeaderMove("", "b", "a has a slow disk"),
    c.SetServerStatus(ServerId("b#2"), "critical"),
    archive.RecordBackup(),
    key_versions.EnableVersions("leased/"),
    key_versions.DisableVersions("keys/"),
    key_versions.PurgeVersions("keys/7/deleted"),
    key_quotas.SetQuota("keys/7/", 1 << 20),
    Case(key_quotas.RemoveQuota("keys/"), after=(key_quotas.SetQuota("keys/", 1 << 20),)),
    c.BringPast(1, (Before(5, "node", "n0", "registered", "n0"),)),
    PutPreparedQuery(uuid(999), PreparedQuery("common", "new"), owner="token-7"),
    PutPreparedQuery("new", PreparedQuery("common", "new-", template=True)),
    DeletePreparedQuery(uuid(7)),
    FireEvent("new", "new"),
    SetAutopilot(Autopilot(min_quorum=3)),
    _BEGIN,
    Case(_ROWS, after=(_BEGIN,)),
    Case(archive.FinishRestore("restore", 1), after=(_BEGIN, _ROWS)),
    Case(archive.ClearRestore(), after=(_BEGIN, _ROWS)),
    Case(c.AclBootstrap("again", hashed("again")), fails=True),
    Case(a.AclStart("again", hashed("again")), fails=True),
    a.AclConfigure("allow"),
    c.AclPutPolicy("policy-7", "{}"),
    c.AclDeletePolicy("unused-7"),
    Case(c.AclDeletePolicy("policy-7"), fails=True),
    a.AclSetPolicy("new", "new", "{}"),
    a.AclSetPolicy("policy-id-7", "renamed", "{}"),
    a.AclRemovePolicy("policy-id-7"),
    a.AclRemovePolicy(derived_policy_id("unused-7")),
    a.AclSetRole("new", "new", grants=a.Grants(("policy-7",))),
    a.AclRemoveRole("role-id-7"),
    c.AclPutToken("new", hashed("new"), ("policy-7",)),
    a.AclSetToken("new", hashed("new"), grants=a.Grants(("policy-7",)), roles=("role-id-7",)),
    c.AclDeleteToken("token-7"),
    c.AclDeleteToken("admin-7"),
    Case(lambda machine: a.AclExpireTokens(TERM, _created("tokens", "token-7")(machine))),
    a.AclEnrol("new", hashed("new"), "new", "dc1", by="join"),
    a.AclEnrol("new", hashed("new"), "node-7", "dc1", by="join", proofs=("run-7",)),
    a.AclSetMethod("new", "jwt"),
    a.AclRemoveMethod("method-7"),
    a.AclSetBindingRule("new", "method-7", "role", "role-7"),
    a.AclRemoveBindingRule("rule-7"),
    datacenter.InviteDatacenter(hashed("invitation"), 10**18, _OFFER),
    _JOIN,
    datacenter.RenewDatacenter("dc2", "c2", SERVERS * 2),
    Case(datacenter.LeaveDatacenter("dc3"), after=(_JOIN,)),
    datacenter.LeaveDatacenter("dc2"),
    _FOLLOW,
    Case(_first_page, after=(_FOLLOW,)),
    Case(mirror.PromoteKeys("keys/7/", incomplete=True), after=(_FOLLOW,)),
    Case(mirror.UnfollowKeys("keys/7/"), after=(_FOLLOW,)),
    Case(mirror.ForgetAside("keys/7/"), after=(_FOLLOW, _first_page)),
    mirror.YieldKeys("keys/7/plain", "dc2", 1, "c2", "x:0"),
    groups.AddGroup("new", "dc1", "the secret of the new group", "a"),
    groups.RemoveGroup("group"),
    _MOVE,
    Case(_PREPARE, after=_AS_GROUP),
    Case(lambda machine: two_phase.ResolveIntent("t", machine.applied), after=(*_AS_GROUP, _PREPARE)),
    Case(_decision),
    Case(two_phase.ForgetCommits("group", ("t",)), after=(_decision,)),
    _PAUSE,
    Case(two_phase.ResumeCommits("backup"), after=(_PAUSE,)),
    Case(groups.EndMove("moved/"), after=(_MOVE,)),
    Case(groups.BelongTo("root", "c0", SERVERS, "dc1", "secret"), after=(groups.RemoveGroup("group"),)),
]

_SCANS = ExpiryScan("expires_at", 7), ExpiryScan("due_at", 8 * NOW)
"""A few of the keys are due."""


def _due_keys(machine: Machine) -> object:
    """Also read the first and a last chunk of a backlog of all keys."""
    size = machine.row_counts["key_expiries"]
    backlogs = [scan._replace(until=10**18) for scan in _SCANS]
    ends = backlogs[0]._replace(after=(size - 4, "")), backlogs[1]._replace(after=((size - 2) * NOW, ""))
    return [len(machine.due_keys(scan, 10)[0].keys) for scan in (*_SCANS, *backlogs, *ends)]


LEADER: dict[str, Lookup] = {
    "due_keys": Lookup(_due_keys),
    "count_due_keys": Lookup(lambda machine: [machine.count_due_keys(scan) for scan in _SCANS]),
    "oldest_events": Lookup(lambda machine: machine.oldest_events(0, 1)),  # a full scan has a limit above both sizes
    "required": Lookup(lambda machine: machine.required(host(7))),
    "required_to_renew": Lookup(lambda machine: machine.required_to_renew("session-7")),
    "renews_with_former_secret": Lookup(
        lambda machine: machine.renews_with_former_secret("former", LEASE, NOW),
        after=(a.AclSetToken("user", hashed("former"), method=ETCD_USER), c.AclPutToken("user", hashed("current"))),
    ),
    "changes_only_status": Lookup(
        lambda machine: machine.changes_only_status(msgspec.structs.replace(host(7, "critical"), services=()))
    ),
    "known_ids": Lookup(lambda machine: machine.known_ids(c.Deregister("node-7", "OWN", external=True))),
    "preceding": Lookup(lambda machine: machine.preceding(a.AclRemoveMethod("method-7"), TERM)),
    "node_limit_error": Lookup(lambda machine: machine.node_limit_error([c.CreateSession("new", "node-7")])),
    "may_need_space": Lookup(lambda machine: machine.may_need_space(c.DestroySession("session-7"))),
    "space_for": Lookup(lambda machine: machine.space_for(c.KvDeleteTree("keys/7/", in_parts=True)).total),
    "smaller_step": Lookup(lambda machine: machine.smaller_step(c.KvDeleteTree("keys/7/", in_parts=True), 1)),
    "count_small_tree": Lookup(lambda machine: machine.count_small_tree("keys/7/", lambda: False)),
    "sessions_alive": Lookup(lambda machine: machine.sessions_alive(("session-7",))),
    "has_session": Lookup(lambda machine: machine.has_session("session-7")),
    "held_key_count": Lookup(lambda machine: machine.held_key_count("session-7")),
    "session_ids": Lookup(Machine.session_ids),
    "session_owners": Lookup(Machine.session_owners),
    "clients_alive": Lookup(Machine.clients_alive),
    "node_names": Lookup(Machine.node_names),
    "nodes_alive": Lookup(lambda machine: machine.nodes_alive(("node-7",))),
    "drain_delays_reaping": Lookup(lambda machine: machine.drain_delays_reaping("node-7", 0)),
    "key_session": Lookup(lambda machine: machine.key_session("keys/7/plain")),
    "released_session": Lookup(lambda machine: machine.released_session(c.ForceLockRelease("lock-7", "why", 1))),
    "drain_reason": Lookup(lambda machine: machine.drain_reason("node-7", "common")),
    "critical_services": Lookup(Machine.critical_services),
    "critical_services_since": Lookup(Machine.critical_services_since),
    "restore_leftovers": Lookup(Machine.restore_leftovers),
    "offline_restore_time": Lookup(Machine.offline_restore_time),
    "is_restored_without_owner": Lookup(lambda machine: machine.is_restored_without_owner("node-7")),
    "proves_host": Lookup(lambda machine: machine.proves_host("node-7", ("a proof",))),
    "lives_for": Lookup(lambda machine: machine.lives_for("node-7", uuid(7), "run-7")),
    "lock_deadlines": Lookup(Machine.lock_deadlines),
    "last_delay_end": Lookup(Machine.last_delay_end),
    "lost_locks": Lookup(lambda machine: machine.lost_locks(("session-7",))),
    "token_expiry": Lookup(Machine.token_expiry),
    "has_expired": Lookup(lambda machine: machine.has_expired("token-7", NOW)),
    "expiring_tokens": Lookup(lambda machine: machine.expiring_tokens(0, 10**18 + 7)),
    "permissions_changed_at": Lookup(lambda machine: machine.permissions_changed_at("token-7")),
    "rules_of": Lookup(lambda machine: machine.rules_of("token-7")),
    "servers_that_left": Lookup(
        Machine.servers_that_left, "it scans the bounded timeline, only to remove a non-member"
    ),
    "has_policy": Lookup(lambda machine: machine.has_policy("policy-7")),
    "authorizer_with": Lookup(lambda machine: machine.authorizer_with(Grants(("policy-7",)), ("role-7",)).size),
    "policy_lengths": Lookup(lambda machine: [*machine.policy_lengths(("policy-7",), ("role-7",))]),
    "binding_rules": Lookup(lambda machine: machine.binding_rules("method-7", "", 65)),
    "datacenters": Lookup(Machine.datacenters),
    "groups": Lookup(Machine.groups),
    "shards": Lookup(Machine.shards),
    "has_versions": Lookup(lambda machine: machine.has_versions),
    "last_backup": Lookup(Machine.last_backup),
    "is_colocated_with": Lookup(lambda machine: machine.is_colocated_with("group")),
}
"""By method of `LeaderQueries`."""


def _authenticate(machine: Machine) -> object:
    return machine.authorizer("token-7") is not None


def _login(machine: Machine) -> object:
    queries: tuple[q.Query, ...] = aq.ListBindingRules(method="method-7"), aq.ListRoles(matching=("role-7",))
    return machine.accessor_is_free("new"), [machine.query(query, ALLOW_ALL).value for query in queries]


_TOKEN_ONLY = Lookup(_authenticate)
"""The request reads nothing from the state but its token, or carries a query or command from above."""

REQUESTS: dict[type, Lookup] = {
    client.Write: _TOKEN_ONLY,
    client.Read: _TOKEN_ONLY,
    client.Subscribe: _TOKEN_ONLY,
    client.Credit: _TOKEN_ONLY,
    client.Unsubscribe: _TOKEN_ONLY,
    client.Keepalive: _TOKEN_ONLY,
    client.RenewSession: Lookup(lambda machine: machine.required(client.RenewSession("session-7", ("waiter-7",)))),
    client.AgentBeat: Lookup(lambda machine: machine.required(client.AgentBeat("node-7", uuid(7), "run-7"))),
    client.ServersRequest: _TOKEN_ONLY,
    client.InfoRequest: Lookup(lambda machine: (machine.digest > 0, len(machine.row_counts))),
    client.BootstrapRequest: _TOKEN_ONLY,
    client.AddServerRequest: _TOKEN_ONLY,
    client.RemoveServersRequest: _TOKEN_ONLY,
    client.PromoteServerRequest: _TOKEN_ONLY,
    client.MoveServerRequest: _TOKEN_ONLY,
    client.ChangeKeyRequest: _TOKEN_ONLY,
    client.TransferRequest: _TOKEN_ONLY,
    client.LogRequest: _TOKEN_ONLY,
    client.HealthRequest: _TOKEN_ONLY,
    client.UpgradeRequest: _TOKEN_ONLY,
    archive.SaveRequest: _TOKEN_ONLY,  # it reads one chunk for each request, on a connection of its own
    archive.FollowLog: _TOKEN_ONLY,
    aq.Login: Lookup(_login),
    datacenter.Elsewhere: Lookup(lambda machine: machine.failing_over(q.ServiceHealth("", prepared="query-7"), "dc2")),
    datacenter.DatacentersRequest: Lookup(Machine.datacenters),
}

_WITH_INTENT = (*_AS_GROUP, _PREPARE)
_READS = (c.Step(c.Expect("key", "keys/7/plain", exists=True), look=c.Look("key", "keys/7/", prefix=True)),)
_LEASED_PAIR = q.KvPair("own/a", b"", 0, 1, 1, 1, 0, "absent")
TWO_PHASE: dict[str, Lookup] = {
    "has_intents": Lookup(lambda machine: machine.two_phase.has_intents, after=_WITH_INTENT),
    "intents": Lookup(lambda machine: machine.two_phase.intents(), after=_WITH_INTENT),
    "is_locked": Lookup(lambda machine: machine.two_phase.is_locked(Footprint(ALL_KEYS)), after=_WITH_INTENT),
    "blocks": Lookup(lambda machine: machine.two_phase.blocks(q.KvList("")), after=_WITH_INTENT),
    "is_root_secret": Lookup(lambda machine: machine.two_phase.is_root_secret("secret"), after=_AS_GROUP),
    "shard_map": Lookup(lambda machine: machine.two_phase.shard_map.owners(""), after=(_MOVE,)),
    "shard_map_index": Lookup(lambda machine: machine.two_phase.shard_map_index, after=(_MOVE,)),
    "paused_until": Lookup(lambda machine: machine.two_phase.paused_until, after=(_PAUSE,)),
    "last_commit_index": Lookup(lambda machine: machine.two_phase.last_commit_index, after=(_decision,)),
    "is_persistent": Lookup(lambda machine: machine.two_phase.is_persistent(_LEASED_PAIR)),
    "commit_of": Lookup(lambda machine: machine.two_phase.commit_of("group", "t"), after=(_decision,)),
    "commit_ids": Lookup(lambda machine: machine.two_phase.commit_ids(), after=(_decision,)),
    "has_commits": Lookup(lambda machine: machine.two_phase.has_commits, after=(_decision,)),
    "denied_reads": Lookup(lambda machine: machine.two_phase.denied_reads(_READS, ALLOW_ALL)),
    "read": Lookup(lambda machine: machine.two_phase.read(c.Transaction(_READS), ALLOW_ALL)),
}
