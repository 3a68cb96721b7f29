"""`coordctl setup switch`: replace this host's Consul with the agent, or go back. `migration.py` has the rules."""

import time
from contextlib import suppress

from msgspec.structs import replace

from coordd.access.token_file import secret_of
from coordd.errors import ConflictError, CoorddError, DeniedError, TimedOutError
from coordd.messages.command import Done, Register
from coordd.messages.node_check import FAILED
from coordd.messages.query import Catalog, ListNodes, NodeCatalog, Nodes
from coordd.settings.formats import split_seed
from coordd_cli import progress
from coordd_cli.setup import backups, cluster, consul_host, host, layout, migration, plan, prepare
from coordd_cli.setup.consul_host import Consul
from coordd_cli.setup.layout import AGENT, SERVER, USER
from coordd_cli.setup.migration import AGENT_DROP_IN, AGENT_HOLD, Record, Stage
from coordd_cli.setup.run import FOR_DAEMONS_S, FOR_PEOPLE_S, NotYetError, Run
from coordd_cli.setup.states import Action, Command, decide

_FIRST_RESULTS_S = 5.0
"""A new agent runs its checks within three seconds. Until then they have their results from Consul."""
_MISSING_AGENTS_S = 60.0


def switch_host(run: Run) -> None:
    action, record = _decide("switch")
    if action == "run":
        record = replace(record, process=prepare.current_process(record))
        preparation = prepare.check(run, record, asks_consul=False)
        record = prepare.write(run, preparation)
        if run.dry_run:
            stage = prepare.read_stage(run, record.ticket)
            run.changed(f"The migration is {stage}. {record.process.unit} would be killed, and {AGENT.name} started.")
            return
        _await_final(run, record)
        record = replace(record, progress="switched", healthy=tuple(sorted(_healthy(record, preparation.consul))))
        run.update(record.file)
    elif run.dry_run:
        run.say("This host has been switched.")
        return
    if action != "verify":
        consul_host.kill(run, record.process.unit)
        _convert_records(run, record)
    consul_host.remove_drop_in(run, AGENT_DROP_IN)
    run.enable(AGENT.name)
    _await_instances(run, record)
    if record.agents:
        _await_agents(run, record)
    run.update(replace(record, healthy=()).file)  # Consul's files may be gone when the command is repeated
    run.result["finished"] = True
    run.say("This host runs coordd's agent. Once all hosts do, start the programs that you have stopped.")


def _decide(command: Command) -> tuple[Action, Record]:
    facts, record = migration.read_host(host.read_facts(AGENT))
    action = decide(command, facts)
    assert record is not None
    return action, record


def _await_final(run: Run, record: Record) -> None:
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


def _healthy(record: Record, consul: Consul) -> set[str]:
    """Return the ids of this host's instances that have no critical check in the catalog. Only a warning needs them,
    so a denial is no error."""
    token = consul.converted.secrets.get("agent.token", "")
    with suppress(DeniedError), cluster.connect(record.ticket, token, FOR_DAEMONS_S) as link:
        for entry in link.read(NodeCatalog(consul.node), Catalog).entries:
            critical = {row.check.service_id for row in entry.checks if row.check.status == "critical"}
            return set() if "" in critical else {row.service.id for row in entry.services} - critical
    return set()


def _convert_records(run: Run, record: Record) -> None:
    facts = host.read_facts(AGENT)
    host.make_directory(layout.ETC / facts.settings.get("data_dir", AGENT.data_dir), 0o700, USER, USER)
    records = consul_host.read_records(consul_host.read_consul(record.process))
    summary = prepare.import_records(AGENT.config, records, dry_run=False)
    for error in summary.errors:
        run.warn(f"a record of Consul is left out, and its service is out of DNS: {error}")
    run.changed(f"converted Consul's saved state: the host has {len(summary.services)} services")


def _await_instances(run: Run, record: Record) -> None:
    facts = host.read_facts(AGENT)
    metrics = run.wait(FOR_DAEMONS_S, lambda: cluster.joined_agent(facts))
    run.warn(metrics["problem"])
    run.result["unhealthy"] = unhealthy = list[str]()
    if record.healthy:
        with progress.phase("waiting for the first results of the checks"):
            time.sleep(_FIRST_RESULTS_S)
        consul = consul_host.read_consul(record.process, has_acl=record.origin.has_acl)
        unhealthy += sorted(set(record.healthy) - _healthy(record, consul))
    if unhealthy:
        run.warn(f"these instances were healthy in Consul, and no longer are: {', '.join(unhealthy)}")


def _await_agents(run: Run, record: Record) -> None:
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
    action, record = _decide("back")
    unit, consul = record.process.unit, consul_host.read_consul(record.process)
    # If the stage is unknown, a server must assume the worst: the others may have gone back already.
    stage = "final" if action == "abandon" else _stage_if_known(run, record)
    is_final = stage == "final" or (stage is None and record.is_server)
    if run.dry_run:
        disabled = "coordd would be disabled on this host for good, and " if is_final else ""
        run.say(f"Dry run: {disabled}{unit} would run.")
        run.result["changed"] = is_final or consul_host.is_blocked(unit)
        return
    if is_final:
        _abandon(run, record)
    if is_final and record.is_server and consul_host.is_blocked(unit):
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
    else:
        run.say("Consul runs here. To continue the migration, repeat `coordctl setup import`.")


def _stage_if_known(run: Run, record: Record) -> Stage | None:
    try:
        return prepare.read_stage(run, record.ticket)
    except CoorddError as error:
        run.warn(f"the migration's stage can't be read: {error}")
        return None


def _abandon(run: Run, record: Record) -> None:
    """Disable the agent, the server and the backups for good."""
    run.update(replace(record, progress="abandoned").file)
    consul_host.add_drop_in(run, AGENT_HOLD)
    for unit in (AGENT.name, *backups.ENABLED_UNITS, SERVER.name):
        is_off = host.unit_property(unit, "ActiveState") in (["inactive"], ["failed"])
        if not is_off or host.unit_property(unit, "UnitFileState") == ["enabled"]:
            host.systemctl("disable", "--now", unit)
            run.changed(f"disabled {unit}")


def _require_no_quorum(record: Record) -> None:
    """Few of Consul's servers can make a quorum: the first may still run, and its autopilot may have removed others."""
    listed = dict(map(split_seed, record.ticket.join))
    if 2 * len(running := [name for name, address in listed.items() if cluster.answers(address)]) > len(listed):
        raise NotYetError(f"coordd still has a quorum: run `coordctl setup switch --back` on {', '.join(running)}")
