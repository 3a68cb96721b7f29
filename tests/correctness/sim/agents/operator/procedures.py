"""The manual's procedures, and the accidents, for servers. Each begins and ends with a cluster that has settled."""

import shlex
import uuid
from collections.abc import Callable, Sequence

from coordd.messages.command import CreateSession, KvPut, LockAcquire, LockGrant
from coordd_cli.core.exits import ExitCode
from tests.correctness.sim.agents.operator.admin import SETTLE_S, Admin
from tests.correctness.sim.agents.operator.coordctl import BlockingClient
from tests.correctness.sim.agents.operator.site import Host

NAMES = ("alpha", "beta", "gamma", "delta", "echo", "foxtrot", "golf", "hotel", "india", "juliett", "kilo", "lima")
MAX_SERVERS = 6
_AUTOPILOT = "--server-stabilization-time 5s"
"""A short stabilization time saves virtual time."""
_STABLE_S = 7.0

_LOST_WRITES = 100
"""More entries than the steps of a recovery append."""


# --- docs/install.md --------------------------------------------------------------------------------------------------


def install(admin: Admin, *, servers: int, admit: bool, is_released: bool) -> None:
    """Install with `auto_bootstrap` and `acl bootstrap`, or with `raft bootstrap` and `[initial_acl]`."""
    site, rng = admin.site, admin.rng
    for name in rng.sample(NAMES, servers):
        site.add_host(name, site.new_ip(), {})
    admin.settings = {"expect": servers, "join": [host.seed for host in site.hosts], "admit": admit}
    if is_released:
        admin.settings["auto_bootstrap"] = True
    else:
        site.write_secret(admin.token_file.name, rng.randbytes(16).hex())
        admin.settings |= {"initial_acl": {"management_token_file": admin.token_file}}
        admin.invariants.is_closed = True
    for host in site.hosts:
        host.settings = dict(admin.settings)
    _bootstrap(admin)
    admin.settle()
    if is_released:
        admin.run(f"coordctl acl bootstrap --out {admin.token_file}")
        site.sleep(1.0)  # followers answer stale reads, and apply the entry a little later
        admin.invariants.is_closed = True
    admin.run(f"coordctl operator autopilot set-config {_AUTOPILOT}")
    admin.create_join_token()
    for _ in range(2):
        admin.install_agent(site.new_hostname())
    admin.invariants.start_agent_probe()


def _bootstrap(admin: Admin) -> None:
    _start_in_any_order(admin, admin.site.hosts)
    if not admin.settings.get("auto_bootstrap"):
        admin.run("coordctl operator raft bootstrap", on=admin.rng.choice(admin.site.hosts[:3]))
    admin.follow_advice_until(lambda: admin.leader, "there is a leader")


def _start_in_any_order(admin: Admin, hosts: Sequence[Host]) -> None:
    for host in admin.rng.sample(hosts, len(hosts)):
        if not host.up:
            admin.site.start(host)
            admin.site.sleep(admin.rng.choice((0.0, 0.0, 0.5, 4.0)))


# --- docs/cluster.md --------------------------------------------------------------------------------------------------


def _start_new_server(admin: Admin, ip: str = "") -> Host:
    """Start a server with the same file as the others. It may get a retired server's name or address."""
    site, rng = admin.site, admin.rng
    names = {host.name for host in site.hosts} | {member.name for member in admin.members}
    old_names = [host.name for host in site.retired if host.name not in names]
    old_ips = [host.ip for host in site.retired if all(host.ip != other.ip for other in site.hosts)]
    name = rng.choice(old_names if old_names and rng.happens(0.4) else [each for each in NAMES if each not in names])
    ip = ip or (rng.choice(old_ips) if old_ips and rng.happens(0.4) else site.new_ip())
    if admin.is_outdated(admin.settings):
        admin.list_all_servers(admin.settings)
    host = site.add_host(name, ip, admin.settings)
    site.start(host)
    return host


def add(admin: Admin) -> None:
    for _ in range(min(admin.rng.randint(1, 2), MAX_SERVERS - len(admin.site.hosts))):
        _start_new_server(admin)
    admin.settle()


def grow(admin: Admin) -> None:
    """Grow to three voters."""
    while len(admin.site.hosts) < 3:
        _start_new_server(admin)
    admin.settle()
    if len(admin.voters) < 3:
        admin.set_min_quorum(3)
        admin.follow_advice_until(lambda: len(admin.voters) >= 3, "standbys have become voters")
        admin.settle()


def remove(admin: Admin, hosts: Sequence[Host] = ()) -> None:
    """Remove running servers, by default a random one, together or one by one."""
    site = admin.site
    hosts = hosts or [admin.rng.choice(site.hosts)]
    admin.unwanted += hosts
    for batch in [hosts] if admin.rng.happens(0.3) else [[host] for host in hosts]:
        _remove_peers(admin, [host.name for host in batch])
    admin.follow_advice_until(lambda: not set(hosts) & set(site.hosts), "the removed servers say that they may stop")
    admin.settle()


def _remove_peers(admin: Admin, names: Sequence[str]) -> None:
    """Run `remove-peer`, and check that healthy standbys take the places of the voters."""
    site = admin.site
    if admin.standbys:
        site.sleep(_STABLE_S)
    remaining = [host for host in admin.voters + admin.standbys if host.name not in names]
    voters = sum(member.voter for member in admin.members)
    is_spare = voters > 2 and voters % 2 == 0  # three voters tolerate as many failures as four
    expected = min(voters - is_spare, len(remaining))
    admin.run(f"coordctl operator raft remove-peer {' '.join(names)}")
    if not site.run_until(lambda: len(admin.voters) >= expected, 2 * _STABLE_S):
        left = f"{len(admin.voters)} voters beside {len(admin.standbys)} healthy standbys"
        raise admin.give_up("remove-peer", f"left {left}, instead of {expected}")
    _require_no_more_voters(admin, voters)


def _require_no_more_voters(admin: Admin, before: int) -> None:
    """Check that the number of voters has not grown, except to reach `MinQuorum`."""
    if len(admin.voters) > max(before, admin.highest_min_quorum):
        raise admin.give_up("the procedure", f"left {len(admin.voters)} voters, instead of {before}")


def renew(admin: Admin) -> None:
    """Add new servers, wait, and remove the old ones."""
    old = admin.rng.sample(admin.voters, min(len(admin.voters), MAX_SERVERS - len(admin.site.hosts), 3))
    for _ in old:
        _start_new_server(admin)
    admin.settle()
    remove(admin, old)


def replace(admin: Admin) -> None:
    """Lose a machine, and start one with another name, often at the same address."""
    site, dead = admin.site, admin.rng.choice(admin.site.hosts)
    site.retire(dead)
    admin.follow_advice_until(lambda: admin.leader, "there is a leader")
    site.sleep(admin.rng.choice((0.0, 12.0)))
    new = _start_new_server(admin, dead.ip if admin.rng.happens(0.7) else site.new_ip())
    admin.settle()
    if admin.standbys == [new] and admin.rng.happens(0.7):
        admin.follow_advice_until(lambda: len(admin.voters) >= admin.old_voters, "a standby has taken the place")
        admin.settle()
    if new.ip == dead.ip:  # at another address, the new server is an addition
        _require_no_more_voters(admin, admin.old_voters)
    admin.verify()
    _remove_dead(admin, dead)


def _remove_dead(admin: Admin, dead: Host) -> None:
    if any(member.name == dead.name for member in admin.members):
        _remove_peers(admin, [dead.name])
    admin.settle()


def promote(admin: Admin) -> None:
    """Make a standby a voter, often in place of another. Meanwhile any server may crash, or be cut off."""
    site, rng = admin.site, admin.rng
    new, old = rng.choice(admin.standbys), rng.choice(admin.voters) if rng.happens(0.6) else None
    members, expected = {member.id for member in admin.members}, {*admin.voters, new} - {old}
    line = f"coordctl operator raft promote {new.name}" + (f" --replaces {old.name}" if old else "")
    victim = rng.choice([new, admin.leader or new, rng.choice(site.hosts)])
    links = []
    fault = site.kill if rng.happens(0.6) else lambda host: links.extend(site.isolate(host))

    def recover() -> None:
        site.network.reconnect(links)
        if not victim.up:
            site.start(victim)

    # The outage is too short for autopilot to replace the server, so only the command changes roles.
    began = site.now + rng.choice((0.0, 0.01, 0.02, 0.05, 0.1, 0.2)) + 0.02 * rng.random()
    site.loop.call_later(began - site.now, fault, victim)
    site.loop.call_later(began - site.now + 3.0, recover)
    admin.run(line)
    site.run_until(lambda: site.now > began + 3.0, SETTLE_S)
    admin.settle()
    admin.run(line)
    if {member.id for member in admin.members} != members or {*admin.voters} != expected:
        raise admin.give_up(f"`{line}`", f"left the voters {[host.name for host in admin.voters]}")


def move(admin: Admin) -> None:
    host = admin.rng.choice(admin.site.hosts)
    _stop_safely(admin, host)
    _start_at(admin, host, admin.site.new_ip())
    admin.settle()
    _require_no_more_voters(admin, admin.old_voters)


def move_to_dead_address(admin: Admin) -> None:
    """Lose a voter, and move a standby to its address while the dead voter is still a member."""
    site, dead, host = admin.site, admin.rng.choice(admin.voters), admin.rng.choice(admin.standbys)
    site.retire(dead)
    site.stop(host)
    _start_at(admin, host, dead.ip)
    admin.follow_advice_until(lambda: len(admin.voters) >= admin.old_voters, "a standby has taken the place")
    admin.verify()
    _remove_dead(admin, dead)


def _start_at(admin: Admin, host: Host, ip: str) -> None:
    """Change a stopped server's address and its own entry in `join`, and start it."""
    host.ip = ip
    host.settings["join"] = [host.seed if seed.startswith(f"{host.name}=") else seed for seed in host.settings["join"]]
    admin.site.start(host)


def _stop_safely(admin: Admin, host: Host) -> None:
    """Stop a server once `can-stop` allows it, and check that the others go on."""
    result = admin.type(f"coordctl operator raft can-stop {host.name} --wait 60s")
    if result.code not in (ExitCode.OK, ExitCode.NO_REDUNDANCY):
        raise admin.give_up("can-stop", f"never allows a restart: {result.output} {result.errors}")
    admin.site.stop(host)
    if result.code == ExitCode.OK:
        admin.check_agent()


def restart_one_by_one(admin: Admin) -> None:
    for host in admin.rng.sample(admin.site.hosts, len(admin.site.hosts)):
        _stop_safely(admin, host)
        admin.site.start(host)
    admin.settle()


# --- docs/backup.md ---------------------------------------------------------------------------------------------------


def back_up(admin: Admin) -> None:
    admin.run(f"coordctl backup save {admin.backup_file}")
    admin.backed_up, admin.is_backup_ahead = list(admin.invariants.acknowledged), False


def restore(admin: Admin) -> None:
    option = " --lower-indexes" if admin.is_backup_ahead else ""
    admin.run(f"coordctl backup restore {admin.backup_file}{option}")
    admin.invariants.acknowledged = list(admin.backed_up)
    admin.invariants.deleted_secrets.clear()
    admin.is_restore_pending = False


# --- accidents, and docs/recovery.md ----------------------------------------------------------------------------------


def cut_power(admin: Admin) -> None:
    """Kill all servers, and start them in any order. One may have lost its disk."""
    for host in admin.site.hosts:
        admin.site.kill(host)
    if _can_lose_one(admin) and admin.rng.happens(0.3):
        _lose_disks(admin, [_victim(admin)])
    _start_in_any_order(admin, admin.site.hosts)
    _undo_exempt_bootstrap(admin)
    admin.settle()


def outrun_the_others(admin: Admin) -> None:
    """After a power cut, the oldest server of a grown cluster is the first to start, and its disk is empty."""
    site, first = admin.site, admin.site.hosts[0]
    _lose_disks(admin, [first])
    for host in site.hosts:
        site.kill(host)
    site.start(first)
    site.sleep(5.0)
    _start_in_any_order(admin, site.hosts)
    _undo_exempt_bootstrap(admin)
    admin.settle()


def wipe(admin: Admin) -> None:
    """Lose one disk. The server returns at its address or a new one, and may be cut off at first."""
    site, rng, host = admin.site, admin.rng, _victim(admin)
    _lose_disks(admin, [host])
    site.sleep(rng.choice((0.0, 5.0)))
    if rng.happens(0.4):
        host.ip = site.new_ip()
    links = site.isolate(host) if rng.happens(0.25) else []
    site.start(host)
    site.sleep(6.0 if links else 0.0)
    site.network.reconnect(links)
    _undo_exempt_bootstrap(admin)
    admin.settle()
    _require_no_more_voters(admin, admin.old_voters)


def wipe_beside_standby(admin: Admin) -> None:
    """Lose a voter's disk, and start that server only after a standby has taken its place."""
    host = admin.rng.choice(admin.voters)
    _lose_disks(admin, [host])
    admin.follow_advice_until(lambda: len(admin.voters) >= admin.old_voters, "a standby has taken the place")
    admin.site.start(host)
    _undo_exempt_bootstrap(admin)
    admin.settle()
    _require_no_more_voters(admin, admin.old_voters)


def _undo_exempt_bootstrap(admin: Admin) -> None:
    """Follow the advice about a second cluster. If the two never meet there is none, and the manual applies."""

    def strays() -> list[Host]:
        return [host for host in admin.site.running if host.process.cluster_id in admin.invariants.exempt]

    admin.follow_advice_until(lambda: strays() or all(map(admin.has_joined, admin.site.hosts)), "all have joined")
    if strays():
        admin.follow_advice_for(_STABLE_S)
    for host in strays():
        admin.list_all_servers(host.settings)
        admin.site.wipe(host)
        admin.site.start(host)


def _victim(admin: Admin) -> Host:
    """Choose a server. The oldest one is the most interesting, because its file made it bootstrap."""
    return admin.site.hosts[0] if admin.rng.happens(0.6) else admin.rng.choice(admin.site.hosts)


def _lose_disks(admin: Admin, hosts: Sequence[Host]) -> None:
    for host in hosts:
        admin.site.wipe(host)
    admin.invariants.forget_lost_writes()


def lose_majority(admin: Admin) -> None:
    voters = admin.voters
    count = admin.rng.randint((len(voters) + 1) // 2, min(len(voters), len(admin.site.hosts) - 1))
    _lose_quorum(admin, admin.rng.sample(voters, count))


def lose_oldest_voters(admin: Admin) -> None:
    """Lose three disks. They are often those of the initial servers, whose files still permit a bootstrap."""
    _lose_quorum(admin, admin.voters[:3])


def _lose_quorum(admin: Admin, lost: Sequence[Host]) -> None:
    """Lose disks, and recover. The emptied servers may restart before that."""
    site, rng = admin.site, admin.rng
    survivors = [host for host in site.hosts if host not in lost]
    issued = _write_without(admin, survivors, lost)
    _lose_disks(admin, lost)
    for host in survivors:
        if not host.up:
            site.start(host)
    if rng.happens(0.4):
        _start_in_any_order(admin, lost)
        site.sleep(8.0)
    recover(admin, survivors)
    admin.settle()
    if (lowest := min(_issue_numbers(admin, 1))) <= issued:
        admin.invariants.violated("a fencing token or revision", f"is {lowest} after a recovery, and was {issued}")


def _write_without(admin: Admin, survivors: Sequence[Host], lost: Sequence[Host]) -> int:
    """Return the highest fencing token or revision of new writes. The survivors miss these writes
    if the other servers are a quorum."""
    voters = admin.voters
    if 2 * sum(host in lost for host in voters) > len(voters):
        for host in survivors:
            admin.site.stop(host)
        admin.site.run_until(lambda: admin.leader, SETTLE_S)
    return max(_issue_numbers(admin, _LOST_WRITES))


def _issue_numbers(admin: Admin, writes: int) -> tuple[int, int]:
    """Return the revision of the last of some writes, and the fencing token of a new lock."""
    seeds = [seed for host in admin.voters for seed in admin.site.join_addresses(host)]
    session = str(uuid.uuid4())
    with BlockingClient(admin.site.loop, seeds, token=admin.token, timeout=SETTLE_S) as client:
        revision = max(client.write(KvPut("revision", b"")).index for _ in range(writes))
        client.write(CreateSession(session, "", ttl_ms=60_000, node_checks=()))
        grant = client.write(LockAcquire(f"fenced/{session}", session))
        assert isinstance(grant, LockGrant)
        return revision, grant.token


def recover(admin: Admin, survivors: Sequence[Host]) -> None:
    """Run `operator recover`, and then each step of its plan."""
    site, positions = admin.site, []
    for host in survivors:
        site.stop(host)
    for host in survivors:
        positions.append(admin.type(f"coordctl operator recover --config {host.config} -o json", host).json["survivor"])
    host = admin.rng.choice(survivors)
    result = admin.type(f"coordctl operator recover --config {host.config} -o json {shlex.join(positions)}", host)
    if result.code:
        raise admin.give_up("operator recover", f"has no plan: {result.errors}")
    for name, step in result.json["steps"]:
        site.record(name, f"plan: {step}")
        admin.follow_advice_until(lambda: admin.follow(step, site.named(name)), f"this is done: {step}")  # noqa: B023
    admin.settle()
    _point_agents_at_new_cluster(admin)


def lose_all_disks(admin: Admin) -> None:
    """Lose every disk, bootstrap again, and restore the backup."""
    site, invariants = admin.site, admin.invariants
    _lose_disks(admin, site.hosts)
    admin.is_restore_pending = admin.is_backup_ahead = True
    first = [host.seed for host in site.hosts[:3]]
    if any(host.settings["join"][: host.settings["expect"]] != first for host in site.hosts):
        admin.settings |= {"expect": len(first), "join": first}
        for host in site.hosts:
            host.settings = dict(admin.settings)
    invariants.expect_new_cluster(is_open="initial_acl" not in admin.settings)
    _bootstrap(admin)
    site.sleep(admin.rng.choice((0.0, 15.0)))  # an agent takes five seconds to switch
    restore(admin)
    admin.settle()
    invariants.exempt.clear()
    _point_agents_at_new_cluster(admin)


def _point_agents_at_new_cluster(admin: Admin) -> None:
    """Restart an agent only where the manual says that it won't switch by itself."""
    for agent in admin.site.agents:
        seeds = agent.settings["join"]
        if (
            2 * sum(host.ip in seeds for host in admin.site.hosts) <= len(seeds)
            or 2 * len(admin.voters) <= admin.old_voters
        ):
            admin.counts["agents pointed at a new cluster"] += 1
            admin.point_at_servers(agent)


def _can_lose_one(admin: Admin) -> bool:
    return admin.old_voters >= 3


Procedure = Callable[[Admin], None]
Procedures = dict[Procedure, tuple[int, Callable[[Admin], bool]]]
"""The weight of each procedure, and when it is possible."""

PROCEDURES: Procedures = {
    grow: (12, lambda admin: len(admin.voters) < 3),
    add: (4, lambda admin: len(admin.site.hosts) < MAX_SERVERS - 1),
    remove: (2, lambda admin: len(admin.site.hosts) > 2),
    renew: (2, lambda admin: len(admin.site.hosts) < MAX_SERVERS - 1),
    replace: (3, _can_lose_one),
    promote: (8, lambda admin: bool(admin.standbys) and len(admin.voters) >= admin.highest_min_quorum),
    move: (2, lambda admin: len(admin.site.hosts) > 1),
    move_to_dead_address: (3, lambda admin: _can_lose_one(admin) and bool(admin.standbys)),
    restart_one_by_one: (1, _can_lose_one),
    back_up: (1, lambda admin: True),
    restore: (1, lambda admin: True),
    cut_power: (2, lambda admin: True),
    wipe: (4, _can_lose_one),
    wipe_beside_standby: (3, lambda admin: _can_lose_one(admin) and bool(admin.standbys)),
    outrun_the_others: (8, lambda admin: _can_lose_one(admin) and admin.site.hosts[0].process.settings.expect == 1),
    lose_majority: (3, lambda admin: len(admin.site.hosts) > 1),
    lose_oldest_voters: (6, lambda admin: _can_lose_one(admin) and len(admin.site.hosts) > 3),
    lose_all_disks: (1, lambda admin: True),
}
