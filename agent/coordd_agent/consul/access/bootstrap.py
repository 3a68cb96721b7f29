"""/v1/acl: bootstraps the first management token, and checks a token's permissions."""

import time
import uuid
from typing import cast

import msgspec

from coordd.access.authorizer import Access as Verb
from coordd.access.authorizer import Authorizer
from coordd.access.builtin import ANONYMOUS, ANONYMOUS_ID
from coordd.access.explain import explain, split_resource
from coordd.access.rules import RESOURCES, WHOLES
from coordd.access.sealing import first_token
from coordd.errors import DeniedError, NotFoundError
from coordd.messages import reasons
from coordd.messages.acl_query import ExplainedTokens, ExplainTokens, TokenDetails
from coordd.messages.query import TokenInfo
from coordd_agent.catalog.node_ids import is_id
from coordd_agent.consul.access import logins, policies, tokens
from coordd_agent.consul.access.schemas import AclAuthorization, AclBootstrapToken, AclReplication
from coordd_agent.consul.access.tokens import token_document
from coordd_agent.consul.endpoint import Access, Answer, Endpoint, Json, Parameter, Read, Request
from coordd_agent.httpserver.errors import HttpError

_NEVER = "0001-01-01T00:00:00Z"
_MAX_CHECKS = 64
_INTENTION, _TREE = "intention", "write-prefix"


class _Bootstrap(msgspec.Struct, rename="pascal"):
    bootstrap_secret: str = ""


class _Permission(msgspec.Struct, rename="pascal"):
    resource: str = ""
    segment: str = ""
    access: str = ""


async def _bootstrap(request: Request) -> Answer[AclBootstrapToken]:
    """Create the first management token, and the key that encrypts the secrets of all tokens."""
    payload = (
        request.decoded(_Bootstrap, "Bad request: Request decode failed") if request.body.strip() else _Bootstrap()
    )
    if payload.bootstrap_secret and not is_id(payload.bootstrap_secret):
        raise HttpError(400, "Bad request: BootstrapSecret must be a UUID")
    accessor, secret = str(uuid.uuid4()), payload.bootstrap_secret or str(uuid.uuid4())
    command = first_token(accessor, secret, "Bootstrap Token (Global Management)")
    try:
        index = (await request.cluster.write(command)).index
    except DeniedError as error:
        if error.reason == reasons.UNKNOWN_TOKEN and request.cluster.token:
            request.cluster.token = ""  # none is needed, and a script may already send the token that this creates
            return await _bootstrap(request)
        raise HttpError(403, f"Permission denied: {error.text}") from error
    token = TokenInfo(accessor, command.description, (), True, index, index, TokenDetails(created=time.time_ns()))
    return Answer(AclBootstrapToken(**msgspec.structs.asdict(token_document(token, secret)), id=secret))


def _replication(request: Request) -> Answer[AclReplication]:
    """Report that nothing is replicated, because each datacenter has its own tokens."""
    return Answer(
        {
            "Enabled": False,
            "Running": False,
            "SourceDatacenter": "",
            "ReplicationType": "",
            "ReplicatedIndex": 0,
            "ReplicatedRoleIndex": 0,
            "ReplicatedTokenIndex": 0,
            "LastSuccess": _NEVER,
            "LastError": _NEVER,
        }
    )


async def _authorize(request: Request) -> Answer[list[AclAuthorization]]:
    """Return for each action in the body whether the caller's token allows it."""
    payload = request.decoded(list[_Permission], "Bad request: Failed to decode request body")
    if len(payload) > _MAX_CHECKS:
        raise HttpError(400, f"Bad request: Refusing to process more than {_MAX_CHECKS} authorizations at once")
    authorizer = await request.cluster.authorizer()
    return Answer(
        [
            AclAuthorization(action.resource, action.segment, action.access, _allows(authorizer, action))
            for action in payload
        ]
    )


def _allows(authorizer: Authorizer, permission: _Permission) -> bool:
    """Raises: HttpError for resources and access levels that Consul does not have."""
    resource, access = permission.resource, permission.access.lower()
    if resource not in (*RESOURCES, *WHOLES, _INTENTION):
        raise HttpError(500, f'Invalid ACL resource requested: "{resource}"')
    if access not in (("read", "write", "list", _TREE) if resource == "key" else ("read", "write")):
        raise HttpError(500, f"Invalid access level for {resource} resource: {permission.access}")
    if resource == _INTENTION:
        return _allows_intention(authorizer, permission.segment, access)
    if access == _TREE:
        return authorizer.allows_prefix(resource, permission.segment, "write")
    return authorizer.allows(resource, permission.segment, "write" if access == "write" else "read")


def _allows_intention(authorizer: Authorizer, service: str, access: str) -> bool:
    """Return whether the token may read or write intentions, the rules of Consul's service mesh.
    There is no mesh, and no rule about writing them. So writing takes a management token or a
    default policy that allows it."""
    if access == "read" or authorizer.unrestricted:
        return authorizer.allows("service", service, "read")
    by_default = not authorizer.deciding("service", service).part
    return by_default and authorizer.allows("service", service, "write")


def _why(request: Request) -> Read:
    accessor, resource, access = (request.first(name) for name in ("accessor", "resource", "access"))
    if access not in ("read", "write"):
        raise HttpError(400, "access must be read or write")
    split_resource(resource)
    accessor = ANONYMOUS if accessor == ANONYMOUS_ID else accessor

    def show(explained: ExplainedTokens) -> Json:
        try:
            reason = explain(explained, accessor, resource, cast("Verb", access))
        except NotFoundError as error:
            return Answer(error.text.encode(), 404, "text/plain; charset=utf-8")
        return {"Allowed": reason.allowed, "Why": reason.why}

    return Read(ExplainTokens(accessor, compact=True), show)


ENDPOINTS = (
    Endpoint("PUT", "/v1/acl/bootstrap", _bootstrap, "Create the first management token", takes=_Bootstrap),
    Endpoint(
        "GET",
        "/v1/acl/replication",
        _replication,
        "ACL replication status",
        access=Access("anybody", why="it says that there is none"),
    ),
    Endpoint(
        "POST",
        "/v1/internal/acl/authorize",
        _authorize,
        "Check the permissions of the caller's token",
        takes=list[_Permission],
    ),
    Endpoint(
        "GET",
        "/v1/coordd/why",
        _why,
        "Whether a token may do something, and which rule decides",
        parameters=(
            Parameter("accessor", "The token's AccessorID"),
            Parameter("resource", "Such as key:app/config, service:web, node:n1 or operator"),
            Parameter("access", "read or write"),
        ),
    ),
    *logins.ENDPOINTS,
    *policies.ENDPOINTS,
    *tokens.ENDPOINTS,
)
