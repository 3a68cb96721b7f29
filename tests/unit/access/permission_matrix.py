"""Who gets through which door: a table made by trying every endpoint and judging every native request with seven kinds of token.

`python -m tests.unit.access.permission_matrix` writes it to `permission_matrix.md`;
`test_permission_matrix.py` fails if it is another one by now. What is called
"some": the caller gets an answer, without what his token may not see.
"""

import asyncio
import hashlib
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
from coordd.messages.keyspace import SetHistory
from coordd.messages.local import (
    DeregisterService,
    Leave,
    ListLocalChecks,
    ListLocalServices,
    LocalBody,
    LocalRequest,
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
from tests.unit.access import etcd_api, remote_api
from tests.unit.access.reuse import Reused
from tests.unit.agent.consul.served import Got, Served
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.gateway import Gateway
from tests.unit.agent.support.proxy import accept_membership_changes
from tests.unit.agent.support.socket_loop import SocketLoop
from tests.unit.server.requests import test_api as native
from tests.unit.server.support import RequestHarness
from tests.unit.state.example_queries import QUERIES
from tests.unit.state.harness import StateHarness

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
"""By the heading of their column."""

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
    ("PUT", "/v1/coordd/locks/release"): {"Name": "job", "Reason": "a drill"},
    ("PUT", "/v1/coordinate/update"): {"Node": "n1", "Coord": {"Vec": [0.0] * 8, "Error": 1.0, "Height": 0.001}},
    ("POST", "/v1/query"): {"Name": "new", "Service": {"Service": "web"}},
    ("PUT", "/v1/query/{id*}"): {"Name": "lookup", "Service": {"Service": "web"}, "DNS": {"TTL": "1s"}},
    ("PUT", "/v1/session/create"): {"Node": "n1", "NodeChecks": []},
    ("PUT", "/v1/txn"): [{"KV": {"Verb": "set", "Key": "other/a", "Value": "Mg=="}}],
    ("PUT", "/v1/operator/autopilot/configuration"): {"CleanupDeadServers": False},
}
"""What is sent; nothing otherwise."""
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
    "/v1/event/fire/{}": "deploy",
    "/v1/query/{}": QUERY,
    "/v1/session": SESSION,
    "/v1/session/node/{}": "n1",
}
"""By the longest beginning of a path; else the node n1 or the service web."""
PARAMETERS = {
    ("PUT", "/v1/agent/maintenance"): "?enable=true",
    ("PUT", "/v1/agent/service/maintenance/{id*}"): "?enable=true",
    ("DELETE", "/v1/operator/raft/peer"): "?id=gone",
    ("GET", "/v1/coordd/why"): "?accessor=anonymous&resource=operator&access=read",
}
_WALL_CLOCK = ("CollectionTime", "StableSince", "Timestamp")
_NOT_COMPARED = ("SecretID", "Token", "Hash", "Memory", "Disk", "procs", "uptime", *_WALL_CLOCK)
NOT_TRIED = {
    ("GET", "/v1/agent/metrics/stream"): "a stream without an end",
    ("GET", "/v1/agent/monitor"): "a stream without an end",
    ("PUT", "/v1/acl/bootstrap"): "it works once, for anybody",
    ("POST", "/v1/acl/login"): "the auth method decides",
    ("POST", "/v1/acl/logout"): "it is for tokens that a login has made",
    ("GET", "/v1/health/ingress/{service}"): "there are no gateways",
    ("GET", "/v1/catalog/gateway-services/{gateway}"): "there are no gateways",
}
"""Where an endpoint needs a right at the agent, its declaration is judged."""


# --- HTTP ---------------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def served() -> AsyncIterator[Served]:
    """Start an agent whose cluster has one object of each kind, and the seven tokens."""
    async with UnitCluster() as cluster:
        made = Served(cluster)
        cluster.proxy.on_reply = _reproducible
        for command in (*_content(), *_tokens()):
            cluster.world.run(command)
        made.agent.acl_enabled = True
        made.agent.local.resolver = cast(Resolver, _Resolver())
        as_root = {"X-Consul-Token": "root"}
        assert (await made.ask("PUT", "/v1/agent/service/register", SERVICE, as_root)).status == 200
        yield made


@asynccontextmanager
async def served_with_others() -> AsyncIterator[Served]:
    """Start the same agent, with a remote datacenter and a Raft group."""
    async with served() as made, UnitCluster(seed=1) as remote, UnitCluster(seed=2) as group:
        for command in (*_content(), *_tokens("there ")):
            remote.world.run(command)
        for command in _content():
            group.world.run(command)
        remote.proxy.on_reply = group.proxy.on_reply = _reproducible
        gateway = Gateway(made.cluster)
        gateway.remotes[remote_api.JOINED] = remote
        gateway.add_group(remote_api.GROUP, group)
        made.remotes = [remote, group]
        yield made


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
    checks = c.CheckDefinition("up", "", "passing"), c.CheckDefinition("web1:up", "", "passing", "web1")
    proxy = c.ServiceDetails("proxy", "connect-proxy", "web")
    services = c.ServiceDefinition("web1", "web", port=80), c.ServiceDefinition("proxy", "web-sidecar-proxy")
    told = c.LaterFields("node", "", {"agent_version": "1.2"})
    yield c.Register("n1", "10.0.0.2", services=services, checks=checks, service_details=(proxy,), later_fields=(told,))
    yield c.UpdateCoordinates((("n1", Coordinate()),))
    yield c.KvPut("other/a", b"1")
    yield c.CreateSession(SESSION, "n1", ttl_ms=10_000, node_checks=())
    yield c.CreateSession("session1", "n1", ttl_ms=10_000, node_checks=())
    yield PutPreparedQuery(QUERY, PreparedQuery("web", "lookup"))
    yield PutPreparedQuery("query1", PreparedQuery("web", "some"))
    yield FireEvent("event1", "deploy")
    yield c.LockAcquire("lock", SESSION)


def _tokens(beginning: str = "") -> Iterator[c.Command]:
    """`beginning`: that of their secrets."""
    yield acl.AclStart("root", _hash(f"{beginning}root"))
    yield acl.AclSetPolicy(POLICY, "keys", KEYS)
    yield acl.AclSetPolicy(POLICY.replace("2", "9"), "operate", OPERATE)
    yield acl.AclSetRole(ROLE, "team")
    yield acl.AclSetMethod("sso", "jwt", config='{"JWTValidationPubKeys": ["key"]}')
    yield acl.AclSetBindingRule(RULE, "sso", "role", "team")
    yield acl.AclSetToken(TOKEN, _hash(f"{beginning}any"))
    for name, token in TOKENS.items():
        if token is not None:
            yield acl.AclSetToken(
                token.accessor,
                _hash(beginning + name),
                management=token.management,
                grants=token.grants,
                roles=token.roles,
            )


def _hash(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()


def target(endpoint: Endpoint) -> str:
    head, _, tail = endpoint.path.partition("{")
    if not tail:
        return endpoint.path + PARAMETERS.get((endpoint.method, endpoint.path), "")
    shape = head + "{}" + tail.partition("}")[2]
    known = [name for name in ARGUMENTS if shape.startswith(name)]
    value = ARGUMENTS[max(known, key=len)] if known else "n1" if "/node" in head or "{node" in endpoint.path else "web"
    path = shape.replace("{}", quote(value, safe="/:"))
    return path + PARAMETERS.get((endpoint.method, endpoint.path), "")


async def _ask(made: Served, endpoint: Endpoint, name: str) -> Got:
    return await request(made, endpoint, "", name if TOKENS[name] is not None else "")


async def request(made: Served, endpoint: Endpoint, datacenter: str, secret: str) -> Got:
    """`datacenter`: "" for none."""
    place = target(endpoint)
    if datacenter:
        place += f"{'&' if '?' in place else '?'}dc={datacenter}"
    body = BODIES.get((endpoint.method, endpoint.path), b"")
    return await made.ask(endpoint.method, place, body, {"X-Consul-Token": secret} if secret else {})


async def _through(endpoint: Endpoint, agents: Reused[Served]) -> list[str]:
    """Return what each token gets. Each request finds the initial state."""
    if (endpoint.method, endpoint.path) in NOT_TRIED:
        access = endpoint.access
        if access.by != "agent":
            return ["-"] * len(TOKENS)
        permissions = [_found((await agents.get()).cluster.world, name) for name in TOKENS]
        return ["yes" if one.allows(access.resource, "here", access.verb) else "no" for one in permissions]
    answers = [await _ask(await agents.get(), endpoint, name) for name in TOKENS]
    whole = answers[0]
    assert whole.status not in (403, 404), f"{endpoint.method} {target(endpoint)} fails: {whole}"
    assert whole.body not in (b"[]", b"{}", b"null"), (
        f"{endpoint.path} has nothing to show: there must be something to hide"
    )
    assert b"internal error" not in re.sub(rb"# HELP .*", b"", whole.body), f"{endpoint.path}: {whole}"
    return [verdict(endpoint, one, whole) for one in answers]


async def _remote(endpoints: Iterable[Endpoint]) -> AsyncIterator[tuple[str, list[str]]]:
    async with Reused(served_with_others, Served.state) as agents:
        remote = remote_api.RemoteRequests(agents, request, _same)
        for one in endpoints:
            if (one.method, one.path) not in NOT_TRIED:
                yield f"`{one.method} {one.path}`", await remote.through(one)
        for body in OF_AGENT:
            yield f"`{type(body).__name__}`", await remote_api.of_agent(await agents.get(), body)


def verdict(endpoint: Endpoint, answer: Got, whole: Got) -> str:
    if answer.status in (403, 404) or b"Permission denied" in answer.body:
        return "no"
    assert answer.status == whole.status, f"{endpoint.method} {endpoint.path}: {answer}"
    return "yes" if endpoint.method != "GET" or _same(answer, whole) else "some"


def _same(one: Got, other: Got) -> bool:
    """Apart from secrets, which management alone is shown, and figures of the moment."""
    try:
        return bool(_plain(one.json) == _plain(other.json))
    except ValueError:
        return one.body == other.body


def _plain(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {name: _plain(one) for name, one in value.items() if name not in _NOT_COMPARED}
    return [_plain(one) for one in value] if isinstance(value, list) else value


# --- native requests ----------------------------------------------------------------------------------------------------


def _native() -> Iterator[tuple[str, list[str]]]:
    """Commands and queries as the servers judge them: each is looked up by its kind, so none can be left out."""
    state = StateHarness()
    for command in (c.RaiseFeatureLevel(state.term, levels.SUPPORTED), *_content(), *_tokens()):
        state.run(command)
    authorizers = [_found(state, name) for name in TOKENS]
    for kind, item in sorted((native.COMMANDS | QUERIES).items(), key=lambda one: one[0].__name__):
        needed = state.machine.required(item)
        row = []
        for authorizer in authorizers:
            if not all(one.granted(authorizer) for one in needed):
                row.append("no")
            else:
                row.append("some" if kind in QUERIES and _lacks(state, item, authorizer) else "yes")
        yield kind.__name__, row
    state.close()


def _lacks(state: StateHarness, query: Any, authorizer: Authorizer) -> bool:
    """Whether it may see less than management does."""
    return is_restricted(query, authorizer) or state.value(query, authorizer) != state.value(query)


def _found(state: StateHarness, name: str) -> Authorizer:
    found = state.machine.authorizer(name if TOKENS[name] is not None else "")
    assert found is not None
    return found[1]


def _others() -> Iterator[tuple[str, list[str]]]:
    """Requests that are neither a command nor a query, asked of a leader. What it then makes of them is another matter."""
    with tempfile.TemporaryDirectory() as directory:
        desk = RequestHarness(Path(directory) / "desk", 3)
        try:
            desk.lead()
            native.secured(lambda: desk)
            for command in _tokens():
                if not isinstance(command, acl.AclStart):
                    desk.ask(native.write(command), token=native.ROOT)
            for kind, (body, _) in sorted(native.BODIES.items(), key=lambda one: one[0].__name__):
                if kind not in (Write, Read, Subscribe, Login):
                    yield kind.__name__, [_allowed(desk, body, name) for name in TOKENS]
        finally:
            desk.close()


def _allowed(desk: RequestHarness, body: Body, name: str) -> str:
    told = desk.told.to(desk.ask(body, token=name if TOKENS[name] is not None else ""))
    return "no" if any(native.code(one) == "denied" for one in told) else "yes"


OF_AGENT: tuple[LocalBody | Body, ...] = (
    DeregisterService("web"),
    InfoRequest(),
    Leave(),
    ListLocalChecks(),
    ListLocalServices(),
    ReadLog(),
    RegisterService(c.ServiceDefinition("web", "web")),
    Reload(),
    SetMaintenance("web"),
    TraceQuestion(dns.message.make_query("web.service.coord", "SRV").to_wire()),
    UpdateTtlCheck("service:web", "passing"),
)


async def _of_agent(agents: Reused[Served]) -> AsyncIterator[tuple[str, list[str]]]:
    """What an agent answers itself, asked by `POST /v1/coordd/request`."""
    for body in OF_AGENT:
        asked = encode_local_request(LocalRequest(PROTOCOL_VERSION, 1, "", 5_000, body))
        made, answers = await agents.get(), []
        for name in TOKENS:
            if isinstance(body, DeregisterService):  # what is gone belongs to nobody
                made = await agents.get()
            headers = {"X-Consul-Token": name} if TOKENS[name] is not None else {}
            answers.append(decode_reply((await made.ask("POST", "/v1/coordd/request", asked, headers)).body))
        bodies = [one.body for one in answers]
        yield type(body).__name__, [_kind(one, bodies[0]) for one in bodies]


def _kind(one: ReplyBody, whole: ReplyBody) -> str:
    if isinstance(one, Error) and one.code in ("denied", "not-found"):
        return "no"
    return (
        "some" if isinstance(one, ReadResult) and isinstance(whole, ReadResult) and one.value != whole.value else "yes"
    )


# --- what belongs to others ---------------------------------------------------------------------------------------------

TAKEN, LENT = "db1", f"{7:08}-0000-0000-0000-000000000007"
"""The id of an instance of the service `db`, and of the query `lent`, which has the token of management."""
_AS_DB = c.Register("n1", "", services=(c.ServiceDefinition(TAKEN, "web"),), skip_node_update=True)
_GET = c.Step(look=c.Look("key", "mine/a"))
_HIDDEN = {"Name": "lent", "Service": {"Service": "db"}, "Token": "<hidden>"}
_SERVICE = {"ID": TAKEN, "Name": "web"}
_LOCAL = LocalRequest(PROTOCOL_VERSION, 1, "", 5_000, RegisterService(c.ServiceDefinition(TAKEN, "web")))

CLAIMS: tuple[tuple[str, Body], ...] = (
    ("`AclEnrol` with a join token for a node that is down", native.write(acl.AclEnrol("new", bytes(32), "down"))),
    (
        "`PutPreparedQuery` with a query's name as id",
        native.write(PutPreparedQuery("lent", PreparedQuery("web", "new"))),
    ),
    (
        "`PutPreparedQuery` for another service that keeps the token",
        native.write(PutPreparedQuery(LENT, PreparedQuery("db", "lent", token="root"), create=False)),
    ),
    ("`FindPreparedQuery`", Read(FindPreparedQuery("lent"))),
    ("`ServiceHealth` by a query with a token", Read(ServiceHealth("web", prepared="lent"))),
    ("`ReadTransaction` that gets a key", Read(ReadTransaction((_GET,)))),
    ("`Transaction` that gets a key", native.write(c.Transaction((_GET, c.Step(change=c.KvPut("other/b", b"")))))),
    ("`Register` under a service's id", native.write(_AS_DB)),
)
"""Natively, of a leader."""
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


def _possessions() -> Iterator[c.Command]:
    """Things that only management may know of, and a join token."""
    yield c.KvPut("mine/a", b"1")
    yield c.Register("n1", "", services=(c.ServiceDefinition(TAKEN, "db"),), skip_node_update=True)
    dead = c.CheckDefinition("serfHealth", "", "critical")
    yield c.Register("down", "10.0.0.9", checks=(dead,), external=True)
    yield acl.AclSetToken("join", _hash("join"), method=JOIN)


def _claims() -> Iterator[tuple[str, list[str]]]:
    """Each of a server of its own, and with the weakest token first, so that nothing has changed hands before."""
    for label, body in CLAIMS:
        with tempfile.TemporaryDirectory() as directory, closing(RequestHarness(Path(directory) / "desk", 3)) as desk:
            _prepare(desk)
            joins = "join token" in label
            told = {
                name: desk.answer(body, token="join" if joins else name if TOKENS[name] is not None else "")
                for name in reversed(TOKENS)
            }
            yield label, [_got(told[name], told["management"]) for name in TOKENS]


def _prepare(desk: RequestHarness) -> None:
    desk.lead()
    native.secured(lambda: desk)
    lent = PutPreparedQuery(LENT, PreparedQuery("web", "lent", tags=()), secret_hash=_hash(native.ROOT))
    for command in (*_tokens(), *_possessions(), lent):
        if not isinstance(command, acl.AclStart):
            desk.ask(native.write(command), token=native.ROOT)


def _got(one: ReplyBody, whole: ReplyBody) -> str:
    refused = isinstance(one, Error) or (isinstance(one, Written) and isinstance(one.result, c.Failure))
    if refused or native.code(one) in ("denied", "conflict", "not-found"):
        return "no"
    if isinstance(one, ReadResult) and isinstance(whole, ReadResult):
        return "yes" if one.value == whole.value else "some"
    if isinstance(one, Written) and isinstance(one.result, Transacted) and isinstance(whole, Written):
        return "yes" if isinstance(whole.result, Transacted) and one.result.keys == whole.result.keys else "some"
    return "yes"


async def _http_claims(agents: Reused[Served]) -> AsyncIterator[tuple[str, list[str]]]:
    """As natively."""
    for label, method, path, body in HTTP_CLAIMS:
        made, told = await agents.get(), {}
        lent = PutPreparedQuery(LENT, PreparedQuery("web", "lent"), secret_hash=_hash("root"))
        for command in (*_possessions(), lent):
            made.cluster.world.done(command)
        own = await made.ask(
            "PUT", "/v1/agent/service/register", {"ID": TAKEN, "Name": "db"}, {"X-Consul-Token": "root"}
        )
        assert own.status == 200
        for name in reversed(TOKENS):
            headers = {"X-Consul-Token": name} if TOKENS[name] is not None else {}
            told[name] = await made.ask(method, path, body, headers)
        shown = path.replace(LENT, "{id}").replace("lent", "{id}")
        label = f"{label} at an agent" if path.endswith("request") else f"`{method} {shown}` {label}".rstrip()
        yield label, [_claimed(told[name], told["management"]) for name in TOKENS]


def _claimed(one: Got, whole: Got) -> str:
    if one.headers.get("content-type") == "application/octet-stream":
        return "no" if isinstance(decode_reply(one.body).body, Error) else "yes"
    return "no" if one.status >= 400 else "yes" if _same(one, whole) else "some"


# --- the page -----------------------------------------------------------------------------------------------------------

WORDS = ("yes", "some", "no", "-")
HEAD = f"""# Who may do what

Each row says what seven kinds of token get for the requests at its end. *some*: an answer without what the token may not see.
Asked are the node `n1` (the agent's own is `here`), the service `web` and the key `other/a`.

| Token | Rights |
|---|---|
| management | everything |
| operator | `{OPERATE}` |
| read-only | the built-in policy `builtin/global-read-only` |
| agent | the built-in policy `{AGENT}`, and an identity for its node |
| service web | an identity for the service `web` |
| keys other/ | `{KEYS}` |
| none | no token is shown, and the anonymous one has no rights |

`coordctl acl token create` makes such tokens. Its options `--management`, `--policy`, `--role`, `--service-identity web`
and `--node-identity n1` may be combined; with `--expires-after 8h` a token expires.

`python -m tests.unit.access.permission_matrix` makes this page by asking everything with each token, and every test run checks it.
"""


async def page() -> str:
    endpoints = sorted(ENDPOINTS, key=lambda one: (one.path, one.method))
    async with Reused(served, Served.state) as agents:
        http = [(f"`{one.method} {one.path}`", await _through(one, agents)) for one in endpoints]
        of_agent, http_claims = [row async for row in _of_agent(agents)], [row async for row in _http_claims(agents)]
    sections = [
        ("Consul's HTTP API", "A dash: `tests/unit/access/permission_matrix.py` says why it is not tried.", http),
        (
            "etcd's API",
            etcd_api.NOTE,
            [row async for row in etcd_api.rows(_tokens, {name: name if TOKENS[name] else "" for name in TOKENS})],
        ),
        (
            "What servers are asked, natively and for all other doors",
            "`AclBootstrap` and `AclStart` work once, for whoever comes first; `AclEnrol` takes a join token. DNS asks the\n"
            "queries of nodes, services and prepared queries, with the agent's token for DNS.",
            _as_code(_native()),
        ),
        (
            "Other requests to servers",
            "`Login` is judged by the auth method. Subscriptions are judged as the queries that they repeat.",
            _as_code(_others()),
        ),
        (
            "What an agent answers itself",
            "On its local socket, who shows no token acts as the agent, whose token the servers judge.",
            _as_code(of_agent),
        ),
        (
            "What belongs to others",
            "Here the things are management's: the key `mine/a`, an instance of the service `db`, the prepared query `lent` for\n"
            "`web`, and the node `down`. What management is refused too is a name that somebody has.\n"
            "`Login` makes new tokens alone.",
            [*_claims(), *http_claims],
        ),
    ]
    tables = [(title, note, _table(rows, TOKENS)) for title, note, rows in sections]
    remote = _table([row async for row in _remote(endpoints)], remote_api.COLUMNS)
    tables.insert(1, ("Consul's HTTP API, asked for another datacenter", remote_api.NOTE, remote))
    return "\n".join([HEAD, *(f"## {title}\n\n{note}\n\n{table}" for title, note, table in tables)])


def _as_code(rows: Iterable[tuple[str, list[str]]]) -> list[tuple[str, list[str]]]:
    return [(f"`{name}`", row) for name, row in rows]


def _table(rows: Iterable[tuple[str, list[str]]], columns: Collection[str]) -> str:
    """One row for all requests with the same answers, those first that most tokens may ask."""
    alike: dict[tuple[str, ...], list[str]] = {}
    for name, answers in rows:
        alike.setdefault(tuple(answers), []).append(name)
    lines = [_row([*columns, "Requests"]), "|---" * (len(columns) + 1) + "|"]
    for answers in sorted(alike, key=lambda row: [WORDS.index(word) for word in row]):
        lines.append(_row([*answers, ", ".join(alike[answers])]))
    return "\n".join(lines) + "\n"


def _row(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"


def permissions(text: str) -> set[tuple[str, str, str]]:
    """Of a page: section, request, and what each token gets."""
    found = set()
    for section in text.split("\n## ")[1:]:
        for line in re.findall(r"^\| (.+) \|$", section, re.MULTILINE):
            answers, _, requests = line.rpartition(" | ")
            found |= {(section.partition("\n")[0], one, answers) for one in requests.split(", ")}
    return found


def main() -> int:
    logging.disable(logging.WARNING)  # the agents log each denial
    with asyncio.Runner(loop_factory=SocketLoop) as runner:
        PAGE.write_text(runner.run(page()), encoding="utf-8")
    print(json.dumps({"written": str(PAGE)}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
