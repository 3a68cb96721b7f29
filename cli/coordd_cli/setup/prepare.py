"""Prepares this host's agent for a migration, while Consul keeps serving. `migration.py` has the rules.

Every refusal comes before the first write. The converted files follow Consul's until the switch, but a file that an
operator has edited is never replaced.
"""

import hashlib
import json
import pwd
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from coordd.errors import ConfigError, ConflictError, CoorddError
from coordd.messages.definition import NODE_MAINTENANCE, SERVICE_MAINTENANCE
from coordd.processes.children import program
from coordd.processes.file_access import exists
from coordd.settings.config import read_text, read_toml
from coordd_cli.consul.config_files import Definitions
from coordd_cli.consul.output_files import new_files
from coordd_cli.consul.risks import risks, script_warnings
from coordd_cli.core import progress
from coordd_cli.core.layout import AGENT, ETC, HEADER, SERVER, SERVICES, USER, Daemon, File
from coordd_cli.core.render import listed
from coordd_cli.host.validate import run_as, validate_file
from coordd_cli.setup import behaviour, cluster, consul_host, host, migration, plan, scripts
from coordd_cli.setup.behaviour import Observed
from coordd_cli.setup.consul_host import Consul
from coordd_cli.setup.migration import AGENT_DROP_IN, AGENT_HOLD, RECORD, MigrationRecord, Process, Stage, Summary
from coordd_cli.setup.plan import SetupPlan
from coordd_cli.setup.run import Run
from coordd_cli.setup.states import START_AGAIN, Action, Command, decide
from coordd_cli.setup.tickets import AgentTicket, Origin, ServerTicket

_FIRST_FREE_PORT = 1024
_FOLLOWS = "# The exception is a migration: until the switch, this file follows Consul's unless you edit it."


class FileChanges(NamedTuple):
    written: list[File]
    deleted: list[Path]
    digests: dict[str, tuple[str, ...]]
    warnings: list[str]


class Preparation(NamedTuple):
    record: MigrationRecord
    consul: Consul
    changes: FileChanges
    warnings: list[str]
    dependents: list[str]
    harmless: Sequence[str] = ()
    """The warnings that need no action."""


# --- the commands' parts ------------------------------------------------------------------------------------------------


def check_first_server(run: Run, ticket: ServerTicket, *, drops_watches: bool) -> tuple[Origin, Preparation | None]:
    """Return what the cluster takes from Consul, and this host's preparation unless that is complete."""
    action, record = _decide("prepare", SERVER, ticket.key)
    if record and action == "skip":
        return record.origin, None
    consul = consul_host.read_consul(process := _running_consul())
    dns = consul.converted.agent["dns"]
    has_acl = consul_host.enforces_acl(run, consul)
    origin = Origin(dns["domain"], dns.get("datacenter", "dc1"), has_acl, migration.state_token(ticket))
    record = _new_record(_for_agent(replace(ticket, origin=origin)), process, record, drops_watches)
    return origin, _check_server(run, replace(record, is_first=True), action)


def check_server(run: Run, ticket: ServerTicket, *, drops_watches: bool) -> Preparation | None:
    """Return this host's preparation, unless that is complete."""
    action, record = _decide("prepare", SERVER, ticket.key)
    if action == "skip":
        return None
    return _check_server(run, _new_record(_for_agent(ticket), _running_consul(), record, drops_watches), action)


def _check_server(run: Run, record: MigrationRecord, action: Action) -> Preparation:
    if not record.is_server:
        raise ConfigError("Consul is a client on this host: coordd's first servers must be on the hosts of Consul's")
    preparation = check(run, record, asks_consul=True, is_new=action == "first")
    with preparation.consul.connect(run, "") as api:
        require_one_cluster(peers := api.get("status/peers"), api.get("catalog/datacenters"), record)
    return preparation._replace(record=replace(preparation.record, peers=tuple(map(str, peers))))


def require_one_cluster(peers: Sequence[object], datacenters: Sequence[str], record: MigrationRecord) -> None:
    if len(peers) != len(record.ticket.join):
        raise ConflictError(
            f"Consul has {len(peers)} servers, but the new cluster has {len(record.ticket.join)}: it needs one on the"
            " host of each of Consul's"
        )
    if len(datacenters) > 1:
        raise ConflictError(
            f"Consul has the datacenters {', '.join(datacenters)}: see `Migrate by hand` in reference/consul-migration.md"
        )


def set_up_agent(run: Run, ticket: AgentTicket | None, *, drops_watches: bool) -> bool:
    """Prepare the agent if the host has Consul. Return False if the ordinary setup applies instead."""
    action, record = _decide("agent", AGENT, ticket.key if ticket else "")
    if action == "skip":
        return False
    if record:
        given = replace(ticket, token="", expires=0) if ticket and ticket.origin else record.ticket
        record = _new_record(given, current_process(record), record, drops_watches)
    elif ticket is None or ticket.origin is None:
        raise ConfigError(f"{AGENT_DROP_IN} is left from a migration, and blocks the agent: {START_AGAIN}")
    elif process := consul_host.find_process(is_final=(is_final := read_stage(run, ticket) == "final")):
        record = _new_record(replace(ticket, token="", expires=0), process, None, drops_watches)
    elif is_final:
        return False
    else:
        raise ConflictError(
            "this host has no Consul, so its agent would start too early: wait for `coordctl setup import`"
        )
    if record.is_server and not exists(SERVER.config):
        raise ConfigError("Consul is a server on this host: run `coordctl setup server` here")
    write(run, check(run, record, asks_consul=read_stage(run, record.ticket) == "prepared", is_new=action == "first"))
    run.result["finished"] = not run.dry_run
    if not run.dry_run:
        run.say("This host is prepared, and Consul keeps serving. `coordctl setup switch` will start the agent.")
    return True


def read_stage(run: Run, ticket: AgentTicket) -> Stage:
    """Raises: CoorddError."""
    assert ticket.origin is not None
    if not ticket.origin.state_token:
        return "final"
    with cluster.connect(ticket, ticket.origin.state_token, run.call.settings.timeout_s) as link:
        return migration.own_stage(link)


def current_process(record: MigrationRecord) -> Process:
    return (consul_host.is_running(record.process.unit) and consul_host.find_process()) or record.process


def _decide(command: Command, daemon: Daemon, key: str) -> tuple[Action, MigrationRecord | None]:
    """Also return this host's record. Raises: CoorddError if it can't continue, or is for another cluster's key."""
    facts, record = migration.read_host(host.read_facts(daemon))
    action = decide(command, facts)
    if record and key not in ("", record.ticket.key) and record.progress == "prepared":
        raise ConfigError(f"{RECORD} belongs to a cluster with another secret: {START_AGAIN}")
    return action, record


def _running_consul() -> Process:
    if (process := consul_host.find_process()) is None:
        raise ConfigError("Consul does not run on this host, and a migration needs it on each of the first servers")
    return process


def _for_agent(ticket: ServerTicket) -> AgentTicket:
    return AgentTicket(ticket.cluster, ticket.join, ticket.key, origin=ticket.origin)


def _new_record(
    ticket: AgentTicket, process: Process, earlier: MigrationRecord | None, drops_watches: bool
) -> MigrationRecord:
    is_server = consul_host.read_consul(process).converted.server is not None
    if earlier:
        drops_watches |= earlier.drops_watches
        return replace(earlier, ticket=ticket, process=process, is_server=is_server, drops_watches=drops_watches)
    facts = host.read_facts(AGENT)
    if leftovers := [*facts.files, *([AGENT.data_dir] if facts.has_data else [])]:
        raise ConfigError(f"this host has an agent already: stop it, and move away {', '.join(map(str, leftovers))}")
    return MigrationRecord(ticket, process, is_server, drops_watches=drops_watches)


# --- checking -----------------------------------------------------------------------------------------------------------


def check(
    run: Run, record: MigrationRecord, *, asks_consul: bool, is_new: bool = False, is_switch: bool = False
) -> Preparation:
    """Convert and validate Consul's files, and change nothing. `asks_consul` also checks the agent's token and
    registrations, which needs Consul's leader. `is_new` marks a host's first preparation.
    Raises: ConflictError with all that the switch can't carry over."""
    host.check(AGENT, SetupPlan([]))
    unit = record.process.unit
    with progress.phase("checking Consul's files"):
        consul = consul_host.read_consul(record.process, has_acl=record.origin.has_acl)
        wanted = _wanted_files(record, consul)
        paths = {*(file.path for file in wanted), *map(Path, record.digests)}
        changes = plan_files(wanted, {path: read_text(path, "text") for path in paths if exists(path)}, record.digests)
        records = consul_host.read_records(consul)
        definitions = [*consul.config.definitions, *_saved_checks(records["checks"])]
        units = consul_host.dependent_units(unit)
        problems = [*_refusals(record, consul, units)]
        problems += [f"{risk.service}: {risk.reason}" for risk in risks(consul.converted.agent, definitions, None, {})]
    with _staged(changes) as staged:
        errors, notes, summary = _validated(staged, records)
        agent = consul.converted.agent if errors else read_toml(staged / AGENT.config.name)
        observed = consul_host.observe(run, consul)
        files = _used_files(consul, observed, agent, definitions)
        refused, warnings = _losses(run, record, consul, observed, agent, files, is_new=is_new)
        problems += [*errors, *refused]
        if asks_consul and summary:
            problems += _asked(run, record, consul, summary, warnings, is_new=is_new)
            warnings += _login_warnings(run, consul, records["services"])
        if problems:
            raise ConflictError(listed("the switch can't carry these over, so nothing was changed:", problems))
        if run.dry_run or run.skips_scripts or is_switch:
            warnings += script_warnings(definitions)
        elif any(instance.programs for each in definitions for instance in each.instances()):
            warnings += scripts.try_scripts(staged, records, consul_host.unhealthy_checks(run, consul))
    important, harmless = behaviour.setting_warnings(consul.converted)
    warnings += [*changes.warnings, *notes, *consul.config.left_out, *consul.config.token_errors]
    if consul.converted.service_token:
        warnings.append(
            f"service files that you later write to {SERVICES} need a `token`: without one they get the agent's token,"
            " and not the one that Consul used for them"
        )
    warnings += [*consul_host.hook_warnings(unit), *important]
    record = replace(consul_host.remember(record, consul), used_files=tuple(map(str, files)))
    return Preparation(record, consul, changes, warnings, sorted({*units["Wants"], *units["Requires"]}), harmless)


def refresh(run: Run, record: MigrationRecord, *, only_warns: bool) -> MigrationRecord:
    """Bring the converted files up to date for the switch, unless Consul's files have vanished with its process.
    Raises: CoorddError if the switch can't carry something over, unless `only_warns`."""
    record = replace(record, process=current_process(record))
    unit = record.process.unit
    if (
        not (is_running := consul_host.is_running(unit))
        and exists(AGENT.config)
        and consul_host.loses_settings(record.process)
    ):
        run.warn(
            "the agent keeps the files that were last converted, because some of Consul's vanished with its process"
        )
        return record
    try:
        preparation = check(run, record, asks_consul=False, is_switch=True)
    except (ConfigError, ConflictError) as error:
        if not exists(AGENT.config) or not (only_warns or (isinstance(error, ConfigError) and not is_running)):
            raise
        run.warn(f"the agent keeps the files of its preparation, because {error}")
        return record
    return write(run, preparation)


def _used_files(
    consul: Consul, observed: Observed, agent: Mapping[str, Any], definitions: Sequence[Definitions]
) -> list[Path]:
    """Return the certificates that the agent will use, and its scripts in Consul's directories."""
    places = [consul.data_dir, *consul_host.config_paths(consul.process), *observed.runtime_paths]
    programs = {Path(name) for each in definitions for instance in each.instances() for name in instance.programs}
    return [*behaviour.used_files(agent), *sorted(path for path in programs if any(map(path.is_relative_to, places)))]


def _losses(
    run: Run,
    record: MigrationRecord,
    consul: Consul,
    observed: Observed,
    agent: Mapping[str, Any],
    files: Sequence[Path],
    *,
    is_new: bool,
) -> tuple[list[str], list[str]]:
    """Return the losses that refuse a host's first preparation, and the others as warnings."""
    losses = [*behaviour.differences(observed, consul.converted, agent)]
    losses += behaviour.vanishing([consul.data_dir, *files], observed.runtime_paths)
    if record.is_first:  # the other hosts have no choice
        losses += behaviour.renamed_datacenter(observed.datacenter, record.origin.datacenter)
    refused = [each for each in losses if is_new and each.loss not in run.accepted_losses]
    return (
        [f"{each.text}, or pass --accept-loss {each.loss}" for each in refused],
        [each.text for each in losses if each not in refused],
    )


def _login_warnings(run: Run, consul: Consul, services: Mapping[str, str]) -> Iterator[str]:
    if ids := sorted(consul_host.services_with_login(run, consul, services)):
        yield listed(
            "these services were registered with tokens of an auth method, which are not imported, so they must log in"
            " and register again after the switch:",
            ids,
        )


def _wanted_files(record: MigrationRecord, consul: Consul) -> list[File]:
    """agent.toml comes last, so that it marks a complete preparation."""
    converted = consul.converted._replace(server=None)
    others = (new for new in new_files(ETC, converted, consul.config.definitions) if new.path != AGENT.config)
    settings = {name: value for name, value in converted.agent.items() if name != "servers"}
    return [*(File(*new, USER, USER) for new in others), _agent_file(record, settings)]


def _agent_file(record: MigrationRecord, settings: Mapping[str, Any]) -> File:
    """Return agent.toml as an earlier release has written it, unless Consul's settings have changed since.
    With another digest, `plan_files` would report that an edited file lacks Consul's changes."""

    def with_comment(file: File) -> File:
        return file._replace(text=f"{HEADER}\n{_FOLLOWS}{file.text[len(HEADER) :]}")

    former = {"cache": {"idle_s": 93_600}, "http": {**settings["http"], "literal_deletions": True}}
    of_0_8 = plan.agent_file(record.ticket, {**settings, **former})
    for file in (of_0_8, with_comment(of_0_8)):  # 0.9 added the comment
        if _digest(file.text) in record.digests.get(str(file.path), ()):
            return file
    return with_comment(plan.agent_file(record.ticket, settings))


def plan_files(
    wanted: Sequence[File], present: Mapping[Path, str], digests: Mapping[str, tuple[str, ...]]
) -> FileChanges:
    """Return how the files that no operator has edited follow Consul's. `digests` is that of `MigrationRecord`."""
    changes = FileChanges([], [], {}, [])
    for file in wanted:
        known, new = digests.get(str(file.path), ()), _digest(file.text)
        is_edited = file.path in present and _digest(present[file.path]) not in (*known, new)
        changes.digests[str(file.path)] = known if is_edited else (new,)
        if is_edited and new not in known:
            changes.warnings.append(
                f"{file.path} was edited, so it lacks Consul's changes: edit it again, or delete it"
            )
        elif not is_edited and present.get(file.path) != file.text:
            changes.written.append(file)
    for path in sorted(present.keys() - {file.path for file in wanted}):
        if _digest(present[path]) in digests[str(path)]:
            changes.deleted.append(path)
        else:
            changes.warnings.append(f"{path} was edited, so it stays although Consul no longer has its source")
    return changes


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _saved_checks(records: Mapping[str, str]) -> Iterator[Definitions]:
    """Yield the checks that were registered over HTTP, for the programs that they run."""
    for path, text in records.items():
        try:
            yield Definitions(Path(path), {"check": msgspec.json.decode(text, type=dict[str, Any])["ChkType"]}, "")
        except msgspec.MsgspecError, KeyError, RecursionError:
            continue  # the agent's reader reports it


def _refusals(record: MigrationRecord, consul: Consul, units: Mapping[str, list[str]]) -> Iterator[str]:
    settings, agent = consul.config.settings, consul.converted.agent
    for setting in ("BindsTo", "Requisite"):
        for unit in units[setting]:
            yield f"{unit} has {setting}={record.process.unit}, so it could not run afterwards: use Requires= instead"
    if settings.get("watches") and not record.drops_watches:
        yield "Consul's files define watches: run each as a unit with `consul watch`, or accept the loss with --drop-watches"
    addresses = settings.get("addresses") or {}
    if any("unix:" in str(addresses.get(name) or settings.get("client_addr")) for name in ("http", "https")):
        yield "Consul's API listens on a Unix socket, which coordd lacks: move its clients to a TCP address first"
    if (datacenter := agent["dns"].get("datacenter", "dc1")) != record.origin.datacenter:
        yield f"this host is in the datacenter {datacenter}, but the ticket is for {record.origin.datacenter}"
    if (tls := agent["http"].get("tls", {})).get("address") and not tls.keys() >= {"cert_file", "key_file"}:
        yield (
            "Consul's `ports.https` has no certificate files, and coordd has no `auto_encrypt`: set `cert_file` and"
            " `key_file`, or move the clients to HTTP and set `ports.https` to -1"
        )
    ports = {port for _, port in behaviour.listeners(agent)}
    capabilities = host.unit_property(AGENT.name, "AmbientCapabilities")
    if min(ports, default=_FIRST_FREE_PORT) < _FIRST_FREE_PORT and "cap_net_bind_service" not in capabilities:
        yield f"coordd-agent.service may not listen on port {min(ports)}: give it CAP_NET_BIND_SERVICE, as in dns.md"


@contextmanager
def _staged(changes: FileChanges) -> Iterator[Path]:
    """Yield a temporary directory that is like /etc/coordd after the changes."""
    with tempfile.TemporaryDirectory(dir="/run") as name:  # the user may have no access to root's TMPDIR
        (staged := Path(name)).chmod(0o755)
        host.make_directory(staged / SERVICES.name, 0o755)
        present = {path for directory in (ETC, SERVICES) if exists(directory) for path in directory.iterdir()}
        for path in present - {SERVICES, *changes.deleted, *(file.path for file in changes.written)}:
            (staged / path.relative_to(ETC)).symlink_to(path)
        for file in changes.written:
            host.write(file._replace(path=staged / file.path.relative_to(ETC)))
        yield staged


def _validated(staged: Path, records: Mapping[str, Any]) -> tuple[list[str], list[str], Summary | None]:
    """Return the agent's errors and warnings for the staged files, and its summary if it could start."""
    errors, warnings = validate_file(staged / AGENT.config.name, user=pwd.getpwnam(USER))
    summary = None if errors else import_records(staged / AGENT.config.name, records, dry_run=True)
    errors = [f"as the user {USER}: {error.replace(str(staged), str(ETC))}" for error in errors]
    warnings = [text.replace(str(staged), str(ETC)) for text in warnings]
    return errors + (summary.errors if summary else []), warnings, summary


def import_records(config: Path, records: Mapping[str, Any], *, dry_run: bool) -> Summary:
    """Let the agent's program convert Consul's records, as its own user. Raises: CoorddError."""
    options = ["--import-consul-records", "--config", str(config), *(["--check"] if dry_run else [])]
    done = run_as([*program(AGENT.name), *options], pwd.getpwnam(USER), json.dumps(records))
    if done.returncode:
        lines = done.stderr.strip()[:1000].splitlines()
        raise CoorddError(listed("Consul's saved services and checks can't be converted:", lines))
    return msgspec.json.decode(done.stdout, type=Summary)


def _asked(
    run: Run, record: MigrationRecord, consul: Consul, summary: Summary, warnings: list[str], *, is_new: bool
) -> list[str]:
    """Return the problems that only the running Consul shows, and append to the warnings."""
    problems = []
    # For an empty token, Consul would use a default token that the agent will not have.
    fallback = behaviour.ANONYMOUS_SECRET if is_new and record.origin.has_acl else ""
    with consul.connect(run, consul.converted.secrets.get("agent.token", fallback)) as api:
        if record.origin.has_acl and not consul_host.may_write_node(api, consul.node):
            return [
                f"the agent's token may not write the node {consul.node}: set `acl.tokens.agent` in Consul's files to a"
                " token with node:write"
            ]
        if record.origin.has_acl and not consul_host.may_read_any_service(api):
            warnings.append(
                "the agent's token may not read all services, so the others lose their overridden tags, and an outage"
                ' of the servers hides them: give it service_prefix "" { policy = "read" }'
            )
        for kind, converted in (("service", summary.services), ("check", summary.checks)):
            for id_ in sorted(api.get(f"agent/{kind}s").keys() - set(converted)):
                if id_ != NODE_MAINTENANCE and not id_.startswith(SERVICE_MAINTENANCE):
                    problems.append(
                        f"Consul has the {kind} {id_}, which coordd would lack: deregister it if it belongs to the"
                        " service mesh, or else run `consul reload`"
                    )
    return problems


# --- writing ------------------------------------------------------------------------------------------------------------


def write(run: Run, preparation: Preparation) -> MigrationRecord:
    """Write the files, or show them in a dry run. Return the host's record."""
    record, changes = replace(preparation.record, digests=preparation.changes.digests), preparation.changes
    important, harmless = (list(dict.fromkeys(each)) for each in (preparation.warnings, preparation.harmless))
    for warning in important:
        run.warn(warning)
    if harmless:
        run.say(f"Consul's settings that are dropped without harm: {len(harmless)} (`coordctl setup agent -o json`).")
    run.result["warnings"] = [*important, *harmless]
    run.result["dependent_units"] = preparation.dependents
    if preparation.dependents:
        run.say(f"After the switch, these units get coordd's agent for Consul: {', '.join(preparation.dependents)}.")
    if run.dry_run:
        run._show([file for file in (record.file, AGENT_HOLD) if not exists(file.path)] + changes.written)
        return record
    host.make_directory(ETC, 0o755)
    host.make_directory(SERVICES, 0o750, group=USER)
    if changes.written or changes.deleted:  # after an interruption, both contents count as unedited
        before = preparation.record.digests
        both = {path: (*before.get(path, ()), *record.digests.get(path, ())) for path in before | record.digests}
        host.write(replace(record, digests=both).file)
    consul_host.add_drop_in(run, AGENT_HOLD)
    for path in changes.deleted:
        host.delete(path)
        run.changed(f"deleted {path}, since Consul no longer has its source")
    for file in changes.written:
        host.write(file)
        run.wrote(file)
    run.update(record.file)
    return record
