"""`coordctl import consul`: the options and output. The package's docstring lists the steps."""

import codecs
import os
import socket
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from itertools import filterfalse
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, TypeAlias

import typer

from coordd import limits
from coordd.access.token_file import read_secret, secret_in
from coordd.errors import ConfigError, ConflictError
from coordd.limits.reader import read_file
from coordd.processes.file_access import exists, is_file
from coordd.settings.config import decode_text, is_ip, read_toml
from coordd_cli.core import progress
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.exits import ConsulDeniedError
from coordd_cli.core.parsing.command_groups import noun
from coordd_cli.core.render import listed, shortened
from coordd_cli.core.settings import CONSUL

if TYPE_CHECKING:
    from coordd.transport.security import KeyPair
    from coordd_cli.consul.config_files import ConsulConfig
    from coordd_cli.consul.conversion import Converted, Remark
    from coordd_cli.consul.risks import AgentTokens, Risk
    from coordd_cli.consul.source_state import OldState

app = noun()

DIRECTORY = Path("/etc/coordd")
KEY_FILE = "server.key"
_MAX_ROWS_PER_KIND = 100
"""The most held keys, or objects of one kind that only coordd has, in a report for people."""
_LOSSES = ("objects", "protections", "services")
"""The values of `--accept-loss`."""

_Report: TypeAlias = dict[str, list[dict[str, Any]]]


class _Files(NamedTuple):
    """The conversion of this host's files, which has written nothing yet."""

    leaving: list[Risk]
    lost_protections: tuple[str, ...]
    write: Callable[[bool], _Report]
    """Writes the files, unless its argument asks for a dry run."""


@app.command("consul")
@command
def consul(
    call: Call,
    places: Annotated[
        list[Path] | None,
        typer.Argument(metavar="PATH...", help="The configuration files and directories of this host's Consul agent."),
    ] = None,
    out: Annotated[Path, typer.Option(metavar="DIR", help="Directory to write coordd's files to.")] = DIRECTORY,
    source: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="URL|FILE",
            help="Also import the state, from Consul's HTTP API or a file from `consul snapshot save`.",
        ),
    ] = "",
    source_token: Annotated[
        Path | None,
        typer.Option(
            "--from-token-file",
            metavar="FILE",
            help="File with a Consul management token; CONSUL_HTTP_TOKEN or CONSUL_HTTP_TOKEN_FILE by default.",
        ),
    ] = None,
    address: Annotated[
        str, typer.Option(metavar="IP", help="This host's address, if Consul's configuration does not specify it.")
    ] = "",
    encoding: Annotated[str, typer.Option(help="Encoding of all files, such as cp1252; UTF-8 by default.")] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show what would happen, and change nothing.")] = False,
    accept_loss: Annotated[
        list[str] | None,
        typer.Option(metavar="KIND", help="Accept a loss that a refusal names: objects, protections or services."),
    ] = None,
    strict: Annotated[bool, typer.Option("--strict", help="Has no effect: a loss is always an error.")] = False,
) -> None:
    """Import Consul's configuration and service definitions, and with --from its state: coordctl import consul
    /etc/consul.d.

    The command writes the server and agent configuration, and reports how each setting was converted. If Consul
    runs as a server here, the new server is the first of a cluster; with --server ADDRESS@KEY it joins that server's
    cluster, and the agent connects to that server. Existing files are not changed.

    --from imports keys, policies, roles, tokens with their secrets, prepared queries and external nodes into the
    running cluster. Keys and nodes with the same name, and other entries with the same id, are overwritten.
    Nothing is deleted: the report lists what only coordd has.

    If an object, a protection or a service would be lost, the command prints its report, changes nothing, and exits
    with 1.
    """
    if not places and not source:
        raise UsageError("name the directory that Consul's agent reads, such as /etc/consul.d, or --from")
    if address and not is_ip(address):
        raise UsageError(f"--address {address}: not a valid IP address")
    accepted = accept_loss or ()
    if unknown := [kind for kind in accepted if kind not in _LOSSES]:
        raise UsageError(f"invalid --accept-loss {unknown[0]!r}: expected one of {', '.join(_LOSSES)}")
    secret = consul_secret(source_token, call) if source else ""
    old = _read_state(call, source, secret) if source else None
    files = _convert_files(call, places, out, address, _known_encoding(encoding), old, dry_run) if places else None
    losses = _known_losses(files, old)
    state: _Report = {}
    if old is not None and (dry_run or "objects" not in accepted or _refusals(losses, accepted)):
        state = _import_state(call, old, secret, out, dry_run=True)
    is_preview = dry_run or bool(_refusals(_with_lost_objects(losses, state), accepted))
    report = files.write(is_preview) if files else {}
    if old is not None:
        report |= state if is_preview else _import_state(call, old, secret, out, dry_run=False)
        warnings = _state_warnings(old, None if places else _existing(out / "agent.toml"))
        report["warnings"] = [*report.get("warnings", ()), *({"warning": warning} for warning in warnings)]
    _show(call, report)
    if refusals := _refusals(_with_lost_objects(losses, report), accepted):
        # Only the servers know some reasons to refuse an object.
        outcome = "the import would lose these, so nothing was changed:" if is_preview else "the import is incomplete:"
        raise ConflictError(listed(outcome, refusals))


def _known_losses(files: _Files | None, old: OldState | None) -> dict[str, list[str]]:
    """Return the losses that show without the new cluster, by their kind in `_LOSSES`."""
    from coordd_cli.consul.settings import KEY_LIST_POLICY

    losses = {"protections": list(files.lost_protections) if files else []}
    if old is not None and old.has_key_list_policy:
        losses["protections"].append(f"enable_key_list_policy is dropped, so {KEY_LIST_POLICY}")
    if old is not None and old.left.get("auth methods"):
        losses["objects"] = ["auth methods are not imported, so logins would fail: delete those that nothing uses"]
    if files and files.leaving:
        advice = f'correct the causes under "{_TITLES["leaves_dns"]}"'
        losses["services"] = [f"the new agent would not start, or would lack services: {advice}"]
    return losses


def _with_lost_objects(losses: dict[str, list[str]], report: _Report) -> dict[str, list[str]]:
    from coordd_cli.consul.state_changes import EXPIRED

    counts = Counter({row["kind"]: row["refused"] for row in report.get("state", ())})
    counts -= Counter(row["kind"] for row in report.get("refused", ()) if row["reason"] == EXPIRED)
    refused = ", ".join(f"{kind}: {count}" for kind, count in counts.items())
    advice = f'correct the causes under "{_TITLES["refused"]}"'
    lost = [f"coordd refuses objects ({refused}): {advice}"] if refused else []
    return losses | {"objects": [*losses.get("objects", ()), *lost]}


def _refusals(losses: dict[str, list[str]], accepted: Collection[str]) -> list[str]:
    refused = {kind: dict.fromkeys(texts) for kind, texts in losses.items() if kind not in accepted}
    return [f"{text}, or pass --accept-loss {kind}" for kind, texts in refused.items() for text in texts]


def _existing(file: Path) -> dict[str, Any] | None:
    """Return the settings in a file, or None if it is missing or can't be read."""
    try:
        return read_toml(file) if is_file(file) else None
    except ConfigError:
        return None


def _state_warnings(old: OldState, agent: dict[str, Any] | None) -> Iterator[str]:
    from coordd_cli.consul.losses import possible_losses

    yield from possible_losses(old)
    if old.has_acl and not old.acl_default:
        yield "Consul's default policy is unknown, as with any snapshot, so it is not imported; coordd's default is deny"
    if agent is not None:
        yield from _datacenter_warning(old, agent)


def _datacenter_warning(old: OldState, agent: dict[str, Any]) -> Iterator[str]:
    dns = agent.get("dns")
    datacenter = str(dns.get("datacenter", "dc1") if isinstance(dns, dict) else "dc1")
    if old.datacenter and old.datacenter.lower() != datacenter.lower():
        yield (
            f"Consul's datacenter is {old.datacenter}, but agent.toml has {datacenter}, so DNS names with"
            f" {old.datacenter} would not resolve; {_ALL_SOURCES}"
        )


_ALL_SOURCES = "pass every path that `systemctl cat consul` shows, and a file with its flags, such as -datacenter"


def _read_state(call: Call, source: str, secret: str) -> OldState:
    from coordd_cli.consul.nomad import with_nomad_policy
    from coordd_cli.consul.snapshot_file import from_file
    from coordd_cli.consul.source_permissions import OldPermissions, with_acl_of_servers
    from coordd_cli.consul.source_state import from_http, probe_servers
    from coordd_cli.core.connect import tls_of

    if is_file(Path(source)):
        with progress.phase("reading Consul's snapshot"):
            return with_nomad_policy(from_file(Path(source)))
    if "://" not in source and ("/" in source or source.endswith(".snap")):
        raise UsageError(f"--from {source}: there is no such file")
    with progress.phase("reading Consul's state"):
        tls = tls_of(call.settings)
        old = with_acl_of_servers(from_http(source, secret, tls), lambda token: probe_servers(source, token, tls))
    if old.has_hidden_acl:
        raise ConsulDeniedError(
            "this Consul client has ACLs disabled, so it hides the policies and tokens that its servers enforce: import"
            " the state from a Consul server"
        )
    if old.has_acl and not OldPermissions(old).sees_all(secret):
        raise ConsulDeniedError("Consul hides data that this token can't read: use a management token")
    return with_nomad_policy(old)


def consul_secret(file: Path | None, call: Call | None = None) -> str:
    """Return the secret in the file, or else that of CONSUL_HTTP_TOKEN or CONSUL_HTTP_TOKEN_FILE, in
    this order. Raises: UsageError."""
    if file is None:
        return os.environ.get(CONSUL["token"]) or _secret_of_file_variable(call)
    try:
        return secret_in(decode_text(read_file(file, limits.CREDENTIAL_FILE)))
    except (OSError, ValueError) as error:
        raise UsageError(f"--from-token-file {file} can't be used: {error}") from error


def _secret_of_file_variable(call: Call | None) -> str:
    """Return the secret in CONSUL_HTTP_TOKEN_FILE, or "" if that is unset. Raises: UsageError."""
    variable = CONSUL["token_file"]
    if not (path := os.environ.get(variable)):
        return ""
    try:
        if call is not None and call.resolved.token_source == variable:
            return call.resolved.read_token()  # it is also coordd's token, and a pipe can be read only once
        return read_secret(Path(path), f"token file {path} ({variable})")
    except ConfigError as error:
        raise UsageError(f"{error}; if Consul needs no token, unset {variable}") from error


def _import_state(call: Call, old: OldState, secret: str, out: Path, *, dry_run: bool) -> _Report:
    from coordd_cli.consul.dropped_fields import dropped_fields
    from coordd_cli.consul.losses import Loss, held_keys, not_imported
    from coordd_cli.consul.transfer import target, transfer

    counts: dict[str, dict[str, Any]] = {}
    refused: list[dict[str, Any]] = []
    extra: list[Loss] = []
    with progress.phase("connecting"):
        for item in transfer(old, target(call.resolved, out), secret, dry_run=dry_run, extra=extra):
            row = counts.setdefault(item.kind, {"kind": item.kind, "new": 0, "changed": 0, "the same": 0, "refused": 0})
            row[item.state] += 1
            if item.state == "refused":
                refused.append({"kind": item.kind, "name": item.name, "reason": item.reason})
    return {
        "state": list(counts.values()),
        "refused": refused + [loss._asdict() for loss in not_imported(old)],
        "held_keys": [loss._asdict() for loss in held_keys(old)],
        "only_here": [loss._asdict() for loss in extra],
        "dropped": [
            row._asdict() | ({} if call.render.json else {"names": shortened(" ".join(row.names))})
            for row in dropped_fields(old)
        ],
    }


def _known_encoding(name: str) -> str:
    try:
        "".encode(name or "utf-8")  # `lookup` also accepts codecs that are not for text, such as hex
        return codecs.lookup(name).name if name else ""
    except LookupError as error:
        raise UsageError(
            f"--encoding {name}: there is no such encoding; Windows has cp1252 in Western Europe"
        ) from error


def _convert_files(
    call: Call, places: list[Path], out: Path, address: str, encoding: str, old: OldState | None, dry_run: bool
) -> _Files:
    from coordd.transport.security import generate, load_key_file
    from coordd_cli.consul.config_files import read_directories
    from coordd_cli.consul.output_files import (
        enables_acl,
        make_directory,
        new_files,
        next_steps,
        paths_file,
        write_files,
    )

    config = read_directories(places, encoding)
    is_server = str(config.settings.get("server")).lower() == "true"
    if not is_server and not call.resolved.servers and not dry_run:
        raise UsageError(
            "Consul runs as a client here, so this host needs a coordd server: import on a server host first, then name that server"
            " with --server ADDRESS@KEY"
        )
    new_pair = generate() if is_server and not exists(out / KEY_FILE) else None
    public_key = (new_pair or load_key_file(out / KEY_FILE)).public if is_server else ""
    converted = _convert(call, config, address, public_key)
    if _has_literal_deletions(out / "agent.toml"):
        converted.agent["http"]["literal_deletions"] = True
    leaving, warnings = _findings(config, converted, out, old)
    remarks = _written_remarks(converted, out)
    for sentence in config.left_out:
        call.render.note(sentence)

    def write(is_preview: bool) -> _Report:
        if not is_preview:
            make_directory(out / str(converted.agent["services_dir"]))
            if new_pair:
                _write_key(out / KEY_FILE, new_pair)
        outcomes = write_files(
            new_files(out, converted, config.definitions), paths_file(out, places), dry_run=is_preview
        )
        shown_key = "PUBLIC KEY" if is_preview else public_key
        steps = next_steps(converted.agent, converted.server, shown_key, places, enables_acl(config.settings))
        return {
            "settings": [remark.columns() for remark in remarks],
            "files": [{"file": str(path), "state": state} for path, state in outcomes.items()],
            "warnings": [{"warning": warning} for warning in warnings],
            "leaves_dns": [risk._asdict() for risk in leaving],
            "next": [step._asdict() for step in sorted(steps, key=lambda step: step.step)],
        }

    return _Files(leaving, converted.lost_protections, write)


def _findings(
    config: ConsulConfig, converted: Converted, out: Path, old: OldState | None
) -> tuple[list[Risk], list[str]]:
    """Return the services that would leave DNS with the new files, and the warnings."""
    from coordd_cli.consul.output_files import new_files
    from coordd_cli.consul.risks import Risk, overridden_tags, risks, script_warnings, validated
    from coordd_cli.host.validate import validate_file

    node = str(config.settings.get("node_name") or socket.gethostname())
    registered = (old.registered or old.agent_services.get(node, {})) if old is not None else {}
    leaving, warnings = validated(new_files(out, _with_a_server(converted), config.definitions), out, validate_file)
    leaving += risks(converted.agent, config.definitions, _permissions(converted, old), registered)
    leaving += [Risk("all of this host", "agent.toml", error) for error in config.token_errors]
    warnings += [*converted.lost_protections, *script_warnings(config.definitions)]
    if not config.settings:
        warnings.append(f"no setting of Consul was found, so the new files have defaults; {_ALL_SOURCES}")
    if old is not None:
        warnings += _datacenter_warning(old, _existing(out / "agent.toml") or converted.agent)
        warnings += _lost_checks(old, node, config)
        leaving += overridden_tags(config.definitions, old.agent_tags.get("") or old.agent_tags.get(node, {}))
    return leaving, warnings


def _with_a_server(converted: Converted) -> Converted:
    """Add a placeholder for a client's dry run, because the validation stops at an empty list of servers."""
    from coordd.transport.security import generate

    placeholder = [{"address": "127.0.0.1:8311", "public_key": generate().public}]
    return converted._replace(agent={"servers": placeholder} | converted.agent)


def _has_literal_deletions(agent_file: Path) -> bool:
    """Return whether an existing file has the setting, which 0.8 and 0.9 wrote. It counts as unchanged."""
    http = (_existing(agent_file) or {}).get("http")
    return isinstance(http, dict) and "literal_deletions" in http


def _lost_checks(old: OldState, node: str, config: ConsulConfig) -> Iterator[str]:
    from coordd_cli.consul.losses import is_maintenance

    defined = {check for definitions in config.definitions for check in definitions.check_ids()}
    checks = [check for check in old.agent_checks if check["Node"] == node]
    absent = {check["ServiceID"] for check in checks if check["Status"] == "critical"}  # from DNS; "" is the host
    for check in filterfalse(is_maintenance, checks):
        if check["CheckID"] not in defined:
            yield f"no file defines the check {check['CheckID']}: it must be registered over HTTP again"
        elif check.get("Type") == "ttl" and not absent & {"", check["ServiceID"]}:
            yield (
                f"the TTL check {check['CheckID']} loses its result, so {check['ServiceID'] or 'this host'} is out of"
                " DNS until the next report, unless its file sets `status`"
            )


def _written_remarks(converted: Converted, out: Path) -> list[Remark]:
    """Return the remarks, corrected for the files that exist and are therefore left alone."""
    from coordd_cli.consul.conversion import against_existing

    remarks = converted.remarks
    for name, wanted in (("agent.toml", converted.agent), ("server.toml", converted.server)):
        if wanted is not None and exists(out / name):
            existing = _existing(out / name) or {}
            remarks = [against_existing(remark, name, wanted, existing) for remark in remarks]
    return remarks


def _permissions(converted: Converted, old: OldState | None) -> AgentTokens | None:
    from coordd_cli.consul.risks import AgentTokens
    from coordd_cli.consul.source_permissions import OldPermissions

    if old is None or not old.has_acl:
        return None
    own = converted.secrets.get("agent.token", "").strip()
    node = str(converted.agent.get("node") or socket.gethostname())
    return AgentTokens(OldPermissions(old).may_write, own, node, converted.service_token)


def _convert(call: Call, config: ConsulConfig, address: str, public_key: str) -> Converted:
    from coordd_cli.consul.conversion import convert
    from coordd_cli.consul.this_host import this_host

    servers = tuple((server.address, server.public_key) for server in call.resolved.servers)
    try:
        return convert(config.settings, this_host(address, public_key, servers))
    except ValueError as error:
        raise UsageError(f"this host's own address is not known: {error}") from error


def _write_key(path: Path, pair: KeyPair) -> None:
    from coordd.transport.security import write_key_file
    from coordd_cli.consul.output_files import give_to_service

    write_key_file(path, pair)
    give_to_service(path)


_TITLES = {
    "taken over": "Taken over",
    "meant differently": "Meant differently",
    "not there": "Not there, and what to do",
    "files": "Files",
    "warnings": "Warnings",
    "leaves_dns": "This would leave DNS",
    "next": "What to do next (docs/reference/consul-migration.md has all steps, and those for a host with any maintenance)",
    "state": "State",
    "refused": "Not taken over",
    "held_keys": "Keys that a session holds",
    "only_here": "Only in coordd",
    "dropped": "Dropped fields",
}


def _show(call: Call, report: _Report) -> None:
    if call.render.json:
        call.render.record(report)
        return
    parts: dict[str, list[dict[str, Any]]] = {}
    for row in report.get("settings", []):
        parts.setdefault(row["part"], []).append({key: value for key, value in row.items() if key != "part"})
    for part, rows in {**parts, **report}.items():
        if rows and part != "settings":
            print(f"\n{_TITLES[part]}")
            shown = _FOR_PEOPLE[part](rows) if part in _FOR_PEOPLE else rows
            call.render.rows(shown, list(shown[0]))


def _abridged(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    shown, counts = [], Counter[str]()
    for row in rows:
        counts[row["kind"]] += 1
        if counts[row["kind"]] <= _MAX_ROWS_PER_KIND:
            shown.append(row)
    return shown + [
        {"kind": kind, "name": f"{count - _MAX_ROWS_PER_KIND} more", "reason": "--output json lists all"}
        for kind, count in counts.items()
        if count > _MAX_ROWS_PER_KIND
    ]


def _with_conditions(steps: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [
        {"where": ", ".join(filter(None, (row["where"], row["when"]))), "command": row["command"], "step": row["step"]}
        for row in steps
    ]


_FOR_PEOPLE = {"held_keys": _abridged, "only_here": _abridged, "next": _with_conditions}
