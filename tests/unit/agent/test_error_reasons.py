"""Keys, names and values that look like error messages don't change an error of any API."""

import asyncio
import json
from base64 import b64encode
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import quote

import pytest

from coordd.access.authorizer import Authorizer
from coordd.client import request_types
from coordd.errors import DeniedError, RequestError
from coordd.messages.client import PROTOCOL_VERSION, Error, Read, ReplyBody, Request
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.command import CheckDefinition, Command, CreateSession, Fence, KvPut, Register
from coordd.messages.query import KvGet
from coordd_agent.etcd.errors import EtcdError
from coordd_agent.httpserver.audit import Audit, Audited
from coordd_agent.httpserver.paths import NATIVE_PATH
from coordd_agent.httpserver.request import Incoming
from tests.support.error_texts import MATCHED_PHRASES
from tests.support.waiting import eventually
from tests.unit.agent.consul.served import AclApi
from tests.unit.agent.etcd.served import EtcdApi

SESSION = "00000000-0000-0000-0000-000000000001"
PHRASES = ("harmless", *MATCHED_PHRASES)


class Apis:
    """All APIs of one agent. A call returns the error's status or reason, and its text."""

    def __init__(self, api: AclApi, reader: str) -> None:
        self.api, self.root, self.reader = api, api.root, reader
        self._etcd = EtcdApi(api.cluster)

    async def etcd(self, method: str, token: str, **fields: Any) -> tuple[object, str]:
        with pytest.raises(EtcdError) as caught:
            await self._etcd.call(method, token, **fields)
        return caught.value.code, caught.value.text

    async def consul(self, target: str, token: str, body: object = b"") -> tuple[object, str]:
        response = await self.api.ask("PUT", target, body, {"X-Consul-Token": token})
        return response.status, response.body.decode()

    async def txn(self, **operation: object) -> tuple[object, str]:
        status, body = await self.consul("/v1/txn", self.root, [{"KV": operation}])
        return status, json.loads(body)["Errors"][0]["What"]

    async def native(self, command: Command, token: str) -> tuple[object, str]:
        """Send a command with the library's client."""

        async def write() -> None:
            request = request_types.relay(request_types.write_body(command), token, 5)
            request_types.written(await self.api.cluster.agent_client.ask(request))

        with pytest.raises(RequestError) as caught:
            await write()
        return caught.value.reason, caught.value.text

    async def relayed(self, command: Command, token: str) -> tuple[object, str]:
        """Send a command as `HttpClient` does."""
        frame = encode_request(Request(PROTOCOL_VERSION, 1, "", 5000, request_types.write_body(command)))
        reply = decode_reply((await self.api.ask("POST", NATIVE_PATH, frame, {"X-Consul-Token": token})).body).body
        assert isinstance(reply, Error)
        return reply.reason, reply.text

    async def session_with_critical_check(self, check: str) -> tuple[object, str]:
        self.api.cluster.state.done(Register("here", "10.0.0.1", checks=(CheckDefinition(check, "c", "critical"),)))
        return await self.consul("/v1/session/create", self.root, {"NodeChecks": [check]})

    async def second_query(self, name: str, **fields: object) -> tuple[object, str]:
        query = {"Name": name, "Service": {"Service": "web"}, **fields}
        for _ in range(2):
            response = await self.api.as_root("POST", "/v1/query", query)
        return response.status, response.body.decode()


@pytest.fixture
async def apis(acl_api: AclApi) -> Apis:
    await acl_api.create("/v1/acl/policy", Name="reader", Rules='key_prefix "" { policy = "read" }')
    token = await acl_api.create("/v1/acl/token", Policies=[{"Name": "reader"}])
    return Apis(acl_api, token["SecretID"])


def _put(text: str, **fields: object) -> dict[str, object]:
    return {"key": f"msg/{text}".encode(), **fields}


_TEMPLATE = {"Type": "name_prefix_match"}
CASES: dict[str, tuple[Callable[[Apis, str], Awaitable[tuple[object, str]]], object, str]] = {
    "etcd denied": (lambda a, s: a.etcd("Put", a.reader, **_put(s)), 7, "etcdserver: permission denied"),
    "etcd unknown token": (lambda a, s: a.etcd("Put", "wrong", **_put(s)), 16, "etcdserver: invalid auth token"),
    "etcd unknown lease": (
        lambda a, s: a.etcd("Put", a.root, **_put(s, lease=7, value=s.encode())),
        5,
        "etcdserver: requested lease not found",
    ),
    "etcd nothing to keep": (
        lambda a, s: a.etcd("Put", a.root, **_put(s, ignore_value=True)),
        3,
        "etcdserver: key not found",
    ),
    "etcd duplicate key": (
        lambda a, s: a.etcd("Txn", a.root, success=[{"request_put": _put(s)}] * 2),
        3,
        "etcdserver: duplicate key given in txn request",
    ),
    "consul denied": (lambda a, s: a.consul(f"/v1/kv/msg/{quote(s)}", a.reader), 403, "Permission denied: token with"),
    "consul unknown token": (lambda a, s: a.consul(f"/v1/kv/msg/{quote(s)}", "wrong"), 403, "ACL not found"),
    "consul unknown session": (
        lambda a, s: a.consul(f"/v1/kv/{quote(s)}?acquire={SESSION}", a.root),
        500,
        f'invalid session "{SESSION}"',
    ),
    "consul malformed session": (
        lambda a, s: a.consul(f"/v1/kv/a?acquire={quote(s)}", a.root),
        500,
        "failed session lookup: index error: ",
    ),
    "consul missing node": (
        lambda a, s: a.consul("/v1/session/create", a.root, {"Node": s}),
        500,
        "Missing node registration",
    ),
    "consul missing check": (
        lambda a, s: a.consul("/v1/session/create", a.root, {"NodeChecks": [s]}),
        500,
        "Missing check ",
    ),
    "consul critical check": (lambda a, s: a.session_with_critical_check(s), 500, "Check "),
    "consul query name": (lambda a, s: a.second_query(s), 500, "raft apply failed: name '"),
    "consul template name": (lambda a, s: a.second_query(s, Template=_TEMPLATE), 500, "raft apply failed: name '"),
    "consul policy syntax": (
        lambda a, s: a.consul("/v1/acl/policy", a.root, {"Name": "p", "Rules": f"{{ {s}"}),
        500,
        "Failed to parse ACL rules: ",
    ),
    "consul txn index": (
        lambda a, s: a.txn(Verb="cas", Key=s, Value=b64encode(s.encode()).decode(), Index=9),
        409,
        "failed to set key ",
    ),
    "consul txn session": (lambda a, s: a.txn(Verb="lock", Key="a", Session=s), 409, "failed session lookup: "),
    "native denied": (lambda a, s: a.native(KvPut(s, b""), a.reader), "", "permission denied"),
    "native unknown token": (lambda a, s: a.native(KvPut(s, b""), "wrong"), "UNKNOWN_TOKEN", "ACL token not found"),
    "native fence": (lambda a, s: a.native(KvPut("a", b"", fence=Fence(s, 9)), a.root), "STALE_FENCE", "lock "),
    "native node": (lambda a, s: a.native(CreateSession(SESSION, s), a.root), "MISSING_NODE", "missing node"),
    "relayed denied": (lambda a, s: a.relayed(KvPut(s, b""), a.reader), "", "permission denied"),
    "relayed unknown token": (lambda a, s: a.relayed(KvPut(s, b""), "wrong"), "UNKNOWN_TOKEN", "ACL token not found"),
}
"""A failing request with a string of the user's, the status or reason, and the beginning of the text."""


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
async def test_error_does_not_depend_on_the_users_strings(apis: Apis, case: str) -> None:
    send, status, beginning = CASES[case]
    for phrase in PHRASES:
        actual, text = await send(apis, phrase)
        assert (actual, text[: len(beginning)]) == (status, beginning), phrase


async def test_blocking_read_reports_that_its_token_was_deleted(acl_api: AclApi) -> None:
    policy = await acl_api.create("/v1/acl/policy", Name="reader", Rules='key_prefix "" { policy = "read" }')
    token = await acl_api.create("/v1/acl/token", Policies=[{"ID": policy["ID"]}])
    replies: list[ReplyBody] = []
    acl_api.cluster.proxy.on_reply = lambda _, reply: replies.append(reply) or reply
    index = acl_api.cluster.state.done(KvPut("a", b"")).index
    read = Read(KvGet("a"), index=index, wait_ms=5000)
    waiting = asyncio.create_task(acl_api.cluster.agent_client.ask(request_types.relay(read, token["SecretID"], 9)))
    await asyncio.sleep(1)
    await acl_api.as_root("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    with pytest.raises(DeniedError):
        await waiting
    assert [reply.reason for reply in replies if isinstance(reply, Error)] == ["UNKNOWN_TOKEN"]


async def test_failed_step_quotes_its_key_unchanged(apis: Apis) -> None:
    key = "invalid session 'a'"
    assert await apis.txn(Verb="get", Key=key) == (409, f'key "{key}" doesn\'t exist')


async def test_audit_line_does_not_depend_on_the_users_strings(apis: Apis) -> None:
    async def authorizer(token: str) -> Authorizer:
        return Authorizer(accessor="ann")

    async def logged(token: str, path: str, body: object) -> tuple[str, str]:
        lines: list[bytes] = []
        audited = Audited(apis.api.application, Audit(lines.append, authorizer, lambda: "", reads=False))
        headers = {"host": "127.0.0.1:8500", "x-consul-token": token}
        await audited.answer(Incoming("PUT", path.encode(), b"", headers, json.dumps(body).encode()))
        await eventually(lambda: bool(lines))
        (line,) = map(json.loads, lines)
        return line["accessor"], line["outcome"]

    for phrase in PHRASES:
        assert await logged(apis.root, "/v1/session/create", {"Behavior": phrase}) == ("ann", "refused")
        assert await logged(apis.reader, f"/v1/kv/{quote(phrase)}", "") == ("ann", "denied")
        assert await logged("wrong", f"/v1/kv/{quote(phrase)}", "") == ("unknown token", "denied")


@pytest.mark.parametrize("path", ["/v1/kv/a", "/v1/acl/token/self"])
async def test_audit_log_does_not_look_up_a_rejected_token_again(apis: Apis, path: str) -> None:
    async def authorizer(token: str) -> Authorizer:
        return Authorizer(accessor="looked up")

    lines: list[bytes] = []
    audited = Audited(apis.api.application, Audit(lines.append, authorizer, lambda: "", reads=False))
    headers = {"host": "127.0.0.1:8500", "x-consul-token": "wrong"}
    await audited.answer(Incoming("GET", path.encode(), b"", headers, b""))
    assert [json.loads(line)["accessor"] for line in lines] == ["unknown token"]
