"""Logs of every feature level with what came of them, kept for all later versions (rule 93).

`python -m tests.unit.state.recording` writes `recorded/level-<SUPPORTED>.jsonl` for the newest level, once: a file that is
there is never written again, because it says what servers of released versions hold in their states. Each line is one
entry: index, term, kind of command, the entry (hexadecimal), its result (JSON) and the digest of the state behind it.

A new level adds to `STORY` whatever is new, in every way it can end, and records. See `recorded/README.md`.
"""

import hashlib
import random
import sys
import zlib
from collections.abc import Iterable, Iterator
from functools import reduce
from pathlib import Path
from typing import Any, get_args
from unittest.mock import patch

import msgspec

from coordd.errors import UnsupportedError
from coordd.messages import acl as a
from coordd.messages import command as c
from coordd.messages import drain, key_versions, levels, two_phase
from coordd.messages import keyspace as k
from coordd.messages.archive import ArchiveInfo, BeginRestore, ClearRestore, FinishRestore, RecordBackup, RestoreRows
from coordd.messages.autopilot import Autopilot, SetAutopilot
from coordd.messages.command import Failure
from coordd.messages.coordinate import Coordinate
from coordd.messages.datacenter import (
    InviteDatacenter,
    JoinDatacenter,
    LeaveDatacenter,
    Offer,
    RenewDatacenter,
    ServerElsewhere,
)
from coordd.messages.entry import COMMAND, NOOP_ENTRY, decode_command, encode_configuration
from coordd.messages.event import FireEvent
from coordd.messages.groups import AddGroup, BelongTo, EndMove, MoveKeys, RemoveGroup
from coordd.messages.lock import LockUser, WantedLock
from coordd.messages.mirror import (
    CopiedKey,
    CopiedTo,
    CopyKeys,
    CopyPart,
    FollowKeys,
    ForgetAside,
    PromoteKeys,
    UnfollowKeys,
    YieldKeys,
)
from coordd.messages.prepared_query import DeletePreparedQuery, PreparedQuery, PutPreparedQuery
from coordd.messages.refusals import Refused
from coordd.messages.timeline import Before
from coordd.state.commands import Result
from coordd.state.machine import Machine
from coordd.state.refusals import stored
from coordd.types import Configuration, Member, ServerId, Term
from tests.support.error_texts import without_reasons
from tests.support.state.harness import LOCK_FLAGS, SECOND, entry
from tests.unit.state import (
    story_authors,
    story_history_cap,
    story_join_policies,
    story_revocations,
    story_session_owners,
    story_teams,
)
from tests.unit.state.random_logs import random_command, random_steps

DIRECTORY = Path(__file__).with_name("recorded")
RULES = '{"key": {"web/": "write", "web/secret": "deny"}, "service": {"": "read"}, "operator": "read"}'
SERVERS = tuple(
    Member(ServerId(f"{name}#{'0' * 32}"), f"10.0.0.{n}:8310", f"10.0.0.{n}:8311", name * 40, voter=name != "c")
    for n, name in enumerate("abc", start=1)
)

KEYS: list[c.Command] = [
    c.KvPut("a", b"1", flags=7),
    c.KvPut("a", b"2", flags=(1 << 64) - 1),
    c.KvPut("a", b"3", cas=0),
    c.KvPut("b/1", bytes(range(256)), cas=0),
    c.KvPut("b/1", b"", cas=6),
    c.KvPut("", b"no key"),
    c.KvPut("k" * 512, b"the longest"),
    c.KvPut("k" * 513, b"too long below level 3"),
    c.KvPut("k" * 2049, b"too long"),
    c.KvPut("ключ", "значение".encode()),
    c.KvDelete("a", cas=1),
    c.KvDelete("a"),
    c.KvDelete("a"),
    c.KvPut("a", b"again"),
    c.KvPut("b/2", b""),
    c.KvDeleteTree("b/"),
    c.KvDeleteTree("nothing"),
]
CATALOG: list[c.Command] = [
    c.Register(
        "n1",
        "10.1.0.1",
        node_id="11111111-1111-1111-1111-111111111111",
        meta={"rack": "1", "os": "linux"},
        tagged_addresses={"wan": "192.0.2.1"},
        services=(
            c.ServiceDefinition(
                "web1", "web", ("v1", "blue"), "10.1.0.9", 80, {"m": "x"}, {"wan": ("192.0.2.1", 8080)}, 5, 2, True
            ),
            c.ServiceDefinition("db", "Db"),
        ),
        checks=(
            c.CheckDefinition("mem", "Memory", "passing", output="12 %", notes="node", type="script"),
            c.CheckDefinition(
                "web1:http", "HTTP", "warning", "web1", "slow", type="http", interval="10s", timeout="1s"
            ),
        ),
    ),
    c.Register("n2", "10.1.0.2"),
    c.Register("n2", "10.1.0.22", skip_node_update=True, services=(c.ServiceDefinition("web2", "web"),)),
    c.Register("", "10.1.0.3"),
    c.Register("n3", "10.1.0.3", checks=(c.CheckDefinition("x", "X", service_id="missing"),)),
    c.SetNodeStatus(2, (c.NodeStatus("n1", "passing", "beats"), c.NodeStatus("n2", "critical", "silent"))),
    c.SetNodeStatus(1, (c.NodeStatus("n1", "critical"),)),
    c.Deregister("n1", check_id="mem"),
    c.Deregister("n1", service_id="db"),
    c.Deregister("nobody"),
    c.Register("N1", "10.1.0.1", services=(c.ServiceDefinition("web1", "web", ("v2",)),)),
]
UUIDS = [f"{n}{n}{n}{n}{n}{n}{n}{n}-0000-0000-0000-000000000000" for n in range(10)]
EXTERNAL: list[c.Command] = [
    c.Register(
        "ext",
        "10.1.9.1",
        UUIDS[2],
        services=(c.ServiceDefinition("proxy", "web-proxy"), c.ServiceDefinition("native", "native")),
        checks=(c.CheckDefinition("tcp", "TCP", "passing"),),
        service_details=(
            c.ServiceDetails("proxy", "connect-proxy", "web", '{"Proxy":{"DestinationServiceName":"web"}}'),
            c.ServiceDetails("native", mesh_for="native"),
        ),
        check_details=(c.CheckDetails("tcp", '{"TCP":"10.1.9.1:80","Interval":"10s"}'),),
        external=True,
    ),
    c.Register("EXT", "10.1.9.2", UUIDS[2], external=True),
    c.Register("ext", "", skip_node_update=True, services=(c.ServiceDefinition("proxy", "web-proxy"),), external=True),
    c.Register(
        "ext", "", skip_node_update=True, services=(c.ServiceDefinition("native", "native", address="10.1.9.7"),)
    ),
    c.Register("ext", "10.1.9.2", UUIDS[3], external=True),
    c.Register("ext", "http://10.1.9.8", UUIDS[3], external=True),
    c.Register("nowhere", "", skip_node_update=True, external=True),
    c.Register("renamed", "10.1.9.3", UUIDS[2], external=True),
    c.UpdateCoordinates((("ext", Coordinate((0.1,) * 8, 1.5, 0.0, 0.001)), ("nobody", Coordinate()))),
    c.UpdateCoordinates((("ext", Coordinate((0.1,))),)),
    c.Register("x", "10.1.9.6", service_details=(c.ServiceDetails("s", "k" * 129),)),
    c.Register("x", "10.1.9.6", check_details=(c.CheckDetails("s", "k" * 8193),)),
    c.Register("tagged", "10.1.9.5", services=(c.ServiceDefinition("i" * 512, "t", ("t" * 8192, *"ab" * 200)),)),
    c.Register("tagged", "10.1.9.5", services=(c.ServiceDefinition("i", "t", ("t" * 8192,) * 9),)),
    c.Register("tagged", "10.1.9.5", services=(c.ServiceDefinition("i" * 513, "t"),)),
    c.Register("10.1.9.4:80 ü", "10.1.9.4", external=True),
    c.Register(
        "tagged", "10.1.9.5", services=(c.ServiceDefinition("i" * 512, "t", ("t" * 8192, *"ab" * 200), port=1),)
    ),
]
WEB = c.ServiceDefinition("w", "web")
FIELDS: list[c.Command] = [
    c.Register(
        "f",
        "10.1.7.1",
        services=(WEB,),
        later_fields=(c.LaterFields("service", "w", {"b": True, "a": ("x",), "m": {"k": "v"}}),),
    ),
    c.Register(
        "f",
        "10.1.7.1",
        services=(WEB,),
        later_fields=(c.LaterFields("service", "w", {"a": ("x",), "m": {"k": "v"}, "b": True}),),
    ),
    c.Register("f", "10.1.7.1", services=(WEB,), later_fields=(c.LaterFields("service", "w", {"b": 1}),)),
    c.Register("f", "10.1.7.1", services=(WEB,), later_fields=(c.LaterFields("service", "w", {"b": "t" * 8192}),)),
    c.Register("f", "10.1.7.1", services=(WEB,)),
    c.Register(
        "f", "10.1.7.1", services=(WEB,), later_fields=(c.LaterFields("service", "w", {"b": "removed with it"}),)
    ),
    c.Deregister("f", service_id="w"),
    c.Register("f", "10.1.7.1", services=(WEB,), later_fields=(c.LaterFields("service", "w", {"b": "stays"}),)),
    c.Register(
        "f",
        "10.1.7.1",
        checks=(c.CheckDefinition("c", "c"),),
        later_fields=(c.LaterFields("check", "c", {"x": 1}), c.LaterFields("node", "", {"y": "z"})),
    ),
    c.Register("f", "", skip_node_update=True, later_fields=(c.LaterFields("node", "", {"y": "passed over"}),)),
]
RUNS: list[c.Command] = [
    c.Register("h1", "10.1.8.1", UUIDS[4], run=c.AgentRun("r1")),
    c.Register("h1", "10.1.8.1", UUIDS[4], services=(c.ServiceDefinition("a", "a"),), run=c.AgentRun("r2", ("r1",))),
    c.Register("h1", "10.1.8.1", UUIDS[4], run=c.AgentRun("r1")),
    c.Register("h1", "10.1.8.1", UUIDS[4], run=c.AgentRun("r1", insists=True)),
    c.Register("h1", "10.1.8.2", UUIDS[4], run=c.AgentRun("r2", ("r1",))),
    c.Register("h1", "", skip_node_update=True, checks=(c.CheckDefinition("old", "", service_id="a"),)),
    c.Register("h1", "", skip_node_update=True, checks=(c.CheckDefinition("new", ""),), removed_checks=("old", "none")),
    c.Register("h1", "", skip_node_update=True, removed_checks=("",)),
    c.Register("h1", "10.1.8.2", UUIDS[5], run=c.AgentRun("other")),
    c.Deregister("h1", service_id="a", run="r2"),
    c.Register("h2", "10.1.8.1", UUIDS[4], run=c.AgentRun("r3", ("r1",))),
    c.Register("h2", "10.1.8.1", UUIDS[4], run=c.AgentRun("")),
    c.Deregister("h2", run="r3"),
]
SESSIONS: list[c.Command] = [
    c.CreateSession("s1", "n1", "first", ttl_ms=10_000, lock_delay_ms=2_000),
    c.CreateSession("s2", "", ttl_ms=10_000, lock_delay_ms=0, behavior="delete", node_checks=()),
    c.CreateSession("s3", "n1", node_checks=("serfHealth",), service_checks=("web1:http",)),
    c.CreateSession("s1", "n1"),
    c.CreateSession("s4", "n2"),
    c.CreateSession("s4", "", ttl_ms=999, node_checks=()),
    c.CreateSession("s4", "n1", lock_delay_ms=120_000),
    c.KvPut("lock", b"held", acquire="s1"),
    c.KvPut("lock", b"not for you", acquire="s2"),
    c.KvPut("lock", b"not yours", release="s2"),
    c.KvPut("gone", b"with its session", acquire="s2"),
    c.KvPut("lock", b"free", release="s1"),
    c.KvPut("lock", b"again", acquire="s1"),
    c.KvPut("lock", b"nobody", acquire="s9"),
    c.DestroySession("s2"),
    c.DestroySession("s9"),
    c.ExpireSessions(1, (("s1", 1),)),
    c.ExpireSessions(2, (("s1", 1), ("s9", 1))),
    c.CreateSession("s5", "", ttl_ms=86_400_000, node_checks=(), ttl="24h"),
    c.CreateSession("s6", "", ttl_ms=10_000, node_checks=(), ttl="0" * 63 + "10s"),
]
LOCKS: list[c.Command] = [
    c.LockAcquire("l", "s1"),
    c.LockAcquire("l", "s3"),
    c.LockAcquire("l", "s3", wait_ms=60_000),
    c.LockAcquire("l", "s4", wait_ms=1_000),
    c.LockAcquire("l", "s1"),
    c.LockAcquire("l", "s9"),
    c.LockRelease("l", 1),
    c.LockCancel("l", "s9"),
    c.KvPut("fenced", b"late", fence=c.Fence("l", 1)),
    c.KvDelete("fenced", fence=c.Fence("l", 1)),
    c.KvPut("k/.lock", b"", acquire="s1"),
    c.LockAcquire("k", "s4", wait_ms=60_000),
    c.KvPut("k/.lock", b"", release="s1"),
    c.KvPut("k/.lock", b"", acquire="s1"),
    c.LockCancel("k", "s4"),
    c.KvPut("k/.lock", b"{}", flags=0xE0F69A2BAA414DE0),
    c.LockAcquire("k", "s4"),
    c.KvDeleteTree("k/"),
]
CLIENTS: list[c.Command] = [
    c.RegisterClient("by index"),
    c.RegisterClient("drawn", 4_611_686_018_427_387_904),
    c.RegisterClient("drawn", 4_611_686_018_427_387_904),
    c.RegisterClient("x" * 257),
    c.ExpireClients(1, (4_611_686_018_427_387_904,)),
    c.ExpireClients(2, (4_611_686_018_427_387_904, 17)),
    c.ExpireClients(2, ()),
]
ACL: list[c.Command] = [
    c.AclPutPolicy("web", RULES, "for the web"),
    c.AclPutPolicy("web", "{}"),
    c.AclPutPolicy("bad", "{"),
    c.AclPutPolicy("bad name!", "{}"),
    c.AclPutToken("t1", b"\1" * 32, ("web",), "one"),
    c.AclPutToken("t1", b"", ("web",), "renamed"),
    c.AclPutToken("t2", b"\1" * 32),
    c.AclPutToken("t3", b"\3" * 32, ("missing",)),
    c.AclPutToken("t3", b"short"),
    c.AclPutToken("t4", b"\4" * 32, tuple(f"p{n}" for n in range(65))),
    c.AclBootstrap("root", b"\2" * 32),
    c.AclBootstrap("again", b"\5" * 32),
    c.AclDeletePolicy("web"),
    c.AclDeletePolicy("web"),
    c.AclDeleteToken("t1"),
    c.AclDeleteToken("t1"),
    c.AclDeletePolicy("web"),
]
TRANSACTIONS: list[c.Command] = [
    c.Transaction((c.Step(change=c.KvPut("t", b"1", cas=0)), c.Step(look=c.Look("key", "t")))),
    c.Transaction((c.Step(change=c.KvDelete("t")), c.Step(c.Expect("key", "t", index=1), c.KvPut("t", b"2")))),
    c.Transaction((c.Step(change=c.Register("n1", "10.1.0.1")), c.Step(look=c.Look("check", "n1", "mem")))),
    c.Transaction((c.Step(look=c.Look("node", "RENAMED")), c.Step(look=c.Look("node", "", UUIDS[4])))),
]
PREPARED: list[c.Command] = [
    PutPreparedQuery("q1", PreparedQuery("web", "all", tags=("v1", "!v2"), node_meta={"b": "2", "a": "1"}, ttl="10s")),
    PutPreparedQuery("q1", PreparedQuery("web", "all", only_passing=True), create=False),
    PutPreparedQuery("q2", PreparedQuery("${name.suffix}", "geo-", template=True, regexp="[")),
    PutPreparedQuery("q3", PreparedQuery("web")),
    PutPreparedQuery("q3", PreparedQuery("web", session="s4")),
    PutPreparedQuery("q4", PreparedQuery("web", "lent"), secret_hash=b"\x0c" * 32),
    PutPreparedQuery("q4", PreparedQuery("web", "lent", token="t1")),
    PutPreparedQuery(UUIDS[0], PreparedQuery("web", "owned"), owner="t1"),
    DeletePreparedQuery("q2"),
    DeletePreparedQuery("q2"),
    FireEvent("e1", "deploy", b"v2", "^web", "api", "v1"),
    FireEvent("e2", "deploy", bytes(512)),
    SetAutopilot(Autopilot(True, min_quorum=3, disable_upgrade_migration=True), cas=0),
    SetAutopilot(Autopilot(), cas=0),
    SetAutopilot(Autopilot(), admit=True),
    SetAutopilot(Autopilot(min_quorum=3)),
    BeginRestore("r", ArchiveInfo(1, 1, 0, 99, False)),
    ClearRestore(),
    BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)),
    RestoreRows("r", 1, b""),
    FinishRestore("r", 7),
    ClearRestore(),
]
GRANTS = a.Grants(
    ("builtin/global-read-only", "p-new"),
    (a.ServiceIdentity("web"), a.ServiceIdentity("db", ("dc9",), here=False)),
    (a.NodeIdentity("n1", "dc1"),),
)
MAX_TOKEN = a.AclSetToken("t5", b"\7" * 32, "all", False, GRANTS, ("r1",), True, 9 * 10**18, "", "sealed", "key")
CONSUL_ACL: list[c.Command] = [
    a.AclConfigure("allow"),
    a.AclConfigure(),
    a.AclStart("root2", b"\6" * 32, "Bootstrap Token"),
    a.AclSetPolicy("p1", "p-old", '{"key_prefix": {"": "list"}, "acl": "read"}', 'key_prefix "" { policy = "list" }'),
    a.AclSetPolicy("p1", "p-new", '{"agent": {"n1": "write"}}', description="renamed", datacenters=("dc1", "dc2")),
    a.AclSetPolicy("p2", "p-new", "{}"),
    a.AclSetPolicy("p2", "p-other", "{"),
    a.AclSetPolicy("p2", "global-management", "{}"),
    a.AclSetRole("r1", "role", "a role", GRANTS),
    a.AclSetRole("r2", "role"),
    a.AclSetRole("r2", "other", grants=a.Grants(("missing",))),
    MAX_TOKEN,
    a.AclSetToken("t5", b"", "changed", grants=a.Grants(("p-new",)), roles=("r1",)),
    a.AclSetToken("j1", b"\x0d" * 32, method="builtin/join-once"),
    a.AclEnrol("e1", b"\x0e" * 32, "n77", "dc1", by="j1"),
    a.AclEnrol("e2", b"\x0f" * 32, "n78", "dc1", by="j1"),
    a.AclSetToken("t6", b"\x08" * 32, roles=("missing",)),
    a.AclSetToken("t7", b"\x09" * 32, grants=a.Grants(("global-management",))),
    a.AclSetToken("t9", b"\x10" * 32, grants=a.Grants(("p-new", "builtin/agent", "p-new"))),
    a.AclSetMethod("login", "jwt", "by JWT", "Login", 3_600_000, "local", '{"BoundIssuer": "x"}'),
    a.AclSetMethod("login", "jwt", config="[]"),
    a.AclSetBindingRule("b1", "login", "role", "role", "value.team == web", "for the web"),
    a.AclSetBindingRule("b2", "missing", "role", "role"),
    a.AclSetToken("t8", b"\x0a" * 32, method="login"),
    a.AclRemovePolicy("p1"),
    a.AclRemovePolicy("p1"),
    a.AclRemoveRole("r1"),
    a.AclRemoveBindingRule("b1"),
    a.AclRemoveMethod("login"),
    a.AclExpireTokens(1, (("t5", 1),)),
]
LEVELS: list[c.Command] = [c.RaiseFeatureLevel(1, levels.SUPPORTED), c.RaiseFeatureLevel(2, levels.SUPPORTED)]
STORY = [
    *LEVELS,
    *KEYS,
    *CATALOG,
    *EXTERNAL,
    *FIELDS,
    *RUNS,
    *TRANSACTIONS,
    *SESSIONS,
    *LOCKS,
    *PREPARED,
    *CLIENTS,
    *ACL,
]
"""Run in term 2 from index 4 on, half a second apart."""


def index_of(command: c.Command) -> int:
    return 4 + STORY.index(command)


STORY += [
    c.KvPut("fenced", b"in time", fence=c.Fence("l", index_of(c.LockAcquire("l", "s1")))),
    c.LockRelease("l", index_of(c.LockAcquire("l", "s1"))),  # s4 has waited too long, s3 gets it
    c.LockAcquire("l", "s1", wait_ms=60_000),
    c.LockCancel("l", "s1"),
    c.LockAcquire("l", "s1", wait_ms=60_000),
    c.DestroySession("s3"),
    c.ExpireSessions(2, (("s1", index_of(SESSIONS[0])),)),
    c.LockAcquire("l", "s4"),  # delayed
    c.KvPut("lock", b"delayed", acquire="s4"),
    c.Deregister("n1"),
    *CONSUL_ACL,
]
STORY += [
    a.AclStart("root3", b"\x0b" * 32, reset=index_of(c.AclBootstrap("root", b"\2" * 32))),
    a.AclExpireTokens(2, (("t5", index_of(MAX_TOKEN)), ("t9", 1))),
    a.AclSetToken("j2", b"\x11" * 32, method="builtin/join"),
    a.AclEnrol("e3", b"\x12" * 32, "N77", "dc1", by="j2"),
    c.Register("n77", "10.1.0.77", run=c.AgentRun("run77")),
    a.AclEnrol("e4", b"\x13" * 32, "n77", "dc1", by="j2"),
    a.AclEnrol("e4", b"\x13" * 32, "N77", "dc1", by="j2", proofs=("run77",)),
    PutPreparedQuery("q5", PreparedQuery("web", "named"), owner="t1"),
    PutPreparedQuery("OWNED", PreparedQuery("web", "named")),
    DeletePreparedQuery(UUIDS[0]),
    BeginRestore("last", ArchiveInfo(1, 1, 0, 1, False)),
    RestoreRows("last", 0, msgspec.msgpack.encode([["kv", [["restored", 0, 1, 1, 0, 1, "", b"1"]]]])),
    FinishRestore("last", 1),
    ClearRestore(),
    c.KvDeleteTree("restored", in_parts=True),
    c.CreateSession("early", "", ttl_ms=10_000, lock_delay_ms=0, node_checks=()),
    c.CreateSession("unheard", "", ttl_ms=10_000, lock_delay_ms=0, node_checks=()),
    c.LockAcquire("e", "early"),
    c.LockAcquire("u", "unheard"),
    c.ExpireSessions(2, (("early", 1),), early=True),
]
STORY += [
    c.ExpireSessions(2, (("early", index_of(STORY[-5])),), early=True),
    *12 * [ClearRestore()],
    BeginRestore("sessions", ArchiveInfo(1, 1, 0, 1, False)),
    RestoreRows("sessions", 0, msgspec.msgpack.encode([["kv", [["restored", 0, 1, 1, 0, 1, "unheard", b"1"]]]])),
    FinishRestore("sessions", 1),
    ClearRestore(),
    c.CreateSession("next", "", ttl_ms=10_000, node_checks=()),
    c.LockAcquire("e", "next"),
    c.LockAcquire("u", "next"),
    c.KvPut("restored/2", b""),
    c.KvDeleteTree("restored", in_parts=True),
]
MANY = [c.KvPut(f"many/{number:03}", b"") for number in range(256)]
"""As many keys as one command releases or deletes."""
ENDING = [c.CreateSession(name, "", ttl_ms=10_000, behavior="delete", node_checks=()) for name in ("e1", "e2", "e3")]
STORY += ENDING
STORY += [
    c.Transaction(tuple(c.Step(change=msgspec.structs.replace(one, acquire="e1")) for one in MANY)),
    c.KvPut("many/e3", b"", acquire="e3"),
    c.ExpireSessions(2, tuple((one.id, index_of(one)) for one in ENDING)),
    c.DestroySession("e2"),
    c.Transaction(tuple(c.Step(change=one) for one in MANY)),
    c.KvPut("many/more", b""),
    c.KvDeleteTree("many/", in_parts=True),
    c.KvDeleteTree("many/", in_parts=True),
]
ATTACHED = k.Put("h/3", b"3", "leased")
HISTORY: list[c.Command] = [
    k.KvChange(k.Put("h/0", b"too early")),
    k.SetHistory(keep_bytes=0),
    k.SetHistory(first_use=True),
    k.SetHistory(first_use=True),
    c.KvPut("h/1", b"1"),
    c.KvPut("h/1", b"1"),
    k.KvChange(k.Put("h/1", b"1", previous=True)),
    k.KvChange(k.Put("h/2")),
    c.CreateSession("leased", "", ttl_ms=10_000, lock_delay_ms=0, behavior="delete", node_checks=()),
    k.KvChange(ATTACHED),
    k.KvChange(k.Put("h/3", lease=None)),
    k.KvChange(k.Put("h/4", b"4", "nobody")),
    k.KvChange(
        k.Choice(
            (k.Compare("h/1", "version", ">", 1), k.Compare("h/", "lease", "!=", lease="x", end="h0")),
            (k.Put("h/5", b"5"), k.ReadRange("h/", "h0"), k.Choice((k.Compare("h/5", "value", "="),), (), (ATTACHED,))),
        )
    ),
    k.KvChange(k.Choice((k.Compare("h/9", "create", "="),), (ATTACHED, k.DeleteRange("h/", "h0")))),
    c.DestroySession("leased"),
    k.KvChange(k.DeleteRange("h/1", "h/3", previous=True)),
    k.KvChange(k.DeleteRange("h/1", "h/3")),
]
STORY += [  # from level 16 on, enabling the history recreates the deleted key of a held lock
    c.CreateSession("keyless", "", ttl_ms=10_000, lock_delay_ms=0, node_checks=()),
    c.LockAcquire("keyless", "keyless"),
    c.KvDelete("keyless/.lock"),
]
STORY += [*HISTORY, c.DestroySession("keyless")]
STORY += [
    k.CompactHistory(index_of(HISTORY[-2])),
    k.CompactHistory(index_of(HISTORY[-2])),
    k.CompactHistory(1 << 40),
    k.KvChange(k.ReadRange("", "", index_of(HISTORY[4]))),
    *MANY,
    k.SetHistory(keep_ms=100_000),
    *MANY,
    c.KvDeleteTree("many/", in_parts=True, until=3),
    c.KvDeleteTree("many/", in_parts=True),
    BeginRestore("anew", ArchiveInfo(1, 1, 0, 1, False)),
    FinishRestore("anew", 0),
    k.SetHistory(enabled=False),
    c.KvPut("h/6", b""),
    k.SetHistory(),
]

L5 = [c.CreateSession(f"l{n}", "", ttl_ms=10_000, lock_delay_ms=n * 500, node_checks=()) for n in range(5)]
"""Sessions that hold and wait for locks of every kind."""
USER = LockUser("host", "me", 7, "nightly job")


def wants(session: int, *locks: WantedLock, wait_ms: int = 60_000, refuse: bool = False) -> c.AcquireLocks:
    return c.AcquireLocks(f"l{session}", locks, wait_ms, USER, refuse)


A, B, SHARED, PLACE = WantedLock("a5"), WantedLock("b5"), WantedLock("a5", shared=True), WantedLock("c5", places=2)
STORY += [
    *L5,
    wants(0, A),
    wants(1, SHARED),
    wants(2, SHARED),
    wants(3, A, B),
    wants(0, SHARED),  # to hold it shared: the two others come in
    wants(1, A),  # to have it alone, when the others are gone
    wants(2, A),  # refused: one waits for that already
    c.ReleaseLocks("l0", ("a5",)),
    c.ReleaseLocks("l2", ("a5", "nothing")),
    c.ReleaseLocks("l2", ("a5",)),
    wants(4, B, A, wait_ms=0),
    c.ReleaseLocks("l1", ("a5",)),  # both go to l3
    wants(1, PLACE),
    wants(2, PLACE),
    wants(4, PLACE),
    wants(4, WantedLock("c5", places=3)),
    wants(3, PLACE, refuse=True),
    wants(1, A, refuse=True),  # refused: l3 waits for l1
    c.ForceLockRelease("a5", "it hangs"),
    c.ForceLockRelease("a5", "it hangs"),
    wants(3, A),
    c.ForceLockRelease("c5", "both"),
    c.ReleaseLocks("l1", ("c5",)),
    c.LockAcquire("old5", "l2"),
    c.ForceLockRelease("old5", "its session ends"),
    c.DestroySession("l4"),
    c.KvPut("b5/.lock", b"", acquire="l0"),
    c.DestroySession("l3"),
    wants(0, WantedLock("e5")),
    c.KvPut("e5/.lock", b"leader 1", acquire="l0"),
    c.ReleaseLocks("l0", ("e5",)),
    wants(1, WantedLock("e5")),  # its key does not show what the one before has written
    c.CreateSession(k.lease_session("5f"), "", "etcd", 10_000, 0, "delete", ()),
    k.KvChange(k.Put("d5/5f", b"", k.lease_session("5f"))),
    c.LockAcquire("d5", "l1", 1_000),
    c.DestroySession(k.lease_session("5f")),
    a.AclSetPolicy("p5", "ranges", '{"key_range": {"app/\\u0000app0": "write-only"}}'),
    a.AclConfigure(disabled=True),
    a.AclConfigure(),
    *4 * [c.ExpireClients(2, ())],
]

L6 = [c.CreateSession(k.lease_session(n), "", "etcd", 10_000, 0, "delete", ()) for n in "678"]
"""Leases whose claims have one order with those who wait, from level 6 on."""


def claims(name: str, number: str) -> k.KvChange:
    return k.KvChange(k.Put(f"{name}/{number}", b"", k.lease_session(number)))


E, F, G = WantedLock("e6"), WantedLock("f6"), WantedLock("g6", shared=True)
STORY += [
    *L6,
    wants(0, E),
    claims("e6", "6"),
    wants(1, E, F),
    claims("f6", "7"),  # waits for l1, for whom it is kept
    c.ReleaseLocks("l0", ("e6",)),
    claims("e6", "8"),
    c.KvPut("e6/.lock", b"data"),
    k.KvChange(k.DeleteRange("e6/6")),
    c.KvDelete("e6/.lock"),
    c.ReleaseLocks("l1", ("e6", "f6")),
    wants(0, G),
    claims("g6", "6"),
    wants(1, G),
    c.ReleaseLocks("l0", ("g6",)),
    c.DestroySession(k.lease_session("6")),
]

P7, T7 = a.AclSetPolicy("p7", "seven", "{}"), a.AclSetToken("t7", b"\x17" * 32)
"""Changed only as they were read, from level 7 on."""
STORY += [
    msgspec.structs.replace(P7, cas=1),
    msgspec.structs.replace(P7, cas=0),
    msgspec.structs.replace(P7, cas=0),
    msgspec.structs.replace(T7, cas=1),
    msgspec.structs.replace(T7, cas=0, sealed="s", key="k"),
    msgspec.structs.replace(T7, cas=0),
    T7,
    a.AclSetToken("t7", b"", "the same secret"),
    BeginRestore("r7", ArchiveInfo(1, 1, 0, 6, True, "", "an earlier cluster")),
    ClearRestore(),
    ClearRestore(),
    c.KvPut("held7", b"", acquire="l0"),
    c.ForceLockRelease("held7", "there is no such lock"),
    c.ForceLockRelease("held7", "its host is down", of_key=True),
    c.ForceLockRelease("held7", "again", of_key=True),
    c.NoteLeader(2, "alpha"),
    c.NoteLeader(1, "beta"),
    c.NoteLeader(2, "alpha", 3 * SECOND),
    c.NoteLeader(2, "alpha", 1 << 63),
]
D7 = JoinDatacenter("dc2", "c2", (ServerElsewhere("10.2.0.1:8311", "k" * 40),), "recorded", "token")
STORY += [
    InviteDatacenter(hashlib.sha256(b"secret").digest(), 1_700_000_000 * SECOND * 2),
    InviteDatacenter(bytes(32), 1),
    D7,
    msgspec.structs.replace(D7, cluster_id="c3"),
    msgspec.structs.replace(D7, secret=b"secret"),
    msgspec.structs.replace(D7, secret=b"guess"),
    RenewDatacenter("dc2", "c2", (ServerElsewhere("10.2.0.2:8311", "k" * 40),)),
    RenewDatacenter("dc3", "c2", D7.servers),
    msgspec.structs.replace(D7, name="dc3", cluster_id="c3"),
    LeaveDatacenter("dc3"),
    LeaveDatacenter("dc3"),
]

FOLLOW = FollowKeys("copied/", "dc2")
STORY += [c.KvPut("copied/1", b"own"), c.KvPut("copied/2", b"own"), FOLLOW]
START = CopiedTo(stamp=index_of(FOLLOW), upto="copied/")
MIDDLE, END = CopiedTo("x:0", 70, 0, 7, "copied/2"), CopiedTo("x:0", 71, 0, 8, "", True)
STORY += [
    c.KvPut("copied/1", b"refused"),
    CopyKeys(
        "copied/", "dc2", CopyPart(START, MIDDLE, 0, "x", (CopiedKey("copied/0", b"0", 5),), page=True, anew=True)
    ),
    FollowKeys("copied/", "dc2", deletions=True),
]
AGAIN = CopiedTo(stamp=index_of(STORY[-1]), upto="copied/")
STORY += [
    CopyKeys(
        "copied/", "dc2", CopyPart(AGAIN, MIDDLE, 0, "x", (CopiedKey("copied/0", b"0", 5),), page=True, anew=True)
    ),
    CopyKeys("copied/", "dc2", CopyPart(MIDDLE, END, 0, "x", (CopiedKey("copied/2", b"2"),), page=True)),
    CopyKeys("copied/", "dc2", CopyPart(MIDDLE, END, 0, "x")),
    CopyKeys("copied/", "dc2", trouble="no path"),
    PromoteKeys("copied/"),
    PromoteKeys("copied/"),
    c.KvPut("copied/1", b"here"),
    YieldKeys("copied/", "dc2", 1, "a", "x:0"),
    YieldKeys("copied/", "dc2", 2, "x", "x:0"),
    ForgetAside("copied/"),
    FollowKeys("copied/3", "dc2"),
    UnfollowKeys("copied/"),
    UnfollowKeys("copied/"),
    FollowKeys("many/", "dc2"),
]


G8, THERE = AddGroup("metrics", "recorded", "a secret of the group", "a"), (ServerElsewhere("10.0.0.1:8321", "a" * 40),)
STORY += [
    G8,
    G8,
    msgspec.structs.replace(G8, name="dc2"),
    MoveKeys("moved/", "metrics"),  # refused: the group was not reached yet
    RenewDatacenter("metrics", "c8", THERE),
    c.KvPut("moved/1", b"1"),
    c.KvPut("moved/2", b"2"),
    MoveKeys("copied/", "dc2"),
    MoveKeys("moved/", "metrics"),
    MoveKeys("moved/", "metrics"),
    c.KvPut("moved/1", b"refused"),
    c.KvDeleteTree("m"),
    FollowKeys("moved/", "metrics"),
    YieldKeys("moved/", "metrics", 1, "another", "x:0"),
    YieldKeys("moved/", "metrics", 1, "c8", "x:0"),
    YieldKeys("moved/", "metrics", 1, "c8", "x:0"),
    FollowKeys("moved/", "metrics", deletions=True),
]
BACK = CopiedTo(stamp=index_of(STORY[-1]), upto="moved/")
STORY += [
    CopyKeys("moved/", "metrics", CopyPart(BACK, END, 2, "c1", (CopiedKey("moved/3", b"3"),), page=True, anew=True)),
    c.KvPut("moved/3", b"here again"),
    UnfollowKeys("moved/"),
    EndMove("moved/"),
    EndMove("moved/"),
    RemoveGroup("metrics"),
    RemoveGroup("metrics"),
]
INVITED = InviteDatacenter(
    hashlib.sha256(b"nine").digest(), 1_700_000_000 * SECOND * 2, Offer("o9", '{"key_prefix": {"nine/": "write"}}')
)
"""From level 9 on a joined cluster has a token, which ends with it."""
D9 = msgspec.structs.replace(D7, name="dc9", cluster_id="c9", secret=b"nine", shown_hash=b"9" * 32)
STORY += [
    INVITED,
    D9,
    D9,
    msgspec.structs.replace(D9, token="another"),
    msgspec.structs.replace(D9, name="dc10", secret=b"", offer=Offer("o9")),
    msgspec.structs.replace(D9, token="", secret=b"", shown_hash=b"", offer=Offer("o10")),
    YieldKeys("nine/", "dc9", 1, "c9", "x:0"),
    UnfollowKeys("nine/"),
    LeaveDatacenter("dc9"),
    D9,
]
STORY += [
    c.BringPast(1, (Before(5 * SECOND, "node", "n0", "registered", "n0"), Before(6, "check", "c", "critical"))),
    c.BringPast(1, (Before(5 * SECOND, "node", "n0", "registered", "n0"),), k.SetHistory(True, 3_600_000, 1 << 21)),
    c.BringPast(1, (Before(1, "odd", "", ""),)),
]
STORY += [  # from level 10 on, a key that ends with a session is no part of a copy, and nobody is asked after a promotion
    c.CreateSession("ten", "", ttl_ms=10_000, behavior="delete", node_checks=()),
    c.KvPut("ten/worker", b"", acquire="ten"),
    YieldKeys("ten/", "dc2", 1, "x", "x:0", CopiedTo(f"c1:{index_of(FinishRestore('anew', 0))}", 70)),
    c.DestroySession("ten"),
    UnfollowKeys("ten/"),
]
SESSION_CHECK = c.Register(
    "esm",
    "10.1.11.1",
    services=(WEB,),
    checks=(c.CheckDefinition("held", "held", service_id="w", type="session"),),
    check_details=(c.CheckDetails("held", '{"SessionName":"job"}'),),
)
STORY += [  # from level 11 on, checks follow sessions, and a moved instance changes the index of checks
    SESSION_CHECK,
    c.CreateSession("job", "esm", "job", node_checks=("held",)),
    c.CreateSession("bound", "esm", node_checks=("held",)),
    c.Register("esm", "10.1.11.1", services=(msgspec.structs.replace(WEB, port=81),)),
    c.Register("esm", "10.1.11.2"),
    c.DestroySession("job"),
]
STORY += [  # from level 11 on, a lease may outlive a day, and transactions nest deeper
    c.CreateSession(k.lease_session("11"), "", "etcd", 9_000_000_000_000, 0, "delete", ()),
    c.CreateSession(k.lease_session("12"), "", "etcd", 9_000_000_000_001, 0, "delete", ()),
    k.KvChange(k.Choice(success=(k.ReadRange("eleven"), k.Put("eleven", b"", k.lease_session("11"))))),
    k.KvChange(reduce(lambda inner, _: k.Choice(success=(inner,)), range(8), k.Choice(success=(k.Put("deep", b""),)))),
    c.DestroySession(k.lease_session("11")),
]
LENDING = PreparedQuery("web", "lending", token="t11")
STORY += [  # from level 11 on, transactions read only readable keys within a budget, and failover needs the secret
    c.KvPut("readable/a", b"shown"),
    c.KvPut("readable/b", bytes(20_000)),
    c.Transaction((c.Step(look=c.Look("key", "readable/", prefix=True)),), (("readable/", "readable/b"),)),
    c.Transaction((c.Step(look=c.Look("key", "readable/b")),) * 128),
    c.KvDeleteTree("readable/"),
    a.AclSetToken("t11", b"\x1b" * 32),
    PutPreparedQuery("q11", LENDING, secret_hash=b"\x1b" * 32),
    PutPreparedQuery("q11", msgspec.structs.replace(LENDING, datacenters=("dc2",)), create=False, owner="t1"),
    PutPreparedQuery("q11", msgspec.structs.replace(LENDING, ttl="5s"), create=False, owner="t1"),
]
STORY += [
    c.NoteLeaderMove("", "beta", "alpha has a slow disk"),
    c.NoteLeaderMove("metrics", "beta", "alpha leads 2 busy clusters, beta leads 0"),
    c.NoteLeaderMove("", "", "without a target"),
]
STORY += [G8, RenewDatacenter("metrics", "c8", THERE), MoveKeys("far/", "metrics")]
DECIDED = c.DecideTransaction(
    "t12", 2, len(STORY) + 3, (("metrics", 7),), (c.Step(change=c.KvPut("near", b"1")),), (1,)
)
STORY += [  # from level 12 on, transactions span groups
    c.Transaction((c.Step(change=c.KvPut("far/1", b"")), c.Step(change=c.KvPut("near", b"")))),
    two_phase.PauseCommits("backup", 60_000),
    DECIDED,
    two_phase.ResumeCommits("backup"),
    two_phase.ResumeCommits("backup"),
    two_phase.PauseCommits("backup", 1, renew=True),
    msgspec.structs.replace(DECIDED, errors=((0, "conflict", "failed in the group"),)),
    msgspec.structs.replace(DECIDED, began_in=1),
    DECIDED,
    two_phase.ForgetCommits("metrics", ("t12",)),
    RemoveGroup("metrics", lost=True),
]
STORY += [  # from level 14 on, roles support compare-and-swap
    a.AclSetRole("r14", "swapped", cas=1),
    a.AclSetRole("r14", "swapped", cas=0),
    a.AclSetRole("r14", "swapped", "again", cas=0),
]
LARGE_RULES = '{"key": {"large": "read"}}'.ljust(64 * 1024 + 1)
STORY += [  # from level 15 on, policies may be large
    c.AclPutPolicy("large", LARGE_RULES),
    a.AclSetPolicy("p15", "packed", "{}", packed_text=zlib.compress(b"#" * 200_000)),
    a.AclSetPolicy("p15", "packed", "{}", packed_text=zlib.compress(b"#" * 2_000_000)),
    a.AclSetPolicy("p15", "packed", "{}", packed_text=b"not zlib"),
    a.AclRemovePolicy("p15"),
    c.AclDeletePolicy("large"),
]
STORY += [  # from level 15 on, servers have a status
    c.SetServerStatus(SERVERS[2].id, "critical"),
    c.SetServerStatus(SERVERS[2].id, "passing"),
    c.SetServerStatus(ServerId("stranger#0"), "warning"),
]
STORY += [RecordBackup()]  # from level 15 on, backups are recorded
STORY += [  # from level 15 on, keys have versions
    c.KvPut("kept/a", b"initial"),
    key_versions.EnableVersions("kept/", keep=0),
    key_versions.EnableVersions("kept/", keep=3, max_age_ms=5_000),
    *(c.KvPut("kept/a", value) for value in (b"1", b"2", b"3")),
    c.Transaction((c.Step(change=c.KvPut("kept/b", b"1")), c.Step(change=c.KvDelete("kept/a")))),
    key_versions.PurgeVersions("kept/b"),
    c.KvDeleteTree("kept/"),
    key_versions.DisableVersions("kept/"),
    key_versions.DisableVersions("kept"),
    key_versions.EnableVersions("a", max_age_ms=60_000),  # for the random commands
]
STORY += [  # from level 15 on, a query's failover keeps its form
    PutPreparedQuery("q15", PreparedQuery("web", "targets", datacenters=("dc2",)), create, as_targets=as_targets)
    for create, as_targets in ((True, True), (False, False), (False, True))
]
STORY += [DeletePreparedQuery("q15")]


def named_grants(index: int) -> list[c.Command]:
    """Return commands from this index on that name their grants, as they can from level 16 on."""
    exclusive, shared, first = (WantedLock("n16"),), (WantedLock("n16", shared=True),), index + 2
    return [
        c.CreateSession("n1", "", "", 60_000, 0, "release", ()),
        c.CreateSession("n2", "", "", 60_000, 0, "release", ()),
        c.AcquireLocks("n1", exclusive, 0, USER, converts=0),
        c.AcquireLocks("n1", shared, converts=first),
        c.AcquireLocks("n1", exclusive, 0, USER, converts=first),  # its token is first + 2
        c.AcquireLocks("n1", shared, converts=first),  # refused: it is late
        c.AcquireLocks("n1", shared, converts=0),
        c.ReleaseLocks("n1", ("n16",), (first,)),
        c.AcquireLocks("n2", exclusive, 60_000, USER),  # its index is first + 6
        c.ReleaseLocks("n2", ("n16",), (0,), first + 5),
        c.ReleaseLocks("n2", ("n16",), (0,), first + 6),
        c.ForceLockRelease("n16", "named"),
        c.ReleaseLocks("n1", ("n16",), (first,)),
        c.ReleaseLocks("n1", ("n16",), (first + 2,)),
        c.AcquireLocks("n2", exclusive, 0, USER),
        c.ReleaseLocks("n2", ("n16",), (first + 12,)),
    ]


STORY += named_grants(len(STORY) + 4)
L16 = k.lease_session("16")
STORY += [  # from level 16 on, an etcd put keeps the lock of a session with a lock delay
    c.CreateSession(L16, "", "etcd", 10_000, 0, "delete", ()),
    c.CreateSession("delayed16", "", "", 10_000, 15_000, "delete", ()),
    c.CreateSession("ephemeral16", "", "", 10_000, 0, "delete", ()),
    *(c.KvPut(session, b"", acquire=session) for session in ("delayed16", "ephemeral16")),
    *(k.KvChange(k.Put(key, b"1", lease)) for key in ("delayed16", "ephemeral16") for lease in ("", L16, key)),
    *map(c.DestroySession, (L16, "delayed16", "ephemeral16")),
]
DATE = 1_800_000_000 * SECOND


def expiring(key: str, date: int = DATE, **conditions: Any) -> c.KvPut:
    return c.KvPut(key, b"1", ttl_ms=60_000, expires_at=date, **conditions)


STORY += [  # from level 17 on, keys have a TTL
    key_versions.EnableVersions("ttl/"),
    c.CreateSession("s17", "", "", 60_000, 0, "release", ()),
    c.KvPut("ttl/held", b"", acquire="s17"),
    *(expiring(f"ttl/{name}") for name in ("held", "due", "renewed", "put", "etcd", "acquired", "deleted")),
    expiring("ttl/new", acquire="s17"),
    expiring("ttl/due", DATE + 1, cas=0),
    expiring("ttl/renewed", DATE + 1),
    c.KvPut("ttl/put", b"1"),
    k.KvChange(k.Put("ttl/etcd", b"1")),
    c.KvPut("ttl/acquired", b"1", acquire="s17"),
    c.KvDelete("ttl/deleted"),
    c.Transaction((c.Step(change=expiring("ttl/step")),)),
    c.Transaction((c.Step(change=c.KvPut("ttl/step", b"1")), c.Step(change=expiring("ttl/held")))),
    c.ExpireKeys(tuple((f"ttl/{name}", DATE) for name in ("step", "due", "renewed", "put", "deleted", "due"))),
    c.ExpireKeys((("", 0),) * 10_001),
    c.KvPut("ttl/latest", b"", ttl_ms=(1 << 64) - 1, expires_at=(1 << 64) - 1),
    c.DestroySession("s17"),
    key_versions.DisableVersions("ttl/"),
    *(G8, RenewDatacenter("metrics", "c8", THERE), MoveKeys("ttl/", "metrics"), RemoveGroup("metrics")),
    c.KvDeleteTree("ttl/"),
]


def dead_leader(name: str, lock_delay_ms: int, end: c.Command | None = None) -> list[c.Command]:
    return [
        c.CreateSession(name, "", "", 10_000, lock_delay_ms, "release", ()),
        c.AcquireLocks(name, (WantedLock(name),), 0, USER),
        c.KvPut(f"{name}/.lock", b"leader", LOCK_FLAGS, acquire=name),
        end or c.DestroySession(name),
    ]


STORY += [  # from level 17 on, a leader that loses its lock leaves no value while the history is on
    k.SetHistory(enabled=False),
    *dead_leader("kept17", 0),
    k.SetHistory(),
    *dead_leader("dead17", 0),
    *dead_leader("delayed17", 1_000),
    *dead_leader("forced17", 0, c.ForceLockRelease("forced17", "it hangs")),
    c.DestroySession("forced17"),
]


def on_drained(*checks: c.CheckDefinition, **fields: Any) -> c.Register:
    return c.Register("d17", "10.0.17.1", checks=checks, **fields)


LOCAL17 = c.CheckDefinition("_service_maintenance:w", "Local", "critical", "w", notes="deploy", type="maintenance")
STORY += [  # from level 17 on, nodes and instances can be drained
    c.SetDrain("d17", reason=""),
    on_drained(drain.effect("w", "forged"), services=(WEB,), run=c.AgentRun("r17")),
    c.SetDrain("d17", "missing", ""),
    *(c.SetDrain("d17", instance, reason) for instance in ("", "w") for reason in (None, "disk", "disk", "other")),
    on_drained(drain.record("x", "forged")),
    c.Deregister("d17", check_id="_drain:w"),
    on_drained(removed_checks=("_drain:", "_drain:w", "_node_maintenance", LOCAL17.id), run=c.AgentRun("r17")),
    *(
        command
        for fields in ({"status": "passing"}, {"service_id": ""}, {"type": "session"}, {"name": "Drained"})
        for command in (
            on_drained(LOCAL17),
            on_drained(msgspec.structs.replace(LOCAL17, **fields), check_details=(c.CheckDetails(LOCAL17.id, "{}"),)),
        )
    ),
    *(on_drained(LOCAL17), c.Deregister("d17", check_id=LOCAL17.id)),
    *(c.Deregister("d17", "w"), on_drained(services=(WEB,))),
    *(on_drained(LOCAL17), c.SetDrain("d17", "w"), c.SetDrain("d17", "w", "")),
    *(c.Deregister("d17", "w"), c.SetDrain("d17", "w"), c.SetDrain("d17")),
    *(c.SetDrain("d17", reason=""), c.Deregister("d17")),
]
STORY += [  # from level 17 on, a leader accepts the settings of a browser login
    a.AclSetMethod("sso", "jwt", max_ttl_ms=60_000, config='{"OIDCDiscoveryURL": "https://id", "OIDCClientID": "c"}'),
    a.AclSetToken("t17", b"\x17" * 32, "alice@example.com", local=True, method="sso"),
]
STORY += [*story_history_cap.STORY, *story_join_policies.STORY, *story_session_owners.STORY]  # level 18
_WITH_AUTHOR = range(len(STORY), len(STORY) + len(story_authors.STORY))
STORY += story_authors.STORY
STORY += [*story_revocations.STORY, *story_teams.STORY]  # level 19
VERSIONS_RESTORE = ClearRestore(), BeginRestore("v", ArchiveInfo(1, 1, 0, 1, False)), FinishRestore("v", 0)
LAST: list[c.Command] = [
    BelongTo("first", "c0", THERE, "recorded", "token"),
    BelongTo("first", "c0", THERE, "recorded", "token"),
    c.KvPut("elsewhere", b"refused"),
]
"""These stand at the end, because no key lives here after them."""


def mass_expiry(index: int) -> list[c.Command]:
    """Return commands from this index on that defer an expiry, and let the history drop deletions."""
    large, small = k.lease_session("131"), k.lease_session("132")
    fill = [
        k.KvChange(k.Choice(success=tuple(k.Put(f"mass/{part}/{number}", b"", large) for number in range(128))))
        for part in "ab"
    ]
    return [
        *(c.CreateSession(lease, "", "etcd", 10_000, 0, "delete", ()) for lease in (large, small)),
        k.SetHistory(enabled=False),
        k.SetHistory(keep_ms=0),
        *fill,
        k.KvChange(k.Put("mass/small", b"", small)),
        c.ExpireSessions(2, ((large, index), (small, index + 1))),
        k.KvChange(k.Choice(success=(k.Put("mass/new", b""), k.ReadRange("mass/", "mass0")))),
        c.ExpireClients(2, ()),
        *(k.KvChange(k.Choice(success=tuple(k.Put(f"mass/{n}", b"") for n in range(128)))) for _ in "ab"),
        k.KvChange(k.DeleteRange("mass/", "mass0")),
        k.SetHistory(),
    ]


def as_a_group(before: list[tuple[Term, bytes]]) -> list[tuple[Term, bytes]]:
    """Return entries that follow `LAST`: they take over a prefix, and prepare transactions in it."""
    index, time = len(before) + 1, decode_command(before[-1][1])[0].state_time
    start = CopiedTo(stamp=index, upto="own/")
    write = c.Step(change=c.KvPut("own/1", b"1"), look=c.Look("key", "own/1"))
    commands: list[c.Command] = [
        FollowKeys("own/", "first", deletions=True),
        CopyKeys("own/", "first", CopyPart(start, END, 1, "c1", (), page=True, anew=True)),
        c.PrepareTransaction("committed", (write,)),
        c.PrepareTransaction("refused", (write,)),
        c.KvPut("own/1", b"refused"),
        two_phase.ResolveIntent("committed", index + 2, 70),
        c.PrepareTransaction("aborted", (c.Step(change=c.KvDeleteTree("own/")),)),
        two_phase.ResolveIntent("aborted"),
        two_phase.ResolveIntent("aborted"),
        expiring("own/2"),
        c.PrepareTransaction("renewal", (c.Step(change=expiring("own/2", DATE + 1)),)),
        c.ExpireKeys((("own/2", DATE),)),
        two_phase.ResolveIntent("renewal", index + 10, 80),
        c.ExpireKeys((("own/2", DATE + 1),)),
    ]
    return [(3, entry(command, time)) for command in commands]


class Line(msgspec.Struct, frozen=True):
    """One entry and what came of it."""

    index: int
    term: Term
    kind: str
    entry: str
    result: Result | None
    digest: str


def log() -> Iterator[tuple[Term, bytes]]:
    entries = list(log_as_root())
    yield from entries
    yield from as_a_group(entries)


def log_as_root() -> Iterator[tuple[Term, bytes]]:
    """The story, then chance."""
    yield 1, encode_configuration(Configuration("c1", "recorded", SERVERS))
    yield 1, NOOP_ENTRY
    yield 2, NOOP_ENTRY
    time = 1_700_000_000 * SECOND
    for position, command in enumerate((*STORY, *mass_expiry(len(STORY) + 4))):
        time += SECOND // 2
        yield 2, entry(command, time, author=story_authors.AUTHOR if position in _WITH_AUTHOR else "")
    joint = msgspec.structs.replace
    outgoing = (SERVERS[0].id, SERVERS[1].id)
    yield 3, encode_configuration(joint(Configuration("c1", "recorded", SERVERS), outgoing=outgoing))
    standing_by = joint(SERVERS[1], voter=False, standby=True)
    yield 3, encode_configuration(Configuration("c1", "recorded", (SERVERS[0], standing_by)))
    changing_key = joint(SERVERS[1], next_key="k" * 40)
    yield 3, encode_configuration(Configuration("c1", "recorded", (SERVERS[0], changing_key)))
    yield 3, entry(c.RegisterClient(id=2), time)
    yield 3, entry(c.RegisterClient(id=3), time)
    for command, (passed, client, number, below) in random_steps(random.Random(93), 400, random_command):
        time += passed * SECOND
        yield 3, entry(command, time, client, number, max(0, number - below), "anonymous" if client else "")
    for command in (*VERSIONS_RESTORE, *LAST):
        yield 3, entry(command, time)


def replay(entries: Iterable[tuple[Term, bytes]]) -> list[Line]:
    """Apply a log with today's code. Refusals appear as they are stored, since their wording may change,
    and without the reasons that only responses have."""
    machine = Machine.open(":memory:")
    lines = []
    try:
        with (
            patch.object(Refused, "__str__", lambda refusal: stored(refusal, machine.feature_level, None)),
            patch("coordd.state.refusals.replayed", lambda kept: Failure(kept.index, kept.code, kept.string)),
        ):
            for index, (term, encoded) in enumerate(entries, start=1):
                (applied,) = machine.apply(index, [(term, encoded)])
                digest = f"{machine.digest:032x}"
                lines.append(
                    Line(index, term, kind_of(encoded), encoded.hex(), without_reasons(applied.result), digest)
                )
        assert machine.verify()
    finally:
        machine.close()
    return lines


def kind_of(one: bytes) -> str:
    if one[0] != COMMAND:
        return "noop" if one == NOOP_ENTRY else "configuration"
    return type(c.command_decoder.decode(decode_command(one)[1])).__name__


def file_of(level: int) -> Path:
    return DIRECTORY / f"level-{level}.jsonl"


def load(path: Path) -> list[Line]:
    return [msgspec.json.decode(line, type=Line) for line in path.read_bytes().splitlines()]


def main() -> int:
    path = file_of(levels.SUPPORTED)
    if path.exists():
        print(f"{path} is there and is never written again: what it holds, released servers have in their states")
        return 1
    try:
        lines = replay(log())
    except UnsupportedError as error:
        print(error)
        return 1
    path.write_bytes(b"".join(msgspec.json.encode(line) + b"\n" for line in lines))
    kinds = {line.kind for line in lines}
    print(
        f"{path}: {len(lines)} entries, {len(kinds & {kind.__name__ for kind in get_args(c.Command)})} kinds of command"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
