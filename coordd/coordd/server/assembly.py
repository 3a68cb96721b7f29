"""Build a server from its components.

In production the dependencies (`Deps`) are threads, sockets and the kernel's clock (`daemon.py`).
The simulator and the tests inject fakes, and run the same code. The caller then starts the node and
runs the loop (`loop.py`).
"""

from coordd.messages.command import Command
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.leader.autopilot_runner import AutopilotRunner
from coordd.server.leader.duties import LeaderDuties
from coordd.server.leader.heartbeats import HeartbeatRelay
from coordd.server.maintenance.state_maintenance import StateMaintenance
from coordd.server.members.bootstrap_state import BootstrapState
from coordd.server.members.feature_levels import Levels
from coordd.server.members.upgrade_hold import UpgradeHold
from coordd.server.requests.client_handler import ClientHandler
from coordd.server.requests.log_reader import LogReader
from coordd.server.requests.operator import Operator
from coordd.server.requests.status import Overview
from coordd.server.snapshots.transfer import Snapshots
from coordd.state.machine import Machine
from coordd.types import Index


class Parts:
    def __init__(self, deps: Deps, machine: Machine, snapshots: Snapshots | None = None) -> None:
        """Create the components. Tests pass `snapshots` to replace the node's snapshot manager.

        The components are built in dependency order. Each lambda breaks a dependency cycle: for
        example, the node needs the snapshots, which copy the node's state.
        """
        for address in (deps.settings.raft_advertised, deps.settings.client_advertised):
            deps.resolver.addresses(address)  # the first client will need the result
        self.snapshots = Snapshots(
            deps,
            state=lambda: self._state_to_copy(deps.clock()),
            on_corrupt=lambda: self.maintenance.scrubbing.now(),
        )
        self.node = node = Node(deps, machine, snapshots or self.snapshots)
        is_new = machine.configuration is None and not deps.links.cluster_id  # the core has not started yet
        hold = UpgradeHold(deps.settings.data_dir, by_default=deps.settings.upgrade_hold, is_new=is_new)
        self.levels = Levels(node, deps.hello, hold, deps.roster.with_new_key)
        if deps.is_group:
            self.levels.root_level = 0
        self.duties = LeaderDuties(
            node,
            self.levels,
            deps.settings,
            propose=self._propose,
        )
        self.heartbeats = HeartbeatRelay(node, deps, self.duties)
        self.log_reader = LogReader(node, deps, self.duties)
        self.overview = Overview(node, deps, self.levels, self.log_reader)
        self.bootstrap = BootstrapState(node, deps)
        self.autopilot = AutopilotRunner(
            node,
            deps,
            self.levels,
            self.duties,
            servers=self.overview.servers,
            propose=self._propose,
            admit=lambda request, then, now: self.operator.membership.admit(request, then, now),
        )
        self.operator: Operator = Operator(
            node, deps, self.levels, self.log_reader, self.overview, self.autopilot, self.bootstrap
        )
        self.clients = ClientHandler(
            node,
            deps,
            self.operator,
            self.heartbeats,
            self.duties,
            self.levels,
            self.overview,
            self.bootstrap,
            self.autopilot,
        )
        self.clients.gateway.colocated_servers = self.autopilot.colocated_servers
        self.maintenance = StateMaintenance(node, deps, snapshots=lambda: self.snapshots.indexes)

    def _propose(self, command: Command, now: float) -> None:
        self.clients.writes.propose(command, now)

    def _state_to_copy(self, now: float) -> tuple[str, Index]:
        self.node.commit_state(now)
        return self.node.state_file, self.node.machine.applied
