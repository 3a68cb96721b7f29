"""One example of every command and request body."""

from coordd.messages import acl, acl_query, archive, groups, key_versions, keyspace, mirror, two_phase
from coordd.messages import command as c
from coordd.messages import prepared_query as p
from coordd.messages import query as q
from coordd.messages.archive import FollowLog, SaveRequest
from coordd.messages.autopilot import Autopilot, SetAutopilot
from coordd.messages.client import (
    AddServerRequest,
    AgentBeat,
    Body,
    BootstrapRequest,
    ChangeKeyRequest,
    Credit,
    HealthRequest,
    InfoRequest,
    Keepalive,
    LogRequest,
    MoveServerRequest,
    Read,
    RemoveServersRequest,
    RenewSession,
    ServersRequest,
    Subscribe,
    TransferRequest,
    Unsubscribe,
    UpgradeRequest,
    Write,
)
from coordd.messages.codec import wrap_for_forwarding
from coordd.messages.coordinate import Coordinate, UpdateCoordinates
from coordd.messages.datacenter import (
    DatacentersRequest,
    Elsewhere,
    InviteDatacenter,
    JoinDatacenter,
    LeaveDatacenter,
    RenewDatacenter,
    ServerElsewhere,
)
from coordd.messages.event import FireEvent
from coordd.messages.lock import WantedLock
from coordd.messages.server_health import SetServerStatus
from coordd.messages.timeline import BringPast, NoteLeader, NoteLeaderMove
from coordd.types import ServerId
from tests.support.server.builders import key, write

REMOTE = (ServerElsewhere("10.2.0.1:8311", key("s1")),)
COMMANDS: dict[type, c.Command] = {
    type(command): command
    for command in (
        c.KvPut("other/a", b"2"),
        c.KvDelete("other/a"),
        c.KvDeleteTree("mi"),  # covers more than the token may write
        c.Register("n2", "10.1.1.2"),
        c.Deregister("n1"),
        UpdateCoordinates((("n1", Coordinate()),)),
        c.SetNodeStatus(1, (c.NodeStatus("n1", "passing"),)),
        c.CreateSession("session2", "n1"),
        c.DestroySession("session1"),
        c.ExpireSessions(1, (("session1", 1),)),
        c.LockAcquire("lock", "session1"),
        c.LockRelease("lock", 1),
        c.LockCancel("lock", "session1"),
        c.AcquireLocks("session1", (WantedLock("lock"),)),
        c.ReleaseLocks("session1", ("lock",)),
        c.ForceLockRelease("lock", "reason"),
        c.RegisterClient(),
        c.ExpireClients(1, (1,)),
        c.AclBootstrap("again", bytes(32)),
        c.AclPutPolicy("p", "{}"),
        c.AclDeletePolicy("some"),
        c.AclPutToken("t", bytes(32)),
        c.AclDeleteToken("root"),
        c.RaiseFeatureLevel(1, 1),
        c.Transaction((c.Step(change=c.KvPut("other/a", b"2")),)),
        p.PutPreparedQuery("query2", p.PreparedQuery("web", "new")),
        p.DeletePreparedQuery("query1"),
        FireEvent("event2", "deploy"),
        acl.AclConfigure("allow"),
        acl.AclStart("again", bytes(32)),
        acl.AclSetPolicy("p", "p", "{}"),
        acl.AclRemovePolicy("some"),
        acl.AclSetRole("r", "r"),
        acl.AclRemoveRole("r"),
        acl.AclSetToken("t", bytes(32)),
        acl.AclEnrol("e", bytes(32), "n9"),
        acl.AclExpireTokens(1, (("user", 1),)),
        acl.AclSetMethod("m", "jwt"),
        acl.AclRemoveMethod("m"),
        acl.AclSetBindingRule("b", "m", "role", "r"),
        acl.AclRemoveBindingRule("b"),
        SetAutopilot(Autopilot()),
        archive.BeginRestore("r", archive.ArchiveInfo(1, 1, 0, 1, False)),
        archive.RestoreRows("r", 0, b""),
        archive.FinishRestore("r", 0),
        archive.ClearRestore(),
        keyspace.KvChange(keyspace.Put("other/a", b"2")),
        keyspace.SetHistory(),
        keyspace.CompactHistory(1),
        InviteDatacenter(bytes(32), 1 << 62),
        JoinDatacenter("dc2", "c2", REMOTE, "dc1"),
        RenewDatacenter("dc2", "c2", REMOTE),
        LeaveDatacenter("dc2"),
        mirror.FollowKeys("other/", "dc2"),
        mirror.PromoteKeys("other/"),
        mirror.UnfollowKeys("other/"),
        mirror.ForgetAside("other/"),
        mirror.YieldKeys("other/", "dc2", 1, "x", "x:0"),
        mirror.CopyKeys("other/", "dc2"),
        NoteLeader(1, "s1"),
        NoteLeaderMove("", "s2", "s1 has a slow disk"),
        SetServerStatus(ServerId("s2#2"), "critical"),
        BringPast(1),
        groups.AddGroup("metrics", "dc1", "a secret of the group"),
        groups.RemoveGroup("metrics"),
        groups.MoveKeys("other/", "metrics"),
        groups.BelongTo("main", "c1", REMOTE, "metrics", "token"),
        groups.EndMove("other/"),
        c.PrepareTransaction("t", ()),
        c.DecideTransaction("t", 1, 1, ()),
        two_phase.ResolveIntent("t"),
        two_phase.ForgetCommits("metrics", ("t",)),
        two_phase.PauseCommits("backup", 1),
        two_phase.ResumeCommits("backup"),
        archive.RecordBackup(),
        key_versions.EnableVersions("other/"),
        key_versions.DisableVersions("other/"),
        key_versions.PurgeVersions("other/a"),
    )
}
BODIES: dict[type, tuple[Body, str]] = {
    Write: (write(c.KvPut("other/a", b"2")), "denied"),
    Read: (Read(q.KvGet("other/a")), "denied"),
    Subscribe: (Subscribe(1, q.KvGet("other/a")), "denied"),
    Credit: (Credit(1), ""),
    Unsubscribe: (Unsubscribe(1), "Ok"),
    Keepalive: (Keepalive(), "not-found"),
    RenewSession: (RenewSession("session1"), "denied"),
    AgentBeat: (AgentBeat("n1"), "denied"),
    ServersRequest: (ServersRequest(), "Servers"),
    InfoRequest: (InfoRequest(), "denied"),
    BootstrapRequest: (BootstrapRequest(), "denied"),
    AddServerRequest: (AddServerRequest("s4", "10.0.0.4:1", "10.0.0.4:2", key("s4")), "denied"),
    RemoveServersRequest: (RemoveServersRequest(("s2",)), "denied"),
    MoveServerRequest: (MoveServerRequest("s2", "10.1.0.2:1"), "denied"),
    ChangeKeyRequest: (ChangeKeyRequest("s2", key("new")), "denied"),
    UpgradeRequest: (UpgradeRequest(True), "denied"),
    TransferRequest: (TransferRequest(), "denied"),
    LogRequest: (LogRequest(), "denied"),
    HealthRequest: (HealthRequest(), "denied"),
    SaveRequest: (SaveRequest(), "denied"),
    FollowLog: (FollowLog(0, 0), "denied"),
    DatacentersRequest: (DatacentersRequest(), "Datacenters"),
    Elsewhere: (wrap_for_forwarding("dc2", Read(q.KvGet("other/a"))), "no-path"),
    acl_query.Login: (acl_query.Login("none", b"x", "a", bytes(32)), "denied"),
}
"""Each kind of request, with the reply to a token without permissions."""
