"""etcd's API, version 3: gRPC, and its gateway with JSON, on one port.

| Module | Contract |
|---|---|
| `protocol.py` | parses the schema in `proto/`; `wire.py` builds the protobuf classes, `json_form.py` the JSON mapping |
| `method.py` | how a method is written: a function and a row, for both ways in |
| `kv.py`, `watch.py`, `lease.py`, `lock.py`, `members.py`, `auth.py`, `grpc_health.py` | the methods |
| `passwords.py` | users' secrets from their passwords, and roles as names of policies |
| `pages.py` | encoded events, shared by the watches at one position |
| `ranges.py`, `chunks.py` | read a large range page by page, and send it with bounded memory |
| `keys.py` | keys, ranges and leases as the cluster has them |
| `caller.py` | the cluster with the caller's token and time, and the headers of responses |
| `errors.py` | etcd's status codes and messages |
| `audit.py` | the audit log fields of a request |
| `multiplexer.py` | what a connection speaks: HTTP/2 (`http2.py`), or HTTP/1.1 on the HTTP API's own connections |
| `stream.py` | one request and its reply on a connection of `http2.py`: a call of gRPC (`grpc.py`), or any other (`web.py`) |
| `gateway.py`, `probes.py` | what is answered besides gRPC: JSON, and `/health` |
| `health.py` | whether there is a leader |
| `history.py` | enables the key history at the agent's start |
| `endpoints.py` | the endpoints of other agents, for the member list |
| `headers.py` | what its header blocks say |
| `server.py` | all of it as a part of the agent |

docs/permissions.md says who may call what, what a call may cost all others, and what is left of one that is given up.

No method decides what a token may do, nor what a command does: the servers authorize and apply `coordd/messages/keyspace.py`.
Only this
module can be imported without the package `protobuf`, which the extra `coordd[etcd]` brings.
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
