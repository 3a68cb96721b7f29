"""The judge of a paranoid run: judges each event as it comes, like any other run's, and then everything from scratch.

After each step `paranoid` compares what there is. Of what passes (what a disk held for a while, a vote, an answer) facts are
noted, and judged by `afterwards`, `rerun` and `hearsay` when the run is over: none of it can be unsaid, so nothing is missed
by waiting, and only then the committed log is complete.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from coordd.messages.peer import AppendResponse, PeerMessage, RequestVote, VoteResponse
from coordd.raft.output import Output
from coordd.state.file.tables import MODULUS
from coordd.types import Base, Index, LogWrite, ServerId, Term, server_name
from tests.correctness.sim.checkers.afterwards import Claim, Facts, OnDisk, judge, judge_end
from tests.correctness.sim.checkers.hearsay import Hearsay
from tests.correctness.sim.checkers.invariants import Invariants
from tests.correctness.sim.checkers.ledger import TermLog
from tests.correctness.sim.checkers.look import Look
from tests.correctness.sim.checkers.paranoid import followers, from_scratch
from tests.correctness.sim.checkers.rerun import Rerun
from tests.correctness.sim.virtual.clock import Schedule

if TYPE_CHECKING:
    from tests.correctness.sim.virtual.server import Server

__all__ = ["Witness"]


class Witness(Invariants):
    def __init__(self, schedule: Schedule, servers: Mapping[str, "Server"]) -> None:
        """`servers`: all hosts by name, for a look at their states."""
        super().__init__()
        self._schedule = schedule
        self._servers = servers
        self._looks: dict[ServerId, Look] = {}
        """The core of each server that runs, after its last step."""
        self._committed_at = [0.0]
        self.facts = Facts()
        self.hearsay = Hearsay(lambda: schedule.now, lambda: self.ledger.commit)

    # --- after each step ---------------------------------------------------------------------------------------------

    def stepped(self, server: ServerId, output: Output, look: Look) -> None:
        super().stepped(server, output, look)
        self._looks[server] = look
        self._committed_at += [self._schedule.now] * (self.ledger.commit + 1 - len(self._committed_at))
        life = self.facts.lives[server][-1]
        if not life or life[-1] != (look.term, look.commit):
            life.append((look.term, look.commit))
        from_scratch(self.ledger)
        followers(self.ledger, self._looks)

    def ended(self, server: ServerId) -> None:
        super().ended(server)
        self._looks.pop(server, None)

    # --- what is noted -----------------------------------------------------------------------------------------------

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
        self.facts.lives[server].append([])
        return forgot

    def durable(self, server: ServerId, write: LogWrite) -> None:
        super().durable(server, write)
        disk, piece = self.facts.disks[server], write.slice
        end = (piece.runs[-1][1], piece.last) if piece is not None and piece.entries else disk[-1].end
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
                asked = (server, message.term, message.receiver)
                self.facts.campaigns[asked].append((message.last_term, message.last_index))
            case VoteResponse(pre=False, granted=True):
                claims.append(Claim(seen, message.term, vote=message.receiver))
            case AppendResponse(rejected=None):
                claims.append(Claim(seen, message.term, last=message.index))

    def restored(self, server: ServerId, applied: Index) -> None:
        super().restored(server, applied)
        self.facts.states[server].append([applied])

    def lost(self, server: ServerId) -> None:
        super().lost(server)
        self.facts.states[server].append([0])

    def applied(self, server: ServerId, first: Index, entries: Sequence[tuple[Term, bytes]], digest: object) -> None:
        super().applied(server, first, entries, digest)
        self.facts.states[server][-1].append(first + len(entries) - 1)
        host = self._servers[server_name(server)]
        if not host.disk.condition.faulty:
            machine = host.node.machine
            # What is not in the transaction yet can only be taken from memory.
            digest = machine.digest + sum(table.recompute() - table.digest for table in machine._rows.tables)
            self.facts.rows.append((server, machine.applied, digest % MODULUS))

    # --- in the end --------------------------------------------------------------------------------------------------

    def conclude(self, clients: Sequence[str], healed: float, patience: float) -> None:
        """The run is over; its faults were over at `healed`. Raises: Violation."""
        ledger = self.ledger
        log = [(term, ledger.entries[index, term][1]) for index, term in enumerate(ledger.committed) if index]
        rerun = Rerun(log, self.hearsay.queries)
        judge(self.facts, ledger, rerun)
        rerun.update()
        self.hearsay.update(rerun, self._committed_at)
        self.hearsay.judge_last_views(rerun)
        judge_end(self.facts, ledger, self.hearsay.judge_end(clients, healed, patience))
