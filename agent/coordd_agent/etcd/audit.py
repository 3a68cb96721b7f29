"""Builds the audit log fields for etcd API requests. Entries have the same format as for HTTP
(`httpserver/audit.py`), and list the keys and names in the request:

    {"accessor": "…", "source": "10.0.0.7", "request": "etcdserverpb.KV/Put", "status": 200,
     "about": "key='app/a'", "outcome": "done", "targets": [{"op": "Put", "key": "app/a"}]}

`status` is the JSON gateway's HTTP status, even for gRPC. Only listed fields are logged, so no
entry contains a value, a password or a token.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any

from coordd import limits
from coordd.messages.key_bytes import bound_of, text_of
from coordd.messages.summary import shortened
from coordd.messages.targets import BRANCHES, Target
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
_NAMES = frozenset(("key", "name", "user", "role"))
_MAX_NAME_BYTES = 2 * limits.KV_KEY.size
"""No key is that long, and further bytes of a bound don't change its range."""


def audit_fields(method: str, address: str, request: Message | None, error: EtcdError | None) -> dict[str, Any]:
    status = http_status(error) if error is not None else 200
    fields: dict[str, Any] = {"source": address, "request": method, "status": status}
    if about := " ".join(islice(_fields(request), _MAX_LOGGED_FIELDS)) if request is not None else "":
        fields["about"] = about
    if error is None:
        return {**fields, "outcome": "done"}
    return fields | failed(status, error.text, denied=is_denial(error))


def targets(message: Message, branch: str = "") -> Iterator[Target]:
    """Yield the keys, ranges and names in a message, in the form of `coordd.messages.targets`."""
    fields, names = message.ListFields(), {}
    for field, value in fields:
        if field.name == "range_end":
            names["end"] = "" if value == b"\0" else bound_of(value[:_MAX_NAME_BYTES])
        elif field.name in _NAMES:
            names[field.name] = text_of(value[:_MAX_NAME_BYTES]) if isinstance(value, bytes) else value
    if names:
        yield {"op": message.DESCRIPTOR.name.removesuffix("Request")} | names | ({"branch": branch} if branch else {})
    for field, value in fields:
        if field.message_type is not None:
            for nested in (value,) if hasattr(value, "ListFields") else value:
                yield from targets(nested, branch or (field.name if field.name in BRANCHES else ""))


def _fields(message: Message) -> Iterator[str]:
    """Return the loggable fields of a message, and of the messages in it."""
    for field, value in message.ListFields():
        if field.name in _LOGGED_FIELDS:
            text = value[:_MAX_NAME_BYTES].decode(errors="backslashreplace") if isinstance(value, bytes) else value
            yield f"{field.name}={shortened(repr(text))}"
        elif field.message_type is not None:
            for nested in (value,) if hasattr(value, "ListFields") else value:
                yield from _fields(nested)
