"""To a write request, an object that the token may not read looks like a missing one.

`tests/unit/access` checks the same for reads.
"""

import json
import re
from collections.abc import Callable
from typing import Any

import pytest

from coordd.errors import RequestError
from coordd.messages.command import CheckDefinition, CreateSession, KvPut, Register, ServiceDefinition
from coordd.messages.local import DeregisterService, LocalBody, RegisterService, SetMaintenance, UpdateTtlCheck
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from tests.unit.agent.consul.served import AclApi

_KNOWN, _SECRET = "11111111-2222-3333-4444-555555555555", "secret"


async def with_secrets(consul: AclApi) -> tuple[AclApi, dict[str, str]]:
    """Create objects in the catalog and at the agent, and return the headers of a token that may not see them."""
    state = consul.cluster.state
    state.done(KvPut("there", b"1"))
    state.done(Register(_SECRET, "10.0.0.8", _KNOWN))
    checks = (CheckDefinition("there", "", service_id="there"),)
    state.done(Register("n", "10.0.0.9", services=(ServiceDefinition("there", _SECRET),), checks=checks))
    body = {"ID": "there", "Name": _SECRET, "Check": {"CheckID": "there", "TTL": "1h"}}
    assert (await consul.as_root("PUT", "/v1/agent/service/register", body)).status == 200
    rules = 'service "web" { policy = "write" } node "n" { policy = "read" } key "mine" { policy = "write" }'
    await consul.create("/v1/acl/policy", Name="web", Rules=rules)
    token = await consul.create("/v1/acl/token", Policies=[{"Name": "web"}])
    return consul, {"X-Consul-Token": token["SecretID"]}


@pytest.mark.slow
@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize(
    "operation",
    [
        *({"KV": {"Verb": verb, "Key": "there"}} for verb in ("get", "get-tree", "get-or-empty", "check-not-exists")),
        {"KV": {"Verb": "check-index", "Key": "there", "Index": 1}},
        {"KV": {"Verb": "delete-cas", "Key": "there", "Index": 1}},
        {"Node": {"Verb": "get", "Node": {"Node": "there"}}},
        {"Node": {"Verb": "get", "Node": {"ID": _KNOWN}}},
        {"Service": {"Verb": "get", "Node": "n", "Service": {"ID": "there"}}},
        {"Service": {"Verb": "delete-cas", "Node": "n", "Service": {"ID": "there", "ModifyIndex": 1}}},
        {"Check": {"Verb": "get", "Check": {"Node": "n", "CheckID": "there"}}},
        {"Check": {"Verb": "delete", "Check": {"Node": "n", "CheckID": "there"}}},
    ],
    ids=lambda op: "-".join(map(str, (*op, *next(iter(op.values())).values()))) if isinstance(op, dict) else None,
)
async def test_transaction_reveals_nothing_hidden(acl_api: AclApi, operation: dict[str, Any], writes: bool) -> None:
    consul, token = await with_secrets(acl_api)
    consul.cluster.state.done(Register("there", "10.0.0.7"))
    also = [{"KV": {"Verb": "set", "Key": "mine", "Value": ""}}] if writes else []
    responses = set()
    for name, known in (("there", _KNOWN), ("gone!", _KNOWN.replace("1", "2"))):
        body = json.loads(json.dumps([operation, *also]).replace("there", name).replace(_KNOWN, known))
        response = await consul.ask("PUT", "/v1/txn", body, token)
        headers = {key: value for key, value in response.headers.items() if key != "x-consul-index"}
        responses.add(
            re.sub(
                r'"(Create|Modify)Index":\d+', "", repr((response.status, headers, response.text)).replace(name, "it")
            )
        )
    assert len(responses) == 1, responses
    assert _SECRET not in responses.pop()


async def test_denials_do_not_name_hidden_objects(acl_api: AclApi) -> None:
    """A write to the id of a hidden object fails, and reveals only that the id is taken."""
    consul, token = await with_secrets(acl_api)
    state = consul.cluster.state
    state.done(CreateSession(_KNOWN, _SECRET, node_checks=()))
    state.done(PutPreparedQuery(_KNOWN, PreparedQuery("web", _SECRET)))
    assert (await consul.as_root("PUT", "/v1/agent/service/register", {"ID": "mine", "Name": "web"})).status == 200
    before = state.content()
    service, check = {"ID": "there", "Service": "web"}, {"CheckID": "there", "Name": "c"}
    for method, path, body in (
        ("PUT", "/v1/agent/service/register", {"ID": "there", "Name": "web"}),
        ("PUT", "/v1/agent/check/register", {"ID": "there", "Name": "c", "ServiceID": "mine", "TTL": "1h"}),
        ("PUT", "/v1/catalog/register", {"Node": "n", "SkipNodeUpdate": True, "Service": service}),
        ("PUT", "/v1/catalog/register", {"Node": "n", "SkipNodeUpdate": True, "Check": check}),
        ("PUT", "/v1/catalog/register", {"Node": "other", "Address": "10.0.0.1", "ID": _KNOWN}),
        ("PUT", "/v1/txn", [{"Service": {"Verb": "set", "Node": "n", "Service": service}}]),
        ("PUT", f"/v1/session/destroy/{_KNOWN}", b""),
        ("PUT", f"/v1/query/{_KNOWN}", {"Name": "web", "Service": {"Service": "web"}}),
        ("DELETE", f"/v1/query/{_KNOWN}", b""),
    ):
        response = await consul.ask(method, path, body, token)
        assert response.status in (403, 409), (path, response)
        assert _SECRET not in repr(response), path
    assert state.content() == before


@pytest.mark.parametrize(
    "ask",
    [
        lambda name: DeregisterService(name),
        lambda name: SetMaintenance(name, "x"),
        lambda name: UpdateTtlCheck(name, "critical"),
        lambda name: RegisterService(ServiceDefinition(name, "web")),
    ],
)
async def test_agent_reveals_nothing_hidden_to_local_programs(acl_api: AclApi, ask: Callable[[str], LocalBody]) -> None:
    consul, token = await with_secrets(acl_api)
    registered = consul.agent.registry.registered
    errors = []
    for name in ("there", "gone!"):
        try:
            await consul.requests.ask(ask(name), token["X-Consul-Token"], 5.0)
        except RequestError as error:
            errors.append((error.code, error.text.replace(name, "it")))
    assert _SECRET not in repr(errors)
    if isinstance(ask("x"), RegisterService):
        assert [code for code, _ in errors] == ["denied"]
    else:
        assert errors[0] == errors[1]
        assert consul.agent.registry.registered == registered
