"""The steps of the demo, one function for each. `STEPS` lists them in order.

A step does its work, and then says by one `stage.expect` what must be true now. What a later step
needs is kept in `stage.notes`. If a step can't be done, `play` skips all later ones. If only its
expectation fails, the next steps are run, because the work that they need was done.
"""

import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from coordd.errors import CoorddError
from coordd.processes.advice import shell_command
from coordd.testing.programs import LocalServer
from coordd_cli.dev.demo.report import Report
from coordd_cli.dev.demo.shell import Row, rows_of
from coordd_cli.dev.demo.stage import Stage, UnmetError

_CATCH_UP_S = 10.0
_DROP_S = 10.0
_CRITICAL_S = 5.0
_CALM_S = 1.0
"""How long a removed server is watched: several election timeouts, in case it campaigns."""
_PASSING_S = 8.0
_GRANT_S = 20.0


@dataclass(frozen=True)
class Step:
    name: str
    title: str
    play: Callable[[Stage], None]


def start_http(stage: Stage) -> None:
    stage.shell.define(shell_command("cd {}", stage.folder))
    stage.notes["http"] = stage.start_http()
    stage.expect(stage.notes["http"].alive, "the HTTP server runs")


def start_servers(stage: Stage) -> None:
    hosts = stage.add_servers("s1", "s2", "s3")
    stage.report.output("# the demo writes each server.toml, with the three addresses and public keys")
    for host in hosts:
        host.configure("demo", {"servers": [host.entry for host in hosts]})
        stage.start_daemon(host)
    for host in hosts:
        host.wait_ready()
    stage.expect(all(host.running for host in hosts), "three servers are ready")


def bootstrap(stage: Stage) -> None:
    for host in stage.servers.values():
        stage.shell.define(shell_command("{}={}@$(cat {}/key.pub)", host.name.upper(), host.client_address, host.name))
    stage.shell.run('coordctl --server "$S1" operator raft bootstrap')
    stage.shell.define('export COORD_SERVERS="$S1,$S2,$S3"')
    peers = peers_of(stage)
    stage.expect(sorted(peer["role"] for peer in peers) == ["leader", "voter", "voter"], "three voters, one leads")


def bootstrap_acl(stage: Stage) -> None:
    stage.shell.run("coordctl acl bootstrap --out root.token")
    stage.report.summarize(f"the secret is in {stage.folder}/root.token; from now on, what no token allows is denied")
    again = stage.shell.run("coordctl acl bootstrap", may_fail=True)
    stage.shell.define("export COORD_TOKEN_FILE=root.token")
    stage.expect(again.returncode == 4, "a second bootstrap is denied with exit code 4")


_DISCOVERY = {'node_prefix ""': "read", 'service_prefix ""': "read"}
POLICIES = {
    "h1": {'node "h1"': "write", 'service "web"': "write", 'service "api"': "write", **_DISCOVERY},
    "h2": {'node "h2"': "write", **_DISCOVERY},
    "backup": {'lock_prefix "backup"': "write", 'key_prefix "backup/"': "write"},
}


def make_tokens(stage: Stage) -> None:
    for name, rules in POLICIES.items():
        lines = [f'{resource} {{ policy = "{level}" }}\n' for resource, level in rules.items()]
        (stage.folder / f"{name}.hcl").write_text("".join(lines), encoding="ascii")
        stage.shell.run(shell_command("cat {}.hcl", name))
    for template in ("coordctl acl policy write {} @{}.hcl", "coordctl acl token create --policy {} --out {}.token"):
        stage.shell.run_all(*(shell_command(template, name, name) for name in POLICIES))
    tokens = rows_of(stage.shell.run("coordctl acl token list").stdout)
    policies = [token["policies"] for token in tokens if token["policies"]]
    stage.expect(sorted(policies) == sorted(POLICIES), "there is a token for each policy")


def start_agents(stage: Stage) -> None:
    stage.report.output("# the demo writes each agent.toml, with the servers and the host's token")
    for host in stage.agents.values():
        host.configure(stage.servers.values(), {"token_file": stage.folder / f"{host.name}.token"})
        stage.start_daemon(host)
    for host in stage.agents.values():
        host.wait_ready()

    def both(members: list[Row]) -> bool:
        alive = [member["name"] for member in members if member["kind"] == "agent" and member["state"] == "alive"]
        return alive == sorted(stage.agents)

    members = stage.shell.poll("coordctl --agent h1/agent.sock members", both, _CATCH_UP_S)
    stage.report.summarize(", ".join(f"{member['name']} ({member['kind']}): {member['state']}" for member in members))
    stage.expect(len(members) == 5, "three servers and two agents are members")


def deny(stage: Stage) -> None:
    denied = stage.shell.run("coordctl --token-file h1.token kv put backup/done no", may_fail=True)
    stage.report.summarize(denied.stderr.strip())
    stage.expect(denied.returncode == 4, "the agent's token may not write keys: exit code 4")


def register(stage: Stage) -> None:
    stage.shell.define(shell_command("URL=http://127.0.0.1:{}/", stage.http_port))
    stage.shell.define('on_h1() { coordctl --agent h1/agent.sock --token-file h1.token "$@"; }')
    stage.shell.run_all(
        shell_command("on_h1 services register web --port {} --tag v1 --http $URL --interval 1s", stage.http_port),
        "on_h1 services register api --port 9000",
    )

    def passing(instances: list[Row]) -> bool:
        return [instance["status"] for instance in instances] == ["passing"]

    listed = stage.shell.poll("coordctl --agent h2/agent.sock services list web", passing, _PASSING_S)
    stage.expect(listed[0]["node"] == "h1", "web on h1 is passing, as h2 sees it")


def resolve(stage: Stage) -> None:
    records = {}
    for record_type, name in (("A", "web.service.coord"), ("SRV", "_web._tcp.service.coord"), ("A", "h1.node.coord")):
        answer = stage.dig(name, record_type, until=lambda answer: answer.answers)
        records[name] = [record.data for record in answer.answers]
        stage.report.summarize(f"{name} {record_type} {records[name]}")
    unknown = stage.dig("nothing.service.coord")
    stage.report.summarize(f"nothing.service.coord A {unknown.status}")
    srv = f"1 1 {stage.http_port} "
    right = records["web.service.coord"] == ["127.0.0.1"] and records["_web._tcp.service.coord"][0].startswith(srv)
    stage.expect(right and unknown.status == "NXDOMAIN", "h2 answers A and SRV for h1's service, and NXDOMAIN")


def queue_for_lock(stage: Stage) -> None:
    stage.shell.define("export COORD_TOKEN_FILE=backup.token")
    first = stage.shell.start("coordctl --agent h1/agent.sock lock backup --ttl 10s -- sleep 600")
    earlier = until_held(stage, "backup")
    second = stage.shell.start("coordctl --agent h2/agent.sock lock backup --wait 30s -- printenv COORD_LOCK_TOKEN")
    until_held(stage, "backup", waiting=1)
    stage.terminate(first)
    stage.shell.finish(first)
    later = int(stage.shell.finish(second).stdout or 0)
    stage.show(f"tokens: first {earlier}, then {later}")
    stage.expect(0 < earlier < later, "the second waited, and its fencing token is higher")


def hold_lock(stage: Stage) -> None:
    """Take a lock for the rest of the demo. It must stay, although leaders will fail."""
    stage.notes["holder"] = stage.shell.start("coordctl lock backup-long --ttl 15s -- sleep 600")
    stage.notes["token"] = token = until_held(stage, "backup-long")
    put = "coordctl kv put backup/done {} --fence backup-long:{}"
    stage.shell.run(shell_command(put, "yesterday", token))
    refused = stage.shell.run(shell_command(put, "never", token - 1), may_fail=True)
    stage.report.summarize(refused.stderr.strip())
    stage.expect(refused.returncode == 1, "a write with an older token is refused")


def until_held(stage: Stage, name: str, waiting: int = 0) -> int:
    """Wait until a lock has a holder and this many waiters, and return its fencing token."""
    locks = stage.shell.poll("coordctl lock list", lambda locks: token_of(locks, name, waiting), _GRANT_S)
    return token_of(locks, name, waiting)


def token_of(locks: list[Row], name: str, waiting: int = 0) -> int:
    """Return the fencing token of a lock that is held and has this many waiters, or else 0."""
    held = (lock for lock in locks if lock["name"] == name and lock["holder"])
    return next((int(lock["token"]) for lock in held if int(lock["waiting"]) == waiting), 0)


def kill_leader(stage: Stage) -> None:
    stage.notes["killed"] = name = leader_of(peers_of(stage))
    stage.shell.run("coordctl kv put survivor before")
    stage.kill(stage.servers[name])
    started = time.monotonic()
    written = stage.shell.run("coordctl kv put survivor after")
    stage.show(f"the next write was acknowledged {time.monotonic() - started:.2f} s after the kill")
    stage.expect(written.stdout.startswith("survivor: version 2,"), "the write took effect, once")


def show_survival(stage: Stage) -> None:
    locks, key = stage.shell.run_all("coordctl lock list", "coordctl kv get backup/done")
    token = token_of(rows_of(locks.stdout), "backup-long")
    facts = {
        "lock": token == stage.notes["token"] and stage.notes["holder"].poll() is None,
        "key": key.stdout == "yesterday",
        "service": bool(stage.dig("web.service.coord").answers),
    }
    stage.report.summarize(", ".join(f"{what}: {'there' if there else 'LOST'}" for what, there in facts.items()))
    stage.expect(all(facts.values()), "lock, key and service are what they were")


def restart_server(stage: Stage) -> None:
    host = stage.servers[stage.notes["killed"]]
    stage.start_daemon(host)
    host.wait_ready()

    def caught_up(peers: list[Row]) -> bool:
        matches = {peer["name"]: int(peer["match"] or 0) for peer in peers}
        return matches[host.name] >= max(1, *matches.values())

    stage.shell.poll("coordctl operator raft list-peers", caught_up, _CATCH_UP_S)
    read = shell_command('coordctl --server "${}" --consistency stale kv get survivor', host.name.upper())
    value = stage.shell.run(read).stdout
    stage.report.summarize(f"{host.name} itself says of the key written while it was away: {value!r}")
    stage.expect(value == "after", f"{host.name} has what was written without it")


def stop_http(stage: Stage) -> None:
    stage.terminate(stage.notes["http"].process)
    until_dropped(stage, "web", _CRITICAL_S)
    api = stage.dig("api.service.coord")
    stage.expect(bool(api.answers), "web is gone from h2's DNS, and api on the same host is not")


def kill_agent(stage: Stage) -> None:
    stage.kill(stage.agents["h1"])
    seconds = until_dropped(stage, "api", 2 * _DROP_S)
    stage.expect(seconds <= _DROP_S, f"h2's DNS dropped the services of h1 within {_DROP_S:g} s")


def until_dropped(stage: Stage, service: str, timeout: float) -> float:
    """Wait until h2's DNS no longer has this service, and return how many seconds that took."""
    started = time.monotonic()
    stage.dig(f"{service}.service.coord", until=lambda answer: not answer.answers, timeout=timeout)
    seconds = time.monotonic() - started
    stage.show(f"h2's DNS dropped {service} after {seconds:.2f} s")
    return seconds


def leader_of(members: list[Row]) -> str:
    return next((member["name"] for member in members if member["role"] == "leader"), "")


def peers_of(stage: Stage, until: Callable[[list[Row]], object] = leader_of) -> list[Row]:
    members = stage.shell.poll("coordctl members", until, _CATCH_UP_S)
    peers = [member for member in members if member["kind"] == "server"]
    stage.report.summarize(", ".join(f"{peer['name']}: {peer['role']}" for peer in peers))
    return peers


def term_of(stage: Stage, host: LocalServer) -> int:
    return int(stage.shell.run(shell_command('coordctl --server "${}" info term', host.name.upper())).stdout)


def transfer_leadership(stage: Stage) -> None:
    stage.shell.define("export COORD_TOKEN_FILE=root.token")
    before = leader_of(peers_of(stage))
    started = time.monotonic()
    stage.shell.run("coordctl operator raft transfer-leader")
    stage.show(f"took {time.monotonic() - started:.2f} s with the start of coordctl")
    stage.expect(leader_of(peers_of(stage)) != before, f"a server other than {before} is the leader")


def add_server(stage: Stage) -> None:
    member = stage.servers["s1"]
    (host,) = stage.add_servers("s4")
    stage.report.output("# the demo writes s4/server.toml, with the address and public key of s1")
    host.configure("demo", {"join": {"address": member.client_address, "public_key": member.public_key}})
    stage.start_daemon(host)
    host.wait_ready()
    stage.shell.define(shell_command("RAFT={} CLIENT={} KEY=$(cat s4/key.pub)", host.raft_address, host.client_address))
    stage.shell.define("S4=$CLIENT@$KEY")
    added = stage.shell.run('coordctl operator raft add-peer s4 --raft $RAFT --client $CLIENT --public-key "$KEY"')
    stage.report.summarize(added.stdout.strip())

    def voting(members: list[Row]) -> bool:
        return any(member["name"] == host.name and member["role"] == "voter" for member in members)

    stage.expect(len(peers_of(stage, until=voting)) == 4, "s4 is a voter")


def remove_server(stage: Stage) -> None:
    peers = peers_of(stage)
    leader = stage.servers[leader_of(peers)]
    name = next(peer["name"] for peer in peers if peer["role"] == "voter")
    removed = stage.servers[name]
    term = term_of(stage, leader)
    stage.shell.run(shell_command("coordctl operator raft remove-peer {}", name))
    logged = stage.until_logged(removed, "removed", _CATCH_UP_S)
    stage.show(f"{name} logs: {logged['event']} ({logged.get('advice', '')})")
    time.sleep(_CALM_S)
    stage.report.command(["kill", str(removed.pid)])
    removed.stop()
    undisturbed = term_of(stage, leader) == term
    left = peers_of(stage)
    names = [peer["name"] for peer in left]
    stage.expect(
        undisturbed and name not in names and leader_of(left) == leader.name, f"{name} left, {leader.name} still leads"
    )


STEPS: tuple[Step, ...] = (
    Step("http", "Start a small HTTP server", start_http),
    Step("servers", "Start three servers", start_servers),
    Step("bootstrap", "Bootstrap the cluster", bootstrap),
    Step("acl", "Turn access control on", bootstrap_acl),
    Step("tokens", "Make narrow tokens for agents and lock users", make_tokens),
    Step("agents", "Start agents on two hosts", start_agents),
    Step("denied", "Try what the token does not allow", deny),
    Step("register", "Register a service with an HTTP check", register),
    Step("dns", "Ask the other host's DNS", resolve),
    Step("locks", "Two clients take a lock in turn", queue_for_lock),
    Step("fence", "Hold a lock, and write under its fencing token", hold_lock),
    Step("transfer", "Hand leadership over", transfer_leadership),
    Step("kill", "Kill the leader", kill_leader),
    Step("survival", "Check what survived", show_survival),
    Step("restart", "Start the killed server again", restart_server),
    Step("add", "Add a fourth server", add_server),
    Step("remove", "Remove a server", remove_server),
    Step("drop", "Stop the HTTP server", stop_http),
    Step("lose", "Kill the first host's agent", kill_agent),
)


def play(steps: Sequence[Step], report: Report, *, keep: bool, broken: Collection[str]) -> None:
    """Run all steps. Those in `broken` expect the opposite, to test the report of a failure."""
    started = time.monotonic()
    stage = Stage(report, keep)
    left = {}
    try:
        able = True
        for step in steps:
            able = _play_one(step, stage, report, step.name in broken) if able else _skip(step, report)
        if keep and able:
            stage.revive_agents()
    finally:
        left = stage.close()
        report.finish(time.monotonic() - started, left)


def _play_one(step: Step, stage: Stage, report: Report, broken: bool) -> bool:
    report.begin(step.name, step.title)
    stage.broken = broken
    started = time.monotonic()
    try:
        step.play(stage)
    except UnmetError as error:
        report.end("failed", time.monotonic() - started, str(error))
    except (CoorddError, OSError, LookupError, ValueError) as error:
        report.end("failed", time.monotonic() - started, f"{type(error).__name__}: {error}")
        return False
    else:
        report.end("ok", time.monotonic() - started)
    return True


def _skip(step: Step, report: Report) -> bool:
    report.begin(step.name, step.title)
    report.end("skipped", 0.0)
    return False
