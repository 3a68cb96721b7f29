"""Decides what a request's body may cost before its caller is authorized.

Most writes name their resource in the body, so the body must be decoded first. That is cheap for an
ordinary document. One with many values is decoded only for a token that has the endpoint's
permission on some name. The exact permission is checked later, as for any other request.
"""

from typing import NamedTuple

from coordd import limits
from coordd.access.authorizer import Authorizer, authorizer_of
from coordd.errors import DeniedError
from coordd.messages.query import ResolveToken, TokenRules
from coordd_agent.consul.endpoint import Endpoint, Request
from coordd_agent.consul.services.failover import joined_names
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.services.json_size import has_more_values

_VALUE_BYTES = 256
"""What decoding one value of a JSON body costs, in the bytes of `LoopBudget`."""


class _Needs(NamedTuple):
    resources: tuple[str, ...]
    """The token needs a permission on one of them, or on anything if there are none."""
    may_only_read: bool = False
    may_name_datacenter: bool = False
    """Whether the body can send the request to another datacenter, which has its own tokens."""


_LARGE_DOCUMENTS = {
    "/v1/agent/check/register": _Needs(("service", "node")),
    "/v1/agent/service/register": _Needs(("service",)),
    "/v1/catalog/register": _Needs(("service", "node"), may_name_datacenter=True),
    "/v1/query": _Needs(()),  # any writer may store a query without a name
    "/v1/query/{id*}": _Needs(()),
    "/v1/session/create": _Needs(("session",)),
    "/v1/txn": _Needs(("key", "service", "node"), may_only_read=True),
}
"""The endpoints without `Access.resource` whose valid documents can have many values."""


def decoding_size(endpoint: Endpoint, body: bytes) -> int:
    """Return what decoding a body costs, in the bytes of `LoopBudget`."""
    if endpoint.takes is None:
        return len(body)
    return len(body) + _VALUE_BYTES * min(body.count(b","), limits.HTTP_JSON.size)


def needs_permission(endpoint: Endpoint, body: bytes) -> bool:
    """Return whether `require_permission` may refuse this body."""
    return endpoint.takes is not None and len(body) > limits.HTTP_UNAUTHORIZED_JSON.size


async def require_permission(endpoint: Endpoint, request: Request) -> None:
    """Refuse a document with many values if its caller can't be allowed. Raises: RequestError, HttpError."""
    limit = limits.HTTP_UNAUTHORIZED_JSON
    if endpoint.takes is None or endpoint.access.resource or not has_more_values(request.body, limit.size):
        return
    if (needs := _LARGE_DOCUMENTS.get(endpoint.path)) is None:
        raise HttpError(400, f"Request decode failed: more than {limit.size} values in one document")
    try:
        _require_some(await request.cluster.authorizer(), needs)
    except DeniedError:
        if endpoint.access.by != "cluster":
            raise
        if not (needs.may_name_datacenter and await joined_names(request)):
            # The servers decide about this request, and the agent's cache may be behind them.
            _require_some(authorizer_of(await request.cluster.find(ResolveToken(), TokenRules)), needs)


def _require_some(authorizer: Authorizer, needs: _Needs) -> None:
    if not any(authorizer.allows_some(each, "read" if needs.may_only_read else "write") for each in needs.resources):
        authorizer.require(needs.resources[0] if needs.resources else "anything", "", "write")
