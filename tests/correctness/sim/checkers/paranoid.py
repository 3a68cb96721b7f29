"""The checker of a paranoid run, which repeats the incremental checks by independent means.

After each step it runs `global_invariants` on the whole cluster. It also records transient facts, such as disk
states, votes and responses. `post_run`, `replay` and `responses` check those when the committed log is complete.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from coordd.messages.peer import AppendResponse, PeerMessage, RequestVote, VoteResponse
from coordd.raft.output import Output
from coordd.state.file.stored_table import MODULUS
from coordd.types import Base, Index, LogWrite, ServerId, Term, server_name
from tests.correctness.sim.checkers.core_view import CoreView
from tests.correctness.sim.checkers.global_invariants import check_followers, check_logs
from tests.correctness.sim.checkers.invariants import Invariants
from tests.correctness.sim.checkers.ledger import TermLog
from tests.correctness.sim.checkers.post_run import Claim, Facts, OnDisk, check_facts, check_quorum_caught_up
from tests.correctness.sim.checkers.replay import Replay
from tests.correctness.sim.checkers.responses import ResponseChecker
from tests.correctness.sim.virtual.clock import Schedule

if TYPE_CHECKING:
    from tests.correctness.sim.virtual.server import VirtualServer


class ParanoidChecker(Invariants):
    def __init__(self, schedule: Schedule, servers: Mapping[str, VirtualServer]) -> None:
        """`servers` has all servers by name, so that their rows can be read."""
        super().__init__()
        self._schedule = schedule
        self._servers = servers
        self._views: dict[ServerId, CoreView] = {}
        """The core of each running server, after its last step."""
        self._committed_at = [0.0]
        self.facts = Facts()
        self.response_checker = ResponseChecker(lambda: schedule.now, lambda: self.ledger.commit)

    # --- after each step ---------------------------------------------------------------------------------------------

    def stepped(self, server: ServerId, output: Output, view: CoreView) -> None:
        super().stepped(server, output, view)
        self._views[server] = view
        self._committed_at += [self._schedule.now] * (self.ledger.commit + 1 - len(self._committed_at))
        incarnation = self.facts.incarnations[server][-1]
        if not incarnation or incarnation[-1] != (view.term, view.commit):
            incarnation.append((view.term, view.commit))
        check_logs(self.ledger)
        check_followers(self.ledger, self._views)

    def stopped(self, server: ServerId) -> None:
        super().stopped(server)
        self._views.pop(server, None)

    # --- recording ---

    def booted(
        self,
        server: ServerId,
        boot: int,
        log: TermLog,
        term: Term,
        vote: ServerId | None,
        promised: Index = 0,
        faulty: bool = False,
    ) -> bool:
        forgot = super().booted(server, boot, log, term, vote, promised, faulty)
        self.facts.disks[server].append(OnDisk(term, vote, (log.last_term, log.last)))
        self.facts.incarnations[server].append([])
        return forgot

    def durable(self, server: ServerId, write: LogWrite) -> None:
        super().durable(server, write)
        disk, log_slice = self.facts.disks[server], write.slice
        end = (log_slice.runs[-1][1], log_slice.last) if log_slice is not None and log_slice.entries else disk[-1].end
        disk.append(OnDisk(write.hard_state.term, write.hard_state.vote, end))

    def installed(self, server: ServerId, snapshot: Base) -> None:
        super().installed(server, snapshot)
        disk = self.facts.disks[server]
        disk.append(disk[-1]._replace(end=(snapshot.term, snapshot.index)))

    def sending(self, server: ServerId, message: PeerMessage) -> None:
        super().sending(server, message)
        seen, claims = len(self.facts.disks[server]), self.facts.claims[server]
        match message:
            case RequestVote(pre=False):
                claims.append(Claim(seen, message.term, vote=server))
                campaign = (server, message.term, message.receiver)
                self.facts.campaigns[campaign].append((message.last_term, message.last_index))
            case VoteResponse(pre=False, granted=True):
                claims.append(Claim(seen, message.term, vote=message.receiver))
            case AppendResponse(rejected=None):
                claims.append(Claim(seen, message.term, last=message.index))

    def restored(self, server: ServerId, applied: Index) -> None:
        super().restored(server, applied)
        self.facts.states[server].append([applied])

    def state_discarded(self, server: ServerId) -> None:
        super().state_discarded(server)
        self.facts.states[server].append([0])

    def applied(self, server: ServerId, first: Index, entries: Sequence[tuple[Term, bytes]], digest: object) -> None:
        super().applied(server, first, entries, digest)
        self.facts.states[server][-1].append(first + len(entries) - 1)
        host = self._servers[server_name(server)]
        if not host.disk.health.faulty:
            machine = host.node.machine
            # Rows that are not yet in the transaction exist only in memory.
            digest = machine.digest + sum(table.recompute() - table.digest for table in machine._rows.tables)
            self.facts.rows.append((server, machine.applied, digest % MODULUS))

    # --- after the run ---

    def conclude(self, clients: Sequence[str], healed: float, timeout: float) -> None:
        """Run the post-run checks. `healed` is the time at which the faults ended."""
        ledger = self.ledger
        log = [(term, ledger.entries[index, term][1]) for index, term in enumerate(ledger.committed) if index]
        replay = Replay(log, self.response_checker.queries)
        check_facts(self.facts, ledger, replay)
        replay.verify()
        self.response_checker.verify(replay, self._committed_at)
        self.response_checker.check_last_views(replay)
        check_quorum_caught_up(self.facts, ledger, self.response_checker.check_liveness(clients, healed, timeout))
