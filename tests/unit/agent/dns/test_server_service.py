"""The servers' health in DNS."""

import pytest
from msgspec.structs import replace

from coordd.messages.command import CheckDefinition, CheckStatus
from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.query import Catalog, CatalogEntry, CheckInfo, NodeCatalog
from tests.support.dns_catalog import HandmadeCatalog, node, server
from tests.unit.agent.dns.client import DnsClient, strings


def with_servers(*statuses: str) -> HandmadeCatalog:
    catalog = HandmadeCatalog()
    catalog.prepared["q"] = PreparedQuery("consul", "q")
    catalog.server_list = tuple(
        replace(server(f"s{number}", f"10.7.0.{number}"), status=status) for number, status in enumerate(statuses, 1)
    )
    return catalog


def answers(catalog: HandmadeCatalog, name: str, qtype: str = "A") -> list[str]:
    return [line.split()[-1] for line in strings(DnsClient(catalog).query(name, qtype).answer)]


def test_failed_server_is_left_out_but_its_name_resolves() -> None:
    catalog = with_servers("passing", "warning", "critical")
    catalog.joined["dc2"] = with_servers("passing", "warning", "critical")
    for name in ("consul.service.coord", "q.query.coord", "consul.service.dc2.coord"):
        assert answers(catalog, name) == ["10.7.0.1", "10.7.0.2"]
    assert answers(catalog, "coord", "NS") == ["s1.node.dc1.coord.", "s2.node.dc1.coord."]
    assert answers(catalog, "s3.node.coord") == ["10.7.0.3"]


@pytest.mark.parametrize("status", ["", "passing"])
@pytest.mark.parametrize("name", ["s2", "another-name"])
@pytest.mark.parametrize(
    "checks", [{"serfHealth": "critical"}, {"serfHealth": "passing", "_node_maintenance": "critical"}]
)
def test_checks_of_the_servers_node_count(
    monkeypatch: pytest.MonkeyPatch, status: str, name: str, checks: dict[str, CheckStatus]
) -> None:
    catalog, host = with_servers(status, status), node(name, "10.7.0.2")
    catalog.add_node(host)
    rows = tuple(CheckInfo(name, CheckDefinition(check, "", state), "", (), 1, 1) for check, state in checks.items())
    entry, peek = Catalog((CatalogEntry(host, (), rows),)), catalog.peek
    monkeypatch.setattr(catalog, "peek", lambda query: entry if query == NodeCatalog(name) else peek(query))
    assert answers(catalog, "consul.service.coord") == answers(catalog, "q.query.coord") == ["10.7.0.1"]
    assert answers(catalog, "coord", "NS") == ["s1.node.dc1.coord."]


def test_zone_keeps_its_name_servers_if_none_is_healthy() -> None:
    assert answers(with_servers("critical"), "coord", "NS") == ["s1.node.dc1.coord."]
