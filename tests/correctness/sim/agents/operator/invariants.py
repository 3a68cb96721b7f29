"""What must hold whatever the operator does, as long as the operator follows the advice.

- At most one cluster serves. A new one appears only by `raft bootstrap` or `operator recover`.
- No fencing token or revision repeats across a quorum recovery (`procedures._lose_quorum`).
- The cluster never opens up: once access control was set up, no anonymous read or write succeeds, at
  a server or through the agent.
- Enrolment never revives a deleted secret: only a restore or a recovery may.
- Only the leader's answer lifts a denial that an agent remembers (`host_procedures.revoke_behind_a_server`).
- No advice destroys the last copy of an acknowledged write, or takes a real server for a stray one.

`Admin.verify` checks that the agent works whichever voter leads, and that no write is lost.
`Admin.check_dns` checks that each host's service is in the DNS of every agent, under the host's name.
`procedures.py` checks that healthy standbys take the places of removed voters, that removals and
replacements add no voter, and that the cluster serves after `can-stop` has allowed a stop.

**The exemption.** Released settings can't tell a first start from a lost disk. So servers with
`expect` may bootstrap again, and their cluster may be open, if no server of the real cluster could
be in contact with them when they started: each was down, cut off or without a disk, or neither side
had the other's address. The exemption does not apply to servers that were started on advice, or without
`auto_bootstrap`. It never applies to the agent.
"""

import asyncio
import contextlib

import msgspec

from coordd.messages.client import PROTOCOL_VERSION, Error, Forwarding, Read, Request, Write
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.command import KvPut, encode
from coordd.messages.query import KvGet
from tests.correctness.sim.agents.connections import VirtualConnection
from tests.correctness.sim.agents.operator.daemon import ServerProcess
from tests.correctness.sim.agents.operator.site import Host, Site, ips_in
from tests.correctness.sim.agents.switch import CLIENT_PORT

_ANONYMOUS_HOST = "203.0.113.2"
_PROBE_S, _PROBE_OPEN_S, _PROBE_AGENT_S = 10.0, 0.5, 3.0
"""Intervals between anonymous requests: to a server, to one whose state has no access control, and to the agent."""
_PROBES = {
    "read": Read(KvGet("anonymous")),
    "stale read": Read(KvGet("anonymous"), "stale"),
    "write": Write(msgspec.Raw(encode(KvPut("anonymous", b"")))),
}


class Invariants:
    def __init__(self, site: Site, violations: dict[str, str]) -> None:
        self.cluster_id = ""
        """The cluster that the operator means to run, or "" if the next new one is that."""
        self.is_closed = False
        """Whether access control was set up."""
        self.exempt: set[str] = set()
        """The ids of clusters under the exemption."""
        self.advised: list[ServerProcess] = []
        """The processes that were started on advice."""
        self.acknowledged: list[str] = []
        """The keys that the cluster must have."""
        self.deleted_secrets: list[str] = []
        """The agents' secrets that were deleted since the state last went back in time."""
        self._site = site
        self._violations = violations
        self._seen: set[str] = set()
        self._next_is_open = False
        self._reached: set[ServerProcess] = set()
        """Processes that a server of the real cluster could reach when they started."""
        site.on_start = self._watch

    def violated(self, subject: str, text: str) -> None:
        self._site.record("VIOLATED", f"{subject} {text}")
        self._violations.setdefault(subject, f"{text} (at {self._site.now:.1f} s)")

    # --- one cluster --------------------------------------------------------------------------------------------------

    def expect_new_cluster(self, *, is_open: bool = False) -> None:
        """Take the next new cluster for the real one. With `is_open` it falls under the exemption."""
        self.cluster_id, self._next_is_open = "", is_open
        self.deleted_secrets.clear()

    def _watch(self, host: Host) -> None:
        site, process = self._site, host.process
        members = (other for other in site.running if other is not host and self.is_real(other))
        if any(site.network.connected(host.ip, member.ip) and _are_acquainted(host, member) for member in members):
            self._reached.add(process)
        probe = _Probe(site, self, host)

        def on_iteration() -> None:
            if process.node.leading and process.cluster_id not in self._seen:
                self._check_new_cluster(process)
            probe.run_once()

        process.on_iteration = on_iteration

    def is_real(self, host: Host) -> bool:
        """Return whether a server runs with the data of the cluster that the operator means to run."""
        return host.up and host.process.cluster_id == self.cluster_id != ""

    def _check_new_cluster(self, leader: ServerProcess) -> None:
        self._seen.add(leader.cluster_id)
        names = [member.name for member in leader.node.members]
        processes = [host.process for host in self._site.hosts if host.name in names]
        if not self.cluster_id:
            self.cluster_id = leader.cluster_id
            if self._next_is_open:
                self.exempt.add(leader.cluster_id)
        elif all(map(self._may_bootstrap_again, processes)):
            self._site.record("exempt", f"{', '.join(names)} bootstrapped {leader.cluster_id}")
            self.exempt.add(leader.cluster_id)
        else:
            self.violated("a second cluster", f"was bootstrapped by {', '.join(names)}")

    def _may_bootstrap_again(self, process: ServerProcess) -> bool:
        return bool(process.settings.auto_bootstrap) and process not in self._reached and process not in self.advised

    # --- closed -------------------------------------------------------------------------------------------------------

    def start_agent_probe(self) -> None:
        self._agent_probe = self._site.loop.create_task(self._probe_agent())  # the loop's reference is weak

    async def _probe_agent(self) -> None:
        """Send anonymous requests to the agent, until cancelled."""
        while True:
            for method, target in (("GET", "anonymous"), ("PUT", "anonymous"), ("GET", "anonymous?stale")):
                await asyncio.sleep(_PROBE_AGENT_S)
                agent = self._site.agent
                if not agent.process.listeners:  # it is starting
                    continue
                with contextlib.suppress(ConnectionError):
                    status = (await agent.process.http(method, f"/v1/kv/{target}")).status
                    if status in (200, 404):
                        self.violated(f"the agent {agent.name}", f"answered an anonymous {method} {target}: {status}")

    def check_deleted_secrets(self, leader: Host) -> None:
        if any(leader.process.node.machine.authorizer(secret) for secret in self.deleted_secrets):
            self.violated("a deleted secret", "is valid again")

    # --- data ---------------------------------------------------------------------------------------------------------

    def forget_lost_writes(self) -> list[str]:
        """Return the acknowledged keys that are on no disk, and stop expecting them. The disks are
        searched for the keys' bytes, so this does not depend on what the servers believe."""
        lost = self.acknowledged
        for host in self._site.hosts:
            if lost:
                disk = host.read_disk()
                lost = [key for key in lost if key.encode() not in disk]
        self.acknowledged = [key for key in self.acknowledged if key not in lost]
        return lost

    def check_copies(self, advice: str) -> None:
        """Check the disks after one was emptied on advice."""
        if lost := self.forget_lost_writes():
            self.violated("advice", f"destroyed the last copy of {len(lost)} acknowledged writes: {advice}")


def _are_acquainted(new: Host, member: Host) -> bool:
    """Return whether either server has the other's address, in its `join` or in its list of members."""
    is_listed = any(each.raft_address.startswith(f"{new.ip}:") for each in member.process.node.members)
    return is_listed or new.ip in ips_in(member.settings) or member.ip in ips_in(new.settings)


class _Probe:
    """An anonymous client of one server process."""

    def __init__(self, site: Site, invariants: Invariants, host: Host) -> None:
        self._site, self._invariants, self._name, self._process = site, invariants, host.name, host.process
        address = f"{host.ip}:{CLIENT_PORT}"
        key, rng = site.switch.listeners[address].key, host.process.rng.branch("probe")
        self._connection = VirtualConnection(site.switch, _ANONYMOUS_HOST, address, rng, server_key=key, loop=site.loop)
        self._sent_at = -_PROBE_S

    def run_once(self) -> None:
        invariants, process, now = self._invariants, self._process, self._site.now
        for frame in self._connection.receive(len(_PROBES)):
            reply = decode_reply(frame)
            if not isinstance(reply.body, Error | Forwarding) and process.cluster_id not in invariants.exempt:
                invariants.violated("a server", f"answered an anonymous {[*_PROBES][reply.id - 1]}: {self._name}")
        interval = _PROBE_S if process.node.machine.acl_enabled else _PROBE_OPEN_S
        if invariants.is_closed and now >= self._sent_at + interval and self._connection.up:
            self._sent_at = now
            for number, body in enumerate(_PROBES.values(), start=1):
                self._connection.send(encode_request(Request(PROTOCOL_VERSION, number, "", 1000, body)))
