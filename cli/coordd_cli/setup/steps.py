"""The steps of each setup, in order. Tickets and commands go to standard output, and prose to standard error."""

import time
import uuid
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, TypeVar

from coordd import limits
from coordd.access.token_file import secret_of
from coordd.errors import ConfigError, ConflictError, CoorddError, NoLeaderError, OutcomeUnknownError, TimedOutError
from coordd.messages.client import Servers
from coordd.processes.file_access import exists
from coordd.settings.config import read_text
from coordd.settings.formats import split_seed
from coordd.transport.security import ClusterSecret
from coordd.types import server_name
from coordd_cli.backups.clusters import cluster_of
from coordd_cli.backups.files import kept_in, record, save_in
from coordd_cli.call import Call
from coordd_cli.setup import cluster, host, plan, tickets
from coordd_cli.setup.plan import AGENT, SERVER, Daemon, Facts, File, Plan
from coordd_cli.setup.tickets import AgentTicket, ServerTicket

T = TypeVar("T")

_FOR_PEOPLE_S, _FOR_DAEMONS_S, _POLL_S = 1800.0, 60.0, 0.5
_DENIED = "denied"
_UNKNOWN_ID = File(plan.CLUSTER_ID, "(the cluster's id)\n")
_BOOTSTRAP_S = 15.0
"""How long `setup server` waits once all servers run. `setup cluster --no-wait` may have exited by then."""


class Run:
    """One run of a setup command, which collects its result."""

    def __init__(self, call: Call, *, dry_run: bool = False) -> None:
        self.call, self.dry_run, self.say = call, dry_run, call.render.note
        self.result: dict[str, Any] = {"changed": False, "finished": False, "files": []}

    def __enter__(self) -> "Run":
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is None and self.call.render.json:
            self.call.render.record(self.result)

    def prepare(self, daemon: Daemon, host_plan: Plan, later: Iterable[File] = ()) -> bool:
        """Check the host, write the files and start the daemon. Return whether the setup can continue."""
        host.check(daemon, host_plan)
        self.warn(host_plan.warning)
        if self.dry_run:
            self._show([*host_plan.files, *later])
            if host.has_systemd() and not host.is_enabled(daemon.name):
                self.changed(f"{daemon.name} would be started.")
            return False
        for file in host_plan.files:
            self.create(file)
        if daemon is AGENT:
            host.make_directory(plan.SERVICES, 0o750, group=plan.USER)
        if host.has_systemd():
            self.enable(daemon.name)
        elif not host.busy_ports(daemon.ports):
            self.result["start_command"] = line = host.start_command(daemon)
            self.say(f"This host has no systemd. Start {daemon.name} under a supervisor, and repeat this setup:", line)
            return False
        return True

    def _show(self, files: Sequence[File]) -> None:
        self.result["changed"] = bool(files)
        for file in files:
            text = "(a secret)\n" if file.is_secret else file.text
            self.result["files"].append(
                {"path": file.path, "mode": f"{file.mode:o}", "owner": file.owner, "text": text}
            )
            if not self.call.render.json:
                print(f"==> {file.path} ({file.owner}, mode {file.mode:o})\n{text}")
        self.say(f"Dry run: {len(files)} files would be written, and nothing was changed.")

    def create(self, file: File) -> None:
        if host.create(file):
            self.result["files"].append({"path": file.path, "mode": f"{file.mode:o}", "owner": file.owner})
            self.changed(f"wrote {file.path}")

    def enable(self, unit: str) -> None:
        if not host.is_enabled(unit):
            host.enable(unit)
            self.changed(f"started {unit}")

    def changed(self, what: str) -> None:
        self.result["changed"] = True
        self.say(what)

    def output(self, key: str, line: str) -> None:
        self.result[key] = line
        if not self.call.render.json:
            print(line, flush=True)

    def wait(self, seconds: float, attempt: Callable[[], T]) -> T:
        """Repeat `attempt` while it raises an error that may pass, and show each new one. Raises: TimedOutError."""
        deadline, shown = time.monotonic() + seconds, ""
        while True:
            try:
                return attempt()
            except CoorddError as error:
                if not error.retryable:
                    raise
                if time.monotonic() >= deadline:
                    raise TimedOutError(f"{error}; repeat this command to continue") from error
                if str(error) != shown:
                    self.say(f"waiting: {(shown := str(error))}")
            time.sleep(_POLL_S)

    def warn(self, problem: str) -> None:
        self.say(problem and f"warning: {problem}")


def set_up_cluster(run: Run, name: str, servers: Sequence[str], *, waits: bool) -> None:
    facts = host.read_facts(SERVER)
    plan.require_first_host(name, servers, facts)
    token = secret_of(facts.files.get(facts.root_token) or str(uuid.uuid4()), str(facts.root_token))
    ticket = ServerTicket(name, tuple(servers), facts.secret or ClusterSecret.generate(), token)
    host_plan = plan.plan_server(ticket, facts, backup_token=cluster.new_secret())
    if not facts.secret and not host.busy_ports(host_plan.ports):  # a busy port has its own message
        _require_no_servers(servers)
    later = [file for file in (_UNKNOWN_ID, plan.backup_variables(ticket)) if file.path not in facts.files]
    is_running = run.prepare(SERVER, host_plan, later)
    if run.dry_run:
        return
    facts = host.read_facts(SERVER)
    others = [seed for seed in servers if split_seed(seed)[0] != facts.host_name]
    if facts.is_unfinished and not facts.joined and (missing := cluster.unreachable(others)):
        _print_server_ticket(run, ticket, others, waits=waits)
        if not waits:
            run.say(f"For now this host {missing}. Repeat this command once those servers run.")
            return
    if not is_running:
        return
    seconds = _FOR_PEOPLE_S if waits else _FOR_DAEMONS_S
    members = run.wait(seconds, lambda: _bootstrapped(ticket, facts, bootstraps=True))
    if not _finish_server(run, ticket, facts, members):
        raise plan.lost_data(host.read_facts(SERVER))
    for_agents = _finish_first_host(run, ticket, members, facts)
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


def _require_no_servers(servers: Sequence[str]) -> None:
    seeds = list(map(split_seed, servers))
    if len({address for _, address in seeds}) < len(seeds):
        raise ConfigError("two servers have the same address")
    for name, address in seeds:
        if cluster.answers(address):
            raise ConfigError(
                f"{name} answers at {address}, so a cluster exists or its setup has begun: run"
                " `coordctl setup ticket server` there, which prints a ticket to join it, or how to abandon that setup"
            )


def _bootstrapped(ticket: ServerTicket, facts: Facts, *, bootstraps: bool = False) -> Servers:
    """Return the members once there is a leader, or a cluster without this server. Raises: NoLeaderError."""
    if (members := cluster.find(ticket)) is None:
        if host.with_identity(facts).joined or not facts.is_unfinished:
            raise NoLeaderError(cluster.why_not_found(ticket))
        if missing := cluster.unreachable(ticket.join):
            raise NoLeaderError(missing)
        if not bootstraps:
            raise NoLeaderError("all servers run, and `coordctl setup cluster` has yet to bootstrap them")
        _request_bootstrap(ticket, facts)
        members = cluster.find(ticket)
    if members is None or (_is_member(facts, members) and not any(server.leader for server in members.servers)):
        cause = cluster.unreachable(ticket.join, members) or "an election is running"
        raise NoLeaderError(f"there is no leader: {cause}")
    return members


def _request_bootstrap(ticket: ServerTicket, facts: Facts) -> None:
    try:
        cluster.bootstrap(facts, ticket.token)
    except (ConflictError, OutcomeUnknownError) as error:
        if not (facts := host.with_identity(facts)).joined:  # otherwise this or an earlier request has succeeded
            if isinstance(error, ConflictError):
                raise
            raise NoLeaderError(f"{error}, which needs the same secret{plan.abandon_advice(facts)}") from error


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
        run.create(File(plan.CLUSTER_ID, f"{members.cluster_id}\n"))
    if facts.is_from_setup and host.delete(plan.MANAGEMENT_TOKEN):
        run.changed(f"deleted {plan.MANAGEMENT_TOKEN}, which only the bootstrap needed")
    voters = [server_name(server.id) for server in members.servers if server.voter]
    run.result |= {"cluster_id": members.cluster_id, "voters": voters, "finished": is_member}
    run.say(f"The cluster {members.cluster_name} has the voters {', '.join(voters)}.")
    run.warn(cluster.unreachable(ticket.join, members))
    return is_member


def _finish_first_host(run: Run, ticket: ServerTicket, members: Servers, facts: Facts) -> AgentTicket | None:
    """Create the tokens and start the backups. Return the first agents' ticket while it is valid."""
    if not (secret := facts.files.get(plan.BACKUP_TOKEN, facts.files.get(plan.PENDING_TOKEN, "")).strip()):
        run.warn(f"{plan.BACKUP_TOKEN} was removed, so the backups are left as they are")
        return None
    with cluster.connect(ticket, ticket.token, _FOR_DAEMONS_S) as link:
        if plan.BACKUP_TOKEN not in facts.files:
            cluster.create_backup_token(link, secret)
            cluster.create_join_token(link, cluster.first_join_secret(secret), cluster.TICKET_HOURS)
            host.rename(plan.PENDING_TOKEN, plan.BACKUP_TOKEN)
            run.changed(f"created the token in {plan.BACKUP_TOKEN}")
        for_agents = cluster.agent_ticket(link, ticket, cluster.first_join_secret(secret))
    if plan.BACKUP_ENV not in facts.files:
        run.create(plan.backup_variables(ticket))
    _start_backups(run, ticket, secret, members.cluster_id)
    run.say(f"Store copies of {facts.root_token} and {plan.SECRET} outside the cluster: a restore needs both.")
    run.say(f"production.md still asks for a copy of {plan.BACKUPS} on another site, a firewall, HTTPS and alerts.")
    return for_agents


def _start_backups(run: Run, ticket: ServerTicket, secret: str, cluster_id: str) -> None:
    """Save the first backup, which is verified before it gets its name, and enable the units."""

    def saved() -> list[Path]:
        kept = kept_in(plan.BACKUPS) if exists(plan.BACKUPS) else []
        return [path for path in kept if (origin := cluster_of(path)) and origin.id == cluster_id]

    if not saved():
        if host.has_systemd():
            host.start("coordd-backup.service")
        else:
            host.make_directory(plan.BACKUPS, 0o700, plan.USER, plan.USER)
            with cluster.connect(ticket, secret, _FOR_DAEMONS_S) as link:
                record(link, run.call.render, save_in(link, plan.BACKUPS)[1])
        run.changed(f"saved and verified the first backup: {' '.join(map(str, saved()[:1]))}")
    if host.has_systemd():
        run.enable("coordd-backup.timer")
        run.enable("coordd-backup-log.service")
    else:
        run.warn("without systemd, schedule `coordctl backup save` and run `coordctl backup follow`: see backup.md")


def set_up_server(run: Run, ticket_file: Path | None, *, waits: bool) -> None:
    facts, given = _read_input(SERVER, ticket_file, ServerTicket)
    ticket = given or plan.stored_ticket(facts)
    members = None if facts.settings and facts.has_data else cluster.find(ticket)
    cluster_id, source = (members.cluster_id, cluster.source_address(members)) if members else ("", "")
    host_plan = plan.plan_server(ticket, facts, cluster_id=cluster_id, source=source)
    is_pending = not members and (facts.is_unfinished or not facts.settings)
    if members is None and not (ticket.token or facts.settings):
        raise NoLeaderError(cluster.why_not_found(ticket))
    if not run.prepare(SERVER, host_plan, [_UNKNOWN_ID] if is_pending else []):
        return
    facts = host.read_facts(SERVER)
    if facts.is_unfinished and not waits:
        if (members := _await_bootstrap(run, ticket, facts)) is None:
            return
    else:
        members = run.wait(_FOR_PEOPLE_S if waits else _FOR_DAEMONS_S, lambda: _bootstrapped(ticket, facts))
    if _finish_server(run, ticket, facts, members):
        run.say("This server is a member. Next: `coordctl setup agent` on each host that runs services.")
        return
    line, replaced = cluster.add_peer(host.with_identity(facts), members)
    condition = f" It replaces the member {replaced}, so run it only if that one is lost." if replaced else ""
    run.say(f"Next: add this server with this command, on a host that has the management token.{condition}")
    run.output("add_peer", line)


def _await_bootstrap(run: Run, ticket: ServerTicket, facts: Facts) -> Servers | None:
    """Wait briefly for the bootstrap, so that one person or script can set up one server after another."""
    try:
        return run.wait(0 if cluster.unreachable(ticket.join) else _BOOTSTRAP_S, lambda: _bootstrapped(ticket, facts))
    except TimedOutError as error:
        run.say(f"waiting: {error.__cause__}")
    if not host.has_systemd():
        run.say(f"Repeat this command after the bootstrap: it then deletes {plan.MANAGEMENT_TOKEN}.")
    elif host.finish_in_background():
        run.changed(f"started coordd-setup, which deletes {plan.MANAGEMENT_TOKEN} after the bootstrap")
    run.say("Next: `coordctl setup server` on the remaining servers. `coordctl setup cluster` then bootstraps them.")
    run.say(
        "If this cluster has run before, get a new ticket, or see `Restore after a total loss` in troubleshooting.md."
    )
    return None


def set_up_agent(run: Run, ticket_file: Path | None) -> None:
    facts, ticket = _read_input(AGENT, ticket_file, AgentTicket)
    host_plan = plan.plan_agent(ticket, facts) if ticket else Plan([])
    if ticket and host_plan.files:
        cluster.require_usable(ticket, run.call.settings.timeout_s)
    if not run.prepare(AGENT, host_plan):
        return
    facts = host.read_facts(AGENT)

    def joined() -> dict[str, Any]:
        metrics = dict(cluster.agent_metrics(facts))
        if metrics["servers_connected"] and metrics["last_sync_ms"] >= 0 and metrics["token"] != _DENIED:
            return metrics
        missing = "" if metrics["servers_connected"] else cluster.unreachable(facts.settings.get("join", ()))
        raise NoLeaderError(missing or metrics["problem"] or "the agent has not registered its node yet")

    if ticket and ticket.token and facts.files.get(plan.JOIN_TOKEN, ticket.token).strip() != ticket.token:
        run.say(f"{plan.JOIN_TOKEN} has an earlier join token: delete that file first if the agent needs the ticket's.")
    metrics = run.wait(_FOR_DAEMONS_S, joined)
    run.warn(metrics["problem"])
    if ticket and (members := cluster.find(ticket)):
        run.warn(cluster.unreachable(ticket.join, members, with_raft=False))
    run.result["finished"] = True
    run.say(f"{metrics['node']} has joined the cluster. Next: `coordctl services register web --port 8080`.")


def print_ticket(run: Run, kind: str, hours: float) -> None:
    facts = host.read_facts(SERVER)
    stored = plan.stored_ticket(facts)
    if (members := cluster.find(stored)) is None:
        raise NoLeaderError(cluster.why_not_found(stored) + plan.abandon_advice(facts))
    ticket = ServerTicket(stored.cluster, cluster.current_join(stored, members, facts.settings), stored.secret)
    run.result = {}
    if kind == "server":
        run.say("Run `coordctl setup server` on the new host, and paste this ticket. It has the cluster's secret.")
        run.output("server_ticket", tickets.encode(ticket))
        return
    for_agents: AgentTicket | None = AgentTicket(ticket.cluster, ticket.join, ticket.key)
    with cluster.connect(stored, run.call.resolved.read_token(), run.call.settings.timeout_s) as link:
        if cluster.has_access_control(link):
            cluster.create_join_token(link, secret := cluster.new_secret(), hours)
            for_agents = cluster.agent_ticket(link, ticket, secret)
    assert for_agents is not None
    _print_agent_ticket(run, for_agents)


def _print_agent_ticket(run: Run, ticket: AgentTicket) -> None:
    validity = f" It admits any number of agents until {cluster.utc(ticket.expires)}." if ticket.token else ""
    run.say(f"Next: run `coordctl setup agent` on each host that runs services, and paste this ticket.{validity}")
    run.output("agent_ticket", tickets.encode(ticket))


def _read_input(daemon: Daemon, file: Path | None, kind: type[tickets.T]) -> tuple[Facts, tickets.T | None]:
    """Return the host's facts and the given ticket. Without one, a host that has its files continues with them."""
    text = None if file is None or file == Path("-") else read_text(file, "text", limit=limits.CREDENTIAL_FILE)
    facts = host.read_facts(daemon)
    has_files = bool(facts.secret if daemon is SERVER else facts.settings)
    if text is None:
        text = host.read_input(f"Paste the {kind.kind}s' ticket{', or press Enter to continue' if has_files else ''}: ")
    return facts, None if has_files and not text.strip() else tickets.decode(text, kind)
