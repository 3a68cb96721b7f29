"""The etcd v3 API: gRPC and the JSON gateway on one port.

| Module | Purpose |
|---|---|
| `protocol.py` | parses the schema in `proto/` |
| `method.py` | defines a method for both gRPC and the gateway: a handler and a table row |
| `kv.py`, `watch.py`, `lease.py`, `lock.py`, `members.py`, `auth.py` | the services |
| `passwords.py` | derives token secrets from passwords, and policy names from role names |
| `watch_start.py` | finds the revision at which a new watch starts |
| `event_buffers.py` | keeps the events that the change stream delivers, for watches |
| `pages.py` | reads events from the history, once for all watches at the same position |
| `replica_reads.py` | answers ranges from the agent's replicas |
| `ranges.py`, `chunks.py` | read a large range page by page, and send it with bounded memory |
| `keys.py` | converts keys, ranges and leases between etcd and coordd |
| `caller.py` | sends cluster requests with the caller's token and deadline, and builds response headers |
| `errors.py` | etcd's status codes and messages |
| `audit.py` | the audit log fields of a request |
| `probes.py` | `/health`, `/livez` and `/readyz` |
| `health.py` | detects whether there is a leader |
| `history.py` | enables the watch history when the agent starts |
| `endpoints.py` | finds other agents' endpoints for the member list |
| `connection/` | HTTP/2, gRPC and its health service, the JSON gateway, protobuf classes, and the server that assembles them |

tests/unit/access/permission_matrix.md records the permissions for each call, its cost to other
clients, and the effects of cancelling it.

Methods neither authorize nor apply commands: the servers do both (`coordd/messages/keyspace.py`).
Only this module can be imported without `protobuf`, which the extra `coordd[etcd]` installs.
"""

import importlib.util
import socket

from coordd.errors import ConfigError
from coordd_agent.httpserver.server import bind
from coordd_agent.settings import EtcdSettings


def listen(settings: EtcdSettings) -> socket.socket | None:
    """Return a socket for etcd's API, or None if it is off. Raises: ConfigError without `protobuf`;
    InUseError."""
    if not settings.address:
        return None
    if importlib.util.find_spec("google") is None or importlib.util.find_spec("google.protobuf") is None:
        raise ConfigError("[etcd] needs the package protobuf: install coordd[etcd]")
    return bind(settings.address, "etcd.address")
