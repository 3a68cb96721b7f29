"""/v1/txn: its operations, its list of errors, and atomicity."""

from typing import Any

from coordd.messages.client import Read
from coordd.messages.command import KvPut
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.consul.txn_operations import kv, node, service, txn
from tests.unit.agent.support.cases import for_each


def check(verb: str, **given: object) -> dict[str, Any]:
    return {"Check": {"Verb": verb, "Check": {"Node": "n1", "CheckID": "c1", "Name": "c", **given}}}


async def errors(consul: ConsulApi, *operations: object) -> list[tuple[int, str]]:
    response = await txn(consul, *operations)
    assert response.status == 409, response
    assert response.json["Results"] is None
    return [(error["OpIndex"], error["What"]) for error in response.json["Errors"]]


async def test_transaction_mixes_writes_and_reads(consul: ConsulApi) -> None:
    response = await txn(consul, kv("set", "a", "1", Flags=7), kv("get", "a"), kv("delete", "a"), kv("get-tree", "a"))
    assert response.status == 200
    assert response.json["Errors"] is None
    assert [result["KV"]["Value"] for result in response.json["Results"]] == [None, "MQ=="]
    assert "Index" not in response.json


async def test_read_only_transaction_adds_no_log_entry(consul: ConsulApi) -> None:
    consul.cluster.state.done(KvPut("a", b"1"))
    applied = consul.cluster.state.machine.applied
    response = await consul.put("/v1/txn?stale", [kv("get", "a"), kv("get-or-empty", "b"), kv("check-not-exists", "b")])
    assert [(result["KV"]["Key"], result["KV"]["Value"]) for result in response.json["Results"]] == [
        ("a", "MQ=="),
        ("b", None),
    ]
    assert response.json["KnownLeader"] is True
    assert response.headers["x-consul-knownleader"] == "true"
    assert "x-consul-index" not in response.headers
    assert consul.cluster.state.machine.applied == applied
    (read,) = (body for body in consul.cluster.proxy.bodies if isinstance(body, Read))
    assert read.consistency == "stale"


async def test_all_errors_are_reported_and_nothing_changes(consul: ConsulApi) -> None:
    session = await consul.session()
    consul.cluster.state.done(KvPut("a", b"1"))
    assert await errors(
        consul,
        kv("set", "x"),
        kv("cas", "a", Index=1),
        kv("lock", "l", Session="gone"),
        kv("unlock", "a", Session=session),
        kv("get", "none"),
    ) == [
        (1, 'failed to set key "a", index is stale'),
        (2, "failed session lookup: index error: UUID must be 36 characters"),
        (3, 'failed to unlock key "a", lock isn\'t held, or is held by another session'),
        (4, 'key "none" doesn\'t exist'),
    ]
    assert (await consul.get("/v1/kv/x")).status == 404


async def test_invalid_operation_is_refused_before_any_is_tried(consul: ConsulApi) -> None:
    applied = consul.cluster.state.machine.applied
    assert await errors(
        consul, kv("set", ""), node("bogus"), node("set", ID="x"), service("set", Service=""), kv("get", "none")
    ) == [
        (0, "Must provide key"),
        (2, "Bad node ID: uuid string is wrong length"),
        (3, "Must provide service name with ID"),
    ]
    assert consul.cluster.state.machine.applied == applied


async def test_unknown_verb_is_reported_at_its_index(consul: ConsulApi) -> None:
    bogus = kv("bogus", "x"), node("bogus"), service("bogus"), check("bogus")
    whats = [f'unknown {kind} verb "bogus"' for kind in ("KV", "Node", "Service", "Check")]
    missing = len(bogus), 'key "none" doesn\'t exist'
    for tried in ((), (kv("set", "x"),)):
        assert await errors(consul, *bogus, kv("get", "none"), *tried) == [*enumerate(whats), missing]
    assert (await consul.get("/v1/kv/x")).status == 404


async def test_failed_condition_changes_nothing_for_later_steps(consul: ConsulApi) -> None:
    missing = "Missing node registration"
    assert await errors(consul, node("cas", ModifyIndex=1), service("set"), check("set"), node("get")) == [
        (0, 'failed to set node "n1", index is stale'),
        (1, missing),
        (2, missing),
        (3, 'node "n1" doesn\'t exist'),
    ]


async def test_node_is_not_looked_up_by_an_invalid_id(consul: ConsulApi) -> None:
    error = "node lookup by ID failed, wrong UUID: uuid string is wrong length for 'x'"
    assert await errors(consul, node("get", ID="x")) == [(0, error)]


async def test_transaction_operates_on_nodes_services_and_checks(consul: ConsulApi) -> None:
    parts = service("set", Port=80), check("set", ServiceID="s1", Status="passing")
    response = await txn(consul, node("set"), *parts)
    assert [list(result) for result in response.json["Results"]] == [["Node"], ["Service"], ["Check"]]
    response = await txn(consul, node("get"), service("get"), check("get"))
    shown = [next(iter(result.values())) for result in response.json["Results"]]
    assert (shown[0]["Address"], shown[1]["Port"], shown[2]["ServiceName"]) == ("10.5.0.1", 80, "web")
    index = shown[0]["ModifyIndex"]
    response = await txn(consul, node("cas", ModifyIndex=index, Address="10.5.0.2"), service("cas", ModifyIndex=index))
    assert response.json["Results"][0]["Node"]["Address"] == "10.5.0.2"
    assert (await txn(consul, check("delete"), service("delete"), node("delete"))).json["Results"] == []
    assert await errors(consul, node("get")) == [(0, 'node "n1" doesn\'t exist')]


async def test_node_name_is_case_insensitive(consul: ConsulApi) -> None:
    identity = "11111111-2222-3333-4444-555555555555"
    await txn(consul, node("set", Node="Foo", Address="10.0.0.1", ID=identity))
    response = await txn(consul, node("get", ID=identity.upper()), node("set", Node="foo", Address="10.0.0.2"))
    assert [result["Node"]["Node"] for result in response.json["Results"]] == ["Foo", "Foo"], response


async def test_catalog_operations_get_consuls_errors(consul: ConsulApi) -> None:
    assert await errors(consul, service("set")) == [(0, "Missing node registration")]
    await txn(consul, node("set"))
    assert await errors(consul, check("set", ServiceID="gone")) == [(0, "Missing service registration")]
    assert await errors(consul, node("cas", ModifyIndex=1), node("delete-cas", ModifyIndex=1)) == [
        (0, 'failed to set node "n1", index is stale'),
        (1, 'failed to delete node "n1", index is stale'),
    ]
    assert await errors(consul, node("cas")) == [(0, 'failed to set node "n1", index is stale')]
    assert await errors(consul, service("delete-cas", ModifyIndex=1), check("cas", ModifyIndex=1)) == [
        (0, 'failed to delete service "s1" on node "n1", index is stale'),
        (1, 'failed to set check "c1" on node "n1", index is stale'),
    ]


async def test_service_and_check_require_a_name(consul: ConsulApi) -> None:
    await txn(consul, node("set"))
    for kind, make, nameless in (
        ("service", service, {"ID": "", "Service": ""}),
        ("check", check, {"CheckID": "", "Name": ""}),
    ):
        assert (await txn(consul, make("delete", **nameless))).json["Results"] == []
        assert await errors(consul, make("get", **nameless)) == [(0, f'{kind} "" on node "n1" doesn\'t exist')]
        error = f"failed inserting {kind}: object missing primary index"
        assert await errors(consul, make("set", **nameless)) == [(0, error)]
    assert (await txn(consul, node("get"))).status == 200


@for_each(
    ("value", "offset"),
    [("MQ=", 3), ("MQ", 0), ("TWFuM", 4), ("MQ==x", 4), ("=", 0), ("M===", 1), ("MQ=x", 2), ("MWE=x", 4), ("TWFu=", 4)],
)
async def test_invalid_base64_value_is_reported_with_its_offset(consul: ConsulApi, value: str, offset: int) -> None:
    response = await consul.put("/v1/txn", [{"KV": {"Verb": "set", "Key": "a", "Value": value}}])
    assert (response.status, response.text) == (
        400,
        f"Failed to parse body: illegal base64 data at input byte {offset}",
    )


@for_each(
    ("body", "status", "text"),
    [
        (b"", 400, "Failed to parse body: EOF"),
        (b"{", 400, "Failed to parse body: unexpected EOF"),
        (b'[{"Nope": {}}]', 400, 'Failed to parse body: json: unknown field "Nope"'),
        (b'[{"KV": {"Verb": "set", "Key": "a", "Flags": -1}}]', 400, "Failed to parse body: json: cannot unmarshal"),
        (b'[{"KV": {"Verb": "set", "Key": "a", "Index": -1}}]', 400, "Failed to parse body: json: cannot unmarshal"),
        ('[{"KV": {"Verb": "set", "Key": "a", "Value": "éééé"}}]'.encode(), 400, "illegal base64 data at input byte 0"),
        (b'[{"KV": {"Verb": "delete", "Key": "a", "Value": "no!"}}]', 400, "illegal base64 data at input byte 2"),
        (b"[" + b"{}," * 128 + b"{}]", 413, "Transaction contains too many operations (129 > 128)"),
        (b"[" + b" " * 524_288 + b"]", 413, "txn_max_req_len"),
    ],
)
async def test_invalid_body_is_refused(consul: ConsulApi, body: bytes, status: int, text: str) -> None:
    response = await consul.put("/v1/txn", body)
    assert response.status == status
    assert text in response.text


@for_each("body", [b"null", b"[]", b"[{}]"])
async def test_empty_transaction_succeeds(consul: ConsulApi, body: bytes) -> None:
    response = await consul.put("/v1/txn", body)
    assert (response.status, response.json["Results"], response.json["Errors"]) == (200, [], None)
