"""The reference of HTTP endpoints.

Most endpoints leave authorization to the servers, so no table has their permissions. They are found by
experiment: starting with write access to everything, each permission is lowered as far as it can be
while the response stays the same. `_WITHOUT_EXPERIMENT` has those that one request can't show.
`tests/unit/access/test_least_privilege.py` verifies the page.
"""

import asyncio
import hashlib
import json
from collections.abc import Mapping
from itertools import groupby

from coordd.access.rules import RESOURCES, WHOLES
from coordd.messages import acl
from coordd_agent.consul.endpoint import Endpoint
from coordd_agent.consul.routes import ENDPOINTS
from tests.reference import markdown
from tests.unit.access import permission_matrix as matrix
from tests.unit.access.reuse import Reused
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.socket_loop import SocketLoop

Levels = Mapping[str, str]
"""The access level for each resource."""

_INTRODUCTION = """\
These are the endpoints of an agent's HTTP API. Paths that Consul has work as Consul documents them, with
[these differences](consul.md). `GET /v1/openapi.json` has the schemas of requests and responses.

A write under `/v1/coordd/` gets status 400 if it repeats a parameter, or has one that its row does not list. It may
also have `dc`, `datacenter`, `token` and `pretty`, and `ns` and `partition` with the value `default`.

With [access control](../access.md), a token needs the listed permissions on the service, node or key that the request
concerns. For a check, that is its service, or its node if it has none. *Filtered by* means that any
token gets a response, with only the entries that it may read. Counts and summaries cover only those
entries. Sorting by `near`, or by a prepared query's `Near`, needs `node:read` on that node and on the
sorted ones. For `Near`, [the query's own token counts too](dns.md#permissions-for-near)."""
_WITHOUT_EXPERIMENT = {
    "PUT /v1/acl/bootstrap": "none; works once",
    "POST /v1/acl/login": "a credential that the auth method accepts",
    "GET /v1/coordd/login": "none",
    "POST /v1/coordd/login": "an ID token that the [browser login](auth-methods.md#browser-login) accepts",
    "POST /v1/acl/logout": "a token from a login",
    "GET /v1/acl/token/self": "any token",
    "GET /v1/health/ingress/{service}": "none; always empty",
    "GET /v1/catalog/gateway-services/{gateway}": "`service:read`; always empty",
    "GET /v1/agent/checks": "filtered by `node:read`, `service:read`",
    "PUT /v1/agent/check/register": "`node:write`; for a check of a service, `service:write` instead",
    "PUT /v1/agent/force-leave/{node}": "`node:write`, `operator:write`",
    "GET /v1/catalog/services": "filtered by `service:read`; with `filter` or `node-meta`, also by `node:read`",
    "GET /v1/coordd/keys/versions": "`key:read`; with `recurse`, the versions and `Enabled` are filtered by it",
    "GET /v1/coordd/timeline": (
        "filtered by `node:read`, `service:read`, `acl:read`; with `lock`, by `key:read` and `lock:read` instead;"
        " with `key`, it requires `key:read` on the whole prefix"
    ),
    "POST /v1/coordd/request": "those of the request in the body",
    "PUT /v1/catalog/deregister": "`node:write`; for a service or its check, `service:write` is enough",
    "GET /v1/coordd/locks": "filtered by `key:read`, `lock:read`, `session:read`",
    "PUT /v1/coordd/locks/release": "`operator:write`, or [write access to the lock and its key](locks.md#forced-releases)",
    "GET /v1/coordd/status": "filtered by `key:read`, `node:read`, `operator:read`, `service:read`",
    "GET /v1/coordd/troubles": "filtered by `node:read`, `service:read`",
    "PUT /v1/txn": (
        "for each operation, `key:write`, `node:write` or `service:write` if it writes;"
        " for its result, `key:read`, or `node:read` and for a service or its check also `service:read`."
        " A result that the token may not read is omitted"
    ),
}


class _Experiment:
    def __init__(self, endpoint: Endpoint, agents: Reused[ConsulApi]) -> None:
        self._endpoint = endpoint
        self._agents = agents

    async def outcome(self, levels: Levels) -> str:
        """Return "yes", "some" or "no" for a token with these levels."""
        served = await self._agents.get()
        secret = _create_token(served, levels)
        self._agents.keep()
        response = await matrix.request(served, self._endpoint, "", secret)
        if self._endpoint.method == "GET":
            return matrix.verdict(self._endpoint, response, await matrix.request(served, self._endpoint, "", "root"))
        return matrix.verdict(self._endpoint, response, response)

    async def minimum(self, levels: Levels, accepted: tuple[str, ...]) -> Levels:
        """Return the lowest levels, up to the given ones, whose outcome is accepted."""
        if await self.outcome({}) in accepted:
            return {}
        for resource, level in levels.items():
            if await self.outcome({resource: level}) in accepted:
                levels = {resource: level}
                break
        for resource in list(levels):
            without = {name: level for name, level in levels.items() if name != resource}
            for lower in (without, without | {resource: "read"}):
                if await self.outcome(lower) in accepted:
                    levels = lower
                    break
        return levels


def _create_token(served: ConsulApi, levels: Levels) -> str:
    """Return the secret of a token with these levels for all names."""
    rules = json.dumps(
        {name: level for name, level in levels.items() if name in WHOLES}
        | {f"{name}_prefix": {"": level} for name, level in levels.items() if name not in WHOLES}
    )
    world, secret = served.cluster.state, hashlib.sha256(rules.encode()).hexdigest()
    if world.machine.authorizer(secret) is None:
        world.run(acl.AclSetPolicy(f"{secret[:8]}-0000-0000-0000-{secret[:12]}", secret[:16], rules))
        world.run(
            acl.AclSetToken(secret[:16], hashlib.sha256(secret.encode()).digest(), grants=acl.Grants((secret[:16],)))
        )
    return secret


def _format(levels: Levels) -> str:
    return ", ".join(f"`{resource}:{level}`" for resource, level in sorted(levels.items()))


async def _permission(endpoint: Endpoint, agents: Reused[ConsulApi]) -> str:
    if declared := _WITHOUT_EXPERIMENT.get(f"{endpoint.method} {endpoint.path}"):
        return declared
    if endpoint.access.by == "agent" and (endpoint.method, endpoint.path) in matrix.NOT_TRIED:
        return _format({endpoint.access.resource: endpoint.access.verb})
    experiment, everything = _Experiment(endpoint, agents), dict.fromkeys((*RESOURCES, *WHOLES), "write")
    if (best := await experiment.outcome(everything)) == "no":
        return "a management token"
    if best == "some":  # the response changes from call to call
        return _format(await experiment.minimum(everything, ("yes", "some"))) or "none"
    complete = await experiment.minimum(everything, ("yes",))
    required = await experiment.minimum(complete, ("yes", "some")) if endpoint.method == "GET" else complete
    filters = {resource: level for resource, level in complete.items() if required.get(resource) != level}
    return "; ".join(filter(None, (_format(required), filters and f"filtered by {_format(filters)}"))) or "none"


def _topic(endpoint: Endpoint) -> str:
    parts = endpoint.path.split("/")
    return f"/v1/{parts[2]}" if (parts[1] == "v1" and len(parts) > 3) or parts[-1] in ("query", "txn") else "Other"


async def _page(agents: Reused[ConsulApi]) -> str:
    parts = [_INTRODUCTION]
    ordered = sorted(ENDPOINTS, key=lambda endpoint: (_topic(endpoint), endpoint.path, endpoint.method))
    for topic, endpoints in groupby(ordered, _topic):
        rows = [
            (
                f"`{endpoint.method} {endpoint.path.replace('*', '')}`",
                await _permission(endpoint, agents),
                endpoint.summary,
                ", ".join(f"`{parameter.name}`" for parameter in endpoint.parameters),
            )
            for endpoint in endpoints
        ]
        parts += [f"## {topic}", markdown.table(("Endpoint", "Permission", "Purpose", "Parameters"), rows)]
    return markdown.page("HTTP API", parts)


def page() -> str:
    async def main() -> str:
        async with Reused(matrix.served, ConsulApi.state) as agents:
            return await _page(agents)

    with asyncio.Runner(loop_factory=SocketLoop) as runner:
        return runner.run(main())
