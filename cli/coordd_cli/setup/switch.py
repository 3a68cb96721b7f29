"""`coordctl setup switch`: replace this host's Consul with the agent, or go back. `migration.py` has the rules."""

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from coordd.access.token_file import secret_in, secret_of
from coordd.errors import ConflictError, CoorddError, DeniedError, TimedOutError
from coordd.messages.command import Done, Register
from coordd.messages.node_check import FAILED
from coordd.messages.query import Catalog, ListNodes, NodeCatalog, Nodes
from coordd.messages.results import CatalogEntry
from coordd.processes.file_access import exists, is_directory
from coordd.settings.config import read_text
from coordd.settings.consul_paths import CONSUL_PATHS_FILE, consul_paths_text
from coordd.settings.formats import split_seed
from coordd_cli.core import layout, progress
from coordd_cli.core.layout import AGENT, SERVER, USER, Facts, File
from coordd_cli.core.render import listed
from coordd_cli.setup import backups, cluster, consul_host, host, migration, plan, prepare
from coordd_cli.setup.migration import AGENT_DROP_IN, AGENT_HOLD, MigrationRecord, Stage
from coordd_cli.setup.run import FOR_DAEMONS_S, FOR_PEOPLE_S, NotYetError, Run
from coordd_cli.setup.states import Action, Command, decide, returned

_FIRST_RESULTS_S = 5.0
"""A new agent runs its checks within three seconds. Until then they have their results from Consul."""
_MISSING_AGENTS_S = 60.0


def switch_host(run: Run) -> None:
    action, record = _decide("switch")
    if action == "undo":
        _undo_going_back(run, record)
        if run.dry_run:
            return
        action, record = _decide("switch")
    if is_prepared := action in ("run", "resume"):
        record = prepare.refresh(run, record, only_warns=action == "resume")
        if run.dry_run:
            stage = prepare.read_stage(run, record.ticket)
            run.changed(f"The migration is {stage}. {record.process.unit} would be killed, and {AGENT.name} started.")
            return
        _await_final(run, record)
    elif run.dry_run:
        run.say("This host has been switched.")
        return
    # `refresh` rewrites the agent's files, and an operator may edit them during the wait.
    facts = host.read_facts(AGENT)
    if is_prepared:
        record = replace(record, progress="switched", healthy=tuple(sorted(_healthy(record, facts))))
        run.update(record.file)
    if action != "verify":
        consul_host.kill(run, record.process.unit)
        _convert_records(run, record, facts)
        run.update(_paths_file(record))
    consul_host.remove_drop_in(run, AGENT_DROP_IN)
    run.enable(AGENT.name)
    _await_instances(run, record, facts)
    if record.agents:
        _await_agents(run, record)
    run.update(replace(record, healthy=()).file)  # a repeated command compares nothing
    run.result |= {"finished": True, "used_files": record.used_files}
    if paths := ", ".join(map(str, consul_host.config_paths(record.process))):
        run.say(f"Nothing reads {paths} any more. Services and checks now belong in {layout.SERVICES}.")
    if record.used_files:
        run.say(listed(f"The agent still uses these files, so keep them readable for {USER}:", record.used_files))
    run.say("This host runs coordd's agent. Once all hosts do, start the programs that you have stopped.")


def _paths_file(record: MigrationRecord) -> File:
    return File(layout.ETC / CONSUL_PATHS_FILE, consul_paths_text(consul_host.config_paths(record.process)))


def _decide(command: Command) -> tuple[Action, MigrationRecord]:
    facts, record = migration.read_host(host.read_facts(AGENT))
    action = decide(command, facts)
    assert record is not None
    return action, record


def _await_final(run: Run, record: MigrationRecord) -> None:
    """Wait for the final stage. Consul's servers, except the first, kill Consul as soon as the state is copied."""
    unit = record.process.unit

    def require(*stages: Stage) -> None:
        stage = prepare.read_stage(run, record.ticket)
        if stage == "prepared" and consul_host.is_blocked(unit):
            raise ConflictError(
                "`coordctl setup import` has found a difference: run `coordctl setup switch --back` here, so that"
                " Consul gets its quorum again"
            )
        if stage not in stages:
            step = "copy Consul's state" if stage == "prepared" else "compare, once Consul has lost its quorum"
            raise NotYetError(f"`coordctl setup import` has yet to {step}")

    if record.is_server and not record.is_first:
        run.wait(FOR_PEOPLE_S, lambda: require("copied", "final"))
        consul_host.kill(run, unit)
    run.wait(FOR_PEOPLE_S, lambda: require("final"))


def _own_entries(record: MigrationRecord, facts: Facts) -> Sequence[CatalogEntry]:
    """Return this host's part of the catalog, as the agent's token sees it. Only warnings need it, so a denial is
    no error."""
    token = ""
    if (file := facts.settings.get("token_file")) and exists(layout.ETC / file):
        token = secret_in(read_text(layout.ETC / file, "text"))
    with suppress(DeniedError), cluster.connect(record.ticket, token, FOR_DAEMONS_S) as link:
        return link.read(NodeCatalog(facts.settings.get("node", facts.host_name)), Catalog).entries
    return ()


def _healthy(record: MigrationRecord, facts: Facts) -> set[str]:
    """Return the ids of this host's instances that have no critical check in the catalog."""
    for entry in _own_entries(record, facts):
        critical = {row.check.service_id for row in entry.checks if row.check.status == "critical"}
        return set() if "" in critical else {row.service.id for row in entry.services} - critical
    return set()


def _convert_records(run: Run, record: MigrationRecord, facts: Facts) -> None:
    consul = consul_host.remembered(record)
    host.make_directory(layout.ETC / facts.settings.get("data_dir", AGENT.data_dir), 0o700, USER, USER)
    if facts.has_data and not is_directory(consul.data_dir):  # as after an undone `--back`
        return
    if not is_directory(consul.data_dir) and consul_host.runtime_paths(record.process.unit):
        run.warn("Consul's data directory has vanished, so services that were registered over HTTP are out of DNS")
        return
    # Any other missing directory may only be unmounted, and the error lets the operator repeat the command.
    summary = prepare.import_records(AGENT.config, consul_host.read_records(consul), dry_run=False)
    for error in summary.errors:
        run.warn(f"a record of Consul is left out, and its service is out of DNS: {error}")
    run.changed(f"converted Consul's saved state: the host has {len(summary.services)} services")


def _await_instances(run: Run, record: MigrationRecord, facts: Facts) -> None:
    def joined() -> Mapping[str, Any]:
        try:
            return cluster.joined_agent(facts)
        except NotYetError:
            metrics = cluster.agent_metrics(facts)
            if metrics["problem"] and any(entry.node.node_id for entry in _own_entries(record, facts)):
                return metrics  # only some services are denied, such as those with the token of an auth method
            raise

    run.warn(run.wait(FOR_DAEMONS_S, joined)["problem"])
    run.result["unhealthy"] = unhealthy = list[str]()
    if record.healthy:
        with progress.phase("waiting for the first results of the checks"):
            time.sleep(_FIRST_RESULTS_S)
        unhealthy += sorted(set(record.healthy) - _healthy(record, facts))
    if unhealthy:
        run.warn(f"these instances were healthy in Consul, and no longer are: {', '.join(unhealthy)}")


def _await_agents(run: Run, record: MigrationRecord) -> None:
    """Mark the copied nodes as failed that no agent takes over in time. They would stay in DNS for good."""
    facts = host.read_facts(SERVER)
    token = secret_of(facts.files.get(facts.root_token, ""), str(facts.root_token))
    with cluster.connect(cluster.via_loopback(plan.stored_ticket(facts), facts), token, FOR_DAEMONS_S) as link:
        awaited = set(record.agents)

        def missing() -> list[str]:
            return [
                node.node for node in link.read(ListNodes(), Nodes).nodes if node.node in awaited and not node.node_id
            ]

        def require_agents() -> None:
            if names := missing():
                raise NotYetError(f"`coordctl setup switch` has yet to start the agents of {len(names)} hosts")

        with suppress(TimedOutError):
            run.wait(_MISSING_AGENTS_S, require_agents)
        run.result["missing_agents"] = names = missing()
        for name in names:
            for entry in link.read(NodeCatalog(name), Catalog).entries:
                if not entry.node.node_id and FAILED not in (row.check for row in entry.checks):
                    link.write(Register(name, entry.node.address, checks=(FAILED,), skip_node_update=True), Done)
                    run.changed(f"marked the node {name} as failed")
    if names:
        run.warn(f"these hosts are out of DNS until you run `coordctl setup switch` there: {', '.join(names)}")


# --- going back ---------------------------------------------------------------------------------------------------------


def switch_back(run: Run) -> None:
    """Return this host to Consul. A switched client does so only once coordd has lost its quorum."""
    action, record = _decide("back")
    unit, consul = record.process.unit, consul_host.remembered(record)
    # If the stage is unknown, a server must assume the worst: the others may have gone back already.
    stage = _stage_if_known(run, record) if action == "run" else "final"
    is_final = stage == "final" or (stage is None and record.is_server)
    client_waits = action == "leave" and not record.is_server
    if record.is_server and not consul_host.is_running(unit):
        consul_host.require_rejoinable(consul)
    if run.dry_run:
        when = "once coordd has lost its quorum, " if client_waits else ""
        disabled = "coordd would be disabled on this host for good, and " if is_final else ""
        run.say(f"Dry run: {when}{disabled}{unit} would run.")
        run.result["changed"] = is_final or consul_host.is_blocked(unit)
        return
    if client_waits:
        run.say("The agent keeps serving until coordd has lost its quorum.")
        run.wait(FOR_PEOPLE_S, lambda: _require_no_quorum(record))
    if is_final:
        _abandon(run, record)
    if is_final and record.is_server and consul_host.is_blocked(unit):
        run.say("Until Consul starts here, you can interrupt this command and undo it with `coordctl setup switch`.")
        run.wait(FOR_PEOPLE_S, lambda: _require_no_quorum(record))
    consul_host.start(run, consul)
    if record.is_server and not is_final and _stage_if_known(run, record) == "final":
        consul_host.kill(run, unit)
        raise ConflictError(
            "the migration has just become final, so Consul stays off: run `coordctl setup switch`, or stop the programs"
            " and repeat this command on every host"
        )
    run.result |= {"finished": True, "abandoned": is_final}
    if is_final:
        run.warn("Consul lacks all writes since the import. Run this command on every host, the servers first.")
        if not record.is_server and not client_waits:
            undo = "while coordd has a leader, `coordctl setup switch` undoes this"
            run.warn(f"this host has no DNS unless Consul has a quorum; {undo}")
    else:
        run.say("Consul runs here. To continue the migration, repeat `coordctl setup import`.")


def _stage_if_known(run: Run, record: MigrationRecord) -> Stage | None:
    try:
        return prepare.read_stage(run, record.ticket)
    except CoorddError as error:
        run.warn(f"the migration's stage can't be read: {error}")
        return None


def _abandon(run: Run, record: MigrationRecord) -> None:
    """Disable the agent, the server and the backups."""
    units = [unit for unit in (AGENT.name, *backups.ENABLED_UNITS, SERVER.name) if _is_on(unit)]
    disabled = tuple(dict.fromkeys((*_disabled_units(record), *units)))
    run.update(replace(record, progress="abandoned", disabled=disabled).file)
    consul_host.add_drop_in(run, AGENT_HOLD)
    for unit in units:
        host.systemctl("disable", "--now", unit)
        run.changed(f"disabled {unit}")


def _is_on(unit: str) -> bool:
    is_off = host.unit_property(unit, "ActiveState") in (["inactive"], ["failed"])
    return not is_off or host.unit_property(unit, "UnitFileState") == ["enabled"]


def _disabled_units(record: MigrationRecord) -> tuple[str, ...]:
    """Return the units that an earlier `--back` has disabled. For a record of 0.8, the files show them."""
    if record.progress != "abandoned":
        return ()
    if record.disabled is not None:
        return record.disabled
    return (*backups.configured_units(), *([SERVER.name] if record.is_server else []))


def _undo_going_back(run: Run, record: MigrationRecord) -> None:
    """Enable what `--back` has disabled, except the agent, which the switch starts in its turn."""
    _require_no_consul_quorum(record)
    units = [unit for unit in reversed(_disabled_units(record)) if unit != AGENT.name]
    if run.dry_run:
        run.changed(f"`--back` would be undone, and these units started: {', '.join([*units, AGENT.name])}.")
        return
    for unit in units:
        run.enable(unit)
    was_switched = host.read_facts(AGENT).has_data  # the switch creates the data directory at the final stage
    run.update(replace(record, progress="switched" if was_switched else "prepared", disabled=None).file)


def _require_no_consul_quorum(record: MigrationRecord) -> None:
    """Raise ConflictError unless coordd has a leader, or Consul is off here and on all but one of its servers."""
    if (members := cluster.find(record.ticket)) and any(server.leader for server in members.servers):
        return
    if not consul_host.is_blocked(record.process.unit):
        raise returned(record)
    may_run = [address for address in record.peers if not consul_host.refuses_connections(address)]
    if len(may_run) > 1 or (not record.peers and len(record.ticket.join) > 1):
        raise ConflictError(
            "coordd has no leader, and Consul may have a quorum: start enough of coordd's other servers, or finish with"
            " `coordctl setup switch --back`"
        )


def _require_no_quorum(record: MigrationRecord) -> None:
    """Few of Consul's servers can make a quorum: the first may still run, and its autopilot may have removed others."""
    listed = dict(map(split_seed, record.ticket.join))
    if 2 * len(running := [name for name, address in listed.items() if cluster.answers(address)]) > len(listed):
        raise NotYetError(f"coordd still has a quorum: run `coordctl setup switch --back` on {', '.join(running)}")
