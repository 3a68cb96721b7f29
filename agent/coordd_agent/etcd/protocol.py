"""The messages of etcd's v3 protocol as tables, with the names, numbers and types from etcd's
public description.

The classes for protobuf (`wire.py`) and the conversion to JSON (`json_form.py`) are made from these
tables. A field is written as `name type number`. `type*` is a list, and of the fields with the same
`|group` a message has only one.
"""

from typing import NamedTuple

ENUMS: dict[str, str] = {
    "SortOrder": "NONE ASCEND DESCEND",
    "SortTarget": "KEY VERSION CREATE MOD VALUE",
    "CompareResult": "EQUAL GREATER LESS NOT_EQUAL",
    "CompareTarget": "VERSION CREATE MOD VALUE LEASE",
    "EventType": "PUT DELETE",
    "FilterType": "NOPUT NODELETE",
    "AlarmType": "NONE NOSPACE CORRUPT",
    "AlarmAction": "GET ACTIVATE DEACTIVATE",
    "PermissionType": "READ WRITE READWRITE",
    "ServingStatus": "UNKNOWN SERVING NOT_SERVING SERVICE_UNKNOWN",
}
"""The names of each enum's values, from 0 on."""

_HEADER = "header ResponseHeader 1"

MESSAGES: dict[str, str] = {
    "ResponseHeader": "cluster_id uint64 1, member_id uint64 2, revision int64 3, raft_term uint64 4",
    "KeyValue": "key bytes 1, create_revision int64 2, mod_revision int64 3, version int64 4, value bytes 5, lease int64 6",
    "Event": "type EventType 1, kv KeyValue 2, prev_kv KeyValue 3",
    # KV
    "RangeRequest": "key bytes 1, range_end bytes 2, limit int64 3, revision int64 4, sort_order SortOrder 5, "
    "sort_target SortTarget 6, serializable bool 7, keys_only bool 8, count_only bool 9, min_mod_revision int64 10, "
    "max_mod_revision int64 11, min_create_revision int64 12, max_create_revision int64 13",
    "RangeResponse": f"{_HEADER}, kvs KeyValue* 2, more bool 3, count int64 4",
    "RangeStreamResponse": "range_response RangeResponse 1",
    "PutRequest": "key bytes 1, value bytes 2, lease int64 3, prev_kv bool 4, ignore_value bool 5, ignore_lease bool 6",
    "PutResponse": f"{_HEADER}, prev_kv KeyValue 2",
    "DeleteRangeRequest": "key bytes 1, range_end bytes 2, prev_kv bool 3",
    "DeleteRangeResponse": f"{_HEADER}, deleted int64 2, prev_kvs KeyValue* 3",
    "RequestOp": "request_range RangeRequest 1 |request, request_put PutRequest 2 |request, "
    "request_delete_range DeleteRangeRequest 3 |request, request_txn TxnRequest 4 |request",
    "ResponseOp": "response_range RangeResponse 1 |response, response_put PutResponse 2 |response, "
    "response_delete_range DeleteRangeResponse 3 |response, response_txn TxnResponse 4 |response",
    "Compare": "result CompareResult 1, target CompareTarget 2, key bytes 3, version int64 4 |target_union, "
    "create_revision int64 5 |target_union, mod_revision int64 6 |target_union, value bytes 7 |target_union, "
    "lease int64 8 |target_union, range_end bytes 64",
    "TxnRequest": "compare Compare* 1, success RequestOp* 2, failure RequestOp* 3",
    "TxnResponse": f"{_HEADER}, succeeded bool 2, responses ResponseOp* 3",
    "CompactionRequest": "revision int64 1, physical bool 2",
    "CompactionResponse": _HEADER,
    # Watch
    "WatchRequest": "create_request WatchCreateRequest 1 |request_union, cancel_request WatchCancelRequest 2 |request_union, "
    "progress_request WatchProgressRequest 3 |request_union",
    "WatchCreateRequest": "key bytes 1, range_end bytes 2, start_revision int64 3, progress_notify bool 4, "
    "filters FilterType* 5, prev_kv bool 6, watch_id int64 7, fragment bool 8",
    "WatchCancelRequest": "watch_id int64 1",
    "WatchProgressRequest": "",
    "WatchResponse": f"{_HEADER}, watch_id int64 2, created bool 3, canceled bool 4, compact_revision int64 5, "
    "cancel_reason string 6, fragment bool 7, events Event* 11",
    # Lease
    "LeaseGrantRequest": "TTL int64 1, ID int64 2",
    "LeaseGrantResponse": f"{_HEADER}, ID int64 2, TTL int64 3, error string 4",
    "LeaseRevokeRequest": "ID int64 1",
    "LeaseRevokeResponse": _HEADER,
    "LeaseKeepAliveRequest": "ID int64 1",
    "LeaseKeepAliveResponse": f"{_HEADER}, ID int64 2, TTL int64 3",
    "LeaseTimeToLiveRequest": "ID int64 1, keys bool 2",
    "LeaseTimeToLiveResponse": f"{_HEADER}, ID int64 2, TTL int64 3, grantedTTL int64 4, keys bytes* 5",
    "LeaseLeasesRequest": "",
    "LeaseStatus": "ID int64 1",
    "LeaseLeasesResponse": f"{_HEADER}, leases LeaseStatus* 2",
    # Lock and Election
    "LockRequest": "name bytes 1, lease int64 2",
    "LockResponse": f"{_HEADER}, key bytes 2",
    "UnlockRequest": "key bytes 1",
    "UnlockResponse": _HEADER,
    "LeaderKey": "name bytes 1, key bytes 2, rev int64 3, lease int64 4",
    "CampaignRequest": "name bytes 1, lease int64 2, value bytes 3",
    "CampaignResponse": f"{_HEADER}, leader LeaderKey 2",
    "LeaderRequest": "name bytes 1",
    "LeaderResponse": f"{_HEADER}, kv KeyValue 2",
    "ResignRequest": "leader LeaderKey 1",
    "ResignResponse": _HEADER,
    "ProclaimRequest": "leader LeaderKey 1, value bytes 2",
    "ProclaimResponse": _HEADER,
    # Cluster
    "Member": "ID uint64 1, name string 2, peerURLs string* 3, clientURLs string* 4, isLearner bool 5",
    "MemberAddRequest": "peerURLs string* 1, isLearner bool 2",
    "MemberAddResponse": f"{_HEADER}, member Member 2, members Member* 3",
    "MemberRemoveRequest": "ID uint64 1",
    "MemberUpdateRequest": "ID uint64 1, peerURLs string* 2",
    "MemberPromoteRequest": "ID uint64 1",
    "MemberListRequest": "linearizable bool 1",
    "MemberListResponse": f"{_HEADER}, members Member* 2",
    # Maintenance
    "AlarmRequest": "action AlarmAction 1, memberID uint64 2, alarm AlarmType 3",
    "AlarmMember": "memberID uint64 1, alarm AlarmType 2",
    "AlarmResponse": f"{_HEADER}, alarms AlarmMember* 2",
    "StatusRequest": "",
    "StatusResponse": f"{_HEADER}, version string 2, dbSize int64 3, leader uint64 4, raftIndex uint64 5, raftTerm uint64 6, "
    "raftAppliedIndex uint64 7, errors string* 8, dbSizeInUse int64 9, isLearner bool 10",
    "DefragmentRequest": "",
    "DefragmentResponse": _HEADER,
    "HashRequest": "",
    "HashResponse": f"{_HEADER}, hash uint32 2",
    "HashKVRequest": "revision int64 1",
    "HashKVResponse": f"{_HEADER}, hash uint32 2, compact_revision int64 3",
    "SnapshotRequest": "",
    "SnapshotResponse": f"{_HEADER}, remaining_bytes uint64 2, blob bytes 3",
    "MoveLeaderRequest": "targetID uint64 1",
    "MoveLeaderResponse": _HEADER,
    # Auth
    "AuthRequest": "",
    "AuthResponse": _HEADER,
    "AuthStatusResponse": f"{_HEADER}, enabled bool 2, authRevision uint64 3",
    "AuthenticateRequest": "name string 1, password string 2",
    "AuthenticateResponse": f"{_HEADER}, token string 2",
    "UserAddOptions": "no_password bool 1",
    "AuthUserAddRequest": "name string 1, password string 2, options UserAddOptions 3",
    "AuthUserRequest": "name string 1",
    "AuthUserGetResponse": f"{_HEADER}, roles string* 2",
    "AuthUserListResponse": f"{_HEADER}, users string* 2",
    "AuthUserChangePasswordRequest": "name string 1, password string 2",
    "AuthUserGrantRoleRequest": "user string 1, role string 2",
    "AuthUserRevokeRoleRequest": "name string 1, role string 2",
    "Permission": "permType PermissionType 1, key bytes 2, range_end bytes 3",
    "AuthRoleAddRequest": "name string 1",
    "AuthRoleRequest": "role string 1",
    "AuthRoleGetResponse": f"{_HEADER}, perm Permission* 2",
    "AuthRoleListResponse": f"{_HEADER}, roles string* 2",
    "AuthRoleGrantPermissionRequest": "name string 1, perm Permission 2",
    "AuthRoleRevokePermissionRequest": "role string 1, key bytes 2, range_end bytes 3",
    # gRPC's health service
    "HealthCheckRequest": "service string 1",
    "HealthCheckResponse": "status ServingStatus 1",
}
"""The fields of each message. Messages with the same fields are one here: names are never sent."""


class Field(NamedTuple):
    name: str
    type: str
    """A type of protobuf, or the name of an enum or a message."""
    number: int
    is_list: bool
    group: str
    """The group of fields of which a message has only one, or ""."""


def fields_of(message: str) -> list[Field]:
    found = []
    for row in filter(None, MESSAGES[message].split(", ")):
        name, kind, number, *group = row.split()
        found.append(Field(name, kind.rstrip("*"), int(number), kind.endswith("*"), group[0][1:] if group else ""))
    return found


def value_of(enum: str, name: str) -> int:
    return ENUMS[enum].split().index(name)
