"""Builds the audit log fields for etcd API requests. Entries have the same format as for HTTP
(`httpserver/audit.py`), and list the keys and names in the request:

    {"accessor": "…", "source": "10.0.0.7", "request": "etcdserverpb.KV/Put", "status": 200,
     "about": "key='app/a'", "outcome": "done"}

`status` is the JSON gateway's HTTP status, even for gRPC. Only `_LOGGED_FIELDS` are logged, so no
entry contains a value, a password or a token.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any

from coordd.messages.summary import shortened
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.errors import EtcdError, http_status, is_denial
from coordd_agent.httpserver.audit import failed

READ_ONLY_METHODS = frozenset(
    f"{service}/{name}"
    for service, names in {
        "etcdserverpb.KV": "Range RangeStream",
        "etcdserverpb.Watch": "Watch",
        "etcdserverpb.Lease": "LeaseTimeToLive LeaseLeases",
        "v3electionpb.Election": "Leader Observe",
        "etcdserverpb.Cluster": "MemberList",
        "etcdserverpb.Maintenance": "Status Alarm Hash HashKV Snapshot",
        "etcdserverpb.Auth": "AuthStatus UserGet UserList RoleGet RoleList",
        "grpc.health.v1.Health": "Check Watch",
    }.items()
    for name in names.split()
)
_LOGGED_FIELDS = frozenset(
    ("key", "range_end", "name", "user", "role", "lease", "ID", "TTL", "rev", "revision", "start_revision", "targetID")
)
_MAX_LOGGED_FIELDS = 16


def audit_fields(method: str, address: str, request: Message | None, error: EtcdError | None) -> dict[str, Any]:
    status = http_status(error) if error is not None else 200
    fields: dict[str, Any] = {"source": address, "request": method, "status": status}
    if about := " ".join(islice(_fields(request), _MAX_LOGGED_FIELDS)) if request is not None else "":
        fields["about"] = about
    if error is None:
        return {**fields, "outcome": "done"}
    return fields | failed(status, error.text, denied=is_denial(error))


def _fields(message: Message) -> Iterator[str]:
    """Return the loggable fields of a message, and of the messages in it."""
    for field, value in message.ListFields():
        if field.name in _LOGGED_FIELDS:
            text = value.decode(errors="backslashreplace") if isinstance(value, bytes) else value
            yield f"{field.name}={shortened(repr(text))}"
        elif field.message_type is not None:
            for nested in (value,) if hasattr(value, "ListFields") else value:
                yield from _fields(nested)
