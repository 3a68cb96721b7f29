"""The operator's reaction to each warning, error, step of a plan and advice of autopilot.

The first pattern that matches decides. A text that matches none fails the run, so whoever adds one
must say here what an operator would do about it.
"""

import re
import shutil
import tomllib

from tests.correctness.sim.agents.operator.admin import Admin, Advice, Reaction
from tests.correctness.sim.agents.operator.site import AgentHost, Host

_LOG_S = 20.0
"""How long the operator waits for a line that a plan says is in a log."""


def _host(advice: Advice) -> Host:
    assert advice.host is not None, advice.text
    return advice.host


def _subject(admin: Admin, advice: Advice) -> Host | None:
    """Return the server that the advice names."""
    return admin.site.named(advice.match["name"])


def nothing(admin: Admin, advice: Advice) -> None:
    """Wait: the text reports a state that passes, or that the running procedure has caused."""


def try_again(admin: Admin, advice: Advice) -> bool:
    return False


def add_peer(admin: Admin, advice: Advice) -> bool:
    """Run the command, unless the server has joined meanwhile, or was removed on purpose."""
    host = _subject(admin, advice)
    if host is None or not host.up or admin.member_of(host) or host in admin.unwanted:
        return True
    words = advice.match["command"].split()
    replaced = words[words.index("--replaces") + 1] if "--replaces" in words and "--standby" not in words else ""
    if any(member.name == replaced and member.standby and not member.promote for member in admin.members):
        return True  # a standby has just taken the voter's place, and the manual says to use the last command
    return admin.leader is not None and admin.attempt(advice.match["command"])


def stop_removed(admin: Admin, advice: Advice) -> None:
    host = _host(advice)
    if host not in admin.unwanted:
        admin.invariants.violated("advice", f"stops {host.name}, which nobody has removed")
    admin.empty_on_advice(host, advice.text)
    admin.site.retire(host)


def _drop_foreign_data(admin: Admin, host: Host, advice: Advice) -> None:
    if admin.invariants.is_real(host):
        admin.invariants.violated("advice", f"empties {host.name}, a server of the real cluster: {advice.text}")
    admin.empty_on_advice(host, advice.text)
    admin.start_on_advice(host)


def empty_and_start(admin: Admin, advice: Advice) -> None:
    if host := _subject(admin, advice):
        _drop_foreign_data(admin, host, advice)


def choose_cluster(admin: Admin, advice: Advice) -> None:
    """Keep the cluster with the higher index. Give the servers of the other new data directories."""
    facts = advice.match
    loser = facts["own"] if int(facts["own_index"]) < int(facts["other_index"]) else facts["other"]
    for host in admin.site.running:
        if host.process.cluster_id == loser:
            admin.list_all_servers(host.settings)
            _drop_foreign_data(admin, host, advice)


def remove_lost(admin: Admin, advice: Advice) -> bool:
    names = advice.match["names"].split()
    is_lost = not any(host.name in names and admin.member_of(host) for host in admin.site.hosts)
    return not is_lost or admin.attempt(advice.match["command"])


def raise_min_quorum(admin: Admin, advice: Advice) -> None:
    admin.set_min_quorum(int(advice.match["voters"]))
    admin.follow_advice_until(lambda: len(admin.voters) >= 3 or not admin.standbys, "standbys have become voters")
    admin.settle()


def forbid_bootstrap(admin: Admin, advice: Advice) -> None:
    if not admin.overlooks_warning and (host := _subject(admin, advice)):
        admin.list_all_servers(admin.settings)
        admin.list_all_servers(host.settings)
        admin.restart(host)
        admin.settle()


def update_join(admin: Admin, advice: Advice) -> bool:
    host = _host(advice)
    if admin.leader and not admin.has_joined(host) and admin.is_outdated(host.settings, host):
        host.settings["join"] = [*host.settings["join"], admin.leader.seed]
        admin.restart(host)
    return admin.leader is not None


# --- agents -----------------------------------------------------------------------------------------------------------


def _agent(advice: Advice) -> AgentHost:
    assert advice.agent is not None, advice.text
    return advice.agent


def write_join_token(admin: Admin, advice: Advice) -> bool:
    if admin.is_restore_pending or admin.leader is None:
        return False
    admin.create_join_token()
    shutil.copy(admin.join_token_file, _agent(advice).join_token_file)
    return True


def update_agent_join(admin: Admin, advice: Advice) -> None:
    if not admin.overlooks_warning:
        _agent(advice).settings["join"] = advice.match["hosts"].split(", ")
        admin.restart_agent(_agent(advice))


def free_name(admin: Admin, advice: Advice) -> bool:
    """Run the commands that remove a node and its tokens."""
    return all(admin.attempt(command) for command in re.findall("`(coordctl .*?)`", advice.text))


def repair_clone(admin: Admin, advice: Advice) -> None:
    """Repair the host that the advice names, unless that is done. The oldest host with a name is no clone."""
    agents = [agent for agent in admin.site.agents if agent.name == advice.match["name"]]
    for agent in agents:
        if agent.ip == advice.match["ip"]:
            if agent is agents[0]:
                admin.invariants.violated("advice", f"takes {agent.name} for a clone: {advice.text}")
            admin.repair_clone(agent)


# --- the steps of a recovery plan -------------------------------------------------------------------------------------


def empty(admin: Admin, advice: Advice) -> None:
    if advice.host is not None:
        admin.empty_on_advice(advice.host, advice.text)


def write_recovery(admin: Admin, advice: Advice) -> bool:
    admin.invariants.expect_new_cluster()
    return admin.attempt(f"{advice.text} --config {_host(advice).config}", advice.host)


def start_survivor(admin: Admin, advice: Advice) -> None:
    admin.start_on_advice(_host(advice))
    admin.follow_advice_until(lambda: admin.leader, "the survivor leads")


def start_empty(admin: Admin, advice: Advice) -> None:
    if advice.host is not None:
        for setting in re.findall("`(.*?)`", advice.text):
            advice.host.settings |= tomllib.loads(setting)
        admin.empty_on_advice(advice.host, advice.text)
        admin.start_on_advice(advice.host)


def add_from_log(admin: Admin, advice: Advice) -> None:
    if (host := _subject(admin, advice)) is None:
        return
    if not admin.site.run_until(lambda: admin.member_of(host) or "add-peer" in "".join(host.unread), _LOG_S):
        admin.invariants.violated("the plan", f"names a command that is not in the log of {host.name}: {host.unread}")
        return
    admin.follow_advice_until(lambda: admin.has_joined(host), f"{host.name} has joined")
    if host in admin.standbys and len(admin.voters) < admin.old_voters:
        admin.set_min_quorum(len(admin.voters) + 1)
        admin.follow_advice_until(lambda: host in admin.voters, f"{host.name} votes")


REACTIONS: dict[str, Reaction] = {
    # Servers.
    r"`(?P<command>coordctl operator raft add-peer (?P<name>\w+) [^`]*)`": add_peer,
    r"^removed .*advice=stop this server$": stop_removed,
    # Servers of 0.3 say this. The entry keeps that advice from returning unnoticed.
    r"server (?P<name>\w+) has the data of another cluster.*move its data directory away": empty_and_start,
    r"^(?P<name>\w+) would bootstrap a second cluster .* set expect = 0 in its file and list all": forbid_bootstrap,
    r"^two clusters are named \w+: this one is (?P<own>\w+) \(.*index (?P<own_index>\d+)\), and server \S+ belongs to"
    r" (?P<other>\w+) \(.*index (?P<other_index>\d+)\); keep all data directories": choose_cluster,
    r"(has the data of another cluster|^two clusters are named).*keep all data directories": nothing,
    r"If that server is permanently lost, type `(?P<command>coordctl operator raft remove-peer (?P<names>.*))`": remove_lost,
    r"is not admitted: its address belongs to \w+, heard less than 10 s ago": nothing,
    r"^(no cluster yet|no leader): ": update_join,
    r"this server belongs to no cluster yet: if its cluster exists, name a running member in `join`": update_join,
    r"^server \w+ has heard of a cluster named .* name one in `join`": update_join,
    r"^this server bootstraps a cluster (as soon as it has reached|unless it hears of one)": nothing,
    r"^this server has asked the cluster of .* to admit it": nothing,
    r"^server not admitted .*reason=leadership was lost before the change": nothing,
    r"^(access control is off|state file keeps its old layout)": nothing,
    r"still waiting for a handshake from .*; bootstrap completes when it arrives": nothing,
    r"^voters removed .* detail=(the number of voters has dropped|the cluster now loses its quorum if)": nothing,
    r"^(peer unreachable|no leader, |lost contact with the quorum|backing off from leadership|key refused)": nothing,
    r"^dropped message: cluster id or incarnation differs": nothing,
    r"^this server has an empty log: .*no action is needed$": nothing,
    r"^time of the cluster is wrong": nothing,  # `idle` steps the wall clocks
    # Autopilot.
    r"^[\w ]+ ago: transfer of leadership": nothing,
    r"^(standby )?\w+ has been silent for ": nothing,
    r"^there are \d voters and MinQuorum is \d: \w+ becomes one": nothing,
    r"although it has standbys .*: to promote them, set MinQuorum to (?P<voters>\d)": raise_min_quorum,
    r"although it has standbys .*: (they are promoted once|if \w+ stays unhealthy)": nothing,
    # Recovery plans.
    r"^stop the server permanently, if it runs anywhere, move its data directory away, and keep it$": empty,
    r"^coordctl operator recover .* --write$": write_recovery,
    r"^start the server: it leads a single-server cluster$": start_survivor,
    r"^(stop the server, move its data directory away, and keep it; )?(in its settings, set `.*` and `.*`, then )?"
    r"start the server with an empty data directory$": start_empty,
    r"^run the `add-peer` command from the log of (?P<name>\w+); if autopilot admits": add_from_log,
    # Errors of coordctl.
    r"^coordctl: .*try again": try_again,
    r"^coordctl: (no leader was elected|no response( from the leader)?) before the deadline": try_again,
    r"^coordctl: leadership was lost (before the change was known to be committed|to another server)": try_again,
    r"^coordctl: server \w+ has not completed a handshake": try_again,
    r"^coordctl: server \w+ is not responding(, so nothing was changed:|;) start it": try_again,
    r"^coordctl: not finished in time: \w+ becomes a voter as soon as it has caught up": try_again,
    r"^coordctl: the connection was lost before the response arrived": try_again,
    r"^coordctl: server \w+ is a standby or a learner, and only a voter can lead": nothing,
    r"^coordctl: server \w+ is a member already; name it with --replaces": nothing,
    r"^coordctl: no server \S+ in the configuration": nothing,
    r"^coordctl: (another membership change is under way|server \w+ is already being added)": try_again,
    r"^coordctl: there is no (token with the accessor|node) ": nothing,
    # Agents.
    r"node '(?P<name>\w+)' belongs to .* the one at (?P<ip>\S+) has a copy of its data directory": repair_clone,
    r"node name '\w+' is taken.*; if that host is gone, (deregister it|delete its token) first": free_name,
    r"write a new join token to \S+ \(`coordctl acl join-token`\)": write_join_token,
    r"^`join` is outdated: .*set it to the current servers \((?P<hosts>.*)\), and restart the agent": update_agent_join,
    r"^`join` leads to another cluster .*the current servers \((?P<hosts>.*)\), and restart": update_agent_join,
    r"on this host is running or has just stopped; retry once it counts as failed": nothing,
    r"^(no token yet|the stored token can't be verified yet): (no (server|leader|response)|the connection was lost)": nothing,
    r"^the agent has no token: it is anonymous until it enrols": nothing,
    r"^[\w ]+ has the address \S+ too": nothing,  # an earlier node of the same host, until that fails
    r"^the agent's token may not read all services": nothing,
    r"^subscription denied; answers continue from the cache": nothing,
    r"^another agent has taken node \w+; reclaiming it": nothing,
    r"^the agent's token is not valid: .*answers continue from the cache": nothing,
    r"^refusing the cluster \w+, which .* or restore a backup directly at the new servers": nothing,
    r"^the leader at \S+ can't be reached: \S+ forwards requests to it": nothing,
    r"^(catalog not up to date|heartbeat rejected|client registration|subscriptions (may be|are current))": nothing,
    r"^the previous TLS files stay in use until this is fixed": nothing,
    r"^the cluster was bootstrapped again: switching to": nothing,
    r"^the cluster \w+ has no leader, and the cluster .* is not used while .*: restore the quorum or": nothing,
    r"^only servers of another cluster respond .*: start this cluster's servers, or": nothing,
    r"^all configured servers were replaced; discarding": nothing,
}
