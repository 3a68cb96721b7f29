"""Snapshot transfer from leader to follower, with credit-based flow control.

1. The leader announces a snapshot (`InstallSnapshot`).
2. The follower responds with a *credit*: "I have 0 bytes, and you may send 4 MiB."
3. The leader sends chunks until the credit is used up. The follower stores them and grants more. So
   a slow follower is never flooded, and an interrupted transfer resumes where it stopped.
4. The follower verifies the file. Only after its last credit does the leader's core learn that the
   snapshot was sent.

One file (`builder.py`) serves all followers. A follower accepts only chunks of the transfer that
its core expects. Nothing here blocks: files are copied and verified on a worker thread, or in time
slices.

Settings limit the number of concurrent transfers and their total rate. A transfer is aborted after
`Deps.snapshot_idle_seconds` without progress, or sooner if others are queued. The core retries when
the follower next responds. A transfer continues even if the log is compacted past its snapshot: the
follower still advances, and its next snapshot is newer.
"""

from collections.abc import Callable
from dataclasses import dataclass

from coordd.errors import DamagedError, DiskFullError, StorageError
from coordd.messages.peer import InstallSnapshot, SnapshotChunk, SnapshotCredit
from coordd.processes.file_access import exists
from coordd.raft.events import SnapshotFailed, SnapshotReceived, SnapshotSent
from coordd.raft.output import SendSnapshot
from coordd.server.deps import Deps
from coordd.server.snapshots.builder import BuiltSnapshot, SnapshotBuilder
from coordd.state.file.position import read_position
from coordd.state.machine import Machine
from coordd.storage.deletion import delete_gradually
from coordd.storage.failures import lacks_descriptor
from coordd.storage.snapshot_store import IncomingSnapshot
from coordd.storage.throttle import Budget
from coordd.types import Index, ServerId, SnapshotMeta, Term

_GIVE_WAY_S = 2.0
"""Idle timeout of a transfer while others are queued, whose snapshots may be needed for commits.
The transfer resumes later where it stopped."""
_REPEAT_S = 0.5
"""Time without a credit after which the announcement is repeated."""
_KEEP_PART_S = 600.0
"""How long an abandoned partial snapshot is kept."""
_REFUSE_S = 5.0
"""How long a server ignores announcements after one that did not fit on its disk."""
_FULL_S = 1.0
"""Delay between attempts to open an installed state on a full disk. Each attempt reads the whole
file."""

Outcome = SnapshotSent | SnapshotFailed | SnapshotReceived


@dataclass(slots=True)
class _Transfer:
    """The transfer to one follower."""

    order: SendSnapshot
    began: float
    progress_at: float
    built: BuiltSnapshot | None = None
    """The snapshot being sent. None while the transfer is queued or waits for a build."""
    announced_at: float = float("-inf")
    sent: int = 0
    stored: int = 0
    furthest: int = 0
    """The highest offset that the follower has stored. Resending earlier bytes is not progress."""
    allowed: int = 0
    verifying: bool = False
    """Whether the follower has everything and verifies it."""


@dataclass(slots=True)
class _Expected:
    leader: ServerId
    session: int
    term: Term
    snapshot: SnapshotMeta
    incoming: IncomingSnapshot
    began: float
    verifying: bool = False


def _raise(error: Exception) -> None:
    raise error


class Snapshots:
    """All transfers of one server."""

    def __init__(self, deps: Deps, state: Callable[[], tuple[str, Index]], on_corrupt: Callable[[], None]) -> None:
        """Create the transfer manager.

        - `state` returns the state file's name and its applied index.
        - `on_corrupt` is called if the state may be corrupt.
        """
        settings = deps.settings.raft
        self._me = deps.me
        self._store = deps.files
        self._helper = deps.worker
        self._links = deps.links
        self._chunk_bytes = settings.snapshot_chunk_bytes
        self._window = settings.snapshot_chunk_bytes * settings.snapshot_credits
        self._receivers = settings.snapshot_receivers
        self._report = deps.report
        self._clock = deps.clock
        self.quota = Budget(self._store.pace.bytes_per_second, self._chunk_bytes)
        self._open_state = deps.open_state
        self._idle_seconds = deps.snapshot_idle_seconds
        self.builder = SnapshotBuilder(deps, state, on_corrupt, failed=self._not_built)
        # Whether `run_once` must be called in every loop iteration. Otherwise ten times a second is
        # enough.
        self.active = True
        self._transfers: dict[ServerId, _Transfer] = {}
        """Transfers in FIFO order. Only the first few are running."""
        self._expected: _Expected | None = None
        self._arrived_at = self._clock()
        """When a part of a snapshot last arrived, or when this server started."""
        self._refusing_until = float("-inf")
        self._finished: str = ""
        self._outcomes: list[Outcome] = []
        self._adopted_at = 0.0
        self._opening_again: tuple[float, Callable[[], None]] | None = None
        """When and how to try again to open a state for which there was no space."""
        self.send_seconds = self.receive_seconds = self.install_seconds = 0.0
        """Durations of the last transfer: until the last credit, until the file was verified, and
        from there until the state was open."""

    @property
    def indexes(self) -> list[Index]:
        """Return the indexes of all snapshots. Their receivers need the log after these indexes."""
        return self.builder.indexes

    @property
    def pushing(self) -> bool:
        """Return whether there is something to send now, or a snapshot to check."""
        return self.builder.checking or any(
            transfer.built is not None and transfer.sent < min(transfer.allowed, transfer.built.snapshot.size)
            for _, transfer in self._running()
        )

    def _unsent(self) -> list[tuple[ServerId, _Transfer]]:
        """Return the transfers for which there is still something to send."""
        return [(peer, transfer) for peer, transfer in self._transfers.items() if not transfer.verifying]

    def _running(self) -> list[tuple[ServerId, _Transfer]]:
        return self._unsent()[: self._receivers]

    def take_outcomes(self) -> list[Outcome]:
        self.active = bool(self._transfers or self._opening_again)
        outcomes, self._outcomes = self._outcomes, []
        return outcomes

    def _add_outcome(self, outcome: Outcome) -> None:
        self._outcomes.append(outcome)
        self.active = True

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self, order: SendSnapshot, now: float) -> None:
        """Start sending a snapshot. Idempotent: a repeated order does not restart the transfer."""
        existing = self._transfers.get(order.peer)
        if existing is not None and (existing.order.session, existing.order.term) == (order.session, order.term):
            return
        self._transfers[order.peer] = _Transfer(order, now, now)
        self.active = True

    def stop(self, peer: ServerId) -> None:
        self._transfers.pop(peer, None)

    def _not_built(self) -> None:
        for peer, transfer in list(self._transfers.items()):
            if transfer.built is None:
                self._abort(peer, transfer)

    def _abort(self, peer: ServerId, transfer: _Transfer) -> None:
        del self._transfers[peer]
        self._add_outcome(SnapshotFailed(peer, transfer.order.session))

    def run_once(self, now: float) -> None:
        """Verify new snapshots, and send as much as the credits allow. Call in every loop iteration
        while `active`."""
        if self._opening_again is not None and now >= self._opening_again[0]:
            (_, attempt), self._opening_again = self._opening_again, None
            attempt()
        if now - self._arrived_at > _KEEP_PART_S:
            self._forget_part()
        self.builder.run_once(
            now, [transfer.built for transfer in self._transfers.values() if transfer.built is not None]
        )
        if not self._transfers:
            return
        others_wait = len(self._unsent()) > self._receivers
        idle_timeout = min(self._idle_seconds, _GIVE_WAY_S) if others_wait else self._idle_seconds
        for peer, transfer in self._running():
            self._advance(peer, transfer, idle_timeout, now)
        for peer, transfer in list(self._transfers.items()):
            if transfer.verifying:
                self._advance(peer, transfer, self._idle_seconds, now)

    def _advance(self, peer: ServerId, transfer: _Transfer, idle_timeout: float, now: float) -> None:
        if transfer.built is None:
            # Waiting for a snapshot does not count towards the idle timeout.
            transfer.built, transfer.progress_at = self.builder.usable(peer, transfer.order.at_least), now
        if transfer.built is None:
            self.builder.make()
        elif now - transfer.progress_at > idle_timeout:
            self._abort(peer, transfer)
        else:
            self._push(peer, transfer, transfer.built, now)

    def _push(self, peer: ServerId, transfer: _Transfer, built: BuiltSnapshot, now: float) -> None:
        order, snapshot = transfer.order, built.snapshot
        if transfer.announced_at < transfer.began or (
            now - max(transfer.announced_at, transfer.progress_at) >= _REPEAT_S
        ):
            transfer.announced_at = now
            transfer.sent = transfer.stored
            self._links.send(InstallSnapshot(order.term, self._me, peer, order.session, snapshot))
        while transfer.sent < min(transfer.allowed, snapshot.size) and not self.quota.pause(now):
            try:
                data = self._store.read_chunk(built.name, transfer.sent, self._chunk_bytes)
            except StorageError as error:
                if not lacks_descriptor(error):
                    raise
                break
            chunk = SnapshotChunk(order.term, self._me, peer, order.session, snapshot, transfer.sent, data)
            if not self._links.send(chunk):
                break
            transfer.sent += len(data)
            self.quota.spent(len(data))

    def credited(self, credit: SnapshotCredit, now: float) -> None:
        """Handle a credit: the follower has stored something and allows more, or it has finished."""
        transfer = self._transfers.get(credit.sender)
        built = transfer.built if transfer is not None else None
        if transfer is None or built is None or credit.session != transfer.order.session:
            return
        if credit.digest != built.snapshot.digest:
            return
        if credit.offset > transfer.furthest or not transfer.allowed:
            transfer.furthest, transfer.progress_at = credit.offset, now
        transfer.stored = credit.offset
        transfer.sent = max(transfer.sent, credit.offset)
        transfer.allowed = credit.offset + min(credit.window, self._window)
        transfer.verifying = credit.verifying
        if credit.offset >= built.snapshot.size and not credit.verifying:
            del self._transfers[credit.sender]
            built.delivered.add(credit.sender)
            self.send_seconds = now - transfer.began
            self._add_outcome(SnapshotSent(credit.sender, credit.session, built.snapshot.index))

    # --- receiving ----------------------------------------------------------------------------------------------------

    def expect(self, leader: ServerId, session: int, term: Term, snapshot: SnapshotMeta, now: float) -> None:
        if now < self._refusing_until:
            return
        self._arrived_at = now
        expected = self._expected
        if expected is not None and expected.snapshot.digest == snapshot.digest:
            expected.leader, expected.session, expected.term = leader, session, term
            self._answer(expected)
            return
        if expected is not None:
            if expected.verifying:
                return
            expected.incoming.close()
        try:
            self._expected = _Expected(leader, session, term, snapshot, self._store.receive(snapshot), now)
        except DiskFullError as error:
            self._expected = None
            if not self._free_space(error):
                self._refusing_until = now + _REFUSE_S
            return
        except StorageError as error:
            if not lacks_descriptor(error):
                raise
            self._expected, self._refusing_until = None, now + _REFUSE_S
            self._report("snapshot failed", str(error))
            return
        self._report("receiving snapshot", f"index {snapshot.index}, {snapshot.size} bytes")
        self._answer(self._expected)

    def _answer(self, expected: _Expected) -> None:
        """Answer an announcement or a chunk with a credit. A complete file is verified."""
        if expected.incoming.complete and not expected.verifying:
            self._verify(expected)
        self._credit(expected)

    def _credit(self, expected: _Expected) -> None:
        self._links.send(
            SnapshotCredit(
                expected.term,
                self._me,
                expected.leader,
                expected.session,
                expected.snapshot.digest,
                expected.incoming.offset,
                self._window,
                expected.verifying,
            )
        )

    def chunk(self, chunk: SnapshotChunk) -> None:
        expected = self._expected
        if expected is None or expected.verifying or chunk.snapshot.digest != expected.snapshot.digest:
            return
        self._arrived_at = self._clock()
        try:
            if expected.incoming.write(chunk.offset, chunk.data):
                if writeback := expected.incoming.take_writeback():
                    self._helper.run(writeback, lambda _: None, _raise)
                self._answer(expected)
        except DiskFullError as error:
            if self._free_space(error):
                return  # the leader sends the chunk again, as if it was lost
            # The leader announces the snapshot again. There may be space by then.
            expected.incoming.discard()
            self._expected = None

    def _free_space(self, error: DiskFullError) -> bool:
        """Delete the quarantined state. Return False if there was none."""
        made = self._store.drop_evidence()
        self._report("damaged state deleted" if made else "snapshot failed", str(error))
        return made

    def _forget_part(self) -> None:
        if self._expected is None or not self._expected.verifying:
            self.close()
            self._expected, self._arrived_at = None, float("inf")
            self._store.remove_parts()

    def _verify(self, expected: _Expected) -> None:
        expected.verifying = True

        def done() -> None:
            """Finish the transfer, whatever the result. After a failure this server requests it
            again."""
            self._expected, expected.verifying = None, False
            self._credit(expected)

        def verified(name: str | None) -> None:
            done()
            if name is None:
                self._report("snapshot failed", "the received snapshot is not what was announced: requesting it again")
                return
            self._finished = name
            self.receive_seconds = self._clock() - expected.began
            self._add_outcome(SnapshotReceived(expected.term, expected.leader, expected.session, expected.snapshot))

        def failed(error: Exception) -> None:
            """Retry only for lack of disk space or descriptors. Any other error is fatal: data
            whose sync failed may not be on disk (rule 8), and an unreadable state must not be
            installed."""
            if not (isinstance(error, DiskFullError) or lacks_descriptor(error)):
                raise error
            done()
            self._report("snapshot failed", str(error))

        def verify() -> str | None:
            name = expected.incoming.finish()
            if name is not None:
                try:
                    read_position(self._store.path(name))
                except DamagedError as error:
                    if lacks_descriptor(error):
                        self._store.remove(name)  # it is sent again, under another name
                    raise
            return name

        self._helper.run(verify, verified, failed)

    def close(self) -> None:
        """Close the partial file. The transfer can resume after a restart."""
        if self._expected is not None:
            self._expected.incoming.close()

    def adopt(self, snapshot: SnapshotMeta) -> str:
        """Return the name of the received file, which becomes the state."""
        self._adopted_at = self._clock()
        return self._finished

    def open(self, state_file: str, then: Callable[[Machine], None], full: Callable[[DiskFullError], None]) -> None:
        """Open the installed state without blocking the loop, delete all older ones, and call `then`.
        While the disk is full, `full` is called before each further attempt."""

        def attempt() -> None:
            self._helper.run(lambda: self._open_state(str(self._store.path(state_file))), opened, failed)

        def opened(machine: Machine) -> None:
            self.builder.drop_all()
            newer = self._expected.incoming.name if self._expected is not None else self._finished
            try:
                self._store.remove_all_but({state_file, newer}, delete_gradually)
            except StorageError as error:
                if not lacks_descriptor(error):  # otherwise the next start deletes the files
                    raise
            self.install_seconds = self._clock() - self._adopted_at
            then(machine)

        def failed(error: Exception) -> None:
            if isinstance(error, DiskFullError):
                self._store.drop_evidence()
                full(error)
            elif not (lacks_descriptor(error) and exists(self._store.path(state_file))):
                raise error
            self._opening_again = self._clock() + _FULL_S, attempt

        attempt()

    def quarantine(self, state_file: str) -> None:
        """Keep a damaged state file as evidence."""
        self._store.quarantine(state_file)

    def discard_unwanted(self, taken: bool) -> None:
        """Delete a received file that did not become the state, because it contained nothing new."""
        if self._finished and not taken:
            self._store.remove(self._finished)
        self._finished = ""
