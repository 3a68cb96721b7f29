"""The requests of `test_least_privilege.py`, and the state that they run against.

Each route gets the request of the permission matrix. A route that reads gets one more for each of its
parameters, and `_FURTHER` adds requests that take other paths through a handler.
"""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import NamedTuple

from msgspec.structs import replace

from coordd.messages import command as c
from coordd.messages.coordinate import Coordinate
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.server_health import SetServerStatus
from coordd_agent.consul.endpoint import Endpoint
from tests.unit.access import permission_matrix as matrix
from tests.unit.agent.consul.served import ConsulApi


class Case(NamedTuple):
    target: str
    body: object = b""
    needs: str = ""
    """The permissions, if the reference lists them under a condition. By default, its unconditional ones."""


WITHOUT_CASE = {
    "PUT /v1/acl/bootstrap": "it takes no token",
    "POST /v1/acl/login": "it takes no token",
    "GET /v1/coordd/login": "it takes no token",
    "POST /v1/coordd/login": "it takes no token",
    "POST /v1/acl/logout": "it needs a token from a login, and no permission",
    "POST /v1/coordd/request": "it forwards native requests, which have their own permissions",
}
NAMES = {
    "node": ("here", "n1", "n2", "down", "gone"),
    "service": ("web", "web-sidecar-proxy", "consul"),
    "session": ("n1",),
    "agent": ("here",),
    "event": ("deploy",),
    "query": ("lookup", "some", "new", "nearest"),
}
"""All names that the state and the requests have, by resource."""

_VALUES = {
    "access": "read",
    "accessor": "anonymous",
    "after": "",
    "agents": "true",
    "authmethod": "sso",
    "by": "anonymous",
    "change": "11",
    "connect": "true",
    "containing": "a",
    "deleted": "true",
    "expanded": "true",
    "filter": "ServiceName!=x",
    "format": "text",
    "hash": "0",
    "key": "other/a",
    "keys": "true",
    "kind": "service",
    "last": "1000000h",
    "limit": "100",
    "lock": "lock",
    "logjson": "true",
    "loglevel": "info",
    "name": "deploy",
    "near": "down",
    "node": "down",
    "node-meta": "rack:r1",
    "passing": "true",
    "policy": matrix.POLICY,
    "prefix": "other/",
    "previous": "true",
    "raw": "true",
    "recurse": "true",
    "resource": "operator",
    "role": matrix.ROLE,
    "separator": "/",
    "service": "web",
    "servicename": "web",
    "stale": "true",
    "status": "critical",
    "tag": "v1",
    "wan": "true",
}
"""A value for each parameter of the routes that read."""
_FILTERS = {
    "/v1/catalog/node": "Service!=x",
    "/v1/catalog/nodes": "Node!=x",
    "/v1/health/": "Name!=x",
    "/v1/health/connect": "Node.Node!=x",
    "/v1/health/service": "Node.Node!=x",
}
"""Other filter expressions, by the longest matching prefix of the path."""
_NEEDS = {
    ("/v1/catalog/services", "filter"): "node:read service:read",
    ("/v1/catalog/services", "node-meta"): "node:read service:read",
    ("/v1/coordd/timeline", "key"): "key:read",
    ("/v1/coordd/timeline", "lock"): "key:read lock:read",
}
"""`Case.needs` by path and parameter."""


def _txn(needs: str, kind: str, verb: str, **fields: object) -> Case:
    return Case("/v1/txn", [{kind: {"Verb": verb, **fields}}], needs)


_DELETE_NODE = {"Node": {"Verb": "delete", "Node": {"Node": "down"}}}
_WEB = {"ID": "web1", "Service": "web"}
_CHECK = {"Node": "n1", "CheckID": "web1:up", "ServiceID": "web1", "Status": "critical"}
_INSTEAD = {
    **{
        f"{method} /v1/operator/keyring": (Case("/v1/operator/keyring", {"Key": ""}),)
        for method in ("DELETE", "POST", "PUT")
    },
    "PUT /v1/agent/service/register": (Case("/v1/agent/service/register", {**matrix.SERVICE, "ID": "web2"}),),
    "PUT /v1/agent/force-leave/{node}": (Case("/v1/agent/force-leave/gone"),),
    "PUT /v1/coordd/locks/release": (Case("/v1/coordd/locks/release", {"Name": "lock", "Reason": "a drill"}),),
    "PUT /v1/catalog/deregister": (
        Case("/v1/catalog/deregister", {"Node": "n1"}),
        Case("/v1/catalog/deregister", {"Node": "n1", "ServiceID": "web1"}, "service:write"),
        Case("/v1/catalog/deregister", {"Node": "n1", "CheckID": "web1:up"}, "service:write"),
    ),
    "PUT /v1/txn": (
        *(_txn("key:read", "KV", verb, Key="other/a") for verb in ("get", "get-or-empty", "get-tree")),
        _txn("key:read", "KV", "get-or-empty", Key="other/missing"),
        *(_txn("key:write", "KV", verb, Key="other/a") for verb in ("set", "delete")),
        Case("/v1/txn", [{"KV": {"Verb": "get-or-empty", "Key": "other/a"}}, _DELETE_NODE], "key:read node:write"),
        _txn("node:read", "Node", "get", Node={"Node": "n1"}),
        _txn("node:write", "Node", "set", Node={"Node": "n1", "Address": "10.0.0.7"}),
        _txn("node:read service:read", "Service", "get", Node="n1", Service=_WEB),
        _txn("node:read service:write", "Service", "set", Node="n1", Service=_WEB),
        _txn("service:write", "Service", "delete", Node="n1", Service=_WEB),
        _txn("node:read service:read", "Check", "get", Check=_CHECK),
        _txn("node:read service:write", "Check", "set", Check=_CHECK),
    ),
}
"""Replacements for requests of the matrix."""
_FURTHER = {
    "GET /v1/catalog/service/{service}": (Case("/v1/catalog/service/consul"),),
    "GET /v1/health/service/{service}": (Case("/v1/health/service/consul"),),
    "GET /v1/health/state/{state}": (Case("/v1/health/state/critical"), Case("/v1/health/state/passing")),
    "GET /v1/kv/{key*}": (Case("/v1/kv/other/?recurse"), Case("/v1/kv/other/?keys"), Case("/v1/kv/other/held")),
    "DELETE /v1/kv/{key*}": (Case("/v1/kv/other/?recurse"),),
    "PUT /v1/kv/{key*}": (Case(f"/v1/kv/other/a?acquire={matrix.SESSION}"),),
    "GET /v1/query/{id}/execute": (Case("/v1/query/nearest/execute"),),
    "PUT /v1/agent/check/register": (
        Case("/v1/agent/check/register", {"Name": "new", "TTL": "1h", "ServiceID": "web"}, "service:write"),
    ),
}


def cases(endpoint: Endpoint) -> Iterator[Case]:
    """Raises: KeyError for a parameter without a value."""
    route, target = f"{endpoint.method} {endpoint.path}", matrix.target(endpoint)
    yield from _INSTEAD.get(route) or (Case(target, matrix.BODIES.get((endpoint.method, endpoint.path), b"")),)
    yield from _FURTHER.get(route, ())
    for parameter in endpoint.parameters if endpoint.method == "GET" else ():
        name, value = parameter.name, _VALUES[parameter.name]
        if name == "filter" and (prefixes := list(filter(endpoint.path.startswith, _FILTERS))):
            value = _FILTERS[max(prefixes, key=len)]
        needs = _NEEDS.get((endpoint.path, name), "")
        yield Case(f"{target}{'&' if '?' in target else '?'}{name}={value}", needs=needs)


@asynccontextmanager
async def served() -> AsyncIterator[ConsulApi]:
    """Start the agent of the matrix. Some instances have a passing check and a critical one, so that a
    verdict from only the visible checks is wrong."""
    async with matrix.served() as api:
        state = api.cluster.state
        web = c.ServiceDefinition("web1", "web", tags=("v1",))
        checks = c.CheckDefinition("disk", "", "critical"), c.CheckDefinition("web1:up", "", "passing", "web1")
        state.done(c.Register("down", "10.0.0.4", meta={"rack": "r1"}, services=(web,), checks=checks))
        state.done(c.Register("here", "10.0.0.1", meta={"rack": "r1"}))
        state.done(c.Register("gone", "10.0.0.5"))
        state.done(c.SetNodeStatus(state.term, (c.NodeStatus("gone", "critical", ""),)))
        state.done(c.UpdateCoordinates((("down", Coordinate(height=0.1)), ("here", Coordinate(height=0.01)))))
        state.done(c.KvPut("other/held", b"1", acquire=matrix.SESSION))
        state.done(PutPreparedQuery("query2", PreparedQuery("web", "nearest", near="n1", only_passing=True)))
        state.done(SetServerStatus(api.cluster.server.id, "critical"))
        api.agent.servers = tuple(replace(server, status="critical") for server in api.agent.servers)
        check = {"Name": "disk", "TTL": "1h", "Status": "critical"}
        assert (await api.ask("PUT", "/v1/agent/check/register", check, {"X-Consul-Token": "root"})).status == 200
        yield api


def named_routes() -> set[str]:
    return {*WITHOUT_CASE, *_INSTEAD, *_FURTHER, *(f"GET {path}" for path, _ in _NEEDS)}
