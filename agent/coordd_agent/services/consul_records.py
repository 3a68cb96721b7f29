"""Converts what a Consul agent has saved into this agent's data directory, for `coordctl setup switch`.

Consul saves one JSON record for each service and check that was registered over HTTP, for each maintenance, and for
the last report of each TTL check. The records pass through the readers of the HTTP API, so they mean what the same
registration means here. A field that those readers don't know is an error, unless it is empty.

The results of other checks are not converted, because Consul saves only their initial status. The agent takes them from
the catalog (`Registry.recover_results`), as it does with overridden tags.
"""

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from coordd.errors import ConfigError, RequestError
from coordd.messages.command import CheckStatus
from coordd.messages.definition import NODE_MAINTENANCE, SERVICE_MAINTENANCE
from coordd_agent.checks.trial import try_scripts
from coordd_agent.services import registrations
from coordd_agent.services.consul_checks import ConsulCheck, to_check
from coordd_agent.services.consul_definitions import ConsulService, to_service
from coordd_agent.services.consul_json import JsonError, convert
from coordd_agent.services.file_definitions import apply_files
from coordd_agent.services.persistence import Persistence, has_run_before
from coordd_agent.services.registrations import NO_REGISTRATIONS, Registrations
from coordd_agent.services.registry import Result, encode_reports
from coordd_agent.services.services_files import read_files

_INDEXES = ("CreateIndex", "ModifyIndex")
_LOST_CHECK = "one of its checks could not be converted from Consul"


class Trial(msgspec.Struct, frozen=True):
    """A request to run the script checks once."""

    skipped: frozenset[str]
    seconds: float


class Records(msgspec.Struct, frozen=True):
    """The text of each file in Consul's `services`, `checks` and `checks/state`, by path."""

    services: dict[str, str] = {}
    checks: dict[str, str] = {}
    reports: dict[str, str] = {}
    trial: Trial | None = None


class Summary(msgspec.Struct, frozen=True):
    """The ids that the agent will have, including those from its files, and the records that it will lack."""

    services: list[str]
    checks: list[str]
    errors: list[str]
    failed_scripts: dict[str, str] = {}
    unfinished_scripts: list[str] = []


class _ServiceRecord(msgspec.Struct, frozen=True, rename="pascal"):
    service: dict[str, Any]
    token: str = ""


class _CheckIdentity(msgspec.Struct, frozen=True, rename="pascal"):
    id: str = msgspec.field(name="CheckID")
    service_id: str = msgspec.field(name="ServiceID", default="")
    name: str = ""
    notes: str = ""


class _CheckRecord(msgspec.Struct, frozen=True, rename="pascal"):
    check: _CheckIdentity
    definition: dict[str, Any] | None = msgspec.field(name="ChkType", default=None)
    token: str = ""


class _ReportRecord(msgspec.Struct, frozen=True, rename="pascal"):
    id: str = msgspec.field(name="CheckID")
    status: CheckStatus
    expires: int
    output: str = ""


def import_records(content: bytes, data_dir: Path, services_dir: Path | None, *, dry_run: bool) -> Summary:
    """Convert `Records` in JSON, and save the result unless the agent has run before.
    Raises: ConfigError, InUseError, StorageError."""
    try:
        records = msgspec.json.decode(content, type=Records)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise ConfigError(f"invalid records on standard input: {error}") from error
    files = read_files(services_dir)
    known, reports, errors = convert_records(records, apply_files(NO_REGISTRATIONS, files.contents, files.errors)[0])
    if not dry_run and not has_run_before(data_dir):
        with closing(Persistence(data_dir)) as persistence:
            persistence.seed(registrations.to_bytes(known), encode_reports(reports))
    summary = Summary(sorted(known.services), sorted(known.checks), errors)
    if (trial := records.trial) is None:
        return summary
    scripts = {id_: check.spec for id_, check in known.checks.items() if check.spec.script and id_ not in trial.skipped}
    failed, unfinished = try_scripts(scripts, trial.seconds)
    return replace(summary, failed_scripts=failed, unfinished_scripts=unfinished)


def convert_records(records: Records, from_files: Registrations) -> tuple[Registrations, dict[str, Result], list[str]]:
    """Return the registrations, the reports of TTL checks, and an error for each record that was left out.

    Files win over records with the same id, as at Consul's start. A service must not look healthier for lack of a
    check, so it is left out with that check, or is put into maintenance if a file defines it.
    """
    known, errors, incomplete = from_files, list[str](), set[str]()
    for path, text in sorted(records.services.items()):
        with _recording(errors, path):
            known = _with_service(known, msgspec.json.decode(text, type=_ServiceRecord))
    for path, text in sorted(records.checks.items()):
        with _recording(errors, path):
            record = msgspec.json.decode(text, type=_CheckRecord)
            try:
                known = _with_check(known, record)
            except JsonError, RequestError:
                incomplete.add(record.check.service_id)
                raise
    for service_id in sorted(incomplete & known.services.keys()):
        if known.services[service_id].file:
            known = registrations.set_maintenance(known, service_id, _LOST_CHECK)
        else:
            known = registrations.remove_service(known, service_id)
    reports = {}
    for path, text in sorted(records.reports.items()):
        with _recording(errors, path):
            report = msgspec.json.decode(text, type=_ReportRecord)
            if report.id in known.checks and known.checks[report.id].spec.ttl_ms:
                reports[report.id] = Result(report.status, report.output, float(report.expires))
    return known, reports, errors


@contextmanager
def _recording(errors: list[str], path: str) -> Iterator[None]:
    try:
        yield
    except (msgspec.MsgspecError, JsonError, RequestError, RecursionError) as error:
        errors.append(f"{path}: {error}")


def _with_service(known: Registrations, record: _ServiceRecord) -> Registrations:
    service = to_service(_read(record.service | {"Name": record.service.get("Service"), "Service": ""}, ConsulService))
    if service.definition.id in known.services:
        return known
    return registrations.register(known, service.definition, as_consul=True, token=record.token, later=service.later)


def _with_check(known: Registrations, record: _CheckRecord) -> Registrations:
    check = record.check
    if check.id in known.checks or (check.service_id and check.service_id not in known.services):
        return known  # Consul drops the check of a missing service too
    if check.id in (NODE_MAINTENANCE, SERVICE_MAINTENANCE + check.service_id):
        return registrations.set_maintenance(known, check.service_id, check.notes)
    identity = {"ID": check.id, "CheckID": "", "Name": check.name or check.id, "Notes": check.notes}
    spec = to_check(_read((record.definition or {}) | identity, ConsulCheck))
    if spec.alias or spec.alias_node:
        spec = replace(spec, alias_token=record.token)
    return registrations.add_check(known, spec, check.service_id)


def _read[T: msgspec.Struct](document: Mapping[str, Any], shape: type[T]) -> T:
    """Decode a definition without its indexes, and without the unknown fields that are empty. Raises: JsonError."""
    known = {field.encode_name for field in msgspec.structs.fields(shape)}
    kept = {name for name, value in document.items() if name in known or (_has_value(value) and name not in _INDEXES)}
    return convert({name: document[name] for name in kept}, shape)


def _has_value(value: Any) -> bool:
    return any(map(_has_value, value.values())) if isinstance(value, Mapping) else bool(value)
