"""Generates the permission matrix by sending every HTTP, etcd and native request with seven kinds of token.

`python -m tests.unit.access.permission_matrix` writes `permission_matrix.md`, and `test_permission_matrix.py` fails
if that file is out of date. "some" means that the response omits rows that the token may not read.
"""

import asyncio
import io
import json
import logging
import re
import sys
import tempfile
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, cast
from urllib.parse import quote

import dns.message

from coordd.access.authorizer import Authorizer
from coordd.access.builtin import AGENT, JOIN
from coordd.backups import archive_file
from coordd.messages import acl, levels
from coordd.messages import command as c
from coordd.messages.acl import Grants, NodeIdentity, ServiceIdentity
from coordd.messages.acl_query import Login
from coordd.messages.client import (
    PROTOCOL_VERSION,
    Body,
    Error,
    Info,
    InfoRequest,
    Ok,
    Read,
    ReadResult,
    ReplyBody,
    Request,
    Subscribe,
    Write,
    Written,
)
from coordd.messages.codec import decode_reply
from coordd.messages.coordinate import Coordinate
from coordd.messages.event import FireEvent
from coordd.messages.key_versions import EnableVersions
from coordd.messages.keyspace import SetHistory
from coordd.messages.local import (
    ChangeRestart,
    DeregisterService,
    Leave,
    ListLocalChecks,
    ListLocalServices,
    LocalBody,
    LocalRequest,
    PollChecks,
    PollRestart,
    ReadLog,
    RegisterService,
    Reload,
    SetMaintenance,
    TraceQuestion,
    UpdateTtlCheck,
    encode_local_request,
)
from coordd.messages.prepared_query import FindPreparedQuery, PreparedQuery, PutPreparedQuery
from coordd.messages.query import ReadTransaction, ServiceHealth, Transacted
from coordd.state.queries import is_restricted
from coordd_agent.consul.endpoint import Endpoint
from coordd_agent.consul.routes import ENDPOINTS
from coordd_agent.dns.resolver import Resolver
from tests.support.server.builders import write
from tests.support.server.harness import RequestHarness, code
from tests.support.state.harness import StateHarness, hashed
from tests.unit.access import etcd_api, remote_api
from tests.unit.access.reuse import Reused
from tests.unit.agent.consul.served import ConsulApi, Response
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.gateway import Gateway
from tests.unit.agent.support.proxy import accept_membership_changes
from tests.unit.agent.support.socket_loop import SocketLoop
from tests.unit.server.acl_setup import ROOT, secured
from tests.unit.server.requests import examples
from tests.unit.state.example_queries import QUERIES

PAGE = Path(__file__).with_suffix(".md")
ROLE, POLICY, TOKEN, QUERY, SESSION, RULE = (f"{n}0000000-0000-0000-0000-00000000000{n}" for n in range(1, 7))
KEYS = '{"key_prefix": {"other/": "write"}}'
OPERATE = '{"operator": "write", "agent_prefix": {"": "write"}, "acl": "read"}'

TOKENS: dict[str, acl.AclSetToken | None] = {
    "management": acl.AclSetToken("management", b"", management=True),
    "operator": acl.AclSetToken("operator", b"", grants=Grants(("operate",))),
    "read-only": acl.AclSetToken("read-only", b"", grants=Grants(("builtin/global-read-only",))),
    "agent": acl.AclSetToken("agent", b"", grants=Grants((AGENT,), nodes=(NodeIdentity("here", "dc1"),))),
    "service web": acl.AclSetToken("service", b"", grants=Grants(services=(ServiceIdentity("web"),))),
    "keys other/": acl.AclSetToken("keys", b"", grants=Grants(("keys",))),
    "none": None,
}
"""The tokens, by column heading."""

PUBLIC_KEY = """-----BEGIN PUBLIC KEY-----
MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEsfCdNYMx1TEQfpNCozf3MvRRHZps
wmatJKIbtfqv3blKquifihY2Ee7hR0AxmBZ9jPKSvsRZIDe5166qH8JEyg==
-----END PUBLIC KEY-----
"""
SERVICE: dict[str, Any] = {"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}}
BODIES: dict[tuple[str, str], object] = {
    ("POST", "/v1/internal/acl/authorize"): [{"Resource": "key", "Access": "read", "Segment": "other/a"}],
    ("PUT", "/v1/acl/auth-method"): {"Name": "new", "Type": "jwt", "Config": {"JWTValidationPubKeys": [PUBLIC_KEY]}},
    ("PUT", "/v1/acl/auth-method/{name}"): {"Config": {"JWTValidationPubKeys": [PUBLIC_KEY]}},
    ("PUT", "/v1/acl/binding-rule"): {"AuthMethod": "sso", "BindType": "role", "BindName": "team"},
    ("PUT", "/v1/acl/binding-rule/{id}"): {"BindType": "role", "BindName": "other"},
    ("PUT", "/v1/acl/policy"): {"Name": "new"},
    ("PUT", "/v1/acl/policy/{id}"): {"Name": "renamed"},
    ("PUT", "/v1/acl/role"): {"Name": "new"},
    ("PUT", "/v1/acl/role/{id}"): {"Name": "renamed"},
    ("POST", "/v1/acl/templated-policy/preview/{name*}"): {"Name": "web"},
    ("PUT", "/v1/acl/token"): {},
    ("PUT", "/v1/acl/token/{accessor}"): {"Description": "changed"},
    ("PUT", "/v1/acl/token/{accessor}/clone"): {},
    ("PUT", "/v1/agent/token/{kind}"): {"Token": "x"},
    ("PUT", "/v1/agent/service/register"): SERVICE,
    ("PUT", "/v1/agent/check/register"): {"Name": "new", "TTL": "1h"},
    ("PUT", "/v1/agent/check/update/{id*}"): {"Status": "passing"},
    ("PUT", "/v1/catalog/register"): {"Node": "n2", "Address": "10.0.0.3", "Service": {"Service": "web"}},
    ("PUT", "/v1/catalog/deregister"): {"Node": "n1", "ServiceID": "web1"},
    ("POST", "/v1/coordd/policy/validate"): {"Rules": KEYS},
    ("PUT", "/v1/coordd/locks/release"): {"Name": "job", "Reason": "a drill"},
    ("PUT", "/v1/coordinate/update"): {"Node": "n1", "Coord": {"Vec": [0.0] * 8, "Error": 1.0, "Height": 0.001}},
    ("POST", "/v1/query"): {"Name": "new", "Service": {"Service": "web"}},
    ("PUT", "/v1/query/{id*}"): {"Name": "lookup", "Service": {"Service": "web"}, "DNS": {"TTL": "1s"}},
    ("PUT", "/v1/session/create"): {"Node": "n1", "NodeChecks": []},
    ("PUT", "/v1/txn"): [{"KV": {"Verb": "set", "Key": "other/a", "Value": "Mg=="}}],
    ("PUT", "/v1/operator/autopilot/configuration"): {"CleanupDeadServers": False},
}
"""Request bodies. Other requests have none."""
ARGUMENTS = {
    "/v1/acl/policy/{}": POLICY,
    "/v1/acl/policy/name/{}": "keys",
    "/v1/acl/role/{}": ROLE,
    "/v1/acl/auth-method/{}": "sso",
    "/v1/acl/binding-rule/{}": RULE,
    "/v1/acl/role/name/{}": "team",
    "/v1/acl/templated-policy/": "builtin/service",
    "/v1/acl/token/{}": TOKEN,
    "/v1/acl/token/{}/clone": TOKEN,
    "/ui/{}": "index.html",
    "/v1/agent/join/{}": "10.0.0.1",
    "/v1/agent/force-leave/{}": "n1",
    "/v1/agent/token/{}": "agent",
    "/v1/agent/service": "web",
    "/v1/agent/health/service": "web",
    "/v1/agent/check": "service:web",
    "/v1/health/state/{}": "any",
    "/v1/kv/{}": "other/a",
    "/v1/coordd/expiring/{}": "other/a",
    "/v1/event/fire/{}": "deploy",
    "/v1/query/{}": QUERY,
    "/v1/session": SESSION,
    "/v1/session/node/{}": "n1",
}
"""Path arguments, by the longest matching prefix. The default is the node n1 or the service web."""
PARAMETERS = {
    ("PUT", "/v1/agent/maintenance"): "?enable=true",
    ("PUT", "/v1/agent/service/maintenance/{id*}"): "?enable=true",
    ("DELETE", "/v1/operator/raft/peer"): "?id=gone",
    ("GET", "/v1/coordd/keys/versions"): "?key=other/a",
    ("PUT", "/v1/coordd/expiring/{key*}"): "?ttl=1h",
    ("GET", "/v1/coordd/why"): "?accessor=anonymous&resource=operator&access=read",
}
_SESSION_TTL_MS = 3_600_000
"""Long enough that no session expires between two requests."""
_WALL_CLOCK = ("CollectionTime", "StableSince", "Timestamp", "bootTime")
_NOT_COMPARED = ("SecretID", "Token", "Hash", "Memory", "Disk", "procs", "uptime", *_WALL_CLOCK)
NOT_TRIED = {
    ("GET", "/v1/agent/metrics/stream"): "an endless stream",
    ("GET", "/v1/agent/monitor"): "an endless stream",
    ("PUT", "/v1/acl/bootstrap"): "it works once, for any client",
    ("POST", "/v1/acl/login"): "the auth method decides",
    ("GET", "/v1/coordd/login"): "it is public",
    ("POST", "/v1/coordd/login"): "the auth method decides",
    ("POST", "/v1/acl/logout"): "it needs a token from a login",
    ("GET", "/v1/health/ingress/{service}"): "there are no gateways",
    ("GET", "/v1/catalog/gateway-services/{gateway}"): "there are no gateways",
}
"""Endpoints that are not called. If the agent authorizes one, the matrix shows its declared permission."""


# --- HTTP ---------------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def served() -> AsyncIterator[ConsulApi]:
    """Start an agent whose cluster has one object of each kind, and the seven tokens."""
    async with UnitCluster() as cluster:
        api = ConsulApi(cluster)
        cluster.proxy.on_reply = _reproducible
        for command in (*_content(), *_tokens()):
            cluster.state.run(command)
        api.agent.acl_enabled = True
        api.agent.local.resolver = cast(Resolver, _Resolver())
        as_root = {"X-Consul-Token": "root"}
        assert (await api.ask("PUT", "/v1/agent/service/register", SERVICE, as_root)).status == 200
        yield api


@asynccontextmanager
async def served_with_others() -> AsyncIterator[ConsulApi]:
    """Start the same agent, with a remote datacenter and a Raft group."""
    async with served() as api, UnitCluster(seed=1) as remote, UnitCluster(seed=2) as group:
        for command in (*_content(), *_tokens("there ")):
            remote.state.run(command)
        for command in _content():
            group.state.run(command)
        remote.proxy.on_reply = group.proxy.on_reply = _reproducible
        gateway = Gateway(api.cluster)
        gateway.remotes[remote_api.JOINED] = remote
        gateway.add_group(remote_api.GROUP, group)
        api.remotes = [remote, group]
        yield api


def _reproducible(request: Request, reply: ReplyBody) -> ReplyBody:
    """Drop the metrics that change with each request, so that responses to different tokens can be compared."""
    if isinstance(reply, Info):
        return Info({name: reply.figures[name] for name in ("role", "term", "last_index")}, reply.peers)
    return accept_membership_changes(request, reply)


class _Resolver:
    async def trace(self, packet: bytes) -> Ok:
        return Ok()


def _content() -> Iterator[c.Command]:
    yield SetHistory()
    yield EnableVersions("other/")
    checks = c.CheckDefinition("up", "", "passing"), c.CheckDefinition("web1:up", "", "passing", "web1")
    proxy = c.ServiceDetails("proxy", "connect-proxy", "web")
    services = c.ServiceDefinition("web1", "web", port=80), c.ServiceDefinition("proxy", "web-sidecar-proxy")
    version = c.LaterFields("node", "", {"agent_version": "1.2"})
    yield c.Register(
        "n1", "10.0.0.2", services=services, checks=checks, service_details=(proxy,), later_fields=(version,)
    )
    yield c.UpdateCoordinates((("n1", Coordinate()),))
    yield c.KvPut("other/a", b"1")
    yield c.CreateSession(SESSION, "n1", ttl_ms=_SESSION_TTL_MS, node_checks=())
    yield c.CreateSession("session1", "n1", ttl_ms=_SESSION_TTL_MS, node_checks=())
    yield PutPreparedQuery(QUERY, PreparedQuery("web", "lookup"))
    yield PutPreparedQuery("query1", PreparedQuery("web", "some"))
    yield FireEvent("event1", "deploy")
    yield c.LockAcquire("lock", SESSION)


def _tokens(secret_prefix: str = "") -> Iterator[c.Command]:
    yield acl.AclStart("root", hashed(f"{secret_prefix}root"))
    yield acl.AclSetPolicy(POLICY, "keys", KEYS)
    yield acl.AclSetPolicy(POLICY.replace("2", "9"), "operate", OPERATE)
    yield acl.AclSetRole(ROLE, "team")
    yield acl.AclSetMethod("sso", "jwt", config='{"JWTValidationPubKeys": ["key"]}')
    yield acl.AclSetBindingRule(RULE, "sso", "role", "team")
    yield acl.AclSetToken(TOKEN, hashed(f"{secret_prefix}any"))
    for name, token in TOKENS.items():
        if token is not None:
            yield acl.AclSetToken(
                token.accessor,
                hashed(secret_prefix + name),
                management=token.management,
                grants=token.grants,
                roles=token.roles,
            )


def secret_of(name: str) -> str:
    return name if TOKENS[name] is not None else ""


def headers_of(name: str) -> dict[str, str]:
    return {"X-Consul-Token": name} if secret_of(name) else {}


def target(endpoint: Endpoint) -> str:
    head, _, tail = endpoint.path.partition("{")
    if not tail:
        return endpoint.path + PARAMETERS.get((endpoint.method, endpoint.path), "")
    shape = head + "{}" + tail.partition("}")[2]
    known = [name for name in ARGUMENTS if shape.startswith(name)]
    value = ARGUMENTS[max(known, key=len)] if known else "n1" if "/node" in head or "{node" in endpoint.path else "web"
    path = shape.replace("{}", quote(value, safe="/:"))
    return path + PARAMETERS.get((endpoint.method, endpoint.path), "")


async def request(api: ConsulApi, endpoint: Endpoint, datacenter: str, secret: str) -> Response:
    """Send a request to the endpoint. An empty `datacenter` means the local one."""
    path_and_query = target(endpoint)
    if datacenter:
        path_and_query += f"{'&' if '?' in path_and_query else '?'}dc={datacenter}"
    body = BODIES.get((endpoint.method, endpoint.path), b"")
    return await api.ask(endpoint.method, path_and_query, body, {"X-Consul-Token": secret} if secret else {})


async def _http_row(endpoint: Endpoint, agents: Reused[ConsulApi]) -> list[str]:
    """Return the verdict for each token. Each request runs against the initial state."""
    if (endpoint.method, endpoint.path) in NOT_TRIED:
        access = endpoint.access
        if access.by != "agent":
            return ["-"] * len(TOKENS)
        permissions = [(await agents.get()).cluster.state.authorizer(secret_of(name)) for name in TOKENS]
        return [
            "yes" if authorizer.allows(access.resource, "here", access.verb) else "no" for authorizer in permissions
        ]
    answers = [await request(await agents.get(), endpoint, "", secret_of(name)) for name in TOKENS]
    full = answers[0]
    assert full.status not in (403, 404), f"{endpoint.method} {target(endpoint)} fails: {full}"
    assert full.body not in (b"[]", b"{}", b"null"), (
        f"{endpoint.path} has nothing to show: there must be something to hide"
    )
    assert b"internal error" not in re.sub(rb"# HELP .*", b"", full.body), f"{endpoint.path}: {full}"
    return [verdict(endpoint, response, full) for response in answers]


async def _remote(endpoints: Iterable[Endpoint]) -> AsyncIterator[tuple[str, list[str]]]:
    async with Reused(served_with_others, ConsulApi.state) as agents:
        remote = remote_api.RemoteRequests(agents, request, same)
        for endpoint in endpoints:
            if (endpoint.method, endpoint.path) not in NOT_TRIED:
                yield f"`{endpoint.method} {endpoint.path}`", await remote.row(endpoint)
        for body in AGENT_REQUESTS:
            yield f"`{type(body).__name__}`", await remote_api.agent_row(await agents.get(), body)


def verdict(endpoint: Endpoint, answer: Response, full: Response) -> str:
    if answer.status in (403, 404) or b"Permission denied" in answer.body:
        return "no"
    assert answer.status == full.status, f"{endpoint.method} {endpoint.path}: {answer}"
    return "yes" if endpoint.method != "GET" or same(answer, full) else "some"


def same(first: Response, second: Response) -> bool:
    """Compare two responses, except for secrets, timestamps and volatile metrics."""
    if all(response.headers.get("content-type") == "application/x-gzip" for response in (first, second)):
        return _snapshot_chunks(first) == _snapshot_chunks(second)
    try:
        return bool(_without_volatile_fields(first.json) == _without_volatile_fields(second.json))
    except ValueError:
        return first.body == second.body


def _snapshot_chunks(response: Response) -> list[bytes]:
    return list(archive_file.read(io.BytesIO(response.body), io.BytesIO()).chunks())


def _without_volatile_fields(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {name: _without_volatile_fields(item) for name, item in value.items() if name not in _NOT_COMPARED}
    return [_without_volatile_fields(item) for item in value] if isinstance(value, list) else value


# --- native requests ----------------------------------------------------------------------------------------------------


def _native() -> Iterator[tuple[str, list[str]]]:
    """Yield a row for each kind of command and query, from the permissions that the state machine requires."""
    state = StateHarness()
    for command in (c.RaiseFeatureLevel(state.term, levels.SUPPORTED), *_content(), *_tokens()):
        state.run(command)
    authorizers = [state.authorizer(secret_of(name)) for name in TOKENS]
    for kind, item in sorted((examples.COMMANDS | QUERIES).items(), key=lambda pair: pair[0].__name__):
        needed = state.machine.required(item)
        row = []
        for authorizer in authorizers:
            if not all(permission.granted(authorizer) for permission in needed):
                row.append("no")
            else:
                row.append("some" if kind in QUERIES and _is_filtered(state, item, authorizer) else "yes")
        yield kind.__name__, row
    state.close()


def _is_filtered(state: StateHarness, query: Any, authorizer: Authorizer) -> bool:
    """Return whether the token may see less than a management token."""
    return is_restricted(query, authorizer) or state.value(query, authorizer) != state.value(query)


def _other_requests() -> Iterator[tuple[str, list[str]]]:
    """Yield a row for each request to a leader that is neither a command nor a query."""
    with tempfile.TemporaryDirectory() as directory:
        server = RequestHarness(Path(directory) / "server", 3)
        try:
            server.become_leader()
            secured(lambda: server)
            for command in _tokens():
                if not isinstance(command, acl.AclStart):
                    server.send(write(command), token=ROOT)
            for kind, (body, _) in sorted(examples.BODIES.items(), key=lambda pair: pair[0].__name__):
                if kind not in (Write, Read, Subscribe, Login):
                    yield kind.__name__, [_allowed(server, body, name) for name in TOKENS]
        finally:
            server.close()


def _allowed(server: RequestHarness, body: Body, name: str) -> str:
    replies = server.replies.to(server.send(body, token=secret_of(name)))
    return "no" if any(code(reply) == "denied" for reply in replies) else "yes"


AGENT_REQUESTS: tuple[LocalBody | Body, ...] = (
    ChangeRestart("web", "run", "stop"),
    DeregisterService("web"),
    InfoRequest(),
    Leave(),
    ListLocalChecks(),
    ListLocalServices(),
    PollChecks("web"),
    PollRestart("web", "run", "command"),
    ReadLog(),
    RegisterService(c.ServiceDefinition("web", "web")),
    Reload(),
    SetMaintenance("web"),
    TraceQuestion(dns.message.make_query("web.service.coord", "SRV").to_wire()),
    UpdateTtlCheck("service:web", "passing"),
)


async def _agent_rows(agents: Reused[ConsulApi]) -> AsyncIterator[tuple[str, list[str]]]:
    """Yield a row for each request that the agent handles itself, sent through `POST /v1/coordd/request`."""
    for body in AGENT_REQUESTS:
        encoded = encode_local_request(LocalRequest(PROTOCOL_VERSION, 1, "", 5_000, body))
        api, answers = await agents.get(), []
        for name in TOKENS:
            if isinstance(body, DeregisterService):  # A deregistered service has no owner to authorize against.
                api = await agents.get()
            headers = headers_of(name)
            answers.append(decode_reply((await api.ask("POST", "/v1/coordd/request", encoded, headers)).body))
        bodies = [response.body for response in answers]
        yield type(body).__name__, [_agent_verdict(reply, bodies[0]) for reply in bodies]


def _agent_verdict(reply: ReplyBody, full: ReplyBody) -> str:
    if isinstance(reply, Error) and reply.code in ("denied", "not-found"):
        return "no"
    return (
        "some"
        if isinstance(reply, ReadResult) and isinstance(full, ReadResult) and reply.value != full.value
        else "yes"
    )


# --- objects of other owners ---

TAKEN, LENT = "db1", f"{7:08}-0000-0000-0000-000000000007"
"""The id of an instance of the service `db`, and of the query `lent`, which has the token of management."""
_AS_DB = c.Register("n1", "", services=(c.ServiceDefinition(TAKEN, "web"),), skip_node_update=True)
_GET = c.Step(look=c.Look("key", "mine/a"))
_HIDDEN = {"Name": "lent", "Service": {"Service": "db"}, "Token": "<hidden>"}
_SERVICE = {"ID": TAKEN, "Name": "web"}
_LOCAL = LocalRequest(PROTOCOL_VERSION, 1, "", 5_000, RegisterService(c.ServiceDefinition(TAKEN, "web")))

CLAIMS: tuple[tuple[str, Body], ...] = (
    ("`AclEnrol` with a join token for a node that is down", write(acl.AclEnrol("new", bytes(32), "down"))),
    (
        "`PutPreparedQuery` with a query's name as id",
        write(PutPreparedQuery("lent", PreparedQuery("web", "new"))),
    ),
    (
        "`PutPreparedQuery` for another service that keeps the token",
        write(PutPreparedQuery(LENT, PreparedQuery("db", "lent", token="root"), create=False)),
    ),
    ("`FindPreparedQuery`", Read(FindPreparedQuery("lent"))),
    ("`ServiceHealth` by a query with a token", Read(ServiceHealth("web", prepared="lent"))),
    ("`ReadTransaction` that gets a key", Read(ReadTransaction((_GET,)))),
    ("`Transaction` that gets a key", write(c.Transaction((_GET, c.Step(change=c.KvPut("other/b", b"")))))),
    ("`Register` under a service's id", write(_AS_DB)),
)
"""Native requests that read or take over the objects of `_foreign_objects`."""
HTTP_CLAIMS: tuple[tuple[str, str, str, object], ...] = (
    ("that lends the token for another service", "PUT", f"/v1/query/{LENT}", _HIDDEN),
    ("by a query with a token", "GET", "/v1/query/lent/execute", b""),
    ("", "GET", "/v1/query/lent/explain", b""),
    ("that gets a key", "PUT", "/v1/txn", [{"KV": {"Verb": "get", "Key": "mine/a"}}]),
    ("under a service's id", "PUT", "/v1/agent/service/register", _SERVICE),
    (
        "under a service's id",
        "PUT",
        "/v1/catalog/register",
        {"Node": "n1", "SkipNodeUpdate": True, "Service": {"ID": TAKEN, "Service": "web"}},
    ),
    ("`RegisterService` under a service's id", "POST", "/v1/coordd/request", encode_local_request(_LOCAL)),
)


def _foreign_objects() -> Iterator[c.Command]:
    """Yield commands that create objects for management tokens only, and a join token."""
    yield c.KvPut("mine/a", b"1")
    yield c.Register("n1", "", services=(c.ServiceDefinition(TAKEN, "db"),), skip_node_update=True)
    dead = c.CheckDefinition("serfHealth", "", "critical")
    yield c.Register("down", "10.0.0.9", checks=(dead,), external=True)
    yield acl.AclSetToken("join", hashed("join"), method=JOIN)


def _claims() -> Iterator[tuple[str, list[str]]]:
    """Yield a row for each of `CLAIMS`, on a fresh server. The weakest token goes first, before ownership can change."""
    for label, body in CLAIMS:
        with (
            tempfile.TemporaryDirectory() as directory,
            closing(RequestHarness(Path(directory) / "server", 3)) as server,
        ):
            _prepare(server)
            joins = "join token" in label
            replies = {
                name: server.request(body, token="join" if joins else secret_of(name)) for name in reversed(TOKENS)
            }
            yield label, [_native_verdict(replies[name], replies["management"]) for name in TOKENS]


def _prepare(server: RequestHarness) -> None:
    server.become_leader()
    secured(lambda: server)
    lent = PutPreparedQuery(LENT, PreparedQuery("web", "lent", tags=()), secret_hash=hashed(ROOT))
    for command in (*_tokens(), *_foreign_objects(), lent):
        if not isinstance(command, acl.AclStart):
            server.send(write(command), token=ROOT)


def _native_verdict(reply: ReplyBody, full: ReplyBody) -> str:
    refused = isinstance(reply, Error) or (isinstance(reply, Written) and isinstance(reply.result, c.Failure))
    if refused or code(reply) in ("denied", "conflict", "not-found"):
        return "no"
    if isinstance(reply, ReadResult) and isinstance(full, ReadResult):
        return "yes" if reply.value == full.value else "some"
    if isinstance(reply, Written) and isinstance(reply.result, Transacted) and isinstance(full, Written):
        return "yes" if isinstance(full.result, Transacted) and reply.result.keys == full.result.keys else "some"
    return "yes"


async def _http_claims(agents: Reused[ConsulApi]) -> AsyncIterator[tuple[str, list[str]]]:
    """Yield a row for each of `HTTP_CLAIMS`, like `_claims`."""
    for label, method, path, body in HTTP_CLAIMS:
        api, responses = await agents.get(), {}
        lent = PutPreparedQuery(LENT, PreparedQuery("web", "lent"), secret_hash=hashed("root"))
        for command in (*_foreign_objects(), lent):
            api.cluster.state.done(command)
        own = await api.ask(
            "PUT", "/v1/agent/service/register", {"ID": TAKEN, "Name": "db"}, {"X-Consul-Token": "root"}
        )
        assert own.status == 200
        for name in reversed(TOKENS):
            headers = headers_of(name)
            responses[name] = await api.ask(method, path, body, headers)
        shown = path.replace(LENT, "{id}").replace("lent", "{id}")
        label = f"{label} at an agent" if path.endswith("request") else f"`{method} {shown}` {label}".rstrip()
        yield label, [_http_verdict(responses[name], responses["management"]) for name in TOKENS]


def _http_verdict(response: Response, full: Response) -> str:
    if response.headers.get("content-type") == "application/octet-stream":
        return "no" if isinstance(decode_reply(response.body).body, Error) else "yes"
    return "no" if response.status >= 400 else "yes" if same(response, full) else "some"


# --- the page -----------------------------------------------------------------------------------------------------------

VERDICTS = ("yes", "some", "no", "-")
HEAD = f"""# Permission matrix

Each row shows which of seven kinds of token may send the requests at its end. *some*: the response is filtered.
The requests name the node `n1` (the agent's own is `here`), the service `web` and the key `other/a`.

| Token | Permissions |
|---|---|
| management | everything |
| operator | `{OPERATE}` |
| read-only | the built-in policy `builtin/global-read-only` |
| agent | the built-in policy `{AGENT}`, and an identity for its node |
| service web | an identity for the service `web` |
| keys other/ | `{KEYS}` |
| none | no token is sent, and the anonymous token has no permissions |

`coordctl acl token create` makes such tokens. Its options `--management`, `--policy`, `--role`, `--service-identity web`
and `--node-identity n1` may be combined; with `--expires-after 8h` a token expires.

`python -m tests.unit.access.permission_matrix` generates this page by sending every request with each token, and a test checks it.
"""


async def page() -> str:
    endpoints = sorted(ENDPOINTS, key=lambda endpoint: (endpoint.path, endpoint.method))
    async with Reused(served, ConsulApi.state) as agents:
        http = [(f"`{endpoint.method} {endpoint.path}`", await _http_row(endpoint, agents)) for endpoint in endpoints]
        of_agent, http_claims = [row async for row in _agent_rows(agents)], [row async for row in _http_claims(agents)]
    sections = [
        ("Consul's HTTP API", "A dash: `tests/unit/access/permission_matrix.py` says why it is not tried.", http),
        (
            "etcd's API",
            etcd_api.NOTE,
            [row async for row in etcd_api.rows(_tokens, {name: secret_of(name) for name in TOKENS})],
        ),
        (
            "Commands and queries, from the native API and all other listeners",
            "`AclBootstrap` and `AclStart` work once, for the first caller; `AclEnrol` takes a join token. DNS sends the\n"
            "queries of nodes, services and prepared queries, with the agent's token for DNS.",
            _as_code(_native()),
        ),
        (
            "Other requests to servers",
            "`Login` is authorized by the auth method. A subscription is authorized like its query.",
            _as_code(_other_requests()),
        ),
        (
            "Requests that an agent handles itself",
            "On its local socket, a caller without a token uses the agent's token.",
            _as_code(of_agent),
        ),
        (
            "Objects of other owners",
            "A management token owns the key `mine/a`, an instance of the service `db`, the prepared query `lent` for\n"
            "`web`, and the node `down`. A request that fails even for management uses a name that is taken.\n"
            "`Login` only creates new tokens.",
            [*_claims(), *http_claims],
        ),
    ]
    tables = [(title, note, _table(rows, TOKENS)) for title, note, rows in sections]
    remote = _table([row async for row in _remote(endpoints)], remote_api.COLUMNS)
    tables.insert(1, ("Consul's HTTP API, for another datacenter", remote_api.NOTE, remote))
    return "\n".join([HEAD, *(f"## {title}\n\n{note}\n\n{table}" for title, note, table in tables)])


def _as_code(rows: Iterable[tuple[str, list[str]]]) -> list[tuple[str, list[str]]]:
    return [(f"`{name}`", row) for name, row in rows]


def _table(rows: Iterable[tuple[str, list[str]]], columns: Collection[str]) -> str:
    """Format a table with one row per combination of verdicts, the most permissive first."""
    alike: dict[tuple[str, ...], list[str]] = {}
    for name, answers in rows:
        alike.setdefault(tuple(answers), []).append(name)
    lines = [_row([*columns, "Requests"]), "|---" * (len(columns) + 1) + "|"]
    for answers in sorted(alike, key=lambda row: [VERDICTS.index(word) for word in row]):
        lines.append(_row([*answers, ", ".join(alike[answers])]))
    return "\n".join(lines) + "\n"


def _row(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"


def permissions(text: str) -> set[tuple[str, str, str]]:
    """Parse a page into (section, request, verdicts)."""
    cells = set()
    for section in text.split("\n## ")[1:]:
        for line in re.findall(r"^\| (.+) \|$", section, re.MULTILINE):
            answers, _, requests = line.rpartition(" | ")
            cells |= {(section.partition("\n")[0], name, answers) for name in requests.split(", ")}
    return cells


def main() -> int:
    logging.disable(logging.WARNING)  # the agents log each denial
    with asyncio.Runner(loop_factory=SocketLoop) as runner:
        PAGE.write_text(runner.run(page()), encoding="utf-8")
    print(json.dumps({"written": str(PAGE)}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
