"""The events that happen to a cluster, as scripts for `Steps`.

Three of their commands run for each feature in the cluster: `meanwhile` lets time pass, `change` writes the feature's
key, and `mistake` deletes data that a restore must bring back.
"""

import json
from dataclasses import dataclass

from tests.e2e.matrix.features import FOLLOW, JOIN, Feature


@dataclass(frozen=True)
class Event:
    lines: str
    kinds: str = "keys held freed host acl watched remote"
    """The kinds of features that it affects."""
    servers: int = 1
    old: bool = False
    """Whether the previous version writes the data."""
    disk_mib: int = 0
    """The size of a separate file system for the first server, which needs root."""
    first: str = ""
    """A script that runs before the feature is set up."""
    is_drill_only: bool = False
    """Whether it runs only as a drill (`initial_states.py`)."""

    def affects(self, feature: Feature) -> bool:
        return feature.kind in self.kinds.split() and not (self.old and feature.is_new)


GROUP = "coordctl group add busy --prefix test/ \n"
SAVE = "coordctl backup save DIRECTORY/all.snap \n"
RESTORE = "coordctl backup restore DIRECTORY/all.snap"
ALLOW = """coordctl acl default allow \n root = coordctl acl bootstrap \n as root
    agent = coordctl acl token create --management \n write token $agent \n coordctl reload \n"""
DENY = f"{ALLOW} coordctl acl default deny \n"
"""The agent gets its token first, as in docs/access.md. Otherwise its node would fail if these steps are slow."""
PERMISSIONS = {
    f"{resource}_prefix": {"": "write"} for resource in ("key", "lock", "session", "node", "service", "agent")
}
APP, NARROW = (
    f"coordctl acl policy put app '{json.dumps(PERMISSIONS | {f'{resource}_prefix': {'': 'deny'} for resource in denied})}' \n"
    for denied in ((), ("key", "node", "service"))
)
WIDE = """'{"node_prefix": {"": "write"}, "service_prefix": {"": "write"}, "key_prefix": {"": "write"}}'"""
WRITES = "servers: coordctl kv put b 1 \n" * 15
KEY_KINDS = "keys held freed watched"

EVENTS = {
    "server-restarted": Event("meanwhile \n stop s1 \n start s1"),
    "servers-killed": Event(
        "meanwhile \n kill s1 \n kill s2 \n kill s3 \n start s1 \n start s2 \n start s3", servers=3
    ),
    "leader-killed": Event("lead s2 \n meanwhile \n kill s2", servers=3),
    "snapshot-sent": Event(f"stop s3 \n meanwhile \n {WRITES} start s3 \n lead s3", servers=3),
    "keys-rotated": Event(  # the cluster would survive a server that exits, so each must be able to lead afterwards
        "rotate s1 \n rotate s2 \n rotate s3 \n lead s1 \n lead s2 \n lead s3 \n meanwhile", servers=3
    ),
    "upgraded": Event("meanwhile \n upgrade s1 \n upgrade agent", old=True),
    "agent-restarted": Event("meanwhile \n stop agent \n start agent"),
    "agent-killed": Event("kill agent \n wait 7 \n start agent \n meanwhile"),
    "acl-allows": Event(ALLOW + "meanwhile", "keys held freed host watched"),
    "acl-denies": Event(f"meanwhile \n {DENY}", "keys held freed host watched"),
    "restored": Event(f"{SAVE} meanwhile \n mistake \n {RESTORE}"),
    "port-changed": Event("meanwhile \n can-stop s2 \n stop s2 \n move s2 \n start s2 \n lead s2", servers=3),
    "address-changed": Event("meanwhile \n can-stop s2 \n stop s2 \n readdress s2 \n start s2 \n lead s2", servers=3),
    "clock-was-wrong": Event(
        f"{SAVE} meanwhile \n stop agent \n bootstrap-with-clock -3500000 \n servers: {RESTORE} --lower-indexes \n start agent"
    ),
    "disk-full": Event("fill s1 \n wait 3 \n free s1 \n meanwhile", disk_mib=64),
    "policy-narrowed": Event(
        f"""{ALLOW} coordctl acl policy put host {WIDE}
        agent = coordctl acl token create --policy host \n write token $agent \n coordctl reload \n wait 2
        coordctl acl policy put host '{{"node_prefix": {{"": "deny"}}, "service_prefix": {{"": "deny"}}}}' \n wait 4
        coordctl acl policy put host {WIDE} \n meanwhile""",
        "keys host watched",
    ),
    "program-narrowed": Event(  # the program's token, not the agent's
        f"$root: {NARROW} wait 4 \n $root: {APP} meanwhile",
        "keys held host",
        first=f"{DENY} {APP} app = coordctl acl token create --policy app \n as app",
    ),
    "agent-lost": Event('kill agent \n lose agent \n start agent \n until "ready" GET /v1/coordd/ready \n meanwhile'),
    "restored-to-moment": Event(
        """coordctl backup save --keep 9 DIRECTORY/backups \n coordctl backup follow DIRECTORY/backups & \n wait 2 \n now moment
        wait 1 \n meanwhile \n mistake \n coordctl kv put b 1 \n wait 4
        coordctl backup restore DIRECTORY/backups --at $moment"""
    ),
    "restored-elsewhere": Event(
        f"{SAVE} meanwhile \n stop agent \n bootstrap \n servers: {RESTORE} --lower-indexes \n start agent"
    ),
    "overtaken": Event(  # the new cluster's index passes the old one's before the agent returns
        f"""{WRITES} change \n wait 1 \n {SAVE} stop agent \n bootstrap \n servers: {RESTORE} --lower-indexes
        servers: coordctl operator history on \n meanwhile \n {WRITES} {WRITES} start agent""",
        "watched",
    ),
    "bootstrapped-again": Event(f"{SAVE} meanwhile \n bootstrap \n servers: {RESTORE} --lower-indexes"),
    "prefix-restored": Event(f"{SAVE} meanwhile \n mistake \n {RESTORE} --prefix test/", KEY_KINDS),
    "imported": Event("export keys \n meanwhile \n mistake \n coordctl kv import @DIRECTORY/keys", KEY_KINDS),
    "forwarded-from-dc2": Event(f"{JOIN} meanwhile \n from-dc2", "keys held freed host acl watched"),
    "followed": Event(f"{FOLLOW} elsewhere", "keys"),
    "promoted": Event(
        f"{FOLLOW} meanwhile \n kill agent \n kill s1 \n dc2: coordctl kv promote test/ \n elsewhere", "keys freed"
    ),
    "group-added": Event(f"{GROUP} meanwhile", f"{KEY_KINDS} acl"),
    "group-merged": Event(f"{GROUP} meanwhile \n coordctl group merge busy", f"{KEY_KINDS} acl"),
    "group-restored": Event(
        f"""{GROUP} group = coordctl group list \n {SAVE} coordctl backup save DIRECTORY/busy.snap --server $group
        meanwhile \n mistake \n {RESTORE} \n coordctl backup restore DIRECTORY/busy.snap --server $group""",
        "keys held freed",
    ),
    "restored-beside-group": Event(f"{GROUP} {SAVE} mistake \n {RESTORE}", "keys"),
    "group-consul-snapshot": Event(f"{GROUP} snapshot consul \n mistake \n upload all.snap", "keys", first=DENY),
    "group-etcd-snapshot": Event(f"{GROUP} snapshot etcd \n mistake \n {RESTORE}", "keys", first=DENY),
    "group-shrunk": Event(
        f"{GROUP} coordctl --timeout 60 operator raft remove-peer s1 s2 \n kill s1 \n kill s2 \n meanwhile",
        "keys",
        servers=3,
        first=DENY,
    ),
    "leader-placed": Event(
        "can-stop s2 \n stop s2 \n prefer s2 \n start s2 \n meanwhile \n until chosen coordctl timeline",
        "keys held freed host watched",
        servers=3,
        first=DENY,
    ),
}
_PROCEDURES = {
    "disk-replaced": "kill s1 \n lose s1 \n meanwhile \n start s1 \n add s1",
    "server-added-again": "remove s1 \n meanwhile \n start s1 \n add s1",
    "quorum-recovered": """meanwhile \n wait 1 \n stop agent \n kill s2 \n kill s3 \n stop s1 \n lose s2 \n lose s3
        recover s1 \n start s1 \n start agent \n grow""",
    "recovered-from-last": """meanwhile \n wait 1 \n stop agent \n kill s1 \n kill s2 \n stop s3 \n lose s1 \n lose s2
        recover s3 \n start s3 \n start agent \n grow""",
    "voter-retired": """remove s3 \n start s3 \n add-standby s3 \n meanwhile \n remove s1 \n votes s3
        start s1 \n add s1""",
    "log-resynced": "can-stop s1 \n stop s1 \n meanwhile \n damage s1 raft.db \n resync s1 \n start s1 \n lead s1",
    "state-damaged": "stop s1 \n meanwhile \n damage s1 state-*.db \n start s1 \n lead s1",
    "upgrade-rolled-back": "meanwhile \n roll-back",
    "upgrade-finalized": "meanwhile \n coordctl operator upgrade finalize",
}
EVENTS |= {name: Event(lines, servers=3, is_drill_only=True) for name, lines in _PROCEDURES.items()}
