"""The steps of the demo, one function for each. `STEPS` lists them in order.

A step does its work, and then says by one `stage.expect` what must be true now. What a later step
needs is kept in `stage.notes`. If a step can't be done, `play` skips all later ones. If only its
expectation fails, the next steps are run, because the work that they need was done.
"""

import json
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any

from coordd.errors import CoorddError
from coordd.processes.children import wait_for
from coordd.resolver.dns_query import DnsAnswer
from coordd.testing.programs import LocalServer
from coordd_cli.demo.report import Report
from coordd_cli.demo.stage import INITIAL_SERVERS, ROOT, Stage, UnmetError

_CATCH_UP_S = 10.0
_DROP_S = 10.0
_CRITICAL_S = 5.0
_CALM_S = 1.0
"""How long a removed server is watched: several election timeouts, in case it campaigns."""
_PASSING_S = 8.0
_DNS_S = 5.0
_GRANT_S = 20.0


@dataclass(frozen=True)
class Step:
    name: str
    title: str
    play: Callable[[Stage], None]


def start_http(stage: Stage) -> None:
    stage.notes["http"] = stage.start_http()
    stage.expect(stage.notes["http"].alive, "the HTTP server runs")


def start_servers(stage: Stage) -> None:
    hosts = stage.add_servers(*INITIAL_SERVERS)
    for host in hosts:
        host.configure("demo", {"servers": [host.entry for host in hosts]})
        stage.start_daemon(host)
    for host in hosts:
        host.wait_ready()
    stage.expect(all(host.running for host in hosts), "three servers are ready")


def bootstrap(stage: Stage) -> None:
    stage.run("--server", stage.servers["s1"].address, "operator", "raft", "bootstrap")
    stage.export_servers()
    peers = stage.poll("electing a leader", with_leader, 10.0, "operator", "raft", "list-peers")
    stage.show(", ".join(f"{peer['name']}: {peer['role']}" for peer in peers))
    stage.expect(sorted(peer["role"] for peer in peers) == ["leader", "voter", "voter"], "three voters, one leads")


def with_leader(peers: list[dict[str, Any]]) -> list[dict[str, Any]] | None:
    return peers if any(peer["role"] == "leader" for peer in peers) else None


def bootstrap_acl(stage: Stage) -> None:
    file = stage.folder / f"{ROOT}.token"
    stage.run("acl", "bootstrap", "--out", str(file))
    stage.show(f"the secret is in {file}; from now on, what no token allows is denied")
    again = stage.run("acl", "bootstrap", status=None)
    stage.expect(again.status == 4, "a second bootstrap is denied with exit code 4")


POLICIES: dict[str, dict[str, Any]] = {
    "h1": {
        "node": {"h1": "write"},
        "service": {"web": "write", "api": "write"},
        "node_prefix": {"": "read"},
        "service_prefix": {"": "read"},
    },
    "h2": {"node": {"h2": "write"}, "node_prefix": {"": "read"}, "service_prefix": {"": "read"}},
    "backup": {
        "lock_prefix": {"backup": "write"},
        "session_prefix": {"": "write"},
        "key_prefix": {"backup/": "write"},
    },
}


def make_tokens(stage: Stage) -> None:
    root = stage.as_token()
    stage.run_all(*([*root, "acl", "policy", "put", name, json.dumps(rules)] for name, rules in POLICIES.items()))
    files = {name: str(stage.folder / f"{name}.token") for name in POLICIES}
    stage.run_all(*([*root, "acl", "token", "create", "--policy", name, "--out", file] for name, file in files.items()))
    tokens = stage.run(*stage.as_token(), "acl", "token", "list", "--output", "json").json()
    policies = [policy for token in tokens for policy in token["policies"]]
    stage.expect(sorted(policies) == sorted(POLICIES), "there is a token for each policy")


def start_agents(stage: Stage) -> None:
    for host in stage.agents.values():
        host.configure(stage.servers.values(), {"token_file": stage.folder / f"{host.name}.token"})
        stage.start_daemon(host)
    for host in stage.agents.values():
        host.wait_ready()

    def both(members: list[dict[str, Any]]) -> list[dict[str, Any]] | None:
        alive = [member["name"] for member in members if member["kind"] == "agent" and member["state"] == "alive"]
        return members if alive == sorted(stage.agents) else None

    members = stage.poll("both agents being alive", both, 10.0, *stage.via_agent("h1"), "members")
    stage.show(", ".join(f"{member['name']} ({member['kind']}): {member['state']}" for member in members))
    stage.expect(len(members) == 5, "three servers and two agents are members")


def deny(stage: Stage) -> None:
    done = stage.run(*stage.as_token("h1"), "kv", "put", "backup/done", "no", status=None)
    stage.show(done.errors.strip())
    stage.expect(done.status == 4, "the agent's token may not write keys: exit code 4")


def register(stage: Stage) -> None:
    agent = stage.via_agent("h1", "h1")
    url = f"http://127.0.0.1:{stage.http_port}/"
    port = str(stage.http_port)
    stage.run_all(
        [*agent, "services", "register", "web", "--port", port, "--tag", "v1", "--http", url, "--interval", "1s"],
        [*agent, "services", "register", "api", "--port", "9000"],
    )

    def passing(instances: list[dict[str, Any]]) -> list[dict[str, Any]] | None:
        return instances if [instance["status"] for instance in instances] == ["passing"] else None

    listed = stage.poll("the check passing", passing, _PASSING_S, *stage.via_agent("h2"), "services", "list", "web")
    stage.expect(listed[0]["node"] == "h1", "web on h1 is passing, as h2 sees it")


def resolve(stage: Stage) -> None:
    records = {}
    for record_type, name in (("A", "web.service.coord"), ("SRV", "_web._tcp.service.coord"), ("A", "h1.node.coord")):
        answer = until_dns(stage, "h2", name, record_type, lambda answer: bool(answer.answers))
        records[name] = [answer.data for answer in answer.answers]
        stage.show(f"{name} {record_type} {records[name]}")
    unknown = stage.ask_dns("h2", "nothing.service.coord", "A")
    stage.show(f"nothing.service.coord A {unknown.status}")
    srv = f"1 1 {stage.http_port} "
    right = records["web.service.coord"] == ["127.0.0.1"] and records["_web._tcp.service.coord"][0].startswith(srv)
    stage.expect(right and unknown.status == "NXDOMAIN", "h2 answers A and SRV for h1's service, and NXDOMAIN")


def until_dns(stage: Stage, host: str, name: str, kind: str, wanted: Callable[[DnsAnswer], bool]) -> DnsAnswer:
    """Ask the host's DNS until the answer is as wanted. The command is printed only once."""
    first = stage.ask_dns(host, name, kind)
    if wanted(first):
        return first

    def look() -> DnsAnswer | None:
        answer = stage.ask_dns(host, name, kind, printed=False)
        return answer if wanted(answer) else None

    return wait_for(f"the answer to {name} {kind} on {host}", look, _DNS_S)


HOLD = ["sh", "-c", "echo $COORD_LOCK_TOKEN; exec sleep 600"]


def queue_for_lock(stage: Stage) -> None:
    lock = [*stage.via_agent("h1", "backup"), "lock", "backup", "--ttl", "10s"]
    first = stage.start(*lock, "--", *HOLD)
    stage.poll("the first being granted", held_by("backup"), _GRANT_S, *stage.via_agent("h2"), "lock", "list")
    other = [*stage.via_agent("h2", "backup"), "lock", "backup", "--ttl", "10s", "--wait", "30s"]
    second = stage.start(*other, "--", "sh", "-c", "echo $COORD_LOCK_TOKEN")
    queue = held_by("backup", waiting=1)
    stage.poll("the second waiting", queue, _GRANT_S, *stage.via_agent("h2"), "lock", "list")
    first.terminate()
    tokens = [int(stage.finish(process).output or 0) for process in (first, second)]
    stage.show(f"tokens: first {tokens[0]}, then {tokens[1]}")
    stage.expect(0 < tokens[0] < tokens[1], "the second waited, and its fencing token is higher")


def hold_lock(stage: Stage) -> None:
    """Take a lock for the rest of the demo. It must stay, although leaders will fail."""
    lock = [*stage.as_token("backup"), "lock", "backup-long", "--ttl", "15s"]
    stage.notes["holder"] = stage.start(*lock, "--", *HOLD)
    held = stage.poll("being granted", held_by("backup-long"), _GRANT_S, *stage.as_token(), "lock", "list")
    stage.notes["token"] = held["token"]
    fence = ["--fence", f"backup-long:{held['token']}"]
    stage.run(*stage.as_token("backup"), "kv", "put", "backup/done", "yesterday", *fence)
    stale = ["--fence", f"backup-long:{held['token'] - 1}"]
    refused = stage.run(*stage.as_token("backup"), "kv", "put", "backup/done", "never", *stale, status=None)
    stage.show(refused.errors.strip())
    stage.expect(refused.status == 1, "a write with an older token is refused")


def held_by(name: str, waiting: int = 0) -> Callable[[list[dict[str, Any]]], dict[str, Any] | None]:
    def look(locks: list[dict[str, Any]]) -> dict[str, Any] | None:
        held = (lock for lock in locks if lock["name"] == name and lock["holder"])
        return next((lock for lock in held if lock["waiting"] == waiting), None)

    return look


def kill_leader(stage: Stage) -> None:
    name = leader_of(peers_of(stage))
    host = stage.servers[name]
    stage.run(*stage.as_token(), "kv", "put", "survivor", "before")
    stage.kill(host)
    started = time.monotonic()
    written = stage.run(*stage.as_token(), "kv", "put", "survivor", "after", "--output", "json")
    stage.show(f"the next write was acknowledged {time.monotonic() - started:.2f} s after the kill")
    stage.notes["killed"] = name
    stage.expect(written.json()["version"] == 2, "the write took effect, once")


def show_survival(stage: Stage) -> None:
    token = stage.as_token()
    locks, key = stage.run_all([*token, "lock", "list", "--output", "json"], [*token, "kv", "get", "backup/done"])
    held: dict[str, Any] = next((lock for lock in locks.json() if lock["name"] == "backup-long"), {})
    facts = {
        "lock": held.get("token") == stage.notes["token"] and stage.notes["holder"].poll() is None,
        "key": key.output == "yesterday",
        "service": bool(stage.ask_dns("h2", "web.service.coord", "A").answers),
    }
    stage.show(", ".join(f"{what}: {'there' if there else 'LOST'}" for what, there in facts.items()))
    stage.expect(all(facts.values()), "lock, key and service are what they were")


def restart_server(stage: Stage) -> None:
    host = stage.servers[stage.notes["killed"]]
    stage.start_daemon(host)
    host.wait_ready()

    def caught_up(peers: list[dict[str, Any]]) -> bool | None:
        matches = {peer["name"]: peer["match"] for peer in peers if peer["match"]}
        return True if matches.get(host.name, 0) >= max(matches.values(), default=1) else None

    arguments = [*stage.as_token(), "operator", "raft", "list-peers"]
    stage.poll(f"{host.name} catching up", caught_up, _CATCH_UP_S, *arguments)
    stale = ["--server", host.address, *stage.as_token(), "--consistency", "stale"]
    value = stage.run(*stale, "kv", "get", "survivor").output
    stage.show(f"{host.name} itself says of the key written while it was away: {value!r}")
    stage.expect(value == "after", f"{host.name} has what was written without it")


def stop_http(stage: Stage) -> None:
    stage.notes["http"].stop()
    seconds = until_dropped(stage, "web.service.coord", _CRITICAL_S)
    api = stage.ask_dns("h2", "api.service.coord", "A")
    stage.show(f"h2's DNS dropped web after {seconds:.2f} s")
    stage.expect(bool(api.answers), "web is gone from h2's DNS, and api on the same host is not")


def kill_agent(stage: Stage) -> None:
    stage.kill(stage.agents["h1"])
    seconds = until_dropped(stage, "api.service.coord", 2 * _DROP_S)
    stage.show(f"h2's DNS dropped api after {seconds:.2f} s")
    stage.expect(seconds <= _DROP_S, f"h2's DNS dropped the services of h1 within {_DROP_S:g} s")


def until_dropped(stage: Stage, name: str, timeout: float) -> float:
    """Wait until h2's DNS no longer answers this name, and return how many seconds that took."""
    started = time.monotonic()
    stage.ask_dns("h2", name, "A")
    wait_for(
        f"h2's DNS dropping {name}", lambda: not stage.ask_dns("h2", name, "A", printed=False).answers, timeout, 0.05
    )
    return time.monotonic() - started


def peers_of(stage: Stage) -> list[dict[str, Any]]:
    listed = stage.run(*stage.as_token(), "operator", "raft", "list-peers", "--output", "json", status=None).json()
    stage.show(", ".join(f"{peer['name']}: {peer['role']}" for peer in listed))
    peers: list[dict[str, Any]] = listed
    return peers


def leader_of(peers: list[dict[str, Any]]) -> str:
    return next((str(peer["name"]) for peer in peers if peer["role"] == "leader"), "")


def term_of(stage: Stage, host: LocalServer) -> int:
    arguments = ["--server", host.address, *stage.as_token()]
    return int(stage.run(*arguments, "info", "term").output)


def transfer_leadership(stage: Stage) -> None:
    before = leader_of(peers_of(stage))
    done = stage.run(*stage.as_token(), "operator", "raft", "transfer-leader")
    stage.show(f"took {done.seconds:.2f} s with the start of coordctl")
    after = leader_of(peers_of(stage))
    stage.expect(after not in ("", before), f"a server other than {before} is the leader")


def add_server(stage: Stage) -> None:
    member = stage.servers["s1"]
    (host,) = stage.add_servers("s4")
    host.configure("demo", {"join": {"address": member.client_address, "public_key": member.public_key}})
    stage.start_daemon(host)
    host.wait_ready()
    where = ["--raft", host.raft_address, "--client", host.client_address, "--public-key", host.public_key]
    arguments = [*stage.as_token(), "operator", "raft"]
    added = stage.run(*arguments, "add-peer", host.name, *where)
    stage.show(added.output.strip())

    def voting(peers: list[dict[str, Any]]) -> bool:
        return any(peer["name"] == host.name and peer["role"] == "voter" for peer in peers)

    stage.poll("s4 becoming a voter", lambda peers: voting(peers) or None, _CATCH_UP_S, *arguments, "list-peers")
    stage.expect(len(peers_of(stage)) == 4, "s4 is a voter")


def remove_server(stage: Stage) -> None:
    peers = peers_of(stage)
    leader = stage.servers[leader_of(peers)]
    name = next(str(peer["name"]) for peer in peers if peer["role"] == "voter")
    removed = stage.servers[name]
    term = term_of(stage, leader)
    stage.run(*stage.as_token(), "operator", "raft", "remove-peer", name)
    logged = stage.until_logged(removed, "removed", _CATCH_UP_S)
    stage.show(f"{name} logs: {logged['event']} ({logged.get('advice', '')})")
    time.sleep(_CALM_S)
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
