"""`coordctl setup import`: copy Consul's state, wait until Consul has lost its quorum, and compare both sides.

`migration.py` has the rules.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from coordd.access.token_file import secret_of
from coordd.errors import ConflictError, CoorddError, DeniedError
from coordd.messages.acl import AclConfigure
from coordd.messages.command import Done
from coordd_cli.consul import exact_copy
from coordd_cli.consul.dropped_fields import dropped_fields
from coordd_cli.consul.exact_copy import NODES, CopySource
from coordd_cli.consul.losses import monitor_warnings, not_imported
from coordd_cli.consul.source_permissions import OldPermissions
from coordd_cli.consul.source_state import ConsulApi, OldState
from coordd_cli.consul.state_changes import ImportChange
from coordd_cli.consul.transfer import transfer
from coordd_cli.core import layout, progress
from coordd_cli.core.connect import Link
from coordd_cli.core.exits import ConsulDeniedError
from coordd_cli.core.render import listed, shortened
from coordd_cli.core.settings import Resolved
from coordd_cli.setup import cluster, consul_host, host, migration, plan, prepare
from coordd_cli.setup.consul_host import Consul
from coordd_cli.setup.migration import ACCESSOR, MigrationRecord
from coordd_cli.setup.run import FOR_DAEMONS_S, FOR_PEOPLE_S, NotYetError, Run
from coordd_cli.setup.states import START_AGAIN, decide, not_first_host

_GO_BACK = "run `coordctl setup switch --back` on Consul's other servers"


class _Import(NamedTuple):
    run: Run
    record: MigrationRecord
    consul: Consul
    consul_token: str
    link: Link
    target: Resolved
    """The settings of `link`."""

    @property
    def token(self) -> str:
        return self.target.read_token()


def import_state(run: Run, read_consul_token: Callable[[], str], *, drops_auth_methods: bool) -> None:
    """Consul's token is read only while Consul is needed, because its file may vanish with Consul's process."""
    facts, record = migration.read_host(host.read_facts(layout.SERVER))
    if record is None or not record.is_first or facts.root_token not in facts.files:
        raise not_first_host(facts)
    is_killed = decide("import", facts) == "resume"
    token = secret_of(facts.files[facts.root_token], str(facts.root_token))
    ticket = cluster.via_loopback(plan.stored_ticket(facts), facts)
    with cluster.connect(ticket, token, FOR_DAEMONS_S) as link:
        stage = migration.read_stage(link)
        if stage == "final":
            run.say("The migration is final, so nothing is imported again.")
        else:
            is_copied = stage == "copied"
            is_interrupted = is_killed or (is_copied and not consul_host.is_running(record.process.unit))
            # A single server may have taken writes since the comparison, and its settings may exist only while it runs.
            if is_interrupted and not record.other_servers and not run.dry_run:
                consul_host.start(run, consul_host.remembered(record))
            consul = consul_host.read_consul(prepare.current_process(record), skips_missing=is_killed)
            target = cluster.settings_for(ticket, token, FOR_DAEMONS_S)
            job = _Import(run, record, consul, read_consul_token(), link, target)
            _import(job, is_copied=is_copied, is_interrupted=is_interrupted, drops_auth_methods=drops_auth_methods)
    run.result["finished"] = stage == "final" or not run.dry_run


def _import(job: _Import, *, is_copied: bool, is_interrupted: bool, drops_auth_methods: bool) -> None:
    run, unit = job.run, job.consul.process.unit
    is_switching = is_copied and not _all_answer(job.record.other_servers)
    if run.dry_run and (is_switching or is_interrupted):
        run.say("The state is copied, and the switch has begun. This command would continue it.")
        return
    if not is_switching:
        if (record := _check_and_copy(job, drops_auth_methods)) is None:
            return
        job = job._replace(record=record)
    if others := job.record.other_servers:
        run.say(f"Next: `coordctl setup switch` on {', '.join(others)}.")
        _await_no_quorum(job)
    else:  # Consul's files may vanish when it is killed
        job = job._replace(record=prepare.refresh(run, job.record, only_warns=True))
    run.update(replace(job.record, agents=tuple(_compare(job))).file)
    if others:
        _require_no_quorum(job)  # a server may have gone back meanwhile
    else:
        consul_host.kill(run, unit)
    migration.set_stage(job.link, "final", job.record.origin)
    run.changed("Both sides agree, and the migration is final.")
    run.say("Next: `coordctl setup switch` on each of Consul's clients, and then on this host.")


def _all_answer(servers: Mapping[str, str]) -> bool:
    return all(map(cluster.answers, servers.values()))


def _check_and_copy(job: _Import, drops_auth_methods: bool) -> MigrationRecord | None:
    """Return the record with Consul's other servers, or None in a dry run."""
    run = job.run
    with job.consul.connect(run, job.consul_token) as api:

        def require_leader() -> None:
            if not api.get("status/leader"):
                raise NotYetError(f"Consul has no leader: if its other servers were switched, {_GO_BACK}")

        run.wait(FOR_DAEMONS_S, require_leader)
        about, servers = api.get("agent/self"), api.get("operator/raft/configuration")["Servers"]
        others = {each["Node"]: each["Address"] for each in servers if each["ID"] != about["Config"]["NodeID"]}
        if stopped := [name for name, address in others.items() if not cluster.answers(address)]:
            raise ConflictError(f"Consul does not answer on {', '.join(stopped)}: start it there, or {_GO_BACK}")
        prepare.require_one_cluster(servers, api.get("catalog/datacenters"), job.record)
        source, index = _read(job, api, others, has_leader=True), int(about["Stats"]["raft"]["last_log_index"])
        _check(job, source.state, _has_peers(api), drops_auth_methods)
    if run.dry_run:
        run.say("Dry run: nothing would be refused, and nothing was changed.")
        return None
    run.update((record := replace(job.record, other_servers=others)).file)
    _copy(job, source.state, index)
    return record


def _read(job: _Import, api: ConsulApi, servers: Collection[str], *, has_leader: bool) -> CopySource:
    with progress.phase("reading Consul's state"):
        source = exact_copy.read_source(api, servers, has_leader=has_leader)
    if source.state.has_acl and not OldPermissions(source.state).sees_all(job.consul_token):
        raise ConsulDeniedError(
            "Consul hides data that this token can't read: export a management token as CONSUL_HTTP_TOKEN"
        )
    return source


def _has_peers(api: ConsulApi) -> bool:
    """Consul answers with an error if it is too old for peering, or has that disabled."""
    status, content = api.send("GET", "peerings")
    return status == 200 and content.strip() not in (b"[]", b"null")


def _check(job: _Import, old: OldState, has_peers: bool, drops_auth_methods: bool) -> None:
    """Raise ConflictError with all that can't be copied. In a dry run, the lock holders may still be running."""
    run, planned = job.run, list(exact_copy.planned_copy(old))
    problems = [*_refused(planned), *(f"{name} belongs to the service mesh" for name in exact_copy.mesh_services(old))]
    problems += [
        f"the token {token['AccessorID']} has legacy rules, which it would lose: move them to a policy"
        for token in old.tokens
        if token.get("Rules")
    ]
    if has_peers:
        problems.append("Consul has peers, and coordd has no peering")
    if old.left.get("auth methods") and not drops_auth_methods:
        problems.append(
            "Consul has auth methods: accept their loss with --drop-auth-methods, and create them again later"
        )
    if old.has_acl != job.record.origin.has_acl:
        problems.append(f"Consul's ACLs were enabled or disabled after the preparation: {START_AGAIN}")
    if not run.dry_run:
        problems += _held_keys(old)
    elif held := list(_held_keys(old)):
        run.warn(listed("the import will refuse until these holders have stopped:", held))
    for warning in _warnings(old):
        run.warn(warning)
    if problems:
        raise ConflictError(listed("Consul's state can't be copied, so nothing was changed:", problems))
    run.result["objects"] = counts = Counter("nodes" if change.kind == NODES else change.kind for change in planned)
    run.say(f"Consul has these objects: {', '.join(f'{kind} {count:,}' for kind, count in counts.items())}.")


def _refused(outcomes: Iterable[ImportChange]) -> list[str]:
    return [f"{_label(change)}: {change.reason}" for change in outcomes if change.state == "refused"]


def _label(change: ImportChange) -> str:
    return f"{change.name} ({'nodes' if change.kind == NODES else change.kind})"


def _held_keys(old: OldState) -> Iterator[str]:
    for key, session in sorted(old.held_keys.items()):
        node = old.sessions.get(session, {}).get("Node", "an unknown node")
        name = key.encode(errors="surrogateescape").decode(errors="replace")
        yield f"a session on {node} holds {name}: stop its program, and wait until the session has ended"


def _warnings(old: OldState) -> Iterator[str]:
    for loss in not_imported(old):
        if loss.kind in ("autopilot", "access control"):
            yield f"{loss.name} is not copied: {loss.reason}"
    for row in dropped_fields(old):
        yield f"the field {row.field} is not copied for {shortened(' '.join(row.names))}"
    yield from monitor_warnings(old)


def _copy(job: _Import, old: OldState, consul_index: int) -> None:
    link, origin = job.link, job.record.origin
    migration.set_stage(link, "prepared", origin)
    # Under "allow", only the anonymous token's policies keep anybody out, so the default comes last.
    if link.write(AclConfigure("deny"), Done).index <= consul_index:
        raise ConflictError(f"the cluster's indexes are below Consul's: set this host's clock, and {START_AGAIN}")
    with progress.phase("deleting what Consul lacks"):
        exact_copy.write_all(link, exact_copy.read_removals(link, old, job.token, ACCESSOR))
        refused = _refused(transfer(old, job.target, job.consul_token, dry_run=False))
    if refused:
        raise ConflictError(listed("coordd has refused these objects, and Consul keeps serving:", refused))
    if not old.has_acl:
        link.write(AclConfigure("allow"), Done)
    migration.set_stage(link, "copied", origin)
    job.run.changed("copied Consul's state")


def _await_no_quorum(job: _Import) -> None:
    try:
        job.run.wait(FOR_PEOPLE_S, lambda: _require_no_quorum(job))
    except CoorddError, KeyboardInterrupt:
        if _all_answer(job.record.other_servers):  # a later `setup switch` must wait for a new copy
            migration.set_stage(job.link, "prepared", job.record.origin)
        raise


def _require_no_quorum(job: _Import) -> None:
    others = job.record.other_servers
    if running := [name for name, address in others.items() if not consul_host.refuses_connections(address)]:
        raise NotYetError(f"`coordctl setup switch` has yet to stop Consul on {', '.join(running)}")
    with job.consul.connect(job.run, job.consul_token) as api:
        if api.get("status/leader"):
            raise NotYetError("Consul still reports a leader")


def _compare(job: _Import) -> list[str]:
    """Return the nodes with an agent. The catalog may differ, because checks keep running.
    Raises: ConflictError if anything else does."""
    others = job.record.other_servers
    try:
        with job.consul.connect(job.run, job.consul_token, stale=True) as api:
            source = _read(job, api, others, has_leader=False)
    except DeniedError:
        if others:
            job.run.say(f"A Consul that was restarted without a quorum rejects every token. In that case, {_GO_BACK}.")
        raise
    with progress.phase("comparing"):
        changes = exact_copy.read_differences(job.link, source.state, job.token, ACCESSOR)
        problems = [f"{_label(change)}: {change.reason or change.state}" for change in changes if change.kind != NODES]
        if problems := [*problems, *_held_keys(source.state)]:
            migration.set_stage(job.link, "prepared", job.record.origin)
            remedy = f"{_GO_BACK}, stop the program" if others else "stop the program"
            raise ConflictError(
                listed(f"Consul has changed since the copy: {remedy}, and repeat this command:", problems)
            )
        if others:  # a single server still takes writes, and its catalog has only just been copied
            exact_copy.write_all(job.link, exact_copy.catalog_update(changes, others))
    return source.agents
