"""Every field of a command is either secret or listed here, so that none reaches a log by default."""

from typing import Any, get_args, get_type_hints

import msgspec

from coordd.messages.command import Command, RegisterClient
from coordd.messages.summary import described, is_secret

LOGGED = """
AclBootstrap: accessor
AclConfigure: default
AclDeletePolicy: name
AclDeleteToken: accessor
AclEnrol: accessor node datacenter by
AclExpireTokens: term tokens
AclPutPolicy: name rules description
AclPutToken: accessor policies description
AclRemoveBindingRule: id
AclRemoveMethod: name
AclRemovePolicy: id
AclRemoveRole: id
AclSetBindingRule: id method bind_type bind_name selector description
AclSetMethod: name kind description display_name max_ttl_ms locality
AclSetPolicy: id name rules text description datacenters cas packed_text
AclSetRole: id name description grants cas
AclSetToken: accessor description grants roles expires method cas
AclStart: accessor description reset
AcquireLocks: session locks wait_ms user converts
AddGroup: name known_as leader
ArchiveInfo: index term time feature_level cluster cluster_id
Autopilot: last_contact_ms max_trailing_logs min_quorum stabilization_ms
Before: time kind name what node service text accessor author place
BeginRestore: id info
BelongTo: name cluster_id servers known_as
BringPast: first rows history
CheckDefinition: id name status service_id output notes type interval timeout
CheckDetails: id definition
Choice: compare success failure
CapHistoryAllowance: max_bytes
ClearRestore: only
CompactHistory: revision
Compare: key attribute operator number value lease end
Coordinate: vector error adjustment height
CopiedKey: key value flags
CopiedTo: lineage revision place stamp upto
CopyKeys: prefix source part trouble at
CopyPart: after to epoch holder changes
CreateSession: id node name ttl_ms lock_delay_ms behavior node_checks service_checks owner ttl
DecideTransaction: id began_in shard_map prepared steps numbers readable errors
DeletePreparedQuery: id
DeleteRange: key end
Deregister: node service_id check_id
DestroySession: id
DisableVersions: prefix
EnableVersions: prefix keep max_age_ms max_bytes
EndMove: prefix
Expect: thing name id exists index session
ExpireClients: term
ExpireKeys: keys
ExpireSessions: term sessions
Fence: lock token
FinishRestore: id portions
FireEvent: id name payload node_filter service_filter tag_filter
FollowKeys: prefix source
ForceLockRelease: name reason token if_session
ForgetAside: prefix
ForgetCommits: group ids
Grants: policies services nodes templates
InviteDatacenter: expires offer
JoinDatacenter: name cluster_id servers known_as offer
KvChange: operation
KvDelete: key cas fence
KvDeleteTree: prefix until
KvPut: key value flags cas acquire release fence ttl_ms expires_at
LaterFields: thing id values
LeaveDatacenter: name
LockAcquire: name session wait_ms
LockCancel: name session
LockRelease: name token
LockUser: host user process purpose
Look: thing name id
MoveKeys: prefix to
NodeIdentity: node datacenter
NodeStatus: node status output
NoteLeader: term server ahead
NoteLeaderMove: group target reason
Offer: accessor rules
PauseCommits: id ttl_ms
PrepareTransaction: id steps readable
PreparedQuery: service name session tags near ignore_checks node_meta service_meta nearest_datacenters datacenters ttl
    regexp token
PromoteKeys: prefix
PurgeVersions: key
Put: key value lease
PutPreparedQuery: id query owner
RaiseFeatureLevel: term level
ReadRange: key end revision limit skip by least_modify most_modify least_create most_create lease
RecordBackup:
Register: node address node_id meta tagged_addresses services checks service_details check_details later_fields
    removed_checks
RegisterClient: name
ReleaseLocks: session names tokens queued_until
RemoveGroup: name
RemoveQuota: prefix
RenewDatacenter: name cluster_id servers
ResolveIntent: id prepared decided
RestoreRows: id number data
ResumeCommits: id
ServerElsewhere: address public_key
ServiceDefinition: id name tags address port meta tagged_addresses weight_passing weight_warning
ServiceDetails: id kind mesh_for mesh
ServiceIdentity: service datacenters
SetAutopilot: settings cas admit
SetDrain: node service_id reason if_reason
SetHistory: keep_ms keep_bytes
SetNodeStatus: term nodes
SetQuota: prefix max_bytes
SetServerStatus: server status
Step: expect change look
TemplatedPolicy: template name datacenters
Transaction: steps readable
UnfollowKeys: prefix
UpdateCoordinates: coordinates
WantedLock: name places
YieldKeys: prefix to epoch holder lineage seen
"""


def logged_fields(hint: Any, by_struct: dict[Any, list[str]]) -> dict[Any, list[str]]:
    """Add the fields that logs may show, of each struct in a type. Flags are omitted."""
    if not (isinstance(hint, type) and issubclass(hint, msgspec.Struct)):
        for argument in get_args(hint):
            logged_fields(argument, by_struct)
    elif hint not in by_struct:
        hints = {name: kind for name, kind in get_type_hints(hint).items() if not is_secret(hint, name)}
        by_struct[hint] = [name for name, kind in hints.items() if kind is not bool]
        for kind in hints.values():
            logged_fields(kind, by_struct)
    return by_struct


def test_each_field_is_secret_or_listed_as_logged() -> None:
    actual = {" ".join((f"{kind.__name__}:", *names)) for kind, names in logged_fields(Command, {}).items()}
    listed = set(LOGGED.replace("\n    ", " ").strip().splitlines())
    assert actual == listed, "mark each new field as SECRET, or add it to LOGGED"


def test_nested_structs_have_no_secret_fields() -> None:
    """Their `repr` is logged, which ignores the mark."""
    nested = logged_fields(Command, {}).keys() - get_args(Command)
    assert [(kind, name) for kind in nested for name in kind.__struct_fields__ if is_secret(kind, name)] == []


def test_marked_field_is_not_logged() -> None:
    assert described(RegisterClient("web", id=12345)) == "name='web'"
