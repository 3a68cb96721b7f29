"""The records that a real Consul 1.8.7 has saved become an agent's saved state."""

import json
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from coordd_agent.services.consul_records import Summary, import_records
from coordd_agent.services.file_definitions import apply_files
from coordd_agent.services.persistence import Persistence
from coordd_agent.services.registrations import from_bytes
from coordd_agent.services.registry import Registry
from coordd_agent.services.services_files import read_files

RECORDED = json.loads((Path(__file__).parents[3] / "compat/consul_fixtures/agent-records.json").read_text())
RECORDED_AT = 1_799_026_178
FILES = [{"name": "db", "port": 5432, "tags": ["replica"]}, {"name": "reports", "check": {"ttl": "25h"}}]


def convert(directory: Path, records: Any = RECORDED, files: Any = FILES, *, dry_run: bool = False) -> Summary:
    (directory / "services.d").mkdir(exist_ok=True)
    (directory / "services.d/a.json").write_text(json.dumps({"services": files}))
    return import_records(json.dumps(records).encode(), directory / "data", directory / "services.d", dry_run=dry_run)


def started(directory: Path, now: float = RECORDED_AT) -> Registry:
    registry = Registry()
    with closing(Persistence(directory / "data")) as persistence:
        persistence.load_results(lambda content: registry.restore_results(content, now))
        saved = from_bytes(persistence.registrations)
    registry.adopt(apply_files(saved, read_files(directory / "services.d").contents)[0])
    return registry


def changed(kind: str, containing: str, part: str, fields: dict[str, Any]) -> dict[str, Any]:
    """Return the recording with more fields in one part of one record."""
    ((path, record),) = [(path, json.loads(text)) for path, text in RECORDED[kind].items() if containing in text]
    record[part] |= fields
    return RECORDED | {kind: RECORDED[kind] | {path: json.dumps(record)}}


def test_services_checks_maintenance_and_reports_stay(tmp_path: Path) -> None:
    summary = convert(tmp_path)
    registry = started(tmp_path)
    assert (summary.errors, summary.services) == ([], ["api-1", "db", "plain", "reports"])
    assert (sorted(registry.services), sorted(registry.checks)) == (summary.services, summary.checks)
    api = registry.services["api-1"]
    assert (api.definition.name, api.definition.port, api.definition.weight_passing) == ("api", 8080, 3)
    assert (api.definition.tags, api.definition.meta, api.token[-2:]) == (("v1",), {"a": "b"}, "03")
    assert {key: (state.service_id, state.status) for key, state in registry.checks.items()} == {
        "service:api-1:1": ("api-1", "critical"),
        "service:api-1:2": ("api-1", "warning"),
        "service:reports": ("reports", "passing"),
        "db-lag": ("db", "passing"),
        "follows": ("plain", "critical"),
        "disk": ("", "critical"),
    }
    http = registry.checks["service:api-1:1"].spec
    assert (http.interval_ms, http.headers["X"], http.deregister_critical_service_after_ms) == (10_000, "1", 3_600_000)
    assert registry.checks["follows"].spec.alias_token == ""
    assert (registry.registered.maintenance.keys(), registry.registered.maintenance["db"]) == ({"", "db"}, "upgrade")


def test_report_keeps_its_deadline(tmp_path: Path) -> None:
    convert(tmp_path)
    checks = started(tmp_path, RECORDED_AT + 2 * 3600).checks
    assert (checks["service:api-1:2"].status, checks["service:reports"].status) == ("critical", "passing")


def test_file_wins_and_a_missing_service_loses_its_checks(tmp_path: Path) -> None:
    assert convert(tmp_path, files=[{"name": "plain", "port": 1}]).errors == []
    registry = started(tmp_path)
    assert registry.services["plain"].definition.port == 1
    assert not registry.checks.keys() & {"db-lag", "service:reports"}


def test_empty_fields_of_later_versions_are_ignored(tmp_path: Path) -> None:
    later = {"PeerName": "", "Locality": None, "Future": {"A": 0}, "Proxy": {"Mode": "", "TransparentProxy": {}}}
    assert convert(tmp_path, changed("services", '"plain"', "Service", later)).errors == []
    plain_text = {"HTTP": "", "H2PING": "127.0.0.1:1", "H2PingUseTLS": False, "OSService": ""}
    assert convert(tmp_path, changed("checks", "service:api-1:1", "ChkType", plain_text)).errors == []
    assert not started(tmp_path).checks["service:api-1:1"].spec.tls


@pytest.mark.parametrize(
    ("records", "service"),
    [
        (changed("services", '"api-1"', "Service", {"Future": 1}), "api-1"),
        (changed("services", '"api-1"', "Service", {"Kind": "connect-proxy"}), "api-1"),
        (changed("checks", "service:api-1:1", "ChkType", {"Future": 1}), "api-1"),
        (changed("checks", "db-lag", "ChkType", {"TTL": 0}), "reports"),
    ],
)
def test_service_is_not_served_without_one_of_its_parts(tmp_path: Path, records: Any, service: str) -> None:
    records = json.loads(json.dumps(records).replace(r"\"ServiceID\": \"db\"", r"\"ServiceID\": \"reports\""))
    assert len(convert(tmp_path, records).errors) == 1
    known = started(tmp_path).registered
    assert service not in known.services or service in known.maintenance


@pytest.mark.parametrize("text", ["", "{", "[]", "null", '{"Service": 1, "Check": 1}', "[" * 100_000])
def test_unreadable_record_is_named(tmp_path: Path, text: str) -> None:
    summary = convert(tmp_path, {kind: records | {f"{kind}/bad": text} for kind, records in RECORDED.items()})
    assert [error.partition(":")[0] for error in summary.errors] == ["services/bad", "checks/bad", "reports/bad"]
    assert len(summary.services) == 4


def test_nothing_is_written_in_a_dry_run_or_after_the_agent_has_run(tmp_path: Path) -> None:
    convert(tmp_path, dry_run=True)
    assert not (tmp_path / "data").exists()
    convert(tmp_path, {})
    with closing(Persistence(tmp_path / "data")) as persistence:
        persistence.begin_run(persistence.new_run())
    convert(tmp_path)
    assert sorted(started(tmp_path).services) == ["db", "reports"]
