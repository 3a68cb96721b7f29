"""Counts the agent's work for everyday reads of a large state."""

import json
from unittest.mock import Mock
from urllib.parse import quote

import pytest

from coordd.messages.command import KvPut, Register
from coordd_agent.consul.services import documents
from coordd_agent.httpserver import slices
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import UnitCluster

NODE_ID = "00000000-0000-0000-0000-0000000000{:02}".format


@pytest.mark.parametrize("condition", ['Node == "n7"', 'Address == "10.1.0.7"', f'ID == "{NODE_ID(7)}"'])
async def test_filter_on_one_node_converts_one_node(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, condition: str
) -> None:
    consul = ConsulApi(cluster)
    for number in range(20):
        cluster.state.done(Register(f"n{number}", f"10.1.0.{number}", NODE_ID(number)))

    async def names(expression: str) -> list[str]:
        return [node["Node"] for node in (await consul.get(f"/v1/catalog/nodes?filter={quote(expression)}")).json]

    monkeypatch.setattr(documents, "node", converted := Mock(wraps=documents.node))
    assert await names(condition) == ["n7"]
    assert converted.call_count == 1
    assert await names(f'{condition} or Node == "n8"') == ["n7", "n8"]
    assert await names(f'{condition} and Node == "n8"') == []
    assert len(await names(f"not {condition}")) == 20


@pytest.mark.parametrize("pretty", [False, True])
async def test_names_of_keys_are_encoded_many_at_a_time(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, pretty: bool
) -> None:
    consul = ConsulApi(cluster)
    keys = [f'app/{number:03}"\n]{"x" * 300}' for number in range(257)]
    for key in keys:
        cluster.state.done(KvPut(key, b""))
    expected = json.dumps(keys, indent=4) + "\n" if pretty else json.dumps(keys, separators=(",", ":"))
    monkeypatch.setattr(slices, "_encode", encode := Mock(wraps=slices._encode))
    assert (await consul.get("/v1/kv/app/?keys" + "&pretty" * pretty)).body == expected.encode()
    assert encode.call_count == 3
