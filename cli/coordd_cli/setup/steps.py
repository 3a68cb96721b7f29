"""The steps of each setup, in order. Tickets and commands go to standard output, and prose to standard error."""

import uuid
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from msgspec.structs import replace

from coordd import limits
from coordd.access.token_file import secret_of
from coordd.errors import (
    ConfigError,
    ConflictError,
    DeniedError,
    NoLeaderError,
    OutcomeUnknownError,
    TimedOutError,
)
from coordd.messages.client import Servers
from coordd.processes.file_access import exists
from coordd.settings.config import read_text
from coordd.settings.formats import split_seed
from coordd.transport.security import ClusterSecret
from coordd.types import server_name
from coordd_cli.core import layout, progress
from coordd_cli.core.layout import AGENT, SERVER, Daemon, Facts, File
from coordd_cli.setup import backups, cluster, host, migration, plan, restore, states, tickets
from coordd_cli.setup.plan import SetupPlan
from coordd_cli.setup.run import FOR_DAEMONS_S, FOR_PEOPLE_S, NotYetError, Run
from coordd_cli.setup.tickets import AgentTicket, ServerTicket

_UNKNOWN_ID = File(layout.CLUSTER_ID, "(the cluster's id)\n")
_BOOTSTRAP_S = 15.0
"""How long `setup server` waits once all servers run. `setup cluster --no-wait` may have exited by then."""
_RESTORED_START_S = 30.0
"""The same for a restore, whose first server has yet to start."""


def set_up_cluster(run: Run, name: str, servers: Sequence[str], *, waits: bool, copy_to: str = "") -> None:
    facts = host.read_facts(SERVER)
    plan.require_first_host(name, servers, facts)
    if copy_to:
        backups.check_copies(copy_to)
    token = secret_of(facts.files.get(facts.root_token) or str(uuid.uuid4()), str(facts.root_token))
    ticket = ServerTicket(name, tuple(servers), facts.secret or ClusterSecret.generate(), token)
    host_plan = plan.plan_server(ticket, facts, backup_token=cluster.new_secret())
    if not facts.secret and not host.busy_ports(host_plan.ports):  # a busy port has its own message
        _require_no_servers(servers)
    is_running = run.prepare(SERVER, _for_address(host_plan, ticket, facts), _last_files(ticket, facts))
    if run.dry_run:
        return
    facts = host.read_facts(SERVER)
    others = plan.other_servers(ticket, facts.name)
    if facts.is_unfinished and not facts.joined and (missing := cluster.unreachable(others)):
        _print_server_ticket(run, ticket, others, waits=waits)
        if not waits:
            run.say(f"For now this host {missing}. Repeat this command once those servers run.")
            return
    if not is_running:
        return
    seconds = FOR_PEOPLE_S if waits else FOR_DAEMONS_S
    members = run.wait(seconds, lambda: _bootstrapped(ticket, facts, bootstraps=True))
    if not _finish_server(run, ticket, facts, members):
        raise states.lost_data(host.read_facts(SERVER))
    _print_next_step(run, _finish_first_host(run, ticket, members, facts, copy_to), waits=waits)


def restore_cluster(
    run: Run, name: str, servers: Sequence[str], source: restore.RestoreSource, *, waits: bool, copy_to: str = ""
) -> None:
    facts = host.read_facts(SERVER)
    plan.require_restorable(name, servers, source.options, facts)
    _require_distinct(servers)
    ticket = ServerTicket(name, tuple(servers), *restore.stored_secrets(facts), facts.joined)
    host_plan = _for_address(plan.plan_restore(ticket, facts, backup_token=cluster.new_secret()), ticket, facts)
    if copy_to:
        backups.check_copies(copy_to)
    if facts.joined:
        run.say("This server has the restored data already, so the backups are not read again.")
        run.write(SERVER, host_plan, _last_files(ticket, facts))
    else:
        _build(run, ticket, facts, host_plan, source)
    if not run.dry_run:
        _serve_built_data(run, ticket, source.options, waits=waits, copy_to=copy_to)


def set_up_from_consul(
    run: Run, name: str, servers: Sequence[str], *, waits: bool, copy_to: str = "", drops_watches: bool = False
) -> None:
    """Create an empty cluster whose indexes are above Consul's, and prepare this host's agent."""
    from coordd_cli.setup import prepare  # it loads the import, which no other setup needs

    facts = host.read_facts(SERVER)
    plan.require_migration_host(name, servers, facts)
    if copy_to:
        backups.check_copies(copy_to)
    token = secret_of(facts.files.get(facts.root_token) or str(uuid.uuid4()), str(facts.root_token))
    ticket = ServerTicket(name, tuple(servers), facts.secret or ClusterSecret.generate(), token, facts.joined)
    origin, preparation = prepare.check_first_server(run, ticket, drops_watches=drops_watches)
    ticket = replace(ticket, origin=origin)
    host_plan = _for_address(plan.plan_restore(ticket, facts, backup_token=cluster.new_secret()), ticket, facts)
    if not facts.secret and not host.busy_ports(host_plan.ports):
        _require_no_servers(servers)
    run.write(SERVER, host_plan, _last_files(ticket, facts))
    if preparation:
        prepare.write(run, preparation)
    if run.dry_run:
        return
    if not facts.joined:
        run.update(File(layout.RESTORED, f"{layout.FROM_CONSUL}\n"))
        run.create(plan.secret_file(layout.MANAGEMENT_TOKEN, ticket.token))
        run.changed(f"created the cluster {restore.build_empty(ticket.token)}")
    _serve_built_data(run, ticket, layout.FROM_CONSUL, waits=waits, copy_to=copy_to)


def _serve_built_data(run: Run, ticket: ServerTicket, options: str, *, waits: bool, copy_to: str) -> None:
    """Start the first server on the data that was built with these options, and finish the setup."""
    facts = host.read_facts(SERVER)
    run.update(File(layout.RESTORED, f"{options}\n{facts.joined}\n"))
    ticket = replace(ticket, restored=facts.joined)
    if facts.recorded_id != facts.joined:
        if not _start_restored(run, ticket, facts, waits=waits):
            return
        run.update(File(layout.CLUSTER_ID, f"{facts.joined}\n"))
    elif not run.start(SERVER):
        return
    members = run.wait(FOR_DAEMONS_S, lambda: _bootstrapped(ticket, facts))
    _finish_server(run, ticket, facts, members)
    if "token" not in facts.files.get(facts.root_settings, "token"):  # another host was the lost cluster's first
        run.warn(f'{facts.root_settings} stays as it is; it needs: token_file = "{facts.root_token}"')
    _print_next_step(run, _finish_first_host(run, ticket, members, facts, copy_to), waits=waits)


def _build(run: Run, ticket: ServerTicket, facts: Facts, host_plan: SetupPlan, source: restore.RestoreSource) -> None:
    """Check everything, and only then write the files and build the data directory."""
    from coordd.backups import offline_restore  # it loads the server, which no other setup needs
    from coordd_cli.backups import coverage, moments, new_cluster

    restore.require_no_old_servers(plan.via_loopback(ticket, facts.name, facts.settings) if facts.settings else ticket)
    host.check(SERVER, host_plan)
    offline_restore.require_empty(layout.ETC / facts.settings.get("data_dir", SERVER.data_dir))
    with moments.opened_offline(run.call, source.path, source.at, source.cluster) as backup:
        try:
            offline_restore.check(backup, ticket.token)
        except DeniedError as error:
            raise ConfigError(f"{facts.root_token} has the wrong token: {error}; {plan.RESET_ADVICE}") from error
        known = coverage.highest_index(source.path)
        offline_restore.choose_index(backup, known, lower_indexes=source.lower_indexes)
        run.say(
            "Old servers at other addresses can't be detected: disable them before the new ones start, and let the"
            " longest TTL of a lock pass after the loss."
        )
        run.say(f"A backup can't verify the secret. Its public key must be the agents' cluster_key: {ticket.key}")
        if not run.write(SERVER, host_plan, _last_files(ticket, facts)):
            run.changed("The data directory would be built from the backup.")
            return
        run.adopt(facts)
        run.update(File(layout.RESTORED, f"{source.options}\n"))
        if host.delete(layout.BACKUP_TOKEN):
            run.changed(f"deleted {layout.BACKUP_TOKEN}, since the restored cluster gets a new one")
        if not backup.first.meta.access_control:  # for `initial_acl`
            run.create(plan.secret_file(layout.MANAGEMENT_TOKEN, ticket.token))
        settings = offline_restore.read_settings(SERVER.config, environ={})  # the unit does not get our variables
        with progress.phase("building the data directory"):
            restored = offline_restore.restore(
                settings, backup, ticket.token, new_cluster.show_progress, known, lower_indexes=source.lower_indexes
            )
    for warning in restored.warnings:
        run.warn(warning)
    run.result["restored_until"] = until = datetime.fromtimestamp(restored.time // 10**9, UTC).isoformat()
    run.changed(f"restored the writes up to {until}, as the cluster {restored.cluster_id}")


def _start_restored(run: Run, ticket: ServerTicket, facts: Facts, *, waits: bool) -> bool:
    """Start the server once the others run, so that one disk is not the only copy of new writes for long.
    Return whether all listed servers vote."""
    others, local = plan.other_servers(ticket, facts.name), cluster.via_loopback(ticket, facts)
    seconds = FOR_PEOPLE_S if waits else FOR_DAEMONS_S

    def require_others() -> None:
        if missing := cluster.unreachable(others):
            raise NotYetError(missing)

    if others:  # a server that answers may still lack the ticket
        _print_server_ticket(run, ticket, others, waits=waits)
    if not waits and (missing := cluster.unreachable(others)):
        run.say(f"For now this host {missing}. Repeat this command once those servers run.")
        return False
    run.wait(seconds, require_others)
    restore.require_no_old_servers(ticket)
    if not run.start(SERVER):
        return False
    try:
        run.wait(seconds, lambda: restore.with_voters(local, [split_seed(seed)[0] for seed in ticket.join]))
    except TimedOutError as error:
        if waits:
            raise
        run.say(str(error))  # an error would withhold the ticket from the JSON
        return False
    return True


def _last_files(ticket: ServerTicket, facts: Facts) -> list[File]:
    variables = plan.backup_variables(cluster.via_loopback(ticket, facts))
    return [file for file in (_UNKNOWN_ID, variables) if file.path not in facts.files]


def _for_address(host_plan: SetupPlan, ticket: ServerTicket, facts: Facts) -> SetupPlan:
    """Adapt the plan of an initial server whose host lacks its listed address. Root's settings then need the
    server's key, so `_finish_server` writes them. Also warn if the server may not listen there."""
    address = plan.listed_address(ticket, facts) or ""
    if len(ticket.join) > 1 and not facts.settings and cluster.is_ipv6_only_name(name := address.rpartition(":")[0]):
        warning = (
            f"{name} has only IPv6 addresses on this host, but a server that is listed by name listens on IPv4: unless"
            f" the others resolve it to an IPv4 address, start over and list it as in {facts.name}=fd00::1"
        )
        host_plan = host_plan._replace(warning="; ".join(filter(None, (warning, host_plan.warning))))
    if not cluster.is_foreign(address):
        return host_plan
    warning = (
        f"{facts.name} is listed at {address.rpartition(':')[0]}, which is not an address of this host: unless NAT"
        " forwards it here, the others can't reach this server"
    )
    return host_plan._replace(
        files=[file for file in host_plan.files if file.path != facts.root_settings],
        warning="; ".join(filter(None, ("" if facts.joined else warning, host_plan.warning))),
    )


def _print_next_step(run: Run, for_agents: AgentTicket | None, *, waits: bool) -> None:
    if for_agents and (waits or run.call.render.json):  # a script may take any ticket of --no-wait for the servers'
        _print_agent_ticket(run, for_agents)
    else:
        run.say("Next: `coordctl setup ticket agent` prints a ticket for `coordctl setup agent`.")


def _print_server_ticket(run: Run, ticket: ServerTicket, others: Sequence[str], *, waits: bool) -> None:
    next_step = f"Next: run `coordctl setup server` on {', '.join(split_seed(seed)[0] for seed in others)}"
    if waits and run.call.render.json:  # the result would come too late, and standard error may be logged
        run.say(f"{next_step}, with the ticket that this command returns with --no-wait.")
        return
    run.say(f"{next_step}, and paste this ticket. Keep it secret: it has the management token.")
    run.output("server_ticket", tickets.encode(ticket))


def _require_distinct(servers: Sequence[str]) -> None:
    if len({split_seed(seed)[1] for seed in servers}) < len(servers):
        raise ConfigError("two servers have the same address")


def _require_no_servers(servers: Sequence[str]) -> None:
    _require_distinct(servers)
    for name, address in map(split_seed, servers):
        if cluster.answers(address):
            raise ConfigError(
                f"{name} answers at {address}, so a cluster exists or its setup has begun: run"
                " `coordctl setup ticket server` there, which prints a ticket to join it, or how to abandon that setup"
            )


def _bootstrapped(ticket: ServerTicket, facts: Facts, *, bootstraps: bool = False) -> Servers:
    """Return the members once there is a leader, or a cluster without this server. Raises: NotYetError."""
    ticket = cluster.via_loopback(ticket, facts)
    if (members := cluster.find(ticket)) is None:
        if host.with_identity(facts).joined or not facts.is_unfinished:
            raise NotYetError(cluster.why_not_found(ticket))
        if missing := cluster.unreachable(ticket.join):
            raise NotYetError(missing)
        if not bootstraps:
            raise NotYetError("all servers run, and `coordctl setup cluster` has yet to bootstrap them")
        _request_bootstrap(ticket, facts)
        members = cluster.find(ticket)
    if members is None or (_is_member(facts, members) and not any(server.leader for server in members.servers)):
        cause = cluster.unreachable(ticket.join, members, own=facts.name) or "an election is running"
        raise NotYetError(f"there is no leader: {cause}")
    return members


def _request_bootstrap(ticket: ServerTicket, facts: Facts) -> None:
    try:
        cluster.bootstrap(facts, ticket.token)
    except (ConflictError, OutcomeUnknownError) as error:
        if not (facts := host.with_identity(facts)).joined:  # otherwise this or an earlier request has succeeded
            if isinstance(error, ConflictError):
                raise
            raise NotYetError(f"{error}, which needs the same secret{states.abandon_advice(facts)}") from error


def _is_member(facts: Facts, members: Servers) -> bool:
    return host.with_identity(facts).server_id in {server.id for server in members.servers}


def _finish_server(run: Run, ticket: ServerTicket, facts: Facts, members: Servers) -> bool:
    """Record the cluster and delete the management token. Return whether this server is a member.
    Raises: ConflictError if it is none, and can't be added with its data."""
    is_member = _is_member(facts, members)
    if not is_member and facts.joined:
        raise ConflictError(
            f"this server is not a member of the cluster {members.cluster_id}, and has data of {facts.joined}: it was"
            " removed, or the cluster was bootstrapped again; `journalctl --unit coordd` says what to do"
        )
    if facts.is_unfinished:
        run.create(File(layout.CLUSTER_ID, f"{members.cluster_id}\n"))
    if facts.is_from_setup and host.delete(layout.MANAGEMENT_TOKEN):
        run.changed(f"deleted {layout.MANAGEMENT_TOKEN}, which only the bootstrap needed")
    if facts.is_from_setup and not exists(facts.root_settings):
        is_first = facts.root_token in facts.files
        run.create(plan.root_settings(cluster.via_loopback(ticket, facts), facts, is_first=is_first))
    if host.delete(layout.RESTORE_TICKET):
        run.changed(f"deleted {layout.RESTORE_TICKET}, which only the restore needed")
    voters = [server_name(server.id) for server in members.servers if server.voter]
    run.result |= {"cluster_id": members.cluster_id, "voters": voters, "finished": is_member}
    run.say(f"The cluster {members.cluster_name} has the voters {', '.join(voters)}.")
    run.warn(cluster.unreachable(ticket.join, members, own=facts.name if is_member else ""))
    return is_member


def _finish_first_host(
    run: Run, ticket: ServerTicket, members: Servers, facts: Facts, copy_to: str = ""
) -> AgentTicket | None:
    """Create the tokens and start the backups. Return the first agents' ticket while it is valid."""
    local = cluster.via_loopback(ticket, facts)
    if not (secret := facts.files.get(layout.BACKUP_TOKEN, facts.files.get(layout.PENDING_TOKEN, "")).strip()):
        if copy_to:
            backups.ensure_backups(run, local, members.cluster_id, copy_to)
        else:
            run.warn(
                f"{layout.BACKUP_TOKEN} is missing, so the backups are left as they are: see `coordctl setup backups`"
            )
        return None
    with cluster.connect(local, ticket.token, FOR_DAEMONS_S) as link:
        if layout.BACKUP_TOKEN not in facts.files:
            if ticket.origin:
                migration.begin(link, ticket.origin)
            cluster.create_backup_token(link, secret)
            cluster.create_join_token(link, cluster.first_join_secret(secret), cluster.TICKET_HOURS)
            host.rename(layout.PENDING_TOKEN, layout.BACKUP_TOKEN)
            run.changed(f"created the token in {layout.BACKUP_TOKEN}")
        for_agents = cluster.agent_ticket(link, ticket, cluster.first_join_secret(secret))
    backups.ensure_backups(run, local, members.cluster_id, copy_to)
    may_be_drill = ticket.restored and not ticket.origin
    store = "Unless this is a drill, store" if may_be_drill else "Store"
    run.say(f"{store} copies of {facts.root_token} and {layout.SECRET} outside the cluster: a restore needs both.")
    has_copies = exists(backups.COPY_ENV)
    if may_be_drill and not has_copies:
        run.warn("off-site copies are off: unless this is a drill, run `coordctl setup backups --copy-to REMOTE`")
    copies = "" if has_copies else f"a copy of {layout.BACKUPS} on another site, "
    run.say(f"production.md still asks for {copies}a firewall, HTTPS and alerts.")
    return for_agents


def set_up_server(run: Run, ticket_file: Path | None, *, waits: bool, drops_watches: bool = False) -> None:
    facts, given = _read_input(SERVER, ticket_file, ServerTicket)
    if given is None and layout.RESTORE_TICKET in facts.files:
        given = tickets.decode(facts.files[layout.RESTORE_TICKET], ServerTicket)
    ticket = given or plan.stored_ticket(facts)
    if ticket.restored and _takes_part_in_restore(ticket, facts):
        _join_restored(run, ticket, facts, waits=waits, drops_watches=drops_watches)
        return
    ticket = replace(ticket, token="") if ticket.restored else ticket  # it must never prepare a bootstrap
    members = None if facts.settings and facts.has_data else cluster.find(ticket)
    cluster_id, source = (members.cluster_id, cluster.source_address(members)) if members else ("", "")
    host_plan = plan.plan_server(ticket, facts, cluster_id=cluster_id, source=source)
    is_pending = not members and (facts.is_unfinished or not facts.settings)
    if members is None and not (ticket.token or facts.settings):
        raise NoLeaderError(cluster.why_not_found(ticket))
    host_plan = _for_address(host_plan, ticket, facts) if is_pending else host_plan
    if not run.prepare(SERVER, host_plan, [_UNKNOWN_ID] if is_pending else []):
        return
    facts = host.read_facts(SERVER)
    if facts.is_unfinished and not waits:
        if (members := _await_bootstrap(run, ticket, facts)) is None:
            return
    else:
        members = run.wait(FOR_PEOPLE_S if waits else FOR_DAEMONS_S, lambda: _bootstrapped(ticket, facts))
    _finish_later_host(run, ticket, facts, members)


def _takes_part_in_restore(ticket: ServerTicket, facts: Facts) -> bool:
    """Return False if the ticket of a restore only serves as that of a later server."""
    if layout.RESTORE_TICKET in facts.files:
        return True
    if facts.joined:
        return facts.joined != ticket.restored  # the plan refuses an old server
    return (members := restore.find(ticket)) is None or restore.is_awaited(ticket, facts, members)


def _join_restored(run: Run, ticket: ServerTicket, facts: Facts, *, waits: bool, drops_watches: bool) -> None:
    """Start a listed server, and add it once the restored cluster runs. In a migration, also prepare the agent."""
    later = [] if facts.recorded_id else [File(layout.CLUSTER_ID, f"{ticket.restored}\n")]
    host_plan = _for_address(plan.plan_restore(ticket, facts), ticket, facts)
    if ticket.origin:
        from coordd_cli.setup import prepare

        preparation = prepare.check_server(run, ticket, drops_watches=drops_watches)
        run.write(SERVER, host_plan, later)
        if preparation:
            prepare.write(run, preparation)
    else:
        run.write(SERVER, host_plan, later)
    if run.dry_run:
        return
    run.adopt(facts)
    if layout.RESTORE_TICKET in facts.files:  # it may be that of an abandoned restore
        run.update(plan.ticket_file(ticket))
    if not run.start(SERVER):
        return
    facts = host.read_facts(SERVER)
    others = replace(ticket, join=tuple(plan.other_servers(ticket, facts.name)) or ticket.join)
    is_last = sum(not cluster.answers(split_seed(seed)[1]) for seed in others.join) <= 1
    try:
        seconds = FOR_PEOPLE_S if waits else _RESTORED_START_S if is_last else 0
        members = run.wait(seconds, lambda: _added(run, others, ticket, facts))
    except TimedOutError:
        if waits:
            raise
        if not host.has_systemd():
            run.say("Repeat this command once the first server runs: it then adds this server.")
        elif host.finish_in_background():
            run.changed("started coordd-setup, which adds this server once the first one runs")
        run.say("Next: `coordctl setup server` on the remaining servers. `coordctl setup cluster` then continues.")
        return
    if _is_member(facts, members):
        with suppress(TimedOutError):  # the first host waits for a large state
            members = run.wait(_BOOTSTRAP_S, lambda: restore.with_voters(others, [facts.name]))
    run.update(File(layout.CLUSTER_ID, f"{ticket.restored}\n"))
    _finish_later_host(run, ticket, facts, members)


def _added(run: Run, others: ServerTicket, ticket: ServerTicket, facts: Facts) -> Servers:
    """Add this server if it may add itself, and return the members."""

    def with_self() -> Servers:
        if not _is_member(facts, members := restore.running(others)):  # a follower's list may lag
            raise NotYetError(f"the servers don't list {facts.name} yet")
        return members

    try:
        if restore.add_self(ticket, host.with_identity(facts), restore.running(others)):
            run.changed(f"added {facts.name} to the restored cluster")
            return run.wait(FOR_DAEMONS_S, with_self)
    except (ConflictError, OutcomeUnknownError) as error:  # the next attempt sees whether it is a member
        raise NotYetError(str(error)) from error
    return restore.running(others)


def _finish_later_host(run: Run, ticket: ServerTicket, facts: Facts, members: Servers) -> None:
    if _finish_server(run, ticket, facts, members):
        hosts = "each of Consul's clients" if ticket.origin else "each host that runs services"
        run.say(f"This server is a member. Next: `coordctl setup agent` on {hosts}.")
        return
    line, replaced = cluster.add_peer(host.with_identity(facts), members)
    condition = f" It replaces the member {replaced}, so run it only if that one is lost." if replaced else ""
    run.say(f"Next: add this server with this command, on a host that has the management token.{condition}")
    run.output("add_peer", line)


def _await_bootstrap(run: Run, ticket: ServerTicket, facts: Facts) -> Servers | None:
    """Wait briefly for the bootstrap, so that one person or script can set up one server after another."""
    missing = cluster.unreachable(plan.other_servers(ticket, facts.name))
    try:
        return run.wait(0 if missing else _BOOTSTRAP_S, lambda: _bootstrapped(ticket, facts))
    except TimedOutError as error:
        run.say(f"waiting: {error.__cause__}")
    if not host.has_systemd():
        run.say(f"Repeat this command after the bootstrap: it then deletes {layout.MANAGEMENT_TOKEN}.")
    elif host.finish_in_background():
        run.changed(f"started coordd-setup, which deletes {layout.MANAGEMENT_TOKEN} after the bootstrap")
    run.say("Next: `coordctl setup server` on the remaining servers. `coordctl setup cluster` then bootstraps them.")
    run.say("If this cluster has run before, get a new ticket, or see `Restore after a total loss` in recovery.md.")
    return None


def set_up_agent(run: Run, ticket_file: Path | None, *, drops_watches: bool = False) -> None:
    facts, ticket = _read_input(AGENT, ticket_file, AgentTicket)
    if (ticket and ticket.origin) or migration.has_files():
        from coordd_cli.setup import prepare

        if prepare.set_up_agent(run, ticket, drops_watches=drops_watches):
            return
    host_plan = plan.plan_agent(ticket, facts) if ticket else SetupPlan([])
    if ticket and host_plan.files:
        cluster.require_usable(ticket, run.call.settings.timeout_s)
    if not run.prepare(AGENT, host_plan):
        return
    facts = host.read_facts(AGENT)
    if ticket and ticket.token and facts.files.get(layout.JOIN_TOKEN, ticket.token).strip() != ticket.token:
        run.say(
            f"{layout.JOIN_TOKEN} has an earlier join token: delete that file first if the agent needs the ticket's."
        )
    metrics = run.wait(FOR_DAEMONS_S, lambda: cluster.joined_agent(facts))
    run.warn(metrics["problem"])
    if ticket and (members := cluster.find(ticket)):
        run.warn(cluster.unreachable(ticket.join, members, with_raft=False))
    run.result["finished"] = True
    run.say(f"{metrics['node']} has joined the cluster. Next: `coordctl services register web --port 8080`.")


def print_ticket(run: Run, kind: str, hours: float, policies: Sequence[str]) -> None:
    facts = host.read_facts(SERVER)
    stored = plan.stored_ticket(facts)
    local = cluster.via_loopback(stored, facts)
    if (members := cluster.find(local)) is None:
        raise NoLeaderError(cluster.why_not_found(local) + states.abandon_advice(facts))
    ticket = ServerTicket(stored.cluster, cluster.current_join(stored, members, facts.settings), stored.secret)
    run.result = {}
    if kind == "server":
        run.say("Run `coordctl setup server` on the new host, and paste this ticket. It has the cluster's secret.")
        run.output("server_ticket", tickets.encode(ticket))
        return
    for_agents: AgentTicket | None = AgentTicket(ticket.cluster, ticket.join, ticket.key)
    with cluster.connect(local, run.call.resolved.read_token(), run.call.settings.timeout_s) as link:
        if cluster.has_access_control(link):
            cluster.create_join_token(link, secret := cluster.new_secret(), hours, policies)
            for_agents = cluster.agent_ticket(link, ticket, secret)
        elif policies:
            raise ConfigError("--policy requires access control; enable it with `coordctl acl bootstrap`")
    assert for_agents is not None
    _print_agent_ticket(run, for_agents)


def _print_agent_ticket(run: Run, ticket: AgentTicket) -> None:
    validity = f" It admits any number of agents until {cluster.utc(ticket.expires)}." if ticket.token else ""
    hosts = (
        "each of Consul's clients" if ticket.origin and ticket.origin.state_token else "each host that runs services"
    )
    run.say(f"Next: run `coordctl setup agent` on {hosts}, and paste this ticket.{validity}")
    run.output("agent_ticket", tickets.encode(ticket))


def _read_input[T: (ServerTicket, AgentTicket)](
    daemon: Daemon, file: Path | None, kind: type[T]
) -> tuple[Facts, T | None]:
    """Return the host's facts and the given ticket. Without one, a host that has its files continues with them."""
    text = None if file is None or file == Path("-") else read_text(file, "text", limit=limits.CREDENTIAL_FILE)
    facts = host.read_facts(daemon)
    has_files = bool(facts.secret if daemon is SERVER else facts.settings)
    if text is None:
        text = host.read_input(f"Paste the {kind.kind}s' ticket{', or press Enter to continue' if has_files else ''}: ")
    return facts, None if has_files and not text.strip() else tickets.decode(text, kind)
