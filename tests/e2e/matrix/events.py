"""What happens to a cluster: lines for `Steps`.

Two words belong to the thing: `meanwhile`, when time goes by, and `mistake`, for which somebody wants a backup back.
"""

import json
from dataclasses import dataclass

from tests.e2e.matrix.features import FOLLOW, JOIN


@dataclass(frozen=True)
class Event:
    lines: str
    kinds: str = "keys held freed host rights told moved"
    """Those of the things that it concerns."""
    servers: int = 1
    old: bool = False
    """The version before has written the data."""
    disk_mib: int = 0
    """The size of a file system of its own for the first server. That needs root."""
    first: str = ""
    """What was so before the thing was made."""
    is_drill_only: bool = False
    """Whether it runs only after a past (`pasts.py`)."""


GROUP = "coordctl group add busy --prefix seam/ \n"
SAVE = "coordctl backup save FOLDER/all.snap \n"
RESTORE = "coordctl backup restore FOLDER/all.snap"
ACL = """coordctl acl default {} \n root = coordctl acl bootstrap \n as root
    agent = coordctl acl token create --management \n write token $agent \n coordctl reload \n"""
DENY = ACL.format("deny")
PERMISSIONS = {f"{one}_prefix": {"": "write"} for one in ("key", "lock", "session", "node", "service", "agent")}
APP, NARROW = (
    f"coordctl acl policy put app '{json.dumps(PERMISSIONS | {f'{one}_prefix': {'': 'deny'} for one in taken})}' \n"
    for taken in ((), ("key", "node", "service"))
)
WIDE = """'{"node_prefix": {"": "write"}, "service_prefix": {"": "write"}, "key_prefix": {"": "write"}}'"""
LEAD = "until leads coordctl operator raft transfer-leader {} \n"
WRITES = "servers: coordctl kv put b 1 \n" * 15
OF_KEYS = "keys held freed told"

EVENTS = {
    "server-restarted": Event("meanwhile \n end s1 \n start s1"),
    "servers-killed": Event(
        "meanwhile \n kill s1 \n kill s2 \n kill s3 \n start s1 \n start s2 \n start s3", servers=3
    ),
    "leader-killed": Event(f"{LEAD.format('s2')} meanwhile \n kill s2", servers=3),
    "snapshot-sent": Event(f"end s3 \n meanwhile \n {WRITES} start s3 \n {LEAD.format('s3')}", servers=3),
    "keys-rotated": Event("rotate s1 \n rotate s2 \n rotate s3 \n meanwhile", servers=3),
    "upgraded": Event("meanwhile \n upgrade s1 \n upgrade agent", old=True),
    "agent-restarted": Event("meanwhile \n end agent \n start agent"),
    "agent-killed": Event("kill agent \n wait 7 \n start agent \n meanwhile"),
    "acl-allows": Event(ACL.format("allow") + "meanwhile", "keys held freed host told"),
    "acl-denies": Event(f"meanwhile \n {ACL.format('allow')} coordctl acl default deny", "keys held freed host told"),
    "restored": Event(f"{SAVE} meanwhile \n mistake \n {RESTORE}"),
    "port-changed": Event(f"meanwhile \n end s2 \n move s2 \n start s2 \n {LEAD.format('s2')}", servers=3),
    "address-changed": Event(f"meanwhile \n end s2 \n readdress s2 \n start s2 \n {LEAD.format('s2')}", servers=3),
    "clock-was-wrong": Event(
        f"{SAVE} meanwhile \n end agent \n anew-with-clock -3500000 \n servers: {RESTORE} \n start agent"
    ),
    "disk-full": Event("fill s1 \n wait 3 \n free s1 \n meanwhile", disk_mib=64),
    "policy-narrowed": Event(
        f"""{ACL.format("allow")} coordctl acl policy put host {WIDE}
        agent = coordctl acl token create --policy host \n write token $agent \n coordctl reload \n wait 2
        coordctl acl policy put host '{{"node_prefix": {{"": "deny"}}, "service_prefix": {{"": "deny"}}}}' \n wait 4
        coordctl acl policy put host {WIDE} \n meanwhile""",
        "keys host told",
    ),
    "program-narrowed": Event(  # its own token, not the agent's
        f"$root: {NARROW} wait 4 \n $root: {APP} meanwhile",
        "keys held host",
        first=f"{ACL.format('deny')} {APP} app = coordctl acl token create --policy app \n as app",
    ),
    "agent-lost": Event('kill agent \n lose agent \n start agent \n until "ready" GET /v1/coordd/ready \n meanwhile'),
    "restored-to-moment": Event(
        """coordctl backup save --keep 9 FOLDER/backups \n coordctl backup follow FOLDER/backups & \n wait 2 \n now moment
        wait 1 \n meanwhile \n mistake \n coordctl kv put b 1 \n wait 4
        coordctl backup restore FOLDER/backups --at $moment"""
    ),
    "restored-elsewhere": Event(f"{SAVE} meanwhile \n end agent \n anew \n servers: {RESTORE} \n start agent"),
    "overtaken": Event(  # the new cluster's index passes that of the old one before anybody looks
        f"""{WRITES} change \n wait 1 \n {SAVE} end agent \n anew \n servers: {RESTORE}
        servers: coordctl operator history on \n meanwhile \n {WRITES} {WRITES} start agent""",
        "told",
    ),
    "founded-anew": Event(f"{SAVE} meanwhile \n anew \n servers: {RESTORE}"),
    "prefix-restored": Event(f"{SAVE} meanwhile \n mistake \n {RESTORE} --prefix seam/", OF_KEYS),
    "imported": Event("export keys \n meanwhile \n mistake \n coordctl kv import @FOLDER/keys", OF_KEYS),
    "asked-from-dc2": Event(f"{JOIN} meanwhile \n from-dc2", "keys held freed host rights told"),
    "followed": Event(f"{FOLLOW} elsewhere", "keys"),
    "promoted": Event(
        f"{FOLLOW} meanwhile \n kill agent \n kill s1 \n dc2: coordctl kv promote seam/ \n elsewhere", "keys freed"
    ),
    "group-added": Event(f"{GROUP} meanwhile", f"{OF_KEYS} rights"),
    "group-merged": Event(f"{GROUP} meanwhile \n coordctl group merge busy", f"{OF_KEYS} rights"),
    "group-restored": Event(
        f"""{GROUP} group = coordctl group list \n {SAVE} coordctl backup save FOLDER/busy.snap --server $group
        meanwhile \n mistake \n {RESTORE} \n coordctl backup restore FOLDER/busy.snap --server $group""",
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
        "end s2 \n prefer s2 \n start s2 \n meanwhile \n until chosen coordctl timeline",
        "keys held freed host told",
        servers=3,
        first=DENY,
    ),
}
_PROCEDURES = {
    "disk-replaced": "kill s1 \n lose s1 \n meanwhile \n start s1 \n add s1",
    "server-added-again": "remove s1 \n meanwhile \n start s1 \n add s1",
    "quorum-recovered": """meanwhile \n wait 1 \n end agent \n kill s2 \n kill s3 \n end s1 \n lose s2 \n lose s3
        recover s1 \n start s1 \n start agent \n grow""",
    "log-resynced": f"end s1 \n meanwhile \n damage s1 raft.db \n resync s1 \n start s1 \n {LEAD.format('s1')}",
    "state-damaged": f"end s1 \n meanwhile \n damage s1 state-*.db \n start s1 \n {LEAD.format('s1')}",
    "upgrade-rolled-back": "meanwhile \n roll-back",
    "upgrade-finalized": "meanwhile \n coordctl operator upgrade finalize",
}
EVENTS |= {name: Event(lines, servers=3, is_drill_only=True) for name, lines in _PROCEDURES.items()}
