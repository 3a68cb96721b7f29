"""Build a server from its parts.

In a process the surroundings (`Ports`) are threads, sockets and the kernel's clock (`daemon.py`).
The simulator and the tests pass replacements, and run the same code. The caller then starts the
node and runs the loop.
"""

from coordd.server.consensus.node import Node
from coordd.server.deps import Ports
from coordd.server.leader.duties import LeaderDuties
from coordd.server.leader.heartbeats import BeatRelay
from coordd.server.maintenance.state_maintenance import StateMaintenance
from coordd.server.members.feature_levels import Levels
from coordd.server.requests.client_handler import ClientSide
from coordd.server.requests.log_reader import LogReader
from coordd.server.requests.operator import Operator
from coordd.server.snapshots.transfer import Snapshots
from coordd.state.machine import Machine
from coordd.types import Index


class Parts:
    def __init__(self, ports: Ports, machine: Machine, snapshots: Snapshots | None = None) -> None:
        """Create the parts. `snapshots` replaces the usual ones for the node, in tests."""
        for own in (ports.settings.raft_advertised, ports.settings.client_advertised):
            ports.resolver.addresses(own)  # the first client will need the result
        self.snapshots = Snapshots(
            ports,
            state=lambda: self._state_to_copy(ports.clock()),
            doubt=lambda: self.care.scrubbing.now(),
        )
        self.node = node = Node(ports, machine, snapshots or self.snapshots)
        self.levels = Levels(node, ports.hello)
        self.duties = LeaderDuties(
            node,
            self.levels,
            ports.settings,
            propose=lambda command, now: self.clients.writes.propose(command, now),
        )
        self.beats = BeatRelay(node, ports, self.duties)
        self.log_reader = LogReader(node, ports, self.duties)
        self.operator = Operator(node, ports, self.levels, self.log_reader)
        self.clients = ClientSide(node, ports, self.operator, self.beats, self.duties, self.levels)
        self.care = StateMaintenance(node, ports, snapshots=lambda: self.snapshots.indexes)

    def _state_to_copy(self, now: float) -> tuple[str, Index]:
        self.node.commit_state(now)
        return self.node.state_file, self.node.machine.applied
