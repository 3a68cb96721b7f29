"""Consul's ACL endpoints, the enforcement of ACLs over HTTP, and the audit log."""

import asyncio
import json
from unittest.mock import Mock

import pytest

from coordd.access.authorizer import Authorizer
from coordd.access.sealing import hash_of
from coordd.client import request_types
from coordd.messages.acl import AclConfigure
from coordd.messages.client import PROTOCOL_VERSION, Error, Read
from coordd.messages.codec import decode_reply
from coordd.messages.command import AclPutToken, KvPut, ServiceDefinition, Step
from coordd.messages.local import CheckSpec, DeregisterService, LocalRequest, RegisterService, encode_local_request
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.query import Health, KvGet, ServiceHealth
from coordd_agent.httpserver.audit import Audit, Audited
from coordd_agent.httpserver.rate_limit import RateLimiter
from coordd_agent.httpserver.reply import Reply, plain
from coordd_agent.httpserver.request import Incoming
from coordd_agent.requests.dispatch import AnyBody
from tests.unit.agent.consul.served import AclApi, ConsulApi
from tests.unit.agent.support.cases import for_each
from tests.unit.agent.support.cluster import UnitCluster

pytestmark = pytest.mark.slow


_UNKNOWN = "deadbeef-0000-0000-0000-00000000dead"
READ = 'key_prefix "app/" { policy = "read" }'


async def test_acl_endpoints_return_401_while_acls_are_disabled(consul: ConsulApi) -> None:
    for method, path in (("GET", "tokens"), ("GET", "policies"), ("PUT", "bootstrap"), ("GET", "token/self")):
        response = await consul.ask(method, f"/v1/acl/{path}")
        assert (response.status, response.text) == (401, "ACL support disabled")


async def test_new_agent_waits_until_it_knows_whether_acls_are_enabled(acl_api: AclApi) -> None:
    acl_api.agent.acl_enabled, acl_api.agent.acl_known = False, asyncio.Event()
    response = await acl_api.as_root("GET", "/v1/acl/tokens")
    assert (response.status, response.text) == (500, "No cluster leader")

    waiting = asyncio.create_task(acl_api.as_root("GET", "/v1/acl/tokens"))
    await asyncio.sleep(1)
    acl_api.agent.acl_enabled = True
    acl_api.agent.acl_known.set()
    assert (await waiting).status == 200


async def test_second_bootstrap_is_denied_with_the_reset_index(acl_api: AclApi) -> None:
    again = await acl_api.put("/v1/acl/bootstrap")
    assert again.status == 403
    assert "ACL bootstrap no longer allowed (reset index:" in again.text
    own = (await acl_api.as_root("GET", "/v1/acl/token/self")).json
    assert own["SecretID"] == acl_api.root
    assert own["Policies"] == [{"ID": "00000000-0000-0000-0000-000000000001", "Name": "global-management"}]


async def test_bootstrap_ignores_an_unknown_token_and_still_works_only_once(cluster: UnitCluster) -> None:
    api, headers = AclApi(cluster), {"X-Consul-Token": _UNKNOWN}
    cluster.state.done(AclConfigure("deny"))
    assert (await api.ask("PUT", "/v1/acl/bootstrap", b"", headers)).status == 200
    again = await api.ask("PUT", "/v1/acl/bootstrap", b"", headers)
    assert again.status == 403
    assert "no longer allowed" in again.text


async def test_hcl_policy_is_enforced_and_returned_verbatim(acl_api: AclApi) -> None:
    acl_api.cluster.state.done(KvPut("app/a", b"1"))
    policy = await acl_api.create("/v1/acl/policy", Name="app", Rules=READ)
    token = await acl_api.create("/v1/acl/token", Policies=[{"Name": "app"}])
    as_token = {"X-Consul-Token": token["SecretID"]}
    assert (await acl_api.get("/v1/kv/app/a", **as_token)).status == 200
    assert (await acl_api.get("/v1/acl/policies", **as_token)).status == 403
    shown = (await acl_api.as_root("GET", f"/v1/acl/policy/{policy['ID']}")).json
    assert shown == policy
    assert shown["Rules"] == READ
    by_name = (await acl_api.as_root("GET", "/v1/acl/policy/name/app")).json
    assert by_name == policy


@for_each(
    ("path", "body", "status", "text"),
    [
        ("policy", {"Name": "bad name!"}, 400, "Invalid Policy: invalid Name"),
        ("policy", {"Name": "x", "Rules": "key {"}, 500, "Failed to parse ACL rules:"),
        ("policy", {"Name": "x", "Rules": 'key "a" { policy = "all" }'}, 400, "Invalid key policy:"),
        ("policy", {"Name": "x", "Rules": 'service "a" { intentions = "x" policy = "read" }'}, 400, "Invalid service"),
        ("policy/none", {"Name": "x"}, 400, "Policy ID invalid UUID"),
        ("policy/none", {"Name": ""}, 400, "Invalid Policy: no Name is set"),
        ("policy/none", {"ID": "x"}, 400, "Bad request: Policy ID in URL and payload do not match"),
        ("role/none", {"Name": "x"}, 400, "Role ID invalid UUID"),
        ("token", {"SecretID": "00000000-0000-0000-0000-0000000000aa"}, 400, "Invalid Token: UUIDs with the prefix"),
        ("token", {"ServiceIdentities": [{"ServiceName": "a", "Datacenters": ["x"]}], "Local": True}, 500, "Service"),
        ("policy", {"Name": "x", "ID": "1"}, 400, "Bad request: Cannot specify the ID"),
        ("policy", {"Name": "x", "Foo": 1}, 400, "Bad request: Policy decoding failed: json: unknown field"),
        ("role", {"Name": ""}, 400, "Invalid Role: no Name is set"),
        (f"role/{_UNKNOWN}", {"Name": "a b"}, 400, "Invalid Role: invalid Name"),
        (f"role/{_UNKNOWN}", {"Name": "x"}, 404, "cannot find role"),
        ("role/x", {"Name": 1}, 400, "Bad request: Role decoding failed: json: cannot unmarshal number"),
        ("policy", {"Name": "Global-Management"}, 400, 'Invalid Policy: A Policy with Name "Global-Management"'),
        ("token", {"ExpirationTTL": "-1h", "ExpirationTime": "2001-01-01T00:00:00Z"}, 500, "Token Expiration TTL '-1h"),
        ("policy/00000000-0000-0000-0000-000000000001", {"Name": ""}, 400, "Invalid Policy: no Name is set"),
        ("role", {"Name": "x", "ID": "1"}, 400, "Bad request: Role ID in URL and payload do not match"),
        ("auth-method", b"", 400, "Bad request: AuthMethod decoding failed: EOF"),
        ("auth-method/x", {"Name": "y"}, 400, "Bad request: AuthMethod Name in URL and payload do not match"),
        ("binding-rule", {"ID": "1"}, 400, "Bad request: BindingRule ID in URL and payload do not match"),
        ("role", {"Name": "x", "Policies": [{"Name": "none"}]}, 400, 'No such ACL policy with name "none"'),
        ("role", {"Name": "x", "Policies": [{}], "NodeIdentities": [{}]}, 400, 'No such ACL policy with name ""'),
        ("token", {"Roles": [{"ID": "none"}]}, 400, 'No such ACL role with ID "none"'),
        ("token", {"ExpirationTTL": "1s"}, 400, "ExpirationTime cannot be less than 1m0s in the future (was 1s)"),
        ("token", {"NodeIdentities": [{"NodeName": "n"}]}, 400, "Node identity is missing the datacenter field"),
        ("token", {"AccessorID": "x"}, 400, "Failed acl token lookup by accessor"),
        ("token/x", {}, 400, "Failed acl token lookup by accessor: failed acl token lookup: index error: UUID must be"),
        ("token", {"SecretID": "x"}, 400, "Invalid Token: SecretID is not a valid UUID"),
        ("token", {"Roles": [{"Name": "no"}], "NodeIdentities": [{}]}, 400, 'No such ACL role with name "no"'),
        ("token", {"Roles": [{}], "Policies": [{"Name": "no"}]}, 400, 'No such ACL policy with name "no"'),
    ],
)
async def test_invalid_acl_objects_get_consuls_errors(
    acl_api: AclApi, path: str, body: object, status: int, text: str
) -> None:
    response = await acl_api.as_root("PUT", f"/v1/acl/{path}", body)
    assert response.status == status
    assert response.text.startswith(text)


async def test_duplicate_names_and_invalid_ids_get_consuls_errors(acl_api: AclApi) -> None:
    await acl_api.create("/v1/acl/role", Name="one")
    other = (await acl_api.create("/v1/acl/role", Name="two"))["ID"]
    for path, text in (("role", 'A Role with Name "One"'), (f"role/{other}", 'A role with name "One"')):
        response = await acl_api.as_root("PUT", f"/v1/acl/{path}", {"Name": "One"})
        assert (response.status, response.text) == (400, f"Invalid Role: {text} already exists")
    policy = (await acl_api.create("/v1/acl/policy", Name="one"))["ID"]
    response = await acl_api.as_root("PUT", f"/v1/acl/policy/{policy}", {"Name": "global-management"})
    assert response.text == 'Invalid Policy: A policy with name "global-management" already exists'
    response = await acl_api.as_root("DELETE", "/v1/acl/token/x")
    assert (response.status, response.text) == (400, "Accessor ID is missing or an invalid UUID")


async def test_secrets_are_shown_only_to_management_and_never_stored(acl_api: AclApi) -> None:
    await acl_api.create("/v1/acl/policy", Name="reader", Rules='acl = "read"')
    token = await acl_api.create("/v1/acl/token", Policies=[{"Name": "reader"}])
    accessor, secret = token["AccessorID"], token["SecretID"]
    assert (await acl_api.as_root("GET", f"/v1/acl/token/{accessor}")).json["SecretID"] == secret
    other = await acl_api.create("/v1/acl/token")
    seen = await acl_api.get(f"/v1/acl/token/{other['AccessorID']}", **{"X-Consul-Token": secret})
    assert seen.json["SecretID"] == "<hidden>"
    listed = (await acl_api.get("/v1/acl/tokens", **{"X-Consul-Token": secret})).json
    assert {row["SecretID"] for row in listed} == {"<hidden>"}
    assert (await acl_api.get("/v1/acl/token/self", **{"X-Consul-Token": secret})).json["SecretID"] == secret
    stored = "\n".join(acl_api.cluster.state.machine._connection.iterdump())
    assert acl_api.root not in stored
    assert secret not in stored


async def test_second_management_token_sees_all_but_hash_only_secrets(acl_api: AclApi) -> None:
    first = await acl_api.create("/v1/acl/token")
    second = await acl_api.create("/v1/acl/token", Policies=[{"Name": "global-management"}])
    acl_api.cluster.state.done(AclPutToken("00000000-0000-0000-0000-0000000000aa", hash_of("old")))
    listed = await acl_api.get("/v1/acl/tokens", **{"X-Consul-Token": second["SecretID"]})
    secrets = {row["AccessorID"]: row["SecretID"] for row in listed.json}
    assert secrets[first["AccessorID"]] == first["SecretID"]
    assert secrets["00000000-0000-0000-0000-0000000000aa"] == "<hidden>"
    assert (await acl_api.get("/v1/kv/a", **{"X-Consul-Token": "<hidden>"})).status == 403


async def test_token_is_changed_cloned_and_deleted(acl_api: AclApi) -> None:
    await acl_api.create("/v1/acl/policy", Name="app", Rules=READ)
    token = await acl_api.create("/v1/acl/token", Description="one", Policies=[{"Name": "app"}])
    path = f"/v1/acl/token/{token['AccessorID']}"
    clone = await acl_api.create(f"{path}/clone", Description="two")
    assert clone["Policies"] == token["Policies"]
    assert clone["SecretID"] != token["SecretID"]
    changed = await acl_api.create(path, **{**token, "Description": "other", "Policies": []})
    assert (changed["Description"], changed["SecretID"]) == ("other", token["SecretID"])
    assert "Policies" not in changed
    assert (await acl_api.as_root("PUT", path, {"SecretID": acl_api.root})).status == 400
    assert (await acl_api.as_root("DELETE", path)).json is True
    gone = await acl_api.as_root("GET", path)
    assert (gone.status, gone.text) == (403, "ACL not found"), "py-consul's tests expect this"
    gone = await acl_api.as_root("GET", "/v1/acl/policy/name/none")
    assert (gone.status, gone.text) == (404, "Requested policy does not exist: ACL not found")
    own = (await acl_api.as_root("GET", "/v1/acl/token/self")).json["AccessorID"]
    assert (await acl_api.as_root("DELETE", f"/v1/acl/token/{own}")).status == 400


async def test_roles_and_tokens_are_listed_by_their_links(acl_api: AclApi) -> None:
    policy = await acl_api.create("/v1/acl/policy", Name="app", Rules=READ)
    role = await acl_api.create("/v1/acl/role", Name="team", Policies=[{"ID": policy["ID"]}])
    token = await acl_api.create("/v1/acl/token", Roles=[{"Name": "team"}])
    assert token["Roles"] == [{"ID": role["ID"], "Name": "team"}]
    assert (await acl_api.as_root("GET", f"/v1/acl/roles?policy={policy['ID']}")).json == [role]
    assert (await acl_api.as_root("GET", f"/v1/acl/tokens?role={role['ID']}")).json == [token]
    assert (await acl_api.as_root("GET", "/v1/acl/role/name/team")).json == role
    assert (await acl_api.as_root("DELETE", f"/v1/acl/role/{role['ID']}")).json is True
    assert (await acl_api.as_root("GET", f"/v1/acl/role/{role['ID']}")).status == 404


async def test_hidden_service_deregisters_like_a_missing_one(acl_api: AclApi) -> None:
    for service in ("web", "db"):
        await acl_api.as_root(
            "PUT", "/v1/catalog/register", {"Node": "n", "Address": "10.0.0.9", "Service": {"Service": service}}
        )
    rules = 'service "web" { policy = "read" } node_prefix "" { policy = "read" }'
    await acl_api.create("/v1/acl/policy", Name="web", Rules=rules)
    token = await acl_api.create("/v1/acl/token", Policies=[{"Name": "web"}])
    errors = {}
    for service in ("web", "db", "none"):
        body = {"Node": "n", "ServiceID": service}
        response = await acl_api.ask("PUT", "/v1/catalog/deregister", body, {"X-Consul-Token": token["SecretID"]})
        errors[service] = response.status, response.text.replace(service, "x")
    assert errors["web"][0] == 403
    assert errors["db"] == errors["none"] == (404, "Unknown service 'x'")


async def test_prepared_query_lends_its_token_only_for_its_own_service(acl_api: AclApi) -> None:
    for service in ("web", "db"):
        body = {"Node": "n", "Address": "10.0.0.9", "Service": {"Service": service}}
        await acl_api.as_root("PUT", "/v1/catalog/register", body)
    rules = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
    await acl_api.create("/v1/acl/policy", Name="all", Rules=rules)
    token = await acl_api.create("/v1/acl/token", Policies=[{"Name": "all"}])
    definition = {"Name": "lent", "Service": {"Service": "web"}, "Token": token["SecretID"]}
    query = (await acl_api.as_root("POST", "/v1/query", definition)).json["ID"]
    plain = {"Name": "plain", "Service": {"Service": "web"}}
    assert (await acl_api.as_root("POST", "/v1/query", plain)).status == 200
    assert len((await acl_api.get("/v1/query/lent/execute")).json["Nodes"]) == 1
    assert (await acl_api.get("/v1/query/plain/execute")).json["Nodes"] == []
    assert (await acl_api.as_root("GET", f"/v1/query/{query}")).json[0]["Token"] == token["SecretID"]

    ask = ServiceHealth("db", prepared=query)
    assert acl_api.cluster.state.value(ask, Authorizer()) == Health(())

    for service in ("web", "db"):  # a caller that can't see the token must not lend it
        changed = {**definition, "Service": {"Service": service}, "Token": "<hidden>"}
        response = await acl_api.as_root("PUT", f"/v1/query/{query}", changed)
        assert response.status == 500
        assert response.text.startswith("Invalid prepared query: Bad Token '<hidden>'")
    assert len((await acl_api.get("/v1/query/lent/execute")).json["Nodes"]) == 1
    await acl_api.as_root("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    assert (await acl_api.get("/v1/query/lent/execute")).json["Nodes"] == []


async def test_lending_a_token_requires_its_secret(acl_api: AclApi) -> None:
    accessor = (await acl_api.as_root("GET", "/v1/acl/token/self")).json["AccessorID"]
    state = acl_api.cluster.state
    state.failed(PutPreparedQuery("q", PreparedQuery("web", "stolen", token=accessor)), "denied")
    state.failed(PutPreparedQuery("q", PreparedQuery("web", "stolen"), secret_hash=hash_of("guess")))


async def test_truncated_json_body_gets_400(acl_api: AclApi) -> None:
    for path in ("acl/login", "internal/acl/authorize"):
        response = await acl_api.as_root("POST", f"/v1/{path}", b"{")
        assert (response.status, response.text) == (400, "Bad request: Failed to decode request body: unexpected EOF")


async def test_rate_limited_requests_get_429(acl_api: AclApi) -> None:
    acl_api.application._rates = RateLimiter(1, lambda token: False)
    replies = [await acl_api.get("/v1/status/leader", **{"X-Consul-Token": "x"}) for _ in range(3)]
    assert [reply.status for reply in replies] == [200, 200, 429]
    replies = [await acl_api.get("/v1/status/leader?token=y", **{"X-Consul-Token": "x"}) for _ in range(3)]
    assert [reply.status for reply in replies] == [200, 200, 429], "the limit applies to ?token too"
    replies = [await acl_api.as_root("GET", "/v1/status/leader") for _ in range(9)]
    assert [reply.status for reply in replies] == [200] * 9, "a management token is exempt, even before it is cached"


async def test_only_management_is_served_beyond_the_connection_limit(acl_api: AclApi) -> None:
    ordinary = await acl_api.create("/v1/acl/token")

    async def status(token: str) -> tuple[int, bool]:
        headers = {"host": "127.0.0.1", "x-consul-token": token}
        incoming = Incoming("GET", b"/v1/kv/none", b"", headers, crowded=plain(429, "too many"))
        reply = acl_api.application.answer(incoming)
        assert not isinstance(reply, Reply)
        return (await reply).status, incoming.keep_alive

    assert await status(ordinary["SecretID"]) == (429, False)
    assert await status("") == (429, False)
    assert await status("wrong") == (429, False)
    assert await status(acl_api.root) == (404, True)
    acl_api.agent.acl_enabled = False
    assert await status(acl_api.root) == (429, False), "without access control there is no management"


async def test_renewing_a_session_without_ttl_requires_write_permission(acl_api: AclApi) -> None:
    await acl_api.create("/v1/acl/policy", Name="see", Rules='session_prefix "" { policy = "read" }')
    token = await acl_api.create("/v1/acl/token", Policies=[{"Name": "see"}])
    session = f"/v1/session/renew/{(await acl_api.create('/v1/session/create'))['ID']}"
    assert (await acl_api.as_root("PUT", session)).status == 200
    assert (await acl_api.put(session)).status == 403
    assert (await acl_api.ask("PUT", session, b"", {"X-Consul-Token": token["SecretID"]})).status == 403


async def test_unknown_secret_gets_acl_not_found_from_the_leader(acl_api: AclApi) -> None:
    for secret in ("none", ""):
        response = await acl_api.get("/v1/acl/token/self", **{"X-Consul-Token": secret})
        assert (response.status, response.text, response.headers["x-consul-knownleader"]) == (
            403,
            "ACL not found",
            "true",
        )
    anonymous = await acl_api.get("/v1/acl/token/self", **{"X-Consul-Token": "anonymous"})
    assert anonymous.json["Description"] == "Anonymous Token"
    changed = await acl_api.as_root("PUT", f"/v1/acl/token/{anonymous.json['AccessorID']}", {"Description": "x"})
    assert changed.json["CreateIndex"] == anonymous.json["CreateIndex"] < changed.json["ModifyIndex"]


@for_each(
    ("path", "status", "leader"),
    [
        ("acl/tokens", 403, "false"),
        ("acl/role/name/x", 403, "false"),
        ("acl/role/deadbeef-0000-0000-0000-00000000dead", 403, "false"),
        ("catalog/services", 403, "false"),
        ("query", 403, "false"),
        ("health/service/x", 403, None),
        ("kv/x", 403, None),
        ("agent/self", 403, None),
        ("operator/autopilot/configuration", 403, None),
        ("snapshot", 403, None),
    ],
)
@pytest.mark.usefixtures("real_io")
async def test_denials_have_consuls_leader_header(acl_api: AclApi, path: str, status: int, leader: str | None) -> None:
    response = await acl_api.ask("GET", f"/v1/{path}", headers={"X-Consul-Token": "unknown"})
    assert (response.status, response.headers.get("x-consul-knownleader")) == (status, leader)


async def test_missing_acl_object_has_no_index_header(acl_api: AclApi) -> None:
    for path in ("role/deadbeef-0000-0000-0000-00000000dead", "role/name/x", "auth-method/x"):
        response = await acl_api.as_root("GET", f"/v1/acl/{path}")
        assert (response.status, response.text, response.headers.get("x-consul-index")) == (404, "", None)
    assert (await acl_api.as_root("GET", "/v1/acl/binding-rule/x")).status == 400


async def test_coordinates_of_a_hidden_node_are_denied(acl_api: AclApi) -> None:
    assert (await acl_api.ask("GET", "/v1/coordinate/node/x")).status == 403
    assert (await acl_api.as_root("GET", "/v1/coordinate/node/x")).status == 404


def audited(consul: ConsulApi) -> list[bytes]:
    """Enable the audit log, and return the list that receives its lines."""
    lines: list[bytes] = []
    application = consul.application
    audit = Audit(lines.append, application._authorizer, lambda: "", reads=False)
    audited = Audited(application, audit)

    async def answer(incoming: Incoming) -> Reply:
        reply = await audited.answer(incoming)
        await asyncio.gather(*audit._pending)  # a line is written after its token was looked up
        return reply

    consul.application = Mock(wraps=audited, answer=answer)
    return lines


async def test_redirected_write_is_not_audited_as_done(acl_api: AclApi) -> None:
    lines = audited(acl_api)
    assert (await acl_api.as_root("PUT", "/v1/kv//a", b"1")).status == 307
    assert [json.loads(line)["outcome"] for line in lines] == ["refused"]


async def test_audit_log_records_http_writes_and_denials(acl_api: AclApi) -> None:
    authorizer_of, lines = acl_api.application._authorizer, audited(acl_api)
    narrow = await acl_api.create("/v1/acl/token")
    own = {"X-Consul-Token": narrow["SecretID"]}
    await acl_api.as_root("PUT", "/v1/kv/a?cas=0", b"a value")
    await acl_api.as_root("PUT", "/v1/kv/a?cas=0", b"a value")
    await acl_api.as_root("GET", "/v1/kv/a")
    await acl_api.get("/v1/kv/a", **own)
    await acl_api.get("/v1/agent/self", **own)
    await acl_api.get("/v1/kv/a?token=wrong")
    log = b"".join(lines)
    assert not any(text.encode() in log for text in (acl_api.root, narrow["SecretID"], "a value", "wrong", "cas"))
    records = [tuple(json.loads(line).get(name) for name in ("accessor", "request", "outcome")) for line in lines[1:]]
    root = (await authorizer_of(acl_api.root)).accessor
    assert records == [
        (root, "PUT /v1/kv/a", "done"),
        (root, "PUT /v1/kv/a", "refused"),
        (narrow["AccessorID"], "GET /v1/kv/a", "denied"),
        (narrow["AccessorID"], "GET /v1/agent/self", "denied"),
        ("unknown token", "GET /v1/kv/a", "denied"),
    ]


async def test_audit_log_records_native_requests_and_their_outcomes(acl_api: AclApi) -> None:
    authorizer_of, lines = acl_api.application._authorizer, audited(acl_api)
    narrow = await acl_api.create("/v1/acl/token")
    lines.clear()
    transaction = request_types.transact((Step(change=KvPut("b", b"a value")),)).body
    requests: tuple[tuple[str, AnyBody], ...] = (
        (acl_api.root, request_types.write_body(KvPut("a", b"a value"))),
        (acl_api.root, request_types.write_body(KvPut("a", b"a value", cas=1))),
        (acl_api.root, Read(KvGet("a"))),
        (narrow["SecretID"], request_types.write_body(KvPut("a", b"a value"))),
        (narrow["SecretID"], Read(KvGet("a"))),
        (narrow["SecretID"], transaction),
        (narrow["SecretID"], DeregisterService("web")),
        ("wrong", Read(KvGet("a"))),
    )
    for token, body in requests:
        frame = encode_local_request(LocalRequest(PROTOCOL_VERSION, 1, "", 5000, body))
        assert (await acl_api.ask("POST", "/v1/coordd/request", frame, {"X-Consul-Token": token})).status == 200
    assert not any(text in b"".join(lines) for text in (acl_api.root.encode(), b"a value", b"wrong"))
    records = [json.loads(line) for line in lines]
    assert {record["request"] for record in records} == {"POST /v1/coordd/request"}
    root, own = (await authorizer_of(acl_api.root)).accessor, narrow["AccessorID"]
    assert [
        (record["accessor"], record["asked"], record["about"].split()[0], record["outcome"]) for record in records
    ] == [
        (root, "KvPut", "key='a'", "done"),
        (root, "KvPut", "key='a'", "refused"),
        (own, "KvPut", "key='a'", "denied"),
        (own, "KvGet", "key='a'", "denied"),
        (own, "Transaction", "steps=['KvPut']", "denied"),
        (own, "DeregisterService", "service_id='web'", "refused"),
        ("unknown token", "KvGet", "key='a'", "denied"),
    ]


async def test_permission_error_precedes_validation_errors(acl_api: AclApi) -> None:
    own = {"X-Consul-Token": (await acl_api.create("/v1/acl/token"))["SecretID"]}
    for path in ("policy", "role", "token", "auth-method", "binding-rule"):
        response = await acl_api.ask("PUT", f"/v1/acl/{path}", b"{", own)
        assert (response.status, "lacks permission 'acl:write'" in response.text) == (403, True), path
        assert (await acl_api.as_root("PUT", f"/v1/acl/{path}", b"{")).status == 400


async def test_service_cannot_take_over_another_services_check_through_any_api(acl_api: AclApi) -> None:
    check = {"CheckID": "up", "TTL": "1h"}
    assert (
        await acl_api.as_root("PUT", "/v1/agent/service/register", {"Name": "orders", "Check": check})
    ).status == 200
    own = await acl_api.create("/v1/acl/token", ServiceIdentities=[{"ServiceName": "web"}])
    headers = {"X-Consul-Token": own["SecretID"]}
    response = await acl_api.ask("PUT", "/v1/agent/service/register", {"Name": "web", "Check": check}, headers)
    assert response.status == 403
    body = RegisterService(ServiceDefinition("web", "web"), (CheckSpec(id="up", ttl_ms=1000),))
    frame = encode_local_request(LocalRequest(PROTOCOL_VERSION, 1, "", 5000, body))
    reply = decode_reply((await acl_api.ask("POST", "/v1/coordd/request", frame, headers)).body).body
    assert isinstance(reply, Error)
    assert (reply.code, "service:write" in reply.text) == ("denied", True)


async def test_audit_log_records_a_denial_in_a_compressed_response(acl_api: AclApi) -> None:
    lines = audited(acl_api)
    own = (await acl_api.create("/v1/acl/token"))["SecretID"]
    steps = [{"KV": {"Verb": "check-index", "Key": f"key {number}", "Index": 1}} for number in range(64)]
    headers = {"X-Consul-Token": own, "Accept-Encoding": "gzip"}
    assert (await acl_api.ask("PUT", "/v1/txn", steps, headers)).status == 409
    record = json.loads(lines[-1])
    assert record["outcome"] == "denied"
    assert "lacks permission 'key:" in record["reason"]


async def test_denied_transaction_names_the_missing_permission_in_a_header(acl_api: AclApi) -> None:
    token = await acl_api.create("/v1/acl/token")
    steps = [{"KV": {"Verb": "check-index", "Key": "a", "Index": 1}}]
    response = await acl_api.ask("PUT", "/v1/txn", steps, {"X-Consul-Token": token["SecretID"]})
    assert (response.status, response.json["Errors"]) == (409, [{"OpIndex": 0, "What": "Permission denied"}])
    assert f"AccessorID '{token['AccessorID']}' lacks permission 'key:" in response.headers["x-coordd-reason"]


async def test_filtered_header_is_sent_only_to_callers_with_a_token(acl_api: AclApi) -> None:
    await acl_api.create("/v1/event/fire/secret")
    token = (await acl_api.create("/v1/acl/token"))["SecretID"]
    for path in ("/v1/event/list", "/v1/catalog/nodes", "/v1/catalog/services"):
        for headers, expected in (({}, None), ({"X-Consul-Token": token}, "true")):
            response = await acl_api.get(path, **headers)
            assert response.headers.get("x-consul-results-filtered-by-acls") == expected
            assert not response.json


async def test_denial_for_a_global_resource_names_no_segment(acl_api: AclApi) -> None:
    response = await acl_api.get("/v1/operator/raft/configuration")
    assert response.text.startswith("Permission denied: anonymous token lacks permission 'operator:read'. ")


async def test_unnamed_query_is_visible_by_its_id(acl_api: AclApi) -> None:
    service = {"Service": "web"}
    session = (await acl_api.create("/v1/session/create", NodeChecks=[]))["ID"]
    named = (await acl_api.as_root("POST", "/v1/query", {"Name": "secret", "Service": service})).json["ID"]
    unnamed = (await acl_api.as_root("POST", "/v1/query", {"Session": session, "Service": service})).json["ID"]
    for query, status in ((named, 403), (unnamed, 200)):
        assert (await acl_api.get(f"/v1/query/{query}")).status == status
    assert (await acl_api.get("/v1/query")).json == []


async def test_policy_list_has_consuls_builtin_policies(acl_api: AclApi) -> None:
    listed = (await acl_api.as_root("GET", "/v1/acl/policies")).json
    assert [policy["Name"] for policy in listed] == ["global-management", "builtin/global-read-only"]


async def test_token_list_with_several_filters_is_their_intersection(acl_api: AclApi) -> None:
    policy = (await acl_api.as_root("PUT", "/v1/acl/policy", {"Name": "p"})).json["ID"]
    with_policy, with_service = {"Policies": [{"ID": policy}]}, {"ServiceIdentities": [{"ServiceName": "s"}]}
    for name, grants in {"policy": with_policy, "service": with_service, "both": with_policy | with_service}.items():
        await acl_api.as_root("PUT", "/v1/acl/token", {"Description": name, **grants})
    target = f"/v1/acl/tokens?policy={policy}&servicename=s"
    listed = await acl_api.as_root("GET", target)
    assert listed.status == 200
    assert [token["Description"] for token in listed.json] == ["both"]
    assert (await acl_api.get(target)).status == 403


@pytest.mark.parametrize("path", ["/v1/acl/tokens", "/v1/acl/token/self", "/v1/kv/a", "/v1/agent/self"])
async def test_unknown_token_error_names_a_missing_bootstrap(cluster: UnitCluster, path: str) -> None:
    cluster.state.done(AclConfigure("deny"))
    api = AclApi(cluster)
    text = "ACL system must be bootstrapped before making any requests that require authorization: ACL not found"
    for _ in ("from a server", "from the agent's cache"):
        response = await api.get(path + "?token=unknown")
        assert (response.status, response.text) == (403, text)
    await api.begin()
    assert (await api.get(path + "?token=other")).text == "ACL not found"
