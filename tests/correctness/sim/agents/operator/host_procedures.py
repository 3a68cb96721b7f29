"""The manual's procedures and the accidents for agents' hosts, secrets and tokens.

Each takes only the steps that the manual names. `Admin.check_dns` then follows the advice in the logs.
"""

import shutil

from coordd_agent.services.persistence import kept_token
from tests.correctness.sim.agents.operator.admin import Admin
from tests.correctness.sim.agents.operator.procedures import Procedures, restart_one_by_one
from tests.correctness.sim.agents.operator.site import HEARTBEAT_TIMEOUT_S, AgentHost

MAX_AGENTS = 3
_OUTDATED_S = 15.0
"""Long enough for an agent to reconnect, and for its cached permissions to expire."""


def _stop_any(admin: Admin) -> AgentHost:
    """Stop an agent, or cut its host's power."""
    agent = admin.host_rng.choice(admin.site.agents)
    admin.site.stop_agent(agent, power_cut=admin.host_rng.happens(0.3))
    return agent


# --- docs/agents.md ---------------------------------------------------------------------------------------------------


def rename_host(admin: Admin) -> None:
    """Change the host name or `node`: to a new name, or only in case."""
    agent, rng = _stop_any(admin), admin.host_rng
    name = agent.name.swapcase() if rng.happens(0.15) else admin.site.new_hostname()
    if "node" in agent.settings or rng.happens(0.3):
        agent.settings["node"] = name
    else:
        agent.hostname = name
    admin.site.start_agent(agent)


def clone_host(admin: Admin) -> None:
    """Copy a running host with all its files. The clone is repaired before its first start, only
    renamed, or left as it is. It may keep the machine id."""
    site, rng = admin.site, admin.host_rng
    original = rng.choice(site.agents)
    clone = site.add_agent(original.hostname, original.settings)
    shutil.copytree(original.directory, clone.directory, dirs_exist_ok=True)
    if rng.happens(0.5):
        clone.machine_id = original.machine_id
    if rng.happens(0.4):
        admin.repair_clone(clone)
    else:
        if rng.happens(0.5):
            clone.rename(site.new_hostname())
        site.start_agent(clone)
        site.sleep(3.0)  # an original that stops before its next heartbeat looks like a host that has moved


def replace_host(admin: Admin) -> None:
    """Install another machine under the name of one that is gone."""
    old = _stop_any(admin)
    admin.site.agents.remove(old)
    admin.install_agent(old.name)


def lose_agent_data(admin: Admin) -> None:
    """Lose a data directory. The learned servers go with it, so an outdated `join` must be updated."""
    agent = _stop_any(admin)
    shutil.rmtree(agent.data_dir)
    if admin.is_outdated(agent.settings):
        admin.point_at_servers(agent)
    else:
        admin.site.start_agent(agent)


def edit_join(admin: Admin) -> None:
    """List all servers or one, drop an address, or add one at which no server runs."""
    site, rng, agent = admin.site, admin.host_rng, _stop_any(admin)
    old, current = agent.settings["join"], [host.ip for host in site.hosts]
    agent.settings["join"] = rng.choice((current, [rng.choice(current)], old[1:] or old, [site.new_ip(), *old]))
    site.start_agent(agent)


# --- docs/cluster.md and docs/access.md -------------------------------------------------------------------------------


def rotate_secret(admin: Admin) -> None:
    site = admin.site
    site.generate_secret()
    restart_one_by_one(admin)
    for agent in site.agents:
        agent.settings["cluster_key"] = site.cluster_keys[0]
        admin.restart_agent(agent)
    del site.cluster_keys[1:]


def rotate_tokens(admin: Admin) -> None:
    """Delete the join tokens and most of the agents' tokens. Some hosts get the next join token beforehand."""
    site, rng = admin.site, admin.host_rng
    old = admin.type("coordctl acl token list --output json").json
    admin.create_join_token()
    for agent in site.agents:
        if rng.happens(0.5):
            shutil.copy(admin.join_token_file, agent.join_token_file)
    secrets = [secret for agent in site.agents if (secret := kept_token(agent.data_dir))]
    accessors = {secret: _accessor_of(admin, secret) for secret in secrets}
    for token in old:
        if not token["management"] and ("join" in token["description"].lower() or rng.happens(0.7)):
            admin.run(f"coordctl acl token delete {token['accessor']}")
            admin.invariants.deleted_secrets += [each for each in secrets if accessors[each] == token["accessor"]]
    for agent in site.agents:
        site.redeploy(agent)


def _accessor_of(admin: Admin, secret: str) -> str:
    response = admin.site.http("GET", "/v1/acl/token/self", token=secret)
    return str(response.json["AccessorID"]) if response.status == 200 else ""


def revoke_behind_a_server(admin: Admin) -> None:
    """Delete a token while a server is down, and then run only that server."""
    site = admin.site
    file = site.directory / "revoked.token"
    file.unlink(missing_ok=True)
    admin.run(f"coordctl acl token create --service-identity web --out {file}")
    secret = file.read_text().strip()

    def status(target: str = "/v1/agent/services") -> int:
        return site.http("GET", target, token=secret).status

    admin.follow_advice_until(lambda: status() == 200 and _accessor_of(admin, secret), "the agent accepts a new token")
    accessor = _accessor_of(admin, secret)
    site.sleep(1.0)  # followers apply the entry a little later
    outdated = admin.host_rng.choice([host for host in admin.voters if host is not admin.leader])
    site.stop(outdated)
    admin.run(f"coordctl acl token delete {accessor}")
    admin.follow_advice_until(lambda: status() == 403, "the agent refuses a deleted token")
    for host in site.hosts:
        site.kill(host)
    site.start(outdated)
    reads = ("/v1/health/service/web?stale", "/v1/health/service/web?cached")
    if site.run_until(lambda: status() == 200, _OUTDATED_S) or 200 in map(status, reads):
        admin.invariants.violated(f"the agent {site.agent.name}", "accepts a token that it knew was deleted")
    for host in site.hosts:
        if not host.up:
            site.start(host)
    admin.settle()


def idle(admin: Admin) -> None:
    """Let hours pass, often more than a join token's 24.

    Only the wall clocks advance that far, all in one step. The processes run for one heartbeat timeout,
    so timers of minutes or hours on the monotonic clock don't fire. The leader distrusts such a step:
    expired tokens are refused, but not deleted.
    """
    admin.site.step_wall_clock(admin.host_rng.choice((2, 30, 100)) * 3600)
    admin.site.sleep(HEARTBEAT_TIMEOUT_S + 1)


PROCEDURES: Procedures = {
    rename_host: (4, lambda admin: True),
    clone_host: (4, lambda admin: len(admin.site.agents) < MAX_AGENTS),
    replace_host: (2, lambda admin: True),
    lose_agent_data: (2, lambda admin: True),
    edit_join: (3, lambda admin: True),
    rotate_secret: (4, lambda admin: True),
    rotate_tokens: (2, lambda admin: True),
    revoke_behind_a_server: (1, lambda admin: len(admin.voters) >= 3),
}
