"""What all procedures need: typing commands, following advice, and waiting for the result."""

import re
import shutil
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from coordd.types import Member
from tests.correctness.sim.agents.operator.coordctl import Result, run_command
from tests.correctness.sim.agents.operator.invariants import Invariants
from tests.correctness.sim.agents.operator.site import CLUSTER_NAME, AgentHost, Host, Settings, Site, ips_in

SETTLE_S = 90.0
"""How long a procedure may take to reach its goal, while the operator follows all advice."""
AGENT_S = 30.0
"""How long the agent may fail after the cluster has settled, or has a new leader."""
_READ_LOGS_S, _ASK_AUTOPILOT_S = 1.0, 10.0


class StuckError(Exception):
    """The run can't go on. The violation has been recorded."""


class Advice(NamedTuple):
    text: str
    host: Host | None
    """The server that logged it, or on which a plan's step is to be run."""
    match: re.Match[str]
    agent: AgentHost | None
    """The agent that reported it."""


Reaction = Callable[["Admin", Advice], bool | None]
"""Follows advice. Returns False if that has to be tried again later."""


class Admin:
    def __init__(
        self, site: Site, invariants: Invariants, reactions: dict[str, Reaction], counts: Counter[str]
    ) -> None:
        self.site = site
        self.invariants = invariants
        self.counts = counts
        self.rng = site.rng.branch("admin")
        self.host_rng = site.rng.branch("hosts")
        """Decides what happens to the agents' hosts."""
        self.settings: Settings = {}
        """The file that a new server gets."""
        self.overlooks_warning = False
        """Whether the operator misses warnings of outdated settings: `expect = 1` in a cluster that has grown,
        and an agent's `join`."""
        self.unwanted: list[Host] = []
        """The servers that the operator has decided to remove."""
        self.old_voters = 0
        """The number of voters when the procedure began."""
        self.highest_min_quorum = 0
        """The highest `MinQuorum` that the operator has set. A restore may bring back any earlier value."""
        self.token_file = site.directory / "root.token"
        self.join_token_file = site.directory / "join.token"
        self.backup_file = site.directory / "backup.snap"
        self.backed_up: list[str] = []
        """The keys in that file."""
        self.is_restore_pending = False
        self.is_backup_ahead = False
        """Whether the cluster was bootstrapped again after the backup, so that its index may be lower."""
        """Whether the servers have lost their data, and that file has yet to be restored."""
        self._reactions = reactions
        self._writes = 0
        self._has_led: set[object] = set()

    def give_up(self, subject: str, text: str) -> StuckError:
        self.invariants.violated(subject, text)
        return StuckError()

    # --- what the operator sees ---------------------------------------------------------------------------------------

    @property
    def leader(self) -> Host | None:
        leaders = [host for host in self.site.hosts if self.invariants.is_real(host) and host.process.node.ready]
        return max(leaders, key=lambda host: host.process.node.raft.replica.term, default=None)

    @property
    def members(self) -> list[Member]:
        return list(leader.process.node.members) if (leader := self.leader) else []

    def member_of(self, host: Host) -> Member | None:
        return next((member for member in self.members if host.up and member.id == host.process.id), None)

    @property
    def voters(self) -> list[Host]:
        return [host for host in self.site.hosts if (member := self.member_of(host)) and member.voter]

    @property
    def standbys(self) -> list[Host]:
        return [host for host in self.site.hosts if self.member_of(host) and host not in self.voters]

    # --- commands -----------------------------------------------------------------------------------------------------

    def type(self, line: str, on: Host | None = None) -> Result:
        """Run a command with COORD_SERVERS set to one server, by default to any member."""
        site = self.site
        on = on or self.rng.choice([*filter(self.invariants.is_real, self.voters or site.hosts)] or site.hosts)
        environ = {"COORD_SERVERS": ",".join(site.join_addresses(on))}
        if self.token_file.exists():
            environ["COORD_TOKEN_FILE"] = str(self.token_file)
        site.record(on.name, f"$ {line}")
        result = run_command(line, environ, typed=CLUSTER_NAME)
        site.record(on.name, f"exit code {result.code}: {result.output[:2000]} {result.errors}")
        return result

    def attempt(self, line: str, on: Host | None = None) -> bool:
        """Run a command, and follow the advice in its error. Return False if it has to be repeated."""
        result = self.type(line, on)
        return result.code == 0 or self.follow(result.errors or result.output, on)

    def run(self, line: str, on: Host | None = None) -> None:
        """Repeat a command until it succeeds."""
        self.follow_advice_until(lambda: self.attempt(line, on), f"`{line}` succeeds")

    def set_min_quorum(self, voters: int) -> None:
        self.highest_min_quorum = max(self.highest_min_quorum, voters)
        self.run(f"coordctl operator autopilot set-config --min-quorum {voters}")

    def create_join_token(self) -> None:
        self.join_token_file.unlink(missing_ok=True)
        self.run(f"coordctl acl join-token --reusable --hours 24 --out {self.join_token_file}")

    @property
    def token(self) -> str:
        return self.token_file.read_text().strip()

    def restart(self, host: Host) -> None:
        self.site.stop(host)
        self.site.start(host)

    def start_on_advice(self, host: Host) -> None:
        self.restart(host)
        self.invariants.advised.append(host.process)

    def empty_on_advice(self, host: Host, advice: str) -> None:
        self.site.stop(host)
        self.site.wipe(host)
        self.invariants.check_copies(f"on {host.name}: {advice}")

    def list_all_servers(self, settings: Settings) -> None:
        """Change a file into one for a cluster that exists."""
        settings.update(expect=0, join=[host.seed for host in self.site.hosts])

    def is_outdated(self, settings: Settings, reader: Host | None = None) -> bool:
        """Return whether `join` has the address of no other member."""
        members = filter(self.invariants.is_real, self.site.hosts)
        return ips_in(settings).isdisjoint(host.ip for host in members if host is not reader)

    # --- agents -------------------------------------------------------------------------------------------------------

    def install_agent(self, hostname: str) -> None:
        """Set up a host with the last join token, which may have expired."""
        site = self.site
        agent = site.add_agent(
            hostname, {"join": [host.ip for host in site.hosts], "cluster_key": site.cluster_keys[0]}
        )
        shutil.copy(self.join_token_file, agent.join_token_file)
        site.start_agent(agent)

    def restart_agent(self, agent: AgentHost) -> None:
        self.site.stop_agent(agent)
        self.site.start_agent(agent)

    def point_at_servers(self, agent: AgentHost) -> None:
        agent.settings["join"] = [host.ip for host in self.site.hosts]
        self.restart_agent(agent)

    def repair_clone(self, clone: AgentHost) -> None:
        self.site.stop_agent(clone)
        (clone.data_dir / "node-id").unlink()
        clone.rename(self.site.new_hostname())
        self.site.start_agent(clone)

    # --- advice -------------------------------------------------------------------------------------------------------

    def follow(self, text: str, host: Host | None = None, agent: AgentHost | None = None) -> bool:
        """React to a text. Return False if that has to be tried again later."""
        for pattern, reaction in self._reactions.items():
            if match := re.search(pattern, text, re.DOTALL):
                self.counts[f"advice: {reaction.__name__}"] += 1
                return reaction(self, Advice(text, host, match, agent)) is not False
        raise self.give_up("the operator", f"does not understand: {text}")

    def read_logs(self) -> None:
        for host in list(self.site.hosts):
            process, lines, host.unread = getattr(host, "process", None), host.unread, []
            for line in lines:
                is_current = host.process is process and host in self.site.hosts
                if is_current and not self.follow(line, host) and host.process is process:
                    host.unread.append(line)
        for agent in self.site.agents:
            run, lines, agent.unread = agent.process, agent.unread, []
            for line in lines:
                if agent.process is run and not self.follow(line, agent=agent):
                    agent.unread.append(line)

    def ask_autopilot(self) -> None:
        if self.leader and (result := self.type("coordctl operator autopilot --output json")).code == 0:
            for text in result.json["advice"]:
                self.follow(text)

    def follow_advice_until(self, condition: Callable[[], object], goal: str) -> None:
        site = self.site
        deadline, ask_at = site.now + SETTLE_S, site.now + _ASK_AUTOPILOT_S
        while not condition():
            if site.now >= deadline:
                raise self.give_up("the operator", f"followed all advice, and still waits until {goal}")
            site.sleep(_READ_LOGS_S)
            self.read_logs()
            if site.now >= ask_at:
                self.ask_autopilot()
                ask_at = site.now + _ASK_AUTOPILOT_S

    def follow_advice_for(self, seconds: float) -> None:
        end = self.site.now + seconds
        self.follow_advice_until(lambda: self.site.now >= end, "some time has passed")

    def has_joined(self, host: Host) -> bool:
        """Return whether a server is a voter or a standby that has caught up, under its present address."""
        member, leader = self.member_of(host), self.leader
        if member is None or leader is None or member.promote or not member.raft_address.startswith(f"{host.ip}:"):
            return False
        replica, configuration = leader.process.node.raft.replica, leader.process.node.configuration
        is_joint = configuration is None or bool(configuration.outgoing)
        return not is_joint and host.process.node.machine.applied >= replica.configuration_index

    def settle(self) -> None:
        """Follow advice until all servers have joined."""
        self.follow_advice_until(lambda: all(map(self.has_joined, self.site.hosts)), "all servers have joined")

    # --- checks -------------------------------------------------------------------------------------------------------

    def verify(self, *, every_voter: bool = False) -> None:
        """Check DNS. Check the agent under the leader, and under each voter that has not led since it started."""
        self.check_dns()
        self.check_agent()
        for host in self.voters:
            if every_voter or host.process not in self._has_led:
                self.follow_advice_until(lambda: self._make_leader(host), f"{host.name} leads")  # noqa: B023
                self.check_agent()

    def check_dns(self) -> None:
        """Follow advice until every agent resolves the service of every host."""
        site, deadline = self.site, self.site.now + SETTLE_S
        while missing := self._missing_from_dns():
            if site.now >= deadline:
                raise self.give_up("DNS", f"lacks {', '.join(missing)}, although all advice was followed")
            self.follow_advice_for(_READ_LOGS_S)
        self.counts["checks of DNS"] += 1
        if leader := self.leader:
            self.invariants.check_deleted_secrets(leader)

    def solve_problems(self) -> bool:
        """Follow the advice of `coordctl info problem` on each host. Return whether there was none."""
        problems = {agent: text for agent in self.site.agents if (text := self.site.ask_for_problem(agent))}
        for agent, text in problems.items():
            self.site.record(agent.name, f"problem: {text}")
            self.follow(text, agent=agent)
        return not problems

    def _missing_from_dns(self) -> list[str]:
        site = self.site
        expected = {(agent.name.lower(), agent.port) for agent in site.agents}
        return [
            f"{node} at {agent.name}" for agent in site.agents for node, _ in sorted(expected - site.resolve(agent))
        ]

    def _make_leader(self, host: Host) -> bool:
        if host is not self.leader and host in self.voters:
            self.attempt(f"coordctl operator raft transfer-leader {host.name}")
            self.site.run_until(lambda: self.leader, _READ_LOGS_S)
        return self.leader is not None and (host is self.leader or host not in self.voters)

    def check_agent(self) -> None:
        """Write a key through the agent, and require that it reads all acknowledged ones."""
        self._writes += 1
        site, key = self.site, f"acknowledged/{self._writes:04}"
        deadline = site.now + AGENT_S
        while problem := self._use_agent(key):
            site.record(site.agent.name, problem)
            if site.now >= deadline:
                leader = self.leader.name if self.leader else "nobody"
                raise self.give_up(f"the agent {site.agent.name}", f"fails while {leader} leads: {problem}")
            site.sleep(_READ_LOGS_S)
            self.read_logs()
        if self.leader is not None:
            self._has_led.add(self.leader.process)
        self.counts["checks of the agent"] += 1

    def _use_agent(self, key: str) -> str:
        """Return what went wrong, or "". No link is cut, so the agent must not need followers to forward."""
        site, acknowledged = self.site, self.invariants.acknowledged
        forwarded = site.forwarded_requests
        if (response := site.http("PUT", f"/v1/kv/{key}", b"", self.token)).status != 200:
            return response.text
        if key not in acknowledged:
            acknowledged.append(key)
        if (response := site.http("GET", "/v1/kv/acknowledged/?keys", b"", self.token)).status != 200:
            return response.text
        if missing := [each for each in acknowledged if each not in response.json]:
            raise self.give_up("acknowledged writes", f"are missing at the agent: {missing}")
        return "it can't connect to the leader" if site.forwarded_requests != forwarded else ""
